//! Multiplexes requests over one `BatchCommands` stream to a store, and matches responses by request ID.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::task::Poll;

use base::runtime;
use futures::stream;
use parking_lot::Mutex;
use proto::tikvpb::tikv_client::TikvClient;
use proto::tikvpb::{self, batch_commands_request as batch_request, batch_commands_response as batch_response};
use tls::Channel;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};

use crate::error::{NeverSent, is_rejection};

/// The capacity of the send queue. Further callers wait for a slot.
const WAITING_MAX: usize = 4096;
/// The maximum number of requests in one message. A batch takes what is already queued and never waits for a timer.
const BATCH_MAX: usize = 128;
/// The maximum size of one message, well below the stores' 16 MiB limit. A larger request is sent as a unary RPC, because it
/// could end the stream for all callers.
pub(crate) const BATCH_BYTES_MAX: usize = 4 << 20;

type Command = batch_request::request::Cmd;
type CommandResponse = batch_response::response::Cmd;
type Waiter = oneshot::Sender<Result<CommandResponse, Status>>;

/// A queued request. If it is dropped, its caller knows that it was never sent.
struct Entry {
    command: Command,
    bytes: usize,
    waiter: Waiter,
}

/// The requests that await a response, or the status that ended the stream. All current and later waiters receive that status.
struct InFlight(Mutex<Result<HashMap<u64, Waiter>, Status>>);

impl InFlight {
    fn new() -> Arc<InFlight> {
        Arc::new(InFlight(Mutex::new(Ok(HashMap::new()))))
    }

    fn add(&self, id: u64, waiter: Waiter) {
        match self.0.lock().as_mut() {
            Ok(waiters) => drop(waiters.insert(id, waiter)),
            Err(ended) => drop(waiter.send(Err(ended.clone()))),
        }
    }

    fn is_empty(&self) -> bool {
        self.0.lock().as_ref().is_ok_and(HashMap::is_empty)
    }

    fn take(&self, id: u64) -> Option<Waiter> {
        self.0.lock().as_mut().ok()?.remove(&id)
    }

    /// Fails all waiters. One rejected request or oversized response can end the stream, but the other requests may have been
    /// executed, so they must not see a rejection.
    fn end(&self, status: Status) {
        let ended = if is_rejection(&status) {
            Status::unavailable(format!("another request ended the stream: {}", status.message()))
        } else {
            status.clone()
        };
        let waiters = std::mem::replace(&mut *self.0.lock(), Err(ended.clone())).unwrap_or_default();
        // A single waiter must be the cause.
        let reported = if waiters.len() == 1 { status } else { ended };
        // In the order of the requests, so that a simulation can be replayed.
        for waiter in BTreeMap::from_iter(waiters).into_values() {
            drop(waiter.send(Err(reported.clone())));
        }
    }

    /// Returns the error for a request that was never sent.
    fn never_sent(&self) -> Status {
        let ended = self.0.lock().as_ref().err().cloned();
        let ended = ended.unwrap_or_else(|| Status::unavailable("the stream of batched requests ended"));
        let mut status = Status::unavailable(ended.message());
        status.set_source(Arc::new(NeverSent(ended)));
        status
    }
}

/// A `BatchCommands` stream. When it breaks, every caller gets the error and [`BatchStream::is_over`] returns true.
pub(crate) struct BatchStream {
    waiting: mpsc::Sender<Entry>,
    in_flight: Arc<InFlight>,
}

impl BatchStream {
    /// Opens a stream as soon as the connection allows; it lives until dropped or broken.
    pub fn open(client: TikvClient<Channel>, target: Option<Arc<str>>) -> BatchStream {
        let (waiting, requests) = mpsc::channel(WAITING_MAX);
        let in_flight = InFlight::new();
        runtime::spawn(run(client, target, requests, in_flight.clone()));
        BatchStream { waiting, in_flight }
    }

    pub fn is_over(&self) -> bool {
        self.in_flight.0.lock().is_err()
    }

    /// Sends a command of `bytes` bytes. Unless the queue is full, the command is queued before this returns, which keeps the
    /// future small.
    pub fn call(self: Arc<Self>, command: Command, bytes: usize) -> impl Future<Output = Result<CommandResponse, Status>> + Send {
        let (waiter, response) = oneshot::channel();
        let entry = Entry { command, bytes, waiter };
        let outside = match self.waiting.try_send(entry) {
            Err(TrySendError::Full(entry)) => Some(Box::new(entry)),
            Ok(()) | Err(TrySendError::Closed(_)) => None,
        };
        async move {
            if let Some(entry) = outside {
                // If the queue is closed, the entry is dropped and the receiver below fails.
                let _sent = Box::pin(self.waiting.send(*entry)).await;
            }
            response.await.unwrap_or_else(|_| Err(self.in_flight.never_sent()))
        }
    }
}

async fn run(
    mut client: TikvClient<Channel>,
    target: Option<Arc<str>>,
    requests: mpsc::Receiver<Entry>,
    in_flight: Arc<InFlight>,
) {
    let outgoing = stream::unfold(Outgoing::new(requests, in_flight.clone()), |mut outgoing| async move {
        let batch = outgoing.next().await?;
        Some((batch, outgoing))
    });
    let ended = match client.batch_commands(tls::forwarded_to(target.as_deref(), outgoing)).await {
        Ok(responses) => receive(responses.into_inner(), &in_flight).await,
        Err(status) => status,
    };
    in_flight.end(ended);
}

/// The sending half. The connection polls it when it can send, so requests accumulate under backpressure.
struct Outgoing {
    requests: mpsc::Receiver<Entry>,
    /// Requests that were dequeued but not yet sent. The buffer is reused, because allocating it costs more than a request.
    taken: VecDeque<Entry>,
    in_flight: Arc<InFlight>,
    next_id: u64,
    /// True if the last request was concurrent with others.
    is_busy: bool,
}

