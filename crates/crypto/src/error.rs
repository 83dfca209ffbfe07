//! The errors of keys and of sealed data. No message contains a key.

use std::io;
use std::path::PathBuf;

use crate::KeyId;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the key from {origin}: {reason}")]
    KeySource { origin: String, reason: String },
    /// The command for the key failed, hung or printed nothing, as it does while its key service is down.
    #[error("cannot read the key from {origin}: {reason}")]
    KeyUnavailable { origin: String, reason: String },
    #[error("{} is encrypted, but no master key is configured; set security.encryption.master-key", .dir.display())]
    NoMasterKey { dir: PathBuf },
    #[error(
        "wrong master key: {} is encrypted with master key {expected}, but the configured one is {found}; set \
         security.encryption.master-key or previous-master-key to the right key",
        .dir.display()
    )]
    WrongMasterKey { dir: PathBuf, expected: KeyId, found: KeyId },
    #[error("{} is missing, and the encrypted data cannot be read without it; restore the file or replace the node", .path.display())]
    MissingKeys { path: PathBuf },
    #[error("{} is corrupt; restore the file or replace the node", .path.display())]
    CorruptKeys { path: PathBuf },
    #[error("it is encrypted with key {0}, which is not available")]
    UnknownKey(KeyId),
    #[error("it is not encrypted, although all data in the directory must be")]
    NotSealed,
    #[error("authentication failed, so it was modified")]
    Forged,
    #[error("encryption cannot be turned on or off without a restart")]
    NeedsRestart,
    #[error("{act} {}", .path.display())]
    Io {
        act: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

pub type Result<T> = std::result::Result<T, Error>;

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}
