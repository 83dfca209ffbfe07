//! The disk under a store: what it has free, and how much must go so that it keeps enough.

use std::path::Path;
use std::time::Duration;

use base::MonoTime;

/// What was deleted shows in the free bytes by then, if ever: btrfs tells every half minute.
const SHOWN_WITHIN: Duration = Duration::from_secs(60);
/// After that a disk that gave nothing back is tried again: a snapshot may have been dropped.
const GIVEN_UP_FOR: Duration = Duration::from_secs(60 * 60);

/// The disk that a folder lies on, in bytes.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) size: u64,
    /// What it has for us.
    pub(crate) free: u64,
}

impl Disk {
    /// `None` if it does not tell.
    pub(crate) fn of(dir: &Path) -> Option<Disk> {
        let stat = rustix::fs::statvfs(dir).ok()?;
        Some(Disk {
            size: stat.f_blocks * stat.f_frsize,
            free: stat.f_bavail * stat.f_frsize,
        })
    }
}

/// What a disk lacks, and what went for it already. That may show late, or never where a snapshot holds it: who goes by free bytes alone
/// empties the store.
#[derive(Default)]
pub(crate) struct Shortage {
    free: u64,
    /// Bytes that went since `since`, and by how many the free ones have grown meanwhile.
    gone: u64,
    shown: u64,
    /// Of `gone`, what had at least half of the time to show.
    judged: u64,
    since: MonoTime,
    /// What went did not show: nothing more goes for a while, or before the disk has enough again.
    is_vain: bool,
}

impl Shortage {
    /// Takes note of what the disk has free.
    pub(crate) fn see(&mut self, free: u64) {
        self.shown += free.saturating_sub(self.free);
        self.free = free;
    }

    /// How many of `evictable` bytes are to go now, so that `free_min` are free once all that went shows.
    pub(crate) fn evict(&mut self, now: MonoTime, free_min: u64, evictable: u64) -> u64 {
        let lacking = free_min.saturating_sub(self.free);
        if lacking == 0 {
            *self = Shortage {
                free: self.free,
                ..Shortage::default()
            };
        }
        if lacking == 0 || (self.is_vain && now.since(self.since) < GIVEN_UP_FOR) {
            return 0;
        }
        let is_over = now.since(self.since) >= SHOWN_WITHIN;
        // Others may have taken a part of it before it was seen.
        if is_over && !self.is_vain && self.shown < self.judged / 4 {
            (self.is_vain, self.since) = (true, now);
            let (gone, free) = (self.gone, self.free);
            tracing::warn!(
                gone,
                free,
                "eviction did not free disk space, perhaps because of a snapshot; pausing free-space eviction for an hour"
            );
            return 0;
        }
        if is_over || self.shown >= self.gone {
            *self = Shortage {
                free: self.free,
                since: now,
                ..Shortage::default()
            };
        }
        let more = lacking.saturating_sub(self.gone - self.shown).min(evictable);
        self.gone += more;
        if now.since(self.since) < SHOWN_WITHIN / 2 {
            self.judged = self.gone;
        }
        more
    }

    /// Whether something went that does not show yet.
    pub(crate) fn is_awaited(&self) -> bool {
        self.shown < self.gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FREE_MIN: u64 = 1000;

    /// What goes in a round at `second` that finds `free` bytes, of any number.
    fn round(shortage: &mut Shortage, second: u64, free: u64) -> u64 {
        shortage.see(free);
        shortage.evict(MonoTime::default() + Duration::from_secs(100 + second), FREE_MIN, u64::MAX)
    }

    #[test]
    fn what_went_is_not_asked_for_again_before_it_shows() {
        let mut late = Shortage::default();
        let rounds = [
            (0, 900, 100),
            (1, 900, 0),
            (2, 880, 20),
            (30, 880, 0),
            (31, 1000, 0),
            (32, 990, 10),
        ];
        for (second, free, wanted) in rounds {
            assert_eq!(round(&mut late, second, free), wanted, "second {second}");
        }
    }

    #[test]
    fn a_disk_that_gives_nothing_back_is_given_up() {
        let mut held = Shortage::default();
        assert_eq!(round(&mut held, 0, 900), 100);
        for second in [59, 60, 61, 600] {
            assert_eq!(round(&mut held, second, 900), 0, "second {second}");
        }
        assert_eq!(round(&mut held, 601, 500), 0, "others fill it");
        assert_eq!(round(&mut held, 602, 1000), 0);
        assert_eq!(round(&mut held, 603, 900), 100, "it had enough meanwhile");
        assert_eq!(round(&mut held, 663, 900), 0);
        assert_eq!(
            round(&mut held, 4_300, 950),
            50,
            "who gave it up for good would take nothing any more"
        );
    }

    /// btrfs tells every half minute.
    #[test]
    fn what_went_just_now_is_not_missed() {
        let mut late = Shortage::default();
        assert_eq!(round(&mut late, 0, 999), 1);
        assert_eq!(round(&mut late, 59, 600), 399);
        assert_eq!(round(&mut late, 60, 600), 400, "once more at worst");
        assert_eq!(round(&mut late, 89, 1000), 0);
        assert_eq!(round(&mut late, 90, 999), 1);
    }

    #[test]
    fn who_fills_a_disk_for_long_is_made_way_for() {
        let mut prompt = Shortage::default();
        for second in 0..200 {
            assert_eq!(round(&mut prompt, second, 980), 20, "second {second}");
            prompt.see(1000);
        }
    }
}
