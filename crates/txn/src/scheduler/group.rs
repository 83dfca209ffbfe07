//! Groups of atomic batches: all batches that wait for a key share one Raft entry.
//!
//! # Problem
//!
//! A latch is held until its write is applied. One command at a time would give a hot counter one update per Raft round. And a
//! commit timestamp that the store computes, as in 1PC, would run ahead of PD by one for each batch.
//!
//! # Rule
//!
//! A batch that has all its latches becomes a *leader*. The batches that wait for them *follow* it, and hand it their own.
//!
//! 1. The leader takes a snapshot, which confirms the term.
//! 2. It publishes in-memory locks for all updates, and then asks PD for one timestamp per batch.
//! 3. Its job evaluates the batches in order, and its write has the records of all of them.
//! 4. When the write is applied, it removes the locks, and every batch gets its result.
//!
//! # Why it is safe
//!
//! A read at or above a commit timestamp got its own timestamp after the locks were published. It meets a lock, or its snapshot
//! has the write. The timestamps were issued between the snapshot and the write of one term and range version, so they are above
//! every read and resolved timestamp of an earlier leader. They raise `max_ts`, so a later async commit or 1PC goes above them,
//! also on a key that was only checked.
//!
//! A follower takes only latches that are free, so forming a group never waits and cannot deadlock. A failure that one batch may
//! have caused, such as a write fence on its key, makes each batch run again alone.
//!
//! # Example
//!
//! ```text
//! 1 adds to n           holds n, and writes
//! 2, 3 and 4 add to n   wait for n; 4 also puts the free key x
//! 1 responds            2 leads, and holds n and x; PD issues 21 to 23; one entry has four records
//! ```

use std::sync::Arc;

use base::{MonoTime, Ts};
use engine::kv::{self, SnapshotRef};

use super::task::{State, Task};
use super::{Effects, Scheduler, TaskId};
use crate::apply::Apply;
use crate::command::{Command, Output};
use crate::concurrency::Guard;
use crate::error::{Error, Result};
use crate::metrics;

/// The limits of a group. A larger batch runs alone.
const BATCHES_MAX: usize = 1024;
const BYTES_MAX: u64 = 1 << 20;

const NO_TIMESTAMPS: kv::Error = kv::Error::Busy {
    reason: "failed to get a commit timestamp from PD",
};
const READ_AHEAD: kv::Error = kv::Error::Busy {
    reason: "a request has used a timestamp that PD has not issued yet",
};

/// A request for consecutive timestamps, which PD must issue after it was made.
#[derive(Clone, Copy, Debug)]
pub struct CommitTimestampRequest {
    pub task: TaskId,
    pub count: u32,
}

/// What a leader holds for its group. Its command has the batches of all members.
pub struct Group {
    /// In the order of their batches.
    followers: Vec<TaskId>,
    /// The latest deadline of a member.
    pub deadline: MonoTime,
    /// The in-memory locks and their `min_commit_ts`. They stay during retries, so that PD can overtake that timestamp.
    locks: Option<(Ts, Guard)>,
}

impl Scheduler {
    /// Makes a batch that has just got its latches the leader of those that wait for them.
    pub(super) fn form_group(&mut self, now: MonoTime, id: TaskId) {
        let (tasks, leader) = (&self.tasks, &self.tasks[&id]);
        let (mut batches, mut bytes) = (1, leader.bytes);
        let followers = self.latches.absorb(id, |waiter| {
            let waiter = &tasks[&waiter];
            let joins = can_follow(waiter, leader) && batches < BATCHES_MAX && bytes + waiter.bytes <= BYTES_MAX;
            if joins {
                (batches, bytes) = (batches + 1, bytes + waiter.bytes);
            }
            joins
        });
        let mut deadline = leader.deadline;
        for &follower in &followers {
            let task = self.task(follower);
            metrics::LATCH_WAIT.observe(now.since(task.since).as_secs_f64());
            deadline = deadline.max(task.deadline);
            let command = task.command.clone();
            apply_mut(self.task(id)).append(apply_of(&command));
            self.set_state(now, follower, State::Following);
        }
        metrics::GROUP_BATCHES.observe(batches as f64);
        if batches > 1 {
            base::runtime::reach("batches_grouped");
        }
        self.task(id).group = Some(Box::new(Group {
            followers,
            deadline,
            locks: None,
        }));
    }

    /// Publishes the group's in-memory locks, and only then requests its timestamps.
    pub(super) fn request_commit_timestamps(&mut self, now: MonoTime, id: TaskId, snapshot: SnapshotRef, fx: &mut Effects) {
        let command = self.task(id).command.clone();
        let apply = apply_of(&command);
        if self.group(id).locks.is_none() {
            match apply.locks() {
                Ok(locks) => self.group(id).locks = Some(self.concurrency.lock_keys(locks, Ts(0))),
                Err(error) => return self.fail_group(now, id, error, fx),
            }
        }
        self.set_state(now, id, State::Stamping(snapshot));
        fx.commit_timestamps.push(CommitTimestampRequest {
            task: id,
            count: apply.timestamp_count(),
        });
    }

