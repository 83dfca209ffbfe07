//! An async client for Ferrite and TiKV. It requires a tokio runtime.
//!
//! Start with [`open`], which returns a [`Database`]. Below it is TiKV's API: [`RawClient`] reads and writes keys without
//! transactions, [`TxnClient`] runs transactions, and [`Pd`] calls the placement driver (PD). The client uses protocol extensions
//! only with servers that identify themselves as Ferrite.
//!
//! # Guarantees
//!
//! - Every call returns within its deadline, which starts again while a large transfer makes progress. Scans have one for each
//!   page, also when a serializable commit repeats them.
//! - A write with an unknown outcome is never reported as failed or successful.
//! - A commit has all the writes of its transaction, or fails.
//! - A write that is unsafe to repeat is never sent twice.
//! - All queues are bounded.
//!
//! # Internals
//!
//! `route` looks up a key's region in `cache`, or asks `pd` on a miss. It sends the request through `store`, alone or in a
//! `batch`, and retries as `retry` directs. `cache`, `keys` and `retry` perform no I/O. `simulator` lets the simulator run
//! transactions on its own network.
//!
//! The modules form layers, which `tests.rs` lists and enforces.

mod batch;
mod cache;
mod call;
pub mod database;
mod entry;
mod error;
#[doc(hidden)]
pub mod injected_bugs;
mod keys;
mod metrics;
mod net;
mod options;
mod pd;
mod profile;
mod progress;
mod raw;
#[doc(hidden)]
pub mod relay;
mod request;
mod retry;
mod route;
mod scan;
#[doc(hidden)]
pub mod scratch;
#[doc(hidden)]
pub mod simulator;
mod store;
pub mod testing;
#[cfg(test)]
mod tests;
pub mod tuple;
mod txn;
mod watch;

/// The region cache and the retry policy, without clocks or I/O. The simulator drives them directly.
pub mod routing {
    pub use crate::cache::{Region, RegionCache, Step};
    pub use crate::retry::{Cause, Retry};
}

pub use database::{Database, open, open_with};
pub use entry::{Entry, Expiry};
pub use error::{CommitToken, Error, ErrorCode, Hint, PdError, WaitFor};
pub use keys::{KeyRange, Pair};
pub use metrics::{CommandMetrics, Metrics, RequestOutcome};
pub use options::{Api, ClientOptions, Isolation, Keyspace, ReadFrom};
pub use pd::Pd;
#[doc(hidden)]
pub use pd::{ReadAhead, discovery};
pub use profile::{Profile, ProfileError};
pub use raw::{Checksum, RawClient, Swap, Ttl};
pub use scan::ScanOptions;
pub use tls::{ClientOptions as TlsOptions, Identity, Pem};
pub use txn::{
    Applied, Check, Committed, GcPolicy, Lease, LeaseOptions, LockWait, Mutation, Outcome, Run, RunOptions, RunStep, Savepoint,
    Snapshot, Transaction, TxnClient, TxnOptions, ranges_to_scan,
};
#[doc(hidden)]
pub use txn::{Place, Present, RecoveryPoint, RemoteCommit, RemoteRun};
#[doc(hidden)]
pub use watch::{Break, WatchMemory};
pub use watch::{Change, ChangeBatch, ChangeKind, Checkpoint, Watch, WatchError, WatchOptions};
