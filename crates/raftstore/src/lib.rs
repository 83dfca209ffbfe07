//! Replicates regions with Raft. A region is a key range `[start, end)` with peers on several stores.
//!
//! Writes arrive through [`Kv::write`](engine::kv::Kv::write), and stores exchange messages through a [`Transport`]. A
//! [`Peer`](peer::Peer) turns both into Raft entries, which go to the [`RaftLog`](log::RaftLog) with one sync for many regions.
//! Once a quorum has an entry, an [`Applier`](apply::Applier) writes it to the engine and calls the writer's callback. [`shell`]
//! runs the peers on threads, and the `sim` crate runs the same objects in virtual time. Transactions, clocks and sockets are in
//! other crates.
//!
//! # Invariants
//!
//! - `applied <= committed <= last_index`, and `applied` never decreases, even across a restart.
//! - A vote or an append is acknowledged only once it is durable.
//! - The live regions of a store never overlap.
//! - The Raft log is compacted only up to what the engine has synced.
//! - The `raft` crate's message types stay inside this crate and PD's Raft group. Its parser never sees external bytes.
//!
//! # Safety arguments
//!
//! [`lease`], [`split`], [`merge`], [`snapshot`], `peer::compaction`, `peer::hibernate` and `peer::rebuild` each start with their
//! rules and the reasons why they are safe.

pub mod apply;
pub mod command;
pub mod config;
pub mod delegate;
pub mod digest;
pub mod flashback;
pub mod injected_bugs;
pub mod lease;
pub mod legacy;
pub mod liveness;
pub mod log;
pub mod merge;
pub mod message;
mod metrics;
pub mod offline;
pub mod pacer;
pub mod peer;
pub mod region;
mod region_map;
pub mod registry;
pub mod repair;
pub mod shell;
pub mod size;
pub mod snapshot;
pub mod space;
pub mod split;
pub mod storage;
pub mod store;
pub mod unsafe_recovery;

use base::{RegionId, StoreId};

pub use config::Config;
pub use metrics::log_writes;
pub use proto::ferrite_raft::RaftMessage;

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
    /// Stored records contradict each other, so none of them can be trusted.
    #[error("region {region}: {what}")]
    Inconsistent { region: RegionId, what: String },
    #[error(
        "this store has lost Raft entries that it had acknowledged (region {region}, index {index}), so its disk was probably \
         rolled back; remove it with `ferrite ctl store remove`, move DATA_DIR/store aside, and start it as a new store"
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

/// Sends messages to other stores. It never blocks, and may lose or reorder messages, which Raft tolerates.
pub trait Transport: Send + Sync {
    /// Sends each Raft message to the store in its `to.store_id`.
    fn send(&self, messages: Vec<RaftMessage>);

    /// Streams a Raft snapshot: first `message`, then the parts from [`snapshot::Snapshots`]. Calls `done` once, with whether the
    /// receiver has the complete snapshot.
    fn send_snapshot(&self, message: RaftMessage, key: snapshot::Key, done: Box<dyn FnOnce(bool) + Send>);

    /// Hints that the connection to `store` has failed or recovered. The default does nothing.
    fn forget(&self, _store: StoreId) {}
}
