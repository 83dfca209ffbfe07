//! Sends local blobs to a tier, at once or from the queue.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use blob_store::{Blob, Content, Encoding, Form, Key, Presence, Step};
use futures::StreamExt as _;

use super::Lane;
use crate::cache;
use crate::config::TierMode;
use crate::tier::queue::{Job, Sent};
use crate::tier::{ANSWER_MAX, Body, Conflict, Error, Head, Id, Terms};

/// An upload that is written through waits once more for each multiple of this size.
const BYTES_PER_WAIT: u64 = 8 << 20;
/// How long a sender pauses after a failure, and how often it polls the open breaker.
const SEND_PAUSE: Duration = Duration::from_millis(250);
/// How often a failed write of the queue's log is retried.
const REPAIR_EVERY: Duration = Duration::from_secs(1);
/// The delay before the first sweep for abandoned uploads, and the interval between sweeps.
const SWEEP_FIRST: Duration = Duration::from_mins(10);
const SWEEP_EVERY: Duration = Duration::from_hours(6);

impl Lane {
    /// Sends or queues a blob that was just stored locally.
    pub(in crate::tier) async fn stored(&self, id: Id<'_>, terms: Terms) {
        match self.limits.mode {
            TierMode::Read => {}
            TierMode::WriteBack => self.queue(id, terms),
            TierMode::WriteThrough => {
                // If the send fails or keeps the client waiting, retry from the queue.
                let sent = tokio::time::timeout(self.client_wait_max(id), self.send_now(id, terms)).await;
                if !matches!(sent, Ok(true)) {
                    self.queue(id, terms);
                }
            }
        }
    }

    /// Returns how long an upload waits for its blob to be written through.
    fn client_wait_max(&self, id: Id<'_>) -> Duration {
        let extra = match self.store.peek(&id.key) {
            Presence::Present(len) => len / BYTES_PER_WAIT,
            Presence::Absent | Presence::Suspect => 0,
        };
        ANSWER_MAX.saturating_mul(u32::try_from(1 + extra).unwrap_or(u32::MAX))
    }

    /// Sends a blob before its upload is acknowledged. Returns false if it should be queued instead.
    async fn send_now(&self, id: Id<'_>, terms: Terms) -> bool {
        if !self.is_up() {
            self.meter.skipped.inc();
            return false;
        }
        // A concurrent send of the same key may carry the old value, so this one must be queued behind it.
        if !self.queue.lock().hold(id) {
            return false;
        }
        let guard = SendGuard { lane: self, key: id.key };
        let sent = self.send(id, terms).await;
        drop(guard);
        match sent {
            Sent::Done => self.queue.lock().count_success(),
            Sent::Impossible => self.meter.dropped.inc(),
            Sent::TierFailed | Sent::ReadFailed => return false,
        }
        true
    }

    /// Resends a local blob if its TTL is due for renewal. `before` is the time of its previous use. Named entries are never
    /// resent, because the tier's value may be newer or purged.
    pub(in crate::tier) fn used(&self, id: Id<'_>, before: u32) {
        if id.content != Content::Named && self.limits.ttl.is_due(&id.key, before) {
            // The time of the upload is unknown, so any recorded purge applies.
            self.queue(id, Terms::default());
        }
    }

    /// Queues a blob for sending.
    pub(in crate::tier) fn queue(&self, id: Id<'_>, terms: Terms) {
        if self.limits.mode == TierMode::Read {
            return;
        }
        let mut queue = self.queue.lock();
        if queue.waiting() >= self.limits.queue_max {
            self.meter.dropped.inc();
            return;
        }
        if queue.push(id, terms) {
            self.meter.queued.set(queue.waiting() as i64);
            drop(queue);
            self.wake_sender.notify_one();
        }
    }

