//! Serves the requests about backup schedules, and notices lost agents. [`crate::backups`] has the rules.

use proto::ferrite_agent::change::Kind;
use proto::ferrite_agent::{Change, Edit, edit};

use super::*;

impl<T> Machine<T> {
    pub(super) fn plan_backups(&mut self, wall: WallTime, mut change: Kind) -> Result<Step, Error> {
        let (level, feature) = required_level(&change);
        let allowed = self.state.cluster_level().require(level, feature);
        allowed.map_err(|error| Error::Invalid {
            reason: error.to_string(),
        })?;
        if self.state.cluster_level() < ClusterLevel::V0_6 {
            // A member of an earlier release would not start the same runs.
            match &mut change {
                Kind::Claim(agent) => agent.runs_helpers = false,
                Kind::Report(report) => report.helpers = None,
                Kind::Edit(_) | Kind::LoseAgent(_) | Kind::LoseRun(_) => {}
            }
        }
        self.agents.on_request(&change);
        Ok(if crate::backups::plan(&self.state.backups, &change, wall.0)? {
            Step::Propose(command(wall, change))
        } else {
            Step::Reply(Reply::Backups(self.state.backups.clone()))
        })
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

fn required_level(change: &Kind) -> (ClusterLevel, &'static str) {
    match change {
        Kind::Edit(Edit {
            kind: Some(edit::Kind::Create(spec) | edit::Kind::Replace(spec)),
            ..
        }) if spec.full_every_ms > 0 => (ClusterLevel::V0_6, "--full-every"),
        _ => (ClusterLevel::V0_5, "a backup schedule"),
    }
}

fn command(wall: WallTime, change: Kind) -> Command {
    let (now_ms, kind) = (wall.0, Some(change));
    Command::Backups(Change { now_ms, kind })
}