impl Outgoing {
    fn new(requests: mpsc::Receiver<Entry>, in_flight: Arc<InFlight>) -> Outgoing {
        Outgoing {
            requests,
            taken: VecDeque::new(),
            in_flight,
            next_id: 1,
            is_busy: false,
        }
    }

    async fn next(&mut self) -> Option<tikvpb::BatchCommandsRequest> {
        if self.taken.is_empty() {
            self.taken.push_back(self.requests.recv().await?);
            if self.is_busy {
                let_others_run().await;
            }
            while self.taken.len() < BATCH_MAX
                && let Ok(next) = self.requests.try_recv()
            {
                self.taken.push_back(next);
            }
            self.is_busy = self.taken.len() > 1 || !self.in_flight.is_empty();
        }
        let mut batch = tikvpb::BatchCommandsRequest::default();
        batch.requests.reserve(self.taken.len());
        batch.request_ids.reserve(self.taken.len());
        let mut bytes = 0;
        while let Some(entry) = self.taken.pop_front() {
            // Skip requests that were cancelled.
            if entry.waiter.is_closed() {
                continue;
            }
            bytes += entry.bytes;
            if bytes > BATCH_BYTES_MAX && !batch.requests.is_empty() {
                self.taken.push_front(entry);
                break;
            }
            self.in_flight.add(self.next_id, entry.waiter);
            batch.requests.push(batch_request::Request {
                cmd: Some(entry.command),
            });
            batch.request_ids.push(self.next_id);
            self.next_id += 1;
        }
        Some(batch)
    }
}

/// Yields to the tasks that are ready to run. Callers whose responses arrived together send again together, but the first of them
/// wakes the sender, which would run next with a batch of one. Unlike tokio's `yield_now`, this makes no system call.
pub(crate) async fn let_others_run() {
    let mut has_yielded = false;
    let turn = std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    });
    turn.await;
}

/// Delivers responses until the stream ends, and returns the reason.
async fn receive(mut responses: Streaming<tikvpb::BatchCommandsResponse>, in_flight: &InFlight) -> Status {
    loop {
        match responses.message().await {
            Ok(Some(batch)) => {
                for (id, response) in batch.request_ids.into_iter().zip(batch.responses) {
                    let Some(waiter) = in_flight.take(id) else { continue };
                    // A response without a command is how a store reports an unknown outcome.
                    let unknown = || Status::unavailable("the store does not know whether the request took effect");
                    drop(waiter.send(response.cmd.ok_or_else(unknown)));
                }
            }
            Ok(None) => return Status::unavailable("the store ended the stream of batched requests"),
            Err(status) => return status,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::was_not_sent;

    fn waiter() -> (Waiter, oneshot::Receiver<Result<CommandResponse, Status>>) {
        oneshot::channel()
    }

    fn entry(bytes: usize, waiter: Waiter) -> Entry {
        let command = Command::Empty(tikvpb::BatchCommandsEmptyRequest::default());
        Entry { command, bytes, waiter }
    }

    #[tokio::test]
    async fn queued_requests_share_a_batch_with_ordered_ids() {
        let in_flight = InFlight::new();
        let (sender, requests) = mpsc::channel(8);
        let mut kept = Vec::new();
        for gives_up in [false, true, false] {
            let (waiter, response) = waiter();
            sender.send(entry(1, waiter)).await.expect("the queue has capacity");
            if !gives_up {
                kept.push(response);
            }
        }
        let mut outgoing = Outgoing::new(requests, in_flight);
        let batch = outgoing.next().await.expect("requests wait");
        assert_eq!((batch.request_ids, batch.requests.len()), (vec![1, 2], 2));
        assert_eq!(outgoing.next_id, 3);
        drop(sender);
        assert!(outgoing.next().await.is_none(), "the stream ends with its last sender");
    }

    #[tokio::test]
    async fn a_message_is_bounded_in_bytes() {
        let in_flight = InFlight::new();
        let (sender, requests) = mpsc::channel(8);
        let mut kept = Vec::new();
        for mib in [1, 2, 2, 5, 1] {
            let (waiter, response) = waiter();
            sender.send(entry(mib << 20, waiter)).await.expect("the queue has capacity");
            kept.push(response);
        }
        drop(sender);
        let mut outgoing = Outgoing::new(requests, in_flight);
        let mut messages = Vec::new();
        while let Some(batch) = outgoing.next().await {
            messages.push(batch.request_ids);
        }
        assert_eq!(messages, [vec![1, 2], vec![3], vec![4], vec![5]]);
    }

    #[tokio::test]
    async fn closed_stream_fails_current_and_later_waiters() {
        let in_flight = InFlight::new();
        let (early, early_answer) = waiter();
        let (other, other_answer) = waiter();
        in_flight.add(1, early);
        in_flight.add(2, other);
        // One request was rejected, but it is unknown which.
        in_flight.end(Status::out_of_range("too large"));
        let (late, late_answer) = waiter();
        in_flight.add(3, late);
        for response in [early_answer, other_answer, late_answer] {
            let reported = response.await.expect("a response").expect_err("the stream has ended");
            assert!(!is_rejection(&reported) && !was_not_sent(&reported), "{reported}");
            assert!(reported.message().ends_with("too large"), "{reported}");
        }
        assert!(was_not_sent(&in_flight.never_sent()));
        let in_flight = InFlight::new();
        let (only, response) = waiter();
        in_flight.add(1, only);
        in_flight.end(Status::out_of_range("too large"));
        let reported = response.await.expect("a response").expect_err("rejected");
        assert!(is_rejection(&reported), "it can only be this one");
    }
}
