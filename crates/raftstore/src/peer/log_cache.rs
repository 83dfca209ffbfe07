//! A peer's in-memory view of its Raft log. It implements the `raft` crate's `Storage` trait, so that a step does no disk I/O.
//!
//! The cache holds all unapplied entries, recent entries for lagging followers, and the terms of all entries. Older entries and
//! snapshots are requested through `Wanted`, and arrive as events.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use engine::frame;
use proto::ferrite_raft::RaftState;
use proto::metapb::Region;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, StorageError};

use crate::log::{Found, LogPosition};

/// An empty cache keeps its allocation up to this capacity, unless it may cache nothing.
const SPARE_ENTRIES_MAX: usize = 4;

/// A request to read entries of `[low, high)` from disk: at least one, and up to about `bytes_max`.
#[derive(Debug)]
pub struct Fetch {
    pub low: u64,
    pub high: u64,
    pub bytes_max: u64,
    pub(crate) context: GetEntriesContext,
}

/// The data that the crate requested and that was temporarily unavailable.
#[derive(Debug, Default)]
pub(crate) struct Wanted {
    pub fetches: Vec<Fetch>,
    /// A raft snapshot at or above this index.
    pub snapshot: Option<u64>,
}

/// A log's terms: `(first index, term)` of each run of equal terms, ascending.
#[derive(Debug, Default)]
struct TermRuns {
    earlier: VecDeque<(u64, u64)>,
    /// Almost every lookup is in this run. With many regions, one on the heap would miss the CPU's cache.
    last: Option<(u64, u64)>,
}

impl TermRuns {
    fn append(&mut self, index: u64, term: u64) {
        while self.last.is_some_and(|(first, _)| first >= index) {
            self.last = self.earlier.pop_back();
        }
        if self.last.is_none_or(|(_, last)| last != term) {
            self.earlier.extend(self.last.replace((index, term)));
        }
    }

    fn term(&self, index: u64) -> Option<u64> {
        if let Some((_, term)) = self.last.filter(|(first, _)| *first <= index) {
            return Some(term);
        }
        let after = self.earlier.partition_point(|&(first, _)| first <= index);
        after.checked_sub(1).map(|at| self.earlier[at].1)
    }

    fn forget_before(&mut self, index: u64) {
        let started = self.earlier.iter().chain(&self.last).filter(|run| run.0 <= index).count();
        self.earlier.drain(..started.saturating_sub(1));
    }
}

#[derive(Debug)]
pub struct LogCache {
    hard_state: HardState,
    conf_state: ConfState,
    /// The position just before the first entry.
    truncated: LogPosition,
    last_index: u64,
    terms: TermRuns,
    /// A contiguous suffix of the log, which includes all unapplied or unsynced entries.
    entries: VecDeque<Entry>,
    entries_bytes: u64,
    /// The entries read from disk for a lagging follower. They are kept until the next fetch, or until no follower needs them.
    fetched: Vec<Entry>,
    /// The size of the last fetch.
    fetched_bytes: u64,
    /// The first indexes of the fetches in flight. The crate repeats its request at each proposal and each follower response.
    fetching: BTreeSet<u64>,
    snapshot: Option<Snapshot>,
    /// The followers whose turn it is to get a snapshot.
    pub(crate) receivers: BTreeSet<u64>,
    wanted: RefCell<Wanted>,
}

/// The size of an entry apart from its data and context.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// Returns the size before compression, which bounds both the entry's memory and the work of applying it.
pub(super) fn entry_bytes(entry: &Entry) -> u64 {
    (frame::plain_len(&entry.data) + entry.context.len() + ENTRY_OVERHEAD_BYTES) as u64
}

fn stored_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len() + ENTRY_OVERHEAD_BYTES) as u64
}

