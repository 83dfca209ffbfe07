//! The errors of all engines.

use std::io;
use std::path::Path;

use crate::disk;

/// An engine error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process holds the directory.
    #[error("data directory {dir} is in use by another process")]
    Locked { dir: String },
    /// A checksum or structure on disk is not what was written.
    #[error("data is corrupt: {what}")]
    Corrupt { what: String },
    /// A file needs a key that the store does not have. Unlike after corruption, the right keys make it readable.
    #[error("cannot open {path}")]
    Key { path: String, source: crypto::Error },
    /// The disk has no free space.
    #[error("no space left on the disk of {dir}")]
    DiskFull { dir: String },
    /// The process cannot open another file.
    #[error("too many open files to access {dir}; raise the limit with `ulimit -n`")]
    OutOfDescriptors { dir: String },
    /// The data was written by a format this version does not read.
    #[error("data directory {dir} has format {found}, this version reads {wanted}")]
    Format { dir: String, found: String, wanted: String },
    /// An earlier write or sync failed. The engine rejects further ones until the process restarts and recovers.
    #[error("the engine stopped after a failed write or sync")]
    Poisoned,
    /// A read inside [`nowait::attempt`](crate::nowait::attempt) needs the disk.
    #[error("the read would block")]
    WouldBlock,
    #[error("{act} in {dir}")]
    Io {
        act: &'static str,
        dir: String,
        source: std::io::Error,
    },
    #[error("{act}: {message}")]
    Backend { act: &'static str, message: String },
}

pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Returns true if the engine is intact, and the call can be repeated once there is free space or a free descriptor.
    pub fn is_transient(&self) -> bool {
        matches!(self, Error::DiskFull { .. } | Error::OutOfDescriptors { .. })
    }

    /// Converts the error from opening `part` of a file, whose checksum was valid.
    pub(crate) fn from_crypto(path: &Path, part: &str, source: crypto::Error) -> Error {
        let path = path.display().to_string();
        match source {
            crypto::Error::Forged => Error::Corrupt {
                what: format!("{path}: {part}: {source}"),
            },
            source => Error::Key { path, source },
        }
    }

    /// Distinguishes the transient errors from other failures of the system.
    pub(crate) fn from_io(act: &'static str, dir: &Path, source: io::Error) -> Error {
        let dir = dir.display().to_string();
        if disk::is_full(&source) {
            Error::DiskFull { dir }
        } else if disk::is_out_of_descriptors(&source) {
            Error::OutOfDescriptors { dir }
        } else {
            Error::Io { act, dir, source }
        }
    }
}
