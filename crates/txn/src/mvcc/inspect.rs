//! Lists the locks in a range, and the stored history of a key.

use std::collections::BTreeMap;
use std::collections::btree_map;
use std::iter::Peekable;
use std::ops::Bound;

use base::Ts;
use bytes::Bytes;
use engine::kv::RegionSnapshot;
use engine::{Cf, Cursor};

use super::reader::Versions;
use crate::error::Result;
use crate::key::Key;
use crate::lock::{Lock, Locked};
use crate::write::Write;

/// Iterates over the stored and in-memory locks of a range in key order. A shared lock appears once per holder.
pub struct Locks<'a> {
    cursor: Box<dyn Cursor>,
    stored: Option<(Key, Bytes)>,
    memory: Peekable<btree_map::Range<'a, Key, Lock>>,
    end: Bytes,
    /// The remaining holders of the current key, the next one last.
    co_holders: Vec<Locked>,
}

impl<'a> Locks<'a> {
    /// Opens the encoded range `[start, end)`. An empty end means the end of the region. `memory` holds the region's in-memory
    /// pessimistic locks.
    pub fn open(snapshot: &dyn RegionSnapshot, memory: &'a BTreeMap<Key, Lock>, start: &[u8], end: &[u8]) -> Result<Locks<'a>> {
        let from = Key::from_encoded(Bytes::copy_from_slice(start));
        let mut locks = Locks {
            cursor: snapshot.cursor(Cf::Lock, start, end)?,
            stored: None,
            co_holders: Vec::new(),
            memory: memory.range((Bound::Included(from), Bound::Unbounded)).peekable(),
            end: Bytes::copy_from_slice(if end.is_empty() { &snapshot.region().end_key } else { end }),
        };
        locks.step()?;
        Ok(locks)
    }

    fn step(&mut self) -> Result<()> {
        self.stored = self.cursor.next()?.map(|(key, lock)| (Key::from_encoded(key), lock));
        Ok(())
    }

    #[allow(clippy::should_implement_trait)] // It returns errors that the caller must handle.
    pub fn next(&mut self) -> Result<Option<Locked>> {
        if let Some(holder) = self.co_holders.pop() {
            return Ok(Some(holder));
        }
        let end = &self.end;
        let inside = |(key, _): &(&Key, &Lock)| end.is_empty() || *key.encoded() < *end;
        let memory = self.memory.peek().filter(|entry| inside(entry)).map(|(key, _)| *key);
        match (&self.stored, memory) {
            (Some((stored, _)), Some(memory)) if memory <= stored => Ok(self.next_in_memory()),
            (None, Some(_)) => Ok(self.next_in_memory()),
            (Some((key, bytes)), _) => {
                let (key, mut lock) = (key.clone(), Lock::decode(bytes)?);
                let co_holders = lock.co_holders.drain(..).rev();
                self.co_holders.extend(co_holders.map(|lock| Locked::new(key.clone(), lock)));
                self.step()?;
                Ok(Some(Locked::new(key, lock)))
            }
            (None, None) => Ok(None),
        }
    }

    /// Returns true if the last key has more holders. A page must not end here, because clients continue after its last key.
    pub fn is_within_key(&self) -> bool {
        !self.co_holders.is_empty()
    }

    fn next_in_memory(&mut self) -> Option<Locked> {
        self.memory.next().map(|(key, lock)| Locked::new(key.clone(), lock.clone()))
    }
}

/// The number of records between two checks of the deadline.
const DEADLINE_CHECK_INTERVAL: u32 = 1024;
/// The approximate overhead of a record or value, in bytes.
const RECORD_BYTES: usize = 32;

/// All stored data of one key, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    pub lock: Option<Lock>,
    /// Records by their commit timestamps.
    pub writes: Vec<(Ts, Write)>,
    /// The values in the default column family, by the `start_ts` of their transactions.
    pub values: Vec<(Ts, Bytes)>,
}

/// Returns all stored data of `key`, or `None` if it exceeds about `bytes_max`.
pub fn history(snapshot: &dyn RegionSnapshot, key: &Key, bytes_max: usize) -> Result<Option<History>> {
    let lock = snapshot.get(Cf::Lock, key.encoded())?;
    let mut history = History {
        lock: lock.map(|bytes| Lock::decode(&bytes)).transpose()?,
        ..History::default()
    };
    let mut remaining = bytes_max;
    let mut reserve = |bytes: usize| {
        let left = remaining.checked_sub(bytes);
        remaining = left.unwrap_or(0);
        left.is_some()
    };
    let mut versions = Versions::open(snapshot, key, Ts::MAX)?;
    while let Some(record) = versions.next()? {
        if !reserve(RECORD_BYTES + record.1.short_value.as_ref().map_or(0, Bytes::len)) {
            return Ok(None);
        }
        history.writes.push(record);
    }
    let mut values = snapshot.cursor(Cf::Default, key.encoded(), &key.versions_end())?;
    while let Some((versioned, value)) = values.next()? {
        if !reserve(RECORD_BYTES + value.len()) {
            return Ok(None);
        }
        history.values.push((Key::split(&versioned)?.1, value));
    }
    Ok(Some(history))
}

/// Returns the first key in the region that has a lock of the transaction `start_ts`, or else the first that has its record. It
/// may scan the whole region, but stops once `is_past_deadline` returns true. `memory` is as in [`Locks::open`].
pub fn find_transaction(
    snapshot: &dyn RegionSnapshot,
    memory: &BTreeMap<Key, Lock>,
    start_ts: Ts,
    is_past_deadline: impl Fn() -> bool,
) -> Result<Option<Key>> {
    let mut scanned = 0_u32;
    let mut should_continue = || {
        scanned = scanned.wrapping_add(1);
        !scanned.is_multiple_of(DEADLINE_CHECK_INTERVAL) || !is_past_deadline()
    };
    let mut locks = Locks::open(snapshot, memory, b"", b"")?;
    while should_continue()
        && let Some(locked) = locks.next()?
    {
        if locked.lock.start_ts == start_ts {
            return Ok(Some(locked.key));
        }
    }
    let mut records = snapshot.cursor(Cf::Write, b"", b"")?;
    while should_continue()
        && let Some((versioned, bytes)) = records.next()?
    {
        let (key, commit_ts) = Key::split(&versioned)?;
        let write = Write::decode(&bytes)?;
        if write.start_ts == start_ts || (commit_ts == start_ts && write.overlapped_rollback) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}
