//! Storage in memory, for tests. It keeps every version, and counts what scans pass as a cluster would.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, WallTime};
use bytes::Bytes;
use client::{Isolation, KeyRange};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{Pair, RecordMap, Storage, Transaction, stalls};
use crate::clock::{Clock, Reading};
use crate::error::{Abort, Error};
use crate::layout::{Direction, Span};

/// A cluster in memory. Clones share the data.
#[derive(Clone, Default)]
pub(crate) struct Memory(Arc<(Mutex<State>, Condvar, Clock)>);

#[derive(Default)]
pub(crate) struct State {
    clock: u64,
    /// The versions of each record with their commit timestamps, oldest first.
    pub records: BTreeMap<Bytes, Vec<(u64, Option<Bytes>)>>,
    pub raw: BTreeMap<Bytes, Bytes>,
    /// Deletions of raw records fail after this many.
    pub raw_removals_left: Option<usize>,
    /// This raw record is written just before the next deletion of raw records.
    pub late_raw_write: Option<Pair>,
    /// The next commit with writes succeeds, but is not applied.
    pub loses_commit: bool,
    locked: BTreeSet<Bytes>,
    /// The number of records and tombstones that reads have passed.
    pub records_visited: u64,
    pub records_written: u64,
    /// The number of requests that have read records by key.
    pub gets: u64,
    /// The next commit with writes returns this error. It is applied first if the error is [`Error::Undetermined`].
    pub commit_error: Option<Error>,
    /// A read times out if it passes more records and tombstones than this, or returns more bytes.
    pub read_records_max: Option<u64>,
    pub read_bytes_max: Option<usize>,
    /// Rejects the commits that put a record, unless they are allowed on an almost full disk.
    pub is_almost_full: bool,
    pub is_restoring: bool,
    /// A transaction that reads this record waits for so long.
    pub outage: Option<(Bytes, Duration)>,
    /// The next serializable transaction that reads this record waits for [`Memory::resume`].
    pub pause_serializable: Option<Bytes>,
    pub is_paused: bool,
    pub serializable_begins: u64,
    /// How far the cluster's clock is behind this machine's.
    pub behind_ms: u64,
}

struct MemoryTransaction {
    memory: Memory,
    start_ts: u64,
    locks: BTreeSet<Bytes>,
    /// `None` unless it is serializable.
    validated: Option<Vec<Span>>,
    allow_almost_full: bool,
}

impl Memory {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.0.lock()
    }

    #[cfg(test)]
    pub fn resume(&self) {
        self.state().is_paused = false;
        self.0.1.notify_all();
    }
}

impl State {
    fn get(&mut self, keys: Vec<Bytes>, ts: u64) -> Vec<Pair> {
        self.gets += 1;
        self.records_visited += keys.len() as u64;
        let found = |key: Bytes| visible(self.records.get(&key)?, ts).map(|value| (key, value));
        keys.into_iter().filter_map(found).collect()
    }

    fn check_open(&self) -> Result<(), Error> {
        let closed = || Error::Closed("a restore is running".into());
        (!self.is_restoring).then_some(()).ok_or_else(closed)
    }

    fn check_read(&self, visited: u64, pairs: &[Pair]) -> Result<(), Abort> {
        let bytes: usize = pairs.iter().map(|(_, value)| value.len()).sum();
        if self.read_records_max.is_some_and(|max| visited > max) || self.read_bytes_max.is_some_and(|max| bytes > max) {
            return Err(Error::Unavailable("timed out".into()).into());
        }
        Ok(())
    }
}

fn visible(versions: &[(u64, Option<Bytes>)], ts: u64) -> Option<Bytes> {
    versions.iter().rfind(|(commit_ts, _)| *commit_ts <= ts)?.1.clone()
}

impl Storage for Memory {
    fn begin(&self, locks: &BTreeSet<Bytes>, isolation: Isolation, _first_keys: &[Bytes]) -> Result<Box<dyn Transaction>, Abort> {
        if !self.clock().is_set() {
            self.set_clock()?;
        }
        let mut state = self.state();
        state.check_open()?;
        self.0.1.wait_while(&mut state, |state| !state.locked.is_disjoint(locks));
        state.locked.extend(locks.iter().cloned());
        state.serializable_begins += u64::from(isolation == Isolation::Serializable);
        state.clock += 1;
        Ok(Box::new(MemoryTransaction {
            memory: self.clone(),
            start_ts: state.clock,
            locks: locks.clone(),
            validated: (isolation == Isolation::Serializable).then(Vec::new),
            allow_almost_full: false,
        }))
    }

    fn clock(&self) -> &Clock {
        &self.0.2
    }

    fn set_clock(&self) -> Result<(), Abort> {
        let (behind_ms, asked) = (self.state().behind_ms, MonoTime::now());
        let local = WallTime::now();
        self.clock().set(Reading {
            time: WallTime(local.0 - behind_ms),
            asked,
            answered: MonoTime::now(),
            local,
        });
        Ok(())
    }

    fn latest(&self, keys: Vec<Bytes>) -> Result<Vec<Pair>, Abort> {
        let mut state = self.state();
        state.check_open()?;
        Ok(state.get(keys, u64::MAX))
    }

