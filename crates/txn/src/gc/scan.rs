//! Searches a region for the keys that have garbage. This only reads, so any snapshot will do.

use base::Ts;
use bytes::Bytes;
use engine::kv::RegionSnapshot;
use engine::{Cf, Cursor};

use super::{Decision, GcFilter, SafePoints};
use crate::command::Output;
use crate::error::Result;
use crate::key::Key;
use crate::write::Write;

/// The maximum number of keys that one step collects.
const BATCH: usize = 256;
/// The maximum number of records that one step examines.
const SCANNED_MAX: usize = 4096;
/// The search steps over this many records of a key above the safe point, and seeks past the rest.
const NEWER_MAX: usize = 8;
/// The maximum number of garbage records per key that are left to compactions. Scans must step over each of them.
const DEFERRED_PER_KEY_MAX: usize = 8;
/// Garbage is left to compactions while it is less than one in this many records of a slice.
const DEFERRED_RATIO: usize = 4;

/// The result of a search for garbage.
pub(crate) struct GarbageScan {
    /// The keys with garbage, each with the number of records that compactions can drop. `None` if they cannot drop all of them.
    keys: Vec<(Key, Option<usize>)>,
    scanned: usize,
    /// Where to continue, if the search has not reached the end of the region.
    pub next: Option<Bytes>,
    /// For [`Output::GcProgress`]: the timestamp of the oldest record above the safe point. Once the safe point reaches that
    /// record, it hides older ones or is itself a collectable delete.
    pub due: Ts,
}

type Pair = (Bytes, Bytes);

impl GarbageScan {
    /// Searches one slice of a region, starting at `from`.
    pub fn of(snapshot: &dyn RegionSnapshot, safe_point: &SafePoints, from: Option<&Bytes>) -> Result<GarbageScan> {
        let mut cursor = snapshot.cursor(Cf::Write, from.map_or(b"", |from| from), b"")?;
        let mut found = GarbageScan {
            keys: Vec::new(),
            scanned: 0,
            next: None,
            due: Ts::MAX,
        };
        let mut next = cursor.next()?;
        while let Some(first) = next {
            if found.keys.len() == BATCH || found.scanned >= SCANNED_MAX {
                found.next = Some(Key::split(&first.0)?.0.encoded().clone());
                break;
            }
            next = found.scan_key(&mut *cursor, first, safe_point)?;
        }
        Ok(found)
    }

    /// Examines the records of one key, starting with `first`. Returns the first record of the next key.
    fn scan_key(&mut self, cursor: &mut dyn Cursor, first: Pair, safe_point: &SafePoints) -> Result<Option<Pair>> {
        let (key, _) = Key::split(&first.0)?;
        let safe_point = safe_point.of(key.encoded());
        let (mut gc_filter, mut newer, mut deferred) = (GcFilter::new(safe_point), 0, 0);
        let mut next = Some(first);
        while let Some((versioned, record)) = &next
            && let (of, ts) = Key::split(versioned)?
            && of == key
        {
            self.scanned += 1;
            match gc_filter.decide(ts, &Write::decode(record)?) {
                Decision::Keep if ts <= safe_point => {}
                Decision::Keep if newer < NEWER_MAX => (newer, self.due) = (newer + 1, self.due.min(ts)),
                Decision::Keep => {
                    // The skipped records are older than those seen so far.
                    self.due = safe_point;
                    next = cursor.seek(&key.at(safe_point))?;
                    continue;
                }
                Decision::Drop if deferred < DEFERRED_PER_KEY_MAX => deferred += 1,
                Decision::Drop | Decision::DropWithValue | Decision::DropLast => {
                    let end = key.versions_end();
                    self.keys.push((key, None));
                    return Ok(cursor.seek(&end)?);
                }
            }
            next = cursor.next()?;
        }
        if deferred > 0 {
            self.keys.push((key, Some(deferred)));
        }
        Ok(next)
    }

    /// Returns the keys whose garbage justifies a write.
    pub fn keys_to_gc(&self) -> Vec<Key> {
        let deferred: usize = self.keys.iter().filter_map(|(_, deferred)| *deferred).sum();
        let has_much_garbage = deferred * DEFERRED_RATIO >= self.scanned;
        let keys = self
            .keys
            .iter()
            .filter(|(_, deferred)| has_much_garbage || deferred.is_none());
        keys.map(|(key, _)| key.clone()).collect()
    }
}

/// Returns the result of a [`Command::Gc`](crate::Command::Gc) for the slice at `from`, if it would have nothing to delete.
pub fn skip_clean_slice(snapshot: &dyn RegionSnapshot, safe_point: &SafePoints, from: Option<&Bytes>) -> Result<Option<Output>> {
    let found = GarbageScan::of(snapshot, safe_point, from)?;
    let (is_clean, GarbageScan { next, due, .. }) = (found.keys_to_gc().is_empty(), found);
    Ok(is_clean.then_some(Output::GcProgress { deleted: 0, next, due }))
}
