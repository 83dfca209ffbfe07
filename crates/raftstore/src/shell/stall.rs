//! [`Stall`]: a store whose raft log's disk hangs falls silent.
//!
//! Its leaders would else go on to send heartbeats, and the store its beats, while nothing can be written or applied there: their regions
//! would stand still for as long as the disk does. To others a silent store is one that is cut off, and they elect other leaders.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tracing::{info, warn};

/// Election timeouts that the disk may take for one thing. A slow disk is better than an election, and all stores may share it.
pub(super) const ELECTIONS_MAX: u32 = 5;

#[derive(Default)]
pub(super) struct Stall {
    /// Counts of what the disk was asked for.
    begun: AtomicU64,
    ended: AtomicU64,
    /// Ticks at which it was at work, since it last ended anything.
    ticks: AtomicU64,
    is_stalled: AtomicBool,
}

impl Stall {
    /// Does `work` with the raft log.
    pub fn watch<T>(&self, work: impl FnOnce() -> T) -> T {
        self.begun.fetch_add(1, Ordering::Relaxed);
        let done = work();
        self.ended.fetch_add(1, Ordering::Relaxed);
        self.ticks.store(0, Ordering::Relaxed);
        done
    }

    /// Counts a tick, of which `ticks_max` may pass over one piece of work.
    pub fn on_tick(&self, ticks_max: u32) {
        let is_at_work = self.ended.load(Ordering::Relaxed) < self.begun.load(Ordering::Relaxed);
        let is_stalled = is_at_work && self.ticks.fetch_add(1, Ordering::Relaxed) >= u64::from(ticks_max);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_piece_of_work_that_takes_too_long_is_a_stall() {
        let stall = Stall::default();
        let is_stalled_after = |ticks| {
            (0..ticks).for_each(|_| stall.on_tick(3));
            stall.is_stalled()
        };
        assert!(!is_stalled_after(10), "at rest");
        assert!((0..5).all(|_| !stall.watch(|| is_stalled_after(3))), "slow");
        assert!(stall.watch(|| is_stalled_after(4)));
        assert!(!is_stalled_after(1));
    }
}
