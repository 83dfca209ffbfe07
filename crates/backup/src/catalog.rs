//! [`Catalog`]: the backups and the log in a directory, and the points that they restore. It needs no cluster.
//!
//! ```text
//! s3://bucket/ferrite          a destination: `Catalog::discover` returns a catalog for it, and one for each schedule
//!   before-upgrade/MANIFEST      a backup that was taken by hand
//!   nightly/                     a schedule: `Catalog::read`
//!     20261228T020000Z-7/          a backup
//!     log/                         the log that continues the backups next to it
//!     REACH/                       how far that log reaches
//!     cluster-7/                   the same for a standby that has taken the schedule over; see [`Succession`]
//! ```
//!
//! Restores, listings, verifications, prunes and the schedules' reports to PD all start from a catalog. It holds only the header
//! of each backup. `reach` and `points` decide what can be restored, and read nothing. See RFC 36.

mod cache;
mod find;
mod losses;
mod periods;
mod points;
mod reach;
mod report;
mod succession;
#[cfg(test)]
pub(crate) mod tests;
mod verify;
mod windows;

use std::collections::BTreeMap;

use base::Ts;
use futures::{StreamExt, stream};

pub use self::cache::Cache;
pub use self::find::{Continuation, Point, Query, find};
use self::losses::Losses;
pub use self::periods::{Period, periods};
pub use self::reach::Reach;
pub use self::report::report;
pub use self::succession::Succession;
pub use self::verify::{Verified, verify, verify_all};
pub use self::windows::{Gap, Windows};
use crate::directory::Directory;
use crate::injected_bugs::{self, Bug};
use crate::log::{Log, stated};
use crate::ownership::{self, Ownership};
use crate::stored::Backup;
pub use crate::stored::Entry;
pub use crate::summary::{Summary, Totals};
use crate::{Error, Location, ReadOptions, Report, Result, handover, sections};

/// The top directory of an ext4 volume has this one, which only root can read.
const LOST_AND_FOUND: &str = "lost+found";
const FILES_AT_ONCE: usize = 4;

/// One directory, as it was when its files were listed.
pub struct Catalog {
    pub(crate) directory: Directory,
    /// The backups directly below the directory, and the one in the directory itself. Oldest first.
    pub backups: Vec<Entry>,
    pub log: Option<Log>,
    pub ownership: Ownership,
    /// Set by [`Catalog::discover`] if the directory's schedule has had several primaries.
    pub succession: Option<Succession>,
    /// Empty until it is looked for.
    pub(crate) losses: Losses,
}

impl Catalog {
    /// Reads one directory. It opens no data file.
    pub async fn read(location: &Location, options: &ReadOptions) -> Result<Catalog> {
        Catalog::of(Directory::open(location.clone())?, options, None).await
    }

    /// Returns the catalog of `location`, followed by those of the schedules and other directories of backups directly below it.
    pub async fn discover(location: &Location, options: &ReadOptions) -> Result<Vec<Catalog>> {
        let mut top = Catalog::read(location, options).await?;
        if injected_bugs::on(Bug::CatalogSkipsSchedules) {
            return Ok(vec![top]);
        }
        let mut below = Vec::new();
        for directory in children(&top.directory).await? {
            let location = directory.location.clone();
            let backup = top.backups.iter().find(|entry| entry.location == location);
            let is_log = top.log.as_ref().is_some_and(|log| log.directory.location == location);
            if is_log || backup.is_some_and(|entry| !entry.may_have_directories) {
                continue;
            }
            let mut catalog = match Catalog::of(directory.clone(), options, None).await {
                Ok(catalog) if catalog.has_more_than_itself() => catalog,
                Ok(catalog) if Succession::read(&directory).await?.is_some() => catalog,
                Ok(_) => continue,
                Err(error) => Catalog {
                    backups: vec![Entry::unreadable(directory.clone(), error)],
                    directory,
                    log: None,
                    ownership: Ownership::default(),
                    succession: None,
                    losses: Losses::default(),
                },
            };
            // Both catalogs have found a backup in the directory itself. It stays with the log that continues it.
            let is_base = top
                .log
                .as_ref()
                .zip(backup)
                .is_some_and(|(log, entry)| log.window(entry).is_some());
            let other = if is_base { &mut catalog } else { &mut top };
            other.backups.retain(|entry| entry.location != location);
            below.push(catalog);
        }
        below.insert(0, top);
        succession::link(&mut below, options).await?;
        Ok(below)
    }

    pub(crate) async fn of(directory: Directory, options: &ReadOptions, cache: Option<&Cache>) -> Result<Catalog> {
        // The log comes first. Whatever is written to it later only extends the windows.
        let mut log = Log::open(&directory).await?;
        let (mut backups, ownership) = read_backups(&directory, options, cache).await?;
        if injected_bugs::on(Bug::StrayBackupHidesDirectory)
            && let Some(at) = backups.iter().position(|entry| entry.location == directory.location)
        {
            (backups, log) = (vec![backups.swap_remove(at)], None);
        }
        Ok(Catalog {
            directory,
            backups,
            log,
            ownership,
            succession: None,
            losses: Losses::default(),
        })
    }

