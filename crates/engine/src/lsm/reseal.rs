//! Reports which keys the files need, and moves the WAL and the manifest to the current key.

use crypto::Usage;

use super::Core;
use crate::Result;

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
        let mut levels = self.levels.lock();
        levels.manifest.reseal(&self.readers.version()).map_err(|e| self.fail(e))
    }
}
