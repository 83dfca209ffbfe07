//! Checks that the timestamps in requests were issued by PD.
//!
//! A read raises the store's `max_ts`, and async commit and 1PC commit above it. A read from the future would therefore push
//! later commits beyond the snapshots of all other clients. The store samples the TSO periodically and extrapolates with its
//! monotonic clock. A timestamp beyond that estimate is compared with a fresh one from PD:
//!
//! - If PD has issued it, the request is served as usual.
//! - If it is at most [`DRIFT_MAX`] ahead, the request is served, but raises `max_ts` only to PD's timestamp. Such a read is not
//!   repeatable in any case, because 2PC can still commit below it.
//! - Otherwise the request is rejected.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::clock_map::{STEP_CLOCK_MS, STEP_TS_MS};
use base::{MonoTime, Ts, runtime};
use engine::kv;
use parking_lot::Mutex;
use txn::concurrency::ConcurrencyManager;

use super::Timestamps;

/// How far a request's timestamp may be ahead of PD. TiKV's `storage.max-ts.max-drift` has the same default.
const DRIFT_MAX: Duration = Duration::from_secs(60);
/// Added to the estimate, so that issued timestamps rarely cost a round trip. TiKV's PD advances its TSO in steps of this size.
const SLACK: Duration = Duration::from_millis(50);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Validates the timestamps of all requests on a store.
pub(super) struct TsValidator {
    concurrency: Arc<ConcurrencyManager>,
    timestamps: Timestamps,
    sample: Mutex<Option<Sample>>,
    /// The physical part of the latest sample, less [`slowest_ms`] at its arrival. It wraps, and is zero before the first sample.
    origin_ms: AtomicU64,
    /// The time and result of the latest query of PD. Held during a query, so that concurrent requests share the next one.
    query: tokio::sync::Mutex<(MonoTime, Option<Ts>)>,
    /// Whether that query has returned no timestamp.
    has_failed: AtomicBool,
}

#[derive(Clone, Copy)]
struct Sample {
    ts: Ts,
    /// Taken before PD issued `ts`.
    requested_at: MonoTime,
}

impl TsValidator {
    /// Starts sampling on the current runtime, until the result is dropped.
    pub fn start(concurrency: Arc<ConcurrencyManager>, timestamps: Timestamps) -> Arc<TsValidator> {
        // Enables the cap on `max_ts`.
        concurrency.raise_max_ts_limit(Ts(1));
        let ts_validator = Arc::new(TsValidator {
            concurrency,
            timestamps,
            sample: Mutex::default(),
            origin_ms: AtomicU64::new(0),
            query: tokio::sync::Mutex::default(),
            has_failed: AtomicBool::new(false),
        });
        runtime::spawn(sample_periodically(Arc::downgrade(&ts_validator)));
        ts_validator
    }

    /// Checks the greatest timestamp of a request. Call it before the request raises `max_ts`.
    pub async fn validate(&self, ts: Ts) -> txn::Result<()> {
        if self.try_validate(ts) {
            return Ok(());
        }
        // Boxed, so that this rare path does not enlarge every request.
        crate::trace::wait(base::stage::Stage::Tso, Box::pin(self.verify(ts, runtime::now()))).await
    }

    /// Like [`TsValidator::validate`], but returns false instead of asking PD.
    pub fn try_validate(&self, ts: Ts) -> bool {
        if ts <= self.concurrency.max_ts_limit() {
            return true;
        }
        let is_expected = self.estimate(runtime::now()).is_some_and(|estimate| ts <= estimate);
        if is_expected {
            self.concurrency.raise_max_ts_limit(ts);
        }
        is_expected
    }

    /// A timestamp that the TSO has reached at `now`, even at its slowest rate, if PD is running.
    pub fn reached(&self, now: MonoTime) -> Ts {
        match self.origin_ms.load(Relaxed) {
            0 => Ts(0),
            origin_ms => {
                // A sample that has arrived after `now` can make the sum negative.
                let ms = origin_ms.wrapping_add(slowest_ms(now));
                Ts::compose(if i64::try_from(ms).is_ok() { ms } else { 0 }, 0)
            }
        }
    }

    async fn verify(&self, ts: Ts, arrived: MonoTime) -> txn::Result<()> {
        if let Some(issued) = self.query(arrived).await {
            let limit = later(issued, DRIFT_MAX);
            return (ts <= limit).then_some(()).ok_or(txn::Error::TsTooLarge { ts, limit });
        }
        // Without PD, a plausible timestamp must count as issued, or a valid read would not be repeatable.
        let estimate = self.estimate(arrived).unwrap_or_else(|| Ts::compose(runtime::wall().0, 0));
        if ts <= later(estimate, DRIFT_MAX) {
            self.concurrency.raise_max_ts_limit(ts);
            return Ok(());
        }
        Err(txn::Error::Region {
            proposed: false,
            source: kv::Error::Busy {
                reason: "PD is unreachable, so the request's timestamp cannot be verified",
            },
        })
    }

