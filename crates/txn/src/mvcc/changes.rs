//! [`scan_changes`]: the difference between two snapshots of a range, with timestamps and deletes. Backups are made of it.
//!
//! It reports puts with their expiry, even if that has passed. A key changes only when the sweep commits its delete.

use std::collections::BTreeMap;

use base::expiry::Expiry;
use base::{Ts, codec};
use bytes::Bytes;
use engine::kv::RegionSnapshot;
use engine::{Cf, Cursor};

use super::peek::{Peeked, decode, header, peek};
use super::{Locks, ReadOptions};
use crate::error::{Error, Result};
use crate::write::WriteKind;

/// A committed put or delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version<'a> {
    /// A region key.
    pub key: &'a [u8],
    /// `None` for a delete.
    pub value: Option<&'a [u8]>,
    pub start_ts: Ts,
    pub commit_ts: Ts,
    /// Of a transactional put.
    pub expires_at: Expiry,
}

/// Receives the results of [`scan_changes`].
pub trait ChangeSink {
    /// Called before each key, with the size of the commit records read since the last call. Returns false to end the scan.
    fn proceed(&mut self, scanned_bytes: usize) -> bool;

    /// The newest version of a key that has changed.
    fn on_change(&mut self, version: Version);

    /// A put that is visible in the later snapshot, the base snapshot or both, whether its key has changed or not.
    fn on_visible(&mut self, _versioned_key: &[u8], _in_snapshot: bool, _in_base: bool) {}
}

/// Scans the region keys `[start, end)` for changes in `(base_ts, ts]`. If `base_ts` is zero, deletes are omitted. Ignores locks.
///
/// Returns the first key that was not scanned, if the sink ended the scan.
pub fn scan_changes(
    snapshot: &dyn RegionSnapshot,
    (start, end): (&[u8], &[u8]),
    (base_ts, ts): (Ts, Ts),
    sink: &mut impl ChangeSink,
) -> Result<Option<Bytes>> {
    let (mut records, mut values) = (
        snapshot.cursor(Cf::Write, start, end)?,
        snapshot.cursor(Cf::Default, start, end)?,
    );
    records.bypass_cache();
    // An incremental scan seeks its values, which needs cached indexes.
    if base_ts == Ts(0) {
        values.bypass_cache();
    }
    let mut scan = ChangeScan::new(base_ts, ts, values);
    let is_complete = walk(&mut *records, true, |versioned, record| {
        scan.on_record(versioned, record, sink)
    })?;
    Ok((!is_complete).then(|| scan.key.into()))
}

/// As [`scan_changes`], but skips the slices of the engine that have nothing above `base_ts`. [`ChangeSink::on_visible`]
/// therefore misses puts that are visible in both snapshots.
pub fn scan_changed_keys(
    snapshot: &dyn RegionSnapshot,
    (start, end): (&[u8], &[u8]),
    (base_ts, ts): (Ts, Ts),
    sink: &mut impl ChangeSink,
) -> Result<Option<Bytes>> {
    let (mut newer, mut records) = (
        snapshot.cursor(Cf::Write, start, end)?,
        snapshot.cursor(Cf::Write, start, end)?,
    );
    newer.bypass_cache();
    newer.skip_versions_up_to(base_ts.0);
    let mut scan = ChangeScan::new(base_ts, ts, snapshot.cursor(Cf::Default, start, end)?);
    let is_complete = walk(&mut *newer, true, |versioned, record| {
        let (key, commit_ts) = split(versioned)?;
        if !scan.enter(key, sink) {
            return Ok(false);
        }
        if scan.visible_up_to.is_some() && base_ts < commit_ts && commit_ts <= ts {
            scan.read_key(&mut *records, versioned, sink)?;
        } else {
            scan.scanned_bytes += versioned.len() + record.len();
        }
        Ok(true)
    })?;
    Ok((!is_complete).then(|| scan.key.into()))
}

/// Fails with a write conflict if `[start, end)` has a put or a delete above `base_ts` that a read under `options` would see, and
/// with `Error::Locked` if it may still get one. It skips the slices of the engine that have nothing above `base_ts`.
pub fn check_unchanged(
    snapshot: &dyn RegionSnapshot,
    (start, end): (&[u8], &[u8]),
    base_ts: Ts,
    options: &ReadOptions,
) -> Result<()> {
    let in_memory = BTreeMap::new();
    let mut locks = Locks::open(snapshot, &in_memory, start, end)?;
    while let Some(locked) = locks.next()? {
        options.check_lock(&locked.key, &locked.lock)?;
    }
    let mut newer = snapshot.cursor(Cf::Write, start, end)?;
    newer.skip_versions_up_to(base_ts.0);
    let check = |versioned: &[u8], record: &[u8]| {
        let (key, commit_ts) = split(versioned)?;
        if base_ts < commit_ts
            && commit_ts <= options.ts
            && let (WriteKind::Put | WriteKind::Delete, start_ts, _) = header(record)?
        {
            return Err(options.newer_version_conflict(key, start_ts, commit_ts));
        }
        Ok(true)
    };
    walk(&mut *newer, true, check).map(drop)
}

