//! [`Task`]: the state of one command in flight.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::stage::Stage;
use base::{MonoTime, Ts};
use engine::kv::{self, SnapshotRef};

use super::admission::{Growth, Ticket};
use super::group::Group;
use super::lock_wait::LockWait;
use super::one_step::OneStep;
use super::{CommandDetails, MemoryLockSnapshot, Reply, TermAndEpoch};
use crate::action::Released;
use crate::command::{Command, Output, Wait};
use crate::concurrency::Guard;
use crate::error::{ConflictReason, Error, Result, WaitFor};
use crate::key::Key;
use crate::lock::Lock;

/// The initial backoff after a snapshot or write is rejected as busy. It doubles with each attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(2);

/// The stage that a command is in.
pub enum State {
    /// Waits for admission, at most until the given time.
    Queued { until: MonoTime, ticket: Ticket },
    /// Waits for latches.
    Latching,
    /// Waits for a snapshot.
    Snapshot,
    /// Has a snapshot, and waits until `max_ts` is synchronized with the TSO.
    Syncing(SnapshotRef),
    /// Leads a group of atomic batches, or commits in one step. Has a snapshot, and waits for the commit timestamps.
    Stamping(SnapshotRef),
    /// Is an atomic batch in another task's group, which holds its latches.
    Following,
    /// Waits for its job.
    Running,
    /// Waits for its write.
    Writing(Box<Writing>),
    /// Was rejected as busy, and retries at the given time.
    Paused { until: MonoTime },
    /// Waits for another transaction's lock.
    Waiting,
    /// Holds the region until it is released.
    Holding,
}

/// The work that remains after a write has finished.
pub struct Writing {
    pub output: Result<Output>,
    /// The outputs of the group's other batches.
    pub followers: Vec<Result<Output>>,
    pub memory: Vec<(Key, Option<Lock>)>,
    pub released: Vec<Released>,
    /// The released keys whose first waiter was notified when the write began.
    pub notified: BTreeSet<Key>,
    /// The new locks on keys that have waiters.
    pub acquired: Vec<(Key, Lock)>,
    pub next: Option<Command>,
    /// Keeps the in-memory locks visible to readers until snapshots show the write.
    pub guard: Option<Guard>,
}

impl Writing {
    /// Returns true if the write has commit records.
    pub fn is_commit(&self) -> bool {
        matches!(&self.output, Ok(Output::Prewritten(done)) if done.one_phase_commit_ts.is_some())
            || self.released.iter().any(|released| released.commit_ts.is_some())
    }
}

pub struct Task {
    pub ctx: kv::Context,
    pub command: Arc<Command>,
    pub deadline: MonoTime,
    /// `None` after the response. The task can remain until its outstanding request completes.
    pub reply: Option<Reply>,
    /// The memory with which the command is admitted.
    pub bytes: u64,
    /// What its last job has needed in addition, until its write has ended.
    pub growth: Option<Box<Growth>>,
    /// Whether the task counts against the admission quota.
    pub admitted: bool,
    pub state: State,
    /// The term and range version of its last snapshot.
    pub term_epoch: TermAndEpoch,
    /// For a command that scans its region for locks: the in-memory locks from before its snapshot.
    pub memory: MemoryLockSnapshot,
    /// The next backoff and the time at which retries stop. Set after the first busy rejection.
    pub backoff: Option<(Duration, MonoTime)>,
    pub lock_wait: Option<LockWait>,
    /// Set while an atomic batch holds its latches.
    pub group: Option<Box<Group>>,
    pub one_step: Option<Box<OneStep>>,
    /// The task is an atomic batch whose group has failed, and neither leads others nor follows.
    pub runs_alone: bool,
    /// The time of its entry in the scheduler's `timers`.
    pub timer: Option<MonoTime>,
    pub submitted: MonoTime,
    /// When `state` began.
    pub since: MonoTime,
    /// The stage that `state` counts as, or `None` while the job runs, and the time up to which `details` includes it.
    stage: (Option<Stage>, MonoTime),
    pub details: CommandDetails,
}

impl Task {
    pub fn new(now: MonoTime, ctx: kv::Context, command: Arc<Command>, bytes: u64, deadline: MonoTime, reply: Reply) -> Task {
        Task {
            ctx,
            bytes,
            growth: None,
            command,
            deadline,
            reply: Some(reply),
            admitted: false,
            state: State::Latching,
            term_epoch: TermAndEpoch::default(),
            memory: MemoryLockSnapshot::default(),
            backoff: None,
            lock_wait: None,
            group: None,
            one_step: None,
            runs_alone: false,
            timer: None,
            stage: (Some(Stage::Latch), now),
            details: CommandDetails::default(),
            submitted: now,
            since: now,
        }
    }

