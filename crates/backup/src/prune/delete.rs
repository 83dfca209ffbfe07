//! Carries out a [`Plan`], after checking that it still holds.
//!
//! The order makes an interruption harmless. Increments go before their bases, backups before their log, and a backup's manifest
//! after its data. A half-deleted backup is therefore listed as broken, and the next run finds the rest of it.
//!
//! A prune marks a backup before it last looks for increments of it, and an increment looks for that mark after it has written
//! its `STARTED`. One of the two therefore sees the other. A restore does the same with its [`hold`].

use std::collections::BTreeSet;

use base::WallTime;
use proto::ferrite_backup::Manifest;

use super::{Decision, LogDecision, Place, Plan, judge, leftovers};
use crate::directory::Directory;
use crate::log::FileSet;
use crate::ownership::Ownership;
use crate::pruning::Marker;
use crate::stored::Entry;
use crate::summary::{MANIFEST, STARTED};
use crate::{Error, Progress, ReadOptions, Report, Result, catalog, hold, increments, sections};

/// Each step reports progress.
const FILES_PER_STEP: usize = 16 * 1024;

/// Deletes the backups that `plan` does not keep, and then the log's old files. It is safe to interrupt and to repeat.
///
/// Fails with [`Error::Changed`] if the plan no longer holds, and with [`Error::NotDeleted`] if a deletion is rejected.
pub async fn apply(plan: &Plan, report: Report<'_>) -> Result<()> {
    // The newest backups may be those of a copy of the cluster.
    if Ownership::read(&plan.directory).await?.is_disputed() {
        return Err(plan.disputed());
    }
    if plan.decisions.iter().all(Decision::is_kept) && plan.log.as_ref().is_none_or(|log| log.files() == 0) {
        return Ok(());
    }
    confirm(plan, &Plan::new(plan.directory.clone(), plan.keep, plan.now, report).await?)?;
    delete_backups(plan, report).await?;
    if let Some(decision) = &plan.log {
        for (track, groups) in decision.log.tracks.iter().zip(&decision.old_files) {
            for files in groups {
                delete_files(&track.directory, files, report).await?;
            }
        }
    }
    Ok(())
}

/// Fails if `fresh` needs anything that `plan` deletes. Either listing may have been incomplete, or the directory has changed.
fn confirm(plan: &Plan, fresh: &Plan) -> Result<()> {
    let mut needed = BTreeSet::<&str>::new();
    for kept in fresh.decisions.iter().filter(|decision| decision.is_kept()) {
        needed.extend(kept.id());
        needed.extend(kept.needs.keys().map(String::as_str));
    }
    let mut deleted = plan.decisions.iter().filter(|decision| !decision.is_kept());
    if let Some(decision) = deleted.find(|decision| decision.id().is_some_and(|id| needed.contains(id))) {
        return Err(changed(&plan.directory, format!("{} is needed now", decision.entry.location)));
    }
    match (&plan.log, &fresh.log) {
        (Some(log), None) if log.files() > 0 => Err(changed(&plan.directory, "the log has disappeared".to_owned())),
        (Some(log), Some(fresh)) if needs_old_file(log, fresh) => {
            Err(changed(&plan.directory, "more of the log is needed now".to_owned()))
        }
        _ => Ok(()),
    }
}

fn needs_old_file(planned: &LogDecision, fresh: &LogDecision) -> bool {
    let mut tracks = fresh.log.tracks.iter().zip(&fresh.old_files).zip(&planned.old_files);
    tracks.any(|((track, still_old), old)| {
        let mut old = old.iter().flat_map(FileSet::names);
        old.any(|file| track.files.contains(&file) && !still_old.iter().any(|files| files.contains(&file)))
    })
}

