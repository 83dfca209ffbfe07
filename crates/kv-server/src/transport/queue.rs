//! One connection to another store, with a bounded message queue.
//!
//! The thread that queues a message also writes it to the socket, if it can do so without blocking. The task of the
//! [link](super::link) writes whatever remains.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};

use base::metrics::SerialTimer;
use base::{ClusterId, MonoTime};
use bytes::{Buf as _, BytesMut};
use futures::StreamExt as _;
use parking_lot::Mutex;
use proto::ferrite_raft::{RaftBatch, RaftMessage};
use raftstore::message::Repeats;
use tokio::io::{AsyncWrite as _, WriteHalf};
use tokio::sync::Notify;
use tokio_util::codec::FramedRead;
use txn::gc::SafePoint;

use super::{Network, frames, metrics};

/// The maximum bytes of entries queued for one store, if the memory budget allows.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The target size of a batch: large enough to amortize the cost of a frame, and small enough to decode quickly.
const BATCH_BYTES: usize = 512 << 10;
const BATCH_MESSAGES: usize = 256;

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
    /// The size of the batch that is being written.
    writing_bytes: usize,
    repeats: Repeats,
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
        // The last message may exceed the byte limit. Acknowledgements have no entries, and are exempt from it.
        let lacks_memory = bytes > 0 && waiting.bytes >= self.bytes_max.load(Ordering::Relaxed);
        if lacks_memory || waiting.messages.len() >= self.messages_max {
            drop(waiting);
            metrics::DROPPED.with_label_values(&["full"]).inc();
            return;
        }
        let backlog_bytes = waiting.writing_bytes + waiting.bytes + bytes;
        if !waiting.repeats.admit(&message, backlog_bytes, MonoTime::now) {
            drop(waiting);
            metrics::DROPPED.with_label_values(&["repeat"]).inc();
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

    /// Waits until a message has been queued and [sent](Queue::send).
    pub async fn wait_for_message(&self) {
        while self.is_empty() {
            self.has_pending.notified().await;
        }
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
        waiting.writing_bytes = batch_bytes;
        drop(waiting);
        metrics::QUEUED.sub(batch.len() as i64);
        batch
    }

    /// Records that the last batch is written, and returns the size of its entries.
    fn on_written(&self) -> usize {
        let waiting = &mut *self.waiting.lock();
        waiting.repeats.on_written(waiting.messages.len(), MonoTime::now);
        std::mem::take(&mut waiting.writing_bytes)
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
                let sent = writer.poll_batch(&mut Context::from_waker(&task), self);
                writer.has_timed_out |= matches!(&sent, Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::TimedOut);
                sent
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

    /// Sends over `connection` until the receiver closes it or an error occurs. Call [`Queue::clear`] afterwards.
    pub async fn serve(&self, network: &Network, connection: Box<dyn tls::Stream>, has_entries: bool) -> io::Result<()> {
        let (reader, connection) = tokio::io::split(connection);
        *self.writer.lock() = Some(Writer {
            cluster: network.0.cluster,
            safe_point: network.0.safe_point.clone(),
            safe_point_sent: has_entries.then_some(0),
            connection,
            bytes: BytesMut::from(&frames::PREFACE[..]),
            is_idle: false,
            has_timed_out: false,
            task: Waker::noop().clone(),
        });
        let mut rejections = FramedRead::new(reader, frames::codec());
        let rejected = |text: BytesMut| Err(io::Error::other(String::from_utf8_lossy(&text)));
        let outcome = tokio::select! {
            ended = rejections.next() => ended.transpose()?.map_or(Ok(()), rejected),
            // The receiver may have sent a reason before it closed the connection.
            error = self.send_loop() => match rejections.next().await {
                Some(Ok(text)) => rejected(text),
                _ => Err(error),
            },
        };
        if self.writer.lock().as_ref().is_some_and(|writer| writer.has_timed_out) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        outcome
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
    pub fn clear(&self) {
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
    /// The version of the safe points that this connection carried last. Only entries depend on them, so a connection without
    /// entries has `None` and omits the list, which can be long.
    safe_point_sent: Option<u64>,
    connection: WriteHalf<Box<dyn tls::Stream>>,
    /// Encoded bytes that have not been written yet.
    bytes: BytesMut,
    /// Whether everything has been written and flushed.
    is_idle: bool,
    /// A socket reports its error only once, and may have done so to a Raft thread.
    has_timed_out: bool,
    /// Wakes the connection's task.
    task: Waker,
}

impl Writer {
    /// Finishes writing the previous batch, then writes the next one.
    fn poll_batch(&mut self, cx: &mut Context<'_>, queue: &Queue) -> Poll<io::Result<()>> {
        let _serial = SerialTimer::start("raft_send");
        ready!(self.poll_flush_buffer(cx, queue))?;
        let messages = queue.take();
        if messages.is_empty() {
            return Poll::Ready(Ok(()));
        }
        metrics::SENT.inc_by(messages.len() as u64);
        let version = self.safe_point.version();
        let has_changed = self
            .safe_point_sent
            .as_mut()
            .is_some_and(|sent| std::mem::replace(sent, version) != version);
        let batch = RaftBatch {
            cluster_id: self.cluster.0,
            messages,
            safe_point: self.safe_point.lowest().0,
            safe_points: has_changed.then(|| self.safe_point.all().to_wire()).flatten(),
        };
        frames::put(&batch, &mut self.bytes);
        self.is_idle = false;
        self.poll_flush_buffer(cx, queue)
    }

    fn poll_flush_buffer(&mut self, cx: &mut Context<'_>, queue: &Queue) -> Poll<io::Result<()>> {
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
        if queue.on_written() > frames::REUSED_BYTES_MAX {
            self.bytes = BytesMut::new();
        }
        Poll::Ready(Ok(()))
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
