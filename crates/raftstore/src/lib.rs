//! Replicates regions with Raft. A region is a key range `[start, end)` with peers on several stores.
//!
//! Writes arrive through [`Kv::write`](engine::kv::Kv::write), and stores exchange messages through a [`Transport`]. A
//! [`Peer`](peer::Peer) turns both into Raft entries, which go to the [`RaftLog`](log::RaftLog) with one sync for many regions.
//! Once a quorum has an entry, an [`Applier`](apply::Applier) writes it to the engine and calls the writer's callback. [`shell`]
//! runs the peers on threads, and the `sim` crate runs the same objects in virtual time. Transactions, clocks and sockets are in
//! other crates.
//!
//! # Layers
//!
//! Each row uses only the rows above it, and a test enforces that.
//!
//! | Modules | Contents |
//! |---|---|
//! | [`config`], [`space`], [`disk_health`], `metrics`, [`injected_bugs`] | Self-contained parts, such as the wait for space |
//! | `log_file` | The names and the batches of the Raft log's files |
//! | [`migrate`] | The readers of what earlier releases have stored |
//! | `timers` | The election timer, the quorum check, and when a peer may vote |
//! | [`log`], [`sync_times`], [`session`] | The Raft log and its files; how elections wait for its syncs; store sessions |
//! | `error`, [`region`] | [`Error`]; region metadata, and how splits, merges and flashbacks change it |
//! | [`data`], [`registry`] | The store's records and region data in the engine; the ranges that the store holds |
//! | [`command`] | The payload of Raft entries |
//! | [`snapshot`] | Raft snapshots and their files |
//! | [`apply`], [`message`] | Committed entries become engine writes; the wire form of Raft messages |
//! | [`peer`], [`offline`] | One replica as a state machine, with its lease; the state of replicas as read from disk |
//! | [`store`] | Decisions about many peers: creation, destruction, liveness, pacing, catching up and repair |
//! | [`shell`], [`unsafe_recovery`] | Threads and the [`Transport`]; recovery from the loss of a majority |
//!
//! # Invariants
//!
//! - `applied <= committed <= last_index`, and `applied` never decreases, even across a restart.
//! - An applied entry is synced by a majority. Only a leader's puts and deletes are applied before the peer's own sync, and the
//!   applied index is then stored with the synced one.
//! - A vote or an append is acknowledged only once it is durable.
//! - The live regions of a store never overlap.
//! - The Raft log is compacted only up to what the engine has synced.
//! - The `raft` crate's message types stay inside this crate and PD's Raft group. Its parser never sees external bytes.
//!
//! # Safety arguments
//!
//! [`region::split`], [`region::merge`], [`snapshot`], [`peer::lease`], `peer::ahead`, `peer::compaction`, `peer::hibernate`,
//! `peer::support` and `peer::rebuild` each start with their rules and the reasons why they are safe.

pub mod apply;
pub mod command;
pub mod config;
pub mod data;
pub mod disk_health;
mod error;
pub mod injected_bugs;
pub mod log;
mod log_file;
pub mod message;
mod metrics;
pub mod migrate;
pub mod offline;
pub mod peer;
pub mod region;
pub mod registry;
pub mod session;
pub mod shell;
pub mod snapshot;
pub mod space;
pub mod store;
pub mod sync_times;
#[cfg(test)]
mod tests;
mod timers;
pub mod unsafe_recovery;

pub use config::Config;
pub use error::{Error, Result};
pub use metrics::log_writes;
pub use proto::ferrite_raft::RaftMessage;
pub use shell::transport::Transport;
