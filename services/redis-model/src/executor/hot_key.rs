//! Lets all clients of a hot key share one commit. It reads no clock: the caller passes the time.
//!
//! **Problem.** The clients that a batch has answered return just after the next batch has taken their key. The clients therefore
//! form two groups that take turns, and each command waits for two commits.
//!
//! **Rule.** If most jobs of a small batch had one key, the next batch waits until as many jobs with that key have arrived again.
//! It waits no longer than the batch took. A wait in vain pauses the rule for a growing time, because the clients are far away or
//! have other work.

use std::ops::RangeInclusive;
use std::time::Duration;

use base::MonoTime;

use super::Job;

/// A key is hot if at least this many jobs of a batch have it.
const JOBS_MIN: usize = 4;
const WAIT_MAX: Duration = Duration::from_millis(5);
/// The pause after a wait in vain. Each such wait multiplies it by four, and each successful one halves it.
const PAUSE: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(1);

/// A key that most jobs of a batch have.
#[derive(Clone, Copy)]
pub(super) struct HotKey {
    hash: u64,
    jobs: usize,
}

/// The wait for the clients of the last [`HotKey`].
#[derive(Default)]
pub(super) struct Regrouping {
    /// The key with the number of jobs that are still missing, and the deadline.
    awaited: Option<(HotKey, MonoTime)>,
    pause: Duration,
    paused_until: MonoTime,
}

impl HotKey {
    /// Finds the hot key of a batch of `jobs`. `repeated` has the hash of a key once for each job after the first that has it.
    pub fn of(mut repeated: Vec<u64>, jobs: usize) -> Option<HotKey> {
        repeated.sort_unstable();
        let run = repeated.chunk_by(|a, b| a == b).max_by_key(|run| run.len())?;
        let key = HotKey {
            hash: run[0],
            jobs: run.len() + 1,
        };
        (key.jobs >= JOBS_MIN && key.jobs > jobs / 2).then_some(key)
    }
}

impl Regrouping {
    /// Returns the time before which no small batch should start.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.awaited.map(|(_, deadline)| deadline)
    }

    /// Starts to wait after a batch that took the time `took`. The caller must pass on the jobs that have arrived since.
    pub fn on_commit(&mut self, key: HotKey, took: Duration, now: MonoTime) {
        if now >= self.paused_until {
            self.awaited = Some((key, now + took.min(WAIT_MAX)));
        }
    }

    pub fn on_arrival(&mut self, job: &Job) {
        let Some((key, deadline)) = &mut self.awaited else { return };
        key.jobs -= usize::from(job.queued_at < *deadline && job.exclusive.contains(&key.hash));
        if key.jobs == 0 {
            (self.awaited, self.pause) = (None, self.pause / 2);
        }
    }

    /// Ends the wait, because a batch starts.
    pub fn on_start(&mut self, now: MonoTime) {
        if let Some((_, deadline)) = self.awaited.take().filter(|(_, deadline)| now >= *deadline) {
            self.pause = (4 * self.pause).clamp(*PAUSE.start(), *PAUSE.end());
            self.paused_until = deadline + self.pause;
        }
    }
}
