//! Rollback: removes the lock, and writes a record that rejects any later prewrite or commit of the transaction on that key.

use base::Ts;
use engine::Cf;
use engine::kv::Modify;

use super::Action;
use crate::command::Output;
use crate::error::{Error, Result};
use crate::injected_bugs;
use crate::key::Key;
use crate::lock::{Lock, LockKind, Locked};
use crate::mvcc::TxnCommitRecord;
use crate::write::Write;

/// Whether a rollback record must stay until garbage collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protect {
    Yes,
    /// Only for a primary lock, whose record resolvers ask for, and for the locks of pessimistic transactions and async commits.
    /// For the others, the newer rollback record that replaces it rejects a late prewrite just as well.
    ByLock,
}

impl Action<'_> {
    pub(super) fn rollback(&mut self, keys: &[Key], start_ts: Ts) -> Result<Output> {
        for key in keys {
            self.rollback_key(key, start_ts, Protect::ByLock)?;
        }
        Ok(Output::Done)
    }

    pub(super) fn cleanup(&mut self, key: &Key, start_ts: Ts, current_ts: Ts) -> Result<Output> {
        if current_ts.is_some()
            && let Some(lock) = self.own_lock(key, start_ts)?
            && !lock.is_expired(current_ts)
        {
            let key = key.clone();
            return Err(Error::Locked(Box::new(Locked::new(key, lock))));
        }
        self.rollback_key(key, start_ts, Protect::Yes)?;
        Ok(Output::Done)
    }

    /// Rolls the transaction back on `key`, whether or not it holds a lock there. It is idempotent, and fails if the transaction
    /// has committed the key.
    pub(super) fn rollback_key(&mut self, key: &Key, start_ts: Ts, protect: Protect) -> Result<()> {
        let record = self.reader.txn_commit_record(key, start_ts)?;
        self.rollback_with_record(key, start_ts, protect, record)
    }

    /// [`Action::rollback_key`] for a caller that has searched for the transaction's record.
    pub(super) fn rollback_with_record(
        &mut self,
        key: &Key,
        start_ts: Ts,
        protect: Protect,
        record: TxnCommitRecord,
    ) -> Result<()> {
        let lock = self.own_lock(key, start_ts)?;
        match record {
            TxnCommitRecord::Committed { commit_ts } => {
                let key = key.clone();
                return Err(Error::Committed {
                    start_ts,
                    commit_ts,
                    key,
                });
            }
            TxnCommitRecord::RolledBack => {}
            // GC may have removed the outcome. Transactions below the safe point have ended and can write nothing more.
            TxnCommitRecord::NotFound { .. }
                if lock.is_none() && self.input.concurrency.check_safe_point(key, start_ts).is_err() => {}
            // Clients roll back after every conflict. A record would cost a replicated write under the latch of a contended key.
            TxnCommitRecord::NotFound { .. }
                if protect == Protect::ByLock && lock.is_none() && self.is_fenced(key, start_ts)? => {}
            TxnCommitRecord::NotFound { overlapped, older } => {
                let is_primary =
                    |lock: &Lock| key.is_of(&lock.primary) && !injected_bugs::on(injected_bugs::Bug::PrimaryRollbackErased);
                let by_lock = |lock: &Lock| is_primary(lock) || lock.for_update_ts.is_some() || lock.use_async_commit;
                let protected = protect == Protect::Yes || lock.as_ref().is_some_and(by_lock);
                self.put_rollback(key, start_ts, protected, overlapped, older);
            }
        }
        if let Some(lock) = lock {
            self.drop_lock(key, &lock);
        }
        Ok(())
    }

    /// Returns true if no leader can ever prewrite `key` for the transaction, which has no lock or record there.
    ///
    /// Any newer record rejects an optimistic prewrite, and only a still newer one replaces it before GC. A newer transaction's
    /// prewritten lock rejects it too, and ends as such a record.
    pub(super) fn is_fenced(&self, key: &Key, start_ts: Ts) -> Result<bool> {
        if !self.input.is_known_optimistic {
            return Ok(false);
        }
        let is_newer = |lock: Lock| lock.start_ts > start_ts && !lock.is_pessimistic() && !lock.is_shared;
        Ok(
            self.reader.record(key, Ts::MAX)?.is_some_and(|(ts, _)| ts > start_ts)
                || self.reader.lock(key)?.is_some_and(is_newer),
        )
    }

    /// Writes the rollback record of a transaction that has no record on `key`. The last two arguments come from
    /// [`TxnCommitRecord::NotFound`].
    fn put_rollback(&mut self, key: &Key, start_ts: Ts, protected: bool, overlapped: Option<Write>, older: Option<(Ts, Write)>) {
        if injected_bugs::on(injected_bugs::Bug::LostRollbackRecord) {
            return;
        }
        let record = match overlapped {
            Some(write) => Write {
                overlapped_rollback: true,
                ..write
            },
            None => Write::rollback(start_ts, protected),
        };
        self.put_record(key, start_ts, &record);
        // One record rejects the late prewrites of all older optimistic transactions. Delete the previous one, so that rollback
        // records do not accumulate on a contended key.
        if let Some((ts, write)) = older
            && write.is_rollback()
            && !write.protected
        {
            let (cf, key) = (Cf::Write, key.at(ts));
            self.changes.push(Modify::Delete { cf, key });
        }
    }

    /// Removes a lock and the value that was written with it.
    pub(super) fn drop_lock(&mut self, key: &Key, lock: &Lock) {
        self.drop_value(key, lock);
        self.unlock(key, lock.start_ts, None);
    }

    /// Deletes the value of a lock if it is in the default column family.
    pub(super) fn drop_value(&mut self, key: &Key, lock: &Lock) {
        if lock.kind == LockKind::Put && lock.short_value.is_none() {
            let (cf, key) = (Cf::Default, key.at(lock.start_ts));
            self.changes.push(Modify::Delete { cf, key });
        }
    }
}
