//! Reads what the decisions depend on: the backups, their age, and what each one needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Ts, WallTime};

use super::links::{self, Identity, Links};
use super::{Decision, INCOMPLETE_AGE_MIN, Place, Verdict};
use crate::blocking::unblock;
use crate::catalog;
use crate::directory::Directory;
use crate::error::Defect;
use crate::log::Log;
use crate::stored::{self, Backup, Entry};
use crate::{Error, ReadOptions, Result, hold};

/// The backups that are stored in the directory itself.
#[derive(Default)]
struct Stored {
    ids: BTreeSet<String>,
    /// The ID of the backup in each local directory.
    owners: BTreeMap<Identity, String>,
}

/// Returns the backups, oldest first. Each verdict considers only the backup itself.
pub async fn backups(parent: &Directory, keep: Duration, now: WallTime) -> Result<Vec<Decision>> {
    let (mut found, mut stored) = (Vec::new(), Stored::default());
    for entry in read(candidates(parent).await?).await? {
        let links = inspect(&entry.directory).await?;
        if let Some(header) = entry.header.as_ref().filter(|_| !links.is_link) {
            stored.ids.insert(header.id.clone());
            stored
                .owners
                .extend(links.identity.map(|identity| (identity, header.id.clone())));
        }
        found.push((entry, links));
    }
    let mut decisions = Vec::new();
    for (entry, links) in found {
        let place = stored.place(&links);
        decisions.push(Decision {
            snapshot_ts: entry.header.as_ref().map(|header| Ts(header.snapshot_ts)),
            verdict: judge(&entry, place, keep, now).await?,
            place,
            is_latest: false,
            needs: stored.needs(&entry, &links).await?,
            entry,
        });
    }
    decisions.sort_by_key(|decision| decision.snapshot_ts.unwrap_or(Ts::MAX));
    Ok(decisions)
}

/// The directories that may have a backup. One in `parent` itself does not hide those below it, which may need the log.
pub async fn candidates(parent: &Directory) -> Result<Vec<Directory>> {
    let mut directories = catalog::children(parent).await?;
    directories.push(parent.clone());
    Ok(directories)
}

/// Fails if a directory cannot be judged, because its backup may be valid, and may depend on any other one.
pub async fn read(directories: Vec<Directory>) -> Result<Vec<Entry>> {
    let check = |entry: Entry| match (entry.summary, entry.broken) {
        (Err(error), _) | (_, Some(error)) if is_inconclusive(&error) => Err(error),
        (summary, broken) => Ok(Entry {
            summary,
            broken,
            ..entry
        }),
    };
    let entries = catalog::describe(directories, &ReadOptions::default()).await;
    entries.into_iter().map(check).collect()
}

pub async fn is_behind_link(log: &Log) -> Result<bool> {
    for directory in log.tracks.iter().map(|track| &track.directory).chain([&log.directory]) {
        let Some(path) = directory.local_path() else { continue };
        let is_link = unblock(move || links::is_link(&path)).await;
        if is_link.map_err(|error| directory.failed("", &error))? {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Stored {
    fn place(&self, links: &Links) -> Place {
        match links.identity {
            _ if !links.is_link => Place::Here,
            Some(identity) if self.owners.contains_key(&identity) => Place::Alias,
            _ => Place::Elsewhere,
        }
    }

    /// A chain may leave the directory and return to it, so its bases elsewhere are read too.
    async fn needs(&self, entry: &Entry, links: &Links) -> Result<BTreeMap<String, Verdict>> {
        let (mut needs, mut targets) = (BTreeMap::new(), links.targets.clone());
        let mut directory = entry.directory.clone();
        let mut next = entry.header.as_ref().and_then(|header| header.base.clone());
        while let Some(base) = next.take() {
            let is_repeated = needs.insert(base.id.clone(), Verdict::KeepBase).is_some();
            if is_repeated || self.ids.contains(&base.id) {
                break;
            }
            directory = directory.join(&base.path)?;
            match Backup::read(directory.clone()).await {
                Ok(backup) => {
                    next = backup.manifest.base;
                    targets.extend(inspect(&directory).await?.targets);
                }
                Err(error) if is_inconclusive(&error) => return Err(error),
                Err(_) => {}
            }
        }
        for id in targets.iter().filter_map(|target| self.owners.get(target)) {
            needs.entry(id.clone()).or_insert(Verdict::KeepLink);
        }
        Ok(needs)
    }
}

async fn judge(entry: &Entry, place: Place, keep: Duration, now: WallTime) -> Result<Verdict> {
    let age = |millis: u64| Duration::from_millis(now.0.saturating_sub(millis));
    let (id, snapshot_age) = match &entry.header {
        Some(header) => (&header.id, age(stored::snapshot_time(header).0)),
        None if entry.summary.is_ok() => return Ok(Verdict::KeepTikv),
        None => return Ok(Verdict::KeepUnreadable),
    };
    if place == Place::Elsewhere {
        return Ok(Verdict::KeepLink);
    }
    // A large backup, or a resumed one, can run long after its snapshot.
    let may_be_running = entry.summary.is_err()
        && (snapshot_age < INCOMPLETE_AGE_MIN || age(entry.directory.list().await?.modified.0) < INCOMPLETE_AGE_MIN);
    if snapshot_age < keep || may_be_running {
        return Ok(Verdict::KeepRecent);
    }
    if hold::is_held(&entry.directory.names().await?.files, id, now) {
        return Ok(Verdict::KeepRestore);
    }
    Ok(Verdict::Delete)
}

async fn inspect(directory: &Directory) -> Result<Links> {
    let Some(path) = directory.local_path() else {
        return Ok(Links::default());
    };
    let inspected = unblock(move || links::inspect(&path)).await;
    inspected.map_err(|error| directory.failed("", &error))
}

fn is_inconclusive(error: &Error) -> bool {
    match error {
        Error::Storage { .. } | Error::CredentialsExpired { .. } => true,
        Error::File { defect, .. } => matches!(defect, Defect::Version(_)),
        _ => false,
    }
}