    pub fn enter(&mut self, now: MonoTime, state: State) {
        assert_eq!(
            matches!(state, State::Waiting),
            self.lock_wait.as_ref().is_some_and(LockWait::is_queued),
            "a task must be in a key's queue exactly while it waits for a lock"
        );
        self.charge(now);
        self.stage.0 = match state {
            State::Queued { .. } | State::Paused { .. } => Some(Stage::Queue),
            State::Latching => Some(Stage::Latch),
            State::Snapshot => Some(Stage::Snapshot),
            State::Syncing(_) | State::Stamping(_) => Some(Stage::Tso),
            State::Running | State::Holding => None,
            State::Writing(_) | State::Following => Some(Stage::Replicate),
            State::Waiting => Some(Stage::LockWait),
        };
        self.growth.take_if(|_| !matches!(state, State::Writing(_)));
        (self.state, self.since) = (state, now);
    }

    /// Adds the time up to `now` to the current stage.
    pub fn charge(&mut self, now: MonoTime) {
        let time = now.since(std::mem::replace(&mut self.stage.1, now));
        match self.stage.0 {
            Some(stage) => self.details.waits.add(stage, time),
            None => self.details.process += time,
        }
    }

    /// Returns when the task's timer should fire.
    pub fn due(&self) -> Option<MonoTime> {
        let until = match &self.state {
            State::Queued { until, .. } | State::Paused { until } => *until,
            State::Waiting => self.lock_wait.as_ref().map_or(self.deadline, LockWait::due),
            _ => self.deadline,
        };
        // After its response, a task only waits for its outstanding request and needs no timer.
        self.reply.is_some().then(|| until.min(self.deadline))
    }

    /// Returns the end of the next backoff, or `None` if there is no time left for a retry.
    pub fn pause(&mut self, now: MonoTime, busy_wait: Duration) -> Option<MonoTime> {
        let (pause, limit) = self.backoff.unwrap_or((BACKOFF_MIN, now + busy_wait));
        self.backoff = Some((pause * 2, limit));
        let until = now + pause;
        (until <= limit.min(self.deadline) && self.reply.is_some()).then_some(until)
    }

    /// Returns true if the command is a prewrite that computes its `min_commit_ts` or `commit_ts` from `max_ts`.
    pub fn needs_max_ts(&self) -> bool {
        match &*self.command {
            Command::Prewrite(prewrite) => prewrite.may_commit(),
            _ => false,
        }
    }

    /// Returns how long the command may wait for locks in total, or `None` if it must not wait.
    pub fn lock_wait_max(&self, max: Duration) -> Option<Duration> {
        match &*self.command {
            Command::PessimisticLock(lock) => match lock.wait {
                Wait::No => None,
                Wait::Default => Some(max),
                Wait::Millis(millis) => Some(max.min(Duration::from_millis(millis))),
            },
            _ => None,
        }
    }

    /// Returns true if `lock` is a primary lock that had expired when this request took its `for_update_ts`.
    pub fn is_expired_primary(&self, key: &Key, lock: &Lock) -> bool {
        matches!(&*self.command, Command::PessimisticLock(request) if lock.is_expired(request.for_update_ts))
            && key.is_of(&lock.primary)
    }

    /// One edge for each holder of the lock that it waits for.
    pub fn wait_edges(&self) -> Vec<WaitFor> {
        let (Command::PessimisticLock(lock), Some(wait)) = (&*self.command, &self.lock_wait) else {
            return Vec::new();
        };
        // The store encoded the key, so a malformed one cannot have met a lock.
        let Ok(key) = wait.key().user() else { return Vec::new() };
        let edge = |holder| WaitFor {
            waiter: lock.start_ts,
            holder,
            // Clients use this hash to decide whether the deadlock involves only the current statement, which can be retried.
            key_hash: farmhash::fingerprint64(&key),
            key: key.clone(),
            resource_group_tag: lock.resource_group_tag.clone(),
        };
        wait.locked.lock.holders().map(edge).collect()
    }

    /// Returns true if it requests only shared locks.
    pub fn is_shared_lock(&self) -> bool {
        matches!(&*self.command, Command::PessimisticLock(lock) if lock.keys.iter().all(|key| key.is_shared))
    }

    /// Returns the error that ends the wait once the lock is released, or `None` if the request runs again instead.
    pub fn retry_error(&self, commit_ts: Option<Ts>) -> Option<Error> {
        let (Command::PessimisticLock(request), Some(wait)) = (&*self.command, &self.lock_wait) else {
            return None;
        };
        (wait.has_met_holder && !request.allow_conflict && !self.is_shared_lock()).then(|| Error::WriteConflict {
            start_ts: request.start_ts,
            conflict_start_ts: wait.locked.lock.start_ts,
            conflict_commit_ts: commit_ts.unwrap_or_default(),
            key: wait.key().clone(),
            primary: request.primary.clone(),
            reason: ConflictReason::PessimisticRetry,
        })
    }

    /// Returns true if its wait could close a cycle.
    pub fn may_deadlock(&self) -> bool {
        matches!(&*self.command, Command::PessimisticLock(lock) if !lock.is_first_lock)
    }

    pub fn start_ts(&self) -> Ts {
        match &*self.command {
            Command::PessimisticLock(lock) => lock.start_ts,
            _ => Ts(0),
        }
    }
}
