//! Lock waits: pessimistic lock requests that wait for another transaction's lock.
//!
//! # Problem
//!
//! Polling for a contended lock wastes requests and starves old transactions. So requests wait in the store. A waiter must not
//! block the holder's commit, and must not keep sleeping while its key is free.
//!
//! # Rule
//!
//! A waiter holds no latches and no admission quota. When a lock is released, the oldest waiter has the *turn*:
//!
//! - A waiter with fair locking (`allow_conflict`) runs again, ahead of new commands at the latch.
//! - Any other waiter gets `WriteConflict`, as in TiKV. Its client must retry with a new `for_update_ts`, and the next waiter
//!   pauses briefly to let it. So do new requests, which would otherwise take a hot key again and again while old ones starve.
//!   After a commit, the conflict is sent as soon as the write begins, so that the key is not idle during the client's retry.
//! - A request that has only paused for older ones runs again, because its `for_update_ts` is still valid. If it got a conflict too,
//!   clients that start a new transaction after each one would keep each other from a free key forever.
//! - A request for a shared lock always runs again, and all such requests do so once one has the lock.
//!
//! A waiter that has the turn but does not take the lock passes the turn on. A request does not wait for an expired lock, because
//! only its client can resolve that. [`WaitState`] lists the states of a waiter.
//!
//! # Why it is safe
//!
//! Waking grants nothing: the request runs its checks again under the latch. A request joins the queue before it releases the
//! latch, so it cannot miss a release. Passing the turn ensures that either the key is locked or a waiter is about to be woken. A
//! periodic recheck finds locks that were lost without a release, and a timeout or the deadlock detector ends all other waits.
//!
//! # Example
//!
//! ```text
//! 10 holds k; 20 and 30 (fair) wait
//! 10 commits               20 gets WriteConflict; 30 has the turn after a pause
//! 20 retries in time       20 takes k; 30 now waits for 20
//! 20 releases k            30 runs again and takes k
//! ```

use std::collections::{BTreeMap, BTreeSet};

use base::{MonoTime, Ts};
use engine::kv::Modify;

use super::lock_wait::{LockWait, WaitState};
use super::task::{State, Task};
use super::{Deadlock, Detect, Effects, Scheduler, TaskId, WAIT_RECHECK_INTERVAL};
use crate::action::Released;
use crate::command::Command;
use crate::error::{Error, WaitFor};
use crate::injected_bugs::{self, Bug};
use crate::key::Key;
use crate::lock::{Lock, Locked};
use crate::metrics;

impl Scheduler {
    /// Handles a command that met another transaction's lock. The command either waits or fails with that lock.
    pub(super) fn on_locked(&mut self, now: MonoTime, id: TaskId, mut locked: Box<Locked>, fx: &mut Effects) {
        let is_full = self.waits.store_len() >= self.config.lock_waiters_max;
        let lock_wait_max = self.config.lock_wait_max;
        let is_expired = self.should_report_expired(id, &locked);
        let task = self.task(id);
        let before = task.lock_wait.take();
        let until = match &before {
            _ if is_expired => None,
            Some(before) => Some(before.until),
            None if is_full => None,
            None => task.lock_wait_max(lock_wait_max).map(|max| now + max),
        };
        let acquired_at = match before.as_ref().filter(|before| *before.key() == locked.key) {
            Some(before) if before.locked.lock.start_ts == locked.lock.start_ts => before.acquired_at,
            Some(_) => Some(now),
            None => None,
        };
        let Some(until) = until.filter(|until| *until > now) else {
            task.lock_wait = before;
            // Clients do not resolve a lock that has just changed hands.
            locked.age = acquired_at.filter(|_| !is_expired).map(|acquired_at| now.since(acquired_at));
            return self.fail(now, id, Error::Locked(locked), fx);
        };
        if before.is_none() {
            metrics::LOCK_WAITS.inc();
        }
        let key = locked.key.clone();
        let passed = before
            .as_ref()
            .filter(|before| before.state == WaitState::HasTurn && *before.key() != key);
        let passed = passed.map(|before| before.key().clone());
        task.lock_wait = Some(LockWait {
            locked,
            acquired_at,
            has_met_holder: true,
            until,
            reported_edges: before.map(|before| before.reported_edges).unwrap_or_default(),
            state: WaitState::Queued {
                recheck_at: now + WAIT_RECHECK_INTERVAL,
            },
        });
        let start_ts = task.start_ts();
        self.waits.enter(key, start_ts, id);
        self.set_state(now, id, State::Waiting);
        self.report_wait_edges(id, fx);
        if let Some(key) = passed {
            self.pass_turn(now, &key, false, fx);
        }
        let task = self.task(id);
        let quota = std::mem::take(&mut task.admitted).then_some(task.bytes);
        self.release_resources(now, id, quota, fx);
    }

