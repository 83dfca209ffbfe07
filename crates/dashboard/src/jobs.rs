//! The backups, restores and migrations that the dashboard and `ferrite ctl status` show. Their keys and locations are left out.

use std::time::Duration;

use base::{ClockMap, WallTime};
use proto::jobs::{BACKUP, CONTINUOUS_BACKUP, Jobs, STANDBY};
use serde::{Deserialize, Serialize};

use crate::health::{Condition, Finding};

/// Of the running and of the unfinished jobs, each.
const JOBS_MAX: usize = 10;
/// A continuous backup or a standby that is further behind needs attention.
const LAG_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobsView {
    /// The time of the snapshot of the latest successful backup.
    pub last_backup_ms: Option<u64>,
    running: Vec<Job>,
    unfinished: Vec<Job>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Job {
    id: String,
    kind: String,
    #[serde(default)]
    is_lagging: bool,
}

impl JobsView {
    pub fn of(jobs: &Jobs, clock: &ClockMap) -> JobsView {
        let [running, unfinished] = [&jobs.running, &jobs.unfinished].map(|jobs| {
            let view = jobs.iter().take(JOBS_MAX).map(|job| Job {
                id: job.id.clone(),
                kind: job.kind.clone(),
                is_lagging: pd_server::jobs::lag(job, clock, WallTime::now()).is_some_and(|lag| lag > LAG_MAX),
            });
            view.collect()
        });
        JobsView {
            last_backup_ms: pd_server::jobs::last_backup_time(jobs, clock).map(|time| time.0),
            running,
            unfinished,
        }
    }

    /// The jobs' part of the health model.
    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        let running = self.running.iter().filter(|job| job.kind != BACKUP);
        self.unfinished
            .iter()
            .map(Job::while_unfinished)
            .chain(running.map(Job::while_running))
    }
}

impl Job {
    fn while_unfinished(&self) -> Finding {
        let Job { id, kind, .. } = self;
        let (condition, message, remedy) = match kind.as_str() {
            CONTINUOUS_BACKUP => (Condition::JobLagging, "A continuous backup has stopped".to_owned(), ""),
            STANDBY => (
                Condition::JobLagging,
                "A standby has stopped following its source".to_owned(),
                " run `ferrite ctl promote`,",
            ),
            _ => (
                Condition::JobUnfinished,
                format!("A {kind} job is unfinished, so its keys are only partly written"),
                "",
            ),
        };
        let action = format!("Repeat its command,{remedy} or run `ferrite ctl job forget {id}`. See `ferrite ctl job`.");
        Finding {
            action: Some(action),
            ..Finding::with_message(condition, message)
        }
    }

    fn while_running(&self) -> Finding {
        let kind = &self.kind;
        if self.is_lagging {
            let message = format!("A {kind} job is more than {} minutes behind", LAG_MAX.as_secs() / 60);
            return Finding::with_message(Condition::JobLagging, message);
        }
        Finding {
            // It does not write to the cluster, so clients need not keep away.
            action: (kind == CONTINUOUS_BACKUP).then(|| "See `ferrite ctl job` for its lag.".to_owned()),
            ..Finding::with_message(Condition::JobRunning, format!("A {kind} job is running"))
        }
    }
}
