//! [`Reader`]: the lookups that actions make for a key: its lock, its records, and the outcome of a transaction.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use base::Ts;
use bytes::Bytes;
use engine::kv::RegionSnapshot;
use engine::{Cf, Cursor};

use super::changes::{split, walk};
use super::peek::header;
use super::scan::SEEK_BOUND;
use super::visibility::{Entry, Visibility};
use super::{Found, ReadOptions, ReadStats};
use crate::error::{Error, Result};
use crate::key::Key;
use crate::lock::{Lock, LockKind};
use crate::write::{Write, WriteKind};

/// The records of one key, newest first.
pub struct Versions<'a> {
    cursor: Box<dyn Cursor>,
    stats: Option<&'a Cell<ReadStats>>,
}

impl<'a> Versions<'a> {
    /// Starts at the newest record at or before `ts`.
    pub fn open(snapshot: &dyn RegionSnapshot, key: &Key, ts: Ts) -> Result<Versions<'a>> {
        Versions::within(snapshot, key, Ts(0)..=ts)
    }

    fn within(snapshot: &dyn RegionSnapshot, key: &Key, times: RangeInclusive<Ts>) -> Result<Versions<'a>> {
        let cursor = key.with_versions(times, |start, end| snapshot.cursor(Cf::Write, start, end))?;
        Ok(Versions { cursor, stats: None })
    }

    /// Counts the records in `stats` as they are read.
    pub(super) fn counted(mut self, stats: &'a Cell<ReadStats>) -> Versions<'a> {
        self.stats = Some(stats);
        self
    }

    /// Returns the next older record and its timestamp: `commit_ts` for a commit, and `start_ts` for a rollback.
    pub fn next(&mut self) -> Result<Option<(Ts, Write)>> {
        let pair = self.cursor.next()?;
        self.decode(pair)
    }

    /// Returns the newest put or delete among the remaining records of `key`.
    pub fn version(&mut self, key: &Key) -> Result<Option<(Ts, Write)>> {
        let mut next = self.next()?;
        while let Some((ts, write)) = next {
            if write.is_version() {
                return Ok(Some((ts, write)));
            }
            next = match write.last_version {
                Some(last) if last < ts => {
                    let pair = self.cursor.seek(&key.at(last))?;
                    self.decode(pair)?
                }
                _ => self.next()?,
            };
        }
        Ok(None)
    }

    /// Returns the first of the remaining records of `key` that is not hidden under `options`, and what it means.
    pub(super) fn visible(&mut self, key: &Key, options: &ReadOptions) -> Result<Option<(Visibility, Ts, Write)>> {
        while let Some((commit_ts, write)) = self.version(key)? {
            match options.visibility(Entry::record(key, commit_ts, &write))? {
                Visibility::Hidden => {}
                visibility => return Ok(Some((visibility, commit_ts, write))),
            }
        }
        Ok(None)
    }

    fn decode(&self, pair: Option<(Bytes, Bytes)>) -> Result<Option<(Ts, Write)>> {
        let Some((versioned, record)) = pair else { return Ok(None) };
        if let Some(stats) = self.stats {
            count(stats, ReadStats::RECORD);
        }
        let ts = Key::ts_of(&versioned)?;
        Ok(Some((ts, Write::decode(&record)?)))
    }
}

fn count(stats: &Cell<ReadStats>, read: ReadStats) {
    let mut total = stats.get();
    total += read;
    stats.set(total);
}

/// Returns the value of a put record, even an expired one, or `None` for any other record.
pub fn value_of_write(snapshot: &dyn RegionSnapshot, key: &Key, commit_ts: Ts, write: Write) -> Result<Option<Found>> {
    if write.kind != WriteKind::Put {
        return Ok(None);
    }
    let value = match write.short_value {
        Some(value) => value,
        None => long_value(snapshot, key, write.start_ts)?,
    };
    Ok(Some(Found {
        value,
        commit_ts,
        expires_at: write.expires_at,
    }))
}

