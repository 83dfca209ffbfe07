//! [`ReadOptions::visibility`]: decides what a read sees.
//!
//! The entries of a key are its lock, if any, and then its records from newest to oldest. The first entry that is not hidden is
//! the result of the read. Gets and scans differ only in how they move their cursors to those entries.
//!
//! ```text
//! snapshot read at 30
//! lock, start_ts 35    hidden: the transaction commits above 30
//! put at 32            hidden: too new
//! rollback at 28       hidden: changes no value
//! put at 25            the result
//! ```
//!
//! A put that has expired is the result too, and counts as a delete. So it hides the older values until GC has removed them.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;

use super::{Isolation, ReadOptions};
use crate::error::{ConflictReason, Error, Result};
use crate::injected_bugs;
use crate::key::Key;
use crate::lock::{Lock, LockKind, Locked};
use crate::write::{Write, WriteKind};

/// A lock or a record of a key.
#[derive(Clone, Copy)]
pub(super) enum Entry<'a> {
    Lock(&'a Key, &'a Lock),
    /// Has only the fields that a scanner can read without an allocation. The key is encoded.
    Record {
        key: &'a [u8],
        commit_ts: Ts,
        start_ts: Ts,
        kind: WriteKind,
        expires_at: Expiry,
    },
}

impl<'a> Entry<'a> {
    pub fn record(key: &'a Key, commit_ts: Ts, write: &Write) -> Entry<'a> {
        Entry::Record {
            key: key.encoded(),
            commit_ts,
            start_ts: write.start_ts,
            kind: write.kind,
            expires_at: write.expires_at,
        }
    }
}

/// What an entry means to a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Visibility {
    /// The read continues with the older entries.
    Hidden,
    /// The read returns the entry's value.
    Put,
    /// The read finds no value. For a record, neither does any read at or above `since` to which the newer entries are hidden.
    /// Scans rely on that to [skip](engine::dead_ranges) the key. [`Ts::MAX`] promises nothing.
    Delete { since: Ts },
}

impl ReadOptions {
    /// Decides what `entry` means to this read, provided that all newer entries of its key are hidden. Fails with
    /// `Error::Locked` or a write conflict if the entry blocks the read.
    // Every caller passes a fixed variant, so inlining removes the match from the per-record loop of a scan.
    #[inline(always)]
    pub(super) fn visibility(&self, entry: Entry<'_>) -> Result<Visibility> {
        match entry {
            Entry::Lock(key, lock) => match self.check_lock(key, lock) {
                Ok(()) => Ok(Visibility::Hidden),
                Err(blocked) if !self.access_locks.contains(&lock.start_ts) => Err(blocked),
                // The transaction is known to have committed, so its lock counts as a commit record.
                Err(blocked) if lock.kind == LockKind::Put => {
                    // A duration counts from the commit timestamp, which the read does not know.
                    let expires_at = lock.value_ttl.fixed().ok_or(blocked)?;
                    Ok(self.visibility_of_put(self.ts, expires_at))
                }
                Err(_) => Ok(Visibility::Delete { since: self.ts }),
            },
            Entry::Record {
                key,
                commit_ts,
                start_ts,
                kind,
                expires_at,
            } => match kind {
                WriteKind::Put if commit_ts <= self.ts => Ok(self.visibility_of_put(commit_ts, expires_at)),
                WriteKind::Delete if commit_ts <= self.ts => Ok(Visibility::Delete { since: commit_ts }),
                WriteKind::Put | WriteKind::Delete if self.isolation == Isolation::ReadCommittedCheckTs => {
                    Err(self.newer_version_conflict(key, start_ts, commit_ts))
                }
                WriteKind::Put | WriteKind::Delete | WriteKind::Lock | WriteKind::Rollback => Ok(Visibility::Hidden),
            },
        }
    }

    /// Decides what a put means that is committed at or before `ts`.
    #[inline(always)]
    fn visibility_of_put(&self, commit_ts: Ts, expires_at: Expiry) -> Visibility {
        if !expires_at.has_passed(self.cutoff.time) {
            Visibility::Put
        } else if injected_bugs::on(injected_bugs::Bug::ExpiryUncoversOlderValue) {
            Visibility::Hidden
        } else {
            let since = commit_ts.max(self.cutoff.since);
            Visibility::Delete { since }
        }
    }

    /// Fails if `lock` on `key` blocks this read: with `Error::Locked`, or with a write conflict under `ReadCommittedCheckTs`. It
    /// ignores `access_locks`, so it suits callers that cannot read the value of a lock.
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
    pub(super) fn checks_locks(&self) -> bool {
        self.isolation != Isolation::ReadCommitted
    }

    /// Returns the greatest commit timestamp that the read must examine. Newer records are hidden, so a reader can skip them
    /// without decoding them.
    #[inline]
    pub(super) fn seek_ts(&self) -> Ts {
        match self.isolation {
            Isolation::ReadCommittedCheckTs => Ts::MAX,
            Isolation::Snapshot | Isolation::ReadCommitted => self.ts,
        }
    }

    #[cold]
    pub(super) fn newer_version_conflict(&self, key: &[u8], start_ts: Ts, commit_ts: Ts) -> Error {
        Error::WriteConflict {
            start_ts: self.ts,
            conflict_start_ts: start_ts,
            conflict_commit_ts: commit_ts,
            key: Key::from_encoded(Bytes::copy_from_slice(key)),
            primary: Bytes::new(),
            reason: ConflictReason::RcCheckTs,
        }
    }
}
