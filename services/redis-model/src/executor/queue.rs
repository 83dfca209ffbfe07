//! Decides which jobs run next. It reads no clock: the caller passes the time.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;

use super::batch::{CONFLICT_TIMEOUT, Report};
use super::waiters::Waiters;
use super::{Access, Job, POLL_INTERVAL};
use crate::Error;
use crate::layout::Stamp;

/// A batch takes no further job when it has this many keys or bytes. The client sends as much in one request, and a transaction
/// in one request can commit in one phase.
pub(super) const BATCH_KEYS_MAX: usize = 512;
pub(super) const BATCH_BYTES_MAX: usize = 512 << 10;
/// Few large batches cost less than many small ones, so only this many run at once. A batch stops counting when it is slow, so
/// that a long script or an unavailable region does not hold up other keys.
const RUNNING_MAX: usize = 2;
const SLOW: Duration = Duration::from_millis(10);
/// After a conflict on a key, batches that write it begin by locking for this long.
const CONTENDED_FOR: Duration = Duration::from_secs(1);

pub(super) struct Queue {
    pub waiters: Waiters,
    pub is_closed: bool,
    /// True while a thread waits for [`Queue::delay`] to pass.
    pub has_timer: bool,
    pub poll_interval: Duration,
    pending: VecDeque<Job>,
    /// The keys of the running batches.
    busy: HashSet<Bytes>,
    /// The start of each running batch, in ascending order.
    running: Vec<MonoTime>,
    /// The keys that recently had a conflict, each with the time at which that is forgotten.
    contended: HashMap<Bytes, MonoTime>,
    /// The last failure to reach the cluster.
    outage: Option<(MonoTime, Error)>,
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
    heads: Vec<Bytes>,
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
            busy: HashSet::new(),
            running: Vec::new(),
            contended: HashMap::new(),
            outage: None,
            timeout,
        }
    }

    /// Adds a job, and returns true if an idle thread should look at the queue.
    pub fn push(&mut self, job: Job) -> bool {
        let is_free = !job.exclusive_heads().any(|head| self.busy.contains(head));
        self.pending.push_back(job);
        is_free && (!self.has_timer || self.running.len() < RUNNING_MAX)
    }

    /// Returns how long the pending jobs must wait because enough batches are running.
    pub fn delay(&self, now: MonoTime) -> Option<Duration> {
        let started_at = self.running[self.running.len().checked_sub(RUNNING_MAX)?];
        let delay = (started_at + SLOW).since(now);
        (!delay.is_zero() && !self.pending.is_empty() && !self.is_closed).then_some(delay)
    }

    /// Takes the jobs that can run now. A job never overtakes an earlier one that has one of its keys.
    pub fn take(&mut self, now: MonoTime) -> Option<Batch> {
        let (mut jobs, mut overdue, mut left) = (Vec::new(), Vec::new(), VecDeque::new());
        let (mut reserved, mut keys, mut bytes) = (HashSet::new(), 0, 0);
        while keys < BATCH_KEYS_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(job) = self.pending.pop_front()
        {
            if self.is_overdue(&job, now) {
                overdue.push(job);
            } else if job
                .exclusive_heads()
                .any(|head| self.busy.contains(head) || reserved.contains(head))
            {
                reserved.extend(job.exclusive_heads().filter(|head| !self.busy.contains(*head)).cloned());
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
        if jobs.is_empty() && overdue.is_empty() {
            return None;
        }
        let heads = jobs.iter().flat_map(Job::exclusive_heads);
        let heads = heads.filter(|head| self.busy.insert((*head).clone())).cloned().collect();
        self.running.push(now);
        self.contended.retain(|_, until| *until > now);
        let mut written = jobs
            .iter()
            .flat_map(|job| &job.keys)
            .filter(|key| key.access == Access::Write);
        let recent_outage = self.outage.as_ref().filter(|(at, _)| now.since(*at) < self.timeout);
        Some(Batch {
            is_contended: !self.contended.is_empty() && written.any(|key| self.contended.contains_key(&key.head)),
            jobs,
            overdue,
            overdue_error: recent_outage.map_or(Error::Contended, |(_, error)| error.clone()),
            left_runnable,
            heads,
            started_at: now,
        })
    }

    /// Ends a batch: frees its keys, parks its blocked jobs, and wakes those that wait for its writes.
    pub fn release(&mut self, batch: Batch, report: Report, now: MonoTime) {
        for head in &batch.heads {
            self.busy.remove(head);
        }
        let at = self.running.iter().position(|started_at| *started_at == batch.started_at);
        self.running.remove(at.expect("the batch is running"));
        self.contended
            .extend(report.conflicts.into_iter().map(|head| (head, now + CONTENDED_FOR)));
        if let Some(error) = report.outage {
            self.outage = Some((now, error));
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
        self.wake(&report.stamps, now);
    }

    /// Queues the parked jobs that last saw other stamps, ahead of the rest and in their order of arrival. Returns true if there
    /// are any.
    pub fn wake(&mut self, stamps: &BTreeMap<Bytes, Option<Stamp>>, now: MonoTime) -> bool {
        let woken = self.waiters.take_changed(stamps);
        let is_any = !woken.is_empty();
        for mut job in woken.into_iter().rev() {
            job.queued_at = now;
            self.pending.push_front(job);
        }
        is_any
    }

    /// A job can wait long behind conflicts and scripts. It fails sooner if the batches before it could not reach the cluster.
    fn is_overdue(&self, job: &Job, now: MonoTime) -> bool {
        let saw_outage = self.outage.as_ref().is_some_and(|(at, _)| *at > job.queued_at);
        let limit = if saw_outage {
            self.timeout
        } else {
            self.timeout + CONFLICT_TIMEOUT
        };
        !job.has_parked && now.since(job.queued_at) > limit
    }
}
