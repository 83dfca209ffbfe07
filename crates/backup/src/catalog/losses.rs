//! [`Losses`]: the backups and the log that a [`Catalog`] lacks, because the file that describes them is missing.

use base::{Ts, WallTime};

use super::{Catalog, candidates};
use crate::directory::Directory;
use crate::log::{self, stated};
use crate::summary::{MANIFEST, STARTED};
use crate::{Location, Result, sections};

/// The length of a backup's ID, with which the names of its files start.
const ID_CHARS: usize = 16;

#[derive(Default)]
pub struct Losses {
    /// How far the log has reached, if it has lost its header or all its files.
    pub log_end: Option<Ts>,
    /// The directories with data files and no manifest, each with the time of its last write. A store can also leave such a file
    /// after its backup was given up.
    pub backups: Vec<(Location, WallTime)>,
}

impl Catalog {
    /// Sets [`Losses::log_end`].
    pub(crate) async fn find_lost_log(&mut self) -> Result<()> {
        if self.log.is_none() {
            self.losses.log_end = stated::end_of_lost_log(&self.directory, &self.ownership).await?;
        }
        Ok(())
    }

    /// Lists the directories that have no backup.
    pub(super) async fn find_losses(&mut self) -> Result<()> {
        self.find_lost_log().await?;
        self.losses.backups.clear();
        let log = self.location().join(log::DIRECTORY);
        for directory in candidates(&self.directory).await? {
            if directory.location != log && self.backups.iter().all(|entry| entry.location != directory.location) {
                let written = last_write_without_manifest(&directory).await?;
                self.losses.backups.extend(written.map(|time| (directory.location, time)));
            }
        }
        Ok(())
    }
}

async fn last_write_without_manifest(directory: &Directory) -> Result<Option<WallTime>> {
    let mut listing = directory.list().await?;
    // A backup may have just started.
    if listing.files.contains_key(STARTED) || listing.files.contains_key(MANIFEST) {
        return Ok(None);
    }
    if listing.directories.iter().any(|name| name == sections::DIRECTORY)
        && let Some(section) = sections::directories(directory, "").await?.first()
    {
        listing = section.list().await?;
    }
    let is_of_backup = |name: &String| {
        let has_id = name.split_once('_').is_some_and(|(id, _)| id.len() == ID_CHARS);
        has_id && (name.ends_with(".data") || name.ends_with(sections::INDEX_SUFFIX))
    };
    // Modification times may be whole seconds.
    let latest = WallTime(listing.modified.0.saturating_add(1000));
    Ok(listing.files.keys().any(is_of_backup).then_some(latest))
}
