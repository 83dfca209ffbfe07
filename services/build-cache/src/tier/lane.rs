//! Wraps one tier with its own threads, concurrency limits, timeouts, a send queue and a circuit breaker.

mod purge;
mod relay;
mod send;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use blob_store::{Content, Form, Store};
use chassis::breaker::CircuitBreaker;
use chassis::threads::Threads;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter, IntGauge};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

pub use self::relay::Relay;
use super::queue::Queue;
use super::reads::{Fetch, Progress};
use super::{Error, Fetched, Found, Id, Purge, Terms, Tier, Ttl};
use crate::cache::{Cache, Coding};
use crate::config::TierMode;
use crate::metrics;

/// The maximum number of concurrent relays. They have their own limit, because they last as long as their clients take.
const RELAYS: usize = 64;
/// The number of blobs that are looked up within one timeout. A result may reference 10,000.
const LOOKUPS: usize = 256;
/// How many timeouts a fetch may wait for a free slot.
const WAITS_MAX: u32 = 6;

/// The threads on which one tier can block.
const THREADS: usize = 64;

/// The limits of a tier.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub mode: TierMode,
    /// The maximum number of concurrent fetches, and of concurrent sends.
    pub parallel: usize,
    /// The maximum number of queued blobs. Further blobs are not sent.
    pub queue_max: usize,
    pub timeout: Duration,
    pub ttl: Ttl,
}

/// The statistics of one tier.
#[derive(Clone, Debug, serde::Serialize)]
pub struct TierStats {
    pub kind: &'static str,
    pub place: String,
    pub mode: TierMode,
    /// False while reads or sends are backing off.
    pub up: bool,
    pub queued: usize,
    pub hits: u64,
    /// The hits that were passed to a client without being stored.
    pub relayed: u64,
    pub misses: u64,
    pub failed: u64,
    /// Requests that were skipped because of backoff or overload.
    pub skipped: u64,
    #[serde(rename = "damaged")]
    pub corrupt: u64,
    pub sent: u64,
    /// Blobs that were not sent because the queue was full, they were evicted or purged first, or the tier does not accept them.
    pub dropped: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

struct Meter {
    hits: IntCounter,
    relayed: IntCounter,
    misses: IntCounter,
    failed: IntCounter,
    skipped: IntCounter,
    corrupt: IntCounter,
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
            relayed: requests("relayed"),
            misses: requests("miss"),
            failed: requests("failed"),
            skipped: requests("skipped"),
            corrupt: requests("damaged"),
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

/// A tier with its limits, queue and sender tasks.
pub(super) struct Lane {
    tier: Arc<dyn Tier>,
    limits: Limits,
    threads: Threads,
    /// The lane whose purges also stop the sends of this one. A purge that did not reach this tier is recorded only there.
    cluster: Option<Arc<Lane>>,
    store: Store,
    fetches: Arc<Semaphore>,
    relays: Arc<Semaphore>,
    breaker: Mutex<CircuitBreaker>,
    /// Sends are retried without limit, so they have their own breaker. Otherwise a tier that rejects them could not be read.
    send_breaker: Mutex<CircuitBreaker>,
    queue: Mutex<Queue>,
    /// Wakes a sender when a job may have become available.
    wake_sender: Notify,
    meter: Meter,
}

impl Lane {
    /// The queue is persisted in `folder`.
    pub(super) fn start(
        tier: Arc<dyn Tier>,
        limits: Limits,
        cluster: Option<Arc<Lane>>,
        store: Store,
        folder: &Path,
        stop: &CancellationToken,
    ) -> std::io::Result<Arc<Lane>> {
        let meter = Meter::new(tier.kind());
        meter.up.set(1);
        let queue = match limits.mode {
            TierMode::Read => Queue::default(),
            _ => Queue::open(
                &folder.join(tier.kind()).with_extension("queue"),
                &tier.location(),
                limits.queue_max,
            ),
        };
        meter.queued.set(queue.waiting() as i64);
        let lane = Arc::new(Lane {
            threads: Threads::new(&format!("tier-{}", tier.kind()), THREADS)?,
            tier,
            limits,
            cluster,
            store,
            fetches: Arc::new(Semaphore::new(limits.parallel)),
            relays: Arc::new(Semaphore::new(RELAYS)),
            breaker: Mutex::default(),
            send_breaker: Mutex::default(),
            queue: Mutex::new(queue),
            wake_sender: Notify::new(),
            meter,
        });
        if limits.mode != TierMode::Read {
            for _ in 0..limits.parallel {
                let lane = lane.clone();
                spawn_until(stop, async move { lane.send_all().await });
            }
            let lane = lane.clone();
            spawn_until(stop, async move { _ = tokio::join!(lane.sweep_all(), lane.repair_log()) });
        }
        Ok(lane)
    }

    pub(super) fn kind(&self) -> &'static str {
        self.tier.kind()
    }

