//! [`Switchover`]: promotes standbys without losing a write, while their source and their followers run.
//!
//! 1. It waits until the followers have caught up. Nothing has changed so far.
//! 2. It stores a job in the target, and then one in the source that names the standby. It fences the keys in the source.
//! 3. A transaction that has its locks can still commit, so it resolves all locks. A timestamp after that follows every write,
//!    and the job records it.
//! 4. Each follower reads that timestamp from the source's jobs, reaches it, and exits.
//! 5. It promotes the standbys.
//! 6. It records that in the source, and ends its job in the target. Until then, both report an unfinished switchover.
//!
//! A repetition continues after the recorded steps. The source's job is a [`Fence`], which explains the closed keys to all
//! other commands. Removing the job opens the keys, and a follower in the other direction takes it over.

use std::time::Duration;

use backup::Coverage;
use backup::retry::{Limit, Retry};
use base::log::chain;
use base::{Ts, runtime};
use client::KeyRange;
use futures::future::join_all;
use pd::jobs::{Fence, FencePhase, Job, Work};
use pd::role::{Entry, Role, Roles};
use proto::ferrite_backup::{Family, Span, StandbyCheckpoint, StandbyLink};

use super::{Standby, begun_jobs, fence, promote, safe_point_name, schedules, switchover_job, target_hold, whole};
use crate::breaks::Holder;
use crate::lease::{self, Lease};
use crate::tenants::{self, Tenants};
use crate::transfer::origin::Origin;
use crate::transfer::standby_job::{final_ts, latest_checkpoint};
use crate::transfer::{Client, Context, Dataset, Error, Notice, Notify, Result, keyspace_id};
use crate::{Cluster, Selection, Site, breaks, migrate};
use storage::ApiVersion;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A working follower catches up sooner.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Fences the source, waits for its last write, and promotes its standbys.
pub struct Switchover<'a> {
    pub source: &'a Site,
    /// Its keyspace, if it selects one, limits the standbys.
    pub target: &'a Site,
    /// The jobs of the standbys. Empty selects every standby of the source.
    pub ids: &'a [String],
    /// Proceeds although the source has raw or transactional keys in the same range that no standby covers.
    pub allow_partial: bool,
    /// How long a standby may take to catch up, before and after the source is fenced.
    pub wait: Duration,
    pub notify: Notify<'a>,
}

#[derive(Debug)]
pub enum Switched {
    /// The target has no standby of this source.
    NoStandby,
    /// [`Switchover::check`] has found that these standbys can be switched over.
    Ready(Vec<Standby>),
    Done(Vec<Standby>),
    /// An earlier run has switched these standbys over.
    AlreadyDone(Vec<Standby>),
}

/// A switchover with its connections.
struct Session<'a> {
    job: &'a Switchover<'a>,
    source: Cluster,
    target: Cluster,
}

/// One standby, and its keys in the source.
struct Part {
    id: String,
    span: Span,
    from: Dataset,
    range: KeyRange,
    origin: Origin,
    /// For the source's record, so it has the addresses of the target.
    link: StandbyLink,
}

