//! The storage engine, and the [`Kv`](kv::Kv) trait through which the higher layers use replication.
//!
//! [`Engine`] provides column families, atomic batches across them, snapshots, bidirectional cursors, range deletion, sorted bulk
//! ingestion, compaction filters, size estimates and explicit syncs. `raftstore` writes applied entries and Raft snapshots to it.
//!
//! Two implementations pass one conformance suite: [`MemEngine`], the test oracle, and [`LsmEngine`], which also passes a crash
//! suite. [`migrate`] reads the directories of earlier releases.
//!
//! Invariants:
//!
//! - Batches become visible atomically, in the order of the `write` calls.
//! - After a crash or power cut, the engine holds a prefix of the batches across all column families. The prefix includes
//!   everything written before the last completed [`Engine::sync`].
//! - The engine has no notion of regions or transactions. Only its [summaries](summary) and hints know of timestamps and expiries.
//! - A `write` does not sync. Opening, `sync`, large range deletions, large ingestions and manual compactions do.
//!
//! The modules form layers, which `tests.rs` lists and enforces.

mod batch;
pub mod bulk;
mod cf;
mod change_watch;
mod config;
pub mod dead_ranges;
pub mod disk;
mod error;
mod filter;
pub mod frame;
pub mod injected_bugs;
pub mod keys;
pub mod kv;
pub mod limiter;
mod lsm;
pub mod lz4;
mod memory;
mod metrics;
pub mod nowait;
mod open;
mod prefix;
mod pressure;
mod resources;
mod span;
pub mod staging;
mod stripe;
pub mod summary;
#[cfg(test)]
mod tests;
mod traits;

use batch::{Ascending, check_key, check_keys};
pub use batch::{Batch, KEY_BYTES_MAX, Op};
pub use cf::Cf;
pub use change_watch::ChangeWatch;
pub use config::{BottomCompression, Compression, EngineConfig};
pub use error::{Error, Result};
pub use filter::{Filter, Pass};
pub use lsm::{LsmEngine, is_encrypted, migrate, open_read_only, peek};
pub use memory::{Fault, MemEngine};
pub use open::{open, open_on};
pub use pressure::{Backlog, Pressure};
pub use resources::Resources;
pub use traits::{Corruption, Cursor, Engine, Scrubbed, Shrunk, Snapshot, VALUE_TAIL_BYTES, VisitSize};