    pub(super) fn stats(&self) -> TierStats {
        let meter = &self.meter;
        let queue = self.queue.lock();
        TierStats {
            kind: self.tier.kind(),
            place: self.tier.location(),
            mode: self.limits.mode,
            up: self.is_up(),
            queued: queue.len(),
            hits: meter.hits.get(),
            relayed: meter.relayed.get(),
            misses: meter.misses.get(),
            failed: meter.failed.get(),
            skipped: meter.skipped.get(),
            corrupt: meter.corrupt.get(),
            sent: meter.sent.get(),
            dropped: meter.dropped.get(),
            bytes_in: meter.bytes_in.get(),
            bytes_out: meter.bytes_out.get(),
        }
    }

    /// Copies a blob into the local store.
    pub(super) async fn fetch(&self, cache: &Cache, id: Id<'_>, fetch: &Fetch) -> Fetched {
        let Some(Some(_permit)) = fetch.purged.run_until_cancelled(self.admit(id, &self.fetches)).await else {
            return Fetched::Missing;
        };
        let begin = MonoTime::now();
        let mut len = 0;
        let outcome = match fetch.unless_purged(self.with_timeout(0, self.tier.get(id))).await {
            Ok(Some(found)) => {
                fetch.progress.send_replace(Progress::Receiving);
                len = found.head.len;
                self.receive(cache, id, found, fetch).await.map(Some)
            }
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        self.meter.get_seconds.observe(MonoTime::now().since(begin).as_secs_f64());
        let is_local_failure = matches!(outcome, Err(Error::Local(_)));
        match self.record_read(id, outcome).await {
            Some(()) => Fetched::Stored,
            None if is_local_failure => Fetched::NotStored(len),
            None => Fetched::Missing,
        }
    }

    /// Waits for one of `slots` to read a blob. Returns `None` if the tier is backing off or overloaded.
    async fn admit(&self, id: Id<'_>, slots: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
        if !self.allows_request() {
            return None;
        }
        let was_up = self.breaker.lock().is_up();
        // A miss on a digest would invalidate the result that references it, so wait longer. For a named entry, a quick miss is
        // better.
        let wait_max = match id.content {
            Content::Named => self.limits.timeout,
            Content::Sha256 | Content::Blake3 => self.limits.timeout * WAITS_MAX,
        };
        let permit = tokio::time::timeout(wait_max, slots.clone().acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok);
        let permit = permit.filter(|_| !was_up || self.breaker.lock().is_up());
        if permit.is_none() {
            self.meter.skipped.inc();
        }
        permit
    }

    /// Records the outcome of reading a blob, and removes a corrupt one from the tier. Returns the value of a hit.
    async fn record_read<T>(&self, id: Id<'_>, outcome: Result<Option<T>, Error>) -> Option<T> {
        let corruption = match &outcome {
            Err(Error::Corrupt(what)) => Some(*what),
            _ => None,
        };
        if let Some(what) = corruption {
            self.meter.corrupt.inc();
            tracing::warn!(tier = self.tier.kind(), key = %id.key, what, "corrupt blob in a tier");
            let removed = self.remove(Purge::Blob(id)).await;
            self.record_outcome(&self.send_breaker, "remove", removed);
        }
        let found = self.record_outcome(&self.breaker, "fetch", outcome)?;
        if found.is_some() {
            &self.meter.hits
        } else {
            &self.meter.misses
        }
        .inc();
        found
    }

    /// Streams a body into the store, which verifies it.
    async fn receive(&self, cache: &Cache, id: Id<'_>, found: Found, fetch: &Fetch) -> Result<(), Error> {
        let Found { head, mut body, is_old } = found;
        if head.len > cache.blob_max() {
            return Err(Error::TooLarge);
        }
        let coding = match head.form {
            Form::Raw => Coding::Identity,
            Form::Zstd => Coding::Zstd,
        };
        let mut incoming = cache.copy(id, head.len, head.check, coding).map_err(Error::Local)?;
        let mut received = 0;
        while let Some(bytes) = fetch.unless_purged(self.with_timeout(0, body.try_next())).await? {
            received += bytes.len() as u64;
            self.meter.bytes_in.inc_by(bytes.len() as u64);
            if received > head.stored {
                return Err(Error::Corrupt("the body is longer than its header states"));
            }
            incoming.write(bytes).await.map_err(classify_copy_error)?;
        }
        incoming.finish_local().await.map_err(classify_copy_error)?;
        // A named entry is not resent, because the tier may have a newer value by then.
        if is_old && id.content != Content::Named {
            // This is no new upload, so any recorded purge applies, including one during the fetch.
            self.queue(id, Terms::default());
        }
        Ok(())
    }

    pub(super) async fn has(&self, ids: &[Id<'_>]) -> Vec<Option<u64>> {
        let mut found = Vec::with_capacity(ids.len());
        for part in ids.chunks(LOOKUPS) {
            if !self.allows_request() {
                break;
            }
            let result = self.with_timeout(0, self.tier.has(part)).await;
            match self.record_outcome(&self.breaker, "look up", result) {
                Some(lens) => found.extend(lens),
                None => break,
            }
        }
        found.resize(ids.len(), None);
        found
    }

    /// Runs a request on the tier's threads, for at most one timeout and `extra` further ones.
    pub(super) async fn with_timeout<T>(&self, extra: u64, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let timeouts = u32::try_from(1 + extra).unwrap_or(u32::MAX);
        let limit = self.limits.timeout.saturating_mul(timeouts);
        tokio::time::timeout(limit, self.threads.run(request))
            .await
            .unwrap_or(Err(Error::Slow))
    }

    fn allows_request(&self) -> bool {
        let may = self.may_try();
        if !may {
            self.meter.skipped.inc();
        }
        may
    }

    fn may_try(&self) -> bool {
        self.breaker.lock().allows_request(MonoTime::now(), self.limits.timeout)
    }

    fn may_send(&self) -> bool {
        self.send_breaker.lock().allows_request(MonoTime::now(), self.limits.timeout)
    }

    fn is_up(&self) -> bool {
        [&self.breaker, &self.send_breaker]
            .iter()
            .all(|breaker| breaker.lock().is_up())
    }

    /// Records the outcome of a request in `breaker`, metrics and log. Returns its value on success.
    fn record_outcome<T>(
        &self,
        breaker: &Mutex<CircuitBreaker>,
        operation: &'static str,
        outcome: Result<T, Error>,
    ) -> Option<T> {
        let is_healthy = match &outcome {
            Ok(_) | Err(Error::TooLarge | Error::Corrupt(_) | Error::Changed | Error::Interrupted | Error::Local(_)) => true,
            Err(Error::Exists | Error::Purged) => true,
            Err(Error::Slow | Error::Object(_) | Error::Ferrite(_)) => false,
        };
        let changed = breaker.lock().record(is_healthy, MonoTime::now());
        if changed {
            self.meter.up.set(i64::from(self.is_up()));
        }
        if changed && is_healthy {
            tracing::info!(tier = self.tier.kind(), "the tier recovered");
        }
        match outcome {
            Ok(value) => Some(value),
            Err(error) => {
                if !is_healthy {
                    self.meter.failed.inc();
                }
                let message = base::log::chain(&error);
                if changed && !is_healthy {
                    tracing::warn!(tier = self.tier.kind(), act = operation, error = %message, "the tier failed; backing off")
                } else {
                    tracing::debug!(tier = self.tier.kind(), act = operation, error = %message, "the tier failed")
                }
                None
            }
        }
    }
}

/// Spawns a task that is cancelled by `stop`.
pub(super) fn spawn_until(stop: &CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
    let stop = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = stop.cancelled() => {}
            () = task => {}
        }
    });
}