    /// Also finds the backups with sections that lack a data file. It lists all their files, a few sections at a time.
    pub async fn check_files_exist(&mut self, report: Report<'_>) {
        for entry in &mut self.backups {
            entry.check_sections(report).await;
        }
        check_chains(&mut self.backups, Backup::open_whole_chain).await;
    }

    pub fn location(&self) -> &Location {
        &self.directory.location
    }

    pub fn is_empty(&self) -> bool {
        self.backups.is_empty() && self.log.is_none()
    }

    fn has_more_than_itself(&self) -> bool {
        self.log.is_some() || self.backups.iter().any(|entry| entry.location != *self.location())
    }

    fn first_unreadable(&self) -> Option<&Error> {
        let mut unknown = self.backups.iter().filter(|entry| entry.header.is_none());
        unknown.find_map(|entry| entry.summary.as_ref().err())
    }
}

/// Returns [`Catalog::backups`], for a caller that has the log already or does not need it.
pub async fn list(location: &Location, options: &ReadOptions) -> Result<Vec<Entry>> {
    Ok(read_backups(&Directory::open(location.clone())?, options, None).await?.0)
}

/// Returns true if there is a backup or a log below `location`, which may be a backup itself.
pub async fn has_backups_below(location: &Location) -> Result<bool> {
    if children(&Directory::open(location.clone())?).await?.is_empty() {
        return Ok(false);
    }
    let catalogs = Catalog::discover(location, &ReadOptions::default()).await?;
    Ok(catalogs.len() > 1 || catalogs[0].has_more_than_itself())
}

/// Returns true if [`Catalog::discover`] has found only the backup at its location.
fn is_one_backup(catalogs: &[Catalog]) -> bool {
    matches!(catalogs, [only] if !only.is_empty() && !only.has_more_than_itself())
}

/// The directories that may have a backup of the catalog of `parent`.
pub(crate) async fn candidates(parent: &Directory) -> Result<Vec<Directory>> {
    let mut directories = children(parent).await?;
    directories.push(parent.clone());
    Ok(directories)
}

async fn read_backups(parent: &Directory, options: &ReadOptions, cache: Option<&Cache>) -> Result<(Vec<Entry>, Ownership)> {
    let mut backups = describe(candidates(parent).await?, options, cache).await;
    // A claim precedes its backups, so it is read after them.
    let ownership = Ownership::read(parent).await?;
    for entry in &mut backups {
        entry.is_foreign = entry.header.as_ref().is_some_and(|header| !ownership.has_backup(header));
    }
    Ok((backups, ownership))
}

async fn children(parent: &Directory) -> Result<Vec<Directory>> {
    let names = parent.list().await?.directories;
    let reserved = [
        LOST_AND_FOUND,
        handover::DIRECTORY,
        ownership::DIRECTORY,
        sections::DIRECTORY,
        stated::DIRECTORY,
    ];
    let names = names.iter().filter(|name| !reserved.contains(&name.as_str()));
    names.map(|name| parent.join(name)).collect()
}

/// Describes the backups in `directories`, oldest first.
pub(crate) async fn describe(directories: Vec<Directory>, options: &ReadOptions, cache: Option<&Cache>) -> Vec<Entry> {
    if let Some(cache) = cache {
        cache.keep_only(&directories);
    }
    let read = stream::iter(directories).map(async |directory| match cache {
        Some(cache) => cache.entry(directory, options).await,
        None => Entry::read(directory, options).await,
    });
    let mut entries: Vec<Entry> = read.buffered(FILES_AT_ONCE).flat_map(stream::iter).collect().await;
    // Backups of a standby can share a snapshot. The one that has finished later has newer raw keys.
    entries.sort_by_key(|entry| {
        let snapshot_ts = entry.summary.as_ref().map_or(Ts::MAX, |summary| summary.snapshot_ts);
        (snapshot_ts, entry.header.as_ref().map(|header| header.finished_ts))
    });
    check_chains(&mut entries, Backup::check_chain_cheaply).await;
    entries
}

/// Marks the increments whose bases are broken. `entries` ascend by time, so `check` runs only if a chain is broken or leaves them.
async fn check_chains<T>(entries: &mut [Entry], check: impl AsyncFn(Directory) -> Result<T>) {
    let mut restorable = BTreeMap::new();
    for entry in entries
        .iter_mut()
        .filter(|entry| entry.summary.is_ok() && entry.broken.is_none())
    {
        let Some(header) = &entry.header else { continue };
        if let Some(link) = &header.base
            && restorable.get(&entry.location.join(&link.path).to_string()) != Some(&link.id)
        {
            entry.broken = check(entry.directory.clone()).await.err();
        }
        if entry.broken.is_none() {
            restorable.insert(entry.location.to_string(), header.id.clone());
        }
    }
}
