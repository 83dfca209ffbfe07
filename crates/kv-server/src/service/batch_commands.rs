//! `BatchCommands`: a stream of messages that each hold many commands. Responses are matched by id and may come in any order.
//! Nearly all traffic from Go clients uses this RPC.
//!
//! Each command is first polled inline, which completes most reads for the cost of a function call. Consecutive raw gets for one
//! region share a snapshot. A command that has to wait moves to another task, so that its progress never depends on the client
//! reading responses:
//!
//! - A read gets its own task, because it may have much work to do. So does a write if no other command is waiting.
//! - Other writes share one task, because they only wait and tend to complete together.
//!
//! Responses that are ready at the same time are sent in one message.
//!
//! A stream has at most [`STREAM_COMMANDS_MAX`] commands in flight. At the limit, the server stops reading, and HTTP/2 flow
//! control blocks the client. Pessimistic lock requests have a separate limit, [`STREAM_LOCKS_MAX`], because the command that
//! releases a lock may be behind them in the stream. After the client closes its side, the stream ends with the last response.
//!
//! A message counts against the [request budget](net::request_memory) until its last command has finished.

mod dispatch;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::{FutureExt as _, Stream, StreamExt as _};
use net::inline_wake;
use net::limits::{BATCH_RESPONSE_BYTES, STREAM_COMMANDS_MAX, STREAM_LOCKS_MAX, Share};
use net::request_memory::{Metered, Reservation};
use net::tenants::Caller;
use prost::Message;
use proto::kvrpcpb::{RawGetRequest, RawGetResponse};
use proto::tikvpb::batch_commands_request::request::Cmd as Request;
use proto::tikvpb::batch_commands_response::Response as BatchResponse;
use proto::tikvpb::batch_commands_response::response::Cmd as Response;
use proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use storage::raw::{Fetch, Get};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use self::dispatch::{Dispatcher, WaitsIn, Work};
use super::Arrival;
use super::envelope::Envelope;
use super::guard::mask;
use super::handlers::Handlers;
use super::metrics::{BATCH_COMMANDS, BATCH_MESSAGES, BATCH_WAITING};

/// The maximum number of responses in one message.
const RESPONSES_MAX: usize = 256;

/// A command's id and result. `Err` ends the stream.
type Outcome = (u64, Result<BatchResponse, Status>);

/// The memory of the message that carried a command.
type Memory = Option<Arc<Reservation>>;

/// A write that waits in the stream's shared task.
type Write = (u64, Work, Memory);

/// A result that waits to be sent, with its share of the response memory. The stream stalls while the client does not read.
struct Waiting {
    outcome: Outcome,
    /// Whether it belongs to a pessimistic lock request. A response without a command does not show that.
    is_lock: bool,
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
    /// Commands that were received but not started. `arrival` is when they were received.
    read: VecDeque<(u64, Option<Request>)>,
    arrival: Arrival,
    /// The memory of `read`. It is released when that is empty, because the next message may have to wait for it.
    memory: Memory,
    /// The number of commands that wait in other tasks. The channel has capacity for all of them.
    waiting: usize,
    /// How many of the waiting commands are pessimistic lock requests.
    pub(super) waiting_locks: usize,
    receiver: mpsc::Receiver<Waiting>,
    sender: mpsc::Sender<Waiting>,
    /// The queue of the task that awaits writes, created on first use. Bounded by `waiting`.
    writes: Option<mpsc::UnboundedSender<Write>>,
    ready: BatchCommandsResponse,
    ready_bytes: usize,
}

