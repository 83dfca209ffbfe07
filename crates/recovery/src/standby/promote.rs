//! `promote`: returns a standby to its recovery point, and ends its job. It does not contact the source.
//!
//! It takes the fence over, undoes the changes after the point, records the promotion as a break, and lifts the fence. The break
//! makes the point unreadable, so a repetition that finds it skips the undo. Applications may have written by then.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use backup::Coverage;
use base::Ts;
use client::KeyRange;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use proto::ferrite_backup::{Family, Span, StandbyCheckpoint};
use proto::ferrite_tenant::SetState;
use proto::ferrite_tenant::change::Kind;
use proto::jobs::{PROMOTE, STANDBY};
use proto::keyspacepb::KeyspaceState;
use recovery::breaks::{self, Break, Cause, History};
use recovery::gc_hold::{GcHold, Scope};
use recovery::lease::Lease;
use recovery::raise_tso;
use recovery::tenants::{self, Tenants};

use super::damage::{checked_ts, find_damage};
use super::{begun_jobs, fence, is_standby, latest_checkpoint, point_fields, safe_point_name, span_fields, undo, unlisted};
use crate::backups::schedule::end_standbys;
use crate::output::{Field, Output};
use crate::transfer::Cluster;
use crate::transfer::migrate::JobError;
use crate::{Args, endpoints, keyspace_id, options};

/// The raw writes of a follower without a fence look like an application's. The promotion rejects all writes for this long.
const LATE_WRITES_GRACE: Duration = Duration::from_secs(3);
/// The lower limit of `--timeout` for the preview's count. The locks of a killed follower must expire first.
const COUNT_TIMEOUT_MIN: Duration = Duration::from_secs(30);
const REMOVALS_AT_ONCE: usize = 32;

/// Make a standby a consistent snapshot of its source, and end its job; exit code 1 if there is no standby.
///
/// Stop `migrate --follow` first. The source may be unreachable. Without --yes, the command only prints the source's time that
/// each standby has reached, and the number of keys that it would undo. See docs/operate/standby.md.
#[derive(Debug, clap::Args)]
pub struct PromoteArgs {
    /// Promote only these jobs of `ferrite ctl job` [default: every standby].
    #[arg(value_name = "JOB")]
    ids: Vec<String>,
    /// Promote only the standbys whose jobs were lost with PD. Nothing is undone, so they may hold part of a transaction.
    #[arg(long, conflicts_with = "ids")]
    as_is: bool,
    /// Confirm that the source's later changes are given up.
    #[arg(long)]
    yes: bool,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &PromoteArgs) -> Result<bool> {
    let cluster = crate::connect_for_job(global).await?;
    let keyspace = keyspace_id(global, &cluster).await?;
    if args.as_is {
        return unlisted::run(&cluster, out, keyspace, args.yes).await;
    }
    let standbys = select(&cluster, &args.ids, keyspace).await?;
    if standbys.is_empty() {
        ensure!(
            unlisted::find(&cluster, keyspace).await?.is_empty(),
            "this cluster has a standby whose job was lost, so its recovery point is unknown; see `ferrite ctl promote --as-is`, \
             or copy the source again with `ferrite ctl migrate --follow --yes`"
        );
        let scope = if keyspace.is_some() { "keyspace" } else { "cluster" };
        eprintln!("this {scope} has no standby; see `ferrite ctl job`");
        return Ok(false);
    }
    for id in BTreeSet::from_iter(standbys.iter().flat_map(|(_, state)| &state.incomplete_keyspaces)) {
        eprintln!("warning: keyspace {id} is incomplete, because a restore or a standby was writing it in the source");
    }
    let mut rows = Vec::new();
    if !args.yes {
        for (span, state) in &standbys {
            let count = count_undo(global, &cluster, span, state).await;
            let count = count.inspect_err(|error| eprintln!("warning: {error:#}")).ok();
            rows.push([fields(&cluster, span, state), vec![("keys_to_undo", count.into())]].concat());
        }
        out.table(rows)?;
        out.flush()?;
        bail!("nothing was promoted: pass --yes to give up the changes that the source has made after these times");
    }
    for (span, state) in &standbys {
        check_point(&cluster, span, state).await.context("nothing was promoted")?;
    }
    end_schedules(global, &cluster, &standbys).await?;
    for (span, _) in &standbys {
        let promoted = Box::pin(promote(global, &cluster, span)).await;
        ensure!(
            !promoted.as_ref().is_err_and(is_still_following),
            "the standby of {} is still following its source: stop `ferrite ctl migrate --follow` first",
            Coverage::of(cluster.api(), std::slice::from_ref(span))
        );
        let (state, undone) = promoted?;
        let name = safe_point_name(&state);
        eprintln!("if the source stays in use, let its GC continue: `ferrite ctl gc remove {name} --yes` there");
        if span.family() != Family::Txn {
            eprintln!("unless something else watches these raw keys, also run `ferrite ctl feed disable` for them there");
        }
        rows.push([fields(&cluster, span, &state), vec![("undone_keys", undone.into())]].concat());
    }
    out.table(rows)?;
    Ok(true)
}

