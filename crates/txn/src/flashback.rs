//! Flashback: returns a range to its state at an earlier timestamp, by writing the old values as new versions.
//!
//! # Rule
//!
//! A coordinator, which is TiDB or `ferrite ctl`, takes a `start_ts` and then goes through two phases.
//!
//! 1. **Prepare** closes each region of the range. A closed region rejects new locks, range deletions and reads above `start_ts`,
//!    and its resolved timestamp stays at or below `start_ts`. Its locks are then resolved through their primary keys.
//! 2. When all regions are prepared, the coordinator takes a `commit_ts` and stores it. **Revert** writes a version at
//!    `commit_ts` for each key of a region whose value differs from the one at `to_ts`, and then reopens the region.
//!
//! A value returns with its expiry, so a key that has expired since `to_ts` stays absent.
//!
//! A [lease](base::lease) is no data of the past. Its old record would return the lock to an earlier holder, so it counts as absent.
//! A current lease stays, unless the key had other data at `to_ts`.
//!
//! Either step can be repeated after a failure, because it continues from what the region shows.
//!
//! # Why it is safe
//!
//! A flashback behaves like one transaction whose lock is the closed state.
//!
//! - Every other transaction that has touched the range ends before `commit_ts` is taken. It is committed or rolled back as a
//!   whole, including its keys outside the range, so no snapshot shows half of it. TiKV rolls back every lock instead.
//! - A read at or above `commit_ts` fails until its region is completely reverted. An earlier read does not see the new versions.
//! - No resolved timestamp reaches `commit_ts` before the region has all its writes, so stale reads and feeds miss none.
//! - A transaction that started earlier and writes a reverted key afterwards gets a write conflict.
//!
//! # Example
//!
//! ```text
//! key   versions before      after a flashback to 20 that commits at 50
//! a     10 -> 1              unchanged
//! b     30 -> 3, 10 -> 2     50 -> 2, 30 -> 3, 10 -> 2
//! c     40 -> 4              50 -> deleted, 40 -> 4
//! ```

use base::Ts;
use base::expiry::Expiry;
use base::lease::is_lease;
use bytes::Bytes;
use engine::kv::{self, Modify, RegionSnapshot, view};
use engine::{Cf, Cursor};
use proto::metapb::Region;

use crate::SHORT_VALUE_MAX;
use crate::command::Command;
use crate::error::{Error, Result};
use crate::injected_bugs::{self, Bug};
use crate::key::Key;
use crate::mvcc::value_of_write;
use crate::write::{Write, WriteKind};

/// The number of keys that one batch examines at most.
const KEYS_MAX: usize = 16_384;
/// After stepping over this many records of a key, a seek is cheaper.
const STEPS_MAX: usize = 8;

/// The timestamps of a flashback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flashback {
    /// The snapshot to return to.
    pub to_ts: Ts,
    pub start_ts: Ts,
    pub commit_ts: Ts,
}

/// A part of a region's revert.
#[derive(Debug, Default)]
pub struct Batch {
    /// The changes to replicate as one entry. They may be empty.
    pub changes: Vec<Modify>,
    /// The encoded key at which the next batch starts, or `None` at the end of the region.
    pub next: Option<Bytes>,
}

/// Fails if `region` is closed and `command` would start new work. Commands that end a transaction are always allowed.
pub fn check_command(region: &Region, command: &Command) -> Result<()> {
    if command.starts_work() {
        view::check_open(region).map_err(rejected)
    } else {
        Ok(())
    }
}

/// Fails if `region` is closed and the flashback may commit at or below `ts`. TiDB reads its schema just below `start_ts` then.
pub fn check_read(region: &Region, ts: Ts) -> Result<()> {
    if ts <= resolved_ts_max(region) || injected_bugs::on(Bug::ReadDuringFlashback) {
        Ok(())
    } else {
        view::check_open(region).map_err(rejected)
    }
}

/// Returns the limit that a flashback sets for the resolved timestamp of `region`.
pub fn resolved_ts_max(region: &Region) -> Ts {
    if region.is_in_flashback {
        Ts(region.flashback_start_ts)
    } else {
        Ts::MAX
    }
}

impl Flashback {
    /// Computes the next batch from the encoded key `start` on. The region must be closed and have no locks, and GC must not have
    /// passed `to_ts`. Keys that an earlier attempt has reverted are skipped. Only a batch of one key can exceed `bytes_max`.
    ///
    /// Without `spares_leases`, they are reverted like other keys.
    pub fn revert(&self, snapshot: &dyn RegionSnapshot, start: &[u8], bytes_max: u64, spares_leases: bool) -> Result<Batch> {
        let mut records = Records::open(snapshot, start)?;
        let (mut batch, mut bytes) = (Batch::default(), 0);
        for _ in 0..KEYS_MAX {
            let Some(key) = records.key() else { break };
            let changes = self.revert_key(snapshot, &mut records, &key, spares_leases)?;
            bytes += view::changes_bytes(&changes);
            if bytes > bytes_max && !batch.changes.is_empty() {
                batch.next = Some(key.encoded().clone());
                return Ok(batch);
            }
            batch.changes.extend(changes);
            records.skip(&key, None)?;
        }
        batch.next = records.key().map(|key| key.encoded().clone());
        Ok(batch)
    }

