//! The raw API: non-transactional access to keys and ranges, on top of the trait [`Kv`].
//!
//! Requests arrive from `kv_server::service` with the client's keys, and [`api`] converts them to the region keys and stored
//! values that [`Kv`] uses. A read takes one linearizable snapshot. A write is one replicated entry, so it is atomic.
//! Compare-and-swap is atomic with respect to every write through this leader (see `latch`).
//!
//! The service builds the protobuf responses and wire errors, and reads both clocks once per request.

pub mod api;
mod deletions;
pub mod expiry;
mod forecast;
mod latch;
mod read;
mod write;

use std::sync::{Arc, OnceLock};

use base::{MonoTime, Ts};
use engine::kv::claims::Target;
use engine::kv::{self, Kv, Range, ReadMark, RegionSnapshot, SnapshotRef, view};
use limits::LimitExceeded;

use crate::ApiVersion;
use crate::budget::BudgetError;
use crate::call::{self, Call, OpKind};
use crate::offload::Scans;
use crate::stamps::Stamper;
use crate::throttle::Throttle;
use deletions::Deletions;
use latch::Latches;

pub use read::{Checksum, Scan, SharedGets};
pub use write::{Swap, Swapped};

/// Why a raw request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The region could not serve the request. Most of these errors show the client where or when to retry.
    #[error("region is unavailable")]
    Region { kind: OpKind, source: kv::Error },
    /// Reading the store failed.
    #[error("storage engine failed")]
    Engine(#[from] engine::Error),
    /// A stored key or value is corrupt, or belongs to another API version.
    #[error("stored {what} is corrupt or of another API version")]
    Corrupt { what: &'static str },
    #[error("store holds data of API {store}, but the request uses API version {request}")]
    ApiVersion { store: &'static str, request: i32 },
    #[error("key is not an API V2 raw key: expected the prefix `r` and a three-byte keyspace id")]
    KeyMode,
    #[error("no such column family for raw data")]
    Cf,
    #[error(transparent)]
    LimitExceeded(#[from] LimitExceeded),
    #[error(transparent)]
    Panicked(#[from] crate::panic::Panicked),
    #[error("range ends before it starts")]
    InvertedRange,
    #[error("API V1 does not support TTL: create the cluster with --api-version v1ttl or v2")]
    TtlNotEnabled,
    #[error("{ttls} TTLs for {pairs} pairs: expected one, or one per pair")]
    TtlCount { ttls: usize, pairs: usize },
    #[error("unknown checksum algorithm {0}")]
    ChecksumAlgorithm(i32),
}

impl BudgetError for Error {
    fn is_over_budget(&self) -> bool {
        matches!(self, Error::LimitExceeded(LimitExceeded::Answers))
    }
}

pub type Result<T> = std::result::Result<T, Error>;

/// Raw access to the regions of one store.
pub struct Raw {
    kv: Arc<dyn Kv>,
    api: ApiVersion,
    latches: Latches,
    deletions: Arc<Deletions>,
    /// Set if the store serves change feeds.
    stamper: OnceLock<Arc<Stamper>>,
    sweeps: expiry::Schedule,
    scans: Scans,
    throttle: Throttle,
}

impl Raw {
    /// `api` determines the storage format, so it must be the same on all stores of a cluster and can never change.
    pub fn new(kv: Arc<dyn Kv>, api: ApiVersion) -> Raw {
        Raw::with_limits(kv, api, Scans::default(), Throttle::default())
    }

    /// As [`Raw::new`], with the read pool and the write limits of a store.
    pub fn with_limits(kv: Arc<dyn Kv>, api: ApiVersion, scans: Scans, throttle: Throttle) -> Raw {
        Raw {
            kv,
            api,
            latches: Latches::default(),
            deletions: Arc::default(),
            stamper: OnceLock::new(),
            sweeps: expiry::Schedule::default(),
            scans,
            throttle,
        }
    }

    /// Returns the number of writes with a deletion that this store has served since its start, or `None` while one is in flight.
    pub fn deletion_count(&self) -> Option<u64> {
        self.deletions.count()
    }

    pub(crate) fn set_stamper(&self, stamper: Arc<Stamper>) {
        assert!(self.stamper.set(stamper).is_ok(), "a store has one stamper");
    }

    /// Excludes read-modify-write operations from the call's region until the result is dropped. Returns `None` at the deadline.
    pub(crate) async fn latch_region(&self, call: &Call) -> Option<impl Send + use<>> {
        call::with_deadline(call, self.latches.range(call.ctx.region)).await
    }

    /// Rejects a range operation whose client took the region from PD's view for transactions ([`proto::TXN_VIEW_ROLE`]). The
    /// client would continue at the rounded boundary and skip raw keys. The error carries the real region. API V2 encodes raw
    /// keys too, so the view is right for them.
    pub async fn reject_txn_view(&self, call: &Call) -> Result<()> {
        if self.api == ApiVersion::V2 {
            return Ok(());
        }
        let current = vec![self.snapshot(call, call.now, OpKind::Read).await?.region().clone()];
        Err(read::read_failed(kv::Error::EpochNotMatch { current }))
    }

    /// Like `snapshot`, for a read of these ranges of region keys. Fails if a job has closed some of them.
    pub async fn view<I: IntoIterator<Item = Range>>(
        &self,
        call: &Call,
        now: MonoTime,
        ranges: impl FnOnce() -> I,
    ) -> Result<SnapshotRef> {
        let mark = self.mark_read();
        let snapshot = self.snapshot(call, now, OpKind::Read).await?;
        self.check_open(&call.ctx, mark, ranges)?;
        Ok(snapshot)
    }

    fn mark_read(&self) -> ReadMark {
        self.stamper.get().map(|stamper| stamper.tap.mark_read()).unwrap_or_default()
    }

    fn check_open<I: IntoIterator<Item = Range>>(
        &self,
        ctx: &kv::Context,
        mark: ReadMark,
        ranges: impl FnOnce() -> I,
    ) -> Result<()> {
        let Some(stamper) = self.stamper.get() else { return Ok(()) };
        let targets = || ranges().into_iter().map(|range| Target { raw: true, range });
        stamper.tap.check_read(ctx, mark, Ts::MAX, targets).map_err(read::read_failed)
    }

    /// Returns a snapshot of the call's region that contains every write acknowledged before `now`.
    async fn snapshot(&self, call: &Call, now: MonoTime, kind: OpKind) -> Result<SnapshotRef> {
        let snapshot = call::snapshot(&*self.kv, call, now).await;
        snapshot.map_err(|source| Error::Region { kind, source })
    }
}

/// Rejects a key outside of the snapshot's region, which would wrongly read as absent.
fn check_key(snapshot: &dyn RegionSnapshot, kind: OpKind, key: &[u8]) -> Result<()> {
    view::check_key(snapshot.region(), key).map_err(|source| Error::Region { kind, source })
}
