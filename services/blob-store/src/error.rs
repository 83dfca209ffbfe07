//! The error type of the store.

use std::io;

/// Errors of the store.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The hard limit is reached or the disk is almost full, and eviction did not free space in time. Reads still work. Retry
    /// later.
    #[error("the store is full")]
    Full,
    /// The store is full, and an upload of unknown length is larger than what is evicted for such an upload.
    #[error("the store is full, and evicts at most {max} bytes for an upload of unknown length; declare the uncompressed length")]
    Undeclared { max: u64 },
    /// The content is longer than declared, or exceeds the blob size limit.
    #[error("content is larger than {max} bytes")]
    TooLarge { max: u64 },
    /// The content is complete, but its digest does not match the key.
    #[error("digest mismatch: the content hashes to {got}, expected {expected}")]
    Mismatch { expected: crate::Key, got: crate::Key },
    /// The content is shorter than declared.
    #[error("size mismatch: received {got} bytes, expected {expected}")]
    Short { expected: u64, got: u64 },
    /// The stored bytes are corrupt. The blob is removed.
    #[error("the blob is corrupt on disk")]
    Corrupt,
    /// An earlier sync failed. The store is read-only until it is restarted.
    #[error("the store is read-only after a failed fsync; check the disk and restart")]
    Poisoned,
    /// The store has been closed for shutdown.
    #[error("the store is closed")]
    Closed,
    /// Another process has the store open.
    #[error("{path} is open in another process")]
    Locked { path: String },
    /// An option is invalid.
    #[error("{0}")]
    Config(String),
    /// The name of a space is too long.
    #[error("the instance name is longer than 255 bytes")]
    SpaceName,
    #[error("{act}")]
    Io { act: &'static str, source: io::Error },
}

impl Error {
    /// Returns a function for `map_err` that records the failed operation.
    pub(crate) fn io(act: &'static str) -> impl FnOnce(io::Error) -> Error {
        move |source| Error::Io { act, source }
    }

    /// Returns true if the store, the disk or the disk quota is full.
    pub fn is_full(&self) -> bool {
        match self {
            Error::Full | Error::Undeclared { .. } => true,
            Error::Io { source, .. } => matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded),
            _ => false,
        }
    }
}

/// Ignores a journal write that failed because the disk is full. The records stay queued, and the collector writes them once it
/// has freed space.
pub(crate) fn ignore_disk_full(result: Result<(), Error>) -> Result<(), Error> {
    result.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
}
