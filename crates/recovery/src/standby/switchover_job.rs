//! The record of a switchover in its target, from which the status reports an interrupted one.

use pd::jobs::{Job, RUNNING, UNFINISHED, Work};

use crate::Connections;
use crate::lease::{self, Lease};

/// Returns the record of a switchover of these standbys.
pub(super) fn new(source_id: u64, standby_ids: Vec<String>) -> Job {
    Job::new(Work::Switchover { standby_ids }, subject(source_id), Vec::new())
}

/// Records the switchover of these standbys, in place of its earlier attempts.
pub(super) async fn begin(target: &Connections, lease: &Lease<'_>, standby_ids: &[String]) -> backup::Result<()> {
    lease.begin().await?;
    let stopped = lease::list(target).await?.unfinished;
    forget(target, &stopped, |id| standby_ids.contains(id)).await
}

/// Deletes the switchovers from one source, or from all, that have no standby left. A killed one may still count as running.
pub(super) async fn forget_ended(target: &Connections, source_id: Option<u64>) -> backup::Result<()> {
    let mut jobs = lease::recorded(target).await?.unfinished;
    let left = Vec::from_iter(jobs.iter().filter_map(|job| Some(job.work.standby()?.id.clone())));
    jobs.retain(|job| source_id.is_none_or(|id| job.subject == subject(id)));
    forget(target, &jobs, |id| !left.contains(id)).await
}

/// The subject of each record of a standby or a switchover names the other cluster.
pub(super) fn subject(cluster_id: u64) -> String {
    format!("cluster {cluster_id}")
}

/// Deletes the switchovers among `jobs` whose standbys are all selected.
async fn forget(target: &Connections, jobs: &[Job], is_selected: impl Fn(&String) -> bool) -> backup::Result<()> {
    for job in jobs {
        if matches!(&job.work, Work::Switchover { standby_ids } if standby_ids.iter().all(&is_selected)) {
            let ops = [RUNNING, UNFINISHED].map(|prefix| lease::delete(prefix, &job.id));
            lease::transact(target, None, ops.into()).await?;
        }
    }
    Ok(())
}
