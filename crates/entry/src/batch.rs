//! Relays a `BatchCommands` stream, whose messages mix the commands of several stores.
//!
//! The stream has one [`Lane`] to each store that it uses. A message is split into one message per store. Commands keep their
//! bytes and their IDs, so the stores' messages go back to the client as they are.
//!
//! The client's stream is read however slow a store is. A full lane rejects further commands as busy. When a lane breaks, the
//! commands that are still in its [`Outbox`] get a region error. The others get a response without a command, which is how a
//! store reports an unknown outcome. The client's stream stays open, and its next command for that store starts a new lane.
//!
//! That requires the port to buffer each response until it is whole. One that does not fit the connection's share of the memory
//! passes through in pieces instead, so no client waits for another. If its store fails meanwhile, the client's stream ends.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use axum::http::Response;
use bytes::Bytes;
use futures::stream::{self, BoxStream, SelectAll};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use hyper::body::Frame;
use net::listen::MESSAGE_MAX;
use net::request_memory::Metered;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::call::Call;
use crate::metrics;
use crate::node::{Failure, Node};
use crate::responses::{Message, Unbuffered};
use crate::stalls;
use crate::wire::{self, BATCH_ENTRIES, Batch, Fields, IdFinder, PREFIX, Target, Value};

/// The size of a message that a store accepts.
const MESSAGE_BYTES_MAX: usize = 32 * MESSAGE_MAX;
/// The commands of one message.
const COMMANDS_MAX: usize = 1 << 15;
/// A lane with this many unanswered commands is full. It is above what a store runs at once for one stream.
const PENDING_MAX: usize = 16_384;
/// The tag of the only command whose response has its region error in the second field.
const COPROCESSOR: u32 = 22;

struct Batches {
    call: Arc<Call>,
    /// `None` once the client has closed its side.
    requests: Option<BoxStream<'static, Result<Metered, Status>>>,
    /// By store ID. A lane is removed at the error that ends its responses.
    lanes: BTreeMap<u64, Lane>,
    responses: SelectAll<BoxStream<'static, (u64, Result<Message, Status>)>>,
    passing: Option<Passing>,
    /// The entry port's own responses. No request is read until they are sent.
    ready: VecDeque<Bytes>,
}

/// The response that is passing through in pieces. Nothing else can be sent before its end.
struct Passing {
    store: u64,
    message: Box<Unbuffered>,
    ids: IdFinder,
}

/// The stream to one store.
struct Lane {
    store: Arc<Node>,
    outbox: Arc<Mutex<Outbox>>,
    /// The number of messages that were put into `outbox`.
    messages: u64,
    /// The unanswered commands by ID, each with the number of its message.
    pending: HashMap<u64, (Head, u64)>,
}

/// The messages that a lane's connection has not taken yet. [`Node::enqueue`] limits their size.
#[derive(Default)]
struct Outbox {
    messages: VecDeque<Bytes>,
    bytes: usize,
    is_closed: bool,
    waker: Option<Waker>,
}

/// The request body of a lane.
struct OutboxBody(Arc<Mutex<Outbox>>);

struct Command<'a> {
    id: u64,
    store: u64,
    head: Head,
    encoded: &'a [u8],
}

/// What the entry port needs to respond to a command itself.
#[derive(Clone, Copy)]
struct Head {
    /// The command's tag, which is also that of its response.
    tag: u32,
    region: u64,
}

pub fn relay(mut call: Call, body: Body) -> Result<Response<Body>, Status> {
    let requests = Some(call.read_stream(body, MESSAGE_BYTES_MAX)?);
    let call = Arc::new(call);
    let batches = Batches {
        call: call.clone(),
        requests,
        lanes: BTreeMap::new(),
        responses: SelectAll::new(),
        passing: None,
        ready: VecDeque::new(),
    };
    Ok(stalls::streaming(&call, batches.boxed()))
}

impl Stream for Batches {
    type Item = Result<Bytes, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().progress(cx).map(Result::transpose)
    }
}

