//! Reads the backups that take the place of what a [`Plan`] deletes. A listing shows only that their files exist.
//!
//! These are the latest backup of each series that loses one, the first remaining base of each window of the log, and their
//! bases. The log itself is not read: a deleted base would need the same segments for every time that stays.
//!
//! A verification leaves a marker, so each backup is read once. The exception is the last chain of a series, because nothing else
//! is left if it was damaged since.

use std::collections::BTreeSet;

use base::Ts;
use proto::ferrite_backup::Manifest;

use super::decide::restorable_here;
use super::delete::changed;
use super::{Decision, Plan};
use crate::log::verifier::{Verifier, verify_sections};
use crate::stored::{Backup, verified_marker};
use crate::summary::MANIFEST;
use crate::{Error, Report, Result, pruning, sections};

/// Who reads the backups that remain.
pub struct Reader<'a, V> {
    pub verifier: &'a V,
    /// The prune directly follows the verification of the latest backup, as in a schedule.
    pub has_read_latest: bool,
}

/// Fails with [`Error::KeptBackupDamaged`] if the plan relies on a backup that cannot be restored.
pub async fn remaining(plan: &Plan, reader: &Reader<'_, impl Verifier>, report: Report<'_>) -> Result<()> {
    let mut read = BTreeSet::new();
    for (decision, is_last_chain) in replacements(plan) {
        let chain = match Backup::read_chain(decision.entry.directory.clone()).await {
            Err(error) if error.is_bad_backup() => return Err(changed(&plan.directory, error.to_string())),
            chain => chain?,
        };
        let ignores_markers = is_last_chain && (chain.len() > 1 || !reader.has_read_latest);
        for backup in &chain {
            let (directory, marker) = (&backup.directory, verified_marker(&backup.manifest.id));
            if !read.insert(directory.location.to_string()) {
                continue;
            }
            let is_marked = directory.exists(&marker).await?;
            if ignores_markers || !is_marked {
                verify(plan, backup, reader.verifier, report).await?;
            }
            if !is_marked {
                // Pruning must also work on a full disk, and with credentials that cannot write.
                let _read_again_next_time = directory.create_message(&marker, &()).await;
            }
        }
    }
    Ok(())
}

/// Also returns whether the backup ends the only chain that its series keeps. Those backups come first.
fn replacements(plan: &Plan) -> Vec<(&Decision, bool)> {
    let (kept, deleted): (Vec<_>, Vec<_>) = plan.decisions.iter().partition(|decision| decision.is_kept());
    let kept = Vec::from_iter(kept.into_iter().filter_map(|kept| Some((kept, restorable_here(kept)?))));
    let deleted = Vec::from_iter(deleted.iter().filter_map(|decision| decision.entry.finished_header()));
    let mut found = Vec::new();
    for (latest, header) in kept.iter().filter(|(decision, _)| decision.is_latest) {
        let is_of_series = |other: &Manifest| (other.cluster_id, &other.spans) == (header.cluster_id, &header.spans);
        if deleted.iter().any(|old| is_of_series(old)) {
            let full = kept.iter().filter(|(_, other)| other.base.is_none() && is_of_series(other));
            found.push((*latest, BTreeSet::from_iter(full.map(|(_, other)| &other.id)).len() <= 1));
        }
    }
    if let Some(trim) = &plan.log
        && (trim.files() > 0 || deleted.iter().any(|old| trim.log.reaches(old).is_some()))
    {
        let mut reached = Ts(0);
        for (base, _) in &kept {
            if let Some(window) = trim.log.window(&base.entry).filter(|window| window.to > reached) {
                found.push((*base, false));
                reached = window.to;
            }
        }
    }
    found.sort_by_key(|(_, is_last_chain)| !is_last_chain);
    found
}

async fn verify(plan: &Plan, backup: &Backup, verifier: &impl Verifier, report: Report<'_>) -> Result<()> {
    let (directory, id) = (&backup.directory, &backup.manifest.id);
    let defect = match verify_sections(backup, sections::numbers(&backup.manifest).collect(), verifier, report).await {
        Err(error) if error.is_bad_backup() => error,
        verified => return verified,
    };
    let location = directory.location.to_string();
    // In this order, because a prune removes its marker after the manifest.
    if pruning::find(directory, id).await?.is_some() || !directory.exists(MANIFEST).await? {
        return Err(changed(&plan.directory, format!("another prune is deleting {location}")));
    }
    directory.discard(&verified_marker(id)).await;
    let source = defect.into();
    Err(Error::KeptBackupDamaged { location, source })
}