    /// Waits until no blob is queued or being sent.
    pub(in crate::tier) async fn drained(&self) {
        loop {
            if self.queue.lock().len() == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// The loop of one sender task.
    pub(super) async fn send_all(&self) {
        loop {
            let Some(job) = self.next_job() else {
                self.wake_sender.notified().await;
                continue;
            };
            // A blob that has been evicted must not use up the breaker's probe.
            while self.store.peek(&job.id.key) != Presence::Absent && !self.may_send() {
                tokio::time::sleep(SEND_PAUSE).await;
            }
            let id = job.id.clone();
            let outcome = self.send(id.as_id(), job.terms).await;
            if self.finish_job(job, outcome) {
                // The sweep removes what is left after a failure.
                let _best_effort = self.with_timeout(1, self.tier.abandon(id.as_id())).await;
            }
            if matches!(outcome, Sent::TierFailed | Sent::ReadFailed) {
                tokio::time::sleep(SEND_PAUSE).await;
            }
        }
    }

    /// Writes the queue's log again after a failure, such as a full disk.
    pub(super) async fn repair_log(&self) {
        loop {
            tokio::time::sleep(REPAIR_EVERY).await;
            self.queue.lock().repair_log();
        }
    }

    fn next_job(&self) -> Option<Job> {
        let mut queue = self.queue.lock();
        let job = queue.take()?;
        self.meter.queued.set(queue.waiting() as i64);
        if queue.waiting() > 0 {
            self.wake_sender.notify_one();
        }
        Some(job)
    }

    /// Returns true if the blob is dropped without having been sent.
    fn finish_job(&self, job: Job, outcome: Sent) -> bool {
        let mut queue = self.queue.lock();
        let is_dropped = queue.finish(job, outcome);
        self.meter.dropped.inc_by(u64::from(is_dropped));
        self.meter.queued.set(queue.waiting() as i64);
        is_dropped
    }

    /// Periodically removes what crashed servers left in the tier.
    pub(super) async fn sweep_all(&self) {
        tokio::time::sleep(SWEEP_FIRST).await;
        loop {
            if self.may_try() {
                match self.tier.sweep().await {
                    Ok(0) => {}
                    Ok(swept) => tracing::info!(tier = self.tier.kind(), swept, "removed abandoned uploads"),
                    Err(error) => {
                        let error = base::log::chain(&error);
                        tracing::debug!(tier = self.tier.kind(), %error, "scan for abandoned uploads");
                    }
                }
            }
            tokio::time::sleep(SWEEP_EVERY).await;
        }
    }

    /// Sends the local blob with this key.
    async fn send(&self, id: Id<'_>, terms: Terms) -> Sent {
        let (store, key) = (self.store.clone(), id.key);
        let blob = match cache::blocking(move || store.look(&key)).await {
            Ok(Some(blob)) => blob,
            Ok(None) => return Sent::Impossible,
            Err(error) => {
                error.log();
                return Sent::ReadFailed;
            }
        };
        let head = Head::of(&blob);
        let begin = MonoTime::now();
        let result = self.put(id, terms, head, pieces(blob)).await;
        self.meter.put_seconds.observe(MonoTime::now().since(begin).as_secs_f64());
        if matches!(result, Err(Error::Exists)) && terms.conflict == Conflict::Yield {
            let store = self.store.clone();
            if let Err(error) = cache::blocking(move || store.remove(&key)).await {
                error.log();
            }
        }
        let outcome = match &result {
            Ok(()) => {
                self.meter.sent.inc();
                self.meter.bytes_out.inc_by(head.stored);
                self.record_outcome(&self.breaker, "send", Ok(()));
                Sent::Done
            }
            Err(Error::TooLarge | Error::Exists | Error::Purged) => Sent::Impossible,
            Err(Error::Local(_)) => Sent::ReadFailed,
            Err(_) => Sent::TierFailed,
        };
        self.record_outcome(&self.send_breaker, "send", result);
        outcome
    }

    /// Writes a blob unless it is purged. A concurrent purge is recorded in the tier, which then does not serve the blob.
    async fn put(&self, id: Id<'_>, terms: Terms, head: Head, body: Body) -> Result<(), Error> {
        if self.is_purged(id, terms).await {
            return Err(Error::Purged);
        }
        // A tier's own timeouts do not cover the wait for its threads.
        self.with_timeout(0, async { Ok(()) }).await?;
        self.threads.run(self.tier.put(id, terms, head, body)).await
    }
}

/// Marks a key as being sent until it is dropped, which also happens if the client disconnects.
struct SendGuard<'a> {
    lane: &'a Lane,
    key: Key,
}

impl Drop for SendGuard<'_> {
    fn drop(&mut self) {
        self.lane.queue.lock().release(&self.key);
        self.lane.wake_sender.notify_one();
    }
}

/// Streams the body of a blob in the form that [`Head::of`] describes.
fn pieces(blob: Blob) -> Body {
    let blob = Arc::new(blob);
    let cursor = match blob.form() {
        Form::Zstd => blob.from(0, Encoding::Zstd),
        Form::Raw => blob.range(0, u64::MAX),
    };
    let pieces = futures::stream::try_unfold(Box::new(cursor), |mut cursor| async move {
        let read = move || {
            let step = cursor.next(true)?;
            Ok::<_, blob_store::Error>((cursor, step))
        };
        let (cursor, step) = cache::blocking(read).await.map_err(Error::Local)?;
        Ok(match step {
            Step::Data(bytes) => Some((bytes, cursor)),
            Step::Wait | Step::End => None,
        })
    });
    pieces.boxed()
}