impl Batches {
    /// Returns the next bytes for the client. Requests come first, so that many responses cannot delay those for other stores.
    fn progress(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if let Some(piece) = ready!(self.poll_passing(cx))? {
                return Poll::Ready(Ok(Some(piece)));
            }
            if let Some(message) = self.ready.pop_front() {
                return Poll::Ready(Ok(Some(message)));
            }
            let has_read = self.poll_requests(cx)?;
            match self.responses.poll_next_unpin(cx) {
                Poll::Ready(Some((store, Ok(Message::Unbuffered(message))))) => {
                    let ids = IdFinder::default();
                    self.passing = Some(Passing { store, message, ids });
                }
                Poll::Ready(Some((store, Ok(Message::Whole(message))))) => {
                    self.on_response(store, wire::batch_ids(&message[PREFIX..]));
                    return Poll::Ready(Ok(Some(message)));
                }
                Poll::Ready(Some((store, Err(status)))) => self.on_lane_end(store, status)?,
                _ if has_read => {}
                Poll::Ready(None) if self.requests.is_none() => return Poll::Ready(Ok(None)),
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }

    /// Returns the next piece of the response that is passing through, if there is one.
    fn poll_passing(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let Some(passing) = &mut self.passing else {
            return Poll::Ready(Ok(None));
        };
        let piece = ready!(passing.message.poll_piece(cx))?;
        passing.ids.push(&piece);
        if let Some(Passing { store, message, ids }) = self.passing.take_if(|passing| passing.message.is_complete()) {
            self.on_response(store, ids.ids());
            let responses = message.into_rest().without_waiting();
            self.responses.push(responses.map(move |response| (store, response)).boxed());
        }
        Poll::Ready(Ok(Some(piece)))
    }

    /// Handles one message or the end of the client's stream. Returns false if there is neither.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<bool, Status> {
        match self.requests.as_mut().map(|requests| requests.poll_next_unpin(cx)) {
            Some(Poll::Ready(Some(metered))) => self.on_request(&metered?.message)?,
            Some(Poll::Ready(None)) => {
                self.requests = None;
                self.lanes.values().for_each(|lane| change(&lane.outbox, Outbox::close));
            }
            Some(Poll::Pending) | None => return Ok(false),
        }
        Ok(true)
    }

    fn on_request(&mut self, message: &[u8]) -> Result<(), Status> {
        let mut commands = parse(message)?;
        for command in commands.iter_mut().filter(|command| command.store == 0) {
            let directory = &self.call.shared.directory;
            command.store = match self.call.named_node() {
                Some(address) => directory.store_at(address),
                None => directory.store_in_turn(command.head.tag),
            };
        }
        // The sort is stable, so each store gets its commands in their order.
        commands.sort_by_key(|command| command.store);
        for group in commands.chunk_by(|a, b| a.store == b.store) {
            if let Err(failure) = self.lane(group[0].store).and_then(|lane| lane.send(group)) {
                self.fail(group.iter().map(|command| (command.id, command.head)), &failure);
            }
        }
        Ok(())
    }

    fn on_response(&mut self, store: u64, ids: impl Iterator<Item = u64>) {
        let lane = self.lanes.get_mut(&store).expect("a lane outlives its responses");
        for id in ids {
            lane.pending.remove(&id);
        }
    }

    /// A store that rejects its stream ends the client's too, as it would without an entry port.
    fn on_lane_end(&mut self, store: u64, status: Status) -> Result<(), Status> {
        let mut lane = self.lanes.remove(&store).expect("a lane outlives its responses");
        if status.code() != Code::Unavailable {
            return Err(status);
        }
        let taken = lane.messages - change(&lane.outbox, Outbox::withdraw) as u64;
        let (sent, unsent): (Vec<_>, Vec<_>) = lane.pending.drain().partition(|(_, (_, message))| *message < taken);
        let reason = status.message().to_owned();
        for (commands, failure) in [
            (sent, Failure::Unknown(reason.clone())),
            (unsent, Failure::Unreachable(reason)),
        ] {
            self.fail(commands.into_iter().map(|(id, (head, _))| (id, head)), &failure);
        }
        self.call.shared.directory.doubt();
        Ok(())
    }

    fn fail(&mut self, commands: impl ExactSizeIterator<Item = (u64, Head)>, failure: &Failure) {
        let count = commands.len();
        if count == 0 {
            return;
        }
        metrics::count(failure.outcome(), count);
        let mut batch = Batch::with_capacity(count, 0);
        for (id, head) in commands {
            batch.push(id, &head.response(failure));
        }
        self.ready.push_back(batch.finish().into());
    }

