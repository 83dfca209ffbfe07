//! Compares a standby with its source: while both run, and when a follower of TiKV stops.

use std::time::Duration;

use base::Ts;
use client::KeyRange;
use pd::jobs::Kind;
use proto::ferrite_backup::StandbyCheckpoint;

use super::{Route, Scope, Standby, begun_jobs, invalidate, safe_point_name, set_state};
use crate::Site;
use crate::lease::Lease;
use crate::text::excerpt;
use crate::transfer::origin::Origin;
use crate::transfer::source::Source;
use crate::transfer::{Comparison, Context, Error, Notice, Notify, Result, verify};

const SAFE_POINT_TTL: Duration = Duration::from_secs(600);

/// Compares the two snapshots of each recovery point. Raw data is compared as it is.
pub async fn compare(source: &Site, target: &Site, scope: &Scope, notify: Notify<'_>) -> Result<Vec<(Standby, Comparison)>> {
    let mut results = Vec::new();
    for route in &Box::pin(scope.connect(source, target)).await? {
        let jobs = begun_jobs(&route.to.connections).await?;
        let state = route
            .find_checkpoint(jobs.running.iter().chain(&jobs.unfinished).chain(&jobs.succeeded))
            .filter(|state| state.source_ts > 0)
            .ok_or(Error::NothingToCompare)?;
        let comparison = Box::pin(at_point(route, &state, notify)).await?;
        results.push((route.standby(state), comparison));
    }
    Ok(results)
}

/// Compares two snapshots while GC spares them.
pub(super) async fn snapshots(
    source: &Source<'_>,
    target: &Source<'_>,
    range: &KeyRange,
    notify: Notify<'_>,
) -> Result<Comparison> {
    let work = target.protect("compare", SAFE_POINT_TTL, verify::compare(source, target, range, notify));
    let compared = source.protect("compare", SAFE_POINT_TTL, work).await;
    futures::join!(source.release("compare"), target.release("compare"));
    compared
}

/// Compares the recovery point at which the follower has just stopped, and stores the result in the job's record.
pub(super) async fn record(
    route: &Route,
    lease: &Lease<'_>,
    mut state: StandbyCheckpoint,
    cancel: impl Future<Output = ()>,
    notify: Notify<'_>,
) -> Result<Comparison> {
    let predecessors = lease.predecessors().await?;
    let is_unchanged = route.find_checkpoint(&predecessors).is_some_and(|found| found == state);
    if !is_unchanged || predecessors.iter().any(|job| job.kind() != Kind::Standby) {
        return Err(Error::TakenOverBeforeComparison);
    }
    set_state(lease, &state);
    lease.set_gc_barrier(safe_point_name(&state));
    lease.set_progress(backup::Progress::phase("verify"));
    lease.begin().await?;
    let comparison = tokio::select! {
        biased;
        () = cancel => return Err(Error::StoppedBeforeComparison),
        comparison = Box::pin(at_point(route, &state, notify)) => comparison?,
    };
    if comparison.differences == 0 {
        state.compared_ts = state.source_ts;
    } else {
        notify(Notice::PointDropped);
        invalidate(&mut state, &route.range);
    }
    set_state(lease, &state);
    Ok(comparison)
}

/// Also reports the first difference.
async fn at_point(route: &Route, state: &StandbyCheckpoint, notify: Notify<'_>) -> Result<Comparison> {
    let origin = Origin::new(&route.from, &route.range);
    let read_ts = if route.from.is_txn() {
        Ts(state.source_ts)
    } else {
        route.from.pd().timestamp().await?
    };
    let [source, target] = [(&route.from, state.source_ts), (&route.to, state.target_ts)].map(|(cluster, ts)| Source {
        cluster,
        ts: Ts(ts),
        reads_ttl: state.keeps_ttl,
    });
    let comparison = snapshots(&source, &target, &route.range, notify).await?;
    origin.check_since(read_ts).await.context("cannot compare with the source")?;
    if let Some((key, difference)) = &comparison.first_difference {
        notify(Notice::Difference {
            key: excerpt(key),
            difference,
        });
    }
    Ok(comparison)
}
