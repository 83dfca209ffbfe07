//! [`Scanner`]: reads the keys of a range at one timestamp, in order.

use base::{Ts, codec};
use bytes::Bytes;
use engine::kv::RegionSnapshot;
use engine::{Cf, Cursor};

use super::reader;
use super::values::LongValues;
use super::visibility::{Entry, Visibility};
use super::{Found, Isolation, ReadOptions};
use crate::error::{Error, Result};
use crate::key::Key;
use crate::lock::Lock;
use crate::write::Write;

/// The options of a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// Scans from the last key of the range to the first.
    pub reverse: bool,
    /// Leaves values empty, and does not read long ones.
    pub key_only: bool,
}

/// A scan steps over this many consecutive unneeded records before it seeks. A seek costs as much as a few dozen steps.
pub(super) const SEEK_BOUND: usize = if cfg!(test) { 1 } else { 16 };

/// After this many consecutive keys without a value, a scan asks the engine for the next key that may have one.
pub(super) const EMPTY_KEYS_MAX: usize = if cfg!(test) { 1 } else { 32 };

/// Merges the lock and write column families in key order.
pub struct Scanner<'a> {
    snapshot: &'a dyn RegionSnapshot,
    options: ReadOptions,
    scan: Scan,
    records: Box<dyn Cursor>,
    /// The current entry of `records`.
    record: Option<Record>,
    /// `None` if the isolation level ignores locks.
    locks: Option<Box<dyn Cursor>>,
    /// The current entry of `locks`.
    lock: Option<(Key, Bytes)>,
    values: LongValues,
    /// The consecutive keys without a value since the last skip.
    empty_keys: usize,
}

struct Record {
    key: Key,
    commit_ts: Ts,
    bytes: Bytes,
}

