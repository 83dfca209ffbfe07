//! Reports which keys the files need, and moves the WAL, the manifest and the files in plain text to the current key.

use std::sync::atomic::Ordering;

use crypto::{KeyId, Usage};

use super::Core;
use crate::{Cf, Result};

/// One round of rewrites takes at most one part in this many of the free space.
const ROUND_PART: u64 = 4;

impl Core {
    /// The parts can be read one after the other, because data that moves between them is written with the current key.
    pub(super) fn key_usage(&self) -> Usage {
        let mut usage = self.front.lock().log.key_usage();
        usage.merge(&self.levels.lock().manifest.key_usage());
        usage.merge(&self.files.key_usage());
        if self.files.corruption.has_losses() {
            // The key of a file with corrupt metadata is unknown, and the operator may yet restore that file.
            (self.files.disk.keyring().ids().into_iter()).for_each(|key| usage.add(key, 0));
        }
        usage
    }

    pub(super) fn reseal(&self) -> Result<()> {
        self.alive()?;
        let current = self.files.disk.keyring().current().id();
        if !self.front.lock().log.key_usage().is_only(current) {
            self.flush_now()?;
        }
        let has_marked = current != KeyId::PLAIN && self.mark_plain_files();
        let mut levels = self.levels.lock();
        if has_marked {
            self.request_compaction(&mut levels);
        }
        levels.manifest.reseal(&self.readers.version()).map_err(|e| self.fail(e))
    }

    /// Marks files in rounds, because a blob file is freed only after its last value was copied. Returns true for a new mark.
    fn mark_plain_files(&self) -> bool {
        if self.files.key_usage().bytes(KeyId::PLAIN).is_none() {
            return false;
        }
        let version = self.readers.version();
        let extents = Cf::ALL.into_iter().flat_map(|cf| version[cf].extents());
        let files = extents.flat_map(|extent| extent.sst.files());
        let mut plain = Vec::from_iter(files.filter(|file| file.key_id() == KeyId::PLAIN && !file.has_losses()));
        // The files of the current round come first.
        plain.sort_by_key(|file| (!file.is_outdated.load(Ordering::Relaxed), file.id));
        plain.dedup_by_key(|file| file.id);
        // A compaction reports the error.
        let (mut left_bytes, mut has_marked) = (self.unreserved_bytes().unwrap_or(0) / ROUND_PART, false);
        for file in plain {
            has_marked |= !file.is_outdated.load(Ordering::Relaxed) && self.mark_outdated(file);
            let Some(rest) = left_bytes.checked_sub(file.file_bytes()) else {
                break;
            };
            left_bytes = rest;
        }
        has_marked
    }
}
