//! One run of a schedule's backup.

use std::time::Duration;

use backup::directory::Directory;
use backup::stored::{Backup, verified_marker};
use backup::summary::{MANIFEST, STARTED};
use backup::{Error, Location, Report, Result, sections, span};
use base::{WallTime, runtime};
use proto::ferrite_agent::Run;
use proto::ferrite_backup::{Family, Format, SourceTime, Span};

use super::next::{self, Earlier};
use super::{Archive, ArchiveError, selection};
use crate::injected_bugs::{self, Bug};
use crate::metadata::Metadata;
use crate::owner::Owner;
use crate::{CreateOptions, Outcome, lease, migrate};

/// The storage may be why an attempt has failed. A prune deletes what is left of it.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);
/// With `--full-every`, GC waits this long for an increment that is late.
const INCREMENT_DELAY_MAX: Duration = Duration::from_secs(1800);

impl Archive<'_> {
    /// Returns a verified backup for `run`. It first finishes that of a failed run, which is enough if its snapshot is newer than
    /// the operator's last request, at `requested_ms`, and less than an interval old.
    pub async fn back_up(&self, run: &Run, requested_ms: u64, report: Report<'_>) -> Result<Outcome, ArchiveError> {
        Owner::open(self.cluster, &self.directory).await?.confirm().await?;
        let (mut earlier, mut warnings) = (self.earlier().await?, Vec::new());
        if let Some(last) = earlier.last()
            && !self.is_verified(last).await?
        {
            let outdated_ms = requested_ms.max(run.started_ms.saturating_sub(self.spec.every_ms));
            let is_fresh = last.snapshot_ms > outdated_ms || injected_bugs::on(Bug::ResumedBackupServesLaterRequest);
            match self.resume(last, run.started_ms, report).await? {
                Some(outcome) if is_fresh => return Ok(outcome),
                _ => earlier = self.earlier().await?,
            }
        }
        if let Some(last) = earlier.last()
            && self.is_verified(last).await?
            && let Some(outcome) = self.reuse(last).await?
        {
            return Ok(outcome);
        }
        let location = |is_increment| self.directory.location.join(&next::name(run, is_increment));
        let mut increment = None;
        if let Some(base) = next::base(&earlier, self.spec, run.started_ms)
            && self.is_verified(base).await?
        {
            match self.write(location(true), Some(base.location.clone()), report).await {
                Err(error) if error.is_bad_backup() => warnings.push(format!("the backup is a full one: {error}")),
                written => increment = Some(written?),
            }
        }
        let (location, mut outcome) = match increment {
            Some(outcome) => (location(true), outcome),
            None => (location(false), self.write(location(false), None, report).await?),
        };
        self.verify_new(&location, report).await?;
        outcome.warnings.extend(warnings);
        Ok(outcome)
    }

    /// The schedule's own backups, oldest first.
    async fn earlier(&self) -> Result<Vec<Earlier>> {
        let keyspaces = Metadata::of_cluster(self.cluster).await?.keyspaces;
        let spans = selection(self.spec).spans(self.cluster.api, &keyspaces)?;
        let mut entries = self.cache.list(&self.directory.location).await?;
        entries.sort_by_key(|entry| entry.header.as_ref().map(|header| header.snapshot_ts));
        Ok(entries.iter().filter_map(|entry| Earlier::of(entry, &spans)).collect())
    }

    async fn is_verified(&self, earlier: &Earlier) -> Result<bool> {
        let directory = Directory::open(earlier.location.clone())?;
        Ok(earlier.is_finished && directory.exists(&verified_marker(&earlier.id)).await?)
    }

    /// Returns the `last` backup if a new one would be the same, because the keys are fenced or their standby has stopped.
    async fn reuse(&self, last: &Earlier) -> Result<Option<Outcome>> {
        let roles = lease::roles(self.cluster).await?;
        if roles.find(self.spec.keyspace_id).is_none() {
            return Ok(None);
        }
        let backup = match Backup::open_whole_chain(Directory::open(last.location.clone())?).await {
            Err(error) if error.is_bad_backup() => return Ok(None),
            opened => opened?.swap_remove(0),
        };
        let (manifest, clock) = (&backup.manifest, self.cluster.clock_map().await?);
        let is_unchanged = |keys: &Span| {
            let entry = roles
                .entries()
                .iter()
                .find(|entry| span::is_within(keys, std::slice::from_ref(&entry.span)));
            let time = entry.and_then(|entry| {
                entry
                    .final_ts
                    .map(|ts| clock.time_of(ts))
                    .or(migrate::source_time(&entry.state))
            });
            let is_same = |saved: &SourceTime| saved.span.as_ref() == Some(keys) && Some(WallTime(saved.time_ms)) == time;
            manifest.source_times.iter().any(is_same)
        };
        let mut followed = manifest
            .spans
            .iter()
            .filter(|it| matches!(it.family(), Family::Txn | Family::RawDefault));
        let warning = "the recovery point has not moved, so the previous backup stands for this one";
        Ok(followed.all(is_unchanged).then(|| outcome(&backup, vec![warning.to_owned()])))
    }

    /// Finishes and verifies the backup of a failed run. Returns `None` if it is of no use.
    async fn resume(&self, last: &Earlier, now_ms: u64, report: Report<'_>) -> Result<Option<Outcome>, ArchiveError> {
        if !last.is_worth_resuming(self.spec, now_ms) {
            discard(&last.location, false).await;
            return Ok(None);
        }
        let outcome = match self.write(last.location.clone(), last.base.clone(), report).await {
            // Only its verification is left.
            Err(Error::Exists { .. }) => outcome(&Backup::open(&last.location).await?, Vec::new()),
            Err(error) if is_final(&error) => return Ok(None),
            written => written?,
        };
        self.verify_new(&last.location, report).await?;
        Ok(Some(outcome))
    }

    /// Starts or resumes a backup. After a failure, its files stay only if the next run can use them.
    async fn write(&self, to: Location, base: Option<Location>, report: Report<'_>) -> Result<Outcome> {
        let (spec, every) = (self.spec, Duration::from_millis(self.spec.every_ms));
        let options = CreateOptions {
            to,
            format: Format::Ferrite,
            kind: None,
            base,
            selection: selection(self.spec),
            rate_limit: spec.rate_limit,
            // Only an operator who has asked for increments pays for them with old versions.
            keep_history: (spec.full_every_ms > 0 && spec.chain_len_max() > 1).then(|| every + INCREMENT_DELAY_MAX.min(every)),
            allow_empty: true,
            // PD has decided that for the run.
            allow_unencrypted: true,
            is_log_base: false,
            records_failure: false,
        };
        let written = Box::pin(crate::create(self.cluster, &options, report)).await;
        if written.as_ref().is_err_and(is_final) {
            discard(&options.to, false).await;
        }
        // A base may have been damaged since its own verification. This comes after the export, for which GC does not wait long.
        if options.base.is_some()
            && matches!(written, Ok(_) | Err(Error::Exists { .. }))
            && let Err(error) = Box::pin(
                self.stores
                    .verify_bases(&options.to, spec.chain_len_max().saturating_sub(1), report),
            )
            .await
        {
            if error.is_bad_backup() {
                discard(&options.to, true).await;
            }
            return Err(error);
        }
        written
    }

    async fn verify_new(&self, location: &Location, report: Report<'_>) -> Result<(), ArchiveError> {
        let Some(defect) = self.stores.verify_backup(&Directory::open(location.clone())?, report).await? else {
            return Ok(());
        };
        // A restore to a time would choose it as its base.
        discard(location, true).await;
        Err(ArchiveError::NewBackupDamaged(defect.into()))
    }
}

