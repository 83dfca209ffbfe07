//! The process of one run: performs its task while PD confirms the run, and reports the result.
//!
//! It sends heartbeats of its own. PD thus notices a worker that hangs, and a paused agent interrupts nothing.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result};
use base::{MonoTime, Timings};
use proto::ferrite_agent::{Outcome, Report};
use recovery::schedules::Link;
use rustix::process::{Signal, getpid, kill_process};

use super::config::Config;
use super::credentials::Credentials;
use super::stop_signal;
use super::tasks::Task;
use crate::backups::failures::describe;

/// How long a follower may take to catch up and to release its lease. Its successor resumes it in any case.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn run(config: &Config, run_id: u64, timings: Timings) -> Result<()> {
    let (mut signal, mut orphaned) = (pin!(stop_signal()?), pin!(agent_exit(Credentials::receive()?)));
    let link = Link::connect(&crate::site(&config.connection()?)).await?;
    let assignment = link.report(&Report::new(run_id, Outcome::Running)).await?;
    let assignment = assignment.context("PD no longer has this run")?;
    let task = Task::new(config, &link, assignment);
    let (mut work, stopped) = (Box::pin(task.perform()), Report::new(run_id, Outcome::Stopped));
    let report = tokio::select! {
        biased;
        () = &mut signal => {
            wind_down(&task, work).await;
            stopped
        }
        () = &mut orphaned => {
            // Nothing can be printed any more, so the work must not run again.
            link.report(&Report::failed(run_id, "its agent has crashed or was killed".to_owned())).await.ok();
            return Ok(());
        }
        () = heartbeats(&link, run_id, timings) => {
            // The agent sends SIGTERM too, unless it is paused. A second signal would cancel the follower.
            if tokio::time::timeout(2 * timings.job_renewal, &mut signal).await.is_err() {
                kill_process(getpid(), Signal::TERM)?;
            }
            wind_down(&task, work).await;
            stopped
        }
        outcome = &mut work => outcome.unwrap_or_else(|error| {
            eprintln!("warning: {error:#}");
            Report::failed(run_id, describe(&error))
        }),
    };
    eprintln!("the run has {}", report.outcome().name());
    // A finished backup is worth waiting for PD. The agent kills a worker that it has told to stop.
    while link.report(&report).await.is_err() {
        if tokio::time::timeout(timings.job_renewal, &mut orphaned).await.is_ok() {
            break;
        }
    }
    Ok(())
}

/// Returns when PD no longer has the run.
async fn heartbeats(link: &Link, run_id: u64, timings: Timings) {
    let (started, mut report) = (MonoTime::now(), Report::new(run_id, Outcome::Running));
    loop {
        tokio::time::sleep(timings.job_renewal).await;
        // A follower that does not get its lease fails after `job_wait`.
        report.is_settled = MonoTime::now().since(started) > timings.job_wait + 2 * timings.job_renewal;
        if let Ok(None) = link.report(&report).await {
            return;
        }
    }
}

/// Lets a follower react to the signal that the process has received. Any other task is cancelled.
async fn wind_down(task: &Task<'_>, work: impl Future<Output = Result<Report>>) {
    if task.kind().is_follower() {
        let _stopped_either_way = tokio::time::timeout(STOP_TIMEOUT, work).await;
    }
}

/// Keeps the certificates up to date, and returns when the agent has closed standard input.
async fn agent_exit(credentials: Credentials) {
    let _closed = tokio::task::spawn_blocking(move || credentials.follow_agent()).await;
}
