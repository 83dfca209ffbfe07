//! `BatchCommands`: a stream of messages that each hold many commands. Responses are matched by id and may come in any order.
//! Nearly all traffic from Go clients uses this RPC.
//!
//! Each command is first polled inline, which completes most reads for the cost of a function call. Consecutive gets for one
//! region share a snapshot. A command that has to wait moves to another task, so that its progress never depends on the client
//! reading responses:
//!
//! - A read gets its own task, because it may have much work to do. So does a write if no other command is waiting.
//! - Other writes share one task, because they only wait and tend to complete together.
//! - So do the commands that wait for the disk, whose reads are submitted [together](storage::disk_reads).
//!
//! Responses that are ready at the same time are sent in one message. [`proto::batch`] decodes and encodes the messages.
//!
//! A stream has at most [`STREAM_COMMANDS_MAX`] commands in flight. At the limit, the server stops reading, and HTTP/2 flow
//! control blocks the client. The requests that wait for locks and leases have [limits of their own](Class), because the command
//! that they wait for may be behind them in the stream. After the client closes its side, the stream ends with the last response.
//!
//! A message counts against the [request budget](net::request_memory) until its last command has finished.

mod dispatch;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use base::metrics::SerialTimer;
use base::runtime;
use futures::{FutureExt as _, Stream, StreamExt as _};
use net::inline_wake;
use net::limits::{BATCH_RESPONSE_BYTES, LEASE_WAITERS_MAX, STREAM_COMMANDS_MAX, STREAM_LOCKS_MAX, Share};
use net::request_memory::{Metered, Reservation};
use net::tenants::Caller;
use proto::Framed;
use proto::batch::{Command, Decoder, Pairs, Responses};
use proto::tikvpb::batch_commands_request::request::Cmd as Request;
use proto::tikvpb::batch_commands_response::response::Cmd as Response;
use storage::disk_reads;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use self::dispatch::{Answer, Dispatcher, WaitsIn, Work};
use super::Arrival;
use super::handlers::Handlers;
use super::handlers::gets::may_share_snapshot;
use super::metrics::{BATCH_COMMANDS, BATCH_MESSAGES, BATCH_WAITING};

/// The maximum number of responses in one message.
const RESPONSES_MAX: usize = 256;

/// A command's id and result. `Err` ends the stream.
type Outcome = (u64, Result<Answer, Status>);

/// The memory of the message that carried a command.
type Memory = Option<Arc<Reservation>>;

/// A write or a disk read that waits in the stream's shared task.
type Write = (u64, Work, Memory);

/// Commands that share a limit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Ordinary,
    PessimisticLock,
    LeaseWait,
}

/// By [`Class`].
const WAITING_MAX: [usize; 3] = [STREAM_COMMANDS_MAX, STREAM_LOCKS_MAX, LEASE_WAITERS_MAX];

/// A result that waits to be sent, with its share of the response memory. The stream stalls while the client does not read.
struct Waiting {
    outcome: Outcome,
    /// A response without a command does not show that.
    class: Class,
    _share: Share,
}

/// The response side of one stream.
pub struct BatchCommands<S> {
    handlers: Arc<Handlers>,
    /// Whether the client may send the commands that require the admin role.
    is_admin: bool,
    caller: Caller,
    /// `None` once the client has closed its side.
    commands: Option<S>,
    decoder: Decoder,
    /// Commands that were received but not started. `arrival` is when they were received.
    read: VecDeque<Command>,
    arrival: Arrival,
    /// The memory of `read`. It is released when that is empty, because the next message may have to wait for it.
    memory: Memory,
    /// The number of commands that wait in other tasks, by [`Class`]. The channel has capacity for all of them.
    pub(super) waiting: [usize; 3],
    receiver: mpsc::Receiver<Waiting>,
    sender: mpsc::Sender<Waiting>,
    /// The queue of the task that awaits writes, created on first use. Bounded by `waiting`.
    writes: Option<mpsc::UnboundedSender<Write>>,
    ready: Responses,
}

impl<S: Stream<Item = Result<Metered, Status>> + Unpin> BatchCommands<S> {
    pub fn new(handlers: Arc<Handlers>, commands: S) -> BatchCommands<S> {
        let (sender, receiver) = mpsc::channel(WAITING_MAX.iter().sum());
        BatchCommands {
            handlers,
            is_admin: false,
            caller: Caller::default(),
            commands: Some(commands),
            decoder: Decoder::default(),
            read: VecDeque::new(),
            arrival: Arrival::of_batch(),
            memory: None,
            waiting: [0; 3],
            receiver,
            sender,
            writes: None,
            ready: Responses::default(),
        }
    }

