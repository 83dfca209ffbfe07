//! [`Archive`]: the directory of a backup schedule, in which every backup is verified before anything is pruned.
//!
//! A verified backup has a marker file. The full backups of a log's follower have none at first, and neither has a backup whose
//! process was killed before it could verify it. A prune verifies those before it relies on them.

mod back_up;
mod next;
mod succession;
mod verify;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use backup::directory::Directory;
use backup::error::Defect;
use backup::log::{self, Log};
use backup::prune::{self, Verdict};
use backup::stored::Entry;
use backup::{Error, Location, Report, Result, catalog};
use base::{Ts, WallTime};
use client::Keyspace;
use proto::ferrite_agent::Spec;

use self::verify::Stores;
use crate::owner::Owner;
use crate::{Cluster, Selection};

#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("{location} holds backups of another cluster or with another key; give the schedule another name")]
    Foreign { location: String },
    #[error(
        "{location} holds the backups of the previous primary with another key; give the agents of both clusters the same one"
    )]
    OtherKey { location: String },
    #[error("the new backup has failed its verification; check its storage")]
    NewBackupDamaged(#[source] Box<Error>),
    #[error(transparent)]
    Backup(#[from] Error),
}

pub struct Archive<'a> {
    cluster: &'a Cluster,
    directory: Directory,
    cache: catalog::Cache,
    /// The schedule's directory. It is `directory`, or its parent in a cluster that has inherited the schedule.
    root: Directory,
    /// For the directories of the schedule's other primaries, by their names.
    other_caches: RefCell<BTreeMap<String, Rc<catalog::Cache>>>,
    spec: &'a Spec,
    stores: Stores<'a>,
}

impl<'a> Archive<'a> {
    /// Rejects the directory of another cluster, or of another copy of this one. Without an owner, its backups show whose it is.
    pub async fn open(
        cluster: &'a Cluster,
        root: Location,
        subdirectory: &str,
        spec: &'a Spec,
    ) -> Result<Archive<'a>, ArchiveError> {
        let (location, root) = (root.join(subdirectory), Directory::open(root)?);
        let is_of_other = |entry: &Entry| match &entry.header {
            Some(header) => header.cluster_id != cluster.pd().cluster_id(),
            None => has_other_key(entry),
        };
        let cache = catalog::Cache::default();
        let backups = cache.list(&location).await?;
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
        Ok(Archive {
            cluster,
            directory,
            cache,
            root,
            other_caches: RefCell::default(),
            spec,
            stores: Stores::new(cluster, spec.rate_limit),
        })
    }

    /// Checks the segments of the log that end after `ts`. Returns how far the log had come, and its first defect.
    pub async fn verify_log(&self, ts: Ts, report: Report<'_>) -> Result<(Ts, Option<Error>)> {
        if self.spec.is_continuous
            && let Some(log) = Log::open(&self.directory).await?
        {
            let confirmed = log.confirmed();
            let summary = log::verify_after(log, ts, &self.stores, report).await?;
            return Ok((confirmed, summary.errors.into_iter().next()));
        }
        Ok((ts, None))
    }

    /// Deletes what only the times up to `horizon` need, which is at least `keep` ago. Returns the deleted backups.
    pub async fn prune(&self, horizon: WallTime, keep: Duration, report: Report<'_>) -> Result<Vec<Location>, ArchiveError> {
        let verify_kept = async |plan: &prune::Plan| {
            // The survey reports only verified backups, so this includes those that replace no other.
            for prune::Decision { entry, verdict, .. } in &plan.decisions {
                if *verdict != Verdict::Delete
                    && entry.restorable_header().is_some()
                    && !entry.is_verified().await?
                    && let Some(defect) = self.stores.verify_backup(&entry.directory, report).await?
                {
                    let (location, source) = (entry.location.to_string(), defect.into());
                    return Err(Error::KeptBackupDamaged { location, source }.into());
                }
            }
            // All that the plan has seen is this cluster's. The check writes nothing, so it works on a full disk.
            Owner::open(self.cluster, &self.directory).await?;
            Ok::<_, ArchiveError>(())
        };
        let now = WallTime(horizon.0 + keep.as_millis() as u64);
        let reader = prune::Reader {
            verifier: &self.stores,
            has_read_latest: true,
        };
        let plan = prune::run_with(&self.directory.location, keep, now, &reader, report, verify_kept).await?;
        let mut deleted = Vec::from_iter(plan.deleted().cloned());
        let reader = prune::Reader {
            has_read_latest: false,
            ..reader
        };
        for location in self.predecessors().await? {
            let plan = prune::run_with(&location, keep, now, &reader, report, async |_| Ok::<_, Error>(())).await?;
            deleted.extend(plan.deleted().cloned());
        }
        Ok(deleted)
    }

    /// Returns what the archive can restore, in the form that PD stores.
    pub async fn survey(&self) -> Result<proto::ferrite_agent::Catalog> {
        let listed = self.cluster.timestamp().await?;
        let mut catalogs = vec![self.cache.read(&self.directory.location).await?];
        catalogs.extend(self.other_catalogs().await?);
        Owner::open(self.cluster, &self.directory).await?;
        let time = self.cluster.clock_map().await?.time_of(listed);
        catalog::report(&self.root.location, &catalogs, listed, time).await
    }

    /// Writes to the directory, which shows whether its storage works.
    pub async fn probe(&self) -> Result<()> {
        Owner::open(self.cluster, &self.directory).await?.confirm().await
    }
}

fn has_other_key(entry: &Entry) -> bool {
    use Defect::{NeedsKey, NotEncrypted, WrongKey};
    matches!(
        &entry.summary,
        Err(Error::File {
            defect: NeedsKey | WrongKey(_) | NotEncrypted,
            ..
        })
    )
}

/// The keys that a schedule covers.
pub fn selection(spec: &Spec) -> Selection {
    Selection {
        keyspace: spec.keyspace_id.map(Keyspace::Id),
        ..Selection::default()
    }
}