impl Switchover<'_> {
    /// Waits until the standbys have caught up, and changes nothing.
    pub async fn check(&self) -> Result<Switched> {
        self.perform(false).await
    }

    /// Only [`Error::SwitchoverUnfinished`] means that something has changed. A repetition then completes the switchover.
    pub async fn run(&self) -> Result<Switched> {
        self.perform(true).await
    }

    async fn perform(&self, is_confirmed: bool) -> Result<Switched> {
        let session = Session {
            job: self,
            target: self.target.connect().await?,
            source: self.source.connect().await.map_err(Error::unreachable_source)?,
        };
        let keyspace = keyspace_id(self.target, &session.target).await?;
        if is_confirmed {
            // An earlier run may have been killed after its promotions, or a failover may have overtaken it.
            Box::pin(session.conclude()).await?;
        }
        let finished = Box::pin(session.find_finished(keyspace)).await?;
        if !finished.is_empty() {
            if is_confirmed {
                // The earlier run may have been killed right after its last promotion.
                for Standby { span, state, .. } in &finished {
                    target_hold(&session.target, span, state).release().await?;
                    let part = session.connect(span, state).await?;
                    part.from.gc_hold(safe_point_name(state)).release().await?;
                }
            }
            return Ok(Switched::AlreadyDone(finished));
        }
        let mut standbys = promote::select(&session.target, self.ids, keyspace, self.notify).await?;
        standbys.retain(|standby| standby.state.source_cluster_id == session.source.id());
        if standbys.is_empty() {
            return Ok(Switched::NoStandby);
        }
        let parts = Box::pin(session.prepare(&standbys)).await.context("nothing was changed")?;
        if parts.iter().any(|part| part.link.is_whole_cluster) {
            // The follower passes a new schedule on a moment later. An unfinished upgrade or promotion rejects this.
            let _kept_as_they_are = Box::pin(schedules::inherit(self.source, self.target)).await;
            promote::announce_schedules(self.target, self.notify).await?;
        }
        if !is_confirmed {
            return Ok(Switched::Ready(standbys));
        }
        let ids = Vec::from_iter(parts.iter().map(|part| part.id.clone()));
        let job = switchover_job::new(session.source.id(), ids.clone());
        let job = Lease::hold(&session.target, job, async |lease| {
            switchover_job::begin(&session.target, lease, &ids).await?;
            Box::pin(session.finish(&parts, &mut standbys)).await?;
            Box::pin(session.record_promotions()).await
        });
        let outcome = job.await;
        // If another command has promoted the standbys, nothing is left for a repetition to do.
        if outcome
            .as_ref()
            .err()
            .is_none_or(|error| matches!(error.root(), Error::StandbyEnded))
        {
            Box::pin(session.conclude()).await.map_err(unfinished)?;
        }
        outcome.map_err(unfinished)?;
        Ok(Switched::Done(standbys))
    }
}

