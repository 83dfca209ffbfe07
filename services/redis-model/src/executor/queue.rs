//! Decides which jobs run next. It reads no clock: the caller passes the time.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;

use super::batch::{CONFLICT_TIMEOUT, Report};
use super::hot_key::{HotKey, Regrouping};
use super::waiters::{Stamps, Waiters};
use super::{Access, Job, POLL_INTERVAL};
use crate::{Error, invariants};

/// A batch takes no further job when it has this many keys or bytes. The client sends as much in one request, and a transaction
/// in one request can commit in one phase.
pub(super) const BATCH_KEYS_MAX: usize = 512;
pub(super) const BATCH_BYTES_MAX: usize = 512 << 10;
/// Few large batches cost less than many small ones, so a small one starts only while fewer than this many run. A batch stops
/// counting when it is slow, so that a long script or an unavailable region does not hold up other keys.
const RUNNING_MAX: usize = 2;
const SLOW: Duration = Duration::from_millis(10);
/// A batch with this many keys is not small: its fixed costs no longer matter.
const LARGE_KEYS: usize = 128;
/// A job that has waited this long for a busy key reserves its other keys, so that later jobs cannot starve it. Reserving them at
/// once would chain long pipelines together, and leave few that can run.
const RESERVE_AFTER: Duration = Duration::from_millis(20);
/// After a conflict on a key, batches that write it begin by locking for this long.
const CONTENDED_FOR: Duration = Duration::from_secs(1);

/// The hashes of some keys. Two keys with the same hash only wait for each other.
type KeySet = HashSet<u64, BuildHasherDefault<Unchanged>>;

/// A hasher for numbers that are hashes already.
#[derive(Default)]
struct Unchanged(u64);

