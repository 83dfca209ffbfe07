//! Joins the prewrites of one registration, which carry the values, with their commits.
//!
//! A pipelined transaction prewrites a key once for each flush that changes it. TiKV may send no generation with these rows, and
//! its scan can send an earlier flush after a later one. A commit has the kind of the change and a short value, so it decides
//! where it can. If the value is still in doubt, the sorter fetches the committed change again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use base::Ts;
use bytes::Bytes;

use super::sorter::{Sorter, TooLarge};
use crate::watch::{Break, Change, ChangeKind};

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

/// A commit, or a rollback if `commit` is `None`.
#[derive(Clone, Debug)]
pub(in crate::watch) struct Outcome {
    pub key: Bytes,
    pub start_ts: Ts,
    /// It has no old value, and its value is empty unless that is short.
    pub commit: Option<Change>,
}

impl Outcome {
    fn size(&self) -> usize {
        size_of::<Outcome>() + self.key.len() + self.commit.as_ref().map_or(0, |it| it.key.len() + it.value.len())
    }
}

struct Prewrite {
    change: Change,
    generation: u64,
    /// False if an earlier row of the key may have had the value that commits.
    is_certain: bool,
}

impl Prewrite {
    /// Returns the committed change, unless its value is unknown.
    fn complete(self, commit: &Change) -> Option<Change> {
        if commit.kind == ChangeKind::Delete || !commit.value.is_empty() {
            return Some(Change {
                old_value: self.change.old_value,
                ..commit.clone()
            });
        }
        (self.is_certain && self.change.kind == commit.kind).then_some(Change {
            commit_ts: commit.commit_ts,
            value_ts: commit.commit_ts,
            ..self.change
        })
    }
}

/// The prewrites of one transaction by key.
#[derive(Default)]
struct Prewrites {
    rows: BTreeMap<Bytes, Prewrite>,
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
        let (mut freed, mut is_certain) = (0, true);
        if let Some(known) = txn.rows.get(&change.key) {
            // A heartbeat rewrites the lock. TiKV then repeats the prewrite, possibly without its value.
            let is_repeated = (change.kind, &change.value) == (known.change.kind, &known.change.value);
            let may_be_heartbeat = change.kind == ChangeKind::Put && change.value.is_empty();
            let adds_nothing = is_repeated || (may_be_heartbeat && generation > 0);
            if generation < known.generation || (generation == known.generation && adds_nothing) {
                return;
            }
            is_certain = generation > 0 || (self.is_initialized && !may_be_heartbeat);
            freed = known.change.size();
        }
        txn.bytes = txn.bytes + change.size() - freed;
        self.bytes = self.bytes + change.size() - freed;
        let prewrite = Prewrite {
            change,
            generation,
            is_certain,
        };
        txn.rows.insert(prewrite.change.key.clone(), prewrite);
    }

    fn on_outcome(&mut self, outcome: Outcome, sorter: &mut Sorter) -> Result<(), TooLarge> {
        let prewrite = self.take_prewrite(outcome.start_ts, &outcome.key);
        let Some(commit) = outcome.commit else { return Ok(()) };
        match prewrite.and_then(|prewrite| prewrite.complete(&commit)) {
            Some(change) => sorter.insert(change)?,
            None => sorter.on_missing(commit.commit_ts, outcome.start_ts, outcome.key),
        }
        Ok(())
    }

    fn take_prewrite(&mut self, start_ts: Ts, key: &Bytes) -> Option<Prewrite> {
        let Entry::Occupied(mut txn) = self.txns.entry(start_ts) else {
            return None;
        };
        let prewrite = txn.get_mut().rows.remove(key)?;
        txn.get_mut().bytes -= prewrite.change.size();
        self.bytes -= prewrite.change.size();
        if txn.get().rows.is_empty() {
            txn.remove();
        }
        Some(prewrite)
    }

    fn flush_early(&mut self, sorter: &mut Sorter) -> Result<(), TooLarge> {
        let early = std::mem::take(&mut self.early);
        self.bytes -= early.iter().map(Outcome::size).sum::<usize>();
        early.into_iter().try_for_each(|outcome| self.on_outcome(outcome, sorter))
    }
}