    pub(super) fn on_commit_timestamps(&mut self, now: MonoTime, id: TaskId, issued: Option<Ts>, fx: &mut Effects) {
        let State::Stamping(snapshot) = std::mem::replace(&mut self.task(id).state, State::Snapshot) else {
            panic!("{id:?} is not waiting for commit timestamps");
        };
        if self.has_responded(id) {
            return self.end(now, id, fx);
        }
        if self.task(id).one_step.is_some() {
            return self.on_one_step_timestamp(now, id, snapshot, issued, fx);
        }
        let Some(first) = issued else {
            return self.pause_or_fail(now, id, false, NO_TIMESTAMPS, fx);
        };
        let (min_commit_ts, _) = self.group(id).locks.as_ref().expect("locks precede timestamps");
        // A reader below `min_commit_ts` has ignored the locks.
        if first < *min_commit_ts {
            return self.pause_or_fail(now, id, false, READ_AHEAD, fx);
        }
        let apply = apply_mut(self.task(id));
        apply.first_commit_ts = first;
        let last = Ts(first.0 + apply.batches().len() as u64 - 1);
        self.concurrency.raise_max_ts_by_tso(last);
        self.run(now, id, snapshot, fx);
    }

    /// Sends the followers their outputs, if the task leads a group.
    pub(super) fn respond_to_followers(&mut self, now: MonoTime, id: TaskId, outputs: Vec<Result<Output>>, fx: &mut Effects) {
        if outputs.is_empty() {
            return;
        }
        let (followers, write) = (self.group(id).followers.clone(), self.task(id).details.write);
        assert_eq!(followers.len(), outputs.len(), "each follower of {id:?} needs an output");
        for (follower, output) in followers.into_iter().zip(outputs) {
            self.task(follower).details.write += write;
            self.respond(now, follower, output, fx);
        }
    }

    /// Fails a task with all its followers. If the error may concern only one batch, nothing was written, and each runs alone.
    pub(super) fn fail_group(&mut self, now: MonoTime, id: TaskId, error: Error, fx: &mut Effects) {
        let followers = self.task(id).group.as_ref().map(|group| group.followers.clone());
        let Some(followers) = followers.filter(|followers| !followers.is_empty()) else {
            return self.fail(now, id, error, fx);
        };
        if let Error::Region { proposed, source } = &error
            && !depends_on_batch(source)
        {
            for follower in followers {
                let (proposed, source) = (*proposed, source.clone());
                self.respond(now, follower, Err(Error::Region { proposed, source }), fx);
            }
            return self.fail(now, id, error, fx);
        }
        let task = self.task(id);
        let followers = release_group(task, fx);
        apply_mut(task).keep_first();
        self.release_resources(now, id, None, fx);
        let members: Vec<TaskId> = std::iter::once(id).chain(followers).collect();
        members.iter().for_each(|member| self.task(*member).runs_alone = true);
        self.resume(now, members, fx);
    }

    /// Ends the former members of a group that have responded. The others start again, because the group wrote nothing.
    pub(super) fn resume(&mut self, now: MonoTime, members: Vec<TaskId>, fx: &mut Effects) {
        for member in members {
            if self.has_responded(member) {
                self.end(now, member, fx);
            } else {
                self.start(now, member, false, fx);
            }
        }
    }

    fn group(&mut self, id: TaskId) -> &mut Group {
        self.task(id).group.as_mut().expect("the task leads a group")
    }
}

/// Removes the in-memory locks of the task's group, if it has one, and returns its followers. Call it before the latches are
/// released.
pub(super) fn release_group(task: &mut Task, fx: &mut Effects) -> Vec<TaskId> {
    let Some(group) = task.group.take() else { return Vec::new() };
    let Group { followers, locks, .. } = *group;
    if locks.is_some() {
        fx.unlocked = Some(task.command.clone());
    }
    followers
}

/// The leader's context is used for the snapshot and the write, so the follower must have the same target and rights.
fn can_follow(waiter: &Task, leader: &Task) -> bool {
    let ctx = kv::Context {
        priority: leader.ctx.priority,
        ..waiter.ctx.clone()
    };
    matches!(&*waiter.command, Command::Apply(_)) && !waiter.runs_alone && !leader.runs_alone && ctx == leader.ctx
}

fn depends_on_batch(error: &kv::Error) -> bool {
    matches!(
        error,
        kv::Error::KeyNotInRegion { .. }
            | kv::Error::EntryTooLarge { .. }
            | kv::Error::DiskFull { .. }
            | kv::Error::Closed(_)
            | kv::Error::FenceLost
    )
}

fn apply_of(command: &Command) -> &Apply {
    let Command::Apply(apply) = command else {
        unreachable!("only atomic batches form groups")
    };
    apply
}

fn apply_mut(task: &mut Task) -> &mut Apply {
    let Command::Apply(apply) = Arc::make_mut(&mut task.command) else {
        unreachable!("only atomic batches form groups")
    };
    apply
}
