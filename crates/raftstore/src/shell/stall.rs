//! [`Stall`] watches a store's disks, and stops its outgoing messages while an operation of its Raft log hangs.
//!
//! Its leaders would otherwise keep sending heartbeats without being able to write, and their regions would be unavailable until
//! the disk recovers. Without messages the store looks partitioned, so the other stores elect new leaders.

mod probe;
mod reads;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::RegionId;
use proto::metapb::{Peer, PeerRole};
use tracing::{info, warn};

use self::probe::Probe;
use super::{RaftStore, Shared};
use crate::disk_health::{DiskState, StoreDisks};
use crate::space::DiskSpace;

#[derive(Default)]
pub(super) struct Stall {
    /// The log's two stages are watched separately, because appends can succeed while a sync hangs.
    pub appends: Operations,
    /// Includes the reads.
    pub syncs: Operations,
    is_stalled: AtomicBool,
    log: Probe,
    engine: Probe,
}

/// Operations of the log that run one after another.
#[derive(Default)]
pub(super) struct Operations {
    /// The number of operations that have started. `ended` counts the finished ones.
    begun: AtomicU64,
    ended: AtomicU64,
    /// The ticks with an operation in progress since the last one finished.
    ticks: AtomicU64,
}

impl Operations {
    /// Runs the operation `work` under the watchdog.
    pub fn watch<T>(&self, work: impl FnOnce() -> T) -> T {
        self.begun.fetch_add(1, Ordering::Relaxed);
        let done = work();
        self.ended.fetch_add(1, Ordering::Relaxed);
        self.ticks.store(0, Ordering::Relaxed);
        done
    }

    /// Counts a tick, and returns how many the current operation has spanned.
    fn on_tick(&self) -> u64 {
        let is_busy = self.ended.load(Ordering::Relaxed) < self.begun.load(Ordering::Relaxed);
        if is_busy {
            self.ticks.fetch_add(1, Ordering::Relaxed) + 1
        } else {
            0
        }
    }
}

impl Stall {
    /// Counts a tick. The disk is stalled if an operation spans more than `ticks_max` ticks.
    pub fn on_tick(&self, ticks_max: u32) {
        let is_stalled = self.appends.on_tick().max(self.syncs.on_tick()) > u64::from(ticks_max);
        match (self.is_stalled.swap(is_stalled, Ordering::Relaxed), is_stalled) {
            (false, true) => warn!("the raft log disk is stalled; other stores take over leadership until it recovers"),
            (true, false) => info!("the raft log disk has recovered"),
            _ => {}
        }
    }

    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }
}

impl Shared {
    /// Whether a region's requests must be sent to other stores, which are electing a new leader. Once the log's queue is full,
    /// the peers could not even reject them. A sole voter, or a store that only waits for space, still serves what it can.
    pub(super) fn is_isolated_by_stall(&self, region: RegionId) -> bool {
        let is_other_voter = |peer: &Peer| peer.store_id != self.store_id.0 && peer.role() != PeerRole::Learner;
        self.stall.is_stalled()
            && self.disk_space() == DiskSpace::Enough
            && self
                .replica(region)
                .is_some_and(|region| region.peers.iter().any(is_other_voter))
    }
}

impl RaftStore {
    /// Starts measuring the disks that hold these directories. Call it once.
    pub fn start_disk_probes(&self, log_dir: PathBuf, engine_dir: PathBuf) {
        let (stall, shutdown) = (&self.shared.stall, self.shared.shutdown.flag());
        stall.log.start("log", log_dir, shutdown.clone());
        stall.engine.start("engine", engine_dir, shutdown.clone());
    }

    /// Sets whether this store's disk is slow. The regions that can do without the store then ignore its write limit.
    pub fn set_disk_slow(&self, is_slow: bool) {
        self.shared.with_liveness(|liveness| liveness.set_slow(is_slow));
    }

    /// Returns whether the store's disks can write and read now, and how slowly. It never waits for a disk.
    pub fn disk_health(&self) -> StoreDisks {
        let stall = &self.shared.stall;
        let (mut log, engine) = (stall.log.health(), stall.engine.health());
        if stall.is_stalled() {
            log.state = DiskState::Hung;
        }
        StoreDisks { log, engine }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_single_long_operation_is_a_stall() {
        let stall = Stall::default();
        let is_stalled_after = |ticks| {
            (0..ticks).for_each(|_| stall.on_tick(3));
            stall.is_stalled()
        };
        assert!(!is_stalled_after(10), "idle");
        assert!((0..5).all(|_| !stall.appends.watch(|| is_stalled_after(3))), "slow");
        assert!(stall.appends.watch(|| is_stalled_after(4)));
        assert!(!is_stalled_after(1));
        let appends = || (0..4).any(|_| stall.appends.watch(|| is_stalled_after(1)));
        assert!(stall.syncs.watch(appends), "appends do not hide a hung sync");
    }
}
