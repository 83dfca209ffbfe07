//! What can go wrong with a blob.

use std::io;

/// Errors of the store.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No room below the hard limit, or too little free disk, and eviction did not make any in time. Reads go on; try later.
    #[error("the store is full")]
    Full,
    /// More content than was declared, or than a blob may have.
    #[error("content is larger than {max} bytes")]
    TooLarge { max: u64 },
    /// The content is whole but not what its key says.
    #[error("digest mismatch: the content hashes to {got}, expected {wanted}")]
    Mismatch { wanted: crate::Key, got: crate::Key },
    /// Less content than was declared.
    #[error("size mismatch: received {got} bytes, expected {wanted}")]
    Short { wanted: u64, got: u64 },
    /// Bytes on disk are not what was written. The blob is dropped.
    #[error("the blob is corrupt on disk")]
    Damaged,
    /// A sync failed earlier: nothing is written until a restart.
    #[error("the store is read-only after a failed fsync; check the disk and restart")]
    Poisoned,
    /// Its process is about to end.
    #[error("the store is closed")]
    Closed,
    /// Another process has the store open.
    #[error("{path} is open in another process")]
    Locked { path: String },
    /// A limit that cannot hold.
    #[error("{0}")]
    Config(String),
    /// The name of a space is too long.
    #[error("the instance name is longer than 255 bytes")]
    SpaceName,
    #[error("{act}")]
    Io { act: &'static str, source: io::Error },
}

impl Error {
    /// For `map_err`: says what was being done.
    pub(crate) fn io(act: &'static str) -> impl FnOnce(io::Error) -> Error {
        move |source| Error::Io { act, source }
    }

    /// Whether the disk, or what we may have of it, is full.
    pub fn is_full(&self) -> bool {
        match self {
            Error::Full => true,
            Error::Io { source, .. } => matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded),
            _ => false,
        }
    }
}
