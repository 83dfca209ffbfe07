//! [`Watchdog`] decides whether the Raft threads make progress. Only then does the store say that it is alive.
//!
//! A store's heartbeats stand in for those of its settled regions, but another thread sends them. If they continued while a
//! Raft thread is stuck, the followers of those regions would never elect another leader. One stuck thread is enough, because it
//! may hold peers or a connection.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use base::MonoTime;
use tracing::{info, warn};

use super::RaftStore;
use crate::sync_times::HUNG_ELECTIONS;

pub(super) struct Watchdog {
    threads: Vec<Pulse>,
    is_stuck: AtomicBool,
    /// The time of the last tick at which no thread was stuck.
    progressed: AtomicU64,
    /// The consecutive ticks at which the log's queue was full, so that no peer was stepped.
    full_ticks: AtomicU32,
}

/// Zero while a thread may wait. Otherwise one more than the ticks since it last did. Each has its own cache line.
#[derive(Default)]
#[repr(align(128))]
pub(super) struct Pulse(AtomicU32);

impl Pulse {
    /// Runs `work`, which may wait for events or for a disk. The thread must call this again within an election timeout.
    pub fn waiting<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.store(0, Relaxed);
        let done = work();
        self.0.store(1, Relaxed);
        done
    }

    /// Counts a tick, and returns the ticks for which the thread has worked.
    fn on_tick(&self) -> u32 {
        let count = |ticks: u32| (ticks > 0).then(|| ticks.saturating_add(1));
        self.0.try_update(Relaxed, Relaxed, count).unwrap_or(0)
    }
}

impl Watchdog {
    pub fn new(threads: usize, now: MonoTime) -> Watchdog {
        Watchdog {
            threads: (0..threads).map(|_| Pulse::default()).collect(),
            is_stuck: AtomicBool::new(false),
            progressed: AtomicU64::new(now.0),
            full_ticks: AtomicU32::new(0),
        }
    }

    pub fn pulse(&self, thread: usize) -> &Pulse {
        &self.threads[thread]
    }

    /// Counts a tick. Returns the consecutive ticks at which some peer could not have been stepped.
    pub fn on_tick(&self, now: MonoTime, ticks_max: u32, is_log_full: bool) -> u32 {
        let work_ticks = self.threads.iter().map(Pulse::on_tick).max().unwrap_or(0);
        let is_stuck = work_ticks > ticks_max;
        match (self.is_stuck.swap(is_stuck, Relaxed), is_stuck) {
            (false, true) => warn!("a raft thread is stuck; the store sends no heartbeats until it continues"),
            (true, false) => info!("all raft threads run again"),
            _ => {}
        }
        if !is_stuck {
            self.progressed.store(now.0, Relaxed);
        }
        let full_ticks = if is_log_full {
            self.full_ticks.load(Relaxed).saturating_add(1)
        } else {
            0
        };
        self.full_ticks.store(full_ticks, Relaxed);
        work_ticks.max(full_ticks)
    }
}

impl RaftStore {
    /// Returns true if a Raft thread or the tick thread has been stuck for several election timeouts. A wait for a disk does not
    /// count, because [`RaftStore::disk_health`] reports it.
    pub fn is_stuck(&self) -> bool {
        let progressed = MonoTime(self.shared.watchdog.progressed.load(Relaxed));
        MonoTime::now().since(progressed) > self.shared.config.election_timeout() * HUNG_ELECTIONS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_alive_unless_one_thread_is_stuck_or_the_log_stays_full() {
        let watchdog = Watchdog::new(2, MonoTime(0));
        let alive_ticks = |is_log_full| {
            (1..=10)
                .filter(|tick| watchdog.on_tick(MonoTime(*tick), 3, is_log_full) <= 3)
                .count()
        };
        assert_eq!(alive_ticks(true), 3);
        assert_eq!(watchdog.progressed.load(Relaxed), 10, "PD must hear of a hung disk");
        for _ in 0..2 {
            assert_eq!(watchdog.pulse(1).waiting(|| alive_ticks(false)), 10);
            assert_eq!((alive_ticks(false), watchdog.progressed.load(Relaxed)), (3, 3));
        }
    }
}
