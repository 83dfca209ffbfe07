//! Fail points: any call that writes to a store's disk can be made to fail (RFC 13).
//!
//! The state machines reach the disk through three traits: the engine, the Raft log and the Raft snapshot files. [`Failing`]
//! wraps each of them, so a store can stop between any two writes of one step. The failing call and all later ones report a
//! broken or full disk. The state machine must propagate the error. The store's process then exits, which is modelled by
//! unwinding with [`Stopped`].

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use base::RegionId;
use bytes::Bytes;
use engine::{Batch, Cf, Engine, Filter, Snapshot, keys};
use parking_lot::Mutex;
use proto::metapb::Region;
use raftstore::log::{self, Entry, Found, RaftLog, RaftWrite};
use raftstore::snapshot::{Generate, Generated, Key, Snapshots};

use crate::rng::Rng;

/// A kind of call that can fail.
#[derive(Clone, Copy)]
pub struct Point {
    /// The name of its counter.
    pub name: &'static str,
    /// The relative probability of failure. It is low for entry writes, which every operation makes. It is high for the last
    /// calls of a step, which are reached only if all earlier ones succeed.
    weight: f64,
}

const fn point(name: &'static str, weight: f64) -> Point {
    Point { name, weight }
}

const WRITE: Point = point("failed_write", 0.005);
const LOG_WRITE: Point = point("failed_log_write", 0.003);
const REGION_STATE: Point = point("failed_region_state", 0.4);
const SYNC: Point = point("failed_sync", 1.0);
const DELETE_RANGE: Point = point("failed_delete_range", 0.4);
const INGEST: Point = point("failed_ingest", 2.0);
const LOG_SYNC: Point = point("failed_log_sync", 1.5);
const LOG_REMOVE: Point = point("failed_log_remove", 1.0);
const SNAPSHOT_REMOVE: Point = point("failed_snapshot_remove", 3.0);

pub const POINTS: [Point; 9] = [
    WRITE,
    LOG_WRITE,
    REGION_STATE,
    SYNC,
    DELETE_RANGE,
    INGEST,
    LOG_SYNC,
    LOG_REMOVE,
    SNAPSHOT_REMOVE,
];

/// The fail points of one store.
pub struct FailPoints(Mutex<State>);

struct State {
    rng: Rng,
    share: f64,
    failed: Option<&'static str>,
}

/// The panic payload that unwinds a store whose process exits.
pub struct Stopped;

/// Why a call failed.
enum DiskFailure {
    Io,
    Full,
}

impl FailPoints {
    /// Creates fail points that are initially disabled.
    pub fn new(rng: Rng) -> Arc<FailPoints> {
        let (share, failed) = (0.0, None);
        Arc::new(FailPoints(Mutex::new(State { rng, share, failed })))
    }

    /// Sets the share of calls that fail.
    pub fn set_share(&self, share: f64) {
        self.0.lock().share = share;
    }

    /// Runs a step of the store. If its process exited, returns the name of the point that failed, and makes the disk work again.
    ///
    /// # Panics
    /// If a call failed and the store ignored the error.
    pub fn watch<T>(&self, step: impl FnOnce() -> T) -> Result<T, &'static str> {
        let outcome = catch_unwind(AssertUnwindSafe(step));
        let failed = self.0.lock().failed.take();
        match (outcome, failed) {
            (Ok(done), None) => Ok(done),
            (Ok(_), Some(point)) => panic!("a store continued after {point}"),
            (Err(unwound), Some(point)) if unwound.is::<Stopped>() => Err(point),
            (Err(unwound), _) => resume_unwind(unwound),
        }
    }

    /// Stops a store's process because of `error`. If no failure was injected, the whole run fails.
    pub fn stop(&self, error: &dyn std::error::Error) -> ! {
        assert!(self.has_failed(), "a store stops: {}", base::log::chain(error));
        resume_unwind(Box::new(Stopped))
    }

    /// Returns true if the current step must end the store's process.
    pub fn has_failed(&self) -> bool {
        self.0.lock().failed.is_some()
    }

    /// Makes the current step end the store's process. It is counted as `name`.
    pub fn fail(&self, name: &'static str) {
        self.0.lock().failed.get_or_insert(name);
    }

    fn check(&self, point: Point) -> Result<(), DiskFailure> {
        let state = &mut *self.0.lock();
        if state.failed.is_none() && !state.rng.chance(state.share * point.weight) {
            return Ok(());
        }
        state.failed.get_or_insert(point.name);
        Err(if state.rng.chance(0.5) {
            DiskFailure::Io
        } else {
            DiskFailure::Full
        })
    }
}

const DIR: &str = "the simulator";

/// A store survives a full disk in the engine, so that is a separate fault and not a fail point.
impl From<DiskFailure> for engine::Error {
    fn from(_: DiskFailure) -> engine::Error {
        engine::Error::Poisoned
    }
}

impl From<DiskFailure> for log::Error {
    fn from(failure: DiskFailure) -> log::Error {
        match failure {
            DiskFailure::Io => log::Error::Poisoned,
            DiskFailure::Full => log::Error::DiskFull { dir: DIR.into() },
        }
    }
}

/// A wrapper that adds fail points to the engine, the Raft log or the snapshot files.
pub struct Failing<D: ?Sized> {
    points: Arc<FailPoints>,
    inner: Arc<D>,
}

