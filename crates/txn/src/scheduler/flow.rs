//! Moves a command through its stages: admission, latches, snapshot, job and write.

use base::{MonoTime, Ts};
use engine::Cf;
use engine::kv::{self, Modify, SnapshotRef, WriteStages};

use super::admission::Applicant;
use super::group::release_group;
use super::latch::LatchRequest;
use super::task::{State, Task, Writing};
use super::{Effects, Event, Job, JobResult, Response, Scheduler, TaskId, TermAndEpoch, WriteTask};
use crate::action::Outcome;
use crate::command::{CheckTxnStatus, Command, Output};
use crate::error::{Error, Result};
use crate::injected_bugs::{self, Bug};
use crate::key::Key;
use crate::lock::Lock;
use crate::metrics;

type KvResult<T> = std::result::Result<T, kv::Error>;

impl Scheduler {
    pub(super) fn on_submit(&mut self, now: MonoTime, task: Box<Task>, fx: &mut Effects) {
        let id = TaskId(self.next_task);
        self.next_task += 1;
        self.shared.rollbacks.record(&task.command);
        let (bytes, priority) = (task.bytes, task.ctx.priority);
        let (least, limit, region) = (task.command.least_write_bytes(), self.config.write_bytes_max, task.ctx.region);
        self.tasks.insert(id, task);
        if least > limit {
            return self.fail(now, id, crate::action::too_large(region, least, limit), fx);
        }
        if self.shared.admission.try_admit(bytes) {
            self.hold_quota(id);
            return self.start(now, id, false, fx);
        }
        let mut wait = self.config.busy_wait;
        if self.shared.admission.lacks_only_memory() {
            wait = wait.max(kv::memory_wait(now, self.task(id).deadline));
        }
        let (stripe, until) = (self.index, now + wait);
        let Some(ticket) = self.shared.admission.enqueue(priority, Applicant { stripe, task: id, bytes }) else {
            return self.fail(now, id, busy("too many commands are queued"), fx);
        };
        self.queued += 1;
        self.set_state(now, id, State::Queued { until, ticket });
    }

    /// Starts the queued commands of all stripes that the budget allows.
    pub(super) fn admit_queued(&mut self, now: MonoTime, fx: &mut Effects) {
        for Applicant { stripe, task, bytes } in self.shared.admission.admit_queued() {
            if stripe == self.index {
                self.on_admitted(now, task, bytes, fx);
            } else {
                fx.messages.push((stripe, Event::Admitted { task, bytes }));
            }
        }
    }

    pub(super) fn on_admitted(&mut self, now: MonoTime, id: TaskId, bytes: u64, fx: &mut Effects) {
        // The command has timed out since another stripe admitted it.
        if self.tasks.get(&id).is_none() {
            return self.shared.admission.release(bytes);
        }
        self.queued -= 1;
        self.hold_quota(id);
        self.start(now, id, false, fx);
    }

    /// Records that quota was taken for the task.
    pub(super) fn hold_quota(&mut self, id: TaskId) {
        let task = self.task(id);
        assert!(!task.admitted, "{id:?} is admitted twice");
        task.admitted = true;
        let bytes = task.bytes;
        self.quota.commands += 1;
        self.quota.bytes += bytes;
    }

    /// Releases the task's latches and, if `quota` is set, its quota. Starts the tasks that waited for the latches. The task
    /// itself may already have been removed from `tasks`.
    pub(super) fn release_resources(&mut self, now: MonoTime, id: TaskId, quota: Option<u64>, fx: &mut Effects) {
        for next in self.latches.release(id) {
            metrics::LATCH_WAIT.observe(now.since(self.task(next).since).as_secs_f64());
            self.take_snapshot(now, next, fx);
        }
        let Some(bytes) = quota else { return };
        self.quota.commands -= 1;
        self.quota.bytes -= bytes;
        self.shared.admission.release(bytes);
    }

    /// Starts the command or its next batch. `urgent` is set for a task that was woken from a lock wait.
    pub(super) fn start(&mut self, now: MonoTime, id: TaskId, urgent: bool, fx: &mut Effects) {
        let task = self.task(id);
        let region = task.ctx.region;
        let keys: Vec<Key> = task.command.keys().cloned().collect();
        let request = match &*task.command {
            Command::DeleteRange { .. } | Command::Hold => LatchRequest::range(region),
            // A command that only scans needs no latches.
            _ if keys.is_empty() => {
                self.task(id).memory = self.memory.in_range(region, b"", b"");
                return self.take_snapshot(now, id, fx);
            }
            _ => LatchRequest::keys(region, keys, urgent),
        };
        if self.latches.acquire(id, request) {
            self.take_snapshot(now, id, fx)
        } else {
            self.set_state(now, id, State::Latching)
        }
    }

