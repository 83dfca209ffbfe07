//! An operator's commands that take more than one call.

use backup::Location;
use base::runtime;
use pd::backups::{ProblemKind, problems};
use proto::ferrite_agent::edit::Kind;
use proto::ferrite_agent::{Backups, Done, Outcome, Run, Schedule, TaskKind};

use super::{Error, Link, POLL_INTERVAL, Result};
use crate::owner::marks;

pub fn find<'a>(backups: &'a Backups, name: &str) -> Result<&'a Schedule> {
    let found = backups.schedules.iter().find(|schedule| schedule.name == name);
    found.ok_or_else(|| Error::Unknown(name.to_owned()))
}

impl Link {
    /// Fails if a start at new addresses has paused the schedule, because only [`Link::resume_moved`] says that this is no copy.
    pub async fn resume(&self, schedule: &Schedule) -> Result<()> {
        if schedule.is_moved {
            return Err(Error::Moved(schedule.name.clone()));
        }
        self.edit(&schedule.name, Kind::SetPaused(false)).await
    }

    /// Confirms that the cluster at its new addresses is no copy. Resumes the schedules that the move has paused, and returns
    /// their names.
    pub async fn resume_moved(&self) -> Result<Vec<String>> {
        marks::confirm_move(&self.connections).await?;
        let mut resumed = Vec::new();
        for schedule in self
            .list()
            .await?
            .0
            .schedules
            .into_iter()
            .filter(|schedule| schedule.is_moved)
        {
            self.edit(&schedule.name, Kind::SetPaused(false)).await?;
            resumed.push(schedule.name);
        }
        Ok(resumed)
    }

    /// Takes a backup now, and ends the backoff, if the schedule that writes to `location` has failed.
    pub async fn retry_failed(&self, location: &Location) -> Result<()> {
        for schedule in self.list().await?.0.schedules {
            let has_failed = schedule.tasks.iter().any(|task| task.failure.is_some());
            if has_failed && !schedule.is_paused && schedule.location() == Some(location.to_string()) {
                self.edit(&schedule.name, Kind::RunNow(Done {})).await?;
            }
        }
        Ok(())
    }

    /// Waits for the success or the failure of a backup whose run is newer than `last_run_id`.
    pub async fn wait_for_backup(&self, name: &str, last_run_id: u64) -> Result<Run> {
        let mut had_agent = runtime::now();
        loop {
            let (backups, now_ms) = self.list().await?;
            let schedule = find(&backups, name)?;
            let is_new = |run: &&Run| run.id > last_run_id && run.kind() == TaskKind::Backup && run.outcome() != Outcome::Stopped;
            if let Some(run) = schedule.history.iter().find(is_new) {
                return Ok(run.clone());
            }
            if schedule.is_paused {
                return Err(Error::Paused(name.to_owned()));
            }
            let mut obstacles = problems(schedule, &backups.agents, now_ms);
            obstacles.retain(|problem| matches!(problem.kind, ProblemKind::NoAgent | ProblemKind::AgentDiffers));
            match obstacles.first().filter(|_| schedule.runs().next().is_none()) {
                Some(_) if runtime::now().since(had_agent) < self.connections.timings().job_wait => {}
                Some(obstacle) => return Err(Error::CannotStart(obstacle.text.clone())),
                None => had_agent = runtime::now(),
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
    }
}
