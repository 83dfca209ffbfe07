//! Restores a backup in three steps.
//!
//! 1. **Plan** (`plan`) checks the stores, the disk space, the keyspaces, the placement rules and the fences. It reads every
//!    file, and counts the pairs that the restore will leave. It changes nothing, and gives all warnings.
//! 2. **Act** installs the keyspaces and their grants (`access`), closes the target range, ends the transactions that
//!    depend on it (`settle`), writes the `etcd` keys, clears the range, and ingests the files (`ingest`).
//! 3. **Verify** (`verify`) compares the range with the backup, by checksums that the stores compute.
//!
//! The range stays [closed](super::breaks) until the third step has succeeded. The job is recorded as unfinished for longer than
//! that, so `job remove` finds every closed range. Each attempt takes the range over.
//!
//! The job holds a [`Lease`] on the range throughout, and a `Hold` on the backup. No step depends on the backup's
//! format: they all work on a `source::Source`. For a restore to a time, `replay` adds the log of a continuous backup to it.

mod access;
mod batches;
mod etcd;
mod ingest;
mod placement;
mod plan;
mod replay;
mod settle;
mod sort;
mod source;
#[cfg(test)]
mod tests;
mod verify;
mod work;

use std::cell::Cell;

use backup::log::Target;
use backup::summary::Summary;
use backup::{Error, Location, Progress, ReadOptions, Report, Result, span};
use base::clock_map::{STEP_CLOCK_MS, STEP_TS_MS};
use base::{Ts, runtime};
use bytes::Bytes;
use client::Keyspace;
use pd::jobs::{Job, Kind};
use proto::ferrite_backup::{Family, Span};

use self::access::Access;
pub use self::plan::Plan;
use self::verify::Expected;
use self::work::Work;
use crate::breaks::Holder;
use crate::lease::{self, Lease};
use crate::metadata::{Metadata, raise_tso};
use crate::{Cluster, Outcome, Selection, breaks};

pub struct RestoreOptions {
    pub from: Location,
    /// Restores this point of the [catalog](backup::catalog) at `from`. Without it, `from` is one backup.
    pub to_time: Option<Target>,
    /// Proceeds even if the log does not determine all keys at `to_time`, or if the backup has an incomplete keyspace.
    pub allow_gaps: bool,
    pub read: ReadOptions,
    pub selection: Selection,
    /// A restore of the whole cluster neither restores nor changes these.
    pub except: Vec<Keyspace>,
    /// Restores only this part of the selected keys, with at most one span per family, and no keyspaces or grants.
    pub piece: Option<Vec<Span>>,
    /// Restores the keys under other names.
    pub destination: Option<Destination>,
    /// Deletes existing data in the target range.
    pub replace: bool,
    /// Ignores the checkpoint of an interrupted restore.
    pub restart: bool,
    pub skip_rules: bool,
    /// Installs placement rules even if they lower the replica count or cannot be met.
    pub force_rules: bool,
    pub skip_space_check: bool,
    /// Proceeds even if the backup has no live pairs in the selected range.
    pub allow_empty: bool,
    /// Removes the expiry of the pairs that have expired since the backup.
    pub revive_expired: bool,
    /// Installs no grants and no quotas.
    pub skip_grants: bool,
    /// Installs grants even if a record that may have revoked them is unreadable.
    pub allow_stale_grants: bool,
    /// Restores the data of a cluster that encrypts into one that does not.
    pub allow_unencrypted: bool,
    /// Proceeds even if the point may be that of a copy of its cluster.
    pub allow_disputed: bool,
    /// Proceeds even if the log has fewer of the selected keys than its backup.
    pub allow_partial: bool,
    /// Deletes data even if the backup cannot be protected from a prune.
    pub allow_unmarked: bool,
}

impl RestoreOptions {
    /// Restores all of one backup into empty keys, with every check.
    pub fn new(from: Location) -> RestoreOptions {
        RestoreOptions {
            from,
            to_time: None,
            allow_gaps: false,
            read: ReadOptions::default(),
            selection: Selection::default(),
            except: Vec::new(),
            piece: None,
            destination: None,
            replace: false,
            restart: false,
            skip_rules: false,
            force_rules: false,
            skip_space_check: false,
            allow_empty: false,
            revive_expired: false,
            skip_grants: false,
            allow_stale_grants: false,
            allow_unencrypted: false,
            allow_disputed: false,
            allow_partial: false,
            allow_unmarked: false,
        }
    }
}

/// Where a restore puts the selected keys instead of their original place.
pub struct Destination {
    /// A keyspace of the target cluster. The default is the original one.
    pub keyspace: Option<Keyspace>,
    /// All selected keys must start with this. It is replaced by `new_prefix`.
    pub old_prefix: Bytes,
    pub new_prefix: Bytes,
}