/// Returns the value of a put lock, or `None` for any other lock. It has no expiry yet if that depends on the commit.
pub fn value_of_lock(snapshot: &dyn RegionSnapshot, key: &Key, lock: &Lock) -> Result<Option<Found>> {
    if lock.kind != LockKind::Put {
        return Ok(None);
    }
    let value = match &lock.short_value {
        Some(value) => value.clone(),
        None => long_value(snapshot, key, lock.start_ts)?,
    };
    Ok(Some(Found {
        value,
        commit_ts: Ts::default(),
        expires_at: lock.value_ttl.fixed().unwrap_or_default(),
    }))
}

fn long_value(snapshot: &dyn RegionSnapshot, key: &Key, start_ts: Ts) -> Result<Bytes> {
    let value = snapshot.get(Cf::Default, &key.at(start_ts))?;
    value.ok_or(Error::Corrupt { what: "value" })
}

/// The outcome of a transaction according to a key's records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnCommitRecord {
    Committed {
        commit_ts: Ts,
    },
    RolledBack,
    /// The key has no record of the transaction.
    NotFound {
        /// Another transaction's record whose `commit_ts` equals this transaction's `start_ts`.
        overlapped: Option<Write>,
        /// The newest record below `start_ts`.
        older: Option<(Ts, Write)>,
    },
}

impl TxnCommitRecord {
    /// Interprets the transaction's record at `ts`, above its start. An atomic batch that has failed has a rollback record there.
    fn of(kind: WriteKind, ts: Ts) -> TxnCommitRecord {
        match kind {
            WriteKind::Rollback => TxnCommitRecord::RolledBack,
            WriteKind::Put | WriteKind::Delete | WriteKind::Lock => TxnCommitRecord::Committed { commit_ts: ts },
        }
    }
}

/// Reads from one snapshot and from the in-memory pessimistic locks.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    pub snapshot: &'a dyn RegionSnapshot,
    pub memory: &'a BTreeMap<Key, Lock>,
    pub stats: &'a Cell<ReadStats>,
}

