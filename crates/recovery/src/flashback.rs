//! Coordinates a flashback of a transactional range. `txn::flashback` describes the protocol.
//!
//! 1. **Plan** checks the stores' disks, the time, GC, other jobs and the breaks in history. It changes nothing.
//! 2. **Act** closes all regions, and checks the breaks again, because a closed region accepts no range deletion or ingestion. It
//!    then reverts and reopens each region, or only reopens them if it has found a break.
//! 3. **Verify** compares the snapshots at the target time and at the flashback's commit, by checksums that the stores compute.
//!
//! The job stores each timestamp in its record in PD before a store sees it. A repeated command therefore continues the same
//! flashback: from the first phase if there is no `commit_ts` yet, and from the second otherwise. A GC barrier protects the
//! target time meanwhile. It does not expire, because a half reverted range can be completed only while the old versions exist.

mod regions;
mod stall;

use std::cell::Cell;
use std::time::Duration;

use backup::remote::retry;
use backup::{Coverage, Error, Progress, Report, Result};
use base::Ts;
use pd::jobs::{FlashbackPhase as Phase, Job, Kind, Work};
use proto::ferrite_backup::{Family, Span};
use storage::ApiVersion;
use txn::flashback::Flashback;

use self::regions::Regions;
use crate::gc_hold::{self, GcHold, Scope};
use crate::lease::{self, Lease};
use crate::metadata::Metadata;
use crate::{Cluster, Selection, breaks, history};

/// How long the barrier stays if the command is killed while no job record refers to it.
const BARRIER_TTL: Duration = Duration::from_secs(3600);

/// What a flashback would do.
#[derive(Clone, Debug)]
pub struct FlashbackPlan {
    pub target: Coverage,
    pub regions: u64,
    /// The numbers of pairs at the target time and now, without those of unresolved transactions.
    pub pairs_then: u64,
    pub pairs_now: u64,
    /// Whether the range differs from its state at the target time.
    pub has_changed: bool,
    /// Whether it would continue an interrupted run.
    pub resumes: bool,
}

/// The result of a flashback.
#[derive(Clone, Debug)]
pub struct FlashbackOutcome {
    pub target: Coverage,
    /// The last snapshot before the flashback's writes. A flashback to it undoes this one.
    pub undo_ts: Ts,
    pub commit_ts: Ts,
    pub verified_pairs: u64,
    pub resumed: bool,
}

/// The range of a flashback.
struct Target<'a> {
    cluster: &'a Cluster,
    span: Span,
    coverage: Coverage,
}

/// How a run has left all regions open, with the flashback's `start_ts`. Its barrier expires by itself from then on.
#[derive(Clone, Copy)]
enum Ended {
    Verified(Ts),
    /// It has found a break, and changed no key.
    Reopened(Ts),
}

/// Runs the checks of [`flashback`], and compares the range with its state at `to_ts`.
pub async fn plan_flashback(cluster: &Cluster, selection: &Selection, to_ts: Ts, report: Report<'_>) -> Result<FlashbackPlan> {
    let target = Target::select(cluster, selection).await?;
    let interrupted = target.check(to_ts).await?;
    // A closed region serves no later read.
    let now = match interrupted.start_ts() {
        Some(start_ts) => start_ts,
        None => cluster.timestamp().await?,
    };
    let [then, now] = target.regions(report).checksums("compare", [to_ts, now]).await?;
    Ok(FlashbackPlan {
        regions: cluster.partition(target.spans()).await?.len() as u64,
        target: target.coverage,
        pairs_then: then.pairs,
        pairs_now: now.pairs,
        has_changed: then != now,
        resumes: interrupted != Phase::Open,
    })
}

/// Returns the selected transactional keys to their state at `to_ts`, or continues an interrupted run with the same arguments.
///
/// Passes an error to `warn` if it has been retried for some seconds.
pub async fn flashback(
    cluster: &Cluster,
    selection: &Selection,
    to_ts: Ts,
    report: Report<'_>,
    warn: &dyn Fn(&Error),
) -> Result<FlashbackOutcome> {
    let target = Target::select(cluster, selection).await?;
    let (subject, ended) = (format!("--to-time {to_ts}"), Cell::new(None));
    let run = async |lease: &Lease<'_>| target.run(lease, to_ts, &ended, report, warn).await;
    let outcome = Lease::hold(cluster, target.job(subject), run).await;
    match ended.get() {
        Some(Ended::Verified(start_ts)) if outcome.is_ok() => _ = target.barrier(start_ts).release().await,
        Some(Ended::Reopened(start_ts)) => target.forget(start_ts).await?,
        _ => {}
    }
    outcome
}