    /// Returns true if the client should resolve `locked` instead of waiting for it.
    ///
    /// Heartbeats extend only the primary lock, so the other locks of a live transaction expire too. Such a lock is reported once
    /// to each transaction. If it asks again, it has found the holder alive, and waits instead of polling.
    fn should_report_expired(&mut self, id: TaskId, locked: &Locked) -> bool {
        let task = &self.tasks[&id];
        if task.lock_wait_max(self.config.lock_wait_max).is_none() || injected_bugs::on(Bug::ExpiredLockAwaited) {
            return false;
        }
        let (key, lock) = (&locked.key, &locked.lock);
        let first_report = (task.start_ts(), lock.start_ts, key.fingerprint());
        let now = self.concurrency.max_ts().max(self.concurrency.max_ts_limit());
        task.is_expired_primary(key, lock) || (lock.is_expired(now) && self.reported_expired.raise(first_report, ()))
    }

    /// Returns true if an older transaction waits for an exclusive lock on `key`. New holders of a shared lock would starve it.
    pub(super) fn has_older_writer(&self, id: TaskId, key: &Key) -> bool {
        let start_ts = self.tasks[&id].start_ts();
        let waiters = self.waits.of(key).map(|waiter| &self.tasks[&waiter]);
        waiters
            .take_while(|waiter| waiter.start_ts() < start_ts)
            .any(|waiter| !waiter.is_shared_lock())
    }

    /// The lock on `key` was released, by a commit if `commit_ts` is set: the first waiter has the turn.
    pub(super) fn on_released(&mut self, now: MonoTime, key: &Key, commit_ts: Option<Ts>, fx: &mut Effects) {
        if let Some(first) = self.waits.first(key) {
            self.leave_queue(first);
            replace_wait_edges(self.task(first), Vec::new(), fx);
            self.give_turn(now, first, commit_ts, fx);
        }
    }

    /// Gives the turn to a waiter whose key is free. The waiter must have left its queue.
    fn give_turn(&mut self, now: MonoTime, id: TaskId, commit_ts: Option<Ts>, fx: &mut Effects) {
        let task = self.task(id);
        let Some(conflict) = task.retry_error(commit_ts) else {
            return self.wake(now, id, fx);
        };
        metrics::LOCK_WAIT.observe(now.since(task.since).as_secs_f64());
        self.lock_wait(id).take_turn();
        self.fail(now, id, conflict, fx);
    }

    /// Sends `WriteConflict` to the first waiters of keys whose commit is about to be written, and returns those keys. A client
    /// then gets its new timestamp while the write is replicated, and its retry waits at the latch.
    pub(super) fn notify_of_commits(&mut self, now: MonoTime, released: &[Released], fx: &mut Effects) -> BTreeSet<Key> {
        let mut notified = BTreeSet::new();
        for Released { key, commit_ts, .. } in released {
            if commit_ts.is_some()
                && let Some(first) = self.waits.first(key)
                && let Some(conflict) = self.tasks[&first].retry_error(*commit_ts)
            {
                metrics::LOCK_WAIT.observe(now.since(self.task(first).since).as_secs_f64());
                self.leave_queue(first);
                self.fail(now, first, conflict, fx);
                notified.insert(key.clone());
            }
        }
        notified
    }

