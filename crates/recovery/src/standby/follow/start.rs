//! Creates a standby, or resumes one. Nothing is written or fenced before the job has begun.

use backup::Coverage;
use base::Ts;
use pd::jobs::Job;
use pd::role::Role;
use proto::ferrite_backup::{StandbyCheckpoint, StandbyLink};
use storage::ApiVersion;

use super::host::Host;
use super::{Group, Session, lineage, tenants};
use crate::injected_bugs::{self, Bug};
use crate::lease;
use crate::standby::losses::Losses;
use crate::standby::{Route, safe_point_name, source_clock};
use crate::transfer::checks::{check_raw_families, check_source};
use crate::transfer::origin::{Origin, Snapshot};
use crate::transfer::source::Source;
use crate::transfer::standby_job::is_standby;
use crate::transfer::{Context, Error, Notice, Result, Unready};

impl Group<'_> {
    /// Checks every route of a whole cluster, so that no follower begins if another one would be rejected.
    pub(super) async fn check_all(&self) -> Result<()> {
        let (jobs, mut losses) = (lease::list(self.connections).await?, Losses::default());
        let (jobs, mut new) = ([jobs.running, jobs.unfinished].concat(), Vec::new());
        for route in self.routes {
            if successor(route, &jobs).await?.is_none() {
                self.check_not_promoted(route).await?;
                new.extend(route.find_checkpoint(&jobs).is_none().then_some(route));
            }
        }
        tenants::check_keyspaces(self)?;
        for route in new {
            check_no_other_standby(lease::unfinished(self.connections, std::slice::from_ref(&route.span)).await?)?;
            check_raw_families(&route.from, &route.range).await?;
            if !self.options.overwrite {
                // Otherwise the error would advise overwriting a primary with its own standby.
                if !injected_bugs::on(Bug::SwapIsNotNoticed) {
                    let survey = Origin::new(&route.from, &route.range).survey().await?;
                    lineage::upstream_of(route, survey.begun.iter().chain(&survey.confined))?;
                }
                losses
                    .count(route, &Source::new(&route.from, None).await?, self.notify)
                    .await?;
            }
        }
        losses.confirm(false, self.notify)
    }

    /// A supervisor may restart this command after a failover. Even --yes must not overwrite the new primary.
    ///
    /// Returns the promotions that no longer count, because a failover has since made the source the primary.
    async fn check_not_promoted(&self, route: &Route) -> Result<Vec<Job>> {
        let mut promotions = lease::promotions(self.connections, std::slice::from_ref(&route.span)).await?;
        promotions.retain(|promotion| !is_unrelated(route, promotion));
        if promotions.is_empty() {
            return Ok(promotions);
        }
        let followed_until = followed_until(route).await;
        let is_superseded = |promotion: &Job| {
            let point = promotion.work.standby().filter(|_| is_finished(promotion));
            promotion.spans == std::slice::from_ref(&route.span) && point.is_some_and(|own| Ts(own.target_ts) < followed_until)
        };
        match promotions.iter().find(|promotion| !is_superseded(promotion)) {
            Some(Job { id, .. }) => Err(Error::Promoted { id: id.clone() }),
            None => Ok(promotions),
        }
    }
}

