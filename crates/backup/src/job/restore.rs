//! Restores a backup in three steps.
//!
//! 1. **Plan** (`plan`) checks the stores, the disk space, the keyspaces, the placement rules and every file. It changes nothing.
//! 2. **Act** (`ingest`) clears the target range and ingests the files.
//! 3. **Verify** (`verify`) compares the range with the backup, by checksums that the stores compute.
//!
//! The job holds a [`Lease`] on the range throughout. No step depends on the backup's format: they all work on a
//! `source::Source`. For a restore to a time, `replay` adds the log of a continuous backup to it.

mod ingest;
mod plan;
mod replay;
mod sorter;
mod source;
mod verify;
mod work;

use base::Ts;
use bytes::Bytes;
use client::Keyspace;
use prost::Message;
use proto::ferrite_backup::{Job, RestoreCheckpoint};

pub use self::plan::Plan;
use self::work::Work;
use super::lease::{self, Lease};
use super::metadata::raise_tso;
use super::{Cluster, Outcome, Selection};
use crate::{Error, Location, ReadOptions, Report, Result};

pub struct RestoreOptions {
    pub from: Location,
    /// Restores this time from the log of a continuous backup. [`Ts::MAX`] is the latest one that the log has.
    pub to_time: Option<Ts>,
    /// Restores `to_time` even if the log does not determine all keys at that time.
    pub allow_gaps: bool,
    pub read: ReadOptions,
    pub selection: Selection,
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
    /// Proceeds even if the backup has no data in the selected range.
    pub allow_empty: bool,
}

/// Where a restore puts the selected keys instead of their original place.
pub struct Destination {
    /// A keyspace of the target cluster. The default is the original one.
    pub keyspace: Option<Keyspace>,
    /// All selected keys must start with this. It is replaced by `new_prefix`.
    pub old_prefix: Bytes,
    pub new_prefix: Bytes,
}

/// Runs all checks of [`restore`], and returns what it would do.
pub async fn plan_restore(cluster: &Cluster, options: &RestoreOptions, report: Report<'_>) -> Result<Plan> {
    let work = Box::pin(Work::select(cluster, options, report)).await?;
    let resumed_files = check_earlier(options, &work, &lease::unfinished(cluster, &work.spans).await?)?;
    let (plan, _) = plan::make(cluster, options, &work, resumed_files).await?;
    plan::check_files(cluster, &work, resumed_files, report).await?;
    Ok(plan)
}

/// Makes the selected keys equal to the backup. Passes the plan to `announce` before anything is changed.
pub async fn restore(
    cluster: &Cluster,
    options: &RestoreOptions,
    report: Report<'_>,
    announce: &dyn Fn(&Plan),
) -> Result<Outcome> {
    let work = Box::pin(Work::select(cluster, options, report)).await?;
    let (subject, spans) = (options.from.to_string(), work.spans.clone());
    Lease::hold(cluster, proto::jobs::RESTORE, subject, spans, async |lease| {
        lease.set_snapshot_ts(work.summary.snapshot_ts);
        let run = Run {
            cluster,
            options,
            work: &work,
            lease,
            report: &|progress| {
                lease.set_progress(progress);
                report(progress);
            },
        };
        let resumed_files = check_earlier(options, &work, &lease.predecessors().await?)?;
        match run.attempt(resumed_files, announce).await {
            // The range has changed since the interruption.
            Err(Error::Mismatch { .. }) if resumed_files.is_some() && options.replace => run.attempt(None, announce).await,
            outcome => outcome,
        }
    })
    .await
}

/// A restore that holds its lease.
struct Run<'a> {
    cluster: &'a Cluster,
    options: &'a RestoreOptions,
    work: &'a Work,
    lease: &'a Lease<'a>,
    report: Report<'a>,
}

impl Run<'_> {
    async fn attempt(&self, resumed_files: Option<usize>, announce: &dyn Fn(&Plan)) -> Result<Outcome> {
        let Run {
            cluster, options, work, ..
        } = *self;
        let make_plan = async || {
            let (plan, metadata) = plan::make(cluster, options, work, resumed_files).await?;
            if plan.regions_with_data > 0 && !options.replace {
                Err(Error::NotEmpty(plan.target))
            } else {
                Ok((plan, metadata))
            }
        };
        announce(&make_plan().await?.0);
        plan::check_files(cluster, work, resumed_files, self.report).await?;
        // Reading the files can take hours, in which stores fail and clients write.
        let (_, metadata) = make_plan().await?;

        self.lease.check().await?;
        metadata.apply(cluster).await?;
        raise_tso(cluster, work.summary.snapshot_ts.0).await?;
        self.set_checkpoint(resumed_files);
        self.lease.begin().await?;
        let act = async {
            if resumed_files.is_none() {
                self.prepare().await?;
            }
            let staged = self.ingest_all(resumed_files.unwrap_or(0)).await?;
            verify::compare(cluster, work, &staged, self.report).await
        };
        let verified_pairs = act.await.map_err(|error| match error {
            Error::Mismatch { .. } => {
                self.set_checkpoint(None);
                error
            }
            Error::LeaseLost => error,
            _ => Error::PartialRestore(Box::new(error)),
        })?;
        let warning = (verified_pairs == 0).then(|| format!("the backup has no pairs for {}", work.coverage()));
        Ok(Outcome {
            summary: work.summary.clone(),
            resumed_files: resumed_files.map(|files| files as u64),
            verified_pairs: Some(verified_pairs),
            warnings: work.warnings.iter().cloned().chain(warning).collect(),
        })
    }

    /// `None` means that the range has to be cleared again.
    fn set_checkpoint(&self, files_done: Option<usize>) {
        let encoded = files_done.map(|done| self.work.checkpoint(done as u64).encode_to_vec());
        self.lease.set_checkpoint(encoded.unwrap_or_default().into());
    }
}

/// Checks that the restore may replace the unfinished jobs on its keys. Returns the number of files to skip if it resumes one.
fn check_earlier(options: &RestoreOptions, work: &Work, earlier: &[Job]) -> Result<Option<usize>> {
    lease::check_no_recovery_point(earlier)?;
    if options.restart {
        return Ok(None);
    }
    // If the log follows this cluster, its latest time now shows the half restored keys.
    let (subject, ts) = (options.from.to_string(), work.summary.snapshot_ts.0);
    let has_moved = |job: &&Job| job.kind == proto::jobs::RESTORE && job.subject == subject && job.snapshot_ts != ts;
    if options.to_time == Some(Ts::MAX)
        && let Some(Job { id, snapshot_ts, .. }) = earlier.iter().find(has_moved)
    {
        return Err(Error::Unfinished(format!(
            "restore job {id} of an earlier time is unfinished; resume it with --to-time {snapshot_ts}, or pass --restart to \
             restore the latest time"
        )));
    }
    Ok(files_done(work, earlier))
}

/// The number of files that an interrupted run of the same restore has ingested.
fn files_done(work: &Work, earlier: &[Job]) -> Option<usize> {
    let restores = earlier.iter().filter(|job| job.kind == proto::jobs::RESTORE);
    let mut checkpoints = restores.filter_map(|job| RestoreCheckpoint::decode(job.checkpoint.clone()).ok());
    let saved = checkpoints.find(|saved| *saved == work.checkpoint(saved.files_done))?;
    usize::try_from(saved.files_done)
        .ok()
        .filter(|done| *done <= work.parts.len())
}