/// Returns the standbys of the jobs with these IDs, or all of them if there is no ID. A `keyspace` limits both.
pub(super) async fn select(
    cluster: &recovery::Cluster,
    ids: &[String],
    keyspace: Option<u32>,
) -> Result<Vec<(Span, StandbyCheckpoint)>> {
    let jobs = begun_jobs(cluster).await?;
    let mut jobs = [jobs.running, jobs.unfinished].concat();
    jobs.retain(|job| is_standby(job) && (ids.is_empty() || ids.contains(&job.id)));
    if let Some(id) = ids.iter().find(|id| jobs.iter().all(|job| job.id != **id)) {
        bail!("there is no standby job {id}; each run of its command has a new id, see `ferrite ctl job`");
    }
    if keyspace.is_some() {
        ensure!(
            jobs.iter()
                .all(|job| job.is_switched_over() || Coverage::of(cluster.api(), &job.spans) != Coverage::default()),
            "nothing was promoted: this cluster is one standby of all keyspaces; omit --keyspace"
        );
        jobs.retain(|job| Coverage::of(cluster.api(), &job.spans).keyspace_id == keyspace);
        if let Some(id) = ids.iter().find(|id| jobs.iter().all(|job| job.id != **id)) {
            bail!("nothing was promoted: standby job {id} is in another keyspace than --keyspace");
        }
    }
    for job in jobs.extract_if(.., |job| job.is_switched_over()) {
        let (keys, subject) = (Coverage::of(cluster.api(), &job.spans), job.subject.escape_debug());
        eprintln!(
            "{keys} were switched over to {subject}; `ferrite ctl job remove {}` opens them again",
            job.id.escape_debug()
        );
    }
    let mut standbys: Vec<(Span, StandbyCheckpoint)> = Vec::new();
    for span in jobs.iter().flat_map(|job| &job.spans) {
        if standbys.iter().all(|(known, _)| known != span) {
            standbys.push((span.clone(), latest_checkpoint(&jobs, span).unwrap_or_default()));
        }
    }
    Ok(standbys)
}

/// Removes the schedules that would start the followers again.
pub(super) async fn end_schedules(
    global: &Args,
    cluster: &recovery::Cluster,
    standbys: &[(Span, StandbyCheckpoint)],
) -> Result<()> {
    let keyspaces = standbys
        .iter()
        .map(|(span, _)| Coverage::of(cluster.api(), std::slice::from_ref(span)).keyspace_id);
    for keyspace in BTreeSet::from_iter(keyspaces) {
        Box::pin(end_standbys(global, keyspace)).await?;
    }
    Ok(())
}

pub(super) fn is_still_following(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(backup::Error::Busy { kind, .. }) if kind == STANDBY)
}

/// The preview's times need only PD, so an unavailable region must not hold it up for long.
async fn count_undo(global: &Args, cluster: &recovery::Cluster, span: &Span, state: &StandbyCheckpoint) -> Result<u64> {
    let count = async {
        if promoted_at(&check_point(cluster, span, state).await?, state).is_some() {
            return Ok(0);
        }
        let (target, range) = connect(global, cluster, span).await?;
        undo::count(&target, &range, Ts(state.target_ts)).await
    };
    let counted = tokio::time::timeout(global.timeout.0.max(COUNT_TIMEOUT_MIN), Box::pin(count)).await;
    counted.context("cannot count the keys to undo; check `ferrite ctl status`, or raise --timeout")?
}

/// Returns the standby's last state, and the number of keys that were returned to it.
pub(super) async fn promote(global: &Args, cluster: &recovery::Cluster, span: &Span) -> Result<(StandbyCheckpoint, u64)> {
    let (target, range) = connect(global, cluster, span).await?;
    let job = Lease::hold(cluster, PROMOTE, String::new(), vec![span.clone()], async |lease| {
        Ok::<_, JobError>(promote_with_lease(cluster, &target, span, &range, lease).await?)
    });
    let (state, undone) = job.await.map_err(|JobError(error)| error)?;
    GcHold::new(cluster, Scope::Cluster, safe_point_name(&state))
        .release_or_expire()
        .await;
    Ok((state, undone))
}

