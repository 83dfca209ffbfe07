//! The connection to one other store, with a bounded message queue.
//!
//! The thread that queues a message also writes it to the socket, if it can do so without blocking. A background task connects,
//! and writes whatever remains.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use base::metrics::SerialTimer;
use base::{ClusterId, MonoTime, StoreId};
use bytes::{Buf as _, BytesMut};
use futures::StreamExt as _;
use parking_lot::Mutex;
use proto::ferrite_raft::{RaftBatch, RaftMessage};
use tokio::io::{AsyncWrite as _, WriteHalf};
use tokio::sync::Notify;
use tokio_util::codec::FramedRead;
use tracing::{debug, info, warn};
use txn::gc::SafePoint;

use super::{Network, frames, metrics};

/// The maximum bytes of entries queued for one store, if the memory budget allows.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The target size of a batch: large enough to amortize the cost of a frame, and small enough to decode quickly.
const BATCH_BYTES: usize = 512 << 10;
const BATCH_MESSAGES: usize = 256;
/// The bounds of the exponential backoff between connection attempts. The maximum limits how long a restarted store waits.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(800);

/// Messages that wait to be sent. Bounded by count and by bytes. A full queue drops the newest message.
pub struct Queue {
    messages_max: usize,
    bytes_max: AtomicUsize,
    waiting: Mutex<Waiting>,
    /// Present while connected. The lock is held only for nonblocking writes.
    writer: Mutex<Option<Writer>>,
    /// Notifies the background task that it has work to do.
    has_pending: Notify,
}

#[derive(Default)]
struct Waiting {
    messages: VecDeque<RaftMessage>,
    bytes: usize,
}

fn bytes_of(message: &RaftMessage) -> usize {
    message
        .entries
        .iter()
        .map(|entry| entry.data.len() + entry.context.len())
        .sum()
}

impl Queue {
    pub fn new(messages_max: usize) -> Queue {
        Queue {
            messages_max,
            bytes_max: AtomicUsize::new(QUEUE_BYTES_MAX),
            waiting: Mutex::default(),
            writer: Mutex::default(),
            has_pending: Notify::new(),
        }
    }

    /// Sets this queue's share of the memory budget.
    pub fn set_share(&self, bytes: usize) {
        self.bytes_max.store(bytes.min(QUEUE_BYTES_MAX), Ordering::Relaxed);
    }

    /// Queues a message for [`Queue::send`].
    pub fn push(&self, message: RaftMessage) {
        let bytes = bytes_of(&message);
        let mut waiting = self.waiting.lock();
        // A store heartbeat is never delayed or dropped behind other messages. The receiver would take this store for
        // unreachable, and add elections to its load.
        if message.is_beat {
            if waiting.messages.pop_front_if(|first| first.is_beat).is_none() {
                metrics::QUEUED.inc();
            }
            return waiting.messages.push_front(message);
        }
        // The last message may exceed the byte limit. Votes and acknowledgements have no entries, and are exempt from it.
        let lacks_memory = bytes > 0 && waiting.bytes >= self.bytes_max.load(Ordering::Relaxed);
        if lacks_memory || waiting.messages.len() >= self.messages_max {
            drop(waiting);
            metrics::DROPPED.with_label_values(&["full"]).inc();
            return;
        }
        waiting.bytes += bytes;
        waiting.messages.push_back(message);
        drop(waiting);
        metrics::QUEUED.inc();
    }

    fn is_empty(&self) -> bool {
        self.waiting.lock().messages.is_empty()
    }

    /// Removes the next batch from the queue, in order.
    pub fn take(&self) -> Vec<RaftMessage> {
        let mut waiting = self.waiting.lock();
        let mut batch = Vec::with_capacity(waiting.messages.len().min(BATCH_MESSAGES));
        let mut batch_bytes = 0;
        while batch.len() < BATCH_MESSAGES && batch_bytes < BATCH_BYTES {
            let Some(message) = waiting.messages.pop_front() else { break };
            let bytes = bytes_of(&message);
            waiting.bytes -= bytes;
            batch_bytes += bytes;
            batch.push(message);
        }
        drop(waiting);
        metrics::QUEUED.sub(batch.len() as i64);
        batch
    }

    /// Writes one batch on the calling thread without blocking, which is cheaper than waking another thread. The background task
    /// sends the rest.
    pub fn send(&self) {
        // The holder of the lock checks the queue again after it unlocks.
        let Some(mut writer) = self.writer.try_lock() else { return };
        let sent = match &mut *writer {
            Some(writer) => {
                // The socket keeps only one waker, which must be the background task's.
                let task = writer.task.clone();
                writer.poll_batch(&mut Context::from_waker(&task), self)
            }
            None => Poll::Pending,
        };
        drop(writer);
        if !matches!(sent, Poll::Ready(Ok(()))) || !self.is_empty() {
            self.has_pending.notify_one();
        }
    }

    /// Whether the connection has nothing left to write.
    fn is_idle(&self) -> bool {
        self.writer.lock().as_ref().is_none_or(|writer| writer.is_idle)
    }

    /// Sends queued and future messages until the connection breaks.
    async fn send_loop(&self) -> io::Error {
        loop {
            // Check the queue last. A sender that found the connection locked relies on this check to see its message.
            while !self.is_idle() || !self.is_empty() {
                let batch = std::future::poll_fn(|cx| match &mut *self.writer.lock() {
                    Some(writer) => {
                        writer.task.clone_from(cx.waker());
                        writer.poll_batch(cx, self)
                    }
                    None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
                });
                if let Err(error) = batch.await {
                    return error;
                }
            }
            self.has_pending.notified().await;
        }
    }

