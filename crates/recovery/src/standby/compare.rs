//! Compares a standby with its source: for `migrate --compare` while both run, and when a follower of TiKV stops.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::Ts;
use client::KeyRange;
use proto::ferrite_backup::StandbyCheckpoint;
use proto::jobs::STANDBY;
use recovery::Connections;
use recovery::lease::Lease;
use tokio::signal::unix::{SignalKind, signal};

use super::{Route, begun_jobs, invalidate, point_fields, safe_point_name, set_state};
use crate::output::Field;
use crate::text::excerpt;
use crate::transfer::migrate::JobError;
use crate::transfer::origin::Origin;
use crate::transfer::safe_point::SafePoint;
use crate::transfer::source::Source;
use crate::transfer::verify::{self, Comparison};

const SAFE_POINT_TTL: Duration = Duration::from_secs(600);

/// Describes each standby, and returns whether the two snapshots of its recovery point are equal. Raw data is compared as it is.
pub(in crate::transfer) async fn run(routes: &[Route<'_>]) -> Result<Vec<(Vec<Field>, bool)>> {
    let mut results = Vec::new();
    for route in routes {
        let jobs = begun_jobs(&Connections::new(route.to.pd())).await?;
        let state = route
            .find_checkpoint(jobs.running.iter().chain(&jobs.unfinished).chain(&jobs.succeeded))
            .filter(|state| state.source_ts > 0)
            .context("no standby of this source has a complete copy of exactly these keys; see `ferrite ctl job`")?;
        let comparison = Box::pin(compare(route, &state)).await?;
        results.push((
            [point_fields(&state), comparison.summary()].concat(),
            comparison.differences == 0,
        ));
    }
    Ok(results)
}

/// Compares two snapshots while GC spares them.
pub(super) async fn snapshots(source: &Source<'_>, target: &Source<'_>, range: &KeyRange) -> Result<Comparison> {
    let [of_source, of_target] = [source, target].map(|side| SafePoint::new(side, "compare", SAFE_POINT_TTL));
    let compared = of_source
        .hold(of_target.hold(Box::pin(verify::compare(source, target, range))))
        .await;
    futures::join!(of_source.release(), of_target.release());
    compared
}

/// Compares the recovery point at which the follower has just stopped, and stores the result in the job's record.
///
/// This takes the lease again, because it may last much longer than a follower may take to stop.
pub(super) async fn record(route: &Route<'_>, connections: &Connections, state: StandbyCheckpoint) -> Result<Comparison> {
    eprintln!("comparing all data; repeat the signal to skip that");
    let spans = vec![route.span.clone()];
    let job = Lease::hold(connections, STANDBY, route.subject(), spans, async |lease| {
        Ok::<_, JobError>(record_with_lease(route, lease, state).await?)
    });
    job.await.map_err(|JobError(error)| error)
}

async fn record_with_lease(route: &Route<'_>, lease: &Lease<'_>, mut state: StandbyCheckpoint) -> Result<Comparison> {
    let handle = |kind| signal(kind).context("cannot handle signals");
    let (mut interrupts, mut terminations) = (handle(SignalKind::interrupt())?, handle(SignalKind::terminate())?);
    let predecessors = lease.predecessors().await?;
    let is_unchanged = route.find_checkpoint(&predecessors).is_some_and(|found| found == state);
    ensure!(
        is_unchanged && predecessors.iter().all(|job| job.kind == STANDBY),
        "another command has taken the standby over, so it was not compared; see `ferrite ctl job`"
    );
    set_state(lease, &state);
    lease.set_gc_barrier(safe_point_name(&state));
    lease.set_progress(backup::Progress::phase("verify"));
    lease.begin().await?;
    let compared = tokio::select! {
        comparison = Box::pin(compare(route, &state)) => Some(comparison?),
        _ = interrupts.recv() => None,
        _ = terminations.recv() => None,
    };
    let Some(comparison) = compared else {
        bail!("stopped before the data was compared; run `migrate --compare` before you promote");
    };
    if comparison.differences == 0 {
        state.compared_ts = state.source_ts;
    } else {
        eprintln!("the standby cannot be promoted; repeat the command, which copies the differences");
        invalidate(&mut state, route.range);
    }
    set_state(lease, &state);
    Ok(comparison)
}

/// Also prints the first difference.
async fn compare(route: &Route<'_>, state: &StandbyCheckpoint) -> Result<Comparison> {
    let origin = Origin::new(route.from, route.range).await?;
    let read_ts = if route.from.is_txn() {
        Ts(state.source_ts)
    } else {
        route.from.pd().timestamp().await?
    };
    let [source, target] = [(route.from, state.source_ts), (route.to, state.target_ts)].map(|(cluster, ts)| Source {
        cluster,
        ts: Ts(ts),
        reads_ttl: state.keeps_ttl,
    });
    let comparison = snapshots(&source, &target, route.range).await?;
    origin.check_since(read_ts).await.context("cannot compare with the source")?;
    if let Some((key, difference)) = &comparison.first_difference {
        eprintln!("the clusters differ: key {} {difference}", excerpt(key));
    }
    Ok(comparison)
}