impl Session<'_> {
    pub(super) async fn begin(&self) -> Result<()> {
        let predecessors = self.lease.predecessors().await?;
        let successor = successor(self.route, &predecessors).await?;
        let superseded = match successor {
            None => self.group.check_not_promoted(self.route).await?,
            Some(_) => lease::promotions(self.connections, std::slice::from_ref(&self.route.span)).await?,
        };
        if let Some(resumed) = self.route.find_checkpoint(&predecessors) {
            let since = source_clock::describe(self.route.from.pd(), Ts(resumed.applied_ts)).await;
            self.notify(Notice::Resuming { since });
            self.update(|state| *state = resumed);
        } else {
            check_no_other_standby(predecessors)?;
            self.create(successor, &superseded).await?;
        }
        let link = StandbyLink {
            endpoints: self.group.source.endpoints.clone(),
            is_whole_cluster: self.group.options.is_all(),
            skips_grants: self.group.options.skip_grants,
            is_tikv: self.route.from.pd().is_tikv(),
        };
        self.update(|state| state.link = Some(link));
        self.lease.set_gc_barrier(safe_point_name(&self.state.borrow()));
        Ok(self.lease.begin().await?)
    }

    async fn create(&self, successor: Option<StandbyCheckpoint>, superseded: &[Job]) -> Result<()> {
        let Group { options, notify, .. } = *self.group;
        let Route { from, to, range, .. } = self.route;
        // The old primary of a switchover has had the data before.
        if self.group.is_first(self.route) && successor.is_none() {
            Box::pin(self.group.sides.check_new(self.route, options)).await?;
        }
        Origin::new(to, range).check_no_open_restore().await?;
        let (mut source, now) = (Source::new(from, options.ttl).await?, to.pd().timestamp().await?);
        self.update(|state| {
            *state = StandbyCheckpoint {
                id: now.0.to_string(),
                source_cluster_id: from.pd().cluster_id(),
                source_keyspace_id: from.keyspace_id,
                keeps_ttl: source.reads_ttl,
                checked_ts: now.0,
                ..StandbyCheckpoint::default()
            };
        });
        // A follower in the other direction must be able to see this one before this one looks for it.
        self.lease.save().await?;
        let check = async {
            source.ts = self.wait_for(async || self.first_snapshot().await).await?.ts;
            check_source(&source, to, range, options.allow_empty || options.is_all()).await?;
            let mut losses = Losses::default();
            if successor.is_none() {
                losses.count(self.route, &source, notify).await?;
            }
            losses.confirm(options.overwrite, notify)
        };
        tokio::select! {
            biased;
            checked = Box::pin(check) => checked?,
            () = self.stop.requested() => return Err(Error::StoppedBeforeStart),
        }
        self.restart_copy().await?;
        for promotion in superseded {
            lease::forget(self.connections, promotion).await?;
        }
        let Some(promoted) = successor else { return Ok(()) };
        // The keys still equal the source's at its promotion, so they have a recovery point during the copy.
        let target_ts = if to.is_txn() { now.0 } else { 0 };
        self.update(|state| {
            (state.source_ts, state.source_time_ms, state.target_ts) = (promoted.target_ts, promoted.source_time_ms, target_ts);
        });
        Ok(())
    }

    /// Also considers the source's followers that are only starting, which may close a cycle with this one.
    async fn first_snapshot(&self) -> Result<Snapshot> {
        let survey = self.origin.survey().await?;
        self.store_upstream(survey.begun.iter().chain(&survey.confined).chain(&survey.starting))
            .await?;
        if let Some(job) = survey.starting.iter().find(|job| is_standby(job)) {
            return Err(Unready(format!("{} job {} is starting in the source", job.kind(), job.id)).into());
        }
        self.origin.snapshot().await
    }
}

/// Returns true if the route brings one keyspace into a cluster that was promoted as a whole, and not from its old primary. That
/// must not cost the other keyspaces the protection of the promotion's record.
fn is_unrelated(route: &Route, promotion: &Job) -> bool {
    is_finished(promotion)
        && route.to.keyspace_id.is_some()
        && Coverage::of(ApiVersion::V2, &promotion.spans) == Coverage::default()
        && promotion
            .work
            .standby()
            .is_none_or(|state| state.source_cluster_id != route.from.pd().cluster_id())
}

fn is_finished(promotion: &Job) -> bool {
    promotion.ended_ms > 0 && promotion.error.is_empty()
}

/// Returns the target's timestamp up to which the source had followed it before it was promoted, or zero if that is unknown.
async fn followed_until(route: &Route) -> Ts {
    let Ok(survey) = Origin::new(&route.from, &route.range).survey().await else {
        return Ts(0);
    };
    let of_target = survey.promotions().filter(|state| {
        (state.source_cluster_id, state.source_keyspace_id) == (route.to.pd().cluster_id(), route.to.keyspace_id)
    });
    of_target.map(|state| Ts(state.source_ts)).max().unwrap_or_default()
}

/// Returns the source's promotion if the target's `jobs` show that it has switched over to that source. Following loses nothing
/// then.
async fn successor(route: &Route, jobs: &[Job]) -> Result<Option<StandbyCheckpoint>> {
    let mut own = jobs.iter().filter(|job| job.spans == std::slice::from_ref(&route.span));
    let closed = own.find_map(|job| {
        job.work
            .fence()
            .and_then(|fence| Some((&fence.standby_id, fence.phase.final_ts()?)))
    });
    let Some((id, final_ts)) = closed else { return Ok(None) };
    let survey = Origin::new(&route.from, &route.range).survey().await?;
    Ok(survey
        .promotions()
        .find(|promoted| promoted.id == *id && Ts(promoted.source_ts) >= final_ts))
}

/// A follower must not overwrite a standby with an empty cluster that has taken the address of the lost source.
fn check_no_other_standby(mut unfinished: Vec<Job>) -> Result<()> {
    unfinished.retain(|job| Role::of(job) != Role::Fenced);
    lease::check_no_recovery_point(&unfinished).context("the standby follows another source or key range")
}
