//! The backups, restores and migrations that the dashboard and `ferrite ctl status` show. Their keys and locations are left out.

use base::Ts;
use proto::jobs::Jobs;
use serde::{Deserialize, Serialize};

use crate::health::{Condition, Finding};

/// Of the running and of the unfinished jobs, each.
const JOBS_MAX: usize = 10;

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
}

impl JobsView {
    pub fn of(jobs: &Jobs) -> JobsView {
        let [running, unfinished] = [&jobs.running, &jobs.unfinished].map(|jobs| {
            let view = jobs.iter().take(JOBS_MAX).map(|job| Job {
                id: job.id.clone(),
                kind: job.kind.clone(),
            });
            view.collect()
        });
        JobsView {
            last_backup_ms: jobs.last_backup().map(|job| Ts(job.snapshot_ts).physical_ms()),
            running,
            unfinished,
        }
    }

    /// The jobs' part of the health model.
    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        let unfinished = self.unfinished.iter().map(|Job { id, kind }| {
            let message = format!("A {kind} job is unfinished, so its keys are only partly written");
            let action = format!("Repeat its command, or run `ferrite ctl job forget {id}`. See `ferrite ctl job`.");
            Finding {
                action: Some(action),
                ..Finding::with_message(Condition::JobUnfinished, message)
            }
        });
        let writing = self.running.iter().filter(|job| job.kind != proto::jobs::BACKUP);
        let running = |job: &Job| Finding::with_message(Condition::JobRunning, format!("A {} job is running", job.kind));
        unfinished.chain(writing.map(running))
    }
}
