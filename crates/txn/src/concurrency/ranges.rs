//! The in-memory locks of imports, each of which covers a range of keys.
//!
//! A client could not resolve such a lock, because most keys of its range never get a record. So no response names one.

use std::sync::Arc;

use base::Ts;
use engine::kv;
use sync::RwLock;
use sync::atomic::{AtomicUsize, Ordering::SeqCst};

use super::{ConcurrencyManager, Table};
use crate::error::{Error, Result};
use crate::key::Key;

#[derive(Default)]
pub(super) struct RangeLocks {
    /// As [`Stripe::count`](super::Stripe::count).
    count: AtomicUsize,
    /// At most one for each region.
    locks: RwLock<Vec<Arc<RangeLock>>>,
}

struct RangeLock {
    first: Key,
    last: Key,
    min_commit_ts: Ts,
}

/// Removes its lock when dropped. Drop it only after the import is applied or can no longer be applied.
#[must_use]
pub struct RangeGuard {
    table: Arc<Table>,
    lock: Arc<RangeLock>,
}

impl RangeLocks {
    fn is_empty(&self) -> bool {
        self.count.load(SeqCst) == 0
    }

    /// Returns the first key and the `min_commit_ts` of each lock.
    pub fn first_keys(&self) -> Vec<(Key, Ts)> {
        if self.is_empty() {
            return Vec::new();
        }
        let locks = self.locks.read();
        locks.iter().map(|lock| (lock.first.clone(), lock.min_commit_ts)).collect()
    }
}

impl ConcurrencyManager {
    /// Locks the keys from `first` to `last` against the reads above `max_ts`.
    pub fn lock_range(&self, first: Key, last: Key) -> RangeGuard {
        let ranges = &self.table.ranges;
        let mut locks = ranges.locks.write();
        ranges.count.fetch_add(1, SeqCst);
        let lock = Arc::new(RangeLock {
            first,
            last,
            min_commit_ts: Ts(self.max_ts().0.saturating_add(1)),
        });
        locks.push(lock.clone());
        let table = self.table.clone();
        RangeGuard { table, lock }
    }

    /// Returns true if an import blocks a read of the encoded range `[start, end)` at `ts`. An empty end is unbounded.
    pub fn is_importing(&self, start: &[u8], end: &[u8], ts: Ts) -> bool {
        self.check_imports(ts, overlaps(start, end)).is_err()
    }

    /// `is_read` gets the first and the last key of a lock.
    pub(super) fn check_imports(&self, ts: Ts, is_read: impl Fn(&[u8], &[u8]) -> bool) -> Result<()> {
        let ranges = &self.table.ranges;
        let blocks = |lock: &Arc<RangeLock>| lock.min_commit_ts <= ts && is_read(lock.first.encoded(), lock.last.encoded());
        if ranges.is_empty() || !ranges.locks.read().iter().any(blocks) {
            return Ok(());
        }
        let reason = "the keys are being imported";
        let source = kv::Error::Busy { reason };
        Err(Error::Region { proposed: false, source })
    }
}

impl RangeGuard {
    /// A read below this timestamp ignores the lock.
    pub fn min_commit_ts(&self) -> Ts {
        self.lock.min_commit_ts
    }
}

impl Drop for RangeGuard {
    fn drop(&mut self) {
        let ranges = &self.table.ranges;
        ranges.locks.write().retain(|lock| !Arc::ptr_eq(lock, &self.lock));
        ranges.count.fetch_sub(1, SeqCst);
    }
}

pub(super) fn overlaps<'a>(start: &'a [u8], end: &'a [u8]) -> impl Fn(&[u8], &[u8]) -> bool + 'a {
    move |first, last| start <= last && (end.is_empty() || first < end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::ReadOptions;

    #[test]
    fn a_range_blocks_the_later_reads_of_its_keys_until_it_is_dropped() {
        let (concurrency, key) = (ConcurrencyManager::new(Ts(30), Default::default()), Key::from_user);
        let guard = concurrency.lock_range(key(b"b"), key(b"d"));
        let is_blocked = |name: &[u8], ts| concurrency.check_key(&key(name), &ReadOptions::snapshot(Ts(ts))).is_err();
        assert_eq!(
            [b"a", b"b", b"c", b"d", b"e"].map(|name| is_blocked(name, 31)),
            [false, true, true, true, false]
        );
        assert!(!is_blocked(b"c", 30), "it commits above");
        let is_scan_blocked = |start: &[u8], end: &[u8]| {
            let options = ReadOptions::snapshot(Ts(31));
            concurrency
                .check_range(key(start).encoded(), key(end).encoded(), &options)
                .is_err()
        };
        assert!(is_scan_blocked(b"a", b"z") && is_scan_blocked(b"d", b"z"));
        assert!(!is_scan_blocked(b"a", b"b") && !is_scan_blocked(b"da", b"z"));
        assert_eq!(concurrency.locks_in_flight(), [(key(b"b"), Ts(31))]);
        drop(guard);
        assert!(!is_blocked(b"c", 31) && concurrency.locks_in_flight().is_empty());
    }
}
