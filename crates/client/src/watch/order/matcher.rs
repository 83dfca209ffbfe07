//! Joins the prewrites of one registration, which carry the values, with their commits.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use base::Ts;
use bytes::Bytes;

use super::sorter::{Sorter, TooLarge};
use crate::watch::{Break, Change};

/// A row that a store sent for a registration.
#[derive(Clone, Debug)]
pub(in crate::watch) enum Row {
    /// The first phase of a change, without its commit timestamp. A higher generation replaces a lower one.
    Prewrite { change: Change, generation: u64 },
    /// The end of a prewrite.
    Outcome(Outcome),
    /// A complete change.
    Committed(Change),
    /// A range deletion that may have removed changes before the registration could send them.
    Erasure(Change),
    /// A break in history, which bypasses the sorter.
    Break(Break),
    /// The incremental scan has ended.
    Initialized,
}

/// A commit, or a rollback if `commit_ts` is `None`.
#[derive(Clone, Debug)]
pub(in crate::watch) struct Outcome {
    pub key: Bytes,
    pub start_ts: Ts,
    pub commit_ts: Option<Ts>,
}

impl Outcome {
    fn size(&self) -> usize {
        size_of::<Outcome>() + self.key.len()
    }
}

/// The prewrites of one transaction by key, with their generations.
#[derive(Default)]
struct Prewrites {
    rows: BTreeMap<Bytes, (Change, u64)>,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Matcher {
    /// By start timestamp.
    txns: BTreeMap<Ts, Prewrites>,
    /// Outcomes that arrived during the incremental scan, which may still send their prewrites.
    early: Vec<Outcome>,
    /// Transactions whose prewrites were dropped to save memory. If one commits, the sorter fetches it again.
    dropped: BTreeSet<Ts>,
    bytes: usize,
    is_initialized: bool,
}

impl Matcher {
    /// Returns the memory in use.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Handles a row, and passes completed changes to `sorter`.
    pub fn on_row(&mut self, row: Row, sorter: &mut Sorter) -> Result<(), TooLarge> {
        match row {
            Row::Prewrite { change, generation } => self.on_prewrite(change, generation),
            Row::Outcome(outcome) if self.is_initialized => self.on_outcome(outcome, sorter)?,
            Row::Outcome(outcome) => {
                self.bytes += outcome.size();
                self.early.push(outcome);
            }
            Row::Committed(change) | Row::Erasure(change) => sorter.insert(change)?,
            Row::Break(_) => {}
            Row::Initialized => {
                self.is_initialized = true;
                self.flush_early(sorter)?;
            }
        }
        Ok(())
    }

    /// Frees memory by dropping the largest transaction, or else the early outcomes.
    pub fn shrink(&mut self, sorter: &mut Sorter) -> Result<(), TooLarge> {
        let largest = self.txns.iter().max_by_key(|(_, txn)| txn.bytes);
        let Some((&start_ts, &Prewrites { bytes, .. })) = largest else {
            return self.flush_early(sorter);
        };
        self.txns.remove(&start_ts);
        self.dropped.insert(start_ts);
        self.bytes -= bytes;
        Ok(())
    }

    fn on_prewrite(&mut self, change: Change, generation: u64) {
        if self.dropped.contains(&change.start_ts) {
            return;
        }
        let txn = self.txns.entry(change.start_ts).or_default();
        let mut freed = 0;
        if let Some((known, known_generation)) = txn.rows.get(&change.key) {
            // A heartbeat rewrites the lock, which TiKV reports as a prewrite without a value.
            if generation < *known_generation || (generation == *known_generation && change.value.is_empty()) {
                return;
            }
            freed = known.size();
        }
        txn.bytes = txn.bytes + change.size() - freed;
        self.bytes = self.bytes + change.size() - freed;
        txn.rows.insert(change.key.clone(), (change, generation));
    }

    fn on_outcome(&mut self, outcome: Outcome, sorter: &mut Sorter) -> Result<(), TooLarge> {
        match (self.take_prewrite(outcome.start_ts, &outcome.key), outcome.commit_ts) {
            (Some(change), Some(commit_ts)) => sorter.insert(Change { commit_ts, ..change })?,
            (None, Some(commit_ts)) => sorter.on_missing(commit_ts, outcome.start_ts, outcome.key),
            (_, None) => {}
        }
        Ok(())
    }

    fn take_prewrite(&mut self, start_ts: Ts, key: &Bytes) -> Option<Change> {
        let Entry::Occupied(mut txn) = self.txns.entry(start_ts) else {
            return None;
        };
        let (change, _) = txn.get_mut().rows.remove(key)?;
        txn.get_mut().bytes -= change.size();
        self.bytes -= change.size();
        if txn.get().rows.is_empty() {
            txn.remove();
        }
        Some(change)
    }

    fn flush_early(&mut self, sorter: &mut Sorter) -> Result<(), TooLarge> {
        let early = std::mem::take(&mut self.early);
        self.bytes -= early.iter().map(Outcome::size).sum::<usize>();
        early.into_iter().try_for_each(|outcome| self.on_outcome(outcome, sorter))
    }
}
