//! [`Worker`]: performs the task of one run while PD confirms that run, and reports the result.
//!
//! It sends heartbeats of its own. PD thus notices a worker that hangs, and a paused agent interrupts nothing.

use std::pin::pin;
use std::time::Duration;

use base::runtime;
use proto::ferrite_agent::{Outcome, Report};

use super::task::Task;
use super::{Error, Notice, Places, Result};
use crate::Site;
use crate::follower::Stop;
use crate::schedules::Link;

/// How long a follower may take to catch up and to release its lease. Its successor resumes it in any case.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Worker<'a> {
    pub site: &'a Site,
    pub places: &'a dyn Places,
    pub run_id: u64,
    /// A follower catches up before it stops. Any other task is cancelled.
    pub stop: &'a Stop,
    pub notify: &'a dyn Fn(Notice),
}

impl Worker<'_> {
    /// Fails only if the run cannot start, because PD gets any later failure. `orphaned` completes when the agent has died.
    pub async fn run(&self, orphaned: impl Future<Output = ()>) -> Result<()> {
        let (link, mut orphaned) = (Link::connect(self.site).await?, pin!(orphaned));
        let assignment = link.report(&Report::new(self.run_id, Outcome::Running)).await?;
        let task = Task::new(self, &link, assignment.ok_or(Error::RunLost)?);
        let mut work = Box::pin(task.perform());
        let outcome = tokio::select! {
            biased;
            () = self.stop.requested() => None,
            () = &mut orphaned => {
                // Nothing can be logged any more, so the work must not run again.
                let _lost_either_way = link.report(&Error::Orphaned.report(self.run_id)).await;
                return Ok(());
            }
            () = self.heartbeats(&link, &task) => None,
            outcome = &mut work => Some(outcome),
        };
        if outcome.is_none() && task.kind().is_follower() {
            // Without heartbeats, the loss of a helper would go unnoticed.
            task.crew.set_helpers(Vec::new());
            self.stop.request();
            let _stopped_either_way = runtime::timeout(STOP_TIMEOUT, &mut work).await;
        }
        drop(work);
        let report = match outcome {
            None => Report::new(self.run_id, Outcome::Stopped),
            Some(Ok(report)) => report,
            Some(Err(error)) => {
                let report = error.report(self.run_id);
                (self.notify)(Notice::Failed(error));
                report
            }
        };
        (self.notify)(Notice::Ended(report.outcome()));
        // A finished backup is worth waiting for PD. The agent kills a worker that it has asked to stop.
        while link.report(&report).await.is_err() {
            if runtime::timeout(self.site.timings.job_renewal, &mut orphaned).await.is_ok() {
                break;
            }
        }
        Ok(())
    }

    /// Returns when PD no longer has the run.
    async fn heartbeats(&self, link: &Link, task: &Task<'_>) {
        let (started, timings, crew) = (runtime::now(), self.site.timings, &task.crew);
        loop {
            runtime::sleep(timings.job_renewal).await;
            let mut report = task.heartbeat();
            // A follower that does not get its lease fails after `job_wait`.
            report.is_settled = runtime::now().since(started) > timings.job_wait + 2 * timings.job_renewal;
            report.helpers = crew.requested();
            match link.report(&report).await {
                Ok(Some(assignment)) => crew.set_helpers(assignment.helper_ids),
                Ok(None) => return,
                Err(_) => {}
            }
        }
    }
}
