//! One tier in use: how many requests run at once, how long they may take, what waits to be sent, and when to leave it alone.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use blob_store::{Blob, Content, Encoding, Form, Key, Step, Store};
use chassis::breaker::{BACKOFF_MIN, CircuitBreaker};
use futures::StreamExt as _;
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter, IntGauge};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

use super::queue::{Job, Queue};
use super::{Body, Error, Found, Head, Id, Life, Tier};
use crate::cache::{self, Cache, Coding};
use crate::config::TierMode;
use crate::metrics;

/// Times that a blob is tried again before it is given up.
const ATTEMPTS_MAX: u8 = 5;
/// A transfer may take the time-out once more for each of these.
const BYTES_PER_TIMEOUT: u64 = 8 << 20;
/// Blobs that are looked up within one time-out: a result may name ten thousand.
const LOOKUPS: usize = 256;
/// Time-outs that a fetch waits for others to end.
const WAITS_MAX: u32 = 6;
/// How long after the start what killed servers left is looked for, and how often then.
const SWEEP_FIRST: Duration = Duration::from_mins(10);
const SWEEP_EVERY: Duration = Duration::from_hours(6);

/// What bounds the use of a tier.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub mode: TierMode,
    /// Fetches at once, and as many sends.
    pub parallel: usize,
    /// Blobs that wait to be sent; more are not sent.
    pub queue_max: usize,
    pub timeout: Duration,
    pub life: Life,
}

/// Figures of one tier.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Figures {
    pub kind: &'static str,
    pub place: String,
    pub mode: TierMode,
    /// Whether it is asked: false while it is left alone after failures.
    pub up: bool,
    pub queued: usize,
    pub hits: u64,
    pub misses: u64,
    pub failed: u64,
    /// Requests that were not made while the tier was left alone, or too many ran.
    pub skipped: u64,
    pub damaged: u64,
    pub sent: u64,
    /// Blobs that were not sent: the queue was full, or the tier failed too often.
    pub dropped: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

struct Meter {
    hits: IntCounter,
    misses: IntCounter,
    failed: IntCounter,
    skipped: IntCounter,
    damaged: IntCounter,
    sent: IntCounter,
    dropped: IntCounter,
    bytes_in: IntCounter,
    bytes_out: IntCounter,
    get_seconds: Histogram,
    put_seconds: Histogram,
    up: IntGauge,
    queued: IntGauge,
}

impl Meter {
    fn new(kind: &str) -> Meter {
        let requests = |outcome| metrics::TIER_REQUESTS.with_label_values(&[kind, outcome]);
        let bytes = |direction| metrics::TIER_BYTES.with_label_values(&[kind, direction]);
        Meter {
            hits: requests("hit"),
            misses: requests("miss"),
            failed: requests("failed"),
            skipped: requests("skipped"),
            damaged: requests("damaged"),
            sent: requests("sent"),
            dropped: requests("dropped"),
            bytes_in: bytes("in"),
            bytes_out: bytes("out"),
            get_seconds: metrics::TIER_SECONDS.with_label_values(&[kind, "get"]),
            put_seconds: metrics::TIER_SECONDS.with_label_values(&[kind, "put"]),
            up: metrics::TIER_UP.with_label_values(&[kind]),
            queued: metrics::TIER_QUEUE.with_label_values(&[kind]),
        }
    }
}

/// A tier with its bounds, queue and senders.
pub(super) struct Lane {
    tier: Arc<dyn Tier>,
    limits: Limits,
    store: Store,
    fetches: Semaphore,
    rest: Mutex<CircuitBreaker>,
    queue: Mutex<Queue>,
    /// Something was queued, or the last of it was sent.
    moved: Notify,
    meter: Meter,
}

/// Whether the tier is worth asking.
impl Lane {
    /// `folder`: where what waits is remembered.
    pub(super) fn start(tier: Arc<dyn Tier>, limits: Limits, store: Store, folder: &Path, stop: &CancellationToken) -> Arc<Lane> {
        let meter = Meter::new(tier.kind());
        meter.up.set(1);
        let queue = match limits.mode {
            TierMode::Read => Queue::default(),
            _ => Queue::open(
                &folder.join(tier.kind()).with_extension("queue"),
                &tier.place(),
                limits.queue_max,
            ),
        };
        meter.queued.set(queue.waiting() as i64);
        let lane = Arc::new(Lane {
            tier,
            limits,
            store,
            fetches: Semaphore::new(limits.parallel),
            rest: Mutex::default(),
            queue: Mutex::new(queue),
            moved: Notify::new(),
            meter,
        });
        if limits.mode != TierMode::Read {
            for _ in 0..limits.parallel {
                let lane = lane.clone();
                until(stop, async move { lane.send_all().await });
            }
            let lane = lane.clone();
            until(stop, async move { lane.sweep_all().await });
        }
        lane
    }

