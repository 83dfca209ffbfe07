//! Keeps the states of a standby out of the log.
//!
//! A standby's follower applies a transaction of its source in parts, so the cluster passes through states that hold half of one.
//! A standby records its job before its first write. A time is therefore safe if a later list of jobs has no standby.
//!
//! A standby's keys have a gap, and the other keys stay restorable. Fenced keys have one after their last write, so that no restore
//! presents them as the state of a later time.

use std::time::Duration;

use backup::log::gaps::SWITCHOVER;
use backup::{Error, Result, span};
use base::{Ts, runtime};
use pd::jobs::{Job, Kind};
use pd::role::Role;
use proto::ferrite_backup::{Family, Gap, Span};

use crate::forget::Claim;
use crate::{Cluster, breaks, lease};

/// An unavailable region stalls the feed, but must not keep the follower from starting.
const FENCES_TIMEOUT: Duration = Duration::from_secs(10);
pub use backup::log::gaps::STANDBY as CAUSE;

/// Keys of a track that are not a primary.
#[derive(Clone)]
pub struct Closed {
    pub span: Span,
    /// [`CAUSE`] or [`SWITCHOVER`].
    pub cause: &'static str,
    /// Their gap starts after this time, or later.
    pub since: Ts,
}

/// The standbys and the fenced keys within a track.
#[derive(Default)]
pub struct Standbys {
    pub active: Vec<Closed>,
    /// Each with a timestamp after its promotion.
    pub promoted: Vec<(Span, Ts)>,
}

impl Closed {
    /// Returns the keys of a gap that lasts for as long as they are closed.
    pub fn of_gap(gap: Gap) -> Option<Closed> {
        Some(Closed {
            cause: [CAUSE, SWITCHOVER].into_iter().find(|cause| gap.cause == *cause)?,
            span: gap.span?,
            since: Ts(gap.after_ts),
        })
    }

    pub fn is_among(&self, all: &[Closed]) -> bool {
        all.iter().any(|other| (&other.span, other.cause) == (&self.span, self.cause))
    }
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

/// Returns false for the gap of fenced keys, and of a standby that is only a part of the `followed` keys.
pub fn counts_as_lag(gap: &Gap, followed: &[Span]) -> bool {
    gap.cause != SWITCHOVER && (gap.cause != CAUSE || gap.span.as_ref().is_none_or(|span| followed.contains(span)))
}

async fn find(cluster: &Cluster, span: &Span, fenced: Vec<Span>) -> Result<Standbys> {
    let jobs = lease::recorded(cluster).await?;
    let of_switchover = |job: &Job| {
        Some(Closed {
            since: job.work.fence()?.phase.final_ts()?,
            span: span::select(span, &job.spans)?,
            cause: SWITCHOVER,
        })
    };
    let mut found = Standbys {
        active: jobs.unfinished.iter().filter_map(of_switchover).collect(),
        promoted: Vec::new(),
    };
    if span.family() != Family::Txn {
        return Ok(found);
    }
    let standbys = jobs.unfinished.iter().filter(|job| Role::of(job) == Role::Standby);
    let mut spans = Claim::Fence.unrecorded(fenced, &jobs.unfinished);
    spans.extend(standbys.filter_map(|job| span::select(span, &job.spans)));
    if span::outside(span, &spans).is_empty() {
        return Err(Error::Standby);
    }
    let (cause, since) = (CAUSE, Ts(0));
    found
        .active
        .extend(spans.into_iter().map(|span| Closed { span, cause, since }));
    let promotions = jobs.succeeded.iter().filter(|job| job.kind() == Kind::Promotion);
    let promoted = promotions.filter_map(|job| Some((span::select(span, &job.spans)?, whole_from(job))));
    found.promoted.extend(promoted);
    Ok(found)
}

/// Returns a time from which the keys of a promotion have whole transactions. It moves its recovery point there before it ends.
fn whole_from(promotion: &Job) -> Ts {
    let point = promotion.work.standby().map(|state| Ts(state.target_ts));
    let moved = point.filter(|ts| ts.physical_ms() >= promotion.started_ms);
    moved.unwrap_or(Ts::compose(promotion.ended_ms + 1, 0))
}
