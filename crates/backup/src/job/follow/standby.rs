//! Keeps the states of a standby out of the log.
//!
//! A standby's follower applies a transaction of its source in parts, so the cluster passes through states that hold half of one.
//! A standby records its job before its first write. A time is therefore safe if a later list of jobs has no standby.

use std::time::Duration;

use base::Ts;
use proto::ferrite_backup::{Family, Span};
use proto::jobs::{PROMOTE, STANDBY};

use crate::job::{Cluster, breaks, lease};
use crate::{Error, Result, span};

/// An unavailable region stalls the feed, but must not keep the follower from starting.
const FENCES_TIMEOUT: Duration = Duration::from_secs(10);

/// Fails with [`Error::Standby`] if a standby writes to a transactional `span`. Otherwise returns the parts that were promoted,
/// each with a timestamp after its promotion.
pub async fn check_jobs(cluster: &Cluster, span: &Span) -> Result<Vec<(Span, Ts)>> {
    if span.family() != Family::Txn {
        return Ok(Vec::new());
    }
    let jobs = lease::recorded(cluster).await?;
    let mut standbys = jobs
        .unfinished
        .iter()
        .filter(|job| job.kind == STANDBY || job.kind == PROMOTE);
    if standbys.any(|job| span::select(span, &job.spans).is_some()) {
        return Err(Error::Standby);
    }
    let promotions = jobs.succeeded.iter().filter(|job| job.kind == PROMOTE);
    let promoted = promotions.filter_map(|job| Some((span::select(span, &job.spans)?, Ts::compose(job.ended_ms + 1, 0))));
    Ok(promoted.collect())
}

/// Like [`check_jobs`], but also finds a standby whose job was lost with PD. It wakes the regions.
pub async fn check(cluster: &Cluster, span: &Span) -> Result<()> {
    check_jobs(cluster, span).await?;
    if span.family() == Family::Txn
        && let Ok(Ok(history)) = tokio::time::timeout(FENCES_TIMEOUT, breaks::list(cluster, std::slice::from_ref(span))).await
        && !history.fences.is_empty()
    {
        return Err(Error::Standby);
    }
    Ok(())
}
