//! Decides from the duration of regular syncs whether a disk is healthy, slow or hung. Reads are judged by the same rules.
//!
//! One late sync proves nothing, so slow syncs add points and fast ones take them away. A disk is slow once it has
//! `SLOW_POINTS`. It is healthy again after an unbroken period of clearly faster syncs. That period doubles with each relapse,
//! so a disk that is slow only under load does not gain and lose its leaders in a tight loop.

use std::time::Duration;

use base::MonoTime;

/// A sync that takes this long counts as slow.
const SLOW_SYNC: Duration = Duration::from_millis(200);
/// A sync that takes this long counts twice, because fewer of them fit into a period.
const VERY_SLOW_SYNC: Duration = Duration::from_secs(1);
/// Only syncs that are faster than this count towards a recovery.
const RECOVERED_SYNC: Duration = Duration::from_millis(100);
const HUNG_SYNC: Duration = Duration::from_secs(5);
const SLOW_POINTS: u32 = 6;
/// The bounds of the period of fast syncs that ends the slow state.
const RECOVERY_MIN: Duration = Duration::from_secs(10);
const RECOVERY_MAX: Duration = Duration::from_secs(160);
/// A disk that becomes slow again within this time of its recovery has relapsed.
const RELAPSE: Duration = Duration::from_secs(60);

/// From best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskState {
    #[default]
    Healthy,
    /// Writes commit, but syncs or reads are persistently slow, or were so a moment ago.
    Slow,
    /// A sync or a read does not return, or has failed.
    Hung,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskHealth {
    pub state: DiskState,
    /// The duration of the last sync or read, or the age of the one in flight if that is longer.
    pub latency: Duration,
}

/// The disks of a store, which may be the same device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreDisks {
    pub log: DiskHealth,
    pub engine: DiskHealth,
}

impl DiskHealth {
    pub(crate) fn or_worse(self, other: DiskHealth) -> DiskHealth {
        std::cmp::max_by_key(self, other, |disk| (disk.state, disk.latency))
    }
}

impl StoreDisks {
    pub fn worst(&self) -> DiskHealth {
        self.log.or_worse(self.engine)
    }
}

/// Follows the syncs, or else the reads, of one disk, which run one at a time.
#[derive(Debug, Default)]
pub struct History {
    in_flight: Option<MonoTime>,
    last: Duration,
    has_failed: bool,
    points: u32,
    /// Set while the disk is slow: when it recovers, if all syncs until then are fast.
    slow_until: Option<MonoTime>,
    recovery: Duration,
    recovered: Option<MonoTime>,
}

impl History {
    pub fn on_begin(&mut self, now: MonoTime) {
        self.in_flight = Some(now);
    }

    pub fn on_end(&mut self, now: MonoTime, has_failed: bool) {
        let took = now.since(self.in_flight.take().unwrap_or(now));
        (self.last, self.has_failed) = (took, has_failed);
        match self.slow_until {
            Some(_) if has_failed || took >= RECOVERED_SYNC => self.slow_until = Some(now + self.recovery),
            Some(until) if now >= until => (self.slow_until, self.recovered) = (None, Some(now)),
            Some(_) => {}
            None => self.add_points(now),
        }
    }

    pub fn health(&self, now: MonoTime) -> DiskHealth {
        let waited = now.since(self.in_flight.unwrap_or(now));
        let latency = self.last.max(waited);
        // A disk whose every sync hangs for a while stays hung between them.
        let state = if self.has_failed || latency >= HUNG_SYNC {
            DiskState::Hung
        } else if self.slow_until.is_some() {
            DiskState::Slow
        } else {
            DiskState::Healthy
        };
        DiskHealth { state, latency }
    }

    fn add_points(&mut self, now: MonoTime) {
        self.points = match self.last {
            took if self.has_failed || took >= HUNG_SYNC => SLOW_POINTS,
            took if took >= VERY_SLOW_SYNC => self.points + 2,
            took if took >= SLOW_SYNC => self.points + 1,
            _ => self.points.saturating_sub(1),
        };
        if self.points >= SLOW_POINTS {
            let has_relapsed = self.recovered.is_some_and(|at| now.since(at) < RELAPSE);
            self.recovery = if has_relapsed {
                (self.recovery * 2).min(RECOVERY_MAX)
            } else {
                RECOVERY_MIN
            };
            (self.points, self.slow_until) = (0, Some(now + self.recovery));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DiskState::{Healthy, Hung, Slow};
    use super::*;

    #[derive(Default)]
    struct Disk {
        history: History,
        now: MonoTime,
    }

    impl Disk {
        /// Runs syncs of these milliseconds, at most one per second, and returns the state after the last.
        fn after(&mut self, syncs: &[u64]) -> DiskState {
            for took in syncs.iter().copied().map(Duration::from_millis) {
                self.history.on_begin(self.now);
                self.history.on_end(self.now + took, false);
                self.now = self.now + took.max(Duration::from_secs(1));
            }
            self.history.health(self.now).state
        }
    }

    #[test]
    fn only_persistent_delays_make_a_disk_slow() {
        let state = |syncs: &[u64]| Disk::default().after(syncs);
        assert_eq!(state(&[2500, 2500, 1, 1, 1, 1].repeat(10)), Healthy);
        assert_eq!(state(&[150; 100]), Healthy);
        assert_eq!([state(&[300; 5]), state(&[300; 6])], [Healthy, Slow]);
        assert_eq!(state(&[1000; 3]), Slow);
        assert_eq!(state(&[3000, 1].repeat(5)), Slow);
    }

    #[test]
    fn a_disk_is_hung_while_a_sync_does_not_return_or_fails() {
        let mut disk = Disk::default();
        disk.history.on_begin(disk.now);
        let health = |seconds| disk.history.health(disk.now + Duration::from_secs(seconds));
        assert_eq!([health(4).state, health(5).state], [Healthy, Hung]);
        assert_eq!(health(40).latency, Duration::from_secs(40));
        assert_eq!([disk.after(&[40_000]), disk.after(&[1])], [Hung, Slow]);
        assert_eq!(disk.after(&[1; 10]), Healthy);
        disk.history.on_end(disk.now, true);
        assert_eq!([disk.after(&[]), disk.after(&[1])], [Hung, Slow]);
    }

    #[test]
    fn recovery_needs_clearly_faster_syncs_and_takes_longer_after_a_relapse() {
        let mut disk = Disk::default();
        assert_eq!([disk.after(&[210; 6]), disk.after(&[190; 100])], [Slow, Slow]);
        let syncs_until_healthy = |pause: usize| {
            disk.after(&vec![1; pause]);
            disk.after(&[300; 6]);
            (1..1000).find(|_| disk.after(&[1]) == Healthy)
        };
        let counts = [0, 0, 0, 100].map(syncs_until_healthy);
        assert_eq!(counts, [11, 21, 41, 11].map(Some));
    }
}
