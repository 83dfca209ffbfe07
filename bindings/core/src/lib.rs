//! The core of all language bindings: handles, and one representation of calls, replies and failures.
//!
//! A binding gets a future from a handle ([`Raw`], [`Txns`], [`Txn`], [`Snap`], [`Scan`], [`Watch`]), passes it to [`start`] with a
//! callback, and converts the [`Reply`] or [`Failure`] to its language's values. Options are text ([`options`]), so a new option
//! changes no signature. Semantics, retries and deadlines belong to `client`.
//!
//! A call's callback runs exactly once, even if the call is cancelled or panics. No panic escapes [`start`]. A handle may be used
//! from any thread, and may be freed while its calls are in flight. In a forked process, inherited handles fail at once.

mod batch;
mod call;
mod executor;
mod failure;
mod lease;
mod local;
pub mod options;
pub mod packed;
mod raw;
mod reply;
mod scan;
mod txn;
mod watch;

pub use batch::{check, expiry, mutation};
pub use bytes::Bytes;
pub use call::{
    Attended, Call, is_library_thread, poll_once, prepare, spawn, start, start_attended, start_together, wait, wait_for,
    wake_for_completions,
};
pub use client::{
    Applied, Change, ChangeBatch, ChangeKind, Check, Checkpoint, Entry, Expiry, Mutation, Outcome as CommitOutcome, ReadFrom,
    tuple,
};
pub use failure::{Class, FailedCheck, Failure};
pub use lease::Lease;
pub use raw::Raw;
pub use reply::{Outcome, Reply, ttl_seconds};
pub use scan::{Scan, ScanRequest};
pub use txn::{Snap, Txn, Txns};
pub use watch::{Watch, checkpoint_text};

/// Returns the keys that start with `prefix`.
pub fn prefix_range(prefix: Bytes) -> client::KeyRange {
    client::KeyRange::prefix(prefix)
}

/// The half-open range from `start` to `end` (empty: no bound).
pub fn range(start: Bytes, end: Bytes) -> client::KeyRange {
    client::KeyRange { start, end }
}