    pub(super) fn take_snapshot(&mut self, now: MonoTime, id: TaskId, fx: &mut Effects) {
        if matches!(&*self.task(id).command, Command::Hold) {
            self.set_state(now, id, State::Holding);
            return self.respond(now, id, Ok(Output::Held(id)), fx);
        }
        self.set_state(now, id, State::Snapshot);
        let task = self.task(id);
        fx.snapshots.push((id, task.ctx.clone()));
        if matches!(&*task.command, Command::Apply(_)) && task.group.is_none() {
            self.form_group(now, id);
        }
    }

    pub(super) fn on_snapshot(&mut self, now: MonoTime, id: TaskId, result: KvResult<SnapshotRef>, fx: &mut Effects) {
        let snapshot = match result {
            _ if self.has_responded(id) => return self.end(now, id, fx),
            Ok(snapshot) => snapshot,
            Err(error) => return self.pause_or_fail(now, id, false, error, fx),
        };
        let term_epoch = TermAndEpoch::of(&*snapshot);
        self.observe_range(term_epoch, snapshot.region(), fx);
        let task = self.task(id);
        task.term_epoch = term_epoch;
        if task.group.is_some() {
            return self.request_commit_timestamps(now, id, snapshot, fx);
        }
        if task.command.reads().is_some() {
            return self.on_one_step_snapshot(now, id, snapshot, fx);
        }
        if !task.needs_max_ts() || self.is_synced(term_epoch) {
            return self.run(now, id, snapshot, fx);
        }
        self.set_state(now, id, State::Syncing(snapshot));
        let waiting = self.syncing.entry(term_epoch).or_default();
        waiting.push(id);
        if waiting.len() == 1 {
            fx.timestamps.push(id);
        }
    }

    /// Returns true if `max_ts` covers all reads that earlier leaders of the region's keys have served.
    fn is_synced(&self, term_epoch: TermAndEpoch) -> bool {
        injected_bugs::on(Bug::MaxTsForgotten) || self.synced.get(&term_epoch.region) == Some(&term_epoch)
    }

    pub(super) fn on_timestamp(&mut self, now: MonoTime, requester: TaskId, ts: Option<Ts>, fx: &mut Effects) {
        let term_epoch = self.task(requester).term_epoch;
        let waiting = self
            .syncing
            .remove(&term_epoch)
            .expect("the requesting task is waiting for the timestamp");
        if let Some(ts) = ts {
            self.concurrency.raise_max_ts_by_tso(ts);
            let synced = self.synced.entry(term_epoch.region).or_insert(term_epoch);
            *synced = term_epoch.max(*synced);
        }
        for id in waiting {
            let State::Syncing(snapshot) = std::mem::replace(&mut self.task(id).state, State::Snapshot) else {
                panic!("{id:?} is not waiting for a timestamp");
            };
            match ts {
                _ if self.has_responded(id) => self.end(now, id, fx),
                Some(_) => self.run(now, id, snapshot, fx),
                None => self.pause_or_fail(now, id, false, NO_TIMESTAMP, fx),
            }
        }
    }

    pub(super) fn run(&mut self, now: MonoTime, id: TaskId, snapshot: SnapshotRef, fx: &mut Effects) {
        self.run_at(now, id, snapshot, None, fx);
    }