/// Reopens the closed regions of the selected range without changing a key, and returns their number.
///
/// Fails if an unfinished job may have reverted keys already. Without such a job, it reopens the regions of any flashback.
pub async fn cancel_flashback(cluster: &Cluster, selection: &Selection, report: Report<'_>) -> Result<u64> {
    let target = Target::select(cluster, selection).await?;
    let cancel = async |lease: &Lease<'_>| target.cancel(lease, report).await;
    Lease::hold(cluster, target.job("--cancel".to_owned()), cancel).await
}

/// Reopens the regions of an unfinished flashback as they are, and deletes its record. Returns false if it is running.
pub async fn give_up_flashback(cluster: &Cluster, job: &Job) -> Result<bool> {
    let (Some(start_ts), [span]) = (phase_of(job).start_ts(), &job.spans[..]) else {
        return lease::forget(cluster, job).await;
    };
    if lease::list(cluster).await?.running.iter().any(|other| other.id == job.id) {
        return Ok(false);
    }
    let target = Target {
        cluster,
        coverage: Coverage::of(cluster.api, &job.spans),
        span: span.clone(),
    };
    let give_up = async |lease: &Lease<'_>| {
        // Another command may have finished it, or taken it over.
        let earlier = lease.predecessors().await?;
        if earlier.iter().all(|other| other.id != job.id) {
            return Err(Error::LeaseLost);
        }
        lease.advance(job.work.clone());
        lease.begin().await?;
        target.regions(&|_| {}).reopen(lease, Some(start_ts)).await?;
        target.barrier(start_ts).release().await.map(|()| true)
    };
    Lease::hold(cluster, target.job("--cancel".to_owned()), give_up).await
}

