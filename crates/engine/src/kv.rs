//! [`Kv`], the interface through which transactions, raw access and the coprocessor use replication: take a snapshot of a region,
//! or write a batch to it.
//!
//! Keys here are region keys (see [`crate::keys`]), without the engine's prefix. `raftstore` has the replicated implementation,
//! and [`MemKv`] is a synchronous one for tests.

pub mod breaks;
pub mod claims;
pub mod expiries;
pub mod feed_state;
pub mod journal;
pub mod memory;
mod tap;
mod times;
pub mod view;

use std::time::Duration;

use base::priority::Priority;
use base::{ClusterId, MonoTime, PeerId, RegionId, Ts};
use bytes::Bytes;
use proto::metapb::{Peer, Region, RegionEpoch};

pub use feed_state::FeedState;
pub use memory::MemKv;
pub use tap::{AppliedBatch, Observer, ReadMark, Tap};
pub use times::{WriteStages, WriteTimes};
pub use view::RegionView;

use crate::summary::Slice;
use crate::{Cf, Cursor, Result as EngineResult};

const MEMORY_WAIT_MAX: Duration = Duration::from_secs(5);

/// A range of region keys.
pub type Range = base::KeyRange;

/// The target of a request, according to the client.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Context {
    pub region: RegionId,
    pub epoch: RegionEpoch,
    /// The addressed peer, or zero if unspecified.
    pub peer: PeerId,
    /// The term known to the client, or zero if unspecified.
    pub term: u64,
    /// Whether a follower may answer after a read index.
    pub replica_read: bool,
    /// Whether a write may use the reserve of an almost full disk. Deletes and commits always may.
    pub allow_almost_full: bool,
    /// Whether a write may use the ballast of a full disk, because GC depends on it. Range deletions always may.
    pub allow_full: bool,
    /// Zero if unspecified.
    pub cluster: ClusterId,
    /// Decides the request's share where it has to queue.
    pub priority: Priority,
    /// The timestamp under which change feeds report a write that has none in its keys, or zero.
    pub stamp: Ts,
    /// Whether a read leaves an awake region's idle time running.
    pub allows_hibernation: bool,
    /// The owner of the [claim](claims) that must cover a write, or zero if none may. It also lets a read pass that claim.
    pub fence_token: u64,
    /// Whether a read is at the recovery point of a standby or a fenced cluster.
    pub reads_recovery_point: bool,
    /// Whether a write ignores claims, because it only ends a transaction or removes garbage.
    pub passes_fences: bool,
    /// The result of [`Tap::check_fences`] for a write. Its entry applies only while the region has these claims.
    pub checked_fences: u32,
}

/// One change.
///
/// `DeleteRange` is not atomic. It completes before later changes become visible, and is repeated in full after a crash. It
/// deletes whatever each replica stores in the range. Send a potentially large range in a write of its own, which does not block
/// other regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Modify {
    Put { cf: Cf, key: Bytes, value: Bytes },
    Delete { cf: Cf, key: Bytes },
    DeleteRange { cf: Cf, start: Bytes, end: Bytes },
}

impl Modify {
    /// Returns the keys that the change writes.
    pub fn target(&self) -> claims::Target {
        let (cf, range) = match self {
            Modify::Put { cf, key, .. } | Modify::Delete { cf, key } => (cf, Range::key(key.clone())),
            Modify::DeleteRange { cf, start, end } => (cf, Range::new(start, end)),
        };
        let raw = cf.is_raw();
        claims::Target { raw, range }
    }
}

