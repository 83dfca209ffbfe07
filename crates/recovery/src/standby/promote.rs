//! [`Promotion`]: returns a standby to its recovery point, and ends its job. It does not need the source.
//!
//! It takes the fence over, undoes the changes after the point, completes the point's keyspaces and grants, records the promotion
//! as a break, and lifts the fence. The break makes the point unreadable, so a repetition that finds it skips the undo.
//! Applications may have written by then.

use std::collections::BTreeSet;
use std::time::Duration;

use backup::Coverage;
use base::log::chain;
use base::{Ts, runtime};
use client::KeyRange;
use futures::future::join_all;
use pd::jobs::{Job, Kind, Work};
use pd::role::Role;
use proto::ferrite_backup::{Family, Span, StandbyCheckpoint};
use proto::ferrite_tenant::Edit;
use proto::keyspacepb::KeyspaceState;

use super::{Standby, begun_jobs, fence, safe_point_name, schedules, source_probe, switchover_job, target_hold, undo, unlisted};
use crate::breaks::{self, Break, Cause, History, Holder};
use crate::lease::Lease;
use crate::migrate::{self, checked_ts};
use crate::schedules::Link;
use crate::tenants::{self, Tenants};
use crate::transfer::damage::find_damage;
use crate::transfer::standby_job::{is_standby, latest_checkpoint};
use crate::transfer::{Context, Dataset, Error, Notice, Notify, Result, keyspace_id};
use crate::{Cluster, Site, raise_tso};

/// The raw writes of a follower without a fence look like an application's. The promotion rejects all writes for this long.
const LATE_WRITES_GRACE: Duration = Duration::from_secs(3);
/// The lower limit of the site's deadline for the preview's count. The locks of a killed follower must expire first.
const COUNT_TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// A smaller lead of the source's TSO is the error of its measurement, and has passed before a promotion ends.
const TSO_LEAD_MIN_MS: u64 = 500;

/// Promotes standbys. A repetition completes an interrupted run.
pub struct Promotion<'a> {
    /// Its keyspace, if it selects one, limits the standbys.
    pub target: &'a Site,
    /// The jobs of the standbys. Empty selects all.
    pub ids: &'a [String],
    pub notify: Notify<'a>,
}

impl Promotion<'_> {
    /// Fails with [`Error::SourceWorks`] if [`Promotion::run`] is known to leave two primaries. Changes nothing.
    pub async fn check_source(&self) -> Result<()> {
        let cluster = self.target.connect().await?;
        let standbys = select(&cluster, self.ids, keyspace_id(self.target, &cluster).await?, &|_| {}).await?;
        let probes = standbys
            .iter()
            .map(|standby| source_probe::find_working(self.target, &cluster, standby));
        let working = join_all(probes).await.into_iter().flatten().next();
        working.map_or(Ok(()), |primary| Err(Error::SourceWorks { primary }))
    }

    /// Fails if only a comparison can prove a standby's data, and there was none at its recovery point. Changes nothing.
    pub async fn check_compared(&self) -> Result<()> {
        let cluster = self.target.connect().await?;
        let standbys = select(&cluster, self.ids, keyspace_id(self.target, &cluster).await?, &|_| {}).await?;
        let unproved = standbys.into_iter().find(|standby| lacks_comparison(&standby.state));
        unproved.map_or(Ok(()), |Standby { keys, .. }| Err(Error::NotCompared { keys }))
    }

    /// Returns each standby with the number of keys that [`Promotion::run`] would undo, if they can be counted. Changes nothing.
    pub async fn preview(&self) -> Result<Vec<(Standby, Option<u64>)>> {
        let (cluster, mut previews) = (self.target.connect().await?, Vec::new());
        for standby in self.find(&cluster).await? {
            let count = count_undo(self.target, &cluster, &standby.span, &standby.state).await;
            if let Err(error) = &count {
                (self.notify)(Notice::NotCounted {
                    error: chain(error).to_string(),
                });
            }
            previews.push((standby, count.ok()));
        }
        Ok(previews)
    }

    /// Returns each promoted standby with the number of keys that were undone. The result is empty if there was no standby.
    pub async fn run(&self) -> Result<Vec<(Standby, u64)>> {
        let cluster = self.target.connect().await?;
        let (standbys, mut promoted) = (self.find(&cluster).await?, Vec::new());
        if standbys.is_empty() {
            // A command may have been killed after its last promotion, and a switchover cannot be repeated without its source.
            switchover_job::forget_ended(&cluster, None).await?;
        }
        for Standby { span, state, .. } in &standbys {
            check_point(&cluster, span, state).await.context("nothing was promoted")?;
        }
        if standbys.iter().any(|standby| standby.keys == Coverage::default()) {
            announce_schedules(self.target, self.notify).await?;
        }
        end_schedules(self.target, &standbys, self.notify).await?;
        for group in standbys.chunk_by(|a, b| open_together(&a.span, &b.span)) {
            let spans = Vec::from_iter(group.iter().map(|standby| &standby.span));
            let outcomes = match Box::pin(promote(self.target, &cluster, &spans)).await {
                Err(error) if is_still_following(&error) => {
                    let keys = group[0].keys.clone();
                    return Err(Error::StillFollowing { keys });
                }
                outcomes => outcomes?,
            };
            for (Standby { span, keys, .. }, (state, undone)) in group.iter().zip(outcomes) {
                switchover_job::forget_ended(&cluster, Some(state.source_cluster_id)).await?;
                let name = safe_point_name(&state);
                (self.notify)(Notice::SourceGcHeld { name });
                if span.family() != Family::Txn {
                    (self.notify)(Notice::SourceRawFeedEnabled);
                }
                let (span, keys) = (span.clone(), keys.clone());
                promoted.push((Standby { span, keys, state }, undone));
            }
        }
        Ok(promoted)
    }

    async fn find(&self, cluster: &Cluster) -> Result<Vec<Standby>> {
        let keyspace = keyspace_id(self.target, cluster).await?;
        let standbys = select(cluster, self.ids, keyspace, self.notify).await?;
        if standbys.is_empty() && !unlisted::find(cluster, keyspace).await?.is_empty() {
            return Err(Error::JobLost);
        }
        for &id in BTreeSet::from_iter(standbys.iter().flat_map(|standby| &standby.state.incomplete_keyspaces)) {
            (self.notify)(Notice::IncompleteKeyspace { id });
        }
        Ok(standbys)
    }
}