impl<D: ?Sized> Failing<D> {
    pub fn new(inner: &Arc<D>, points: &Arc<FailPoints>) -> Arc<Failing<D>> {
        let (points, inner) = (points.clone(), inner.clone());
        Arc::new(Failing { points, inner })
    }
}

impl std::fmt::Debug for Failing<dyn Engine> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

impl Engine for Failing<dyn Engine> {
    fn write(&self, batch: Batch) -> engine::Result<()> {
        let mut local = batch.ops().iter().filter(|op| op.cf() == Cf::Local);
        let is_of_region = local.any(|op| matches!(keys::parse_region_local(op.key()), Some((_, b'm'))));
        self.points.check(if is_of_region { REGION_STATE } else { WRITE })?;
        self.inner.write(batch)
    }

    fn sync(&self) -> engine::Result<()> {
        self.points.check(SYNC)?;
        self.inner.sync()
    }

    fn delete_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<()> {
        self.points.check(DELETE_RANGE)?;
        self.inner.delete_range(cf, start, end)
    }

    fn ingest(&self, cf: Cf, pairs: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> engine::Result<()> {
        self.points.check(INGEST)?;
        self.inner.ingest(cf, pairs)
    }

    fn bulk_loader(&self) -> Option<&dyn engine::bulk::BulkLoader> {
        self.inner.bulk_loader()
    }

    fn get(&self, cf: Cf, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.inner.get(cf, key)
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        self.inner.snapshot()
    }

    fn compact_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<()> {
        self.inner.compact_range(cf, start, end)
    }

    fn set_filter(&self, cf: Cf, filter: Filter) {
        self.inner.set_filter(cf, filter);
    }

    fn check_writable(&self) -> engine::Result<()> {
        self.inner.check_writable()
    }

    fn corruptions(&self) -> Vec<engine::Corruption> {
        self.inner.corruptions()
    }

    fn scrub(&self, bytes: u64) -> engine::Result<engine::Scrubbed> {
        self.inner.scrub(bytes)
    }

    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<u64> {
        self.inner.approximate_size(cf, start, end)
    }

    fn take_shrunk(&self) -> Vec<engine::Shrunk> {
        self.inner.take_shrunk()
    }

    fn disk_bytes(&self) -> u64 {
        self.inner.disk_bytes()
    }
}

impl<D: RaftLog> RaftLog for Failing<D> {
    fn write(&self, writes: &[RaftWrite], sync: bool) -> log::Result<()> {
        self.points.check(LOG_WRITE)?;
        self.inner.write(writes, sync)
    }

    fn sync(&self) -> log::Result<()> {
        self.points.check(LOG_SYNC)?;
        self.inner.sync()
    }

    fn remove(&self, region: RegionId) -> log::Result<()> {
        self.points.check(LOG_REMOVE)?;
        self.inner.remove(region)
    }

    fn lineage(&self, region: RegionId) -> proto::ferrite_raft::Lineage {
        self.inner.lineage(region)
    }

    fn regions(&self) -> Vec<RegionId> {
        self.inner.regions()
    }

    fn find(&self, region: RegionId) -> log::Result<Option<Found>> {
        self.inner.find(region)
    }

    fn entries(&self, region: RegionId, low: u64, high: u64, bytes_max: u64) -> log::Result<Vec<Entry>> {
        self.inner.entries(region, low, high, bytes_max)
    }

    fn purge_threshold(&self) -> u64 {
        self.inner.purge_threshold()
    }

    fn purge(&self) -> log::Result<Option<log::Usage>> {
        self.inner.purge()
    }

    fn disk_bytes(&self) -> u64 {
        self.inner.disk_bytes()
    }
}

impl<D: Snapshots> Snapshots for Failing<D> {
    /// This method cannot return an error, so the process exits before the removal.
    fn remove(&self, key: Key) {
        if self.points.check(SNAPSHOT_REMOVE).is_err() {
            resume_unwind(Box::new(Stopped));
        }
        self.inner.remove(key);
    }

    fn attach(&self, engine: &Arc<dyn Engine>) {
        self.inner.attach(engine);
    }

    fn generate(&self, job: &Generate) -> raftstore::Result<Generated> {
        self.inner.generate(job)
    }

    fn region(&self, key: Key) -> raftstore::Result<Region> {
        self.inner.region(key)
    }

    fn load(&self, key: Key, engine: &dyn Engine) -> raftstore::Result<()> {
        self.inner.load(key, engine)
    }

    fn contains(&self, key: Key) -> bool {
        self.inner.contains(key)
    }

    fn received(&self) -> std::io::Result<Vec<Key>> {
        self.inner.received()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing() -> (Arc<FailPoints>, Arc<Failing<dyn Engine>>) {
        let points = FailPoints::new(Rng::stream(1, "points"));
        points.set_share(1.0);
        let engine: Arc<dyn Engine> = Arc::new(engine::MemEngine::new());
        let engine = Failing::new(&engine, &points);
        (points, engine)
    }

    #[test]
    fn a_failed_call_stops_the_store_once() {
        let (points, engine) = failing();
        let step = || engine.sync().unwrap_or_else(|error| points.stop(&error));
        assert_eq!(points.watch(step), Err(SYNC.name));
        points.set_share(0.0);
        assert_eq!(points.watch(step), Ok(()));
    }

    #[test]
    #[should_panic(expected = "a store continued after failed_sync")]
    fn an_ignored_error_fails_the_run() {
        let (points, engine) = failing();
        let _never = points.watch(|| drop(engine.sync()));
    }
}