/// The reason that a region did not serve a request. The server converts each variant to a region error, except those of claims.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// This peer is not the leader. Retry on `leader`, if it is known.
    #[error("this store is not the leader of region {region}")]
    NotLeader { region: RegionId, leader: Option<Peer> },
    #[error("region {region} is not on this store")]
    RegionNotFound { region: RegionId },
    /// The range or membership changed. `current` lists the regions that now cover the requested range.
    #[error("region epoch changed")]
    EpochNotMatch { current: Vec<Region> },
    #[error("key is outside region {}", .region.id)]
    KeyNotInRegion { key: Bytes, region: Region },
    /// The request was for another store.
    #[error("request for store {wanted} reached store {actual}")]
    StoreNotMatch { wanted: u64, actual: u64 },
    /// The request was for another peer of the region.
    #[error("request for peer {wanted} reached peer {actual}")]
    MismatchPeer { wanted: u64, actual: u64 },
    /// The request was dropped before it was proposed, or another leader's entry has replaced it. It never takes effect.
    #[error("request is stale: the leader or its term changed")]
    StaleCommand,
    /// A queue stayed full for too long.
    #[error("store is busy: {reason}")]
    Busy { reason: &'static str },
    #[error("entry of {size} bytes exceeds the limit of {limit}")]
    EntryTooLarge { region: RegionId, size: u64, limit: u64 },
    #[error("peer of region {region} has no data yet")]
    NotInitialized { region: RegionId },
    /// A stale read's timestamp is above this replica's resolved timestamp.
    #[error("the safe timestamp of region {region} on this store is only {safe_ts}")]
    DataIsNotReady { region: RegionId, peer: PeerId, safe_ts: Ts },
    /// A follower could not obtain a read index.
    #[error("read index is not ready in region {region}")]
    ReadIndexNotReady { region: RegionId },
    /// The region rejects requests until its merge is committed or rolled back. Retry later.
    #[error("region {region} is being merged into its neighbour")]
    Merging { region: RegionId },
    /// The region rejects new transactions until the flashback with this start timestamp ends.
    #[error("region {region} is closed for a flashback; if `ferrite ctl job` shows that it has stopped, repeat its command")]
    FlashbackInProgress { region: RegionId, start_ts: Ts },
    /// The second phase of a flashback found the region open.
    #[error("region {region} is not prepared for the flashback")]
    FlashbackNotPrepared { region: RegionId },
    /// A job has closed the keys, and the request has no token.
    #[error("{0}")]
    Closed(Box<claims::Closure>),
    /// The request has a token, but its owner no longer has the claim on the keys.
    #[error("this job may no longer use the keys, because a promotion or another job has taken them over")]
    FenceLost,
    #[error("disk of store {store} is full")]
    DiskFull { store: u64 },
    /// The deadline passed. The outcome of a write is unknown.
    #[error("deadline is exceeded")]
    Deadline,
    /// The store is shutting down. The outcome of a write is unknown.
    #[error("store is shutting down")]
    Shutdown,
}

/// Called exactly once with the outcome, on any thread; must not block.
pub type Reply<T> = Box<dyn FnOnce(Result<T, Error>) + Send>;

/// A consistent view of one region at one applied index.
pub trait RegionSnapshot: Send + Sync {
    /// The region as of the snapshot: its bounds limit every read.
    fn region(&self) -> &Region;
    /// Term in which the snapshot was taken, for clients' caches.
    fn term(&self) -> u64;
    /// Returns the index of the last log entry in the snapshot, or zero without replication.
    fn applied(&self) -> EngineResult<u64>;
    /// Reads the region's state, together with the store's breaks in its range.
    fn feed_state(&self) -> EngineResult<FeedState>;
    /// Reads a key. A key outside the region is a caller error, and reads as absent.
    fn get(&self, cf: Cf, key: &[u8]) -> EngineResult<Option<Bytes>>;
    /// Returns a cursor over `[start, end)`, clipped to the region. An empty `end` means the region's end. Keys have no engine
    /// prefix.
    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> EngineResult<Box<dyn Cursor>>;
    /// As [`Snapshot::slices`](crate::Snapshot::slices), with the range and the keys of a [cursor](RegionSnapshot::cursor). The
    /// default scans the range, so a wrapper must pass this call on.
    fn slices(&self, cf: Cf, start: &[u8], end: &[u8]) -> EngineResult<Vec<Slice>> {
        crate::traits::scan_slices(cf, self.cursor(cf, start, end)?)
    }
}

pub type SnapshotRef = std::sync::Arc<dyn RegionSnapshot>;

/// Access to the regions of one store.
pub trait Kv: Send + Sync + 'static {
    /// Replies with a linearizable snapshot, which includes every write acknowledged before this call. The caller must read `now`
    /// after the request arrived.
    fn snapshot(&self, ctx: &Context, now: MonoTime, reply: Reply<SnapshotRef>);

    /// Returns what [`Kv::snapshot`] would reply, if this store leads the region and needs no wait. After `None`, which also
    /// stands for any error, the caller uses that method.
    fn local_snapshot(&self, _ctx: &Context, _now: MonoTime) -> Option<SnapshotRef> {
        None
    }

    /// Replies with a snapshot once this store has applied the region's log up to `index`, as leader or follower. The context
    /// must allow replica reads.
    fn snapshot_at(&self, ctx: &Context, index: u64, reply: Reply<SnapshotRef>);

    /// Replicates `changes` as one entry, and replies once they are durable on a quorum and applied here. Every key must be in
    /// the region. Fails if the entry has not been proposed by `deadline`. `reply` can read [`WriteTimes::current`].
    fn write(&self, ctx: &Context, changes: Vec<Modify>, deadline: MonoTime, reply: Reply<()>);
}

/// Returns how long a write may wait for the memory that other writes hold. Half of its time is left for replication, so that
/// its outcome is known.
pub fn memory_wait(now: MonoTime, deadline: MonoTime) -> Duration {
    MEMORY_WAIT_MAX.min(deadline.since(now) / 2)
}

/// Returns the keys of a region.
pub fn region_range(region: &Region) -> Range {
    Range::new(&region.start_key, &region.end_key)
}
