//! The engine for the simulator: without threads, so that the same calls give the same tables, and with power cuts on demand.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{Core, FjallEngine};
use crate::{EngineConfig, Error, Result};

impl FjallEngine {
    /// As [`FjallEngine::open`], but the write that fills the memtables makes tables of them, and compacts.
    pub fn open_inline(dir: &Path, config: &EngineConfig) -> Result<FjallEngine> {
        let core = Arc::new(Core::open(dir, config, true)?);
        core.catch_up()?;
        let threads = Vec::new();
        Ok(FjallEngine { core, threads })
    }

    /// Puts into `dir` what a power cut would leave of one that was [opened inline](FjallEngine::open_inline). `keep` is told how many bytes of
    /// the log are not synced, and says how many of them reached the disk.
    pub fn copy_as_cut(&self, dir: &Path, keep: impl FnOnce(u64) -> u64) -> Result<()> {
        let (segment, unsynced) = self.core.front.lock().log.unsynced_end()?;
        let name = segment.strip_prefix(&self.core.dir).expect("the log is in the directory");
        let length = unsynced.start + keep(unsynced.end - unsynced.start);
        copy(&self.core.dir, dir)
            .and_then(|()| File::options().write(true).open(dir.join(name))?.set_len(length))
            .map_err(|e| Error::from_io("copy the engine", dir, e))
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name()))?,
            false => drop(fs::copy(entry.path(), to.join(entry.file_name()))?),
        }
    }
    Ok(())
}