    fn raw_scan(&self, range: KeyRange, limit: usize) -> Result<(Vec<Pair>, bool), Abort> {
        let state = self.state();
        let records = state.raw.iter().filter(|(key, _)| range.contains(key));
        let pairs: Vec<Pair> = records.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect();
        let is_complete = pairs.len() < limit;
        Ok((pairs, is_complete))
    }

    fn raw_remove(&self, records: Vec<Pair>) -> Result<(), Abort> {
        let mut state = self.state();
        let late = state.late_raw_write.take();
        state.raw.extend(late);
        for (key, value) in records {
            if let Some(left) = &mut state.raw_removals_left {
                *left = left.checked_sub(1).ok_or(Error::Unavailable("timed out".into()))?;
            }
            if state.raw.get(&key) == Some(&value) {
                state.raw.remove(&key);
            }
        }
        Ok(())
    }
}

impl MemoryTransaction {
    fn read_page(&self, span: &Span, direction: Direction, limit: usize, keys_only: bool) -> Result<(Vec<Pair>, bool), Abort> {
        let mut state = self.memory.state();
        let mut records = state.records.range(span.start.clone()..span.end.clone());
        let (mut pairs, mut visited) = (Vec::new(), 0);
        while pairs.len() < limit
            && let Some((key, versions)) = match direction {
                Direction::Forward => records.next(),
                Direction::Backward => records.next_back(),
            }
        {
            visited += 1;
            let value = visible(versions, self.start_ts);
            pairs.extend(value.map(|value| (key.clone(), if keys_only { Bytes::new() } else { value })));
        }
        state.records_visited += visited;
        state.check_read(visited, &pairs)?;
        let is_complete = pairs.len() < limit;
        Ok((pairs, is_complete))
    }
}

impl Transaction for MemoryTransaction {
    fn id(&self) -> u64 {
        self.start_ts
    }

    fn is_serializable(&self) -> bool {
        self.validated.is_some()
    }

    fn get(&mut self, keys: Vec<Bytes>) -> Result<Vec<Pair>, Abort> {
        let mut state = self.memory.state();
        if let Some((_, time)) = state.outage.take_if(|(key, _)| keys.contains(key)) {
            stalls::measure(|| self.memory.0.1.wait_while_for(&mut state, |_| true, time));
        }
        if self.is_serializable() && state.pause_serializable.take_if(|key| keys.contains(key)).is_some() {
            state.is_paused = true;
            stalls::measure(|| self.memory.0.1.wait_while(&mut state, |state| state.is_paused));
        }
        let pairs = state.get(keys, self.start_ts);
        state.check_read(0, &pairs).map(|()| pairs)
    }

    fn scan(&mut self, span: &Span, direction: Direction, limit: usize) -> Result<(Vec<Pair>, bool), Abort> {
        self.read_page(span, direction, limit, false)
    }

    fn scan_each(&mut self, spans: &[(Span, usize)]) -> Result<Vec<(Vec<Pair>, bool)>, Abort> {
        spans
            .iter()
            .map(|(span, limit)| self.scan(span, Direction::Forward, *limit))
            .collect()
    }

    fn scan_keys(&mut self, span: &Span, limit: usize) -> Result<(Vec<Pair>, bool), Abort> {
        self.read_page(span, Direction::Forward, limit, true)
    }

    fn validate(&mut self, spans: Vec<Span>) -> Result<(), Abort> {
        self.validated
            .as_mut()
            .expect("the transaction is serializable")
            .extend(spans);
        Ok(())
    }

    fn allow_almost_full(&mut self) {
        self.allow_almost_full = true;
    }

    fn commit(self: Box<Self>, reads: RecordMap, writes: RecordMap) -> Result<(), Abort> {
        if writes.is_empty() {
            return Ok(());
        }
        let mut state = self.memory.state();
        for key in reads.keys().chain(writes.keys()).filter(|key| !self.locks.contains(*key)) {
            let last = state.records.get(key).and_then(|versions| versions.last());
            if state.locked.contains(key) || last.is_some_and(|(commit_ts, _)| *commit_ts > self.start_ts) {
                return Err(Abort::Conflict(Some(key.clone())));
            }
        }
        for span in self.validated.iter().flatten() {
            let mut records = state.records.range(span.start.clone()..span.end.clone());
            let changed = records.find(|(_, versions)| versions.last().is_some_and(|(commit_ts, _)| *commit_ts > self.start_ts));
            if let Some((key, _)) = changed {
                return Err(Abort::Conflict(Some(key.clone())));
            }
        }
        if state.is_almost_full && !self.allow_almost_full && writes.values().any(Option::is_some) {
            return Err(Error::Unavailable("the disk is full".into()).into());
        }
        let error = state.commit_error.take();
        if matches!(error, None | Some(Error::Undetermined)) && !std::mem::take(&mut state.loses_commit) {
            state.clock += 1;
            state.records_written += writes.len() as u64;
            let commit_ts = state.clock;
            for (key, value) in writes {
                state.records.entry(key).or_default().push((commit_ts, value));
            }
        }
        error.map_or(Ok(()), |error| Err(error.into()))
    }
}

impl Drop for MemoryTransaction {
    fn drop(&mut self) {
        self.memory.state().locked.retain(|key| !self.locks.contains(key));
        self.memory.0.1.notify_all();
    }
}
