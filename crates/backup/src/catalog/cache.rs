//! [`Cache`]: the headers of finished backups, for a process that reads one catalog again and again.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, runtime};
use parking_lot::Mutex;

use super::Catalog;
use crate::directory::{Directory, Stamp};
use crate::stored::Entry;
use crate::summary::MANIFEST;
use crate::{Location, ReadOptions, Result};

/// A bucket does not show that a data file was deleted, so each backup is read again after this time.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Costs one request without a body for each unchanged backup. It holds the backups of the last listing, by their location.
#[derive(Default)]
pub struct Cache(Mutex<BTreeMap<String, Known>>);

struct Known {
    stamp: Stamp,
    read_at: MonoTime,
    entry: Entry,
}

impl Cache {
    /// Like [`Catalog::read`].
    pub async fn read(&self, location: &Location) -> Result<Catalog> {
        Catalog::of(Directory::open(location.clone())?, &ReadOptions::default(), Some(self)).await
    }

    /// Like [`list`](super::list).
    pub async fn list(&self, location: &Location) -> Result<Vec<Entry>> {
        let directory = Directory::open(location.clone())?;
        Ok(super::read_backups(&directory, &ReadOptions::default(), Some(self)).await?.0)
    }

    pub(super) fn keep_only(&self, directories: &[Directory]) {
        let mut known = self.0.lock();
        let kept = directories
            .iter()
            .filter_map(|directory| known.remove_entry(&directory.location.to_string()))
            .collect();
        *known = kept;
    }

    /// Like [`Entry::read`].
    pub(super) async fn entry(&self, directory: Directory, options: &ReadOptions) -> Option<Entry> {
        // The stamp comes first, so a change during the read is noticed next time.
        let (key, stamp, now) = (
            directory.location.to_string(),
            directory.stamp(MANIFEST).await,
            runtime::now(),
        );
        if let Some(known) = self.0.lock().get(&key)
            && stamp.as_ref() == Some(&known.stamp)
            && now.since(known.read_at) < AGE_MAX
        {
            return known.entry.clone_if_whole(directory);
        }
        self.0.lock().remove(&key);
        let found = Entry::read(directory.clone(), options).await?;
        if let Some((stamp, entry)) = stamp.zip(found.clone_if_whole(directory)) {
            self.0.lock().insert(
                key,
                Known {
                    stamp,
                    read_at: now,
                    entry,
                },
            );
        }
        Some(found)
    }
}