impl Hasher for Unchanged {
    fn write(&mut self, _bytes: &[u8]) {
        unreachable!("only numbers are hashed");
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

pub(super) struct Queue {
    pub waiters: Waiters,
    pub is_closed: bool,
    /// True while a thread waits for [`Queue::delay`] to pass.
    pub has_timer: bool,
    pub poll_interval: Duration,
    pending: VecDeque<Job>,
    /// The number of keys of the pending jobs that found none of them busy when they were last examined.
    free_keys: usize,
    /// The keys of the running batches.
    busy: KeySet,
    /// The start of each running batch, in ascending order, and the number of its keys.
    running: Vec<(MonoTime, usize)>,
    regrouping: Regrouping,
    /// The keys that recently had a conflict, each with the time at which that is forgotten.
    contended: HashMap<Bytes, MonoTime>,
    /// The last failure to reach the cluster.
    outage: Option<(MonoTime, Error)>,
    /// The keys of the batch that had this failure.
    unreached: KeySet,
    timeout: Duration,
}

pub(super) struct Batch {
    pub jobs: Vec<Job>,
    /// Jobs that have waited too long, and must fail with `overdue_error`.
    pub overdue: Vec<Job>,
    pub overdue_error: Error,
    pub is_contended: bool,
    /// True if the batch was full, so another thread can take more.
    pub left_runnable: bool,
    hashes: Vec<u64>,
    hot_key: Option<HotKey>,
    started_at: MonoTime,
}

impl Queue {
    pub fn new(timeout: Duration) -> Queue {
        Queue {
            waiters: Waiters::default(),
            is_closed: false,
            has_timer: false,
            poll_interval: *POLL_INTERVAL.end(),
            pending: VecDeque::new(),
            free_keys: 0,
            busy: KeySet::default(),
            running: Vec::new(),
            regrouping: Regrouping::default(),
            contended: HashMap::new(),
            outage: None,
            unreached: KeySet::default(),
            timeout,
        }
    }

    /// Adds a job, and returns true if an idle thread should look at the queue.
    pub fn push(&mut self, job: Job) -> bool {
        let is_free = !job.exclusive.iter().any(|hash| self.busy.contains(hash));
        if is_free {
            self.free_keys += job.keys.len();
        }
        self.regrouping.on_arrival(&job);
        self.pending.push_back(job);
        let may_start = self.running.len() < RUNNING_MAX && self.regrouping.deadline().is_none();
        is_free && (!self.has_timer || may_start || self.free_keys >= LARGE_KEYS)
    }

    /// Returns how long the pending jobs must wait because they are few, and enough batches are running or more jobs are due.
    pub fn delay(&self, now: MonoTime) -> Option<Duration> {
        let oldest = self.running.len().checked_sub(RUNNING_MAX);
        let slow_at = oldest.map(|at| self.running[at].0 + SLOW);
        let delay = slow_at.max(self.regrouping.deadline())?.since(now);
        (!delay.is_zero() && !self.pending.is_empty() && self.free_keys < LARGE_KEYS && !self.is_closed).then_some(delay)
    }

    /// Takes the jobs that can run now. None overtakes a job that has one of its keys and is blocking or has waited long.
    pub fn take(&mut self, now: MonoTime) -> Option<Batch> {
        let (mut jobs, mut overdue, mut left) = (Vec::new(), Vec::new(), VecDeque::new());
        let (mut reserved, mut keys, mut bytes) = (KeySet::default(), 0, 0);
        while keys < BATCH_KEYS_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(job) = self.pending.pop_front()
        {
            if self.is_overdue(&job, now) {
                overdue.push(job);
            } else if job
                .exclusive
                .iter()
                .any(|hash| self.busy.contains(hash) || reserved.contains(hash))
            {
                if job.is_withdrawn.is_some() || now.since(job.queued_at) >= RESERVE_AFTER {
                    reserved.extend(&job.exclusive);
                }
                left.push_back(job);
            } else if job.is_solitary {
                if jobs.is_empty() {
                    jobs.push(job);
                } else {
                    self.pending.push_front(job);
                }
                break;
            } else {
                (keys, bytes) = (keys + job.keys.len().max(1), bytes + job.bytes);
                jobs.push(job);
            }
        }
        let left_runnable = !self.pending.is_empty();
        left.append(&mut self.pending);
        self.pending = left;
        let hashes = jobs.iter().flat_map(|job| &job.exclusive);
        let (hashes, repeated): (Vec<u64>, Vec<u64>) = hashes.copied().partition(|hash| self.busy.insert(*hash));
        // After a full batch, the count includes jobs that a reservation holds back. The next call corrects it.
        self.free_keys = if left_runnable { self.count_free_keys() } else { 0 };
        if jobs.is_empty() && overdue.is_empty() {
            return None;
        }
        self.running.push((now, hashes.len()));
        self.regrouping.on_start(now);
        self.check_invariants();
        self.contended.retain(|_, until| *until > now);
        let mut written = jobs
            .iter()
            .flat_map(|job| &job.keys)
            .filter(|key| key.access == Access::Write);
        let recent_outage = self.outage.as_ref().filter(|(at, _)| now.since(*at) < self.timeout);
        Some(Batch {
            is_contended: !self.contended.is_empty() && written.any(|key| self.contended.contains_key(&key.head)),
            hot_key: HotKey::of(repeated, jobs.len()).filter(|_| keys < LARGE_KEYS),
            jobs,
            overdue,
            overdue_error: recent_outage.map_or(Error::Contended, |(_, error)| error.clone()),
            left_runnable,
            hashes,
            started_at: now,
        })
    }

    /// Ends a batch: frees its keys, parks its blocked jobs, and wakes those that wait for its writes.
    pub fn release(&mut self, batch: Batch, report: Report, now: MonoTime) {
        for hash in &batch.hashes {
            self.busy.remove(hash);
        }
        let at = self
            .running
            .iter()
            .position(|running| *running == (batch.started_at, batch.hashes.len()));
        self.running.remove(at.expect("the batch is running"));
        self.check_invariants();
        // A blocked client does not come back.
        if let (Some(key), Some(committed_at), true) = (batch.hot_key, report.committed_at, report.blocked.is_empty()) {
            self.regrouping.on_commit(key, committed_at.since(batch.started_at), now);
            let returned = self.pending.iter().filter(|job| job.queued_at >= committed_at);
            returned.for_each(|job| self.regrouping.on_arrival(job));
        }
        self.contended
            .extend(report.conflicts.into_iter().map(|head| (head, now + CONTENDED_FOR)));
        if let Some(error) = report.outage {
            self.outage = Some((now, error));
            self.unreached = batch.hashes.iter().copied().collect();
        }
        for (mut job, stamps) in report.blocked {
            job.work.on_parked();
            if job.is_withdrawn.as_ref().is_none_or(|flag| flag.load(Ordering::SeqCst)) {
                job.work.finish(Ok(()));
            } else {
                job.has_parked = true;
                self.waiters.insert(job, stamps);
            }
        }
        if self.waiters.len() > 0 {
            self.wake(&report.stamps.into_iter().collect(), now);
        }
        self.free_keys = self.count_free_keys();
    }

    /// Queues the parked jobs that last saw other stamps, ahead of the rest and in their order of arrival. Returns true if there
    /// are any.
    pub fn wake(&mut self, stamps: &Stamps, now: MonoTime) -> bool {
        let woken = self.waiters.take_changed(stamps);
        let is_any = !woken.is_empty();
        for mut job in woken.into_iter().rev() {
            job.queued_at = now;
            self.pending.push_front(job);
        }
        is_any
    }

    fn check_invariants(&self) {
        invariants::check_busy_keys(self.busy.len(), self.running.iter().map(|(_, keys)| *keys));
    }

    /// Counts the keys of the pending jobs that have no busy key, but stops when they make a large batch.
    fn count_free_keys(&self) -> usize {
        let mut keys = 0;
        for job in &self.pending {
            if !job.exclusive.iter().any(|hash| self.busy.contains(hash)) {
                keys += job.keys.len();
            }
            if keys >= LARGE_KEYS {
                break;
            }
        }
        keys
    }

    /// A job can wait long behind conflicts and scripts. It fails sooner if the batches before it could not reach the cluster.
    /// Behind such a batch with one of its keys, it would probably take a whole timeout too, so it must have waited only briefly.
    fn is_overdue(&self, job: &Job, now: MonoTime) -> bool {
        let saw_outage = self.outage.as_ref().is_some_and(|(at, _)| *at > job.queued_at);
        let limit = if !saw_outage {
            self.timeout + CONFLICT_TIMEOUT
        } else if job.exclusive.iter().any(|hash| self.unreached.contains(hash)) {
            self.timeout / 10
        } else {
            self.timeout
        };
        !job.has_parked && now.since(job.queued_at) > limit
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Executor, JobKey, Progress, Work};
    use super::*;
    use crate::context::{Abort, Context};

    struct Idle;

    impl Work for Idle {
        fn run(&mut self, _cx: &mut Context<'_>) -> Result<Progress, Abort> {
            Ok(Progress::Done)
        }

        fn finish(self: Box<Self>, _outcome: Result<(), Error>) {}
    }

    const START: MonoTime = MonoTime(0);

    fn job(executor: &Executor, keys: impl IntoIterator<Item = usize>) -> Job {
        let key = |n: usize| JobKey {
            head: n.to_string().into(),
            name: Bytes::new(),
            access: Access::Write,
        };
        Job {
            queued_at: START,
            ..executor.job(Box::new(Idle), keys.into_iter().map(key).collect(), 0)
        }
    }

    #[test]
    fn a_job_is_overtaken_only_until_it_has_waited_long_and_never_if_it_blocks() {
        for (waited, is_blocking, is_overtaken) in [
            (Duration::ZERO, false, true),
            (RESERVE_AFTER, false, false),
            (Duration::ZERO, true, false),
        ] {
            let executor = Executor::new(Duration::from_secs(1));
            let mut queue = executor.queue.lock();
            queue.push(job(&executor, [1]));
            assert!(queue.take(START).is_some());
            queue.push(Job {
                is_withdrawn: is_blocking.then(Default::default),
                ..job(&executor, [1, 2])
            });
            queue.push(job(&executor, [2]));
            assert_eq!(queue.take(START + waited).is_some(), is_overtaken);
        }
    }

    #[test]
    fn a_job_that_waited_for_a_key_through_an_outage_does_not_wait_through_another() {
        const TIMEOUT: Duration = Duration::from_secs(4);
        let executor = Executor::new(TIMEOUT);
        let mut queue = executor.queue.lock();
        let push = |queue: &mut Queue, key: usize, queued_at: MonoTime| {
            queue.push(Job {
                queued_at,
                ..job(&executor, [key])
            })
        };
        push(&mut queue, 1, START);
        let failing = queue.take(START).expect("the key is free");
        let (behind, end) = (START + TIMEOUT / 4, START + TIMEOUT);
        push(&mut queue, 1, behind);
        push(&mut queue, 2, behind);
        let recent = end - TIMEOUT / 20;
        push(&mut queue, 1, recent);
        let report = Report {
            outage: Some(Error::Unavailable("timed out".into())),
            ..Report::default()
        };
        queue.release(failing, report, end);
        let next = queue.take(end).expect("the keys are free");
        let times = |jobs: &[Job]| Vec::from_iter(jobs.iter().map(|job| job.queued_at));
        assert_eq!(
            (times(&next.overdue), times(&next.jobs)),
            (vec![behind], vec![behind, recent])
        );
        assert!(matches!(next.overdue_error, Error::Unavailable(_)));
    }

    #[test]
    fn only_a_large_batch_starts_while_enough_are_running() {
        let executor = Executor::new(Duration::from_secs(1));
        let mut queue = executor.queue.lock();
        for key in 0..RUNNING_MAX {
            queue.push(job(&executor, [key]));
            assert!(queue.take(START).is_some());
        }
        queue.push(job(&executor, 0..LARGE_KEYS));
        queue.push(job(&executor, 1001..1000 + LARGE_KEYS));
        assert_eq!(queue.delay(START), Some(SLOW));
        assert!(queue.push(job(&executor, [1000])));
        assert_eq!(queue.delay(START), None);
        assert_eq!(queue.take(START).expect("two jobs are free").jobs.len(), 2);
        assert_eq!(queue.delay(START), Some(SLOW));
    }

    #[test]
    fn the_clients_of_a_hot_key_share_a_batch_unless_they_are_late() {
        const COMMIT: Duration = Duration::from_millis(2);
        let executor = Executor::new(Duration::from_secs(1));
        let mut queue = executor.queue.lock();
        let arrive = |queue: &mut Queue, count: usize, queued_at: MonoTime| {
            for _ in 0..count {
                queue.push(Job {
                    queued_at,
                    ..job(&executor, [1])
                });
            }
        };
        // Runs a batch, during which three more jobs arrive. Returns its size and its end.
        let run = |queue: &mut Queue, start: MonoTime| {
            let batch = queue.take(start).expect("the key is free");
            let (size, end) = (batch.jobs.len(), start + COMMIT);
            arrive(queue, 3, start);
            let report = Report {
                committed_at: Some(end),
                ..Report::default()
            };
            queue.release(batch, report, end);
            (size, end)
        };
        arrive(&mut queue, 5, START);
        let (_, end) = run(&mut queue, START);
        arrive(&mut queue, 4, end);
        assert_eq!(queue.delay(end), Some(COMMIT));
        arrive(&mut queue, 1, end);
        assert_eq!(queue.delay(end), None);
        let (size, end) = run(&mut queue, end);
        assert_eq!((size, queue.delay(end), queue.delay(end + COMMIT)), (8, Some(COMMIT), None));

        // Only two of the eight have come back, so the batch after the next does not wait.
        arrive(&mut queue, 2, end);
        let (size, end) = run(&mut queue, end + COMMIT);
        assert_eq!((size, queue.delay(end)), (5, None));
    }
}
