//! Finds garbage and deletes it on all replicas. This covers the records that [compactions](crate::gc::filter) cannot drop, and
//! those that accumulate before a compaction reaches them.
//!
//! It takes two steps, like a lock sweep. The first step finds keys with garbage, and the second reads them again under their
//! latches. The latches are needed because a late rollback can rewrite a record to mark it as overlapped, which must not restore
//! a collected record.

use base::Ts;
use bytes::Bytes;
use engine::kv::Modify;
use engine::{Cf, Cursor};

use super::Action;
use crate::command::{Command, Output};
use crate::error::Result;
use crate::gc::{Decision, GcFilter, SafePoints};
use crate::injected_bugs::{self, Bug};
use crate::key::Key;
use crate::mvcc::Versions;
use crate::write::Write;

/// The maximum number of keys that one step collects.
const BATCH: usize = 256;
/// The maximum number of records that one step examines.
const SCANNED_MAX: usize = 4096;
/// The approximate limit on the key bytes that one step deletes.
const DELETED_BYTES_MAX: usize = 256 << 10;
/// The search steps over this many records of a key above the safe point, and seeks past the rest.
const NEWER_MAX: usize = 8;
/// The maximum number of garbage records per key that are left to compactions. Scans must step over each of them.
const DEFERRED_PER_KEY_MAX: usize = 8;
/// Garbage is left to compactions while it is less than one in this many records of a slice.
const DEFERRED_RATIO: usize = 4;

/// The result of a search for garbage.
struct GarbageScan {
    /// The keys with garbage, each with the number of records that compactions can drop. `None` if they cannot drop all of them.
    keys: Vec<(Key, Option<usize>)>,
    scanned: usize,
    /// Where to continue, if the search has not reached the end of the region.
    next: Option<Bytes>,
    /// For [`Output::GcProgress`]: the timestamp of the oldest record above the safe point. Once the safe point reaches that
    /// record, it hides older ones or is itself a collectable delete.
    due: Ts,
}

type Pair = (Bytes, Bytes);

impl GarbageScan {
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
    fn keys_to_gc(&self) -> Vec<Key> {
        let deferred: usize = self.keys.iter().filter_map(|(_, deferred)| *deferred).sum();
        let has_much_garbage = deferred * DEFERRED_RATIO >= self.scanned;
        let keys = self
            .keys
            .iter()
            .filter(|(_, deferred)| has_much_garbage || deferred.is_none());
        keys.map(|(key, _)| key.clone()).collect()
    }
}

impl Action<'_> {
    pub(super) fn gc(&mut self, safe_point: &SafePoints, keys: &[Key], scan: Option<&Bytes>) -> Result<Output> {
        self.input.concurrency.safe_point().raise_each(safe_point);
        if !keys.is_empty() {
            return self.gc_keys(safe_point, keys, scan);
        }
        let found = self.scan_for_garbage(safe_point, scan)?;
        let (keys, GarbageScan { next, due, .. }) = (found.keys_to_gc(), found);
        if !keys.is_empty() {
            let (safe_point, scan) = (safe_point.clone(), next.clone());
            self.next = Some(Command::Gc { safe_point, keys, scan });
        }
        Ok(Output::GcProgress { deleted: 0, next, due })
    }

    fn scan_for_garbage(&self, safe_point: &SafePoints, from: Option<&Bytes>) -> Result<GarbageScan> {
        let mut cursor = self.input.snapshot.cursor(Cf::Write, from.map_or(b"", |from| from), b"")?;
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

    fn gc_keys(&mut self, safe_point: &SafePoints, keys: &[Key], scan: Option<&Bytes>) -> Result<Output> {
        let (mut bytes, mut deletes, mut next) = (0, Vec::new(), scan);
        'keys: for key in keys {
            let safe_point = safe_point.of(key.encoded());
            let mut versions = Versions::open(self.input.snapshot, key, safe_point)?;
            let (mut gc_filter, mut last) = (GcFilter::new(safe_point), None);
            while let Some((ts, write)) = versions.next()? {
                match gc_filter.decide(ts, &write) {
                    Decision::Keep => {}
                    Decision::Drop => bytes += self.drop_pair(Cf::Write, key.at(ts)),
                    Decision::DropWithValue => {
                        bytes += self.drop_pair(Cf::Write, key.at(ts)) + self.drop_pair(Cf::Default, key.at(write.start_ts));
                    }
                    Decision::DropLast => last = Some(ts),
                }
                if bytes > DELETED_BYTES_MAX {
                    next = Some(key.encoded());
                    break 'keys;
                }
            }
            // The key appears three times: in the delete and in both bounds of the range.
            bytes += last.map_or(0, |_| 3 * key.encoded().len());
            deletes.extend(last.map(|ts| (key, ts)));
        }
        self.drop_deletes(&deletes);
        let is_record = |change: &&Modify| matches!(change, Modify::Delete { cf: Cf::Write, .. });
        Ok(Output::GcProgress {
            deleted: self.changes.iter().filter(is_record).count() as u64,
            next: next.cloned(),
            // This step has just written to the slice.
            due: safe_point.lowest(),
        })
    }

    /// Drops each delete record after a range delete of all older records. Another replica may still hold a put that compaction
    /// has dropped here, and that put would become visible again.
    fn drop_deletes(&mut self, deletes: &[(&Key, Ts)]) {
        if !injected_bugs::on(Bug::DeleteCollectedAlone) {
            self.changes.extend(deletes.iter().map(|(key, ts)| Modify::DeleteRange {
                cf: Cf::Write,
                start: key.at(Ts(ts.0.saturating_sub(1))),
                end: key.versions_end(),
            }));
        }
        for (key, ts) in deletes {
            self.drop_pair(Cf::Write, key.at(*ts));
        }
    }

    /// Deletes one pair and returns the length of its key.
    fn drop_pair(&mut self, cf: Cf, key: Bytes) -> usize {
        let bytes = key.len();
        self.changes.push(Modify::Delete { cf, key });
        bytes
    }
}
