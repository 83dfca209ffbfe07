//! Keeps the states of a standby out of the log.
//!
//! A standby's follower applies a transaction of its source in parts, so the cluster passes through states that hold half of one.
//! A standby records its job before its first write. A time is therefore safe if a later list of jobs has no standby.
//!
//! A standby's keys have a gap, and the other keys stay restorable.

use std::time::Duration;

use backup::{Error, Result, span};
use base::{Ts, runtime};
use pd::role::Role;
use proto::ferrite_backup::{Family, Gap, Span};
use proto::jobs::PROMOTE;

use crate::forget::Claim;
use crate::{Cluster, breaks, lease};

/// An unavailable region stalls the feed, but must not keep the follower from starting.
const FENCES_TIMEOUT: Duration = Duration::from_secs(10);
/// The cause of a standby's gap. A follower that resumes recognizes the gap by it.
pub const CAUSE: &str = "a standby";

/// The standbys within a track.
#[derive(Default)]
pub struct Standbys {
    pub active: Vec<Span>,
    /// Each with a timestamp after its promotion.
    pub promoted: Vec<(Span, Ts)>,
}

/// Fails with [`Error::Standby`] if a standby writes to all of a transactional `span`.
pub async fn check_jobs(cluster: &Cluster, span: &Span) -> Result<Standbys> {
    find(cluster, span, Vec::new()).await
}

/// Like [`check_jobs`], but also finds a standby whose job was lost with PD. It wakes the regions.
pub async fn check(cluster: &Cluster, span: &Span) -> Result<Standbys> {
    let mut fenced = Vec::new();
    if span.family() == Family::Txn
        && let Ok(Ok(history)) = runtime::timeout(FENCES_TIMEOUT, breaks::list(cluster, std::slice::from_ref(span))).await
    {
        fenced = Claim::Fence.spans(&history);
    }
    find(cluster, span, fenced).await
}

/// Returns a time by which a standby without a job had ended, or `None` if it still has its fence.
pub async fn ended_by(cluster: &Cluster, span: &Span) -> Result<Option<Ts>> {
    let history = breaks::list(cluster, std::slice::from_ref(span)).await?;
    Ok(history.fences.is_empty().then_some(cluster.timestamp().await?))
}

/// Returns true for the gap of a standby that is only a part of the `followed` keys. It does not count as lag.
pub fn is_partial_gap(gap: &Gap, followed: &[Span]) -> bool {
    gap.cause == CAUSE && gap.span.as_ref().is_some_and(|span| !followed.contains(span))
}

async fn find(cluster: &Cluster, span: &Span, fenced: Vec<Span>) -> Result<Standbys> {
    if span.family() != Family::Txn {
        return Ok(Standbys::default());
    }
    let jobs = lease::recorded(cluster).await?;
    let standbys = jobs.unfinished.iter().filter(|job| Role::of(job) == Role::Standby);
    let mut active = Claim::Fence.unrecorded(fenced, &jobs.unfinished);
    active.extend(standbys.filter_map(|job| span::select(span, &job.spans)));
    if span::outside(span, &active).is_empty() {
        return Err(Error::Standby);
    }
    let promotions = jobs.succeeded.iter().filter(|job| job.kind == PROMOTE);
    let promoted = promotions.filter_map(|job| Some((span::select(span, &job.spans)?, Ts::compose(job.ended_ms + 1, 0))));
    Ok(Standbys {
        active,
        promoted: promoted.collect(),
    })
}
