//! The second phase: replaces locks with commit records (Percolator, section 2.2).

use base::Ts;

use super::Action;
use crate::command::{Commit, Output};
use crate::error::{Error, Result};
use crate::injected_bugs;
use crate::key::Key;
use crate::lock::{Lock, LockKind};
use crate::mvcc::TxnCommitRecord;
use crate::write::{Write, WriteKind};

impl Action<'_> {
    pub(super) fn commit(&mut self, commit: &Commit) -> Result<Output> {
        let Commit {
            keys,
            start_ts,
            commit_ts,
        } = commit;
        let (mut locked, mut other_commit) = (false, None);
        for key in keys {
            match self.own_lock(key, *start_ts)? {
                Some(lock) if !lock.is_pessimistic() => {
                    self.commit_lock(key, lock, *commit_ts)?;
                    locked = true;
                }
                Some(_) | None => {
                    let done = self.committed_at(key, *start_ts, *commit_ts)?;
                    other_commit = other_commit.or((done != *commit_ts).then_some((key, done)));
                }
            }
        }
        match other_commit {
            None => Ok(Output::Committed { commit_ts: *commit_ts }),
            // A 1PC attempt committed, but its response was lost and the client retried with 2PC. Report the real `commit_ts`.
            Some((_, commit_ts)) if !locked => Ok(Output::Committed { commit_ts }),
            // 1PC leaves no locks, so this is no such retry. Going on would commit the transaction at two timestamps.
            Some((key, commit_ts)) => Err(Error::Committed {
                start_ts: *start_ts,
                commit_ts,
                key: key.clone(),
            }),
        }
    }

    /// Commits `lock`, which must be the prewritten lock on `key`.
    pub(super) fn commit_lock(&mut self, key: &Key, lock: Lock, commit_ts: Ts) -> Result<()> {
        let Lock {
            start_ts, min_commit_ts, ..
        } = lock;
        if commit_ts <= start_ts {
            return Err(Error::Invalid {
                reason: "commit_ts is not greater than start_ts",
            });
        }
        if commit_ts < min_commit_ts && !injected_bugs::on(injected_bugs::Bug::MinCommitTsIgnored) {
            return Err(Error::CommitTsExpired {
                start_ts,
                commit_ts,
                min_commit_ts,
                key: key.clone(),
            });
        }
        let write = Write {
            txn_source: lock.txn_source,
            expires_at: lock.value_ttl.expires_at(self.time_of(commit_ts)),
            ..Write::new(record_kind(lock.kind), start_ts, lock.short_value)
        };
        self.put_commit(key, commit_ts, write, lock.use_async_commit)?;
        self.unlock(key, start_ts, Some(commit_ts));
        Ok(())
    }

    /// Returns the timestamp at which the transaction committed `key`. Fails if it has no commit record there.
    pub(super) fn committed_at(&self, key: &Key, start_ts: Ts, commit_ts: Ts) -> Result<Ts> {
        match self.reader.txn_commit_record(key, start_ts)? {
            TxnCommitRecord::Committed { commit_ts: done } => Ok(done),
            TxnCommitRecord::RolledBack | TxnCommitRecord::NotFound { .. } => Err(Error::TxnLockNotFound {
                start_ts,
                commit_ts,
                key: key.clone(),
            }),
        }
    }
}

/// Returns the kind of record that committing a lock writes.
pub(super) fn record_kind(kind: LockKind) -> WriteKind {
    match kind {
        LockKind::Put => WriteKind::Put,
        LockKind::Delete => WriteKind::Delete,
        LockKind::Lock => WriteKind::Lock,
        LockKind::Pessimistic => unreachable!("pessimistic locks are prewritten or released, never committed"),
    }
}
