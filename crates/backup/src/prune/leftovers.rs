//! Deletes the small files that their writers could not delete, because a retention period still protected them.
//!
//! Nothing depends on these files, so a failure is left to the next prune.

use super::Plan;
use crate::directory::Directory;
use crate::log::{self, newest, stated};
use crate::ownership::{self, Ownership};
use crate::stored::verified_marker;
use crate::{Result, catalog, hold, increments, pruning};

pub async fn delete(plan: &Plan) {
    let _repeated_later = tokio::join!(delete_notes(plan), delete_records(&plan.directory), delete_from_log(plan));
}

/// Returns true for a file that a restore, an increment or a prune has added to a backup.
pub fn is_note(name: &str) -> bool {
    let Some((id, _)) = name.split_once('_') else { return false };
    let prefixes = [pruning::PREFIX.to_owned(), hold::prefix(id), increments::prefix(id)];
    name == verified_marker(id) || prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Empties the directories that have only notes, because their backup is gone.
async fn delete_notes(plan: &Plan) -> Result<()> {
    for directory in catalog::candidates(&plan.directory).await? {
        let mut kept = plan.decisions.iter().filter(|decision| decision.is_kept());
        if kept.any(|decision| decision.entry.location == directory.location) || directory.is_link().await {
            continue;
        }
        let listing = directory.list().await?;
        let names = Vec::from_iter(listing.files.into_keys());
        if !names.is_empty() && listing.directories.is_empty() && names.iter().all(|name| is_note(name)) {
            let _repeated_later = directory.try_discard(&names).await;
            directory.remove_if_empty().await;
        }
    }
    Ok(())
}

/// The latest record of the owner proves what the earlier ones of its term do.
async fn delete_records(parent: &Directory) -> Result<()> {
    let found = Ownership::read(parent).await?;
    if let Some((_, earlier)) = found.current().split_last().filter(|_| !found.is_disputed()) {
        let names = Vec::from_iter(earlier.iter().map(ToString::to_string));
        let _repeated_later = parent.join(ownership::DIRECTORY)?.try_discard(&names).await;
    }
    Ok(())
}

async fn delete_from_log(plan: &Plan) -> Result<()> {
    let Some(decision) = plan.log.as_ref().filter(|decision| !decision.is_link) else {
        return Ok(());
    };
    let log = &decision.log;
    for prefix in [log::TENANTS, log::clock::PREFIX] {
        newest::discard_earlier(&log.directory, &log.ownership.branch().prefix(prefix)).await?;
    }
    for (track, [pruned, _]) in log.tracks.iter().zip(&decision.old_files) {
        let kept = track.segments.iter().filter(|name| !pruned.contains(&name.to_string()));
        let names = track.statements_before(kept.map(|name| name.to).min().unwrap_or_default());
        let _repeated_later = plan.directory.join(stated::DIRECTORY)?.try_discard(&names).await;
    }
    Ok(())
}
