//! Runs incremental scans, one chunk at a time per stream, and no faster than the consumer reads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::runtime;
use engine::kv;
use feed::{Event, ScanJob, StreamId};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Feeds;

/// The chunks that a store reads at the same time.
const READERS_MAX: usize = 2;
/// This many scans of a stream take turns, so that a long one does not delay the others, and few cursors are open.
const INTERLEAVED_MAX: usize = 8;
const CAPACITY_POLL: Duration = Duration::from_millis(5);

pub(super) struct Scans {
    /// A stream has an entry while a task serves it.
    queues: Mutex<BTreeMap<StreamId, VecDeque<ScanJob>>>,
    readers: Semaphore,
}

impl Default for Scans {
    fn default() -> Scans {
        Scans {
            queues: Mutex::default(),
            readers: Semaphore::new(READERS_MAX),
        }
    }
}

impl Scans {
    /// Queues the job that is `unfinished`, and returns the next one. If there is none, the task must end.
    fn next(&self, stream: StreamId, unfinished: Option<ScanJob>) -> Option<ScanJob> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&stream).expect("only the stream's task removes its queue");
        if let Some(job) = unfinished {
            queue.insert(queue.len().min(INTERLEAVED_MAX - 1), job);
        }
        let next = queue.pop_front();
        if next.is_none() {
            queues.remove(&stream);
        }
        next
    }
}

impl Feeds {
    pub(super) fn queue_scan(self: &Arc<Self>, job: ScanJob) {
        let (mut queues, stream) = (self.scans.queues.lock(), job.stream);
        let queue = queues.entry(stream).or_insert_with(|| {
            runtime::spawn(self.clone().run_scans(stream));
            VecDeque::new()
        });
        // Cancelled jobs would pile up behind one that waits. Dropping them before the queue grows takes amortized constant time.
        if queue.len() == queue.capacity() {
            queue.retain(|job| !job.is_cancelled());
            queue.reserve(queue.len());
        }
        queue.push_back(job);
    }

    async fn run_scans(self: Arc<Self>, stream: StreamId) {
        let mut unfinished = None;
        while let Some(mut job) = self.scans.next(stream, unfinished.take()) {
            if !self.wait_for_capacity(&mut job).await {
                continue;
            }
            let (subscription, outbox) = (job.subscription, job.outbox.clone());
            let _permit = self.scans.readers.acquire().await.expect("the semaphore is never closed");
            let chunk = match runtime::unblock(move || (job.scan.next_chunk(), job)).await {
                Some((chunk, job)) => {
                    unfinished = chunk.as_ref().is_ok_and(|chunk| !chunk.is_last).then_some(job);
                    chunk
                }
                None => Err(kv::Error::Shutdown.into()),
            };
            let charge = outbox.charge(chunk.as_ref().map_or(0, |chunk| chunk.bytes));
            self.inbox
                .post([Event::Scanned { subscription, chunk }, Event::Release(charge)]);
        }
    }

    /// Returns false if the scan must not continue. A job is not `Sync`, so it is borrowed exclusively.
    async fn wait_for_capacity(&self, job: &mut ScanJob) -> bool {
        while !job.is_cancelled() && !self.inbox.is_closed() {
            if job.outbox.admits_scan() {
                return true;
            }
            runtime::sleep(CAPACITY_POLL).await;
        }
        false
    }
}
