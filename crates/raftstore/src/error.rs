//! The errors that stop a store.

use base::RegionId;

use crate::log;

/// A fatal error, which ends the process or prevents the store from starting.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{act} the engine")]
    Engine { act: &'static str, source: engine::Error },
    #[error("{act} the raft log")]
    Log { act: &'static str, source: log::Error },
    #[error("{act} raft snapshot of region {region}")]
    Snapshot {
        act: &'static str,
        region: RegionId,
        source: std::io::Error,
    },
    #[error("create the epoll set of the raft threads")]
    Poller { source: std::io::Error },
    /// Stored records contradict each other, so none of them can be trusted.
    #[error("region {region}: {what}")]
    Inconsistent { region: RegionId, what: String },
    #[error(
        "this store has lost Raft entries that it had acknowledged (region {region}, index {index}), so its disk was probably \
         rolled back; start it again, and its replicas are rebuilt"
    )]
    LostEntries { region: RegionId, index: u64 },
    #[error("stored {what} cannot be read")]
    Decode { what: &'static str, source: prost::DecodeError },
    #[error("data directory belongs to {found}, not to {wanted}")]
    WrongIdentity { found: String, wanted: String },
    #[error("data directory has format {found}, this version reads {wanted}")]
    Format { found: u32, wanted: u32 },
}

impl Error {
    /// Whether the call can succeed later, when the disk has space or the process has file descriptors.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Engine { source, .. } => source.is_transient(),
            Error::Snapshot { source, .. } => engine::disk::is_transient(source),
            _ => false,
        }
    }
}

pub type Result<T> = std::result::Result<T, Error>;
