//! Multi-version reads: the value of a key at a timestamp, or the lock that blocks the read.
//!
//! The lock column family holds at most one lock per key. The write column family holds commit records, newest first. The default
//! column family holds the values that are too long for a record.
//!
//! A read sees the newest put or delete that was committed at or before its timestamp. A lock blocks the read if its transaction
//! may also commit at or before that timestamp. [`ReadOptions::check_lock`] is the only implementation of that rule.

mod batch;
mod changes;
mod get;
mod inspect;
mod reader;
mod scan;
mod values;

use std::collections::BTreeSet;

use base::Ts;
use bytes::Bytes;

pub use batch::{BatchScanner, Visit};
pub use changes::{ChangeSink, Version, scan_changes};
pub use get::{get, get_flushed};
pub use inspect::{History, Locks, find_transaction, history};
pub(crate) use reader::{Reader, TxnCommitRecord, Versions};
pub use scan::{Scan, Scanner};

use crate::error::{ConflictReason, Error, Result};
use crate::injected_bugs;
use crate::key::Key;
use crate::lock::{Lock, LockKind, Locked};
use crate::write::Write;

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

    /// Fails if `lock` on `key` blocks this read: with `Error::Locked`, or with a write conflict under `ReadCommittedCheckTs`. It
    /// ignores `access_locks`, so a caller that can read a lock's value must also check `reads_through`.
    pub fn check_lock(&self, key: &Key, lock: &Lock) -> Result<()> {
        let no_data = matches!(lock.kind, LockKind::Lock | LockKind::Pessimistic);
        if no_data || self.bypass_locks.contains(&lock.start_ts) || injected_bugs::on(injected_bugs::Bug::NoLockCheck) {
            return Ok(());
        }
        match self.isolation {
            Isolation::Snapshot if self.is_blocked_by(key, lock) => {
                Err(Error::Locked(Box::new(Locked::new(key.clone(), lock.clone()))))
            }
            Isolation::Snapshot | Isolation::ReadCommitted => Ok(()),
            Isolation::ReadCommittedCheckTs => Err(Error::WriteConflict {
                start_ts: self.ts,
                conflict_start_ts: lock.start_ts,
                conflict_commit_ts: Ts::default(),
                key: key.clone(),
                primary: lock.primary.clone(),
                reason: ConflictReason::RcCheckTs,
            }),
        }
    }

    /// Returns true if the transaction of a put or delete lock may commit, or may have committed, at or before `ts`.
    fn is_blocked_by(&self, key: &Key, lock: &Lock) -> bool {
        if lock.start_ts > self.ts || lock.min_commit_ts > self.ts {
            return false;
        }
        // A 2PC transaction has not committed while its primary is locked, so a read of the latest version can be ordered before
        // it. An async commit may already have committed and been acknowledged to its client.
        let before_commit = self.ts == Ts::MAX && !lock.use_async_commit && key.is_of(&lock.primary);
        !before_commit
    }

    /// Returns true if the read must check locks.
    fn checks_locks(&self) -> bool {
        self.isolation != Isolation::ReadCommitted
    }

    /// Returns the greatest commit timestamp that the read must examine.
    fn seek_ts(&self) -> Ts {
        match self.isolation {
            Isolation::ReadCommittedCheckTs => Ts::MAX,
            Isolation::Snapshot | Isolation::ReadCommitted => self.ts,
        }
    }

    /// Fails with a write conflict if a version is newer than `ts`, as `ReadCommittedCheckTs` requires.
    fn check_version(&self, key: &Key, commit_ts: Ts, write: &Write) -> Result<()> {
        if commit_ts <= self.ts || !write.is_version() {
            return Ok(());
        }
        Err(Error::WriteConflict {
            start_ts: self.ts,
            conflict_start_ts: write.start_ts,
            conflict_commit_ts: commit_ts,
            key: key.clone(),
            primary: Bytes::new(),
            reason: ConflictReason::RcCheckTs,
        })
    }

    /// Whether the transaction of `lock` is known to be committed at or before `ts`.
    fn reads_through(&self, lock: &Lock) -> bool {
        self.access_locks.contains(&lock.start_ts)
    }
}

/// A value and its commit timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub value: Bytes,
    /// Zero for a value that was read from a lock in `access_locks`, which has no commit record yet.
    pub commit_ts: Ts,
}