    fn lane(&mut self, id: u64) -> Result<&mut Lane, Failure> {
        let vacant = match self.lanes.entry(id) {
            Entry::Occupied(lane) => return Ok(lane.into_mut()),
            Entry::Vacant(vacant) => vacant,
        };
        let lane = Lane {
            store: self.call.shared.directory.store(id)?,
            outbox: Arc::default(),
            messages: 0,
            pending: HashMap::new(),
        };
        let opened = open(
            self.call.clone(),
            lane.store.clone(),
            Body::new(OutboxBody(lane.outbox.clone())),
        );
        let responses = stream::once(opened).try_flatten();
        self.responses.push(responses.map(move |response| (id, response)).boxed());
        Ok(vacant.insert(lane))
    }
}

impl Lane {
    fn send(&mut self, commands: &[Command<'_>]) -> Result<(), Failure> {
        // A store stops reading from a client that reads slowly. Its lane must leave the others as much space as it takes.
        if self.pending.len() >= PENDING_MAX || self.outbox.lock().bytes > self.store.queue_space() {
            return Err(Failure::Busy);
        }
        let mut batch = Batch::with_capacity(commands.len(), commands.iter().map(|command| command.encoded.len()).sum());
        commands.iter().for_each(|command| batch.push(command.id, command.encoded));
        let framed = self.store.enqueue(batch.finish())?;
        let message = self.messages;
        self.pending
            .extend(commands.iter().map(|command| (command.id, (command.head, message))));
        self.messages += 1;
        change(&self.outbox, |outbox| outbox.push(framed));
        metrics::count(self.store.outcome(), commands.len());
        Ok(())
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        change(&self.outbox, Outbox::withdraw);
    }
}

impl Outbox {
    fn push(&mut self, framed: Bytes) {
        self.bytes += framed.len();
        self.messages.push_back(framed);
    }

    fn pop(&mut self) -> Option<Bytes> {
        self.messages.pop_front().inspect(|framed| self.bytes -= framed.len())
    }

    /// Ends the body after its messages.
    fn close(&mut self) {
        self.is_closed = true;
    }

    /// Ends the body now, and returns the number of messages that it will never send.
    fn withdraw(&mut self) -> usize {
        self.close();
        std::iter::from_fn(|| self.pop()).count()
    }
}

impl hyper::body::Body for OutboxBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut outbox = self.0.lock();
        match outbox.pop() {
            Some(framed) => Poll::Ready(Some(Ok(Frame::data(framed)))),
            None if outbox.is_closed => Poll::Ready(None),
            None => {
                outbox.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Head {
    /// A command without a region may have no field for a region error, so its outcome is reported as unknown.
    fn response(self, failure: &Failure) -> Vec<u8> {
        let error = failure.region_error(self.region, true).filter(|_| self.region != 0);
        let field = if self.tag == COPROCESSOR { 2 } else { 1 };
        error.map_or_else(Vec::new, |error| wire::field(self.tag, &wire::region_error(field, &error)))
    }
}

/// Changes an outbox, and wakes its connection once the lock is released.
fn change<T>(outbox: &Mutex<Outbox>, change: impl FnOnce(&mut Outbox) -> T) -> T {
    let mut outbox = outbox.lock();
    let (result, waker) = (change(&mut outbox), outbox.waker.take());
    drop(outbox);
    if let Some(waker) = waker {
        waker.wake();
    }
    result
}

async fn open(call: Arc<Call>, store: Arc<Node>, body: Body) -> Result<BoxStream<'static, Result<Message, Status>>, Status> {
    Ok(call.open(&store, body).await?.without_waiting())
}

fn parse(message: &[u8]) -> Result<Vec<Command<'_>>, Status> {
    let (mut fields, mut commands) = (Fields(message), Vec::new());
    for field in &mut fields {
        let (BATCH_ENTRIES, Value::Bytes(encoded)) = field else {
            continue;
        };
        if commands.len() == COMMANDS_MAX {
            return Err(Status::out_of_range(format!(
                "a message may have at most {COMMANDS_MAX} commands"
            )));
        }
        let (tag, Target { region, store }) = match Fields(encoded).next() {
            Some((tag, Value::Bytes(request))) => (tag, Target::of(request)),
            _ => (0, Target::default()),
        };
        commands.push(Command {
            id: 0,
            store,
            head: Head { tag, region },
            encoded,
        });
    }
    let (mut ids, mut matched) = (wire::batch_ids(message), 0);
    for (command, id) in commands.iter_mut().zip(&mut ids) {
        command.id = id;
        matched += 1;
    }
    if !fields.0.is_empty() || matched < commands.len() || ids.next().is_some() {
        return Err(Status::invalid_argument(
            "a batch must be valid protobuf, with one ID per command",
        ));
    }
    Ok(commands)
}
