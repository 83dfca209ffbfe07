//! The file system of a store: its free space, how much to evict to maintain a minimum, and creating files.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use base::MonoTime;

use crate::private::{DIR_MODE, FILE_MODE};

/// Deleted bytes appear as free space within this time, if at all. btrfs updates the figure every 30 seconds.
const FREED_WITHIN: Duration = Duration::from_secs(60);
/// How long eviction pauses after it freed no space. It then tries again, because a snapshot may have been deleted.
const PAUSE: Duration = Duration::from_secs(60 * 60);
/// The bytes that a trial eviction deletes.
const TRIAL: u64 = 1 << 20;
/// The time between the first two trial evictions. It doubles up to [`PAUSE`].
const TRIAL_BACKOFF_MIN: Duration = Duration::from_millis(100);

/// The size and free space of a file system, in bytes.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) size: u64,
    /// The space that is available to this process.
    pub(crate) free: u64,
    /// The number of files that can be created. `None` if the file system has no such limit.
    pub(crate) inodes_free: Option<u64>,
}

impl Disk {
    /// Measures the file system of `dir`. Returns `None` if `statvfs` fails.
    pub(crate) fn of(dir: &Path) -> Option<Disk> {
        let stat = rustix::fs::statvfs(dir).ok()?;
        Some(Disk {
            size: stat.f_blocks * stat.f_frsize,
            free: stat.f_bavail * stat.f_frsize,
            inodes_free: (stat.f_files > 0).then_some(stat.f_favail),
        })
    }
}

/// Tracks how much was evicted for a shortage of disk space.
///
/// Deleted bytes can appear as free space late, or never if a snapshot holds them. Evicting until the free space recovers would
/// then empty the store. Evicted bytes therefore count as free until they appear, and eviction pauses if they do not. If 100
/// bytes are missing and 100 were evicted, the next round evicts nothing even if the disk still reports the same.
///
/// Another program that takes the freed space looks the same as a snapshot. So while uploads are blocked, small trial evictions
/// with exponential backoff test whether deleting frees space again.
#[derive(Default)]
pub(crate) struct Shortage {
    free: u64,
    /// The sum of the store's own writes when `free` was measured.
    written: u64,
    /// The bytes evicted since `since`, and the growth of the free space in that time.
    evicted: u64,
    freed: u64,
    /// The part of `evicted` that has had at least half of [`FREED_WITHIN`] to appear.
    due: u64,
    since: MonoTime,
    /// Eviction freed no space. It pauses for [`PAUSE`], or until the disk has enough space again.
    is_paused: bool,
    /// During a trial eviction, the bytes that must still appear for it to succeed.
    trial_left: Option<u64>,
    trial_at: MonoTime,
    trial_backoff: Duration,
}

impl Shortage {
    /// Records the current free space. `written` is the sum of the store's own writes, which hide the space that was freed.
    pub(crate) fn observe(&mut self, free: u64, written: u64) {
        let freed = (free + written).saturating_sub(self.free + self.written);
        self.freed += freed;
        self.trial_left = self.trial_left.map(|left| left.saturating_sub(freed));
        (self.free, self.written) = (free, written);
    }

    fn reset(&mut self, now: MonoTime) {
        *self = Shortage {
            free: self.free,
            written: self.written,
            since: now,
            ..Shortage::default()
        };
    }

    /// Returns how many of the `evictable` bytes to evict now, so that `free_min` bytes are free once all evictions appear.
    pub(crate) fn evict(&mut self, now: MonoTime, free_min: u64, evictable: u64) -> u64 {
        let missing = free_min.saturating_sub(self.free);
        if missing == 0 {
            self.reset(now);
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
            self.reset(now);
        }
        let more = missing.saturating_sub(self.evicted - self.freed).min(evictable);
        self.evicted += more;
        if now.since(self.since) < FREED_WITHIN / 2 {
            self.due = self.evicted;
        }
        more
    }

    /// Returns the bytes to evict in a trial, or zero if none is due. Call it if uploads are blocked and [`Shortage::evict`]
    /// returned zero.
    pub(crate) fn begin_trial(&mut self, now: MonoTime, free_min: u64, evictable: u64) -> u64 {
        if self.free >= free_min || evictable == 0 || now < self.trial_at {
            return 0;
        }
        self.trial_backoff = (self.trial_backoff * 2).clamp(TRIAL_BACKOFF_MIN, PAUSE);
        self.trial_at = now + self.trial_backoff;
        let bytes = TRIAL.min(evictable);
        self.trial_left = Some(bytes.div_ceil(2));
        bytes
    }

    /// Ends a trial, if one is running. If its bytes have appeared, earlier evictions are no longer awaited and the pause ends.
    pub(crate) fn end_trial(&mut self, now: MonoTime) {
        if self.trial_left.take() == Some(0) {
            self.reset(now);
        }
    }

    /// Returns true if evicted bytes have not appeared as free space yet.
    pub(crate) fn is_awaited(&self) -> bool {
        self.trial_left.map_or(self.freed < self.evicted, |left| left > 0)
    }
}

/// Creates a file that only its owner can read and write. Its directory is created again if it was deleted.
pub(crate) fn create_new(path: &Path) -> io::Result<File> {
    let create = || {
        File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(FILE_MODE)
            .open(path)
    };
    match create() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            match DirBuilder::new()
                .mode(DIR_MODE)
                .create(path.parent().expect("every file of a store is in a directory"))
            {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
                _ => create(),
            }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FREE_MIN: u64 = 1000;

    /// Returns the bytes to evict in a round at `second` that measures `free` bytes.
    fn round(shortage: &mut Shortage, second: u64, free: u64) -> u64 {
        shortage.observe(free, 0);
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
            prompt.observe(1000, 0);
        }
    }

    #[test]
    fn own_writes_do_not_hide_freed_space() {
        let mut busy = Shortage::default();
        assert_eq!(round(&mut busy, 0, 900), 100);
        busy.observe(900, 100);
        assert!(!busy.is_awaited());
    }

    #[test]
    fn trials_back_off_and_a_successful_one_ends_the_pause() {
        let at = |second| MonoTime::default() + Duration::from_secs(100 + second);
        let mut held = Shortage::default();
        assert_eq!((round(&mut held, 0, 0), round(&mut held, 60, 0)), (FREE_MIN, 0));
        let mut trials = 0;
        for second in 61..1000 {
            trials += u32::from(held.begin_trial(at(second), FREE_MIN, u64::MAX) > 0);
            held.end_trial(at(second));
            assert_eq!(round(&mut held, second, 0), 0);
        }
        assert!((10..=14).contains(&trials), "{trials} trials");
        assert_eq!(held.begin_trial(at(2000), FREE_MIN, 400), 400);
        held.observe(400, 0);
        held.end_trial(at(2000));
        assert_eq!(round(&mut held, 2001, 400), 600);
    }
}
