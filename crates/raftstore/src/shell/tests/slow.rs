//! A Raft log that can simulate a slow or hanging disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::RegionId;
use parking_lot::Mutex;
use raft::eraftpb::Entry;

use crate::log::{EngineLog, Found, RaftLog, RaftWrite, Result, WriteBatch};

/// The duration of a write on a slow disk.
pub const DELAY: Duration = Duration::from_millis(8);
/// Add this to the store ID in `slow` to block the removal of logs, but not writes.
pub const BLOCK_REMOVAL: u64 = 100;
/// Add this to the store ID in `slow` to block writes.
pub const BLOCK_WRITES: u64 = 200;
/// Add this to the store ID in `slow` to block the writes of its engine.
pub const BLOCK_ENGINE: u64 = 300;
/// Add this to the store ID in `slow` to block all of the above.
pub const BLOCK_ALL: u64 = 400;
/// This plus a store's ID makes its engine report a corrupt range in the first region.
pub const CORRUPT: u64 = 500;
/// Add this to the store ID in `slow` to block the syncs that are separate from their writes.
pub const BLOCK_SYNCS: u64 = 600;
/// Limits a hang, so that a failed test still ends.
const DELAYS_MAX: u32 = 4000;

pub struct Log {
    log: EngineLog,
    store: u64,
    slow: Arc<AtomicU64>,
    /// The number of regions in each slow write that needs a sync.
    groups: Groups,
}

pub type Groups = Arc<Mutex<Vec<usize>>>;

impl Log {
    /// Wraps the log of `store`. It is slow while `slow` holds that store's ID.
    pub fn new(log: EngineLog, store: u64, slow: Arc<AtomicU64>, groups: Groups) -> Log {
        Log {
            log,
            store,
            slow,
            groups,
        }
    }
}

/// Blocks for as long as `slow` selects `fault` for `store`.
pub fn hang_while(slow: &AtomicU64, fault: u64, store: u64) {
    let delays = crossbeam_channel::tick(DELAY);
    for _ in 0..DELAYS_MAX {
        if ![fault + store, BLOCK_ALL + store].contains(&slow.load(Ordering::Relaxed)) {
            break;
        }
        delays.recv().expect("a tick channel never closes");
    }
}

impl RaftLog for Log {
    fn write(&self, writes: &[RaftWrite], sync: bool) -> Result<()> {
        hang_while(&self.slow, BLOCK_WRITES, self.store);
        self.log.write(writes, sync)
    }

    fn prepare(&self, batch: &mut WriteBatch) {
        self.log.prepare(batch);
    }

    fn append(&self, batches: &mut [WriteBatch]) -> Result<()> {
        if self.slow.load(Ordering::Relaxed) == self.store {
            crossbeam_channel::after(DELAY).recv().expect("the timer fires");
            let writes = batches.iter().flat_map(WriteBatch::writes);
            let regions: BTreeSet<_> = writes.filter(|write| write.sync).map(|write| write.region).collect();
            self.groups.lock().extend((!regions.is_empty()).then_some(regions.len()));
        }
        hang_while(&self.slow, BLOCK_WRITES, self.store);
        self.log.append(batches)
    }

    fn sync(&self) -> Result<()> {
        hang_while(&self.slow, BLOCK_SYNCS, self.store);
        self.log.sync()
    }

    fn lineage(&self, region: RegionId) -> proto::ferrite_raft::Lineage {
        self.log.lineage(region)
    }

    fn regions(&self) -> Vec<RegionId> {
        self.log.regions()
    }

    fn find(&self, region: RegionId) -> Result<Option<Found>> {
        self.log.find(region)
    }

    fn entries(&self, region: RegionId, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>> {
        self.log.entries(region, low, high, bytes_max)
    }

    fn remove(&self, region: RegionId) -> Result<()> {
        hang_while(&self.slow, BLOCK_REMOVAL, self.store);
        self.log.remove(region)
    }

    fn purge_threshold(&self) -> u64 {
        self.log.purge_threshold()
    }

    fn purge(&self) -> Result<Option<crate::log::Usage>> {
        self.log.purge()
    }

    fn usage(&self) -> Result<Option<crate::log::Usage>> {
        self.log.usage()
    }

    fn disk_bytes(&self) -> u64 {
        self.log.disk_bytes()
    }
}
