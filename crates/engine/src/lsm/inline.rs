//! The engine's mode for the simulator. It has no threads, so the same calls produce the same SSTs, and it can simulate power
//! cuts.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::version::BOTTOM;
use super::{Core, LsmEngine, blobs};
use crate::disk::Disk;
use crate::{Cf, EngineConfig, Error, Resources, Result};

impl LsmEngine {
    /// As [`LsmEngine::open`], but the write that fills the memtables flushes and compacts them itself.
    pub fn open_inline(dir: &Path, config: &EngineConfig) -> Result<LsmEngine> {
        LsmEngine::open_inline_on(&Disk::new(dir), dir, config)
    }

    /// As [`LsmEngine::open_inline`], on a disk into which the caller can inject faults.
    pub fn open_inline_on(disk: &Disk, dir: &Path, config: &EngineConfig) -> Result<LsmEngine> {
        // A simulation must not depend on the machine.
        let core = Arc::new(Core::open(disk, dir, config, Resources::SMALL, true)?);
        core.catch_up()?;
        let threads = Vec::new();
        Ok(LsmEngine { core, threads })
    }

    /// Does what the background threads do in a second, except for the scrub: resumes after a shortage, reclaims deleted
    /// data and compacts. Never returns a transient error.
    pub fn tick(&self) -> Result<()> {
        assert!(self.core.is_inline, "an engine with threads ticks by itself");
        self.core.tick(true)?;
        self.core.catch_up()
    }

    /// The size of each level, starting with level 0.
    pub fn level_bytes(&self, cf: Cf) -> [u64; BOTTOM as usize + 1] {
        let mut bytes = [0; _];
        for (position, run) in self.core.readers.version()[cf].runs() {
            bytes[usize::from(position.level)] += run.bytes;
        }
        bytes
    }

    /// The number of compactions that are running.
    pub fn running_compactions(&self) -> u64 {
        self.core.gauges.running()
    }

    /// The SSTs that are in use, in a deterministic order.
    pub fn sst_paths(&self, cf: Cf) -> Vec<PathBuf> {
        let version = self.core.readers.version();
        let mut paths: Vec<_> = version[cf].extents().map(|extent| extent.sst.path().to_owned()).collect();
        paths.sort();
        paths.dedup();
        paths
    }

    /// The blob files that are in use, oldest first.
    pub fn blob_paths(&self, cf: Cf) -> Vec<PathBuf> {
        let version = self.core.readers.version();
        let blobs = blobs::in_use(&version[cf]);
        blobs.iter().map(|used| used.blob.file.path().to_owned()).collect()
    }

    /// Flips one bit in an SST or blob file of `cfs`. Returns false if there is none. `choice` selects the file and the bit.
    ///
    /// This also empties the caches. Their evictions are not deterministic, and would decide which reads see the corruption.
    pub fn flip_bit(&self, cfs: &[Cf], choice: u64) -> Result<bool> {
        let of_family = |cf: &Cf| [self.sst_paths(*cf), self.blob_paths(*cf)].concat();
        let paths: Vec<_> = cfs.iter().flat_map(of_family).collect();
        let Some(number) = choice.checked_rem(paths.len() as u64) else {
            return Ok(false);
        };
        let path = &paths[number as usize];
        flip_bit(path, choice / paths.len() as u64).map_err(|e| Error::from_io("flip a bit", path, e))?;
        self.core.files.clear_block_cache();
        self.core.reads.rows.clear();
        Ok(true)
    }

    /// Returns true if a file has corruption that waits for a rewrite: metadata that only its copy in memory makes up for, or a
    /// block of a blob file. A restart before the rewrite can make that a corrupt range.
    pub fn has_pending_rewrite(&self) -> bool {
        let version = self.core.readers.version();
        let mut extents = Cf::ALL.into_iter().flat_map(|cf| version[cf].extents());
        extents.any(|extent| {
            let mut blobs = extent.sst.files().skip(1);
            extent.sst.needs_rewrite() || blobs.any(|file| file.needs_rewrite() || file.has_losses())
        })
    }

    /// Copies an [inline](LsmEngine::open_inline) engine to `dir` as a power cut would leave it. `keep` receives the number of
    /// unsynced WAL bytes, and returns how many of them survive. Other files are empty unless they were synced.
    pub fn copy_as_cut(&self, dir: &Path, keep: impl FnOnce(u64) -> u64) -> Result<()> {
        let unsynced_end = self.core.front.lock().log.unsynced_end()?;
        let io = |e| Error::from_io("copy the engine", dir, e);
        copy(&self.core.dir, dir).map_err(io)?;
        let copy_of = |path: &Path| dir.join(path.strip_prefix(&self.core.dir).expect("the file is in the directory"));
        let version = self.core.readers.version();
        let extents = Cf::ALL.into_iter().flat_map(|cf| version[cf].extents());
        for file in extents.flat_map(|extent| extent.sst.files()).filter(|file| !file.is_synced()) {
            File::create(copy_of(file.path())).map_err(io)?;
        }
        let Some((segment, unsynced)) = unsynced_end else {
            return Ok(());
        };
        let length = unsynced.start + keep(unsynced.end - unsynced.start);
        let file = File::options().write(true).open(copy_of(&segment));
        file.and_then(|file| file.set_len(length)).map_err(io)
    }
}

fn flip_bit(path: &Path, choice: u64) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let (offset, mut byte) = (choice / 8 % file.metadata()?.len(), [0]);
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ (1 << (choice % 8))], offset)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()))?;
        } else {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}
