//! [`Archive`]: the directory of a backup schedule, in which every backup is verified before anything is pruned.
//!
//! A verified backup has a marker file. The full backups of a log's follower have none at first, and neither has a backup whose
//! process was killed before it could verify it. A prune verifies those before it relies on them.

use std::time::Duration;

use backup::directory::Directory;
use backup::error::Defect;
use backup::prune::{self, Verdict};
use backup::stored::{Backup, Entry, verified_marker};
use backup::summary::{MANIFEST, STARTED};
use backup::{Error, Location, ReadOptions, Report, Result, catalog};
use base::{WallTime, runtime};
use proto::ferrite_backup::Format;

use crate::owner::Owner;
use crate::{Cluster, CreateOptions, Outcome, Selection};

/// The storage may be why an attempt has failed. A prune deletes what is left of it.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("{location} holds backups of another cluster or with another key; give the schedule another name")]
    Foreign { location: String },
    #[error("the new backup has failed its verification; check its storage")]
    NewBackupDamaged(#[source] Box<Error>),
    #[error("nothing was pruned, because {location} has failed its verification; check its storage, and delete that backup")]
    KeptBackupDamaged { location: String, source: Box<Error> },
    #[error(transparent)]
    Backup(#[from] Error),
}

pub struct Archive<'a> {
    cluster: &'a Cluster,
    directory: Directory,
}

impl<'a> Archive<'a> {
    /// Rejects the directory of another cluster, or of another copy of this one. Without an owner, its backups show whose it is.
    pub async fn open(cluster: &'a Cluster, location: Location) -> Result<Archive<'a>, ArchiveError> {
        let is_of_other = |entry: &Entry| match (&entry.header, &entry.summary) {
            (Some(header), _) => header.cluster_id != cluster.pd().cluster_id(),
            (None, Err(Error::File { defect, .. })) => {
                matches!(defect, Defect::NeedsKey | Defect::WrongKey(_) | Defect::NotEncrypted)
            }
            (None, _) => false,
        };
        let backups = catalog::list(&location, &ReadOptions::default()).await?;
        // A stray backup in the directory itself is not the schedule's.
        if backups
            .iter()
            .any(|entry| entry.location != location && !entry.is_foreign && is_of_other(entry))
        {
            let location = location.to_string();
            return Err(ArchiveError::Foreign { location });
        }
        let directory = Directory::open(location)?;
        Owner::open(cluster, &directory).await?;
        Ok(Archive { cluster, directory })
    }

    /// Takes a full backup and verifies it. No other attempt may use `name`, because a failure deletes its files.
    pub async fn back_up(
        &self,
        name: &str,
        selection: Selection,
        rate_limit: Option<u64>,
        report: Report<'_>,
    ) -> Result<Outcome, ArchiveError> {
        Owner::open(self.cluster, &self.directory).await?.confirm().await?;
        let directory = self.directory.join(name)?;
        let options = CreateOptions {
            to: directory.location.clone(),
            format: Format::Ferrite,
            kind: None,
            base: None,
            selection,
            rate_limit,
            keep_history: None,
            allow_empty: true,
            is_log_base: false,
            records_failure: false,
        };
        let error = match Box::pin(crate::create(self.cluster, &options, report)).await {
            Ok(outcome) => match verify(&directory, report).await? {
                None => return Ok(outcome),
                // A restore to a time would choose it as its base.
                Some(defect) => ArchiveError::NewBackupDamaged(defect.into()),
            },
            Err(error) => error.into(),
        };
        let is_damaged = matches!(error, ArchiveError::NewBackupDamaged(_));
        let _best_effort = runtime::timeout(DISCARD_TIMEOUT, discard(&directory, is_damaged)).await;
        Err(error)
    }

    /// Deletes what only the times up to `horizon` need, which is at least `keep` ago. Returns the deleted backups.
    pub async fn prune(&self, horizon: WallTime, keep: Duration, report: Report<'_>) -> Result<Vec<Location>, ArchiveError> {
        let verify_kept = async |plan: &prune::Plan| {
            for prune::Decision { entry, verdict, .. } in &plan.decisions {
                if *verdict != Verdict::Delete
                    && entry.restorable_header().is_some()
                    && !entry.is_verified().await?
                    && let Some(defect) = verify(&entry.directory, report).await?
                {
                    let (location, source) = (entry.location.to_string(), defect.into());
                    return Err(ArchiveError::KeptBackupDamaged { location, source });
                }
            }
            // All that the plan has seen is this cluster's. The check writes nothing, so it works on a full disk.
            Owner::open(self.cluster, &self.directory).await?;
            Ok(())
        };
        let now = WallTime(horizon.0 + keep.as_millis() as u64);
        let plan = prune::run(&self.directory.location, keep, now, verify_kept).await?;
        Ok(plan.deleted().cloned().collect())
    }

    /// Returns what the archive can restore, in the form that PD stores.
    pub async fn survey(&self) -> Result<proto::ferrite_agent::Catalog> {
        let listed = self.cluster.timestamp().await?;
        let catalog = catalog::Catalog::read(&self.directory.location, &ReadOptions::default()).await?;
        Owner::open(self.cluster, &self.directory).await?;
        catalog.report(listed, self.cluster.clock_map().await?.time_of(listed)).await
    }
}

/// Reads every pair of a backup, and marks it unless it has a defect. Returns the first defect.
async fn verify(directory: &Directory, report: Report<'_>) -> Result<Option<Error>> {
    let defect = match catalog::verify(&directory.location, &ReadOptions::default(), report).await {
        Err(error) if error.is_bad_backup() => Some(error),
        verified => verified?.1.into_iter().next(),
    };
    if defect.is_none() {
        let name = verified_marker(&Backup::read(directory.clone()).await?.manifest.id);
        match directory.create_message(&name, &()).await {
            // A run that PD has given up may verify the same backup.
            Err(Error::Exists { .. }) => {}
            created => created?,
        }
    }
    Ok(defect)
}

/// Deletes a backup that is damaged or incomplete. Its markers go last, so that a prune finds it after an interruption.
async fn discard(directory: &Directory, is_damaged: bool) -> Result<()> {
    let files = directory.names().await?.files;
    if is_damaged || !files.contains(MANIFEST) {
        let (markers, data): (Vec<_>, Vec<_>) = files
            .into_iter()
            .partition(|name| [MANIFEST, STARTED].contains(&name.as_str()));
        directory.delete(&data).await?;
        directory.delete(&markers).await?;
        if let Some(path) = directory.local_path() {
            let _not_empty = tokio::fs::remove_dir(path).await;
        }
    }
    Ok(())
}