/// Runs all checks of [`restore`]. Returns what it would do, and the number of pairs that it would leave in the target range.
pub async fn plan_restore(cluster: &Cluster, options: &RestoreOptions, report: Report<'_>) -> Result<(Plan, u64)> {
    let work = Box::pin(Work::select(cluster, options, report)).await?;
    let resumed_files = check_earlier(options, &work, &lease::unfinished(cluster, &work.spans).await?)?;
    let (mut plan, ..) = plan::make(cluster, options, &work, resumed_files).await?;
    let expected = plan::check_files(cluster, options, &work, report).await?;
    plan.warnings.extend(expected.warning(&work));
    Ok((plan, expected.pairs()))
}

/// Makes the selected keys equal to the backup. Before anything is changed, passes the plan to `announce`, and each
/// warning that the plan lacks to `warn`.
pub async fn restore(
    cluster: &Cluster,
    options: &RestoreOptions,
    report: Report<'_>,
    announce: &dyn Fn(&Plan),
    warn: &dyn Fn(&str),
) -> Result<Outcome> {
    let work = Box::pin(Work::select(cluster, options, report)).await?;
    let job = Job::new(work.record(None), options.from.to_string(), work.spans.clone());
    let (outcome, hold) = Lease::hold(cluster, job, async |lease| {
        let mut run = Run {
            unmarked: None,
            cluster,
            options,
            work: &work,
            lease,
            token: Cell::default(),
            report: &|progress| {
                lease.set_progress(progress);
                report(progress);
            },
        };
        let earlier = lease.predecessors().await?;
        let resumed_files = check_earlier(options, &work, &earlier)?;
        if let Err(error) = work.hold.take(runtime::wall()).await {
            let reason = format!("a prune could delete the backup, which cannot be marked as in use ({error})");
            run.unmarked = (!options.allow_unmarked).then_some(reason);
        }
        let outcome = tokio::select! {
            biased;
            never = Box::pin(work.hold.keep_renewing()) => match never {},
            outcome = Box::pin(run.perform(resumed_files, announce, warn)) => outcome,
        };
        // An unfinished restore still needs its backup, and so may the command that has taken the lease over.
        if outcome.is_err() && !lease.has_begun() && earlier.is_empty() && lease.check().await.is_ok() {
            Box::pin(work.hold.release()).await;
        }
        Ok::<_, Error>((outcome?, Box::pin(work.hold.files()).await))
    })
    .await?;
    // Until PD has recorded the success, the command may have to be repeated.
    Box::pin(hold.discard()).await;
    Ok(outcome)
}

/// A restore that holds its lease.
struct Run<'a> {
    cluster: &'a Cluster,
    options: &'a RestoreOptions,
    work: &'a Work,
    lease: &'a Lease<'a>,
    /// Lets the current attempt write the closed range.
    token: Cell<Ts>,
    /// Why the run must delete no data.
    unmarked: Option<String>,
    report: Report<'a>,
}

