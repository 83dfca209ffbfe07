//! Judges each backup of a catalog on its own: by its age, its holds, its increments elsewhere, and the bases and links that it needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Ts, WallTime};

use super::links::{self, Identity, Links};
use super::{Decision, INCOMPLETE_AGE_MIN, Place, Verdict};
use crate::blocking::unblock;
use crate::directory::Directory;
use crate::log::{self, Log};
use crate::stored::{Backup, Entry};
use crate::{Result, hold, increments, migrate, sections};

/// The backups that are stored in the directory itself.
#[derive(Default)]
struct Stored {
    ids: BTreeSet<String>,
    /// The ID of the backup in each local directory.
    owners: BTreeMap<Identity, String>,
}

/// Returns the backups, oldest first. Each verdict considers only the backup itself.
pub async fn backups(parent: &Directory, entries: Vec<Entry>, keep: Duration, now: WallTime) -> Result<Vec<Decision>> {
    let (mut found, mut stored) = (Vec::new(), Stored::default());
    for entry in conclusive(entries)? {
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
            verdict: judge(parent, &entry, place, keep, now).await?,
            place,
            is_latest: false,
            needs: stored.needs(&entry, &links).await?,
            entry,
        });
    }
    // An archived backup may be an increment of any earlier one.
    let archived_before = decisions.iter().filter_map(|decision| decision.entry.archived_before).max();
    for decision in &mut decisions {
        if decision
            .entry
            .snapshot_time()
            .is_some_and(|time| Some(time) < archived_before)
        {
            decision.keep(Verdict::KeepBase);
        }
    }
    decisions.sort_by_key(|decision| decision.snapshot_ts.unwrap_or(Ts::MAX));
    Ok(decisions)
}

/// Fails if a directory cannot be judged, because its backup may be valid, and may depend on any other one.
pub fn conclusive(entries: Vec<Entry>) -> Result<Vec<Entry>> {
    let check = |entry: Entry| match (entry.summary, entry.broken) {
        (Err(error), _) | (_, Some(error)) if error.is_inconclusive() => Err(error),
        (summary, broken) => Ok(Entry {
            summary,
            broken,
            ..entry
        }),
    };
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
                Err(error) if error.is_inconclusive() => return Err(error),
                Err(_) => {}
            }
        }
        for id in targets.iter().filter_map(|target| self.owners.get(target)) {
            needs.entry(id.clone()).or_insert(Verdict::KeepLink);
        }
        Ok(needs)
    }
}

async fn judge(parent: &Directory, entry: &Entry, place: Place, keep: Duration, now: WallTime) -> Result<Verdict> {
    let age = |millis: u64| Duration::from_millis(now.0.saturating_sub(millis));
    let (id, snapshot_age) = match &entry.header {
        _ if entry.is_foreign => return Ok(Verdict::KeepForeign),
        Some(header) => (&header.id, age(migrate::snapshot_time(header).0)),
        None if entry.summary.is_ok() => return Ok(Verdict::KeepTikv),
        None if entry.archived_before.is_some() => return Ok(Verdict::KeepArchived),
        None => return Ok(Verdict::KeepUnreadable),
    };
    if place == Place::Elsewhere {
        return Ok(Verdict::KeepLink);
    }
    // A large backup, or a resumed one, can run long after its snapshot.
    let may_be_running = entry.summary.is_err()
        && (snapshot_age < INCOMPLETE_AGE_MIN || age(last_write(&entry.directory, id).await?.0) < INCOMPLETE_AGE_MIN);
    if snapshot_age < keep || may_be_running {
        return Ok(Verdict::KeepRecent);
    }
    let files = entry.directory.names().await?.files;
    if hold::is_held(&files, id, now) {
        return Ok(Verdict::KeepRestore);
    }
    if increments::is_base(&entry.directory, &files, id).await? {
        return Ok(Verdict::KeepBase);
    }
    // It lies in the directory of a schedule, whose log may continue it. A prune of that directory decides.
    let may_be_schedule = entry.may_have_directories && entry.location != parent.location;
    if may_be_schedule && entry.directory.join(log::DIRECTORY)?.exists(log::HEADER).await? {
        return Ok(Verdict::KeepWindow);
    }
    Ok(Verdict::Delete)
}

async fn last_write(directory: &Directory, id: &str) -> Result<WallTime> {
    let mut last = directory.list().await?.modified;
    for section in sections::directories(directory, id).await? {
        last = last.max(section.list().await?.modified);
    }
    Ok(last)
}

async fn inspect(directory: &Directory) -> Result<Links> {
    let Some(path) = directory.local_path() else {
        return Ok(Links::default());
    };
    let inspected = unblock(move || links::inspect(&path)).await;
    inspected.map_err(|error| directory.failed("", &error))
}
