//! Many requests on one stream to a store (`BatchCommands`), matched to their answers by request id.

use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::task::Poll;

use futures::stream;
use parking_lot::Mutex;
use proto::tikvpb::tikv_client::TikvClient;
use proto::tikvpb::{self, batch_commands_request as batch_request, batch_commands_response as batch_response};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::error::{NeverSent, is_refusal};

/// Requests that wait to be put on the stream; further callers wait to be let in.
const WAITING_MAX: usize = 4096;
/// Requests sent in one message. What came together leaves together; nothing waits for a clock.
const BATCH_MAX: usize = 128;
/// And their bytes: well below what stores take in one message, 16 MiB. A request with more does not go on a stream, which it could end for all.
pub(crate) const BATCH_BYTES_MAX: usize = 4 << 20;

type Command = batch_request::request::Cmd;
type CommandAnswer = batch_response::response::Cmd;
type Waiter = oneshot::Sender<Result<CommandAnswer, Status>>;

/// A request on its way to the stream. Who waits for one that is dropped knows that it was never sent.
struct Entry {
    command: Command,
    bytes: usize,
    waiter: Waiter,
}

/// Requests that were sent and have no answer yet; or why the stream is over: then all were told, and whoever is added is.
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

    /// What ended the stream may be one request that the store refuses, or one answer that is too large here. The others were served, or may be.
    fn end(&self, status: Status) {
        let ended = match is_refusal(&status) {
            true => Status::unavailable(format!("another request ended the stream: {}", status.message())),
            false => status.clone(),
        };
        let waiters = std::mem::replace(&mut *self.0.lock(), Err(ended.clone())).unwrap_or_default();
        // One alone is the one that is meant.
        let told = if waiters.len() == 1 { status } else { ended };
        for waiter in waiters.into_values() {
            drop(waiter.send(Err(told.clone())));
        }
    }

    /// For whom was never sent.
    fn never_sent(&self) -> Status {
        let ended = self.0.lock().as_ref().err().cloned();
        let ended = ended.unwrap_or_else(|| Status::unavailable("the stream of batched requests ended"));
        let mut status = Status::unavailable(ended.message());
        status.set_source(Arc::new(NeverSent(ended)));
        status
    }
}

/// One stream. When it breaks every caller on it gets the error, and [`BatchStream::is_over`] says so from then on.
pub(crate) struct BatchStream {
    waiting: mpsc::Sender<Entry>,
    in_flight: Arc<InFlight>,
}

impl BatchStream {
    /// Opens a stream as soon as the connection allows; it lives until dropped or broken.
    pub fn open(client: TikvClient<Channel>) -> BatchStream {
        let (waiting, requests) = mpsc::channel(WAITING_MAX);
        let in_flight = InFlight::new();
        tokio::spawn(run(client, requests, in_flight.clone()));
        BatchStream { waiting, in_flight }
    }

    pub fn is_over(&self) -> bool {
        self.in_flight.0.lock().is_err()
    }

    /// Sends a command that takes so many bytes. Unless too many wait, it does so too before this returns: what is awaited then is small.
    pub fn call(self: Arc<Self>, command: Command, bytes: usize) -> impl Future<Output = Result<CommandAnswer, Status>> + Send {
        let (waiter, answer) = oneshot::channel();
        let entry = Entry { command, bytes, waiter };
        let outside = match self.waiting.try_send(entry) {
            Err(TrySendError::Full(entry)) => Some(Box::new(entry)),
            Ok(()) | Err(TrySendError::Closed(_)) => None,
        };
        async move {
            if let Some(entry) = outside {
                // Where nobody takes it, its answer ends too.
                let _sent = Box::pin(self.waiting.send(*entry)).await;
            }
            answer.await.unwrap_or_else(|_| Err(self.in_flight.never_sent()))
        }
    }
}

async fn run(mut client: TikvClient<Channel>, requests: mpsc::Receiver<Entry>, in_flight: Arc<InFlight>) {
    let outgoing = stream::unfold(Outgoing::new(requests, in_flight.clone()), |mut outgoing| async move {
        let batch = outgoing.next().await?;
        Some((batch, outgoing))
    });
    let ended = match client.batch_commands(outgoing).await {
        Ok(answers) => receive(answers.into_inner(), &in_flight).await,
        Err(status) => status,
    };
    in_flight.end(ended);
}

/// What is sent. Polled by the connection whenever it can send, so that requests gather while it cannot.
struct Outgoing {
    requests: mpsc::Receiver<Entry>,
    /// Taken from the queue and not sent yet. Kept, as room for many requests is more than what one costs.
    taken: VecDeque<Entry>,
    in_flight: Arc<InFlight>,
    next_id: u64,
    /// Whether the last request had company.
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
            // Who gave up meanwhile is not sent for.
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

/// Goes behind the tasks that are ready to run. Callers that were answered together come again together, but the first of them wakes whoever
/// sends, and that runs next. Unlike tokio's `yield_now` this makes no system call.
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

/// Hands out answers until the stream ends; returns why it did.
async fn receive(mut answers: Streaming<tikvpb::BatchCommandsResponse>, in_flight: &InFlight) -> Status {
    loop {
        match answers.message().await {
            Ok(Some(batch)) => {
                for (id, answer) in batch.request_ids.into_iter().zip(batch.responses) {
                    let Some(waiter) = in_flight.take(id) else { continue };
                    let answer = answer.cmd.ok_or_else(|| Status::internal("an empty response"));
                    drop(waiter.send(answer));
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

    fn waiter() -> (Waiter, oneshot::Receiver<Result<CommandAnswer, Status>>) {
        oneshot::channel()
    }

    fn entry(bytes: usize, waiter: Waiter) -> Entry {
        let command = Command::Empty(tikvpb::BatchCommandsEmptyRequest::default());
        Entry { command, bytes, waiter }
    }

    #[tokio::test]
    async fn what_waits_leaves_together_with_ids_in_order() {
        let in_flight = InFlight::new();
        let (sender, requests) = mpsc::channel(8);
        let mut kept = Vec::new();
        for gives_up in [false, true, false] {
            let (waiter, answer) = waiter();
            sender.send(entry(1, waiter)).await.expect("room");
            if !gives_up {
                kept.push(answer);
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
            let (waiter, answer) = waiter();
            sender.send(entry(mib << 20, waiter)).await.expect("room");
            kept.push(answer);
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
    async fn a_stream_that_is_over_tells_everybody_then_and_later() {
        let in_flight = InFlight::new();
        let (early, early_answer) = waiter();
        let (other, other_answer) = waiter();
        in_flight.add(1, early);
        in_flight.add(2, other);
        // One of them was refused, and nobody knows which.
        in_flight.end(Status::out_of_range("too large"));
        let (late, late_answer) = waiter();
        in_flight.add(3, late);
        for answer in [early_answer, other_answer, late_answer] {
            let told = answer.await.expect("told").expect_err("over");
            assert!(!is_refusal(&told) && !was_not_sent(&told), "{told}");
            assert!(told.message().ends_with("too large"), "{told}");
        }
        assert!(was_not_sent(&in_flight.never_sent()));
        let in_flight = InFlight::new();
        let (only, answer) = waiter();
        in_flight.add(1, only);
        in_flight.end(Status::out_of_range("too large"));
        let told = answer.await.expect("told").expect_err("refused");
        assert!(is_refusal(&told), "it can only be this one");
    }
}