    pub(super) fn figures(&self) -> Figures {
        let meter = &self.meter;
        let queue = self.queue.lock();
        Figures {
            kind: self.tier.kind(),
            place: self.tier.place(),
            mode: self.limits.mode,
            up: self.rest.lock().is_up(),
            queued: queue.len(),
            hits: meter.hits.get(),
            misses: meter.misses.get(),
            failed: meter.failed.get(),
            skipped: meter.skipped.get(),
            damaged: meter.damaged.get(),
            sent: meter.sent.get(),
            dropped: meter.dropped.get(),
            bytes_in: meter.bytes_in.get(),
            bytes_out: meter.bytes_out.get(),
        }
    }

    /// Brings a blob into the store; whether it is there now.
    pub(super) async fn fetch(&self, cache: &Cache, id: Id<'_>) -> bool {
        if !self.allows_request() {
            return false;
        }
        let was_up = self.rest.lock().is_up();
        // A miss would belie the result that named a digest; where a name is asked for, whoever asks does better to go on without.
        let patience = match id.content {
            Content::Named => self.limits.timeout,
            Content::Sha256 | Content::Blake3 => self.limits.timeout * WAITS_MAX,
        };
        let permit = tokio::time::timeout(patience, self.fetches.acquire()).await;
        let Some(_permit) = permit
            .ok()
            .and_then(Result::ok)
            .filter(|_| !was_up || self.rest.lock().is_up())
        else {
            self.meter.skipped.inc();
            return false;
        };
        let begin = MonoTime::now();
        let outcome = match self.limited(0, self.tier.get(id)).await {
            Ok(Some(found)) => self.receive(cache, id, found).await.map(Some),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        self.meter.get_seconds.observe(MonoTime::now().since(begin).as_secs_f64());
        match &outcome {
            Ok(Some(())) => self.meter.hits.inc(),
            Ok(None) => self.meter.misses.inc(),
            Err(Error::Damaged(what)) => {
                self.meter.damaged.inc();
                tracing::warn!(tier = self.tier.kind(), key = %id.key, what, "corrupt blob in a tier");
                self.remove(id).await;
            }
            Err(_) => {}
        }
        self.note("fetch", outcome).is_some_and(|found| found.is_some())
    }

    /// Takes a body into the store, which verifies it.
    async fn receive(&self, cache: &Cache, id: Id<'_>, found: Found) -> Result<(), Error> {
        let Found { head, mut body, is_old } = found;
        if head.len > cache.blob_max() {
            return Err(Error::TooLarge);
        }
        let coding = match head.form {
            Form::Raw => Coding::Identity,
            Form::Zstd => Coding::Zstd,
        };
        let mut incoming = cache.copy(id, head.len, head.check, coding).map_err(Error::Own)?;
        let mut got = 0;
        while let Some(bytes) = self.limited(0, async { body.next().await.transpose() }).await? {
            got += bytes.len() as u64;
            self.meter.bytes_in.inc_by(bytes.len() as u64);
            if got > head.stored {
                return Err(Error::Damaged("the body is longer than its header states"));
            }
            incoming.write(bytes).await.map_err(blame)?;
        }
        incoming.keep().await.map_err(blame)?;
        // What stands under a name may be newer there by the time it is sent.
        if is_old && id.content != Content::Named {
            self.queue(id);
        }
        Ok(())
    }

    pub(super) async fn has(&self, ids: &[Id<'_>]) -> Vec<Option<u64>> {
        let mut found = Vec::with_capacity(ids.len());
        for part in ids.chunks(LOOKUPS) {
            if !self.allows_request() {
                break;
            }
            let looked = self.limited(0, self.tier.has(part)).await;
            match self.note("look up", looked) {
                Some(lens) => found.extend(lens),
                None => break,
            }
        }
        found.resize(ids.len(), None);
        found
    }

    /// A blob was stored here.
    pub(super) async fn stored(&self, id: Id<'_>) {
        match self.limits.mode {
            TierMode::Read => {}
            TierMode::WriteBack => self.queue(id),
            TierMode::WriteThrough => {
                // What does not get through now is tried again later, like any other.
                if !self.send_now(id).await {
                    self.queue(id);
                }
            }
        }
    }

    /// Sends a blob before its upload is answered; whether it got through.
    async fn send_now(&self, id: Id<'_>) -> bool {
        // Somebody who sends the same key just now may be sending what was there before: the queue comes after them.
        if !self.allows_request() || !self.queue.lock().hold(id.key) {
            return false;
        }
        let busy = Busy { lane: self, key: id.key };
        let sent = self.send(id).await;
        drop(busy);
        sent.is_some()
    }

    /// A blob that is here is used, and was last at `before`. What stands under a name may be newer in the tier, or purged there: it stays here.
    pub(super) fn used(&self, id: Id<'_>, before: u32) {
        if id.content != Content::Named && self.limits.life.is_due(&id.key, before) {
            self.queue(id);
        }
    }

    /// Lines a blob up to be sent.
    pub(super) fn queue(&self, id: Id<'_>) {
        if self.limits.mode == TierMode::Read {
            return;
        }
        let mut queue = self.queue.lock();
        if queue.waiting() >= self.limits.queue_max {
            self.meter.dropped.inc();
            return;
        }
        if queue.push(id) {
            self.meter.queued.set(queue.waiting() as i64);
            drop(queue);
            self.moved.notify_one();
        }
    }

    /// Takes a blob out of the tier: not sent, if it was about to be, and not left, if it was.
    pub(super) async fn remove(&self, id: Id<'_>) {
        if self.limits.mode == TierMode::Read {
            return;
        }
        self.queue.lock().forget(id);
        let free = async {
            while self.queue.lock().is_busy(&id.key) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let _in_time = tokio::time::timeout(self.limits.timeout, free).await;
        let removed = self.limited(0, self.tier.remove(id)).await;
        self.note("remove", removed);
    }

    pub(super) async fn remove_instance(&self, instance: &str) {
        if self.limits.mode == TierMode::Read {
            return;
        }
        let sending = {
            let mut queue = self.queue.lock();
            queue.forget_instance(instance);
            queue.busy()
        };
        // What is on its way would come after the purge. Whose it is need not be known: it is soon there.
        let arrived = async {
            while sending.iter().any(|key| self.queue.lock().is_busy(key)) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let _in_time = tokio::time::timeout(self.limits.timeout, arrived).await;
        // It may have to list what there is.
        let removed = self.limited(u64::from(u32::MAX), self.tier.remove_instance(instance)).await;
        self.note("remove an instance", removed);
    }

    /// Returns once nothing waits and nothing is being sent.
    pub(super) async fn drained(&self) {
        loop {
            if self.queue.lock().len() == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// One of the senders: sends what waits, one after the other.
    async fn send_all(&self) {
        loop {
            let Some(mut job) = self.next_job() else {
                self.moved.notified().await;
                continue;
            };
            while !self.may_try() {
                tokio::time::sleep(BACKOFF_MIN / 4).await;
            }
            let sent = self.send(job.id.as_id()).await;
            let mut queue = self.queue.lock();
            job.attempts += 1;
            let is_over = sent.is_some() || job.attempts >= ATTEMPTS_MAX;
            if is_over {
                queue.done(&job);
            }
            if sent.is_none() && (is_over || !queue.again(job)) {
                self.meter.dropped.inc();
            }
        }
    }

    fn next_job(&self) -> Option<Job> {
        let mut queue = self.queue.lock();
        let job = queue.take()?;
        self.meter.queued.set(queue.waiting() as i64);
        if queue.waiting() > 0 {
            self.moved.notify_one();
        }
        Some(job)
    }

    /// Looks now and then for what killed servers left in the tier.
    async fn sweep_all(&self) {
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

    /// Sends what the store has under a key. `None` if it is to be tried again.
    async fn send(&self, id: Id<'_>) -> Option<()> {
        let (store, key) = (self.store.clone(), id.key);
        let found = cache::blocking(move || store.look(&key)).await;
        let Ok(Some(blob)) = found else {
            return Some(()); // evicted or removed meanwhile: nothing to send
        };
        let head = Head::of(&blob);
        let begin = MonoTime::now();
        let sent = self.limited(head.stored, self.tier.put(id, head, pieces(blob))).await;
        self.meter.put_seconds.observe(MonoTime::now().since(begin).as_secs_f64());
        match sent {
            Ok(()) => {
                self.meter.sent.inc();
                self.meter.bytes_out.inc_by(head.stored);
                self.note("send", Ok(()))
            }
            Err(Error::TooLarge) => {
                self.meter.dropped.inc();
                self.note("send", Ok(()))
            }
            Err(error) => self.note("send", Err(error)),
        }
    }

    /// Runs a request within its time, which grows with the bytes that it moves.
    async fn limited<T>(&self, bytes: u64, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let shares = u32::try_from(1 + bytes / BYTES_PER_TIMEOUT).unwrap_or(u32::MAX);
        let limit = self.limits.timeout.saturating_mul(shares);
        tokio::time::timeout(limit, request).await.unwrap_or(Err(Error::Slow))
    }

    fn allows_request(&self) -> bool {
        let may = self.may_try();
        if !may {
            self.meter.skipped.inc();
        }
        may
    }

    fn may_try(&self) -> bool {
        self.rest.lock().allows_request(MonoTime::now(), self.limits.timeout)
    }

    /// Notes how a request went; what it gave, if it went well.
    fn note<T>(&self, act: &'static str, outcome: Result<T, Error>) -> Option<T> {
        let is_good = match &outcome {
            Ok(_) | Err(Error::TooLarge | Error::Damaged(_) | Error::Changed | Error::Own(_)) => true,
            Err(Error::Slow | Error::Object(_) | Error::Ferrite(_)) => false,
        };
        let changed = self.rest.lock().record(is_good, MonoTime::now());
        if changed {
            self.meter.up.set(i64::from(is_good));
        }
        match outcome {
            Ok(value) => {
                if changed {
                    tracing::info!(tier = self.tier.kind(), "the tier recovered");
                }
                Some(value)
            }
            Err(error) => {
                if !is_good {
                    self.meter.failed.inc();
                }
                let told = base::log::chain(&error);
                match changed {
                    true => {
                        tracing::warn!(tier = self.tier.kind(), act, error = %told, "the tier failed; backing off")
                    }
                    false => tracing::debug!(tier = self.tier.kind(), act, error = %told, "the tier failed"),
                }
                None
            }
        }
    }
}

/// Runs a task until it ends or the server does.
fn until(stop: &CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
    let stop = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = stop.cancelled() => {}
            () = task => {}
        }
    });
}

/// A key that is being sent; not any more once this is dropped, which happens also where the upload's client goes away.
struct Busy<'a> {
    lane: &'a Lane,
    key: Key,
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.lane.queue.lock().release(&self.key);
        self.lane.moved.notify_one();
    }
}

/// Whose fault it is that a body could not be taken.
fn blame(error: crate::error::Error) -> Error {
    use blob_store::Error as Store;
    match error {
        crate::error::Error::Compression => Error::Damaged("the body is not zstd"),
        crate::error::Error::Store(Store::Mismatch { .. }) => Error::Damaged("digest mismatch"),
        crate::error::Error::Store(Store::Damaged) => Error::Damaged("checksum mismatch"),
        crate::error::Error::Store(Store::Short { .. } | Store::TooLarge { .. }) => Error::Damaged("size mismatch"),
        other => Error::Own(other),
    }
}

/// The body of a blob as [`Head::of`] tells it.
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
        let (cursor, step) = cache::blocking(read).await.map_err(Error::Own)?;
        Ok(match step {
            Step::Data(bytes) => Some((bytes, cursor)),
            Step::Wait | Step::End => None,
        })
    });
    pieces.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use blob_store::Config;

    /// Has everything, and time for a part of a long list.
    struct Slow;

    #[tonic::async_trait]
    impl Tier for Slow {
        fn kind(&self) -> &'static str {
            "slow"
        }

        fn place(&self) -> String {
            String::new()
        }

        async fn get(&self, _id: Id<'_>) -> Result<Option<Found>, Error> {
            Ok(None)
        }

        async fn has(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
            match ids.len() <= LOOKUPS {
                true => Ok(vec![Some(1); ids.len()]),
                false => Err(Error::Slow),
            }
        }

        async fn put(&self, _id: Id<'_>, _head: Head, _body: Body) -> Result<(), Error> {
            Ok(())
        }

        async fn remove(&self, _id: Id<'_>) -> Result<(), Error> {
            Ok(())
        }

        async fn remove_instance(&self, _instance: &str) -> Result<(), Error> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_long_list_is_looked_up_in_parts_with_a_time_out_each() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(Config::new(dir.path().join("data"), 64 << 20)).expect("opens");
        let limits = Limits {
            mode: TierMode::Read,
            parallel: 1,
            queue_max: 1,
            timeout: Duration::from_secs(10),
            life: Life::default(),
        };
        let lane = Lane::start(Arc::new(Slow), limits, store, dir.path(), &CancellationToken::new());
        let id = Id {
            key: Key([7; 32]),
            content: Content::Sha256,
            instance: "",
        };
        assert_eq!(lane.has(&[id; 10_000]).await, [Some(1); 10_000]);
    }
}