    pub fn with_admin_role(self, is_admin: bool) -> BatchCommands<S> {
        BatchCommands { is_admin, ..self }
    }

    /// Checks each command against the grants that `caller` has when the command starts.
    pub fn of(self, caller: Caller) -> BatchCommands<S> {
        BatchCommands { caller, ..self }
    }

    /// Collects results, starts commands and reads messages, until the response message is full or no more progress is possible.
    /// After `Pending`, a new message, a result or the end of the stream wakes the task.
    fn progress(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        while !self.is_full() {
            if self.has_waiting()
                && let Poll::Ready(Some(Waiting { outcome, class, .. })) = self.receiver.poll_recv(cx)
            {
                self.waiting[class as usize] -= 1;
                self.collect(outcome)?;
            } else if self
                .read
                .front()
                .is_some_and(|next| self.capacity(Class::of(next.request.as_ref())) > 0)
            {
                self.start_next(cx)?;
                self.maybe_release_memory();
            } else if self.read.is_empty()
                && let Some(commands) = &mut self.commands
            {
                match ready!(Pin::new(commands).poll_next(cx)) {
                    Some(message) => self.receive(message?)?,
                    None => self.commands = None,
                }
            } else if !self.has_waiting() {
                break;
            } else {
                return Poll::Pending;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn has_waiting(&self) -> bool {
        self.waiting != [0; 3]
    }

    /// Returns how many more commands may start.
    fn capacity(&self, class: Class) -> usize {
        WAITING_MAX[class as usize] - self.waiting[class as usize]
    }

    /// Queues the commands of a received message. The queue must be empty.
    fn receive(&mut self, Metered { message, memory }: Metered) -> Result<(), Status> {
        self.decoder.decode(message, &mut self.read)?;
        BATCH_MESSAGES.inc();
        BATCH_COMMANDS.inc_by(self.read.len() as u64);
        self.arrival = Arrival::of_batch();
        self.memory = memory;
        self.maybe_release_memory();
        Ok(())
    }

    fn maybe_release_memory(&mut self) {
        if self.read.is_empty() {
            self.memory = None;
        }
    }

    /// Starts the first queued command, together with the gets behind it that can share its snapshot.
    fn start_next(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        let gets_max = self.capacity(Class::Ordinary).min(RESPONSES_MAX - self.ready.len());
        let candidates = self.read.iter().take(gets_max);
        match candidates.take_while(|next| may_share_snapshot(&self.read[0], next)).count() {
            0 => {
                let command = self.read.pop_front().expect("a command is queued");
                self.start(cx, command, self.arrival)
            }
            gets => self.start_gets(cx, gets),
        }
    }

    /// Answers the first `count` commands from one snapshot, and starts those alone that it cannot answer. The rest stay in the
    /// queue once the response message is full.
    fn start_gets(&mut self, cx: &mut Context<'_>, count: usize) -> Result<(), Status> {
        let (handlers, arrival, tenant) = (self.handlers.clone(), self.arrival, self.caller.tenant());
        let is_guarded = tenant.is_some() || handlers.guard.is_active();
        let mut group = handlers.share_snapshot(self.read.iter().take(count), arrival);
        for index in 0..count {
            if self.is_full() {
                break;
            }
            let get = self.read.pop_front().expect("the gets are queued");
            let arrival = match &get.request {
                _ if !is_guarded => Arrival {
                    is_admitted: true,
                    ..arrival
                },
                Some(Request::Get(get)) => handlers.admit_at_once(tenant.as_ref(), get, arrival),
                Some(Request::RawGet(get)) => handlers.admit_at_once(tenant.as_ref(), get, arrival),
                _ => arrival,
            };
            let response = match (&mut group, &get.request) {
                (Some(group), Some(request)) if arrival.is_admitted => group.answer(index, request),
                _ => None,
            };
            match response {
                Some(response) => self.push(get.id, Some(&response), &Pairs::default()),
                None => self.start(cx, get, arrival)?,
            }
        }
        Ok(())
    }

    /// Polls a command once, and moves it to another task if it is still pending.
    fn start(&mut self, cx: &mut Context<'_>, command: Command, arrival: Arrival) -> Result<(), Status> {
        let (id, command) = (command.id, command.into_request());
        let class = Class::of(command.as_ref());
        let dispatcher = Dispatcher {
            handlers: &self.handlers,
            caller: &self.caller,
            is_admin: self.is_admin,
            arrival,
        };
        let (mut work, waits_in) = dispatcher.start(command);
        let is_batched_write = self.has_waiting() && waits_in == WaitsIn::SharedTask;
        let reads_before = disk_reads::batch_len();
        if let Poll::Ready(done) = work.as_mut().poll(cx) {
            return self.collect((id, done));
        }
        BATCH_WAITING.inc();
        self.waiting[class as usize] += 1;
        let memory = self.memory.clone();
        if class == Class::LeaseWait {
            runtime::spawn(wait_while_connected(self.sender.clone(), id, work));
        } else if class == Class::Ordinary && (is_batched_write || disk_reads::batch_len() > reads_before) {
            // The receiving task ends before the stream only if the runtime shuts down.
            let _sent = self.writes().send((id, work, memory));
        } else {
            let sender = self.sender.clone();
            runtime::spawn(async move {
                send(&sender, (id, work.await), class);
                drop(memory);
            });
        }
        Ok(())
    }

    fn writes(&mut self) -> &mpsc::UnboundedSender<Write> {
        self.writes.get_or_insert_with(|| {
            // Bounded by the stream's limit on waiting commands.
            let (writes, started) = mpsc::unbounded_channel();
            runtime::spawn(inline_wake::at_once(await_writes(started, self.sender.clone())));
            writes
        })
    }

    fn collect(&mut self, (id, outcome): Outcome) -> Result<(), Status> {
        let Answer { response, pairs } = outcome?;
        self.push(id, response.as_ref(), &pairs);
        Ok(())
    }

    fn push(&mut self, id: u64, response: Option<&Response>, pairs: &Pairs) {
        let following = (self.read.len() + self.receiver.len()).min(RESPONSES_MAX);
        self.ready.push(id, response, pairs, following);
    }

    fn is_full(&self) -> bool {
        self.ready.len() >= RESPONSES_MAX || self.ready.bytes() >= BATCH_RESPONSE_BYTES
    }
}

impl<S: Stream<Item = Result<Metered, Status>> + Unpin> Stream for BatchCommands<S> {
    type Item = Result<Framed, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let _serial = SerialTimer::start("client_stream");
        let ended = match disk_reads::in_batch(|| self.progress(cx)) {
            Poll::Ready(Err(status)) => return Poll::Ready(Some(Err(status))),
            Poll::Ready(Ok(())) => true,
            Poll::Pending => false,
        };
        match self.ready.finish() {
            Some(message) => Poll::Ready(Some(Ok(message))),
            None if ended => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

impl Class {
    fn of(request: Option<&Request>) -> Class {
        match request {
            Some(Request::PessimisticLock(_)) => Class::PessimisticLock,
            Some(Request::WaitLease(_)) => Class::LeaseWait,
            _ => Class::Ordinary,
        }
    }
}

/// A waiter whose client has disconnected leaves its line, where it would delay the others.
async fn wait_while_connected(sender: mpsc::Sender<Waiting>, id: u64, work: Work) {
    tokio::select! {
        biased;
        done = work => send(&sender, (id, done), Class::LeaseWait),
        () = sender.closed() => {}
    }
}

fn send(sender: &mpsc::Sender<Waiting>, mut outcome: Outcome, class: Class) {
    let bytes = |answer: &Answer| answer.response.as_ref().map_or(0, Response::encoded_len) + answer.pairs.encoded_len();
    let mut share = Share::of(outcome.1.as_ref().map_or(0, bytes));
    if share.is_excess(sender.max_capacity() - sender.capacity())
        && let Some(busy) = outcome.1.as_ref().ok().and_then(dispatch::busy_instead_of)
    {
        (outcome.1, share) = (Ok(busy), Share::of(0));
    }
    // The channel has capacity for every command, so sending fails only if the client has disconnected.
    let _sent = sender.try_send(Waiting {
        outcome,
        class,
        _share: share,
    });
}

/// Drives writes and disk reads until the stream is dropped and all of them have completed.
fn await_writes(started: mpsc::UnboundedReceiver<Write>, sender: mpsc::Sender<Waiting>) -> impl Future<Output = ()> + Send {
    let writes = UnboundedReceiverStream::new(started).map(|(id, work, memory)| work.map(move |done| (id, done, memory)));
    let results = writes.buffer_unordered(STREAM_COMMANDS_MAX);
    let mut all = Box::pin(results.for_each(move |(id, done, _memory)| {
        send(&sender, (id, done), Class::Ordinary);
        std::future::ready(())
    }));
    std::future::poll_fn(move |cx| disk_reads::in_batch(|| all.as_mut().poll(cx)))
}