impl<'a> Target<'a> {
    async fn select(cluster: &'a Cluster, selection: &Selection) -> Result<Target<'a>> {
        if cluster.api == ApiVersion::V2 && selection.keyspace.is_none() {
            return Err(Error::Selection("a flashback requires --keyspace in API v2".into()));
        }
        let spans = selection.spans(cluster.api, &Metadata::of_cluster(cluster).await?.keyspaces)?;
        let Some(span) = spans.into_iter().find(|span| span.family() == Family::Txn) else {
            return Err(Error::Selection(format!("API {} has no transactions", cluster.api.name())));
        };
        Ok(Target {
            cluster,
            coverage: Coverage::of(cluster.api, std::slice::from_ref(&span)),
            span,
        })
    }

    fn job(&self, subject: String) -> Job {
        let (to_ts, phase) = (Ts(0), Phase::Open);
        Job::new(Work::Flashback { to_ts, phase }, subject, self.spans().to_vec())
    }

    /// Checks that the flashback can finish. Returns the phase in which an interrupted run has left the keys.
    async fn check(&self, to_ts: Ts) -> Result<Phase> {
        let cluster = self.cluster;
        let earlier = lease::unfinished(cluster, self.spans()).await?;
        let is_other = |job: &Job| job.spans != self.spans() || job.work.snapshot_ts() != to_ts;
        let is_in_the_way = |job: &&Job| job.kind() != Kind::Flashback || (phase_of(job) != Phase::Open && is_other(job));
        if let Some(job) = earlier.iter().find(is_in_the_way) {
            return Err(self.unfinished(job));
        }
        // A crash while one run takes over from another leaves both records.
        let closed = earlier.iter().map(phase_of).filter(|phase| *phase != Phase::Open);
        if let Some(phase) = closed.max_by_key(|phase| phase.commit_ts()) {
            return Ok(phase);
        }
        self.check_time(to_ts).await?;
        let regions = self.regions(&|_| {});
        regions.check_open().await?;
        regions.check_role().await?;
        let stores = retry(async || Ok(cluster.pd().stores(true).await?)).await?;
        regions.check_space(&stores).await?;
        match self.find_obstacle(to_ts).await? {
            Some(reason) => Err(Error::Flashback(reason)),
            None => Ok(Phase::Open),
        }
    }

    async fn check_time(&self, to_ts: Ts) -> Result<()> {
        let now = self.cluster.timestamp().await?;
        let safe_point = gc_hold::safe_point(self.cluster, self.coverage.keyspace_id).await?;
        let clock = self.cluster.clock_map().await?;
        let seconds = |from: Ts, to: Ts| clock.time_of(to).0.saturating_sub(clock.time_of(from).0).div_ceil(1000);
        Err(Error::Flashback(if to_ts > now {
            format!("the time is {} s in the future; check its zone", seconds(now, to_ts))
        } else if to_ts < safe_point {
            let seconds = seconds(to_ts, safe_point);
            format!("the time is {seconds} s before the GC safe point (see `ferrite ctl gc`); restore a backup instead")
        } else {
            return Ok(());
        }))
    }

    /// Returns the break or the fence that prevents the flashback.
    async fn find_obstacle(&self, to_ts: Ts) -> Result<Option<String>> {
        let found = breaks::list(self.cluster, self.spans()).await?;
        Ok(history::flashback_obstacle(self.cluster.api, &found, to_ts))
    }

    async fn run(
        &self,
        lease: &Lease<'_>,
        to_ts: Ts,
        ended: &Cell<Option<Ended>>,
        report: Report<'_>,
        warn: &dyn Fn(&Error),
    ) -> Result<FlashbackOutcome> {
        let interrupted = self.check(to_ts).await?;
        let (start_ts, phase) = match interrupted.start_ts() {
            Some(start_ts) => (start_ts, interrupted),
            None => {
                let start_ts = self.cluster.timestamp().await?;
                self.barrier(start_ts).set(to_ts, BARRIER_TTL).await?;
                (start_ts, Phase::Closing { start_ts })
            }
        };
        lease.advance(Work::Flashback { to_ts, phase });
        lease.begin().await?;
        let report = |progress: Progress| {
            lease.set_progress(progress);
            report(progress);
        };
        self.barrier(start_ts).set(to_ts, GcHold::FOREVER).await.map_err(partial)?;
        let commit_ts = match phase.commit_ts() {
            Some(commit_ts) => commit_ts,
            None => self
                .close(lease, to_ts, start_ts, &report)
                .await
                .map_err(partial)?
                .map_err(|reason| {
                    ended.set(Some(Ended::Reopened(start_ts)));
                    Error::Flashback(reason)
                })?,
        };
        let flashback = Flashback {
            to_ts,
            start_ts,
            commit_ts,
        };
        self.regions(&report).revert(lease, flashback, warn).await.map_err(partial)?;
        let verified_pairs = self.verify(lease, flashback, &report).await?;
        ended.set(Some(Ended::Verified(start_ts)));
        Ok(FlashbackOutcome {
            target: self.coverage.clone(),
            undo_ts: Ts(commit_ts.0 - 1),
            commit_ts,
            verified_pairs,
            resumed: interrupted != Phase::Open,
        })
    }

    /// Closes all regions, and stores and returns the `commit_ts`. If an obstacle has appeared since the first check, reopens them
    /// and returns that.
    async fn close(&self, lease: &Lease<'_>, to_ts: Ts, start_ts: Ts, report: Report<'_>) -> Result<Result<Ts, String>> {
        let regions = self.regions(report);
        regions.prepare(lease, to_ts, start_ts).await?;
        if let Some(reason) = self.find_obstacle(to_ts).await? {
            regions.reopen(lease, Some(start_ts)).await?;
            self.barrier(start_ts).set(to_ts, BARRIER_TTL).await?;
            return Ok(Err(reason));
        }
        let commit_ts = self.cluster.timestamp().await?;
        let phase = Phase::Reverting { start_ts, commit_ts };
        lease.advance(Work::Flashback { to_ts, phase });
        lease.save().await.map(|()| Ok(commit_ts))
    }

    /// Returns the number of verified pairs.
    async fn verify(&self, lease: &Lease<'_>, flashback: Flashback, report: Report<'_>) -> Result<u64> {
        // Clients may write again, but they commit later.
        let timestamps = [flashback.to_ts, flashback.commit_ts];
        let verdict = match self.regions(report).checksums("verify", timestamps).await {
            Ok([expected, found]) if found == expected => Ok(found.pairs),
            Ok([expected, found]) => Err(Error::FlashbackMismatch {
                found: found.pairs,
                expected: expected.pairs,
            }),
            Err(error) if history::is_broken_read(&error) => Err(Error::Flashback(format!(
                "the keys were reverted, but their history broke meanwhile, so they may be wrong ({error}); check them or \
                 restore a backup, and run `ferrite ctl job remove`"
            ))),
            Err(error) => return Err(partial(error)),
        };
        let barrier = self.barrier(flashback.start_ts);
        barrier.set(flashback.to_ts, BARRIER_TTL).await.map_err(partial)?;
        if verdict.is_err() {
            // All regions are open, so there is nothing to resume.
            let (to_ts, phase) = (flashback.to_ts, Phase::Open);
            lease.advance(Work::Flashback { to_ts, phase });
        }
        verdict
    }

    /// Deletes the record and the barrier of a flashback that has changed nothing.
    async fn forget(&self, start_ts: Ts) -> Result<()> {
        let is_own = |job: &Job| phase_of(job) == Phase::Closing { start_ts };
        if let Some(job) = lease::unfinished(self.cluster, self.spans()).await?.into_iter().find(is_own)
            // A repeated command may have taken the record over, and been killed with closed regions.
            && job.ended_ms != 0
            && lease::forget(self.cluster, &job).await?
        {
            self.barrier(start_ts).release().await?;
        }
        Ok(())
    }

    async fn cancel(&self, lease: &Lease<'_>, report: Report<'_>) -> Result<u64> {
        let mut recorded = None;
        for job in lease.predecessors().await? {
            match phase_of(&job) {
                Phase::Open => {}
                Phase::Closing { .. } if job.spans == self.spans() => recorded = Some(job),
                _ => return Err(self.unfinished(&job)),
            }
        }
        let own = recorded.as_ref().and_then(|job| phase_of(job).start_ts());
        // Taking the record over stops the earlier command, in case it is only paused.
        if let Some(job) = recorded {
            lease.advance(job.work);
            lease.begin().await?;
        }
        let reopened = self.regions(report).reopen(lease, own).await?;
        for start_ts in reopened.keys().copied().chain(own) {
            self.barrier(start_ts).release().await?;
        }
        Ok(reopened.values().sum())
    }

    /// Describes an unfinished job that is in the way, and how to end it.
    fn unfinished(&self, job: &Job) -> Error {
        let repeat = format!("repeat it on those keys with --to-time {}", job.work.snapshot_ts());
        let advice = match phase_of(job) {
            Phase::Closing { .. } => format!("{repeat}, or with --cancel"),
            Phase::Reverting { .. } => format!("it has begun to change keys, so {repeat}"),
            Phase::Open => "repeat its command, or see `ferrite ctl job remove`".to_owned(),
        };
        let keys = Coverage::of(self.cluster.api, &job.spans);
        Error::Unfinished(format!("{} job {} on {keys} is unfinished; {advice}", job.kind(), job.id))
    }

    fn spans(&self) -> &[Span] {
        std::slice::from_ref(&self.span)
    }

    fn regions<'b>(&'b self, report: Report<'b>) -> Regions<'b> {
        let (cluster, span) = (self.cluster, &self.span);
        Regions { cluster, span, report }
    }

    fn barrier(&self, start_ts: Ts) -> GcHold<'a> {
        GcHold::new(
            self.cluster,
            Scope::Keyspace(self.coverage.keyspace_id),
            format!("flashback-{start_ts}"),
        )
    }
}

/// Only a flashback closes regions.
fn phase_of(job: &Job) -> Phase {
    match job.work {
        Work::Flashback { phase, .. } => phase,
        _ => Phase::Open,
    }
}

/// Wraps an error after which regions may be closed.
fn partial(error: Error) -> Error {
    match error {
        Error::LeaseLost => error,
        _ => Error::PartialFlashback(Box::new(error)),
    }
}