/// Returns the standbys of the jobs with these IDs, or all of them if there is no ID. A `keyspace` limits both.
pub(super) async fn select(cluster: &Cluster, ids: &[String], keyspace: Option<u32>, notify: Notify<'_>) -> Result<Vec<Standby>> {
    let jobs = begun_jobs(cluster).await?;
    let mut jobs = [jobs.running, jobs.unfinished].concat();
    jobs.retain(|job| is_standby(job) && (ids.is_empty() || ids.contains(&job.id)));
    if let Some(id) = ids.iter().find(|id| jobs.iter().all(|job| job.id != **id)) {
        return Err(Error::NoSuchJob { id: id.clone() });
    }
    if keyspace.is_some() {
        if jobs
            .iter()
            .any(|job| Role::of(job) != Role::Fenced && Coverage::of(cluster.api(), &job.spans) == Coverage::default())
        {
            return Err(Error::PartOfWhole);
        }
        jobs.retain(|job| Coverage::of(cluster.api(), &job.spans).keyspace_id == keyspace);
        if let Some(id) = ids.iter().find(|id| jobs.iter().all(|job| job.id != **id)) {
            return Err(Error::OtherKeyspace { id: id.clone() });
        }
    }
    let mut announced = BTreeSet::new();
    for job in jobs.extract_if(.., |job| Role::of(job) == Role::Fenced) {
        let (keys, subject) = (
            Coverage::of(cluster.api(), &job.spans),
            job.subject.escape_debug().to_string(),
        );
        if announced.insert((keys.to_string(), subject.clone())) {
            notify(Notice::FencedKeys { keys, subject });
        }
    }
    let mut standbys: Vec<Standby> = Vec::new();
    for span in jobs.iter().flat_map(|job| &job.spans) {
        if standbys.iter().all(|known| known.span != *span) {
            standbys.push(Standby::new(
                cluster,
                span,
                latest_checkpoint(&jobs, span).unwrap_or_default(),
            ));
        }
    }
    Ok(standbys)
}

/// Names the backup schedules that start with the promotion.
pub(super) async fn announce_schedules(target: &Site, notify: Notify<'_>) -> Result<()> {
    let (backups, _) = Link::connect(target).await?.list().await?;
    for schedule in backups.schedules.iter().filter(|schedule| schedule.is_dormant()) {
        let has_agent = backups.agents.iter().any(|agent| agent.place_of(schedule).is_some());
        notify(Notice::ScheduleFollows {
            name: schedule.name.clone(),
            missing_destination: (!has_agent).then(|| schedule.spec().place.clone()),
        });
    }
    Ok(())
}

/// Removes the schedules that would start the followers again.
pub(super) async fn end_schedules(target: &Site, standbys: &[Standby], notify: Notify<'_>) -> Result<()> {
    if standbys.is_empty() {
        return Ok(());
    }
    let link = Link::connect(target).await?;
    let (backups, _) = link.list().await?;
    for schedule in backups.schedules.iter().filter(|schedule| schedule.spec().is_standby) {
        let name = schedule.name.clone();
        if standbys.iter().all(|standby| standby.keys.keyspace_id.is_some()) {
            return Err(Error::Scheduled { name });
        }
        link.remove(schedule).await?;
        notify(Notice::ScheduleRemoved { name });
    }
    Ok(())
}