    /// Starts the job. Only a one-step commit has a `commit_ts`.
    pub(super) fn run_at(&mut self, now: MonoTime, id: TaskId, snapshot: SnapshotRef, commit_ts: Option<Ts>, fx: &mut Effects) {
        let task = &self.tasks[&id];
        if let Err(error) = self.shared.rollbacks.check(&task.command) {
            return self.fail(now, id, error, fx);
        }
        self.set_state(now, id, State::Running);
        let task = self.tasks.get_mut(&id).expect("the task exists");
        if matches!(&*task.command, Command::PersistLocks { .. }) {
            self.memory.close(now, task.term_epoch);
        }
        let mut keys = task.command.keys().peekable();
        let memory = match &*task.command {
            _ if keys.peek().is_some() => self.memory.on_keys(task.term_epoch, keys),
            // These commands do not search the snapshot for the same locks, so they can use the current in-memory locks.
            Command::PersistLocks { .. } | Command::DeleteRange { .. } => self.memory.all(task.term_epoch),
            _ => std::mem::take(&mut task.memory).valid_for(&*snapshot),
        };
        let is_known_optimistic = match &*task.command {
            Command::Rollback { start_ts, .. } => self.contended.get(start_ts).is_some(),
            // A batch with a hot counter never prewrites its primary key, so newer records there do not stop it.
            Command::CheckTxnStatus(CheckTxnStatus { start_ts, .. }) => self.contended.get(start_ts) == Some(true),
            _ => false,
        };
        fx.jobs.push(Job {
            is_known_optimistic,
            checks_breaks: true,
            commit_ts,
            task: id,
            command: task.command.clone(),
            snapshot,
            concurrency: self.concurrency.clone(),
            shared: self.shared.clone(),
            write_bytes_max: self.config.write_bytes_max,
            memory,
            in_memory_pessimistic: self.config.in_memory_pessimistic && self.memory.has_capacity(now, task.term_epoch),
        });
    }

    pub(super) fn on_job_done(&mut self, now: MonoTime, job_result: JobResult, fx: &mut Effects) {
        let JobResult {
            task: id,
            result,
            read,
            growth,
        } = job_result;
        let task = self.task(id);
        task.details.read += read;
        task.growth = growth.filter(|_| result.is_ok());
        // The command has timed out, and has written nothing yet.
        if self.has_responded(id) {
            drop(result);
            return self.end(now, id, fx);
        }
        match *result {
            Ok(outcome) => self.on_outcome(now, id, outcome, fx),
            Err(Error::Locked(locked)) => self.on_locked(now, id, locked, fx),
            Err(Error::Region { proposed, source }) => self.pause_or_fail(now, id, proposed, source, fx),
            Err(error) => self.fail_group(now, id, error, fx),
        }
    }

    fn on_outcome(&mut self, now: MonoTime, id: TaskId, outcome: Outcome, fx: &mut Effects) {
        let Outcome {
            changes,
            memory,
            guard,
            output,
            followers,
            released,
            joined,
            next,
        } = outcome;
        if let Some(locked) = joined.into_iter().find(|locked| self.has_older_writer(id, &locked.key)) {
            return self.on_locked(now, id, Box::new(locked), fx);
        }
        if let Some(locked) = self.reserved_lock(id, &changes, &memory) {
            return self.on_reserved(now, id, locked, fx);
        }
        let term_epoch = self.task(id).term_epoch;
        let writing = Box::new(Writing {
            notified: self.notify_of_commits(now, &released, fx),
            output,
            followers,
            acquired: self.acquired(&changes, &memory),
            memory,
            released,
            next,
            guard,
        });
        if changes.is_empty() {
            return self.on_done(now, id, writing, fx);
        }
        let is_commit = writing.is_commit();
        self.set_state(now, id, State::Writing(writing));
        let task = self.task(id);
        fx.committing = is_commit.then(|| task.command.clone());
        fx.writes.push(WriteTask {
            task: id,
            ctx: kv::Context {
                term: term_epoch.term,
                allow_almost_full: task.ctx.allow_almost_full || !task.command.adds_data(),
                allow_full: task.command.serves_gc(),
                passes_fences: !task.command.starts_work(),
                ..task.ctx.clone()
            },
            changes,
            deadline: task.group.as_ref().map_or(task.deadline, |group| group.deadline),
        });
    }

    /// Returns the new locks on keys that have waiters. No new waiter can appear for a key until its latch is released.
    fn acquired(&self, changes: &[Modify], memory: &[(Key, Option<Lock>)]) -> Vec<(Key, Lock)> {
        if self.waits.is_empty() {
            return Vec::new();
        }
        let written = changes.iter().filter_map(|change| match change {
            Modify::Put {
                cf: Cf::Lock,
                key,
                value,
                ..
            } => {
                let key = Key::from_encoded(key.clone());
                self.waits.first(&key)?;
                Some((key, Lock::decode(value).expect("an action encoded the lock")))
            }
            _ => None,
        });
        let kept = memory.iter().filter_map(|(key, lock)| Some((key.clone(), lock.clone()?)));
        written.chain(kept).collect()
    }