async fn promote_with_lease(
    cluster: &recovery::Cluster,
    target: &Cluster,
    span: &Span,
    range: &KeyRange,
    lease: &Lease<'_>,
) -> Result<(StandbyCheckpoint, u64)> {
    let (predecessors, spans) = (lease.predecessors().await?, std::slice::from_ref(span));
    let mut state = latest_checkpoint(&predecessors, span).unwrap_or_default();
    let history = check_point(cluster, span, &state).await?;
    // Applications may have stored the source's timestamps. This comes first, because it requires the admin role.
    raise_tso(cluster, state.applied_ts).await?;
    // This replaces the follower's record, so that it cannot resume, while this command can be repeated.
    lease.set_checkpoint(state.encode_to_vec().into());
    lease.set_snapshot_ts(Ts(state.source_ts));
    lease.set_gc_barrier(safe_point_name(&state));
    lease.begin().await?;

    let (recorded, mut undone) = (promoted_at(&history, &state), 0);
    // Once the point has moved past the break, an earlier run may have lifted the fence.
    if recorded.is_none_or(|ts| ts > Ts(state.target_ts)) {
        let is_fenced = fence::take(cluster, target, span, lease).await?;
        if recorded.is_none() {
            undone = Box::pin(undo::run(target, range, Ts(state.target_ts), lease)).await?;
        }
        let was_killed = predecessors.iter().any(|job| job.kind == STANDBY && job.ended_ms == 0);
        if is_fenced && was_killed && history.fences.is_empty() && !target.is_txn() {
            tokio::time::sleep(LATE_WRITES_GRACE).await;
        }
        let owner = fence::new_owner(cluster, lease).await?;
        if breaks::record(cluster, spans, Cause::Promotion, owner).await? {
            // The keys have the same values at this time, at which `migrate --compare` can still read them.
            state.target_ts = cluster.pd().timestamp().await?.0;
            lease.set_checkpoint(state.encode_to_vec().into());
            lease.save().await?;
        }
    }
    breaks::unfence(cluster, spans, fence::new_owner(cluster, lease).await?).await?;
    remove_keyspaces(cluster, &state.removed_keyspaces).await?;
    Ok((state, undone))
}

/// Removes those of the source's removed keyspaces that the follower has archived. `ids` ascend.
async fn remove_keyspaces(cluster: &recovery::Cluster, ids: &[u32]) -> backup::Result<()> {
    let mut keyspaces = Tenants::read(cluster).await?.unwrap_or_default().keyspaces;
    keyspaces.retain(|keyspace| keyspace.state() == KeyspaceState::Archived && ids.binary_search(&keyspace.id).is_ok());
    let removals = stream::iter(keyspaces).map(async |archived| {
        let (keyspace, state) = (archived.id, KeyspaceState::Tombstone.into());
        tenants::change(cluster, Kind::SetState(SetState { keyspace, state }))
            .await
            .map(drop)
    });
    removals.buffer_unordered(REMOVALS_AT_ONCE).try_collect().await
}

/// Fails unless the standby can be promoted. Returns the history of its keys.
pub(super) async fn check_point(cluster: &recovery::Cluster, span: &Span, state: &StandbyCheckpoint) -> Result<History> {
    const ADVICE: &str = "let `migrate --follow` catch up, or use the keys as they are with `ferrite ctl job remove`";
    let spans = std::slice::from_ref(span);
    let keys = Coverage::of(cluster.api(), spans);
    ensure!(
        state.source_ts > 0,
        "the standby of {keys} has no complete copy of its source; {ADVICE}"
    );
    let history = breaks::list(cluster, spans).await?;
    if promoted_at(&history, state).is_none()
        && let Some(cause) = find_damage(&history, state, span.family() == Family::Txn).map(Break::cause)
    {
        bail!("{cause} in this cluster has destroyed the recovery point of the standby of {keys}; {ADVICE}");
    }
    Ok(history)
}

/// Returns when an interrupted run last recorded its break in a region.
fn promoted_at(history: &History, state: &StandbyCheckpoint) -> Option<Ts> {
    let promotions = history.breaks.iter().filter(|found| found.cause() == Cause::Promotion);
    promotions
        .map(|found| found.times().end)
        .max()
        .filter(|ts| *ts > checked_ts(state))
}

/// Returns a client for the span, and its user keys.
async fn connect(global: &Args, cluster: &recovery::Cluster, span: &Span) -> Result<(Cluster, KeyRange)> {
    let keys = Coverage::of(cluster.api(), std::slice::from_ref(span));
    let target = super::connect(
        &endpoints(global),
        options(global),
        cluster.api(),
        &keys,
        span.family() == Family::Txn,
    )
    .await?;
    Ok((target, keys.range))
}

pub(super) fn fields(cluster: &recovery::Cluster, span: &Span, state: &StandbyCheckpoint) -> Vec<Field> {
    let is_compared = state.compared_ts > 0 && state.compared_ts == state.source_ts;
    let compared: Vec<Field> = vec![("compared", is_compared.into())];
    [span_fields(cluster, span), point_fields(state), compared].concat()
}
