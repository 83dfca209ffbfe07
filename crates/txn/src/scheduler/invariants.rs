//! The invariants that hold after every step. They are checked in release builds too: a store that stops can be restarted, while
//! one that continues could replicate a write that breaks isolation. The cost is constant, plus two lookups per effect.

use base::MonoTime;

use super::task::State;
use super::{Effects, Scheduler, TaskId};

impl Scheduler {
    /// Panics if the step at `now` that returned `fx` has broken an invariant.
    pub(super) fn check_invariants(&self, now: MonoTime, fx: &Effects) {
        self.check_accounting();
        self.check_timers(now);
        self.check_effects(fx);
    }

    /// No task, quota or latch is leaked.
    fn check_accounting(&self) {
        let (tasks, admitted, queued, waiting) = (self.tasks.len(), self.quota.commands, self.queued, self.waits.len());
        assert!(
            tasks == admitted + queued + waiting,
            "{tasks} tasks, but {admitted} are admitted, {queued} queued and {waiting} in a lock wait"
        );
        let latching = self.latches.tasks();
        assert!(
            latching <= admitted,
            "{latching} tasks hold or await latches, but only {admitted} are admitted"
        );
        if admitted == 0 {
            assert_eq!(self.quota.bytes, 0, "quota is in use, but no task is admitted");
            assert!(self.syncing.is_empty(), "a timestamp is awaited, but no task is admitted");
        }
    }

    /// Every wait ends: queued tasks and lock waiters have a timer, and no timer is overdue.
    fn check_timers(&self, now: MonoTime) {
        let (timers, expected) = (self.timers.len(), self.queued + self.waits.len()..=self.tasks.len());
        assert!(expected.contains(&timers), "{timers} timers, expected {expected:?}");
        let first = self.timers.first();
        assert!(first.is_none_or(|(at, _)| *at > now), "timer {first:?} is overdue at {now:?}");
    }

    /// A command reads and writes only under its latches, and writes only in the term of its snapshot.
    fn check_effects(&self, fx: &Effects) {
        let state = |id: TaskId| &self.tasks[&id].state;
        for &(id, _) in &fx.snapshots {
            assert!(matches!(state(id), State::Snapshot), "{id:?} does not await its snapshot");
            assert!(
                !self.latches.is_blocked(id),
                "{id:?} takes a snapshot before it has its latches"
            );
        }
        for id in fx.jobs.iter().map(|job| job.task) {
            assert!(matches!(state(id), State::Running), "{id:?} does not await its job");
            assert!(!self.latches.is_blocked(id), "{id:?} runs before it has its latches");
        }
        for id in fx.commit_timestamps.iter().map(|request| request.task) {
            assert!(matches!(state(id), State::Stamping(_)), "{id:?} does not await timestamps");
            assert!(self.latches.holds_all(id), "{id:?} gets timestamps without its latches");
        }
        for write in &fx.writes {
            let (id, task) = (write.task, &self.tasks[&write.task]);
            assert!(matches!(task.state, State::Writing(_)), "{id:?} does not await its write");
            assert!(self.latches.holds_all(id), "{id:?} writes without its latches");
            assert_eq!(
                write.ctx.term, task.term_epoch.term,
                "{id:?} writes outside the term of its snapshot"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::driver::{Driver, prewrite};
    use crate::scheduler::{Config, Event};

    /// Returns a driver whose only task has a write in flight.
    fn writing() -> Driver {
        let mut driver = Driver::new(Config::default());
        driver.hold_writes = true;
        driver.submit(Command::Prewrite(prewrite(10, &["a"])));
        driver
    }

    #[test]
    #[should_panic(expected = "1 tasks, but 2 are admitted")]
    fn leaked_quota_is_detected() {
        let mut driver = writing();
        driver.scheduler.quota.commands += 1;
        driver.step(Event::Tick);
    }

    #[test]
    #[should_panic(expected = "writes without its latches")]
    fn a_write_without_latches_is_detected() {
        let mut driver = writing();
        let fx = Effects {
            writes: driver.held.drain(..).collect(),
            ..Effects::default()
        };
        driver.scheduler.latches.release(fx.writes[0].task);
        driver.scheduler.check_invariants(driver.now, &fx);
    }
}