    pub(super) fn on_written(&mut self, now: MonoTime, id: TaskId, result: KvResult<()>, stages: WriteStages, fx: &mut Effects) {
        let task = self.task(id);
        task.details.write += stages;
        let State::Writing(writing) = std::mem::replace(&mut task.state, State::Snapshot) else {
            panic!("{id:?} is not writing");
        };
        if writing.guard.is_some() || !writing.released.is_empty() {
            fx.unlocked = Some(task.command.clone());
        }
        metrics::WRITE.observe(now.since(task.since).as_secs_f64());
        match result {
            Ok(()) => self.on_done(now, id, writing, fx),
            Err(error) => {
                // The write may have been applied anyway, so the in-memory locks that it replaces must not shadow the stored
                // data. If it was not applied, they are lost, just as in a leader change.
                if !matches!(error, kv::Error::Busy { .. }) {
                    let term_epoch = self.task(id).term_epoch;
                    let replaced = writing.memory.into_iter().filter(|(_, lock)| lock.is_none());
                    self.memory.apply(term_epoch, replaced);
                }
                // The guard must be dropped before the latches are released.
                drop(writing.guard);
                self.pause_or_fail(now, id, true, error, fx);
            }
        }
    }

    /// Completes a step whose changes have been written or are kept only in memory.
    fn on_done(&mut self, now: MonoTime, id: TaskId, writing: Box<Writing>, fx: &mut Effects) {
        let Writing {
            output,
            followers,
            memory,
            released,
            notified,
            acquired,
            next,
            guard,
        } = *writing;
        // The write is applied, so snapshots now show what the in-memory locks protected.
        drop(guard);
        let term_epoch = self.task(id).term_epoch;
        self.memory.apply(term_epoch, memory);
        for (key, lock) in acquired {
            self.on_acquired(now, id, &key, &lock, fx);
        }
        self.cancel_rolled_back_waiters(now, id, fx);
        for released in released {
            if notified.contains(&released.key) {
                self.pass_turn(now, &released.key, true, fx);
            } else {
                self.on_released(now, &released.key, released.commit_ts, fx);
            }
        }
        match next {
            Some(command) if !self.has_responded(id) => self.run_next(now, id, command, fx),
            _ => {
                self.respond(now, id, output, fx);
                self.respond_to_followers(now, id, followers, fx);
                self.end(now, id, fx);
            }
        }
    }

    /// Continues with `command`, the next batch.
    fn run_next(&mut self, now: MonoTime, id: TaskId, command: Command, fx: &mut Effects) {
        self.shared.rollbacks.record(&command);
        let task = self.task(id);
        task.command = command.into();
        task.backoff = None;
        self.release_resources(now, id, None, fx);
        self.start(now, id, false, fx);
    }

    /// Schedules a retry if a lower layer is busy, and otherwise fails the command. A busy layer has proposed nothing, and the
    /// client could only retry too.
    pub(super) fn pause_or_fail(&mut self, now: MonoTime, id: TaskId, proposed: bool, error: kv::Error, fx: &mut Effects) {
        let busy_wait = self.config.busy_wait;
        let until = match error {
            kv::Error::Busy { .. } => self.task(id).pause(now, busy_wait),
            _ => None,
        };
        match until {
            Some(until) => self.set_state(now, id, State::Paused { until }),
            None => self.fail_group(now, id, Error::Region { proposed, source: error }, fx),
        }
    }

    /// Fires all timers that are due.
    pub(super) fn fire_timers(&mut self, now: MonoTime, fx: &mut Effects) {
        while let Some(&(at, id)) = self.timers.first()
            && at <= now
        {
            self.on_timer(now, id, fx);
        }
    }

    fn on_timer(&mut self, now: MonoTime, id: TaskId, fx: &mut Effects) {
        let late = |proposed| Error::Region {
            proposed,
            source: kv::Error::Deadline,
        };
        let task = self.task(id);
        let is_late = now >= task.deadline;
        match &task.state {
            State::Waiting => self.on_wait_timer(now, id, fx),
            &State::Queued { ticket, .. } => {
                self.shared.admission.cancel(ticket);
                self.queued -= 1;
                self.fail(now, id, busy("too many commands are in flight"), fx);
            }
            State::Paused { .. } if !is_late => self.take_snapshot(now, id, fx),
            State::Paused { .. } | State::Latching => self.fail(now, id, late(false), fx),
            // Respond now, but keep the task until its outstanding request completes.
            State::Snapshot | State::Syncing(_) | State::Stamping(_) | State::Running => {
                self.respond(now, id, Err(late(false)), fx)
            }
            State::Writing(_) | State::Following => self.respond(now, id, Err(late(true)), fx),
            State::Holding => unreachable!("a task that has responded has no timer"),
        }
    }

