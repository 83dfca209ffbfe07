//! Multi-version reads: the value of a key at a timestamp, or the lock that blocks the read.
//!
//! The lock column family holds at most one lock per key. The write column family holds commit records, newest first. The default
//! column family holds the values that are too long for a record.
//!
//! A read sees the newest put or delete that was committed at or before its timestamp. A lock blocks the read if its transaction
//! may also commit at or before that timestamp. An expired put counts as a delete. `ReadOptions::visibility` is the only
//! implementation of these rules.

mod batch;
mod changes;
mod expired;
mod get;
mod inspect;
mod peek;
mod reader;
mod scan;
mod stats;
mod values;
mod visibility;

use std::collections::BTreeSet;

use base::expiry::Expiry;
use base::{Ts, WallTime};
use bytes::Bytes;

pub use batch::{BatchScanner, Times, Visit};
pub use changes::{ChangeSink, Version, check_unchanged, has_record_from, scan_changed_keys, scan_changes};
pub use expired::{ExpiredSlice, ExpirySearch};
pub use get::{get, get_counted, get_flushed};
pub use inspect::{History, Locks, find_transaction, history};
pub(crate) use reader::{Reader, TxnCommitRecord, Versions, value_of_write};
pub use scan::Scan;
pub use stats::ReadStats;

use crate::injected_bugs;

/// The isolation level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Reads exactly the commits at or before the timestamp. A lock that may become such a commit blocks the read.
    #[default]
    Snapshot,
    /// Reads the newest committed version at the timestamp and ignores locks.
    ReadCommitted,
    /// Like read committed, but fails with a conflict if there is a newer version or a pending write.
    ReadCommittedCheckTs,
}

/// The timestamp and isolation level of a read, and what it knows about locks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The maximum timestamp reads the latest version.
    pub ts: Ts,
    pub isolation: Isolation,
    /// Transactions that cannot commit at or before `ts`. The read ignores their locks.
    pub bypass_locks: BTreeSet<Ts>,
    /// Transactions that have committed at or before `ts`. The read treats their locks as commit records.
    pub access_locks: BTreeSet<Ts>,
    pub cutoff: Cutoff,
    /// The timestamp of an earlier read that this one validates. A break in history that prevents that read fails this one too.
    pub history_ts: Option<Ts>,
}

/// Decides which puts have [expired](base::expiry) for a read. By default none has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cutoff {
    pub time: WallTime,
    /// No read at or above this timestamp has an earlier time. [`Ts::MAX`] if no such timestamp is known.
    pub since: Ts,
}

impl ReadOptions {
    /// Returns the options for a plain snapshot read.
    pub fn snapshot(ts: Ts) -> ReadOptions {
        ReadOptions {
            ts,
            ..ReadOptions::default()
        }
    }

    /// Makes the read report the locks of committed transactions. A value that is read from a lock has no commit timestamp.
    pub fn require_commit_ts(&mut self) {
        if !injected_bugs::on(injected_bugs::Bug::CommitTsMissing) {
            self.access_locks.clear();
        }
    }
}

/// A value and its commit timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub value: Bytes,
    /// Zero for a value that was read from a lock in `access_locks`, which has no commit record yet.
    pub commit_ts: Ts,
    pub expires_at: Expiry,
}
