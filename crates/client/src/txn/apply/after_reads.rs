//! Commits a batch only if earlier reads still hold. This gives serializable transactions to a caller that keeps none open.
//!
//! **Problem.** A caller of the HTTP API reads at a timestamp through any nodes, and then sends its writes with the ranges that it
//! has read. That timestamp cannot be the `start_ts`, because nothing keeps it from being used for two commits.
//!
//! **Rule.** The client repeats the reads at the earlier timestamp, to learn which keys existed and how many pairs each range had.
//! If one store can evaluate the whole batch, each key that was read becomes a check of its version (`in_store`). Otherwise the
//! batch runs as a new transaction (`in_transaction`). A read of a mutated key is validated once that key is locked, and any other
//! at the commit timestamp.
//!
//! **Why it is safe.** Checks hold at the commit timestamp. A locked key cannot change before the commit, and the commit precedes
//! its expiry. So all reads hold at the commit timestamp, and the caller's transaction behaves as if it ran there.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{Ts, lease};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use proto::kvrpcpb::KvPair;

use super::batch::Batch;
use super::{Applied, Check};
use crate::call::Call;
use crate::keys::KeyRange;
use crate::scan::{Cursor, ScanOptions};
use crate::txn::reads::{Seen, Validation, find};
use crate::txn::{Core, Transaction, TxnClient};
use crate::{CommitToken, Error};

/// The ranges that are counted at the same time.
const AT_ONCE: usize = 64;
/// Single keys are read in pages, because their values come with them. The first page is small, in case those are large.
const FIRST_PAGE_KEYS: usize = 16;
const PAGE_KEYS: usize = 128;
/// After a larger page, the other keys are counted as ranges, whose scans leave the values out.
const PAGE_BYTES_MAX: usize = 2 << 20;

/// The reads that a batch depends on.
pub(super) struct EarlierReads {
    /// Those of single keys that the batch mutates.
    locked: Validation,
    others: Validation,
    /// All of them as checks, unless one is a range.
    checks: Option<Vec<Check>>,
    has_been_tried: bool,
}

impl TxnClient {
    /// Finds out what the caller has seen in `ranges` at `read_ts`.
    pub(super) async fn repeat_reads(
        &self,
        call: &mut Call,
        batch: &Batch,
        read_ts: Ts,
        ranges: Vec<KeyRange>,
    ) -> Result<EarlierReads, Error> {
        self.core.require_ferrite("a commit that depends on earlier reads")?;
        let (keys, mut ranges): (Vec<_>, Vec<_>) = ranges.into_iter().partition(is_one_key);
        let keys = Vec::from_iter(BTreeSet::from_iter(keys.into_iter().map(|range| range.start)));
        let found = self.read_keys(call, read_ts, &keys).await?;
        ranges.extend(keys[found.len()..].iter().cloned().map(KeyRange::key));

        let call = &*call;
        let counted = stream::iter(ranges).map(|range| self.count(call.part(&self.core.router.jitter), read_ts, range));
        let mut counted: Vec<(KeyRange, usize)> = counted.buffered(AT_ONCE).try_collect().await?;
        let checks = counted
            .is_empty()
            .then(|| found.iter().map(|(check, _)| check.clone()).collect());

        let seen = found
            .into_iter()
            .map(|(check, seen)| (self.core.router.form.wire(check.key), seen));
        let (large, small): (Vec<_>, Vec<_>) = seen.partition(|(_, seen)| *seen == Seen::LargeValue);
        counted.extend(large.into_iter().map(|(key, _)| (KeyRange::key(key), 1)));
        let mutated = self.wire_keys(batch.mutated_keys());
        let mut others = Validation {
            read_ts,
            ..Validation::default()
        };
        let mut locked = others.clone();
        (locked.keys, others.keys) = small.into_iter().partition(|(key, _)| mutated.contains(key));
        (locked.ranges, others.ranges) = counted
            .into_iter()
            .partition(|(range, _)| is_one_key(range) && mutated.contains(&range.start));
        Ok(EarlierReads {
            locked,
            others,
            checks,
            has_been_tried: false,
        })
    }