    pub(super) fn fail(&mut self, now: MonoTime, id: TaskId, error: Error, fx: &mut Effects) {
        self.respond(now, id, Err(error), fx);
        self.end(now, id, fx);
    }

    /// Responds to the client, unless the task has already responded.
    pub(super) fn respond(&mut self, now: MonoTime, id: TaskId, result: Result<Output>, fx: &mut Effects) {
        let task = self.tasks.get_mut(&id).expect("the task exists");
        if let Some(reply) = task.reply.take() {
            self.metrics
                .count(task.command.name(), now.since(task.submitted).as_secs_f64(), &result);
            if let Command::Prewrite(prewrite) = &*task.command
                && prewrite.rejects_newer_records()
                && is_contended(&result)
            {
                let has_primary = prewrite
                    .mutations
                    .iter()
                    .any(|mutation| mutation.key.is_of(&prewrite.primary));
                self.contended.raise(prewrite.start_ts, has_primary);
            }
            // After a conflict, the client retries with a newer timestamp. It is the oldest waiter, so the next one pauses for
            // it.
            let conflict = matches!(result, Err(Error::WriteConflict { .. }));
            let turn = task
                .lock_wait
                .as_mut()
                .and_then(|wait| wait.end_turn().then(|| wait.key().clone()));
            task.charge(now);
            let details = task.details;
            fx.responses.push(Response { reply, result, details });
            self.update_timer(id);
            if let Some(key) = turn {
                self.pass_turn(now, &key, conflict, fx);
            }
        }
    }

    /// Removes a task that has responded and has no outstanding request.
    pub(super) fn end(&mut self, now: MonoTime, id: TaskId, fx: &mut Effects) {
        self.remove_wait_edges(id, fx);
        let mut task = self.tasks.remove(&id).expect("the task exists");
        let followers = release_group(&mut task, fx);
        if task.one_step.take().is_some() {
            fx.unlocked = Some(task.command.clone());
        }
        assert!(task.reply.is_none(), "{id:?} ends without a response");
        assert!(!task.lock_wait.is_some_and(|wait| wait.is_queued()), "{id:?} ends in a queue");
        assert!(task.timer.is_none(), "{id:?} ends with a timer set");
        task.growth = None;
        self.release_resources(now, id, task.admitted.then_some(task.bytes), fx);
        self.resume(now, followers, fx);
    }

    /// Returns the task of an event. The shell responds to each request exactly once, and the task exists until then.
    pub(super) fn task(&mut self, id: TaskId) -> &mut Task {
        self.tasks.get_mut(&id).expect("the task exists")
    }

    pub(super) fn has_responded(&self, id: TaskId) -> bool {
        self.tasks[&id].reply.is_none()
    }

    pub(super) fn set_state(&mut self, now: MonoTime, id: TaskId, state: State) {
        let task = self.task(id);
        task.enter(now, state);
        self.update_timer(id);
    }

    /// Sets the task's timer according to its state.
    pub(super) fn update_timer(&mut self, id: TaskId) {
        let task = self.tasks.get_mut(&id).expect("the task exists");
        let due = task.due();
        if task.timer == due {
            return;
        }
        if let Some(at) = std::mem::replace(&mut task.timer, due) {
            self.timers.remove(&(at, id));
        }
        if let Some(at) = due {
            self.timers.insert((at, id));
        }
    }
}

/// Returns true if a prewrite met another transaction's lock or record.
fn is_contended(result: &Result<Output>) -> bool {
    match result {
        Ok(Output::Prewritten(prewritten)) => !prewritten.locked.is_empty(),
        other => matches!(other, Err(Error::WriteConflict { .. })),
    }
}

const NO_TIMESTAMP: kv::Error = kv::Error::Busy {
    reason: "the new leader has not received a timestamp from PD yet",
};

fn busy(reason: &'static str) -> Error {
    metrics::BUSY.inc();
    Error::Region {
        proposed: false,
        source: kv::Error::Busy { reason },
    }
}