impl<'a> Scanner<'a> {
    /// Scans the encoded range `[start, end)`. An empty end means the end of the region.
    pub fn new(
        snapshot: &'a dyn RegionSnapshot,
        start: &[u8],
        end: &[u8],
        scan: Scan,
        options: ReadOptions,
    ) -> Result<Scanner<'a>> {
        let locks = if options.checks_locks() {
            Some(snapshot.cursor(Cf::Lock, start, end)?)
        } else {
            None
        };
        let mut scanner = Scanner {
            snapshot,
            options,
            scan,
            records: snapshot.cursor(Cf::Write, start, end)?,
            record: None,
            locks,
            lock: None,
            values: LongValues::new(scan.reverse),
            empty_keys: 0,
        };
        scanner.step_record()?;
        scanner.step_lock()?;
        Ok(scanner)
    }

    /// Returns the next key that has a lock or a record, with its visible value if there is one. Keys without a value are
    /// returned so that the caller can yield in a long run of deleted keys, but some of them may be skipped.
    ///
    /// If a lock blocks the key, `Error::Locked` replaces the value, and the scan can continue.
    #[allow(clippy::should_implement_trait)] // Errors end the scan but locked keys need not, so an iterator would mislead.
    pub fn next(&mut self) -> Result<Option<(Key, Result<Option<Found>>)>> {
        let Some(key) = self.next_key() else { return Ok(None) };
        let found = match self.read(&key) {
            Err(other) if !matches!(other, Error::Locked(_)) => return Err(other),
            found => found,
        };
        self.skip_key(&key)?;
        self.empty_keys = if matches!(found, Ok(None)) { self.empty_keys + 1 } else { 0 };
        if self.empty_keys > EMPTY_KEYS_MAX {
            self.empty_keys = 0;
            let at = self
                .record
                .take()
                .map(|record| (record.key.at(record.commit_ts), record.bytes));
            let next = skip_keys_without_put(&mut *self.records, at, self.scan, &self.options)?;
            self.set_record(next)?;
        }
        Ok(Some((key, found)))
    }

    /// Returns the next key that has a lock or a record.
    fn next_key(&self) -> Option<Key> {
        let record = self.record.as_ref().map(|record| &record.key);
        let lock = self.lock.as_ref().map(|(key, _)| key);
        match (record, lock) {
            (Some(record), Some(lock)) if self.scan.reverse => Some(record.max(lock)),
            (Some(record), Some(lock)) => Some(record.min(lock)),
            (one, None) | (None, one) => one,
        }
        .cloned()
    }

    /// Returns the visible value of `key`, which must be the next key.
    fn read(&mut self, key: &Key) -> Result<Option<Found>> {
        if let Some((_, bytes)) = self.lock.as_ref().filter(|(at, _)| at == key) {
            let lock = Lock::decode(bytes)?;
            match self.options.visibility(Entry::Lock(key, &lock))? {
                Visibility::Hidden => {}
                Visibility::Put => {
                    let mut found = reader::value_of_lock(self.snapshot, key, &lock)?;
                    if let Some(found) = found.as_mut().filter(|_| self.scan.key_only) {
                        found.value = Bytes::new();
                    }
                    return Ok(found);
                }
                Visibility::Delete => return Ok(None),
            }
        }
        let put = if self.scan.reverse {
            self.find_put_backward(key)?
        } else {
            self.find_put_forward(key)?
        };
        let Some((commit_ts, write)) = put else {
            return Ok(None);
        };
        let value = match write.short_value {
            _ if self.scan.key_only => Bytes::new(),
            Some(value) => value,
            None => self.values.get(self.snapshot, key.encoded(), write.start_ts)?,
        };
        Ok(Some(Found { value, commit_ts }))
    }

    /// Returns the visible put in a forward scan, which meets the newest record first.
    fn find_put_forward(&mut self, key: &Key) -> Result<Option<(Ts, Write)>> {
        let newest = self.options.seek_ts();
        let mut skipped = 0;
        while let Some(record) = self.record.as_ref().filter(|record| record.key == *key) {
            if record.commit_ts > newest {
                skipped += 1;
                if skipped > SEEK_BOUND {
                    let sought = self.records.seek(&key.at(newest))?;
                    self.set_record(sought)?;
                } else {
                    self.step_record()?;
                }
                continue;
            }
            let (commit_ts, write) = (record.commit_ts, Write::decode(&record.bytes)?);
            match self.options.visibility(Entry::record(key, commit_ts, &write))? {
                Visibility::Hidden => {}
                Visibility::Put => return Ok(Some((commit_ts, write))),
                Visibility::Delete => return Ok(None),
            }
            match write.last_version {
                Some(last) if last < commit_ts => {
                    let sought = self.records.seek(&key.at(last))?;
                    self.set_record(sought)?;
                }
                _ => self.step_record()?,
            }
        }
        Ok(None)
    }

    /// Returns the visible put in a reverse scan, which meets the oldest record first.
    fn find_put_backward(&mut self, key: &Key) -> Result<Option<(Ts, Write)>> {
        let mut newest = None;
        if self.options.isolation != Isolation::ReadCommittedCheckTs {
            for _ in 0..SEEK_BOUND {
                let ts = self.options.seek_ts();
                let Some(record) = self.record.as_ref().filter(|at| at.key == *key && at.commit_ts <= ts) else {
                    return Ok(newest);
                };
                let (commit_ts, write) = (record.commit_ts, Write::decode(&record.bytes)?);
                match self.options.visibility(Entry::record(key, commit_ts, &write))? {
                    Visibility::Hidden => {}
                    Visibility::Put => newest = Some((commit_ts, write)),
                    Visibility::Delete => newest = None,
                }
                self.step_record()?;
            }
        }
        reader::visible_put(self.snapshot, key, &self.options)
    }

    /// Moves both cursors past `key`, which must be the next key.
    fn skip_key(&mut self, key: &Key) -> Result<()> {
        if self.lock.as_ref().is_some_and(|(at, _)| at == key) {
            self.step_lock()?;
        }
        for _ in 0..SEEK_BOUND {
            if self.record.as_ref().is_none_or(|record| record.key != *key) {
                return Ok(());
            }
            self.step_record()?;
        }
        let sought = if self.scan.reverse {
            self.records.seek_for_prev(key.encoded())?
        } else {
            self.records.seek(&key.versions_end())?
        };
        self.set_record(sought)
    }

    fn step_record(&mut self) -> Result<()> {
        let next = step(&mut *self.records, self.scan.reverse)?;
        self.set_record(next)
    }

    fn set_record(&mut self, pair: Option<(Bytes, Bytes)>) -> Result<()> {
        self.record = match pair {
            Some((versioned, bytes)) => {
                let (key, commit_ts) = Key::split(&versioned)?;
                Some(Record { key, commit_ts, bytes })
            }
            None => None,
        };
        Ok(())
    }

    fn step_lock(&mut self) -> Result<()> {
        if let Some(locks) = &mut self.locks {
            let next = step(&mut **locks, self.scan.reverse)?;
            self.lock = next.map(|(key, bytes)| (Key::from_encoded(key), bytes));
        }
        Ok(())
    }
}

/// Moves `records` past keys that have no put record, and returns the record at which it is then. `at` is its current record,
/// which must be the first of its key in the direction of the scan.
pub(super) fn skip_keys_without_put(
    records: &mut dyn Cursor,
    at: Option<(Bytes, Bytes)>,
    scan: Scan,
    options: &ReadOptions,
) -> Result<Option<(Bytes, Bytes)>> {
    // A newer delete is a conflict at this isolation level.
    let Some((versioned, _)) = at.as_ref().filter(|_| options.isolation != Isolation::ReadCommittedCheckTs) else {
        return Ok(at);
    };
    let Some(found) = records.find_put(versioned, !scan.reverse)? else {
        return Ok(None);
    };
    // The scan must see all records of the key that was found, because a delete can hide its put.
    let target = match codec::encoded_prefix_len(&found).map(|len| found.slice(..len)) {
        Some(key) if versioned.starts_with(&key) => return Ok(at),
        Some(key) if scan.reverse => Key::from_encoded(key).versions_end(),
        Some(key) => key,
        None => found,
    };
    Ok(if scan.reverse {
        records.seek_for_prev(&target)?
    } else {
        records.seek(&target)?
    })
}

fn step(cursor: &mut dyn Cursor, reverse: bool) -> engine::Result<Option<(Bytes, Bytes)>> {
    if reverse { cursor.prev() } else { cursor.next() }
}