impl Session<'_> {
    /// Returns the promoted standbys whose keys the source has handed over. The result is empty while a standby is left.
    async fn find_finished(&self, keyspace: Option<u32>) -> Result<Vec<Standby>> {
        let (here, there) = futures::try_join!(begun_jobs(&self.target), lease::list(&self.source))?;
        let select = |job: &Job| {
            let standby = Standby::new(&self.target, job.spans.first()?, job.work.standby()?.clone());
            let is_selected = keyspace.is_none() || standby.keys.keyspace_id == keyspace;
            (is_selected && standby.state.source_cluster_id == self.source.id()).then_some(standby)
        };
        if here.running.iter().chain(&here.unfinished).any(|job| select(job).is_some()) {
            return Ok(Vec::new());
        }
        let roles = Roles::of(&there);
        let is_handed_over = |standby: &Standby| {
            let span = Selection::client_span(standby.state.source_keyspace_id, &standby.keys.range, standby.is_txn());
            // A failover during the switchover may have promoted an earlier point.
            let has_last_write = |job: &Job| final_ts(job, &standby.state.id).is_some_and(|ts| ts.0 <= standby.state.source_ts);
            let mut entries = roles.entries().iter();
            let follows_target = entries
                .any(|entry| entry.role == Role::Standby && entry.span == span && entry.primary.cluster_id == self.target.id());
            follows_target || there.running.iter().chain(&there.unfinished).any(has_last_write)
        };
        let promoted = here.succeeded.iter().filter_map(select);
        let mut finished = Vec::from_iter(promoted.filter(is_handed_over));
        finished.sort_by_key(|standby| (!standby.is_txn(), standby.span.start.clone()));
        Ok(finished)
    }

    async fn prepare(&self, standbys: &[Standby]) -> Result<Vec<Part>> {
        // Only an admin may read these. A missing role must show before the source is fenced.
        futures::try_join!(Tenants::read(&self.source), Tenants::read(&self.target))?;
        let (now, mut parts) = (self.source.timestamp().await?, Vec::new());
        for Standby { span, state, .. } in standbys {
            let part = self.connect(span, state).await?;
            let survey = part.origin.survey().await?;
            part.check_alone(survey.begun.iter().chain(&survey.confined).chain(&survey.starting))?;
            part.check_alone(&lease::unfinished(&self.source, &[part.source_span()]).await?)?;
            if part.from.has_all_keyspaces && part.from.is_txn() {
                whole::check_no_other_keys(&self.source).await?;
            }
            if survey.final_ts(&part.id).is_none() {
                promote::check_point(&self.target, span, &self.wait_until(&part, now).await?).await?;
            }
            parts.push(part);
        }
        if !self.job.allow_partial {
            self.check_both_kinds(&parts).await?;
        }
        Ok(parts)
    }

    /// Fails if an application would leave its other kind of keys behind, and open to writes.
    async fn check_both_kinds(&self, parts: &[Part]) -> Result<()> {
        let roles = lease::roles(&self.source).await?;
        let fenced = roles.entries().iter().map(|entry| entry.span.clone());
        let covered = Vec::from_iter(parts.iter().map(Part::source_span).chain(fenced));
        for part in parts.iter().filter(|part| !part.link.is_whole_cluster) {
            let other = Selection::client_span(part.from.keyspace_id, &part.range, !part.from.is_txn());
            let has_both = self.source.api() != ApiVersion::V1Ttl;
            if has_both && tenants::has_data(&self.source, &backup::span::outside(&other, &covered)).await? {
                let flag = if part.from.is_txn() { "raw" } else { "txn" };
                return Err(Error::OtherKindStays {
                    id: part.id.clone(),
                    flag,
                });
            }
        }
        Ok(())
    }

    async fn connect(&self, span: &Span, state: &StandbyCheckpoint) -> Result<Part> {
        let keys = Coverage {
            keyspace_id: state.source_keyspace_id,
            ..Coverage::of(self.target.api(), std::slice::from_ref(span))
        };
        let from = super::connect(self.job.source, self.source.api(), &keys, span.family() == Family::Txn).await?;
        let link = migrate::link(state, &keys);
        let endpoints = self.job.target.endpoints.clone();
        Ok(Part {
            link: StandbyLink { endpoints, ..link },
            id: state.id.clone(),
            span: span.clone(),
            origin: Origin::new(&from, &keys.range),
            from,
            range: keys.range,
        })
    }

    /// Updates `standbys` to their promoted states.
    async fn finish(&self, parts: &[Part], standbys: &mut [Standby]) -> Result<()> {
        for (part, closed) in parts
            .iter()
            .zip(join_all(parts.iter().map(|part| Box::pin(self.close(part)))).await)
        {
            self.wait_until(part, closed?).await?;
        }
        promote::end_schedules(self.job.target, standbys, self.job.notify).await?;
        let mut standbys = standbys.iter_mut();
        for group in parts.chunk_by(|a, b| promote::open_together(&a.span, &b.span)) {
            for ((part, (state, _)), standby) in group.iter().zip(self.promote(group).await?).zip(&mut standbys) {
                if let Err(error) = part.from.gc_hold(safe_point_name(&state)).release().await {
                    (self.job.notify)(Notice::SourceGcNotReleased {
                        error: chain(&error).to_string(),
                    });
                }
                standby.state = state;
            }
        }
        Ok(())
    }

    /// Ends both clusters' reports of the switchovers whose standbys are promoted.
    async fn conclude(&self) -> Result<()> {
        self.record_promotions().await?;
        Ok(switchover_job::forget_ended(&self.target, Some(self.source.id())).await?)
    }

    /// Records in the source which of its fenced keys have a new primary.
    async fn record_promotions(&self) -> Result<()> {
        let (here, there) = (lease::list(&self.target).await?, lease::recorded(&self.source).await?);
        let fenced = Vec::from_iter(there.unfinished.iter().filter_map(Entry::of));
        for promotion in &here.succeeded {
            let Some(state) = promotion.work.standby() else { continue };
            let is_awaited = fenced.iter().any(|entry| entry.is_switching && entry.state.id == state.id);
            let Some(span) = promotion.spans.first().filter(|_| is_awaited) else {
                continue;
            };
            let part = self.connect(span, state).await?;
            // After a failover, the fence may be incomplete.
            Box::pin(self.close(&part)).await?;
            let job = Lease::hold(&self.source, part.job(self.target.id()), async |lease| {
                let closed = part.origin.survey().await?.final_ts(&part.id);
                lease.advance(part.fence(FencePhase::HandedOver(closed.ok_or(Error::SourceReopened)?)));
                Ok::<_, Error>(lease.begin().await?)
            });
            job.await?;
        }
        Ok(())
    }

    /// Fences the keys in the source, and returns a timestamp after their last write.
    async fn close(&self, part: &Part) -> Result<Ts> {
        if let Some(ts) = part.origin.survey().await?.final_ts(&part.id) {
            return Ok(ts);
        }
        let job = Lease::hold(&self.source, part.job(self.target.id()), async |lease| {
            self.close_with_lease(part, lease).await
        });
        job.await
    }

    async fn close_with_lease(&self, part: &Part, lease: &Lease<'_>) -> Result<Ts> {
        let predecessors = lease.predecessors().await?;
        part.check_alone(&predecessors)?;
        // A concurrent command was faster, and the follower may have stopped at its timestamp.
        if let Some(ts) = part.origin.survey().await?.final_ts(&part.id) {
            return Ok(ts);
        }
        // This command may have been paused while the standby was promoted, and even while the keys were switched back.
        let is_own = |job: &Job| matches!(&job.work, Work::Fence(fence) if fence.standby_id == part.id);
        if !predecessors.iter().any(is_own) {
            self.wait_until(part, Ts(0)).await?;
        }
        lease.begin().await?;
        let owner = fence::new_owner(&self.source, lease).await?;
        breaks::close(&self.source, &[part.source_span()], Holder::Switchover, &lease.id(), owner).await?;
        if let Client::Txn(client) = &part.from.client {
            client
                .resolve_locks(part.range.clone(), self.source.timestamp().await?)
                .await?;
        }
        let ts = self.source.timestamp().await?;
        lease.advance(part.fence(FencePhase::Closed(ts)));
        Ok(ts)
    }

    /// Returns the standby's state once its recovery point has reached the source's timestamp `goal`.
    async fn wait_until(&self, part: &Part, goal: Ts) -> Result<StandbyCheckpoint> {
        let (wait, started) = (self.job.wait, runtime::now());
        let mut notice = Some(Notice::AwaitingStandby { wait });
        loop {
            let jobs = begun_jobs(&self.target).await?;
            let state =
                latest_checkpoint(jobs.running.iter().chain(&jobs.unfinished), &part.span).filter(|state| state.id == part.id);
            let state = state.ok_or(Error::StandbyEnded)?;
            if Ts(state.source_ts) >= goal {
                return Ok(state);
            }
            if runtime::now().since(started) >= wait {
                return Err(Error::NotCaughtUp {
                    keys: Coverage::of(self.target.api(), std::slice::from_ref(&part.span)),
                    wait,
                });
            }
            if let Some(notice) = notice.take_if(|_| runtime::now().since(started) >= SILENCE_MAX) {
                (self.job.notify)(notice);
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    /// The follower may still be exiting, or its supervisor may have started it once more.
    async fn promote(&self, parts: &[Part]) -> Result<Vec<(StandbyCheckpoint, u64)>> {
        let retry = Retry::every(POLL_INTERVAL, Limit::Time(self.job.wait));
        let attempt = async || {
            for part in parts {
                let closed = part.origin.survey().await?.final_ts(&part.id);
                self.wait_until(part, closed.ok_or(Error::SourceReopened)?).await?;
            }
            let spans = Vec::from_iter(parts.iter().map(|part| &part.span));
            Box::pin(promote::promote(self.job.target, &self.target, &spans)).await
        };
        retry.run(attempt, promote::is_still_following).await
    }
}

impl Part {
    fn source_span(&self) -> Span {
        Selection::client_span(self.from.keyspace_id, &self.range, self.from.is_txn())
    }

    /// Returns the source's record, which makes the keys [`Role::Fenced`] once it has begun.
    fn job(&self, target_id: u64) -> Job {
        let subject = switchover_job::subject(target_id);
        Job::new(self.fence(FencePhase::Closing), subject, vec![self.source_span()])
    }

    fn fence(&self, phase: FencePhase) -> Work {
        let (standby_id, link) = (self.id.clone(), Some(self.link.clone()));
        Work::Fence(Fence { standby_id, link, phase })
    }

    /// Fails if one of the source's `jobs` writes the keys, or has given them to another standby.
    fn check_alone<'j>(&self, jobs: impl IntoIterator<Item = &'j Job>) -> Result<()> {
        let is_in_the_way = |job: &&Job| match &job.work {
            // A follower without a state has changed nothing.
            Work::Backup { .. } | Work::Log(_) | Work::Standby(None) => false,
            Work::Fence(fence) => !fence.standby_id.is_empty() && fence.standby_id != self.id,
            _ => true,
        };
        match jobs.into_iter().find(is_in_the_way) {
            Some(job) => Err(Error::SourceBusy {
                kind: job.kind(),
                id: job.id.clone(),
            }),
            None => Ok(()),
        }
    }
}

fn unfinished(error: Error) -> Error {
    Error::SwitchoverUnfinished { source: Box::new(error) }
}