/// Attributes a failed copy to the tier's data or to the local store.
fn classify_copy_error(error: crate::error::Error) -> Error {
    use blob_store::Error as Store;
    match error {
        crate::error::Error::Compression => Error::Corrupt("the body is not zstd"),
        crate::error::Error::Store(Store::Mismatch { .. }) => Error::Corrupt("digest mismatch"),
        crate::error::Error::Store(Store::Corrupt) => Error::Corrupt("checksum mismatch"),
        crate::error::Error::Store(Store::Short { .. } | Store::TooLarge { .. }) => Error::Corrupt("size mismatch"),
        other => Error::Local(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tier::{Body, Head};
    use blob_store::{Config, Key};

    /// A tier that has every blob, but times out on long lookups.
    struct Slow;

    #[tonic::async_trait]
    impl Tier for Slow {
        fn kind(&self) -> &'static str {
            "slow"
        }

        fn location(&self) -> String {
            String::new()
        }

        async fn get(&self, _id: Id<'_>) -> Result<Option<Found>, Error> {
            Ok(None)
        }

        async fn has(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
            if ids.len() <= LOOKUPS {
                Ok(vec![Some(1); ids.len()])
            } else {
                Err(Error::Slow)
            }
        }

        async fn put(&self, _id: Id<'_>, _terms: Terms, _head: Head, _body: Body) -> Result<(), Error> {
            Ok(())
        }

        async fn record_purge(&self, _what: Purge<'_>) -> Result<(), Error> {
            Ok(())
        }

        async fn purged_ms(&self, _id: Id<'_>) -> Result<Option<u64>, Error> {
            Ok(None)
        }

        async fn remove(&self, _id: Id<'_>) -> Result<bool, Error> {
            Ok(true)
        }

        async fn remove_instance(&self, _instance: &str) -> Result<bool, Error> {
            Ok(true)
        }
    }

    #[tokio::test]
    async fn long_lookup_is_split_into_batches() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(Config::new(dir.path().join("data"), 64 << 20)).expect("opens");
        let limits = Limits {
            mode: TierMode::Read,
            parallel: 1,
            queue_max: 1,
            timeout: Duration::from_secs(10),
            ttl: Ttl::default(),
        };
        let lane = Lane::start(Arc::new(Slow), limits, None, store, dir.path(), &CancellationToken::new()).expect("starts");
        let id = Id {
            key: Key([7; 32]),
            content: Content::Sha256,
            instance: "",
        };
        assert_eq!(lane.has(&[id; 10_000]).await, [Some(1); 10_000]);
    }
}
