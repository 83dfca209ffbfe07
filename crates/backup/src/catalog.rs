//! Reads finished backups without a cluster: [`list`], [`verify`], and the chain of an incremental backup.

use std::collections::BTreeMap;

use base::Ts;
use futures::{StreamExt, stream};

use crate::directory::Directory;
use crate::log::Log;
pub use crate::stored::Entry;
use crate::stored::{Backup, verify_file};
pub use crate::summary::{Summary, Totals};
use crate::tikv::TikvBackup;
use crate::{Error, Location, Progress, ReadOptions, Report, Result};

/// The top directory of an ext4 volume has this one, which only root can read.
const LOST_AND_FOUND: &str = "lost+found";
const FILES_AT_ONCE: usize = 4;

/// Describes the backup at `location`, or else those directly below it, oldest first. Reads no data file.
pub async fn list(location: &Location, options: &ReadOptions) -> Result<Vec<Entry>> {
    let parent = Directory::open(location.clone())?;
    let below = children(&parent).await?;
    let entries = describe(vec![parent], options).await;
    if !entries.is_empty() {
        return Ok(entries);
    }
    Ok(describe(below, options).await)
}

/// The directories directly below `parent` that may have a backup.
pub async fn children(parent: &Directory) -> Result<Vec<Directory>> {
    let names = parent.list().await?.directories;
    let names = names.iter().filter(|name| *name != LOST_AND_FOUND);
    names.map(|name| parent.join(name)).collect()
}

/// Describes the backups in `directories`, oldest first.
pub async fn describe(directories: Vec<Directory>, options: &ReadOptions) -> Vec<Entry> {
    let read = stream::iter(directories)
        .map(|directory| Entry::read(directory, options))
        .buffered(FILES_AT_ONCE);
    let mut entries: Vec<Entry> = read.flat_map(stream::iter).collect().await;
    entries.sort_by_key(|entry| entry.summary.as_ref().map_or(Ts::MAX, |summary| summary.snapshot_ts));
    // Bases come before their increments, so a chain is read again only if it is broken or leaves the directory.
    let mut restorable = BTreeMap::new();
    for entry in entries
        .iter_mut()
        .filter(|entry| entry.summary.is_ok() && entry.broken.is_none())
    {
        let Some(header) = &entry.header else { continue };
        if let Some(link) = &header.base
            && restorable.get(&entry.location.join(&link.path).to_string()) != Some(&link.id)
        {
            entry.broken = Backup::open_whole_chain(entry.directory.clone()).await.err();
        }
        if entry.broken.is_none() {
            restorable.insert(entry.location.to_string(), header.id.clone());
        }
    }
    entries
}

/// Reads every pair of a backup and of its bases. Returns a summary with the totals of all of them, and the bad files.
pub async fn verify(location: &Location, options: &ReadOptions, report: Report<'_>) -> Result<(Summary, Vec<Error>)> {
    let chain = match Backup::open_chain(location).await {
        Err(Error::WrittenByBr { .. }) => {
            let backup = TikvBackup::read(Directory::open(location.clone())?, options).await?;
            let checks = backup.files().map(|(_, file)| (file.bytes, backup.verify_file(file)));
            return run_checks(backup.summary(), checks, report).await;
        }
        Err(Error::Missing { .. }) if Log::open(&Directory::open(location.clone())?).await?.is_some() => {
            let location = location.to_string();
            return Err(Error::NotOneBackup { location });
        }
        chain => chain?,
    };
    let checks = chain.iter().flat_map(|backup| {
        backup.files().map(move |(span, file)| {
            (
                file.bytes,
                verify_file(&backup.directory, span, file, Ts(backup.manifest.snapshot_ts)),
            )
        })
    });
    let totals = Totals::of(chain.iter().flat_map(Backup::files).map(|(_, file)| file));
    run_checks(
        Summary {
            totals,
            ..chain[0].summary()
        },
        checks,
        report,
    )
    .await
}

/// Each check comes with the size of its keys and values.
async fn run_checks(
    summary: Summary,
    checks: impl Iterator<Item = (u64, impl Future<Output = Result<()>>)>,
    report: Report<'_>,
) -> Result<(Summary, Vec<Error>)> {
    let mut progress = Progress::start("verify", summary.totals.bytes, report);
    let mut checks = stream::iter(checks)
        .map(|(bytes, check)| async move { (bytes, check.await) })
        .buffered(FILES_AT_ONCE);
    let mut bad_files = Vec::new();
    while let Some((bytes, outcome)) = checks.next().await {
        match outcome {
            Err(error) if error.is_bad_backup() => bad_files.push(error),
            outcome => outcome?,
        }
        progress.advance(bytes, bytes, report);
    }
    Ok((summary, bad_files))
}

/// The name of the file with which a prune announces that it deletes the backup with this ID.
pub fn pruning_marker(id: &str) -> String {
    format!("PRUNING_{id}")
}
