//! Distributed transactions with snapshot isolation: Percolator (Peng and Dabek, OSDI 2010), with TiKV's pessimistic locks, async
//! commit and 1PC.
//!
//! # The algorithm
//!
//! Every key has a list of versions, each stamped with the `commit_ts` of the transaction that wrote it. A transaction takes a
//! `start_ts` from PD and reads the newest version at or below it. The client buffers its writes and commits them in two phases:
//!
//! 1. **Prewrite** puts a lock and the new value on every key. It fails if the key is locked, or has a version above `start_ts`.
//!    Every lock names one of the keys as the *primary*.
//! 2. **Commit** takes a `commit_ts` from PD and replaces each lock with a commit record, starting with the primary.
//!
//! The primary alone decides the outcome. A reader that meets a lock checks the primary, and then commits or rolls back that lock
//! itself. So a client can crash at any point, and no coordinator has to be recovered.
//!
//! # Example
//!
//! A transaction with `start_ts` 10 moves 3 from `a` to `b`. Its primary is `a`.
//!
//! ```text
//! step                     a: lock       a: versions     b: lock       b: versions
//! before                                 5 -> 9                        5 -> 1
//! prewrite a=6, b=4        10, primary   5 -> 9          10, see a     5 -> 1
//! commit a at 12                         12 -> 6, ...    10, see a     5 -> 1          committed; the client crashes
//! a reader at 15 gets b                  12 -> 6, ...                  12 -> 4, ...    it finds a's record and commits b
//! ```
//!
//! Had the client crashed before the commit, the reader would wait for the primary's TTL and then roll it back. That leaves a
//! rollback record, which rejects a late prewrite or commit.
//!
//! With *async commit*, a transaction is committed as soon as all its keys are prewritten. With *1PC*, the prewrite writes commit
//! records directly. In both, the store computes the `commit_ts`, above every timestamp that it has served a read at
//! ([`concurrency`]).
//!
//! # The code
//!
//! The [`Scheduler`](scheduler::Scheduler) latches the keys of a [`Command`], takes a snapshot from [`engine::kv::Kv`], runs the
//! command's [`action`], a pure function of that snapshot, and writes the result. Reads bypass the scheduler and use [`mvcc`].
//! The crate has no replication, sockets or clocks.
//!
//! # Invariants
//!
//! - Every lock has its value, `commit_ts > start_ts`, and no two commit records of a key share a `commit_ts`.
//! - Once a transaction is rolled back on a key, it can never be prewritten or committed there.
//! - A command that arrives late or twice changes no outcome: a key's records show that its transaction has ended, on any leader.
//! - A read at `ts` sees every transaction with `commit_ts <= ts`, however it was committed.
//! - The `min_commit_ts` of an async commit is above every earlier read, on this leader or a previous one.

pub mod action;
pub mod apply;
pub mod command;
pub mod concurrency;
pub mod deadlock;
#[cfg(test)]
mod driver;
pub mod error;
mod fields;
pub mod flashback;
pub mod gc;
#[cfg(test)]
mod golden;
pub mod injected_bugs;
pub mod key;
pub mod lock;
mod metrics;
pub mod mvcc;
pub mod read_set;
mod recent;
pub mod resolved_ts;
pub mod scheduler;
pub mod write;

pub use command::{Command, Output};
pub use error::{Error, Result};
pub use key::Key;
pub use lock::{Lock, LockKind};
pub use write::{Write, WriteKind};

/// Values up to this length are inlined in the lock and the commit record. Longer ones go to the default column family.
pub const SHORT_VALUE_MAX: usize = 255;
