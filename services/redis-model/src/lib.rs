//! Redis's data types, transactions and scripts, stored in a Ferrite cluster. RFC 15 explains the design.
//!
//! A [`Database`] runs [`Command`]s and returns [`Reply`]s. It knows nothing of sockets. Any number of processes can serve the
//! same data, and every command, script and `EXEC` is atomic and serializable across them.
//!
//! # The path of a command
//!
//! | Module | Job |
//! |---|---|
//! | `database` | Turns a client's pipeline into a job. Answers a read of one small key itself, with one request |
//! | `executor` | Runs the jobs of many clients in one transaction, retries it after a conflict, and parks blocked jobs |
//! | `commands`, `script` | Synchronous functions from arguments to a reply |
//! | `context` | The keys of a transaction: their values, expiry, and what the commit must check |
//! | `collection`, `chunks` | The elements of a value, in its head or in records of their own |
//! | `records`, `storage` | A cache with the transaction's writes, over the cluster or over memory |
//!
//! `layout` and `value` define the stored format, and `sweeper` deletes what has expired by `clock` or was dropped. [`migrate`]
//! converts a pool of raw records.

mod chunks;
mod clock;
mod codec;
mod collection;
mod command;
mod commands;
mod context;
mod database;
mod error;
mod executor;
mod gaps;
mod glob;
mod invariants;
mod item;
mod layout;
pub mod migrate;
pub mod pubsub;
mod records;
mod reply;
pub mod script;
mod storage;
mod sweeper;
#[cfg(test)]
mod tests;
mod value;

pub use command::{Command, DATABASES, SYSTEM_DB, Spec, commands, lookup};
#[doc(hidden)]
pub use commands::fuzz_payload;
pub use commands::parse_integer;
pub use context::Watch;
pub use database::{Database, Executed, Handle, Options, Stats, Step};
pub use error::Error;
pub use glob::glob_matches;
pub use item::{Change, Item};
pub use reply::{Protocol, Reply, format_double};
