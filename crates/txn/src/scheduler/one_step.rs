//! One-step commits: a prewrite that validates its transaction's reads, and commits with 1PC.
//!
//! # Problem
//!
//! The reads must hold at the commit timestamp. Latches cannot ensure that: a range has none, and a latch on a key that everybody
//! reads would make all commits run one at a time.
//!
//! # Rule
//!
//! The prewrite latches only the keys that it writes, and reads the others as a client would.
//!
//! 1. It takes a snapshot, which confirms the term.
//! 2. It publishes in-memory locks for its writes, and then asks PD for the commit timestamp.
//! 3. It raises `max_ts` to that timestamp, checks the in-memory locks on its reads, and takes a second snapshot.
//! 4. Its job validates the reads in that snapshot, and writes commit records.
//!
//! Without a usable timestamp, the job writes the locks of 2PC, and the client validates.
//!
//! # Why it is safe
//!
//! Steps 1 and 2 are those of a `group`, so no read at or above the commit timestamp misses the writes. Step 3 is that of
//! [every read](crate::concurrency), so no write at or below it escapes the validation. A prewrite that meets a lock releases
//! everything before it waits, so two of them cannot block each other.
//!
//! # Example
//!
//! ```text
//! 10 and 11 have read a and b   10 locks a in memory, and 11 locks b
//! PD issues 20 to 10            it meets the lock on b, and releases a
//! PD issues 21 to 11            its reads hold, so it commits b
//! 10 runs again, at 22          b has changed: a write conflict
//! ```

use base::{MonoTime, Ts};
use engine::kv::SnapshotRef;

use super::task::State;
use super::{CommitTimestampRequest, Effects, Scheduler, TaskId, TermAndEpoch};
use crate::command::{Command, Output, Prewrite, Prewritten};
use crate::concurrency::Guard;
use crate::error::Error;
use crate::injected_bugs::{self, Bug};

/// What a one-step commit holds from step 2 until its task ends.
pub struct OneStep {
    _locks: Guard,
    /// A reader below this has ignored the locks.
    min_commit_ts: Ts,
    /// Between steps 3 and 4: the commit timestamp, and the term and range version in which it was issued.
    issued: Option<(Ts, TermAndEpoch)>,
}

impl Scheduler {
    /// Continues with step 2 or step 4.
    pub(super) fn on_one_step_snapshot(&mut self, now: MonoTime, id: TaskId, snapshot: SnapshotRef, fx: &mut Effects) {
        let task = self.tasks.get_mut(&id).expect("the task exists");
        let prewrite = prewrite_of(&task.command);
        let step = task.one_step.get_or_insert_with(|| {
            let (min_commit_ts, locks) = self.concurrency.lock_keys(prewrite.memory_locks(), prewrite.min_commit_ts);
            Box::new(OneStep {
                _locks: locks,
                min_commit_ts,
                issued: None,
            })
        });
        if let Some((commit_ts, term_epoch)) = step.issued.take()
            && term_epoch == task.term_epoch
        {
            return self.run_at(now, id, snapshot, Some(commit_ts), fx);
        }
        self.set_state(now, id, State::Stamping(snapshot));
        fx.commit_timestamps.push(CommitTimestampRequest { task: id, count: 1 });
    }

    /// Continues with step 3. `snapshot` is the first one.
    pub(super) fn on_one_step_timestamp(
        &mut self,
        now: MonoTime,
        id: TaskId,
        snapshot: SnapshotRef,
        issued: Option<Ts>,
        fx: &mut Effects,
    ) {
        let task = self.tasks.get_mut(&id).expect("the task exists");
        let step = task.one_step.as_mut().expect("locks precede the timestamp");
        let Some(commit_ts) = issued.filter(|ts| *ts >= step.min_commit_ts) else {
            return self.run(now, id, snapshot, fx);
        };
        step.issued = Some((commit_ts, task.term_epoch));
        self.concurrency.raise_max_ts_by_tso(commit_ts);
        if injected_bugs::on(Bug::OneStepMissesWritesInFlight) {
            return self.run_at(now, id, snapshot, Some(commit_ts), fx);
        }
        let prewrite = prewrite_of(&task.command);
        let reads = prewrite.reads.as_ref().expect("a one-step commit has reads");
        match reads.check_memory_locks(&self.concurrency, prewrite.start_ts, commit_ts) {
            Ok(()) => self.take_snapshot(now, id, fx),
            Err(Error::Locked(locked)) => {
                self.respond(now, id, Ok(Output::Prewritten(Prewritten::blocked_by(vec![*locked]))), fx);
                self.end(now, id, fx);
            }
            Err(error) => self.fail(now, id, error, fx),
        }
    }
}

fn prewrite_of(command: &Command) -> &Prewrite {
    let Command::Prewrite(prewrite) = command else {
        unreachable!("only a prewrite commits in one step")
    };
    prewrite
}