    fn revert_key(
        &self,
        snapshot: &dyn RegionSnapshot,
        records: &mut Records,
        key: &Key,
        spares_leases: bool,
    ) -> Result<Vec<Modify>> {
        let current = records.version(key, self.commit_ts)?;
        let is_changed = |(ts, write): &(Ts, Write)| *ts > self.to_ts && write.start_ts != self.start_ts;
        let Some(current) = current.filter(is_changed) else {
            return Ok(Vec::new());
        };
        let value_of = |(ts, write)| -> Result<Option<(Bytes, Expiry)>> {
            Ok(value_of_write(snapshot, key, ts, write)?.map(|found| (found.value, found.expires_at)))
        };
        let old = records.version(key, self.to_ts)?.map(value_of).transpose()?.flatten();
        let is_spared = |(value, expires_at): &(Bytes, Expiry)| spares_leases && is_lease(value, *expires_at);
        let old = old.filter(|old| !is_spared(old));
        let is_equal = match old {
            Some(_) => value_of(current)? == old,
            None if current.1.expires_at.is_some() => value_of(current)?.as_ref().is_none_or(is_spared),
            None => current.1.kind == WriteKind::Delete,
        };
        Ok(if is_equal { Vec::new() } else { self.write(key, old) })
    }

    /// Returns the changes that a 1PC transaction would make to give `key` a value and an expiry, or to delete it.
    fn write(&self, key: &Key, state: Option<(Bytes, Expiry)>) -> Vec<Modify> {
        let (value, expires_at) = state.unzip();
        let put = |cf, ts, value| Modify::Put {
            cf,
            key: key.at(ts),
            value,
        };
        let record = |kind, value| {
            let write = Write {
                expires_at: expires_at.unwrap_or_default(),
                ..Write::new(kind, self.start_ts, value)
            };
            put(Cf::Write, self.commit_ts, write.encode())
        };
        match value {
            None => vec![record(WriteKind::Delete, None)],
            Some(value) if value.len() <= SHORT_VALUE_MAX => vec![record(WriteKind::Put, Some(value))],
            Some(value) => vec![put(Cf::Default, self.start_ts, value), record(WriteKind::Put, None)],
        }
    }
}

/// A position in the write column family, which only moves forward.
struct Records {
    cursor: Box<dyn Cursor>,
    /// The key, the timestamp and the encoding of the record at the position.
    current: Option<(Key, Ts, Bytes)>,
}

impl Records {
    fn open(snapshot: &dyn RegionSnapshot, start: &[u8]) -> Result<Records> {
        let mut cursor = snapshot.cursor(Cf::Write, start, b"")?;
        let current = split(cursor.next()?)?;
        Ok(Records { cursor, current })
    }

    fn key(&self) -> Option<Key> {
        self.current.as_ref().map(|(key, ..)| key.clone())
    }

    /// Moves to the newest put or delete of `key` at or below `ts` and returns it, if there is one.
    fn version(&mut self, key: &Key, ts: Ts) -> Result<Option<(Ts, Write)>> {
        self.skip(key, Some(ts))?;
        while let Some((_, ts, record)) = self.current.as_ref().filter(|(current, ..)| current == key) {
            let write = Write::decode(record)?;
            if write.is_version() {
                return Ok(Some((*ts, write)));
            }
            self.current = split(self.cursor.next()?)?;
        }
        Ok(None)
    }

    /// Moves past the records of `key` that are newer than `down_to`, or past all of them.
    fn skip(&mut self, key: &Key, down_to: Option<Ts>) -> Result<()> {
        let is_skipped = |(current, ts, _): &(Key, Ts, Bytes)| current == key && Some(*ts) > down_to;
        let mut steps = 0;
        while self.current.as_ref().is_some_and(is_skipped) {
            steps += 1;
            self.current = split(match down_to {
                _ if steps <= STEPS_MAX => self.cursor.next()?,
                Some(ts) => self.cursor.seek(&key.at(ts))?,
                None => self.cursor.seek(&key.versions_end())?,
            })?;
        }
        Ok(())
    }
}

fn split(pair: Option<(Bytes, Bytes)>) -> Result<Option<(Key, Ts, Bytes)>> {
    let split = |(versioned, record)| Key::split(&versioned).map(|(key, ts)| (key, ts, record));
    pair.map(split).transpose()
}

fn rejected(source: kv::Error) -> Error {
    Error::Region { proposed: false, source }
}

#[cfg(test)]
mod tests;