impl LogCache {
    /// Creates the cache from the log's state at startup. `tail` holds the unapplied entries.
    pub fn new(found: &Found, region: &Region, tail: Vec<Entry>) -> LogCache {
        let state = &found.state;
        let hard_state = HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
            ..Default::default()
        };
        let truncated = LogPosition {
            index: state.truncated_index,
            term: state.truncated_term,
        };
        let last_index = found.last_index;
        let mut terms = TermRuns::default();
        found.term_runs.iter().for_each(|run| terms.append(run.index, run.term));
        if let Some(entry) = tail.last() {
            assert_eq!(entry.index, last_index, "the cached entries must end at the log's last index");
        }
        LogCache {
            hard_state,
            conf_state: crate::region::conf_state(region),
            truncated,
            last_index,
            terms,
            entries_bytes: tail.iter().map(entry_bytes).sum(),
            entries: tail.into(),
            fetched: Vec::new(),
            fetched_bytes: 0,
            fetching: BTreeSet::new(),
            snapshot: None,
            receivers: BTreeSet::new(),
            wanted: RefCell::default(),
        }
    }

    /// Returns the uncompressed size of the cached entries, which include all unapplied ones.
    pub fn cached_bytes(&self) -> u64 {
        self.entries_bytes
    }

    /// Returns the size of the entries that were read from disk for a lagging follower.
    pub fn fetched_bytes(&self) -> u64 {
        if self.fetched.is_empty() { 0 } else { self.fetched_bytes }
    }

    pub fn truncated(&self) -> LogPosition {
        self.truncated
    }

    pub fn last(&self) -> LogPosition {
        LogPosition {
            index: self.last_index,
            term: self.terms.term(self.last_index).unwrap_or(self.truncated.term),
        }
    }

    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub(crate) fn set_hard_state(&mut self, state: HardState) {
        self.hard_state = state;
    }

    /// Returns the Raft state to persist.
    pub fn raft_state(&self) -> RaftState {
        RaftState {
            term: self.hard_state.term,
            vote: self.hard_state.vote,
            commit: self.hard_state.commit,
            truncated_index: self.truncated.index,
            truncated_term: self.truncated.term,
        }
    }

    fn cache_first(&self) -> u64 {
        self.last_index + 1 - self.entries.len() as u64
    }

    /// Appends entries, replacing any at the same or a higher index.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.truncated.index,
            "append at {} under truncated {:?}",
            first.index,
            self.truncated
        );
        assert!(
            first.index <= self.last_index + 1,
            "append at {} leaves a gap after {}",
            first.index,
            self.last_index
        );
        while self.entries.back().is_some_and(|last| last.index >= first.index) {
            self.entries_bytes -= self.entries.pop_back().as_ref().map_or(0, entry_bytes);
        }
        for entry in entries {
            self.terms.append(entry.index, entry.term);
            self.entries_bytes += entry_bytes(entry);
            self.entries.push_back(entry.clone());
            self.last_index = entry.index;
        }
        self.fetched.clear();
    }

    /// Discards the log and restarts it after a snapshot's position.
    pub(crate) fn reset(&mut self, position: LogPosition, conf_state: ConfState) {
        self.truncated = position;
        self.last_index = position.index;
        self.terms = TermRuns::default();
        self.entries.clear();
        self.entries_bytes = 0;
        self.fetched.clear();
        self.snapshot = None;
        self.conf_state = conf_state;
    }

    /// Evicts entries up to `applied`. Those at or after `keep_from` are evicted only while the cache exceeds `bytes_max`.
    pub(crate) fn evict(&mut self, applied: u64, keep_from: u64, bytes_max: u64) {
        if self.fetched.last().is_some_and(|last| last.index < keep_from) {
            self.fetched = Vec::new();
        }
        while let Some(first) = self.entries.front() {
            let wanted = first.index >= keep_from && self.entries_bytes <= bytes_max;
            if first.index > applied || wanted {
                break;
            }
            self.entries_bytes -= entry_bytes(first);
            self.entries.pop_front();
        }
        // A region with one write at a time empties its cache after each.
        if self.entries.is_empty() && (bytes_max == 0 || self.entries.capacity() > SPARE_ENTRIES_MAX) {
            self.entries = VecDeque::new();
        }
    }

    /// Compacts the log up to and including `index`, which must be applied. The caller compacts the log on disk.
    pub(crate) fn compact(&mut self, index: u64) {
        assert!(index <= self.last_index, "compact to {index} over last {}", self.last_index);
        let Some(term) = self.terms.term(index).filter(|_| index > self.truncated.index) else {
            return;
        };
        self.truncated = LogPosition { index, term };
        self.terms.forget_before(index + 1);
        while self.entries.front().is_some_and(|first| first.index <= index) {
            self.entries_bytes -= self.entries.pop_front().as_ref().map_or(0, entry_bytes);
        }
        if self.snapshot.as_ref().is_some_and(|s| s.get_metadata().index < index) {
            self.snapshot = None;
        }
    }

    /// Takes the crate's requests. It repeats those that are not met.
    pub(crate) fn take_wanted(&mut self) -> Wanted {
        self.wanted.take()
    }

    /// Returns false if a fetch from `low` is already in flight.
    pub(crate) fn begin_fetch(&mut self, low: u64) -> bool {
        self.fetching.insert(low)
    }

    /// Stores the result of a [`Fetch`] that started at `low`. The crate then repeats its request immediately.
    pub(crate) fn put_fetched(&mut self, low: u64, entries: Vec<Entry>) {
        self.fetching.remove(&low);
        self.fetched_bytes = entries.iter().map(stored_bytes).sum();
        self.fetched = entries;
    }

    /// Stores the requested snapshot.
    pub(crate) fn put_snapshot(&mut self, snapshot: Snapshot) {
        self.snapshot = Some(snapshot);
    }

    /// Drops the snapshot, so that it is not sent again.
    pub(crate) fn drop_snapshot(&mut self) {
        self.snapshot = None;
    }

    pub(crate) fn set_conf_state(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
    }

    fn in_fetched(&self, low: u64, high: u64) -> Option<impl Iterator<Item = &Entry>> {
        let first = self.fetched.first()?.index;
        let at = low.checked_sub(first).filter(|&at| (at as usize) < self.fetched.len())? as usize;
        Some(self.fetched[at..].iter().take_while(move |entry| entry.index < high))
    }
}

