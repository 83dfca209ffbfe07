//! [`Apply`]: atomic batches, each of which checks some keys and then changes some keys in one step (RFC 28).
//!
//! `action::apply` evaluates them. `scheduler::group` collects those that wait for one key, and gets their timestamps.

use std::ops::RangeInclusive;
use std::sync::Arc;

use base::Ts;
use base::apply::{Condition, CounterError, CounterOp};
use base::expiry::{Expiry, Ttl};
use bytes::Bytes;
use proto::ferrite_raft::Cause;

use crate::key::Key;
use crate::lock::{Lock, LockKind};

/// The TTL that a reader sees in a batch's in-memory lock. It counts from the start timestamp, which may be a spare.
const LOCK_TTL_MS: u64 = base::apply::SPARE_AGE_MAX.as_millis() as u64 + 3000;
/// The timestamps that one batch can ask for.
pub const SPARES_MAX: u32 = 16;

/// Batches that are evaluated in order and written as one entry. A client's command has one, and the scheduler adds the others.
#[derive(Clone, Debug, PartialEq)]
pub struct Apply {
    batches: Vec<Arc<Batch>>,
    /// The keys of `batches`, in their order. A nested iterator over them would enlarge `Command::keys` for every command.
    keys: Vec<Key>,
    /// The commit timestamp of the first batch. The others have the following ones. Zero until PD has issued them.
    pub(crate) first_commit_ts: Ts,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Batch {
    /// Identifies the batch, as it does a transaction.
    pub start_ts: Ts,
    pub checks: Vec<Check>,
    /// At least one, and at most one per key. The first has the primary key, which records the outcome.
    pub updates: Vec<Update>,
    /// See [`Prewrite::txn_source`](crate::command::Prewrite::txn_source).
    pub txn_source: u64,
    /// The commit timestamps that the keys allow which the batch has prewritten elsewhere. With any other, it is rolled back.
    pub commit_ts_range: RangeInclusive<Ts>,
    /// No other attempt with `start_ts` can apply, so the batch may be [outdated](Verdict::Outdated).
    pub is_spare: bool,
    /// The number of timestamps to get for the client's next batch.
    pub spare_count: u32,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Check {
    pub key: Key,
    pub condition: Condition,
}

/// One mutation of a batch.
#[derive(Clone, Debug, PartialEq)]
pub struct Update {
    pub key: Key,
    pub op: UpdateOp,
    pub ttl: Ttl,
    /// An existing key keeps its expiry instead of getting `ttl`. A counter does that in any case.
    pub keeps_ttl: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum UpdateOp {
    Put(Bytes),
    Delete,
    Counter(CounterOp),
}

/// The outcome of a batch. Every attempt gets the same one, unless a break in history has erased it.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// `counters` has the new value of each counter, in the order of the updates.
    Committed { commit_ts: Ts, counters: Vec<i64> },
    /// The check or update at `index` failed, and the batch changed nothing.
    Failed {
        index: usize,
        /// `None` for a check.
        error: Option<CounterError>,
        current: Option<Current>,
    },
    /// A status check rolled the batch back before it ran, or it has missed [`Batch::commit_ts_range`].
    RolledBack,
    /// Its primary key has too many records since its spare start timestamp, so it was not evaluated.
    Outdated,
    /// A break in history may have erased the record of an earlier attempt.
    Unknown { cause: Cause, at: Ts },
}

/// The value that made a batch fail.
#[derive(Clone, Debug, PartialEq)]
pub struct Current {
    pub value: Bytes,
    pub commit_ts: Ts,
    pub expires_at: Expiry,
}

impl Apply {
    /// Fails unless the batch has at least one update, and at most one per key.
    pub fn new(batch: Batch) -> crate::Result<Apply> {
        let mut keys: Vec<&Key> = batch.updates.iter().map(|update| &update.key).collect();
        keys.sort_unstable();
        let reason = if keys.is_empty() {
            "an atomic batch needs at least one mutation"
        } else if keys.windows(2).any(|pair| pair[0] == pair[1]) {
            "an atomic batch has two mutations of one key"
        } else if !batch.start_ts.is_some() || batch.start_ts == Ts::MAX {
            "the timestamp of an atomic batch must come from the placement driver"
        } else if batch.spare_count > SPARES_MAX {
            "an atomic batch can ask for at most 16 timestamps"
        } else {
            return Ok(Apply {
                keys: batch.keys().cloned().collect(),
                batches: vec![Arc::new(batch)],
                first_commit_ts: Ts::default(),
            });
        };
        Err(crate::Error::Invalid { reason })
    }

    /// Returns the keys of all updates and checks. A key can occur several times.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    pub(crate) fn batches(&self) -> &[Arc<Batch>] {
        &self.batches
    }

    /// Appends the batches of another command.
    pub(crate) fn append(&mut self, other: &Apply) {
        self.batches.extend_from_slice(&other.batches);
        self.keys.extend_from_slice(&other.keys);
    }

    /// Removes the appended batches.
    pub(crate) fn keep_first(&mut self) {
        self.batches.truncate(1);
        self.keys.truncate(self.batches[0].keys().count());
    }

    pub fn updates(&self) -> impl Iterator<Item = &Update> {
        self.batches.iter().flat_map(|batch| &batch.updates)
    }

    /// Returns the number of timestamps that the batches need. The spares follow all commit timestamps.
    pub(crate) fn timestamp_count(&self) -> u32 {
        self.batches.iter().map(|batch| 1 + batch.spare_count).sum()
    }

    pub(crate) fn start_timestamps(&self) -> impl Iterator<Item = Ts> {
        self.batches.iter().map(|batch| batch.start_ts)
    }

    pub(crate) fn oldest_start_ts(&self) -> Ts {
        self.start_timestamps().min().unwrap_or_default()
    }

    pub(crate) fn adds_data(&self) -> bool {
        self.batches.iter().any(|batch| batch.adds_data())
    }

    /// Returns the size of the values in the puts and checks.
    pub(crate) fn value_bytes(&self) -> usize {
        let checks = self.batches.iter().flat_map(|batch| &batch.checks);
        let expected = checks.map(|check| check.condition.value_bytes());
        let put = self.updates().map(|update| match &update.op {
            UpdateOp::Put(value) => value.len(),
            UpdateOp::Delete | UpdateOp::Counter(_) => 0,
        });
        expected.chain(put).sum()
    }

    /// Returns the in-memory locks. Each batch has its own, because a reader that knows the outcome of one bypasses its locks.
    pub(crate) fn locks(&self) -> crate::Result<Vec<(Key, Lock)>> {
        let mut locks = Vec::with_capacity(self.batches.len());
        for batch in &self.batches {
            let mut lock = Lock::new(LockKind::Put, batch.primary().user()?, batch.start_ts, LOCK_TTL_MS);
            // A batch is committed as soon as it is written, so even a read of the latest version must wait for it.
            lock.use_async_commit = true;
            locks.extend(batch.updates.iter().map(|update| (update.key.clone(), lock.clone())));
        }
        Ok(locks)
    }
}

impl Batch {
    /// Returns false for deletes, and for the renewal of a lease.
    fn adds_data(&self) -> bool {
        if let ([check], [update]) = (&self.checks[..], &self.updates[..])
            && let (Condition::Value(before), UpdateOp::Put(after)) = (&check.condition, &update.op)
        {
            return check.key != update.key || !base::lease::is_renewal(before, after);
        }
        self.updates.iter().any(|update| update.op != UpdateOp::Delete)
    }

    pub(crate) fn primary(&self) -> &Key {
        &self.updates[0].key
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        let updated = self.updates.iter().map(|update| &update.key);
        updated.chain(self.checks.iter().map(|check| &check.key))
    }
}