pub(super) fn is_still_following(error: &Error) -> bool {
    matches!(error, Error::Job(backup::Error::Busy { kind: Kind::Standby, .. }))
}

/// The preview's times need only PD, so an unavailable region must not hold it up for long.
async fn count_undo(site: &Site, cluster: &Cluster, span: &Span, state: &StandbyCheckpoint) -> Result<u64> {
    let count = async {
        if promoted_at(&check_point(cluster, span, state).await?, state).is_some() {
            return Ok(0);
        }
        let (target, range) = connect(site, cluster, span).await?;
        undo::count(&target, &range, Ts(state.target_ts)).await
    };
    let counted = runtime::timeout(site.options.deadline.max(COUNT_TIMEOUT_MIN), Box::pin(count)).await;
    counted.ok().ok_or(Error::CountTimeout)?
}

/// The raw and the transactional keys of a whole cluster open together, so that its backups can continue from one timestamp.
pub(super) fn open_together(a: &Span, b: &Span) -> bool {
    backup::span::is_unbounded(a) && backup::span::is_unbounded(b)
}

/// Opens none of the `spans` until all are ready. Returns each standby's last state, and the number of keys that were returned to it.
pub(super) async fn promote(site: &Site, cluster: &Cluster, spans: &[&Span]) -> Result<Vec<(StandbyCheckpoint, u64)>> {
    let Some((&span, others)) = spans.split_first() else {
        return Ok(Vec::new());
    };
    let (target, range) = connect(site, cluster, span).await?;
    let job = Job::new(Work::Promotion(None), String::new(), vec![span.clone()]);
    let job = Lease::hold(cluster, job, async |lease| {
        let (state, undone) = Box::pin(prepare(cluster, &target, span, &range, lease)).await?;
        if backup::span::is_unbounded(span) {
            Box::pin(schedules::prepare_logs(site, cluster, span)).await?;
            if others.is_empty() {
                Box::pin(async { Link::connect(site).await?.take_over().await }).await?;
            }
        }
        let mut outcomes = Box::pin(promote(site, cluster, others)).await?;
        let owner = fence::new_owner(cluster, lease).await?;
        breaks::reopen(cluster, std::slice::from_ref(span), Holder::Standby, owner).await?;
        Box::pin(remove_keyspaces(cluster, &state, lease)).await?;
        outcomes.insert(0, (state, undone));
        Ok::<_, Error>(outcomes)
    });
    let outcomes = job.await?;
    target_hold(cluster, span, &outcomes[0].0).release_or_expire().await;
    Ok(outcomes)
}

/// Does all that precedes the opening of the keys.
async fn prepare(
    cluster: &Cluster,
    target: &Dataset,
    span: &Span,
    range: &KeyRange,
    lease: &Lease<'_>,
) -> Result<(StandbyCheckpoint, u64)> {
    let (predecessors, spans) = (lease.predecessors().await?, std::slice::from_ref(span));
    let mut state = latest_checkpoint(&predecessors, span).unwrap_or_default();
    let history = check_point(cluster, span, &state).await?;
    // Applications may have stored the source's timestamps. This comes first, because it requires the admin role.
    raise_tso(cluster, last_source_ts(cluster, &mut state).await?.0).await?;
    // This replaces the follower's record, so that it cannot resume, while this command can be repeated.
    lease.advance(Work::Promotion(Some(Box::new(state.clone()))));
    lease.set_gc_barrier(safe_point_name(&state));
    lease.begin().await?;

    let (recorded, mut undone) = (promoted_at(&history, &state), 0);
    // Once the point has moved past the break, an earlier run may have lifted the fence.
    if recorded.is_none_or(|ts| ts > Ts(state.target_ts)) {
        fence::take(cluster, target, span, lease).await?;
        if recorded.is_none() {
            undone = Box::pin(undo::run(target, range, Ts(state.target_ts), lease)).await?;
        }
        let was_killed = predecessors
            .iter()
            .any(|job| job.kind() == Kind::Standby && job.ended_ms == 0);
        if was_killed && history.fences.is_empty() && !target.is_txn() {
            runtime::sleep(LATE_WRITES_GRACE).await;
        }
        let due = state.due.take().and_then(|due| due.edit).unwrap_or_default();
        Box::pin(tenants::enact(cluster, &due, async || lease.check().await)).await?;
        let owner = fence::new_owner(cluster, lease).await?;
        breaks::record(cluster, spans, Cause::Promotion, owner).await?;
        for Job { id, spans, .. } in incomplete_keyspaces(&state, span) {
            breaks::close(cluster, &spans, Holder::Restore, &id, fence::new_owner(cluster, lease).await?).await?;
        }
        // The keys have the same values at this time, at which a comparison can still read them.
        state.target_ts = cluster.pd().timestamp().await?.0;
        lease.advance(Work::Promotion(Some(Box::new(state.clone()))));
        lease.save().await?;
    }
    for job in incomplete_keyspaces(&state, span) {
        lease.leave_unfinished(job).await?;
    }
    Ok((state, undone))
}

