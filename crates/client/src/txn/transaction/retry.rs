//! What `run` and `apply` need from a transaction, above all the locks that it takes in advance.
//!
//! **Problem.** Optimistic transactions on a hot key mostly fail, and one of them can starve. Running the same function in a
//! pessimistic transaction would change its meaning: `get` reads the snapshot, `put` then locks the key over newer commits, and
//! an update is lost.
//!
//! **Rule.** The transaction locks the contended keys first, and takes its snapshot *afterwards*. It then behaves like an
//! optimistic one.
//!
//! **Why it is safe.** A locked key cannot change between the snapshot and the commit. For any other written key, the prewrite
//! fails if it has changed since `start_ts`, which is before the snapshot. The snapshot's timestamp is also the `for_update_ts`,
//! so the commit timestamp is above it.

use std::collections::BTreeSet;

use base::{MonoTime, Ts};
use bytes::Bytes;

use super::Transaction;
use crate::Error;
use crate::txn::buffer::Buffer;
use crate::txn::reads::Validation;
use crate::txn::turns::Subjects;

impl Transaction {
    /// Locks wire keys as the first step of an optimistic transaction. Their heartbeats end at `until`, if that is given.
    pub(in crate::txn) async fn lock_in_advance(&mut self, keys: BTreeSet<Bytes>, until: Option<MonoTime>) -> Result<(), Error> {
        assert!(
            self.buffer.keys().next().is_none(),
            "the transaction has not written anything"
        );
        self.locks.heartbeat_until = until;
        self.lock(keys, false, false).await?;
        // The commit adds these keys. Until then, the buffer has only those that the caller uses.
        self.buffer = Buffer::default();
        let now = self.core.router.pd.timestamp_within(&mut self.begin()).await?;
        self.locks.for_update_ts = self.locks.for_update_ts.max(now);
        self.start = self.start.reading_at(self.locks.for_update_ts);
        Ok(())
    }

    /// Sets the start timestamp to an earlier one that no other transaction uses.
    pub(in crate::txn) fn start_at(&mut self, start_ts: Ts) {
        assert!(self.start.begun().is_none(), "the transaction has no start timestamp");
        self.start.reserved = Some(start_ts);
    }

    /// Names a wire key as the primary that the transaction neither locks nor writes. It cannot commit by itself.
    pub(in crate::txn) fn delegate_commit(&mut self, primary: Bytes) {
        self.locks.primary = Some(primary);
    }

    /// Makes the commit precede the expiry of the value that a written wire key had at `ts`.
    pub(in crate::txn) fn commit_before_expiry(&self, key: &Bytes, ts: Ts) {
        self.reads.rely_on(key, ts);
    }

    /// Makes the commit validate reads that were made outside the transaction.
    pub(in crate::txn) fn validate_at_commit(&mut self, reads: Validation) {
        assert!(!self.reads.is_serializable, "a commit validates the reads of one snapshot");
        self.earlier_reads = Some(Box::new(reads));
    }

    /// Returns the keys that the caller has written or locked.
    pub(in crate::txn) fn wire_keys(&self) -> BTreeSet<Bytes> {
        self.buffer.keys().cloned().collect()
    }

    /// Returns what the transaction competes for. That is nothing if it has not read, or cannot commit.
    pub(in crate::txn) fn subjects(&self) -> Subjects {
        if self.start.begun().is_none() || self.losses.obstacle(Ts(0)).is_some() {
            return Subjects::default();
        }
        let mut scans = self.reads.scanned(self.form());
        scans.retain(|(_, part)| self.buffer.has_key_in(part));
        let updated = self.reads.updated(|key| self.buffer.has_key(key));
        let others = self.buffer.keys().filter(|key| !updated.contains(key));
        let blind = others.take(Subjects::MAX - updated.len()).cloned().collect();
        Subjects { scans, updated, blind }
    }

    /// Returns true if a call has failed in a way that a new transaction may avoid.
    pub(in crate::txn) fn had_retryable_error(&self) -> bool {
        self.losses.end.had_retryable_error()
    }
}
