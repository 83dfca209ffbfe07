//! Commits a batch only if earlier reads still hold. This gives serializable transactions to a caller that keeps none open.
//!
//! **Problem.** A caller of the HTTP API reads at a timestamp through any nodes, and then sends its writes with the ranges that it
//! has read. That timestamp cannot be the `start_ts`, because nothing keeps it from being used for two commits.
//!
//! **Rule.** The batch runs as a new transaction (`in_transaction`). The client counts the pairs of each range at the earlier
//! timestamp, which is all that `validate` needs to know about a read. A read of a mutated key is validated once that key is
//! locked, and any other at the commit timestamp.
//!
//! **Why it is safe.** A locked key cannot change before the commit, and the commit precedes its expiry. So all reads hold at the
//! commit timestamp, and the caller's transaction behaves as if it ran there.

use std::collections::BTreeSet;

use base::{ClusterLevel, Ts};
use futures::{StreamExt, TryStreamExt, stream};

use super::batch::Batch;
use super::{Applied, Check, Mutation};
use crate::Error;
use crate::call::Call;
use crate::keys::KeyRange;
use crate::scan::{Cursor, ScanOptions};
use crate::txn::reads::Validation;
use crate::txn::{Isolation, Transaction, TxnClient};

/// The ranges that are counted at the same time.
const AT_ONCE: usize = 64;

/// The reads that a batch depends on.
pub(super) struct EarlierReads {
    /// Those of single keys that the batch mutates.
    locked: Validation,
    others: Validation,
    has_been_tried: bool,
}

impl TxnClient {
    /// For Ferrite's HTTP API: like [`TxnClient::apply`], but fails with [`Error::WriteConflict`] unless `ranges` hold the same at
    /// the commit timestamp as at `read_ts`. A failed check takes precedence. Without mutations, the ranges do not matter.
    #[doc(hidden)]
    pub async fn apply_after_reads(
        &self,
        read_ts: Ts,
        ranges: Vec<KeyRange>,
        checks: Vec<Check>,
        mutations: Vec<Mutation>,
    ) -> Result<Applied, Error> {
        if ranges.is_empty() || mutations.is_empty() {
            return Box::pin(self.apply(checks, mutations)).await;
        }
        let (batch, mut call) = (Batch::new(checks, mutations)?, self.call());
        let requirement = (ClusterLevel::V0_5, "a serializable transaction");
        self.core.require(&mut call, requirement).await?;
        let counted = stream::iter(ranges).map(|range| self.count(call.part(&self.core.router.jitter), read_ts, range));
        let counted: Vec<(KeyRange, usize)> = counted.buffered(AT_ONCE).try_collect().await?;
        let mutated: BTreeSet<_> = self.wire_keys(batch.mutated_keys());
        let is_locked = |range: &KeyRange| mutated.contains(&range.start) && *range == KeyRange::key(range.start.clone());
        let (locked, others) = counted.into_iter().partition(|(range, _)| is_locked(range));
        let [locked, others] = [locked, others].map(|ranges| Validation {
            read_ts,
            ranges,
            ..Validation::default()
        });
        let reads = EarlierReads {
            locked,
            others,
            has_been_tried: false,
        };
        let client = self.with_isolation(Isolation::Snapshot);
        Box::pin(client.apply_in_transaction(&batch, call.left(), true, Some(reads))).await
    }

    /// Returns the wire form of a range, and the number of its pairs.
    async fn count(&self, mut call: Call, ts: Ts, range: KeyRange) -> Result<(KeyRange, usize), Error> {
        let (snapshot, range) = (self.snapshot(ts), self.core.router.form.wire_range(range));
        let options = ScanOptions {
            keys_only: true,
            ..ScanOptions::default()
        };
        let (mut cursor, mut pairs) = (Cursor::new(range.clone(), options), 0);
        while !cursor.is_done() {
            pairs += snapshot.page_wire(&mut call, &mut cursor).await?.len();
        }
        Ok((range, pairs))
    }
}

impl EarlierReads {
    /// Makes the commit of `txn`, which has locked the mutated keys, depend on the reads. [`Error::WriteConflict`] means that one
    /// has changed, so that no attempt can commit.
    pub async fn bind(&mut self, client: &TxnClient, txn: &mut Transaction) -> Result<(), Error> {
        let (start_ts, now, read_ts) = (txn.start_ts().await?, txn.read_ts().await?, self.locked.read_ts);
        if read_ts > now {
            let message = format!("timestamp {read_ts} is after the current one, {now}: check that it is from this cluster");
            return Err(Error::Refused { message });
        }
        client.core.validate(&client.call(), &self.locked, start_ts, now).await?;
        // A run repeats a commit whose validation has failed. This tells whether that was the reason.
        if std::mem::replace(&mut self.has_been_tried, true) {
            client.core.validate(&client.call(), &self.others, start_ts, now).await?;
        }
        let existing = self.locked.ranges.iter().filter(|(_, pairs)| *pairs > 0);
        existing.for_each(|(range, _)| txn.commit_before_expiry(&range.start, now));
        txn.validate_at_commit(self.others.clone());
        Ok(())
    }
}