/// A retention rule rejects the newest deletions first, so a rejection stops only those that would break the rejected backup.
async fn delete_backups(plan: &Plan, report: Report<'_>) -> Result<()> {
    let mut known = BTreeSet::from_iter(plan.decisions.iter().map(|decision| decision.entry.location.to_string()));
    let (mut still_needed, mut rejection) = (BTreeSet::<&str>::new(), None);
    let is_deleted = |decision: &&Decision| !decision.is_kept() && decision.place == Place::Here;
    for decision in plan.decisions.iter().rev().filter(is_deleted) {
        let Some(id) = decision.id() else { continue };
        if !still_needed.contains(id) {
            match mark_and_delete(plan, &known, &decision.entry, id, report).await {
                Ok(()) => {
                    // A new backup may take the name.
                    known.remove(&decision.entry.location.to_string());
                    continue;
                }
                Err(error @ Error::NotDeleted { .. }) => rejection = rejection.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        still_needed.extend(decision.needs.keys().map(String::as_str));
    }
    rejection.map_or(Ok(()), Err)
}

async fn mark_and_delete(plan: &Plan, known: &BTreeSet<String>, entry: &Entry, id: &str, report: Report<'_>) -> Result<()> {
    let directory = &entry.directory;
    let (marker, _) = Marker::current(directory, id).await?;
    if directory.exists(MANIFEST).await? {
        marker.write().await;
    }
    let deleted = match check_directory(plan, known, id).await {
        Ok(()) => delete_backup(entry, id, plan.now, report).await,
        Err(error) => Err(error),
    };
    marker.remove().await;
    directory.remove_if_empty().await;
    deleted
}

/// Deleting can take hours. Fails if a latest backup has gone since the plan, or a backup that is not `known` is based on `id`.
async fn check_directory(plan: &Plan, known: &BTreeSet<String>, id: &str) -> Result<()> {
    let mut directories = catalog::candidates(&plan.directory).await?;
    for latest in plan.decisions.iter().filter(|decision| decision.is_latest) {
        let location = &latest.entry.location;
        if !directories.iter().any(|directory| directory.location == *location) {
            return Err(changed(&plan.directory, format!("{location} has disappeared")));
        }
    }
    directories.retain(|directory| !known.contains(&directory.location.to_string()));
    for entry in judge::conclusive(catalog::describe(directories, &ReadOptions::default(), None).await)? {
        let base = entry.header.as_ref().and_then(|header| header.base.as_ref());
        if base.is_some_and(|base| base.id == id) {
            return Err(changed(&plan.directory, format!("{} needs an old backup", entry.location)));
        }
    }
    Ok(())
}

/// Deletes only the files with this ID, so those of other programs stay, and so does a new backup with the same name.
async fn delete_backup(entry: &Entry, id: &str, now: WallTime, report: Report<'_>) -> Result<()> {
    let (directory, prefix) = (&entry.directory, format!("{id}_"));
    let mut files = directory.names().await?.files;
    if entry.summary.is_err() && files.contains(MANIFEST) {
        return Err(changed(directory, format!("{} has been finished", entry.location)));
    }
    if hold::is_held(&files, id, now) {
        return Err(changed(directory, format!("{} is being restored", entry.location)));
    }
    if increments::is_base(directory, &files, id).await? {
        return Err(changed(directory, format!("{} has a new increment", entry.location)));
    }
    files.retain(|name| name.starts_with(&prefix));
    // These are younger than the backup, so a retention period may still protect them.
    let (notes, files): (Vec<_>, Vec<_>) = files.into_iter().partition(|name| leftovers::is_note(name));
    delete_files(directory, &FileSet::from_iter(files), report).await?;
    sections::delete(directory, &prefix, report).await?;

    let mut markers = Vec::new();
    for name in [STARTED, MANIFEST] {
        match directory.read_message::<Manifest>(name).await {
            Ok((manifest, _)) => markers.extend((manifest.id == id).then(|| name.to_owned())),
            Err(Error::Missing { .. } | Error::File { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    directory.delete(&markers).await?;
    let _left_for_a_later_prune = directory.try_discard(&notes).await;
    Ok(())
}

/// Lists the directory only once, because that of a log can have millions of files.
async fn delete_files(directory: &Directory, files: &FileSet, report: Report<'_>) -> Result<()> {
    let mut progress = Progress::start("delete", files.names().count() as u64, report);
    let mut names = files.names().peekable();
    if names.peek().is_none() {
        return Ok(());
    }
    while names.peek().is_some() {
        let step = Vec::from_iter(names.by_ref().take(FILES_PER_STEP));
        directory.delete_unconfirmed(&step).await?;
        progress.advance(step.len() as u64, 0, report);
    }
    let left = directory.collect_names::<FileSet>().await?.files;
    directory.check_deleted(files.names().find(|name| left.contains(name)).as_deref())
}

pub fn changed(directory: &Directory, reason: String) -> Error {
    let location = directory.location.to_string();
    Error::Changed { location, reason }
}
