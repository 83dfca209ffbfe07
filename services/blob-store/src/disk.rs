//! Measures the free disk space, and decides how much to evict to maintain a minimum.

use std::path::Path;
use std::time::Duration;

use base::MonoTime;

/// Deleted bytes appear as free space within this time, if at all. btrfs updates the figure every 30 seconds.
const FREED_WITHIN: Duration = Duration::from_secs(60);
/// How long eviction pauses after it freed no space. It then tries again, because a snapshot may have been deleted.
const PAUSE: Duration = Duration::from_secs(60 * 60);

/// The size and free space of a file system, in bytes.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) size: u64,
    /// The space that is available to this process.
    pub(crate) free: u64,
}

impl Disk {
    /// Measures the file system of `dir`. Returns `None` if `statvfs` fails.
    pub(crate) fn of(dir: &Path) -> Option<Disk> {
        let stat = rustix::fs::statvfs(dir).ok()?;
        Some(Disk {
            size: stat.f_blocks * stat.f_frsize,
            free: stat.f_bavail * stat.f_frsize,
        })
    }
}

/// Tracks how much was evicted for a shortage of disk space.
///
/// Deleted bytes can appear as free space late, or never if a snapshot holds them. Evicting until the free space recovers would
/// then empty the store. Evicted bytes therefore count as free until they appear, and eviction pauses if they do not. If 100
/// bytes are missing and 100 were evicted, the next round evicts nothing even if the disk still reports the same.
#[derive(Default)]
pub(crate) struct Shortage {
    free: u64,
    /// The bytes evicted since `since`, and the growth of the free space in that time.
    evicted: u64,
    freed: u64,
    /// The part of `evicted` that has had at least half of [`FREED_WITHIN`] to appear.
    due: u64,
    since: MonoTime,
    /// Eviction freed no space. It pauses for [`PAUSE`], or until the disk has enough space again.
    is_paused: bool,
}

impl Shortage {
    /// Records the current free space.
    pub(crate) fn observe(&mut self, free: u64) {
        self.freed += free.saturating_sub(self.free);
        self.free = free;
    }

    /// Returns how many of the `evictable` bytes to evict now, so that `free_min` bytes are free once all evictions appear.
    pub(crate) fn evict(&mut self, now: MonoTime, free_min: u64, evictable: u64) -> u64 {
        let missing = free_min.saturating_sub(self.free);
        if missing == 0 {
            *self = Shortage {
                free: self.free,
                ..Shortage::default()
            };
        }
        if missing == 0 || (self.is_paused && now.since(self.since) < PAUSE) {
            return 0;
        }
        let is_over = now.since(self.since) >= FREED_WITHIN;
        // Other programs may have used some of the freed space before it was measured.
        if is_over && !self.is_paused && self.freed < self.due / 4 {
            (self.is_paused, self.since) = (true, now);
            let (evicted, free) = (self.evicted, self.free);
            tracing::warn!(
                gone = evicted,
                free,
                "eviction did not free disk space, perhaps because of a snapshot; pausing free-space eviction for an hour"
            );
            return 0;
        }
        if is_over || self.freed >= self.evicted {
            *self = Shortage {
                free: self.free,
                since: now,
                ..Shortage::default()
            };
        }
        let more = missing.saturating_sub(self.evicted - self.freed).min(evictable);
        self.evicted += more;
        if now.since(self.since) < FREED_WITHIN / 2 {
            self.due = self.evicted;
        }
        more
    }

    /// Returns true if evicted bytes have not appeared as free space yet.
    pub(crate) fn is_awaited(&self) -> bool {
        self.freed < self.evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FREE_MIN: u64 = 1000;

    /// Returns the bytes to evict in a round at `second` that measures `free` bytes.
    fn round(shortage: &mut Shortage, second: u64, free: u64) -> u64 {
        shortage.observe(free);
        shortage.evict(MonoTime::default() + Duration::from_secs(100 + second), FREE_MIN, u64::MAX)
    }

    #[test]
    fn evicted_bytes_count_as_free_until_they_appear() {
        let mut late = Shortage::default();
        let rounds = [
            (0, 900, 100),
            (1, 900, 0),
            (2, 880, 20),
            (30, 880, 0),
            (31, 1000, 0),
            (32, 990, 10),
        ];
        for (second, free, expected) in rounds {
            assert_eq!(round(&mut late, second, free), expected, "second {second}");
        }
    }

    #[test]
    fn eviction_pauses_if_it_frees_nothing() {
        let mut held = Shortage::default();
        assert_eq!(round(&mut held, 0, 900), 100);
        for second in [59, 60, 61, 600] {
            assert_eq!(round(&mut held, second, 900), 0, "second {second}");
        }
        assert_eq!(round(&mut held, 601, 500), 0, "other programs fill the disk");
        assert_eq!(round(&mut held, 602, 1000), 0);
        assert_eq!(round(&mut held, 603, 900), 100, "the shortage had ended");
        assert_eq!(round(&mut held, 663, 900), 0);
        assert_eq!(round(&mut held, 4_300, 950), 50, "eviction resumes after the pause");
    }

    /// btrfs updates its free space every 30 seconds.
    #[test]
    fn recent_evictions_do_not_cause_a_pause() {
        let mut late = Shortage::default();
        assert_eq!(round(&mut late, 0, 999), 1);
        assert_eq!(round(&mut late, 59, 600), 399);
        assert_eq!(round(&mut late, 60, 600), 400, "once more at worst");
        assert_eq!(round(&mut late, 89, 1000), 0);
        assert_eq!(round(&mut late, 90, 999), 1);
    }

    #[test]
    fn eviction_keeps_up_with_another_writer() {
        let mut prompt = Shortage::default();
        for second in 0..200 {
            assert_eq!(round(&mut prompt, second, 980), 20, "second {second}");
            prompt.observe(1000);
        }
    }
}