impl<S, M> BatchCommands<S>
where
    S: Stream<Item = Result<M, Status>> + Unpin,
    M: Into<Metered<BatchCommandsRequest>>,
{
    pub fn new(handlers: Arc<Handlers>, commands: S) -> BatchCommands<S> {
        let (sender, receiver) = mpsc::channel(STREAM_COMMANDS_MAX + STREAM_LOCKS_MAX);
        BatchCommands {
            handlers,
            is_admin: false,
            caller: Caller::default(),
            commands: Some(commands),
            read: VecDeque::new(),
            arrival: Arrival::of_batch(),
            memory: None,
            waiting: 0,
            waiting_locks: 0,
            receiver,
            sender,
            writes: None,
            ready: BatchCommandsResponse::default(),
            ready_bytes: 0,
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
            if self.waiting > 0
                && let Poll::Ready(Some(Waiting { outcome, is_lock, .. })) = self.receiver.poll_recv(cx)
            {
                self.waiting -= 1;
                self.waiting_locks -= usize::from(is_lock);
                self.collect(outcome)?;
            } else if self.has_capacity()
                && let Some((id, command)) = self.read.pop_front()
            {
                self.start(cx, id, command)?;
                self.maybe_release_memory();
            } else if self.read.is_empty()
                && let Some(commands) = &mut self.commands
            {
                match ready!(Pin::new(commands).poll_next(cx)) {
                    Some(message) => self.receive(message?.into())?,
                    None => self.commands = None,
                }
            } else if self.waiting == 0 {
                break;
            } else {
                return Poll::Pending;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Whether the next command may start.
    fn has_capacity(&self) -> bool {
        match self.read.front() {
            Some((_, Some(Request::PessimisticLock(_)))) => self.waiting_locks < STREAM_LOCKS_MAX,
            _ => self.waiting - self.waiting_locks < STREAM_COMMANDS_MAX,
        }
    }

    /// Queues the commands of a received message.
    fn receive(&mut self, batch: Metered<BatchCommandsRequest>) -> Result<(), Status> {
        let Metered { message, memory } = batch;
        let BatchCommandsRequest {
            requests, request_ids, ..
        } = message;
        if requests.len() != request_ids.len() {
            let text = format!("{} commands with {} ids", requests.len(), request_ids.len());
            return Err(Status::invalid_argument(text));
        }
        BATCH_MESSAGES.inc();
        BATCH_COMMANDS.inc_by(requests.len() as u64);
        self.arrival = Arrival::of_batch();
        self.read
            .extend(request_ids.into_iter().zip(requests.into_iter().map(|request| request.cmd)));
        self.memory = memory;
        self.maybe_release_memory();
        Ok(())
    }

    fn maybe_release_memory(&mut self) {
        if self.read.is_empty() {
            self.memory = None;
        }
    }

    /// Polls a command once, and moves it to another task if it is still pending.
    fn start(&mut self, cx: &mut Context<'_>, id: u64, command: Option<Request>) -> Result<(), Status> {
        let command = match command {
            Some(Request::RawGet(request)) if self.may_start_get()(&request) => return self.start_gets(cx, id, request),
            other => other,
        };
        let is_lock = matches!(command, Some(Request::PessimisticLock(_)));
        let dispatcher = Dispatcher {
            handlers: &self.handlers,
            caller: &self.caller,
            is_admin: self.is_admin,
            arrival: self.arrival,
        };
        let (mut work, waits_in) = dispatcher.start(command);
        let is_batched_write = self.waiting > 0 && waits_in == WaitsIn::SharedTask && !is_lock;
        if let Poll::Ready(done) = work.as_mut().poll(cx) {
            return self.collect((id, done));
        }
        self.wait_for(1);
        self.waiting_locks += usize::from(is_lock);
        let memory = self.memory.clone();
        if is_batched_write {
            // The receiving task ends before the stream only if the runtime shuts down.
            let _sent = self.writes().send((id, work, memory));
        } else {
            let sender = self.sender.clone();
            tokio::spawn(async move {
                send(&sender, (id, work.await), is_lock);
                drop(memory);
            });
        }
        Ok(())
    }

    /// Returns the check of gets that share a snapshot. A get that fails it runs alone, which rejects or delays it.
    fn may_start_get(&self) -> impl Fn(&RawGetRequest) -> bool {
        let tenant = self.caller.tenant();
        let is_guarded = tenant.is_some() || self.handlers.guard.is_active();
        move |get| !is_guarded || self.handlers.admit_at_once(tenant.as_ref(), get, self.arrival.now)
    }

    /// Starts a raw get together with the matching gets that follow it.
    fn start_gets(&mut self, cx: &mut Context<'_>, id: u64, first: RawGetRequest) -> Result<(), Status> {
        let (handlers, arrival) = (self.handlers.clone(), self.arrival);
        let envelope = Envelope::of(first.context.as_deref());
        let (ids, gets) = self.take_gets(&envelope, id, first);
        let mut work = Box::pin(async move { handlers.raw_gets(envelope, gets, arrival).await });
        if let Poll::Ready(done) = work.as_mut().poll(cx) {
            for fetch in with_ids(ids, done?) {
                match fetch {
                    Fetch::Ready(outcome) if !self.is_full() => self.collect(outcome)?,
                    // Values that do not fit, or that need a disk read, are sent in later messages.
                    later => {
                        self.wait_for(1);
                        send_when_ready(&self.sender, later);
                    }
                }
            }
            return Ok(());
        }
        self.wait_for(ids.len());
        let (sender, memory) = (self.sender.clone(), self.memory.clone());
        tokio::spawn(async move {
            let _memory = memory;
            match work.await {
                Ok(responses) => with_ids(ids, responses).for_each(|fetch| send_when_ready(&sender, fetch)),
                Err(status) => send_outcome(&sender, (id, Err(status))),
            }
        });
        Ok(())
    }

    /// Counts commands that continue in another task, which sends their results through `sender`.
    fn wait_for(&mut self, commands: usize) {
        BATCH_WAITING.inc_by(commands as u64);
        self.waiting += commands;
    }

    fn writes(&mut self) -> &mpsc::UnboundedSender<Write> {
        self.writes.get_or_insert_with(|| {
            // Bounded by the stream's limit on waiting commands.
            let (writes, started) = mpsc::unbounded_channel();
            tokio::spawn(inline_wake::at_once(await_writes(started, self.sender.clone())));
            writes
        })
    }

    /// Returns `first` and the queued gets directly behind it that have the same envelope, up to the stream's limits.
    fn take_gets(&mut self, envelope: &Envelope, id: u64, first: RawGetRequest) -> (Vec<u64>, Vec<Get>) {
        let capacity = (RESPONSES_MAX - self.ready.responses.len()).min(STREAM_COMMANDS_MAX + self.waiting_locks - self.waiting);
        let may_start = self.may_start_get();
        let may_join = move |(_, command): &&(u64, Option<Request>)| match command {
            Some(Request::RawGet(next)) => Envelope::of(next.context.as_deref()) == *envelope && may_start(next),
            _ => false,
        };
        let count = self.read.iter().take(capacity - 1).take_while(may_join).count();
        let following = self.read.drain(..count).map(|(id, command)| match command {
            Some(Request::RawGet(next)) => (id, next),
            _ => unreachable!("these commands were counted as gets"),
        });
        let get = |(id, RawGetRequest { key, cf, .. })| (id, Get { key, cf });
        std::iter::once((id, first)).chain(following).map(get).unzip()
    }

    fn collect(&mut self, (id, outcome): Outcome) -> Result<(), Status> {
        let mut response = outcome?;
        if let Some(Response::RawGet(get)) = &mut response.cmd
            && get.region_error.is_some()
            && let Some(tenant) = self.caller.tenant()
        {
            mask::raw(&tenant.rights, &mut get.region_error);
        }
        if self.ready.responses.is_empty() {
            let expected = (1 + self.receiver.len() + self.read.len()).min(RESPONSES_MAX);
            self.ready.request_ids.reserve(expected);
            self.ready.responses.reserve(expected);
        }
        // client-go reads the feedback from the enclosing message.
        if let Some(Response::GetHealthFeedback(health)) = &response.cmd {
            self.ready.health_feedback = health.health_feedback;
        }
        self.ready_bytes += response.encoded_len();
        self.ready.request_ids.push(id);
        self.ready.responses.push(response);
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.ready.responses.len() >= RESPONSES_MAX || self.ready_bytes >= BATCH_RESPONSE_BYTES
    }
}

impl<S, M> Stream for BatchCommands<S>
where
    S: Stream<Item = Result<M, Status>> + Unpin,
    M: Into<Metered<BatchCommandsRequest>>,
{
    type Item = Result<BatchCommandsResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let ended = match self.progress(cx) {
            Poll::Ready(Err(status)) => return Poll::Ready(Some(Err(status))),
            Poll::Ready(Ok(())) => true,
            Poll::Pending => false,
        };
        match (self.ready.responses.is_empty(), ended) {
            (false, _) => {
                self.ready_bytes = 0;
                Poll::Ready(Some(Ok(std::mem::take(&mut self.ready))))
            }
            (true, true) => Poll::Ready(None),
            (true, false) => Poll::Pending,
        }
    }
}

/// Sends the outcome of a command that is not a pessimistic lock request.
fn send_outcome(sender: &mpsc::Sender<Waiting>, outcome: Outcome) {
    send(sender, outcome, false);
}

fn send(sender: &mpsc::Sender<Waiting>, outcome: Outcome, is_lock: bool) {
    let share = Share::of(outcome.1.as_ref().map_or(0, BatchResponse::encoded_len));
    // The channel has capacity for every command, so sending fails only if the client has disconnected.
    let _sent = sender.try_send(Waiting {
        outcome,
        is_lock,
        _share: share,
    });
}

fn send_when_ready(sender: &mpsc::Sender<Waiting>, fetch: Fetch<Outcome>) {
    match fetch {
        Fetch::Ready(outcome) => send_outcome(sender, outcome),
        Fetch::Pending(outcome) => {
            let sender = sender.clone();
            tokio::spawn(async move { send_outcome(&sender, outcome.await) });
        }
    }
}

/// Drives writes until the stream is dropped and all of them have completed.
fn await_writes(started: mpsc::UnboundedReceiver<Write>, sender: mpsc::Sender<Waiting>) -> impl Future<Output = ()> + Send {
    let writes = UnboundedReceiverStream::new(started).map(|(id, work, memory)| work.map(move |done| (id, done, memory)));
    writes
        .buffer_unordered(STREAM_COMMANDS_MAX)
        .for_each(move |(id, done, _memory)| {
            send_outcome(&sender, (id, done));
            std::future::ready(())
        })
}

/// Pairs the responses to a batch of gets with their ids.
fn with_ids(ids: Vec<u64>, responses: Vec<Fetch<RawGetResponse>>) -> impl Iterator<Item = Fetch<Outcome>> {
    let wrap = |response| {
        let cmd = Some(Response::RawGet(response));
        Ok(BatchResponse { cmd })
    };
    std::iter::zip(ids, responses).map(move |(id, fetch)| fetch.map(move |response| (id, wrap(response))))
}