    /// Returns for each key the check that it is unchanged, and what it had at `ts`. It stops early if the values are large.
    async fn read_keys(&self, call: &mut Call, ts: Ts, keys: &[Bytes]) -> Result<Vec<(Check, Seen)>, Error> {
        let (snapshot, mut found) = (self.snapshot(ts).with_commit_ts(true), Vec::new());
        let (first, rest) = keys.split_at(keys.len().min(FIRST_PAGE_KEYS));
        for page in std::iter::once(first).chain(rest.chunks(PAGE_KEYS)) {
            let pairs = match snapshot.batch_get_wire(call, self.wire_keys(page.iter().collect())).await {
                // The response may be too large. If there is another reason, the scans fail too.
                Err(error) if error.is_rejection() => break,
                pairs => pairs?,
            };
            for key in page {
                let pair = find(&pairs, &self.core.router.form.wire(key.clone()));
                found.push((unchanged(key.clone(), pair), Seen::of(pair)));
            }
            if pairs.iter().map(|pair| pair.value.len()).sum::<usize>() > PAGE_BYTES_MAX {
                break;
            }
        }
        Ok(found)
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
    /// Like [`Core::apply_in_store`], with the reads as further checks.
    pub async fn apply_in_store(
        &self,
        core: &Arc<Core>,
        call: &mut Call,
        batch: &Batch,
        token: Option<&CommitToken>,
    ) -> Result<Option<Applied>, Error> {
        let Some(checks) = &self.checks else { return Ok(None) };
        let mut whole = batch.clone();
        whole.checks.extend_from_slice(checks);
        match core.apply_in_store(call, &whole, token).await? {
            Some(Applied::CheckFailed { index, current }) if index >= batch.checks.len() => {
                let changed_by = match current {
                    Some(entry) => entry.commit_ts,
                    None => core.router.pd.timestamp_within(call).await?,
                };
                let key = core.router.form.wire(whole.checks[index].key.clone());
                Err(core.stale_read(self.locked.read_ts, &key, changed_by))
            }
            applied => Ok(applied),
        }
    }

    /// Makes the commit of `txn`, which has locked the mutated keys, depend on the reads. [`Error::WriteConflict`] means that one
    /// has changed, so that no attempt can commit.
    pub async fn bind(&mut self, client: &TxnClient, txn: &mut Transaction) -> Result<(), Error> {
        let (start_ts, now) = (txn.start_ts().await?, txn.read_ts().await?);
        client.core.validate(&client.call(), &self.locked, start_ts, now).await?;
        // A run repeats a commit whose validation has failed. This tells whether that was the reason.
        if std::mem::replace(&mut self.has_been_tried, true) {
            client.core.validate(&client.call(), &self.others, start_ts, now).await?;
        }
        let existing = self.locked.ranges.iter().filter(|(_, pairs)| *pairs > 0);
        existing.for_each(|(range, _)| txn.commit_before_expiry(&range.start, now));
        let existing = self.locked.keys.iter().filter(|(_, seen)| *seen != Seen::Absent);
        existing.for_each(|(key, _)| txn.commit_before_expiry(key, now));
        txn.validate_at_commit(self.others.clone());
        Ok(())
    }
}

/// Adds the keys that `batch` sets or deletes, so that of two overlapping writers one fails, as in any transaction.
pub(super) fn with_overwritten_keys(mut reads: Vec<KeyRange>, batch: &Batch) -> Vec<KeyRange> {
    // A key within a range that was read needs no validation of its own. Looking at more ranges would cost more than it saves.
    let ranges = Vec::from_iter(reads.iter().filter(|range| !is_one_key(range)).take(AT_ONCE).cloned());
    let counters = BTreeSet::from_iter(batch.counter_keys());
    let is_covered = |key: &Bytes| counters.contains(key) || ranges.iter().any(|range| range.contains(key));
    let keys = batch.mutated_keys().into_iter().filter(|key| !is_covered(key));
    reads.extend(keys.cloned().map(KeyRange::key));
    reads
}

fn is_one_key(range: &KeyRange) -> bool {
    *range == KeyRange::key(range.start.clone())
}

fn unchanged(key: Bytes, pair: Option<&KvPair>) -> Check {
    match pair {
        None => Check::absent(key),
        // The renewal of a lease is no change. A slice would keep the whole response allocated.
        Some(pair) if pair.ferrite_expires_at > 0 && lease::is_renewal(&pair.value, &pair.value) => {
            Check::value(key, Bytes::copy_from_slice(&pair.value))
        }
        Some(pair) => Check::commit_ts(key, Ts(pair.commit_ts)),
    }
}