impl<'a> Reader<'a> {
    /// Returns the records of `key` at or before `ts`.
    pub fn versions(&self, key: &Key, ts: Ts) -> Result<Versions<'a>> {
        Ok(Versions::open(self.snapshot, key, ts)?.counted(self.stats))
    }

    /// Returns the records of `key` at or after `ts`. For a recent `ts`, the engine skips almost all SSTs without reading them.
    pub fn versions_since(&self, key: &Key, ts: Ts) -> Result<Versions<'a>> {
        Ok(Versions::within(self.snapshot, key, ts..=Ts::MAX)?.counted(self.stats))
    }

    /// Returns the lock on `key`. A lock is either in memory or in the lock column family, never in both.
    pub fn lock(&self, key: &Key) -> Result<Option<Lock>> {
        if let Some(lock) = self.memory.get(key) {
            return Ok(Some(lock.clone()));
        }
        let bytes = self.snapshot.get(Cf::Lock, key.encoded())?;
        bytes.map(|bytes| Lock::decode(&bytes)).transpose()
    }

    /// Returns the newest record of any kind at or before `ts`.
    pub fn record(&self, key: &Key, ts: Ts) -> Result<Option<(Ts, Write)>> {
        self.versions(key, ts)?.next()
    }

    /// Returns the newest put or delete at or before `ts`.
    pub fn version(&self, key: &Key, ts: Ts) -> Result<Option<(Ts, Write)>> {
        self.versions(key, ts)?.version(key)
    }

    /// Returns the `last_version` for a new record without data at `ts`. It is set only if many such records precede it, so that
    /// readers can skip them with one seek.
    pub fn last_version(&self, key: &Key, ts: Ts) -> Result<Option<Ts>> {
        let mut versions = self.versions(key, ts)?;
        for _ in 0..SEEK_BOUND {
            match versions.next()? {
                Some((_, write)) if !write.is_version() && write.last_version.is_none() => {}
                _ => return Ok(None),
            }
        }
        Ok(Some(versions.version(key)?.map_or(Ts(0), |(ts, _)| ts)))
    }

    /// Returns the value of a record from this snapshot.
    pub fn value(&self, key: &Key, commit_ts: Ts, write: Write) -> Result<Option<Bytes>> {
        let value = value_of_write(self.snapshot, key, commit_ts, write)?.map(|found| found.value);
        Ok(value.inspect(|value| count(self.stats, ReadStats::of_value(key, value))))
    }

    /// Returns true if the transaction was rolled back on `key`.
    pub fn is_rolled_back(&self, key: &Key, start_ts: Ts) -> Result<bool> {
        let record = self.snapshot.get(Cf::Write, &key.at(start_ts))?;
        Ok(record
            .map(|bytes| Write::decode(&bytes))
            .transpose()?
            .is_some_and(|write| write.rolls_back()))
    }

    /// Returns the transaction's commit timestamp on `key`, if it is above `ts`.
    pub fn commit_after(&self, key: &Key, start_ts: Ts, ts: Ts) -> Result<Option<Ts>> {
        let mut versions = self.versions(key, Ts::MAX)?;
        while let Some((commit_ts, write)) = versions.next()?
            && commit_ts > ts
        {
            if write.start_ts == start_ts && !write.is_rollback() {
                return Ok(Some(commit_ts));
            }
        }
        Ok(None)
    }

    pub fn txn_commit_record(&self, key: &Key, start_ts: Ts) -> Result<TxnCommitRecord> {
        self.bounded_commit_record(key, start_ts, Ts(0))
    }

    /// Like [`Reader::txn_commit_record`], given the transaction's [`conflicts_after`](crate::command::Prewrite::conflicts_after).
    ///
    /// A recent transaction is among the newest records. An old one is close to its `start_ts`, so the search then continues from
    /// that end, and its cost does not grow with the versions that the key has got since.
    pub fn bounded_commit_record(&self, key: &Key, start_ts: Ts, conflicts_after: Ts) -> Result<TxnCommitRecord> {
        let mut versions = self.versions(key, Ts::MAX)?;
        let (mut overlapped, mut newer) = (None, 0);
        while let Some((ts, write)) = versions.next()? {
            if ts < start_ts {
                let older = Some((ts, write));
                return Ok(TxnCommitRecord::NotFound { overlapped, older });
            }
            if ts == start_ts && write.rolls_back() {
                return Ok(TxnCommitRecord::RolledBack);
            }
            if ts == start_ts {
                overlapped = Some(write);
            } else if write.start_ts == start_ts {
                return Ok(TxnCommitRecord::of(write.kind, ts));
            } else if newer < SEEK_BOUND {
                newer += 1;
            } else if let Some(found) = self.search_upwards(key, start_ts, conflicts_after)? {
                return Ok(found);
            } else {
                versions = self.versions(key, start_ts)?;
            }
        }
        let older = None;
        Ok(TxnCommitRecord::NotFound { overlapped, older })
    }

    /// Searches from `start_ts` up to the transaction's record, or to one that rules it out.
    fn search_upwards(&self, key: &Key, start_ts: Ts, conflicts_after: Ts) -> Result<Option<TxnCommitRecord>> {
        if self.is_rolled_back(key, start_ts)? {
            return Ok(Some(TxnCommitRecord::RolledBack));
        }
        let (mut cursor, mut found) = (self.versions_since(key, Ts(start_ts.0 + 1))?.cursor, None);
        walk(&mut *cursor, false, |versioned, record| {
            count(self.stats, ReadStats::RECORD);
            let ((_, ts), (kind, writer, _)) = (split(versioned)?, header(record)?);
            found = (writer == start_ts).then(|| TxnCommitRecord::of(kind, ts));
            // Only a rollback record at its own `start_ts` can be written while another transaction holds the key.
            let is_conflict = conflicts_after.is_some() && ts > conflicts_after && writer < ts;
            Ok(found.is_none() && !is_conflict)
        })?;
        Ok(found)
    }
}
