//! Serves the requests about backup schedules, and notices lost agents. [`crate::backups`] has the rules.

use proto::ferrite_agent::Change;
use proto::ferrite_agent::change::Kind;

use super::*;

impl<T> Machine<T> {
    pub(super) fn plan_backups(&mut self, wall: WallTime, mut change: Kind) -> Result<Step, Error> {
        crate::backups::restrict(&mut change, self.state.level)?;
        self.agents.on_request(&change);
        Ok(if crate::backups::plan(&self.state.backups, &change, wall.0)? {
            Step::Propose(command(wall, change))
        } else {
            Step::Reply(Reply::Backups(self.state.backups.clone()))
        })
    }

    pub(super) fn plan_suspension(&self) -> Result<Step, Error> {
        let allowed = self.state.level.require(base::level::gates::SUSPEND_BACKUPS);
        allowed.map_err(|error| Error::Invalid {
            reason: error.to_string(),
        })?;
        Ok(Step::Propose(Command::SuspendBackups(true)))
    }

    pub(super) fn maybe_lose_agents(&mut self, now: MonoTime, wall: WallTime, effects: &mut Effects<T>) {
        if self.is_ready() && self.has_lease(now) {
            // The job lease of a lost run has expired by then, so its successor need not wait.
            for change in self.agents.take_lost(&self.state.backups, now, 2 * self.timings.job_lease) {
                self.propose(command(wall, change), None, effects);
            }
        }
    }
}

fn command(wall: WallTime, change: Kind) -> Command {
    let (now_ms, kind) = (wall.0, Some(change));
    Command::Backups(Change { now_ms, kind })
}