    /// If the task is a new lock request that would overtake older waiters during their pause, returns the lock that they waited
    /// for. The request then joins their queue.
    pub(super) fn reserved_lock(&self, id: TaskId, changes: &[Modify], memory: &[(Key, Option<Lock>)]) -> Option<Box<Locked>> {
        if self.waits.is_empty() || (changes.is_empty() && memory.is_empty()) {
            return None;
        }
        let task = &self.tasks[&id];
        let may_wait = task.lock_wait_max(self.config.lock_wait_max)? > self.config.conflict_pause;
        if !may_wait || task.lock_wait.is_some() || self.waits.store_len() >= self.config.lock_waiters_max {
            return None;
        }
        task.command.keys().find_map(|key| {
            let first = &self.tasks[&self.waits.first(key)?];
            let wait = first.lock_wait.as_ref()?;
            let is_reserved = matches!(wait.state, WaitState::Delayed { .. }) && first.start_ts() < task.start_ts();
            // Never return a transaction's own lock to it for resolution.
            let is_own = wait.locked.lock.holders().any(|holder| holder == task.start_ts());
            (is_reserved && !is_own).then(|| wait.locked.clone())
        })
    }

    /// Queues a request behind the older waiters of a free key. `locked` is the result of [`Self::reserved_lock`].
    pub(super) fn on_reserved(&mut self, now: MonoTime, id: TaskId, locked: Box<Locked>, fx: &mut Effects) {
        self.on_locked(now, id, locked, fx);
        if let Some(wait) = self.tasks.get_mut(&id).and_then(|task| task.lock_wait.as_mut()) {
            wait.has_met_holder = false;
        }
    }

    /// Passes the turn to the next waiter, because the previous one did not take the lock.
    pub(super) fn pass_turn(&mut self, now: MonoTime, key: &Key, after_conflict: bool, fx: &mut Effects) {
        let Some(next) = self.waits.first(key).filter(|_| after_conflict) else {
            return self.on_released(now, key, None, fx);
        };
        let pause = self.config.conflict_pause;
        self.lock_wait(next).delay_turn(now + pause);
        self.update_timer(next);
    }

    /// Handles a lock that the task `by` has taken on `key`. The key's waiters now wait for that transaction.
    pub(super) fn on_acquired(&mut self, now: MonoTime, by: TaskId, key: &Key, lock: &Lock, fx: &mut Effects) {
        if let Some(wait) = self.task(by).lock_wait.as_mut().filter(|wait| wait.key() == key) {
            wait.end_turn();
        }
        let waiting: Vec<TaskId> = self.waits.of(key).collect();
        for id in waiting {
            let can_join = lock.is_shared && self.tasks[&id].is_shared_lock() && !self.has_older_writer(id, key);
            let task = self.task(id);
            let own = lock.holders().any(|holder| holder == task.start_ts());
            let is_expired = task.is_expired_primary(key, lock);
            let wait = self.lock_wait(id);
            wait.has_met_holder = true;
            let known = std::mem::replace(&mut wait.locked.lock, lock.clone());
            if known.start_ts != lock.start_ts {
                wait.acquired_at = Some(now);
            }
            // The holders are unchanged, as after a prewrite by the holder.
            let is_unchanged = known.primary == lock.primary && known.holders().eq(lock.holders());
            if is_unchanged && !is_expired && matches!(wait.state, WaitState::Queued { .. }) {
                continue;
            }
            // Recheck immediately if the waiter's own transaction holds the lock, or if the lock can be shared or has expired.
            let recheck_at = if own || can_join || is_expired {
                now
            } else {
                now + WAIT_RECHECK_INTERVAL
            };
            wait.state = WaitState::Queued { recheck_at };
            self.update_timer(id);
            self.report_wait_edges(id, fx);
        }
    }

    pub(super) fn on_deadlock(&mut self, now: MonoTime, deadlock: Deadlock, fx: &mut Effects) {
        let Deadlock {
            wait,
            deadlock_key_hash,
            deadlock_key,
            chain,
        } = deadlock;
        let key = Key::from_user(&wait.key);
        let is_deadlocked_edge =
            |reported_edges: &WaitFor| (reported_edges.waiter, reported_edges.holder) == (wait.waiter, wait.holder);
        let reported_edges = |id: &TaskId| self.tasks[id].lock_wait.iter().flat_map(|wait| &wait.reported_edges);
        let victims: Vec<TaskId> = self
            .waits
            .of(&key)
            .filter(|id| reported_edges(id).any(is_deadlocked_edge))
            .collect();
        // Dequeue all victims first. A victim that fails passes its turn on, which must not wake another victim.
        victims.iter().for_each(|id| self.leave_queue(*id));
        for id in victims {
            metrics::DEADLOCKS.inc();
            let error = Error::Deadlock {
                start_ts: wait.waiter,
                holder: wait.holder,
                key: key.clone(),
                deadlock_key_hash,
                deadlock_key: deadlock_key.clone(),
                chain: chain.clone(),
            };
            self.fail(now, id, error, fx);
        }
    }