    /// A timestamp that PD has probably not passed at `now`.
    fn estimate(&self, now: MonoTime) -> Option<Ts> {
        let sample = *self.sample.lock();
        sample.map(|sample| later(sample.ts, now.since(sample.requested_at) + SLACK))
    }

    /// Takes a sample that is newer than `since`, unless the last attempt has failed. Reads then continue without PD.
    pub async fn refresh(&self, since: MonoTime) {
        if !self.has_failed.load(Relaxed) {
            self.query(since).await;
        }
    }

    /// A timestamp that PD issued after `since`. It becomes the latest sample.
    pub async fn query(&self, since: MonoTime) -> Option<Ts> {
        let mut latest = self.query.lock().await;
        if latest.0 <= since {
            let requested_at = runtime::now();
            let issued = (self.timestamps)(requested_at + SAMPLE_TIMEOUT).await;
            if let Some(ts) = issued {
                *self.sample.lock() = Some(Sample { ts, requested_at });
                let origin_ms = ts.physical_ms().wrapping_sub(slowest_ms(runtime::now()));
                self.origin_ms.store(origin_ms, Relaxed);
                // Stores compute commit timestamps a few logical ticks above issued ones, and clients may read at those.
                self.concurrency.raise_max_ts_limit(later(ts, Duration::from_millis(1)));
            }
            self.has_failed.store(issued.is_none(), Relaxed);
            *latest = (requested_at, issued);
        }
        latest.1
    }
}

/// How far a TSO that is ahead of its clock advances from the origin of the monotonic clock until `now`.
fn slowest_ms(now: MonoTime) -> u64 {
    now.0 / 1_000_000 * STEP_TS_MS / STEP_CLOCK_MS
}

fn later(ts: Ts, by: Duration) -> Ts {
    Ts(ts.0.saturating_add(Ts::compose(by.as_millis() as u64, 0).0))
}

async fn sample_periodically(ts_validator: Weak<TsValidator>) {
    while let Some(ts_validator) = ts_validator.upgrade() {
        ts_validator.query(runtime::now()).await;
        drop(ts_validator);
        runtime::sleep(SAMPLE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures::FutureExt;

    use super::*;

    const NOW_MS: u64 = 1_000_000_000;

    fn seconds_ahead(seconds: u64) -> Ts {
        Ts::compose(NOW_MS + seconds * 1000, 0)
    }

    /// A validator that has sampled a PD whose response the caller controls.
    async fn ts_validator() -> (Arc<TsValidator>, Arc<Mutex<Option<Ts>>>) {
        let pd = Arc::new(Mutex::new(Some(seconds_ahead(0))));
        let answer = pd.clone();
        let concurrency = Arc::new(ConcurrencyManager::new(Ts(0), Default::default()));
        let ts_validator = TsValidator::start(concurrency, Arc::new(move |_| ready(*answer.lock()).boxed()));
        tokio::task::yield_now().await;
        (ts_validator, pd)
    }

    /// The store's `max_ts` after a read at `ts`.
    async fn read(ts_validator: &TsValidator, ts: Ts) -> txn::Result<Ts> {
        ts_validator.validate(ts).await?;
        ts_validator.concurrency.raise_max_ts(ts);
        Ok(ts_validator.concurrency.max_ts())
    }

    #[tokio::test]
    async fn a_future_read_never_raises_max_ts_beyond_pd() {
        let (ts_validator, _pd) = ts_validator().await;
        assert_eq!(
            read(&ts_validator, seconds_ahead(50)).await.unwrap().physical_ms(),
            NOW_MS + 1
        );
        let rejected = read(&ts_validator, seconds_ahead(1800)).await;
        assert!(matches!(rejected, Err(txn::Error::TsTooLarge { .. })), "{rejected:?}");
    }

    #[tokio::test]
    async fn timestamps_are_accepted_after_the_tso_jumps() {
        let (ts_validator, pd) = ts_validator().await;
        *pd.lock() = Some(seconds_ahead(7200));
        assert_eq!(read(&ts_validator, seconds_ahead(7200)).await.unwrap(), seconds_ahead(7200));
    }

    #[tokio::test]
    async fn without_pd_plausible_reads_are_served_and_others_are_retried() {
        let (ts_validator, pd) = ts_validator().await;
        *pd.lock() = None;
        assert_eq!(read(&ts_validator, seconds_ahead(50)).await.unwrap(), seconds_ahead(50));
        let deferred = read(&ts_validator, seconds_ahead(1800)).await;
        assert!(matches!(deferred, Err(txn::Error::Region { .. })), "{deferred:?}");
    }
}
