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
mod error;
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
mod records;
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

pub use config::Config;
pub use error::{Error, Result};
pub use metrics::log_writes;
pub use proto::ferrite_raft::RaftMessage;
pub use shell::transport::Transport;
