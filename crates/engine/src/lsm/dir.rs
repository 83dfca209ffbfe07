//! Syncing directories.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use crate::disk::Disk;
use crate::{Error, Result};

/// An open directory. Opening can fail with a transient error and syncing cannot, so open it before the change that must
/// become durable.
pub struct Dir {
    pub path: PathBuf,
    file: File,
}

impl Dir {
    pub fn open(disk: &Disk, path: &Path) -> Result<Dir> {
        let file = disk.retry_open(|| File::open(path));
        Ok(Dir {
            file: file.map_err(|e| Error::from_io("open directory", path, e))?,
            path: path.to_owned(),
        })
    }

    /// Makes the names in the directory durable.
    pub fn sync(&self) -> Result<()> {
        self.file.sync_all().map_err(|e| fatal("sync directory", &self.path, e))
    }
}

/// Opens and syncs a directory during startup, when any error ends the attempt.
pub fn sync_dir(dir: &Path) -> Result<()> {
    base::durable::sync_dir(dir).map_err(|e| fatal("sync directory", dir, e))
}

/// An error after which the contents of the files are unknown, even if its cause is a full disk.
pub fn fatal(act: &'static str, dir: &Path, source: io::Error) -> Error {
    Error::Io {
        act,
        dir: dir.display().to_string(),
        source,
    }
}
