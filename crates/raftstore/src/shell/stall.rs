//! [`Stall`] stops a store's outgoing messages while its Raft log's disk hangs.
//!
//! Its leaders would otherwise keep sending heartbeats without being able to write, and their regions would be unavailable until
//! the disk recovers. Without messages the store looks partitioned, so the other stores elect new leaders.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tracing::{info, warn};

/// The time that one disk operation may take, in election timeouts. It is generous because a slow disk is better than an
/// election, and all stores may share that disk.
pub(super) const ELECTIONS_MAX: u32 = 5;

#[derive(Default)]
pub(super) struct Stall {
    /// The number of disk operations that have started. `ended` counts the finished ones.
    begun: AtomicU64,
    ended: AtomicU64,
    /// The ticks with an operation in progress since the last one finished.
    ticks: AtomicU64,
    is_stalled: AtomicBool,
}

impl Stall {
    /// Runs the log operation `work` under the watchdog.
    pub fn watch<T>(&self, work: impl FnOnce() -> T) -> T {
        self.begun.fetch_add(1, Ordering::Relaxed);
        let done = work();
        self.ended.fetch_add(1, Ordering::Relaxed);
        self.ticks.store(0, Ordering::Relaxed);
        done
    }

    /// Counts a tick. The disk is stalled if an operation spans more than `ticks_max` ticks.
    pub fn on_tick(&self, ticks_max: u32) {
        let is_busy = self.ended.load(Ordering::Relaxed) < self.begun.load(Ordering::Relaxed);
        let is_stalled = is_busy && self.ticks.fetch_add(1, Ordering::Relaxed) >= u64::from(ticks_max);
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
    fn only_single_long_operation_is_a_stall() {
        let stall = Stall::default();
        let is_stalled_after = |ticks| {
            (0..ticks).for_each(|_| stall.on_tick(3));
            stall.is_stalled()
        };
        assert!(!is_stalled_after(10), "idle");
        assert!((0..5).all(|_| !stall.watch(|| is_stalled_after(3))), "slow");
        assert!(stall.watch(|| is_stalled_after(4)));
        assert!(!is_stalled_after(1));
    }
}