impl Run<'_> {
    async fn perform(&self, resumed_files: Option<usize>, announce: &dyn Fn(&Plan), warn: &dyn Fn(&str)) -> Result<Outcome> {
        let (cluster, options, work) = (self.cluster, self.options, self.work);
        let (plan, ..) = self.plan(resumed_files).await?;
        announce(&plan);
        let expected = plan::check_files(cluster, options, work, self.report).await?;
        // Reading the files can take hours, in which stores fail and clients write.
        let (current, metadata, access) = self.plan(resumed_files).await?;
        let warnings = current.warnings.into_iter().chain(expected.warning(work));
        warnings
            .filter(|text| !plan.warnings.contains(text))
            .for_each(|text| warn(&text));
        self.lease.check().await?;
        access.install(cluster, &metadata.keyspaces).await?;
        metadata.apply_placement(cluster).await?;
        match self.attempt(resumed_files, &expected).await {
            // The range has changed since the interruption.
            Err(Error::Mismatch { .. }) if resumed_files.is_some() && options.replace => {
                announce(&self.plan(None).await?.0);
                self.attempt(None, &expected).await
            }
            outcome => outcome,
        }
    }

    /// Also fails if the restore would delete data without permission.
    async fn plan(&self, resumed_files: Option<usize>) -> Result<(Plan, Metadata, Access)> {
        let (plan, metadata, access) = plan::make(self.cluster, self.options, self.work, resumed_files).await?;
        if plan.regions_with_data > 0 && !self.options.replace {
            return Err(Error::NotEmpty(plan.target));
        }
        if let Some(reason) = self.unmarked.as_ref().filter(|_| plan.regions_with_data > 0) {
            return Err(Error::Infeasible(format!(
                "{reason}; allow writes to its directory, or stop its prunes and pass --allow unmarked"
            )));
        }
        if let count @ 1.. = plan.replaced_etcd_keys
            && !self.options.replace
        {
            return Err(Error::Infeasible(format!(
                "the cluster has {count} etcd keys that differ from the backup's; pass --yes to replace or delete them"
            )));
        }
        Ok((plan, metadata, access))
    }

    async fn attempt(&self, resumed_files: Option<usize>, expected: &Expected) -> Result<Outcome> {
        let (cluster, work) = (self.cluster, self.work);
        self.lease.check().await?;
        raise_tso(cluster, last_source_ts(cluster, &work.summary).await?.0).await?;
        self.set_checkpoint(resumed_files);
        self.lease.set_progress(Progress::phase("close"));
        self.lease.begin_with_empty(&self.empty_raw_families().await?).await?;
        let verified = self.act_and_verify(resumed_files, expected).await;
        let verified_pairs = verified.map_err(|error| match error {
            Error::Mismatch { .. } => {
                self.set_checkpoint(None);
                error
            }
            Error::LeaseLost => error,
            _ => Error::PartialRestore(Box::new(error)),
        })?;
        Ok(Outcome {
            summary: work.summary.clone(),
            resumed_files: resumed_files.map(|files| files as u64),
            selected_pairs: Some(expected.pairs()),
            verified_pairs: Some(verified_pairs),
            warnings: Vec::new(),
        })
    }

    /// A log has only the default family of raw keys, so its restore does not replace the others of an unfinished restore. Returns
    /// those of them that have no data, which is the rule.
    async fn empty_raw_families(&self) -> Result<Vec<Span>> {
        let (own, mut empty) = (&self.work.spans, Vec::new());
        for span in self.lease.predecessors().await?.into_iter().flat_map(|job| job.spans) {
            let as_default = span::new_span(Family::RawDefault, span.start.clone(), span.end.clone());
            if span.family() != Family::Txn
                && span::is_within(&as_default, own)
                && !span::is_within(&span, own)
                && plan::count_regions_with_data(self.cluster, std::slice::from_ref(&span)).await? == 0
            {
                empty.push(span);
            }
        }
        Ok(empty)
    }

    /// Returns the number of compared pairs. After a failure, the range stays closed.
    async fn act_and_verify(&self, resumed_files: Option<usize>, expected: &Expected) -> Result<u64> {
        let (cluster, work) = (self.cluster, self.work);
        let owner = cluster.timestamp().await?;
        self.lease.check().await?;
        let token = breaks::close(cluster, &work.spans, Holder::Restore, &self.lease.id(), owner).await?;
        self.token.set(token);
        if resumed_files.is_none() {
            Box::pin(settle::run(cluster, &work.spans)).await?;
            etcd::Changes::plan(cluster, work.etcd.as_ref()).await?.apply(cluster).await?;
            self.prepare().await?;
        }
        self.ingest_all(resumed_files.unwrap_or(0)).await?;
        let pairs = expected.compare(cluster, work, self.report).await?;
        self.lease.check().await?;
        breaks::reopen(cluster, &work.spans, Holder::Restore, owner).await?;
        Ok(pairs)
    }

    /// `None` means that the range has to be cleared again.
    fn set_checkpoint(&self, files_done: Option<usize>) {
        self.lease.advance(self.work.record(files_done));
    }
}

/// Returns a timestamp above those that the backup's cluster can have issued by now, such as the fencing tokens of its locks. A TSO
/// that was ahead of the clock at the snapshot has run more slowly since.
async fn last_source_ts(cluster: &Cluster, summary: &Summary) -> Result<Ts> {
    let snapshot = summary.snapshot_ts;
    if summary.cluster_id == cluster.id() {
        return Ok(snapshot);
    }
    let now = cluster.clock_map().await?.time_of(cluster.timestamp().await?);
    let passed_ms = now.0.saturating_sub(summary.snapshot_time.0) * STEP_TS_MS / STEP_CLOCK_MS;
    Ok(snapshot.max(Ts::compose(snapshot.physical_ms() + passed_ms, 0)))
}

/// Checks that the restore may replace the unfinished jobs on its keys. Returns the number of files to skip if it resumes one.
fn check_earlier(options: &RestoreOptions, work: &Work, earlier: &[Job]) -> Result<Option<usize>> {
    lease::check_no_recovery_point(earlier)?;
    check_same_time(options, &work.summary, earlier)?;
    Ok(files_done(work, earlier).filter(|_| !options.restart))
}

/// Fails if `latest` has moved since an unfinished run. If the log follows this cluster, it now shows the half restored keys.
fn check_same_time(options: &RestoreOptions, chosen: &Summary, earlier: &[Job]) -> Result<()> {
    let (subject, ts) = (options.from.to_string(), chosen.snapshot_ts);
    let has_moved = |job: &&Job| job.kind() == Kind::Restore && job.subject == subject && job.work.snapshot_ts() != ts;
    if matches!(options.to_time, Some(Target::Latest))
        && !options.restart
        && let Some(Job { id, work, .. }) = earlier.iter().find(has_moved)
    {
        let snapshot_ts = work.snapshot_ts();
        return Err(Error::Unfinished(format!(
            "restore job {id} of an earlier time is unfinished; resume it with --to-time {snapshot_ts}, or pass --skip progress to \
             restore the latest time"
        )));
    }
    Ok(())
}

/// The number of files that an interrupted run of the same restore has ingested.
fn files_done(work: &Work, earlier: &[Job]) -> Option<usize> {
    let mut checkpoints = earlier.iter().filter_map(work::checkpoint_of);
    let saved = checkpoints.find(|saved| **saved == work.checkpoint(saved.files_done))?;
    usize::try_from(saved.files_done)
        .ok()
        .filter(|done| *done <= work.batches.part_count())
}