    /// If `by` is a pessimistic rollback, fails its transaction's earlier requests that still wait for the same keys. They would
    /// otherwise take locks that the client has abandoned.
    pub(super) fn cancel_rolled_back_waiters(&mut self, now: MonoTime, by: TaskId, fx: &mut Effects) {
        let command = self.task(by).command.clone();
        let Command::PessimisticRollback {
            keys,
            start_ts,
            for_update_ts,
            ..
        } = &*command
        else {
            return;
        };
        let cancelled = |id: TaskId| match (&*self.tasks[&id].command, &self.tasks[&id].lock_wait) {
            (Command::PessimisticLock(lock), Some(wait)) if lock.start_ts == *start_ts => {
                (id < by && lock.for_update_ts <= *for_update_ts).then(|| (id, wait.locked.clone()))
            }
            _ => None,
        };
        // Requests that were already woken wait behind `by` at the latch.
        let waiting = |key| {
            let in_queue = self.waits.of_transaction(key, *start_ts);
            in_queue.chain(self.latches.waiting(key))
        };
        let cancelled: BTreeMap<TaskId, Box<Locked>> = keys.iter().flat_map(waiting).filter_map(cancelled).collect();
        cancelled.keys().for_each(|id| self.leave_queue(*id));
        for (id, locked) in cancelled {
            self.fail(now, id, Error::Locked(locked), fx);
        }
    }

    /// Handles the timer of a waiter: fails it if the wait has timed out, and otherwise wakes it.
    pub(super) fn on_wait_timer(&mut self, now: MonoTime, id: TaskId, fx: &mut Effects) {
        self.leave_queue(id);
        let task = self.task(id);
        let wait = task.lock_wait.as_ref().expect("the task has a lock wait");
        if now < wait.until.min(task.deadline) {
            return if wait.state == WaitState::HasTurn {
                self.give_turn(now, id, None, fx)
            } else {
                self.wake(now, id, fx)
            };
        }
        let mut locked = wait.locked.clone();
        locked.age = wait.acquired_at.map(|acquired_at| now.since(acquired_at));
        self.fail(now, id, Error::Locked(locked), fx);
    }

    fn lock_wait(&mut self, id: TaskId) -> &mut LockWait {
        self.task(id).lock_wait.as_mut().expect("the task has a lock wait")
    }

    pub(super) fn leave_queue(&mut self, id: TaskId) {
        let task = self.tasks.get_mut(&id).expect("the task exists");
        let start_ts = task.start_ts();
        if let Some(wait) = &mut task.lock_wait
            && wait.dequeue()
        {
            self.waits.leave(wait.key(), start_ts, id);
        }
    }

    /// Runs a waiter's command again. The waiter must have left its queue.
    pub(super) fn wake(&mut self, now: MonoTime, id: TaskId, fx: &mut Effects) {
        let task = self.task(id);
        metrics::LOCK_WAIT.observe(now.since(task.since).as_secs_f64());
        let bytes = task.bytes;
        self.lock_wait(id).take_turn();
        self.shared.admission.acquire(bytes);
        self.hold_quota(id);
        self.start(now, id, true, fx);
    }

    /// Sends or resends the task's wait edges to the deadlock detector.
    fn report_wait_edges(&mut self, id: TaskId, fx: &mut Effects) {
        let task = self.task(id);
        let mut edges = task.wait_edges();
        edges.retain(|edge| task.may_deadlock() && edge.waiter != edge.holder);
        replace_wait_edges(task, edges, fx);
    }

    /// Removes the task's wait edges from the deadlock detector.
    pub(super) fn remove_wait_edges(&mut self, id: TaskId, fx: &mut Effects) {
        replace_wait_edges(self.task(id), Vec::new(), fx);
    }
}

fn replace_wait_edges(task: &mut Task, edges: Vec<WaitFor>, fx: &mut Effects) {
    let Some(wait) = &mut task.lock_wait else { return };
    let ended = wait.reported_edges.drain(..).filter(|old| !edges.contains(old));
    fx.detect.extend(ended.map(Detect::CleanUpWait));
    fx.detect.extend(edges.iter().cloned().map(Detect::Wait));
    wait.reported_edges = edges;
}
