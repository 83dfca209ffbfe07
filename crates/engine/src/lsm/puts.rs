//! Finds the next put record in the write column family, so that a scan can skip the keys that have none.
//!
//! A transaction that deletes a key writes a commit record, also if the key never existed, and the record stays until GC
//! passes it. A scan would have to visit each of them. Instead, each memtable lists its puts, and each SST remembers the
//! ranges in which a search has found none. An SST never changes, so those ranges stay valid.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::memtable::Memory;
use super::run::Run;
use super::span::{Span, coalesce, successor};
use super::sst::{Access, Sst, SstCursor};
use super::version::Family;
use crate::{Cf, Result};

/// One search reads at most this many entries of each run. The next one continues where it has ended.
const SEARCH_ENTRIES_MAX: usize = 4096;
/// An SST remembers up to this many ranges without puts, if they have enough entries or are the whole file.
const RANGES_MAX: usize = 16;
const RANGE_ENTRIES_MIN: usize = 128;

/// Ranges of one SST that have no put. Sorted and disjoint.
#[derive(Default)]
pub struct PutFreeRanges(Mutex<Vec<Span>>);

impl PutFreeRanges {
    /// Returns `span` without the known range at the end from which the search starts.
    fn trim(&self, mut span: Span, forward: bool) -> Span {
        for known in self.0.lock().iter() {
            if forward && known.contains(&span.start) {
                span.start = known.end.clone();
            } else if !forward && known.start < span.end && span.end <= known.end {
                span.end = known.start.clone();
            }
        }
        span
    }

    fn add(&self, span: Span) {
        let mut ranges = self.0.lock();
        if ranges.len() == RANGES_MAX {
            ranges.retain(|known| known.start <= span.end && span.start <= known.end);
        }
        ranges.push(span);
        coalesce(&mut ranges);
    }
}

/// Returns a key of `span` before which, in the given direction, there is no put. `None` means that `span` has none.
///
/// Puts that were deleted, or that are newer than the caller's snapshot, only end the search early.
pub fn find(memory: &Memory, family: &Family, mut span: Span, forward: bool) -> Result<Option<Bytes>> {
    let mut nearest = None;
    let mut narrow = |span: &mut Span, key: Option<Bytes>| {
        let Some(key) = key else { return };
        if forward {
            span.end = key.clone()
        } else {
            span.start = successor(&key)
        }
        nearest = Some(key);
    };
    for memtable in memory.of(Cf::Write) {
        let key = memtable.find_put(&span, forward);
        narrow(&mut span, key);
    }
    // The oldest run is the most likely to have a put nearby.
    for (_, run) in family.runs().rev() {
        let key = find_in_run(run, &span, forward)?;
        narrow(&mut span, key);
    }
    Ok(nearest)
}

fn find_in_run(run: &Run, span: &Span, forward: bool) -> Result<Option<Bytes>> {
    let (mut extents, mut entries_left) = (run.overlapping(span), SEARCH_ENTRIES_MAX);
    while let Some(extent) = if forward { extents.next() } else { extents.next_back() } {
        let found = find_in_sst(&extent.sst, extent.span.intersection(span), forward, &mut entries_left)?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

fn find_in_sst(sst: &Arc<Sst>, span: Span, forward: bool, entries_left: &mut usize) -> Result<Option<Bytes>> {
    let mut span = sst.put_free.trim(span, forward);
    if span.is_empty() {
        return Ok(None);
    }
    let access = if forward { Access::Forward } else { Access::Reverse };
    let (mut next, mut passed) = (SstCursor::open(sst.clone(), &span.start, &span.end, access)?, 0);
    while let Some(cursor) = &mut next
        && passed < *entries_left
        && !cursor.entry.value().is_some_and(|(value, _)| crate::is_put(value))
    {
        passed += 1;
        if !cursor.advance()? {
            next = None;
        }
    }
    *entries_left -= passed;
    let found = next.map(|cursor| Bytes::copy_from_slice(cursor.entry.key()));
    match &found {
        Some(key) if forward => span.end = key.clone(),
        Some(key) => span.start = successor(key),
        None => {}
    }
    if passed >= RANGE_ENTRIES_MIN || span == sst.span {
        sst.put_free.add(span);
    }
    Ok(found)
}
