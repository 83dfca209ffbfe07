//! A raft log on a disk that may be slow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::RegionId;
use parking_lot::Mutex;
use raft::eraftpb::Entry;

use crate::log::{EngineLog, Found, RaftLog, Result};
use crate::peer::RaftWrite;

/// What a write takes while the disk is slow.
pub const NAP: Duration = Duration::from_millis(8);
/// Added to the number of the store that `slow` names: its writes are quick, but it removes no region's log.
pub const KEEPS: u64 = 100;
/// Added to it likewise: its writes do not end.
pub const HANGS: u64 = 200;
/// So many naps long at most: a test that failed must end.
const NAPS_MAX: u32 = 4000;

pub struct Log {
    log: EngineLog,
    store: u64,
    slow: Arc<AtomicU64>,
    /// For each sync while it was slow, how many regions it was for.
    groups: Groups,
}

pub type Groups = Arc<Mutex<Vec<usize>>>;

impl Log {
    /// The log of `store`; slow while `slow` names it.
    pub fn new(log: EngineLog, store: u64, slow: Arc<AtomicU64>, groups: Groups) -> Log {
        Log {
            log,
            store,
            slow,
            groups,
        }
    }

    fn hang_while(&self, fault: u64) {
        let naps = crossbeam_channel::tick(NAP);
        for _ in 0..NAPS_MAX {
            if self.slow.load(Ordering::Relaxed) != fault + self.store {
                break;
            }
            naps.recv().expect("a tick channel never closes");
        }
    }
}

impl RaftLog for Log {
    fn write(&self, writes: &[RaftWrite], sync: bool) -> Result<()> {
        if self.slow.load(Ordering::Relaxed) == self.store {
            crossbeam_channel::after(NAP).recv().expect("it comes");
            let regions: BTreeSet<_> = writes.iter().filter(|write| write.sync).map(|write| write.region).collect();
            self.groups.lock().extend(sync.then_some(regions.len()));
        }
        self.hang_while(HANGS);
        self.log.write(writes, sync)
    }

    fn sync(&self) -> Result<()> {
        self.log.sync()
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
        self.hang_while(KEEPS);
        self.log.remove(region)
    }

    fn purge(&self) -> Result<()> {
        self.log.purge()
    }

    fn disk_bytes(&self) -> u64 {
        self.log.disk_bytes()
    }
}