    /// Drops the connection and the queued messages. After a reconnect, Raft sends newer ones.
    fn clear(&self) {
        *self.writer.lock() = None;
        let dropped = std::mem::take(&mut *self.waiting.lock()).messages.len();
        metrics::QUEUED.sub(dropped as i64);
        metrics::DROPPED.with_label_values(&["broken"]).inc_by(dropped as u64);
    }
}

/// The sending half of a connection.
struct Writer {
    cluster: ClusterId,
    safe_point: SafePoint,
    /// The version of the safe points that this connection carried last.
    safe_point_sent: u64,
    connection: WriteHalf<Box<dyn tls::Stream>>,
    /// Encoded bytes that have not been written yet.
    bytes: BytesMut,
    /// Whether everything has been written and flushed.
    is_idle: bool,
    /// Wakes the connection's task.
    task: Waker,
}

impl Writer {
    /// Finishes writing the previous batch, then writes the next one.
    fn poll_batch(&mut self, cx: &mut Context<'_>, queue: &Queue) -> Poll<io::Result<()>> {
        let _serial = SerialTimer::start("raft_send");
        ready!(self.poll_flush_buffer(cx))?;
        let messages = queue.take();
        if messages.is_empty() {
            return Poll::Ready(Ok(()));
        }
        metrics::SENT.inc_by(messages.len() as u64);
        let version = self.safe_point.version();
        let has_changed = std::mem::replace(&mut self.safe_point_sent, version) != version;
        let batch = RaftBatch {
            cluster_id: self.cluster.0,
            messages,
            safe_point: self.safe_point.lowest().0,
            safe_points: has_changed.then(|| self.safe_point.all().to_wire()).flatten(),
        };
        frames::put(&batch, &mut self.bytes);
        self.is_idle = false;
        self.poll_flush_buffer(cx)
    }

    fn poll_flush_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_idle {
            return Poll::Ready(Ok(()));
        }
        while !self.bytes.is_empty() {
            match ready!(Pin::new(&mut self.connection).poll_write(cx, &self.bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.bytes.advance(written),
            }
        }
        ready!(Pin::new(&mut self.connection).poll_flush(cx))?;
        self.is_idle = true;
        Poll::Ready(Ok(()))
    }
}

/// Maintains a connection to `store` until the transport stops. Connects only when a message is queued.
pub async fn run(network: Network, store: StoreId, queue: Arc<Queue>) {
    let stop = network.0.stop.clone();
    let keep = async {
        let mut backoff = BACKOFF_MIN;
        let mut has_logged = false;
        loop {
            while queue.is_empty() {
                queue.has_pending.notified().await;
            }
            let began = MonoTime::now();
            let outcome = connection(&network, store, &queue).await;
            queue.clear();
            // Warn only about the first of consecutive failures.
            match outcome {
                Err(error) if !has_logged => warn!(store_id = store.0, %error, "connection to store failed"),
                outcome => debug!(store_id = store.0, ?outcome, "connection to store closed"),
            }
            let was_stable = MonoTime::now().since(began) > BACKOFF_MAX * 4;
            (backoff, has_logged) = if was_stable {
                (BACKOFF_MIN, false)
            } else {
                ((backoff * 2).min(BACKOFF_MAX), true)
            };
            tokio::time::sleep(backoff).await;
        }
    };
    let _stopped = stop.run_until_cancelled(keep).await;
    queue.clear();
}

/// Connects and sends until the receiver closes the connection or an error occurs.
async fn connection(network: &Network, store: StoreId, queue: &Queue) -> Result<(), String> {
    let connection = network.dial(store).await.map_err(|error| {
        metrics::CONNECTS.with_label_values(&["failed"]).inc();
        base::log::chain(&error).to_string()
    })?;
    metrics::CONNECTS.with_label_values(&["ok"]).inc();
    info!(store_id = store.0, "connected to store");
    let (reader, connection) = tokio::io::split(connection);
    *queue.writer.lock() = Some(Writer {
        cluster: network.0.cluster,
        safe_point: network.0.safe_point.clone(),
        safe_point_sent: 0,
        connection,
        bytes: BytesMut::from(&frames::PREFACE[..]),
        is_idle: false,
        task: Waker::noop().clone(),
    });
    let mut rejections = FramedRead::new(reader, frames::codec());
    let rejected = |text: BytesMut| Err(String::from_utf8_lossy(&text).into_owned());
    tokio::select! {
        ended = rejections.next() => match ended {
            None => Ok(()),
            Some(Ok(text)) => rejected(text),
            Some(Err(error)) => Err(error.to_string()),
        },
        // The receiver may have sent a reason before it closed the connection.
        error = queue.send_loop() => match rejections.next().await {
            Some(Ok(text)) => rejected(text),
            _ => Err(error.to_string()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_beyond_its_share_drops_only_entries() {
        let queue = Queue::new(128);
        queue.set_share(100);
        for (index, bytes) in (1..).zip([60, 60, 60, 0]) {
            let entry = proto::ferrite_raft::Entry {
                data: vec![0_u8; bytes].into(),
                ..Default::default()
            };
            queue.push(RaftMessage {
                index,
                entries: vec![entry],
                ..RaftMessage::default()
            });
        }
        let sent: Vec<u64> = queue.take().iter().map(|message| message.index).collect();
        assert_eq!(sent, [1, 2, 4]);
    }

    #[test]
    fn latest_store_heartbeat_overtakes_a_full_queue() {
        let queue = Queue::new(2);
        for (index, is_beat) in (1..).zip([false, false, false, true, true]) {
            queue.push(RaftMessage {
                index,
                is_beat,
                ..RaftMessage::default()
            });
        }
        let sent: Vec<u64> = queue.take().iter().map(|message| message.index).collect();
        assert_eq!(sent, [5, 1, 2]);
    }
}