/// Returns an unfinished restore for each keyspace that the standby has only in part. Those stay closed, as in the source.
fn incomplete_keyspaces(state: &StandbyCheckpoint, span: &Span) -> Vec<Job> {
    let job = |id: &u32| {
        let keys = backup::span::select(span, &backup::span::of_keyspace(*id))?;
        Some(Job {
            // A repetition of the promotion chooses the same one.
            id: format!(
                "{:016x}",
                xxhash_rust::xxh3::xxh3_64_with_seed(state.id.as_bytes(), u64::from(*id))
            ),
            error: "the source was writing this keyspace at the recovery point; restore it from a backup".to_owned(),
            ..Job::new(
                Work::restore(Ts(0)),
                switchover_job::subject(state.source_cluster_id),
                vec![keys],
            )
        })
    };
    state.incomplete_keyspaces.iter().filter_map(job).collect()
}

/// Returns a timestamp above all that the source can have issued by now, such as the fencing tokens of its locks.
async fn last_source_ts(cluster: &Cluster, state: &mut StandbyCheckpoint) -> Result<Ts> {
    // A repetition must not add the lead again.
    let (lead_ms, applied) = (std::mem::take(&mut state.tso_lead_ms), Ts(state.applied_ts));
    if lead_ms < TSO_LEAD_MIN_MS {
        return Ok(applied);
    }
    Ok(applied.max(Ts::compose(cluster.timestamp().await?.physical_ms() + lead_ms, 0)))
}

/// Removes the keyspaces that the source had removed by the recovery point.
async fn remove_keyspaces(cluster: &Cluster, state: &StandbyCheckpoint, lease: &Lease<'_>) -> backup::Result<()> {
    let mut edit = Edit {
        keyspaces: Tenants::read(cluster).await?.keyspaces,
        ..Edit::default()
    };
    let is_removed = |id| state.removed_keyspaces.binary_search(&id).is_ok();
    edit.keyspaces
        .retain(|keyspace| is_removed(keyspace.id) && migrate::has_passed_removal(state, keyspace));
    edit.keyspaces
        .iter_mut()
        .for_each(|keyspace| keyspace.set_state(KeyspaceState::Tombstone));
    tenants::enact(cluster, &edit, async || lease.check().await).await
}

/// Fails unless the standby can be promoted. Returns the history of its keys.
pub(super) async fn check_point(cluster: &Cluster, span: &Span, state: &StandbyCheckpoint) -> Result<History> {
    let spans = std::slice::from_ref(span);
    let keys = Coverage::of(cluster.api(), spans);
    if state.source_ts == 0 {
        return Err(Error::NoPoint { keys });
    }
    let history = breaks::list(cluster, spans).await?;
    if promoted_at(&history, state).is_none()
        && let Some(cause) = find_damage(&history, state, span.family() == Family::Txn).map(Break::cause)
    {
        return Err(Error::PointDestroyed { cause, keys });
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
async fn connect(site: &Site, cluster: &Cluster, span: &Span) -> Result<(Dataset, KeyRange)> {
    let keys = Coverage::of(cluster.api(), std::slice::from_ref(span));
    let target = super::connect(site, cluster.api(), &keys, span.family() == Family::Txn).await?;
    target.read_recovery_points();
    Ok((target, keys.range))
}

fn lacks_comparison(state: &StandbyCheckpoint) -> bool {
    state.link.as_ref().is_some_and(|link| link.is_tikv) && state.compared_ts != state.source_ts
}

#[cfg(test)]
mod tests {
    use proto::ferrite_backup::StandbyLink;

    use super::*;

    #[test]
    fn only_a_standby_of_tikv_needs_a_comparison_at_its_point() {
        for (is_tikv, compared_ts, expected) in [(true, 0, true), (true, 8, true), (true, 9, false), (false, 0, false)] {
            let state = StandbyCheckpoint {
                link: Some(StandbyLink {
                    is_tikv,
                    ..StandbyLink::default()
                }),
                source_ts: 9,
                compared_ts,
                ..StandbyCheckpoint::default()
            };
            assert_eq!(lacks_comparison(&state), expected, "{is_tikv} {compared_ts}");
        }
    }
}
