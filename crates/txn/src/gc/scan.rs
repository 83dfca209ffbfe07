//! [`Search`]: reads the [planned](super::plan) parts of a region, and finds the keys that have garbage.

use std::collections::VecDeque;

use base::Ts;
use bytes::Bytes;
use engine::kv::{RegionSnapshot, region_range};
use engine::{Cf, Cursor};

use super::plan::{DEFERRED_RATIO, Part, Searched};
use super::{Decision, GcFilter, SafePoints};
use crate::error::Result;
use crate::key::Key;
use crate::write::Write;

/// The maximum number of keys that one step finds.
const BATCH: usize = 256;
/// The maximum number of records that one step examines.
const RECORDS_MAX: u64 = 4096;
/// The maximum number of garbage records per key that are left to compactions. Scans must step over each of them.
const DEFERRED_PER_KEY_MAX: u64 = 8;

/// The search of one region. It only reads, and each step can use a later snapshot.
#[derive(Clone, Debug, PartialEq)]
pub struct Search {
    pub(super) safe_point: SafePoints,
    /// Includes this search from its first step on, so it holds only once the search is done.
    pub(super) searched: Searched,
    /// What remains to be read. The first step plans it.
    parts: Option<VecDeque<Part>>,
    /// The keys that were found and are not collected yet.
    pub(super) keys: Vec<Key>,
}

struct Step<'a> {
    snapshot: &'a dyn RegionSnapshot,
    safe_point: &'a SafePoints,
    found: Vec<(Key, Garbage)>,
    records: u64,
    /// Those of `records` that were read by scans.
    scanned: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Garbage {
    /// This many records, which compactions can drop.
    Deferrable(u64),
    Urgent,
}

type Pair = (Bytes, Bytes);

impl Search {
    pub(super) fn new(safe_point: SafePoints, searched: Searched) -> Search {
        Search {
            safe_point,
            searched,
            parts: None,
            keys: Vec::new(),
        }
    }

    /// Reads a bounded number of records. It may wait for the disk.
    pub fn step(mut self, snapshot: &dyn RegionSnapshot) -> Result<Search> {
        let mut parts = match self.parts.take() {
            Some(parts) => parts,
            None => {
                let slices = snapshot.slices(Cf::Write, b"", b"")?;
                self.searched.plan(region_range(snapshot.region()), slices, &self.safe_point)
            }
        };
        let mut step = Step {
            snapshot,
            safe_point: &self.safe_point,
            found: Vec::new(),
            records: 0,
            scanned: 0,
        };
        while let Some(part) = parts.front_mut() {
            if let Some(rest) = step.read(part)? {
                part.range.start = rest;
                break;
            }
            parts.pop_front();
        }
        (self.keys, self.parts) = (step.keys_to_collect(), Some(parts));
        Ok(self)
    }

    pub(super) fn is_done(&self) -> bool {
        self.keys.is_empty() && self.parts.as_ref().is_some_and(VecDeque::is_empty)
    }
}

impl Step<'_> {
    /// Returns the key at which to continue, if the step ends within the part.
    fn read(&mut self, part: &Part) -> Result<Option<Bytes>> {
        let mut cursor = self.snapshot.cursor(Cf::Write, &part.range.start, &part.range.end)?;
        if part.above.is_some() {
            cursor.skip_versions_up_to(part.above.0);
        }
        let mut next = cursor.next()?;
        while let Some((versioned, _)) = &next {
            let (key, ts) = Key::split(versioned)?;
            if self.found.len() == BATCH || self.records >= RECORDS_MAX {
                return Ok(Some(key.encoded().clone()));
            }
            let (safe_point, before) = (self.safe_point.of(key.encoded()), self.records);
            if ts > safe_point {
                self.records += 1;
                next = cursor.seek(&key.at(safe_point))?;
            }
            if part.above.is_some() {
                self.records += 1;
                if record_of(&key, next.as_ref())?.is_some_and(|(ts, _)| ts > part.above) {
                    self.look_up(&key, safe_point)?;
                }
            } else {
                let garbage = self.classify(&key, safe_point, &mut *cursor, &mut next)?;
                self.found
                    .extend((garbage != Garbage::Deferrable(0)).then(|| (key.clone(), garbage)));
                self.scanned += self.records - before;
            }
            if record_of(&key, next.as_ref())?.is_some() {
                next = cursor.seek(&key.versions_end())?;
            }
        }
        Ok(None)
    }

    /// A cursor over one key uses the Bloom filters, so a key that was only inserted costs no read of older data.
    fn look_up(&mut self, key: &Key, safe_point: Ts) -> Result<()> {
        let mut cursor = key.with_versions(Ts(0)..=safe_point, |start, end| self.snapshot.cursor(Cf::Write, start, end))?;
        let mut next = cursor.next()?;
        if self.classify(key, safe_point, &mut *cursor, &mut next)? == Garbage::Urgent {
            self.found.push((key.clone(), Garbage::Urgent));
        }
        Ok(())
    }

    /// Reads the records of `key` from `next` on, until they end or one is urgent.
    fn classify(&mut self, key: &Key, safe_point: Ts, cursor: &mut dyn Cursor, next: &mut Option<Pair>) -> Result<Garbage> {
        let (mut gc_filter, mut deferred) = (GcFilter::new(safe_point), 0);
        while let Some((ts, record)) = record_of(key, next.as_ref())? {
            self.records += 1;
            match gc_filter.decide(ts, &Write::decode(record)?) {
                Decision::Keep => {}
                Decision::Drop if deferred < DEFERRED_PER_KEY_MAX => deferred += 1,
                Decision::Drop | Decision::DropWithValue | Decision::DropLast => return Ok(Garbage::Urgent),
            }
            *next = cursor.next()?;
        }
        Ok(Garbage::Deferrable(deferred))
    }

    /// Returns the keys whose garbage justifies a write.
    fn keys_to_collect(self) -> Vec<Key> {
        let deferrable = self.found.iter().map(|(_, garbage)| match garbage {
            Garbage::Deferrable(records) => *records,
            Garbage::Urgent => 0,
        });
        let is_dense = deferrable.sum::<u64>() * DEFERRED_RATIO >= self.scanned;
        let found = self
            .found
            .into_iter()
            .filter(|(_, garbage)| is_dense || *garbage == Garbage::Urgent);
        found.map(|(key, _)| key).collect()
    }
}

/// Returns the timestamp and the record of a pair that belongs to `key`.
fn record_of<'a>(key: &Key, pair: Option<&'a Pair>) -> Result<Option<(Ts, &'a Bytes)>> {
    let Some((versioned, record)) = pair else { return Ok(None) };
    let (of, ts) = Key::split(versioned)?;
    Ok((of == *key).then_some((ts, record)))
}
