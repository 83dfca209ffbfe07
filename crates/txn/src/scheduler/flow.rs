//! Moves a command through its stages: admission, latches, snapshot, job and write.

use base::{MonoTime, Ts};
use engine::Cf;
use engine::kv::{self, Modify, SnapshotRef};

use super::latch::Claim;
use super::task::{State, Task, Writing};
use super::{Answer, Effects, Job, Ran, Reign, Scheduler, TaskId, WriteTask};
use crate::action::Outcome;
use crate::command::{Command, Output};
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
        self.rollbacks.record(task.ctx.region, &task.command);
        let fits = self.queue.is_empty() && self.has_room(task.bytes);
        let may_queue = self.queue.len() < self.config.queue_max;
        self.tasks.insert(id, task);
        if fits {
            self.admit(now, id, fx);
        } else if may_queue {
            self.queue.insert(id);
            let until = now + self.config.busy_wait;
            self.set_state(now, id, State::Queued { until });
        } else {
            self.fail(now, id, busy("too many commands are queued"), fx);
        }
    }

    fn has_room(&self, bytes: u64) -> bool {
        let fits = self.room.bytes + bytes <= self.config.bytes_max || self.room.commands == 0;
        fits && self.room.commands < self.config.commands_max
    }

    fn admit(&mut self, now: MonoTime, id: TaskId, fx: &mut Effects) {
        self.take_room(id);
        self.start(now, id, false, fx);
    }

    pub(super) fn take_room(&mut self, id: TaskId) {
        let task = self.task(id);
        task.admitted = true;
        let bytes = task.bytes;
        self.room.commands += 1;
        self.room.bytes += bytes;
    }

    /// Releases the task's latches and, if `room` is set, its quota. Starts the tasks that waited for them. The task itself may
    /// already have been removed from `tasks`.
    pub(super) fn give_back(&mut self, now: MonoTime, id: TaskId, room: Option<u64>, fx: &mut Effects) {
        for next in self.latches.release(id) {
            metrics::LATCH_WAIT.observe(now.since(self.task(next).since).as_secs_f64());
            self.take_snapshot(now, next, fx);
        }
        let Some(bytes) = room else { return };
        self.room.commands -= 1;
        self.room.bytes -= bytes;
        while let Some(&next) = self.queue.first()
            && self.has_room(self.tasks[&next].bytes)
        {
            self.queue.remove(&next);
            self.admit(now, next, fx);
        }
    }

    /// Starts the command or its next batch. `urgent` is set for a task that was woken from a lock wait.
    pub(super) fn start(&mut self, now: MonoTime, id: TaskId, urgent: bool, fx: &mut Effects) {
        let task = self.task(id);
        let region = task.ctx.region;
        let keys: Vec<Key> = task.command.keys().cloned().collect();
        let claim = match &*task.command {
            Command::DeleteRange { .. } => Claim::range(region),
            // A command that only scans needs no latches.
            _ if keys.is_empty() => {
                self.task(id).memory = self.memory.in_range(region, b"", b"");
                return self.take_snapshot(now, id, fx);
            }
            _ => Claim::keys(region, keys, urgent),
        };
        if self.latches.claim(id, claim) {
            self.take_snapshot(now, id, fx)
        } else {
            self.set_state(now, id, State::Latching)
        }
    }

    fn take_snapshot(&mut self, now: MonoTime, id: TaskId, fx: &mut Effects) {
        self.set_state(now, id, State::Snapshot);
        fx.snapshots.push((id, self.task(id).ctx.clone()));
    }

    pub(super) fn on_snapshot(&mut self, now: MonoTime, id: TaskId, result: KvResult<SnapshotRef>, fx: &mut Effects) {
        let snapshot = match result {
            _ if self.is_answered(id) => return self.end(now, id, fx),
            Ok(snapshot) => snapshot,
            Err(error) => return self.pause_or_fail(now, id, false, error, fx),
        };
        let reign = Reign::of(&*snapshot);
        let task = self.task(id);
        task.reign = reign;
        if !task.needs_max_ts() || self.is_synced(reign) {
            return self.run(now, id, snapshot, fx);
        }
        self.set_state(now, id, State::Syncing(snapshot));
        let waiting = self.syncing.entry(reign).or_default();
        waiting.push(id);
        if waiting.len() == 1 {
            fx.timestamps.push(id);
        }
    }

    /// Returns true if `max_ts` covers all reads that earlier leaders of the region's keys have served.
    fn is_synced(&self, reign: Reign) -> bool {
        injected_bugs::on(Bug::MaxTsForgotten) || self.synced.get(&reign.region) == Some(&reign)
    }

    pub(super) fn on_timestamp(&mut self, now: MonoTime, asker: TaskId, ts: Option<Ts>, fx: &mut Effects) {
        let reign = self.task(asker).reign;
        let waiting = self.syncing.remove(&reign).expect("the asker waits");
        if let Some(ts) = ts {
            self.concurrency.raise_max_ts_by_tso(ts);
            let synced = self.synced.entry(reign.region).or_insert(reign);
            *synced = reign.max(*synced);
        }
        for id in waiting {
            let State::Syncing(snapshot) = std::mem::replace(&mut self.task(id).state, State::Snapshot) else {
                panic!("{id:?} is not waiting for a timestamp");
            };
            match ts {
                _ if self.is_answered(id) => self.end(now, id, fx),
                Some(_) => self.run(now, id, snapshot, fx),
                None => self.pause_or_fail(now, id, false, NO_TIMESTAMP, fx),
            }
        }
    }

    fn run(&mut self, now: MonoTime, id: TaskId, snapshot: SnapshotRef, fx: &mut Effects) {
        let task = &self.tasks[&id];
        if let Err(error) = self.rollbacks.check(task.ctx.region, &task.command) {
            return self.fail(now, id, error, fx);
        }
        self.set_state(now, id, State::Running);
        let task = self.tasks.get_mut(&id).expect("under way");
        if matches!(&*task.command, Command::StoreLocks { .. }) {
            self.memory.close(now, task.reign);
        }
        let mut keys = task.command.keys().peekable();
        let memory = match &*task.command {
            _ if keys.peek().is_some() => self.memory.on_keys(task.reign, keys),
            // These commands do not search the snapshot for the same locks, so they can use the current in-memory locks.
            Command::StoreLocks { .. } | Command::DeleteRange { .. } => self.memory.all(task.reign),
            _ => std::mem::take(&mut task.memory).under(&*snapshot),
        };
        fx.jobs.push(Job {
            task: id,
            command: task.command.clone(),
            snapshot,
            concurrency: self.concurrency.clone(),
            memory,
            in_memory_pessimistic: self.config.in_memory_pessimistic && self.memory.has_room(now, task.reign),
        });
    }

    pub(super) fn on_ran(&mut self, now: MonoTime, ran: Ran, fx: &mut Effects) {
        let Ran { task: id, result } = ran;
        // The command has timed out, and has written nothing yet.
        if self.is_answered(id) {
            drop(result);
            return self.end(now, id, fx);
        }
        match *result {
            Ok(outcome) => self.on_outcome(now, id, outcome, fx),
            Err(Error::Locked(locked)) => self.on_locked(now, id, locked, fx),
            Err(error) => self.fail(now, id, error, fx),
        }
    }

    fn on_outcome(&mut self, now: MonoTime, id: TaskId, outcome: Outcome, fx: &mut Effects) {
        let Outcome {
            changes,
            memory,
            guard,
            output,
            released,
            joined,
            next,
        } = outcome;
        if let Some(locked) = joined.into_iter().find(|locked| self.has_older_writer(id, &locked.key)) {
            return self.on_locked(now, id, Box::new(locked), fx);
        }
        let reign = self.task(id).reign;
        let writing = Box::new(Writing {
            output,
            taken: self.taken(&changes, &memory),
            memory,
            released,
            next,
            guard,
        });
        if changes.is_empty() {
            return self.on_done(now, id, writing, fx);
        }
        self.set_state(now, id, State::Writing(writing));
        let task = self.task(id);
        fx.writes.push(WriteTask {
            task: id,
            ctx: kv::Context {
                term: reign.term,
                allow_almost_full: task.ctx.allow_almost_full || !task.command.adds_data(),
                ..task.ctx.clone()
            },
            changes,
            deadline: task.deadline,
        });
    }

    /// Returns the new locks on keys that have waiters. No new waiter can appear for a key until its latch is released.
    fn taken(&self, changes: &[Modify], memory: &[(Key, Option<Lock>)]) -> Vec<(Key, Lock)> {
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
                Some((key, Lock::decode(value).expect("an action encoded it")))
            }
            _ => None,
        });
        let kept = memory.iter().filter_map(|(key, lock)| Some((key.clone(), lock.clone()?)));
        written.chain(kept).collect()
    }

    pub(super) fn on_written(&mut self, now: MonoTime, id: TaskId, result: KvResult<()>, fx: &mut Effects) {
        let since = self.task(id).since;
        let State::Writing(writing) = std::mem::replace(&mut self.task(id).state, State::Snapshot) else {
            panic!("{id:?} is not writing");
        };
        metrics::WRITE.observe(now.since(since).as_secs_f64());
        match result {
            Ok(()) => self.on_done(now, id, writing, fx),
            Err(error) => {
                // The write may have been applied anyway, so the in-memory locks that it replaces must not shadow the stored
                // data. If it was not applied, they are lost, just as in a leader change.
                if !matches!(error, kv::Error::Busy { .. }) {
                    let reign = self.task(id).reign;
                    let replaced = writing.memory.into_iter().filter(|(_, lock)| lock.is_none());
                    self.memory.apply(reign, replaced);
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
            memory,
            released,
            taken,
            next,
            guard,
        } = *writing;
        // The write is applied, so snapshots now show what the in-memory locks protected.
        drop(guard);
        let reign = self.task(id).reign;
        self.memory.apply(reign, memory);
        for (key, lock) in taken {
            self.on_taken(now, id, &key, &lock, fx);
        }
        self.on_given_up(now, id, fx);
        for released in released {
            self.on_released(now, &released.key, released.commit_ts, fx);
        }
        match next {
            Some(command) if !self.is_answered(id) => self.go_on(now, id, command, fx),
            _ => {
                self.answer(now, id, output, fx);
                self.end(now, id, fx);
            }
        }
    }

    /// Continues with `command`, the next batch.
    fn go_on(&mut self, now: MonoTime, id: TaskId, command: Command, fx: &mut Effects) {
        let task = self.task(id);
        task.command = command.into();
        task.patience = None;
        self.give_back(now, id, None, fx);
        self.start(now, id, false, fx);
    }

    /// Schedules a retry if a lower layer is busy, and otherwise fails the command. A busy layer has proposed nothing, and the
    /// client could only retry too.
    fn pause_or_fail(&mut self, now: MonoTime, id: TaskId, proposed: bool, error: kv::Error, fx: &mut Effects) {
        let busy_wait = self.config.busy_wait;
        let until = match error {
            kv::Error::Busy { .. } => self.task(id).pause(now, busy_wait),
            _ => None,
        };
        match until {
            Some(until) => self.set_state(now, id, State::Paused { until }),
            None => self.fail(now, id, Error::Region { proposed, source: error }, fx),
        }
    }

    /// Fires all timers that are due.
    pub(super) fn on_time(&mut self, now: MonoTime, fx: &mut Effects) {
        while let Some(&(at, id)) = self.alarms.first()
            && at <= now
        {
            self.on_alarm(now, id, fx);
        }
    }

    fn on_alarm(&mut self, now: MonoTime, id: TaskId, fx: &mut Effects) {
        let late = |proposed| Error::Region {
            proposed,
            source: kv::Error::Deadline,
        };
        let task = self.task(id);
        let is_late = now >= task.deadline;
        match &task.state {
            State::Waiting => self.on_wait_alarm(now, id, fx),
            State::Queued { .. } => {
                self.queue.remove(&id);
                self.fail(now, id, busy("too many commands are in flight"), fx);
            }
            State::Paused { .. } if !is_late => self.take_snapshot(now, id, fx),
            State::Paused { .. } | State::Latching => self.fail(now, id, late(false), fx),
            // Respond now, but keep the task until its outstanding request completes.
            State::Snapshot | State::Syncing(_) | State::Running => self.answer(now, id, Err(late(false)), fx),
            State::Writing(_) => self.answer(now, id, Err(late(true)), fx),
        }
    }

    pub(super) fn fail(&mut self, now: MonoTime, id: TaskId, error: Error, fx: &mut Effects) {
        self.answer(now, id, Err(error), fx);
        self.end(now, id, fx);
    }

    /// Responds to the client, unless the task has already responded.
    fn answer(&mut self, now: MonoTime, id: TaskId, result: Result<Output>, fx: &mut Effects) {
        let task = self.tasks.get_mut(&id).expect("under way");
        if let Some(reply) = task.reply.take() {
            self.answered
                .count(task.command.name(), now.since(task.submitted).as_secs_f64(), &result);
            // After a conflict, the client retries with a newer timestamp. It is the oldest waiter, so the next one pauses for
            // it.
            let conflict = matches!(result, Err(Error::WriteConflict { .. }));
            let turn = task.lock_wait.as_mut().filter(|wait| wait.has_turn);
            let turn = turn.map(|wait| {
                wait.has_turn = false;
                wait.key.clone()
            });
            let times = task.times(now);
            fx.answers.push(Answer { reply, result, times });
            self.arm(id);
            if let Some(key) = turn {
                self.pass_turn(now, &key, conflict, fx);
            }
        }
    }

    /// Removes a task that has responded and has no outstanding request.
    fn end(&mut self, now: MonoTime, id: TaskId, fx: &mut Effects) {
        self.untell(id, fx);
        let task = self.tasks.remove(&id).expect("under way");
        assert!(task.reply.is_none(), "{id:?} ends without an answer");
        assert!(!task.lock_wait.is_some_and(|wait| wait.queued), "{id:?} ends in a queue");
        assert!(task.alarm.is_none(), "{id:?} ends with an alarm");
        self.give_back(now, id, task.admitted.then_some(task.bytes), fx);
    }

    /// Returns the task of an event. The shell responds to each request exactly once, and the task exists until then.
    pub(super) fn task(&mut self, id: TaskId) -> &mut Task {
        self.tasks.get_mut(&id).expect("an event for a task that asked for it")
    }

    fn is_answered(&self, id: TaskId) -> bool {
        self.tasks[&id].reply.is_none()
    }

    pub(super) fn set_state(&mut self, now: MonoTime, id: TaskId, state: State) {
        let task = self.task(id);
        task.enter(now, state);
        self.arm(id);
    }

    /// Sets the task's timer according to its state.
    pub(super) fn arm(&mut self, id: TaskId) {
        let task = self.tasks.get_mut(&id).expect("under way");
        let due = task.due();
        if task.alarm == due {
            return;
        }
        if let Some(at) = std::mem::replace(&mut task.alarm, due) {
            self.alarms.remove(&(at, id));
        }
        if let Some(at) = due {
            self.alarms.insert((at, id));
        }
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