/// Takes at least one entry, and then as many as fit in `bytes_max`.
fn limit<'a>(entries: impl Iterator<Item = &'a Entry>, bytes_max: Option<u64>) -> Vec<Entry> {
    let bytes_max = bytes_max.unwrap_or(u64::MAX);
    let mut bytes = 0;
    let fits = |(at, entry): &(usize, &Entry)| {
        bytes += entry_bytes(entry);
        *at == 0 || bytes <= bytes_max
    };
    entries.enumerate().take_while(fits).map(|(_, entry)| entry.clone()).collect()
}

impl raft::Storage for LogCache {
    fn initial_state(&self) -> raft::Result<raft::RaftState> {
        Ok(raft::RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(&self, low: u64, high: u64, max: impl Into<Option<u64>>, context: GetEntriesContext) -> raft::Result<Vec<Entry>> {
        assert!(high <= self.last_index + 1, "entries to {high} over last {}", self.last_index);
        if low <= self.truncated.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        let max = max.into();
        if low >= self.cache_first() {
            let (from, to) = ((low - self.cache_first()) as usize, (high - self.cache_first()) as usize);
            return Ok(limit(self.entries.range(from..to), max));
        }
        if let Some(entries) = self.in_fetched(low, high) {
            return Ok(limit(entries, max));
        }
        assert!(
            context.can_async(),
            "entries [{low}, {high}) are not applied, yet not in memory (from {})",
            self.cache_first()
        );
        let bytes_max = max.unwrap_or(u64::MAX);
        self.wanted.borrow_mut().fetches.push(Fetch {
            low,
            high,
            bytes_max,
            context,
        });
        Err(Error::Store(StorageError::LogTemporarilyUnavailable))
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if index < self.truncated.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        let term = self.terms.term(index).filter(|_| index <= self.last_index);
        term.ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_index)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        if !self.receivers.contains(&to) {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let fresh = |s: &&Snapshot| s.get_metadata().index >= request_index.max(self.truncated.index);
        if let Some(snapshot) = self.snapshot.as_ref().filter(fresh) {
            return Ok(snapshot.clone());
        }
        self.wanted.borrow_mut().snapshot = Some(request_index);
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

#[cfg(test)]
mod tests;