fn outcome(existing: &Backup, warnings: Vec<String>) -> Outcome {
    Outcome {
        summary: existing.summary(),
        resumed_files: None,
        selected_pairs: None,
        verified_pairs: None,
        warnings,
    }
}

/// Returns true if repeating the backup at the same location would fail again.
fn is_final(error: &Error) -> bool {
    error.is_bad_backup() || matches!(error, Error::CannotResume { .. })
}

/// Deletes a backup that is damaged or incomplete, as far as that is possible soon.
async fn discard(location: &Location, is_damaged: bool) {
    let _best_effort = runtime::timeout(DISCARD_TIMEOUT, delete(location, is_damaged)).await;
}

/// The markers go last, so that a prune finds the backup after an interruption.
async fn delete(location: &Location, is_damaged: bool) -> Result<()> {
    let directory = Directory::open(location.clone())?;
    let files = directory.list().await?.files;
    if is_damaged || !files.contains_key(MANIFEST) {
        sections::delete(&directory, "", &|_| {}).await?;
        let (markers, data): (Vec<_>, Vec<_>) = files
            .into_keys()
            .partition(|name| [MANIFEST, STARTED].contains(&name.as_str()));
        directory.delete(&data).await?;
        directory.delete(&markers).await?;
        directory.remove_if_empty().await;
    }
    Ok(())
}