/// Returns true if `[start, end)` has a record of any kind at or above `ts`, which is not zero.
pub fn has_record_from(snapshot: &dyn RegionSnapshot, (start, end): (&[u8], &[u8]), ts: Ts) -> Result<bool> {
    let mut newer = snapshot.cursor(Cf::Write, start, end)?;
    newer.bypass_cache();
    newer.skip_versions_up_to(ts.0 - 1);
    Ok(!walk(&mut *newer, true, |versioned, _| Ok(split(versioned)?.1 < ts))?)
}

/// Returns false if `visit` has ended the walk.
pub(super) fn walk(cursor: &mut dyn Cursor, forward: bool, mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool>) -> Result<bool> {
    let mut proceeds = Ok(true);
    cursor.walk(forward, &mut |versioned, record| {
        match visit(versioned, record) {
            Ok(true) => return true,
            other => proceeds = other,
        }
        false
    })?;
    proceeds
}

#[inline]
pub(super) fn split(versioned: &[u8]) -> Result<(&[u8], Ts)> {
    codec::decode_ts_desc(versioned).map_err(|_| Error::Corrupt {
        what: "version of a key",
    })
}

struct ChangeScan {
    base_ts: Ts,
    ts: Ts,
    /// Long values are needed in key order, so one cursor serves them all.
    values: Box<dyn Cursor>,
    value_key: Vec<u8>,
    key: Vec<u8>,
    /// The snapshot whose version of `key` comes next: `ts`, then `base_ts`, then none.
    visible_up_to: Option<Ts>,
    scanned_bytes: usize,
}

impl ChangeScan {
    fn new(base_ts: Ts, ts: Ts, values: Box<dyn Cursor>) -> ChangeScan {
        ChangeScan {
            base_ts,
            ts,
            values,
            value_key: Vec::new(),
            key: Vec::new(),
            visible_up_to: None,
            scanned_bytes: 0,
        }
    }

    /// Makes `key` the current key. Returns false if the sink ends the scan before it.
    #[inline]
    fn enter(&mut self, key: &[u8], sink: &mut impl ChangeSink) -> bool {
        if key == self.key {
            return true;
        }
        key.clone_into(&mut self.key);
        self.visible_up_to = Some(self.ts);
        sink.proceed(std::mem::take(&mut self.scanned_bytes))
    }

    /// Reads the current key from the record at `first` on, until its versions in both snapshots are known.
    fn read_key(&mut self, records: &mut dyn Cursor, first: &[u8], sink: &mut impl ChangeSink) -> Result<()> {
        let mut next = records.seek(first)?;
        while let Some((versioned, record)) = next
            && split(&versioned)?.0 == self.key
        {
            self.on_record(&versioned, &record, sink)?;
            next = if self.visible_up_to.is_some() { records.next()? } else { None };
        }
        self.visible_up_to = None;
        Ok(())
    }

    #[inline]
    fn on_record(&mut self, versioned: &[u8], record: &[u8], sink: &mut impl ChangeSink) -> Result<bool> {
        let (key, commit_ts) = split(versioned)?;
        if !self.enter(key, sink) {
            return Ok(false);
        }
        self.scanned_bytes += versioned.len() + record.len();
        if self.visible_up_to.is_none_or(|limit| commit_ts > limit) {
            return Ok(true);
        }
        let decoded;
        let write = match peek(record) {
            Some(write) => write,
            None => {
                decoded = decode(record)?;
                if !decoded.is_version() {
                    return Ok(true);
                }
                Peeked::of(&decoded)
            }
        };
        let (is_put, is_change, has_base) = (write.kind == WriteKind::Put, commit_ts > self.base_ts, self.base_ts != Ts(0));
        if is_put {
            sink.on_visible(versioned, self.visible_up_to == Some(self.ts), !is_change);
        }
        self.visible_up_to = (is_change && has_base).then_some(self.base_ts);
        let version = Version {
            key,
            value: write.short_value,
            start_ts: write.start_ts,
            commit_ts,
            expires_at: write.expires_at,
        };
        if is_change && is_put && version.value.is_none() {
            self.emit_long_value(version, sink)?;
        } else if is_change && (is_put || has_base) {
            sink.on_change(version);
        }
        Ok(true)
    }

    fn emit_long_value(&mut self, version: Version, sink: &mut impl ChangeSink) -> Result<()> {
        version.key.clone_into(&mut self.value_key);
        codec::encode_ts_desc(version.start_ts, &mut self.value_key);
        // Unlike a walk, a seek does not read the older values that it passes.
        let found = self.values.seek(&self.value_key)?.filter(|(key, _)| *key == self.value_key);
        let (_, value) = found.ok_or(Error::Corrupt { what: "value" })?;
        sink.on_change(Version {
            value: Some(&value[..]),
            ..version
        });
        Ok(())
    }
}
