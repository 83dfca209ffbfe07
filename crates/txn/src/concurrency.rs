//! [`ConcurrencyManager`]: keeps async commit and 1PC consistent with the reads on a store.
//!
//! # Problem
//!
//! With async commit and 1PC, the store computes the commit timestamp during prewrite. It must be above the timestamp of every
//! read that missed the write, or repeating that read would give a different result. But snapshots show the prewrite only after
//! it has been replicated and applied.
//!
//! # Rule
//!
//! The store tracks `max_ts`, the greatest timestamp of any read, and a table of in-memory locks for the prewrites in flight.
//!
//! - A reader raises `max_ts`, then checks the table, then takes its snapshot.
//! - A prewrite adds its locks to the table, then reads `max_ts` and chooses a greater `min_commit_ts`. It removes the locks once
//!   its write is applied.
//!
//! # Why it is safe
//!
//! Each side writes before it reads, so at least one sees the other. Either the prewrite sees the reader's timestamp and commits
//! above it, or the reader sees the lock. If the lock has already left the table, the reader's snapshot contains it. The argument
//! needs one total order of the accesses to `max_ts` and `count`, so they are sequentially consistent.
//!
//! The table is striped by the hash of the key, and the argument holds for each key alone. A prewrite reads `max_ts` again for
//! each lock, while it holds that lock's stripe, and commits above the greatest value. An earlier lock may thus show a lower
//! `min_commit_ts` than the final one, which only blocks more readers. A reader of a range visits the stripes one by one. A lock
//! that enters a stripe after the visit sees the reader's timestamp.
//!
//! Earlier leaders served reads that this store never saw. So the scheduler raises `max_ts` to a fresh TSO timestamp before the
//! first async commit or 1PC in each term and range version of a region.
//!
//! An import has too many keys for the table, and locks their whole [range](ranges) in the same way.
//!
//! # Example
//!
//! ```text
//! read k at 30       max_ts = 30; no lock; returns the old value
//! prewrite k at 25   locks k in memory; min_commit_ts = 31
//! read k at 30       ignores the lock, which commits above 30; returns the old value again
//! read k at 40       blocked by the lock
//! ```

mod ranges;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use base::Ts;
use base::expiry::SharedExpiryClock;
use bytes::Bytes;
use proto::kvrpcpb::KeyRange;
use sync::RwLock;
use sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};

pub use self::ranges::RangeGuard;
use self::ranges::RangeLocks;
use crate::error::{Error, Result};
use crate::gc::{SafePoint, SafePoints};
use crate::key::Key;
use crate::lock::Lock;
use crate::mvcc::ReadOptions;

/// A read of a range visits every stripe, so more of them would cost scans more than they save.
const STRIPES: usize = 32;

/// The in-memory locks of some keys. The alignment keeps stripes from sharing a cache line.
#[derive(Default)]
#[repr(align(128))]
struct Stripe {
    /// An upper bound on the number of locks: raised before they are added, lowered after they are removed. While it is zero,
    /// readers skip the lock below.
    count: AtomicUsize,
    locks: RwLock<Locks>,
}

#[derive(Default)]
struct Locks {
    /// By key and by an id under which its guard removes it. A key has several locks only if a request names it twice, or if a
    /// split or merge has moved it to another scheduler stripe while a prewrite is in flight.
    by_key: BTreeMap<(Key, u64), Lock>,
    next_id: u64,
}

impl Stripe {
    fn is_empty(&self) -> bool {
        self.count.load(SeqCst) == 0
    }
}

#[derive(Default)]
struct Table {
    max_ts: AtomicU64,
    /// Reads raise `max_ts` no further than this. Zero: no cap.
    max_ts_limit: AtomicU64,
    safe_point: SafePoint,
    expiry_clock: SharedExpiryClock,
    stripes: [Stripe; STRIPES],
    ranges: RangeLocks,
}

impl Table {
    fn stripe(&self, key: &Key) -> &Stripe {
        &self.stripes[key.fingerprint() as usize % STRIPES]
    }
}

/// The `max_ts`, in-memory locks and GC safe points of a store. All its readers and commands share one instance.
pub struct ConcurrencyManager {
    table: Arc<Table>,
}

impl ConcurrencyManager {
    /// `max_ts` must cover all reads that this store served before a restart, unless the scheduler's sync with the TSO covers
    /// them.
    pub fn new(max_ts: Ts, safe_point: SafePoint) -> ConcurrencyManager {
        let table = Table {
            max_ts: AtomicU64::new(max_ts.0),
            safe_point,
            ..Table::default()
        };
        ConcurrencyManager { table: Arc::new(table) }
    }

    /// Returns the greatest known timestamp of a read.
    pub fn max_ts(&self) -> Ts {
        Ts(self.table.max_ts.load(SeqCst))
    }

    /// Notes a read at `ts`, or at the [limit](ConcurrencyManager::max_ts_limit) if that is lower. A read at the maximum
    /// timestamp asks for the latest version and is ignored.
    pub fn raise_max_ts(&self, ts: Ts) {
        let max_ts_limit = self.max_ts_limit();
        match ts {
            Ts::MAX => {}
            _ if max_ts_limit.is_some() => self.raise_max_ts_by_tso(ts.min(max_ts_limit)),
            _ => self.raise_max_ts_by_tso(ts),
        }
    }

    /// Raises `max_ts` to a timestamp that the TSO has issued.
    pub fn raise_max_ts_by_tso(&self, ts: Ts) {
        // A load leaves the cache line shared among cores.
        if self.max_ts() < ts {
            self.table.max_ts.fetch_max(ts.0, SeqCst);
        }
    }

    /// The greatest timestamp that counts as issued by the TSO. Zero until it is first raised, and all timestamps count then.
    pub fn max_ts_limit(&self) -> Ts {
        Ts(self.table.max_ts_limit.load(SeqCst))
    }

    /// Once a store uses this, it must call it for every issued timestamp before a request reads at it.
    pub fn raise_max_ts_limit(&self, ts: Ts) {
        self.table.max_ts_limit.fetch_max(ts.0, SeqCst);
    }

    /// The clock by which the store's reads and commands decide what has expired.
    pub fn expiry_clock(&self) -> &SharedExpiryClock {
        &self.table.expiry_clock
    }

    /// The store's GC safe points.
    pub fn safe_point(&self) -> &SafePoint {
        &self.table.safe_point
    }

    /// Fails with [`Error::BelowSafePoint`] if versions of `key` that are visible at `ts` may be gone. Call it after taking the
    /// snapshot.
    pub fn check_safe_point(&self, key: &Key, ts: Ts) -> Result<()> {
        self.check_selected_safe_point(ts, |all| all.of(key.encoded()))
    }

    /// [`check_safe_point`](ConcurrencyManager::check_safe_point) for encoded ranges, which are computed only if `ts` is old.
    pub fn check_ranges_safe_point(&self, ranges: impl FnOnce() -> Vec<KeyRange>, ts: Ts) -> Result<()> {
        self.check_selected_safe_point(ts, |all| {
            let of_range = |range: KeyRange| all.of_range(&range.start_key, &range.end_key);
            ranges().into_iter().map(of_range).fold(all.lowest(), Ts::max)
        })
    }

    fn check_selected_safe_point(&self, ts: Ts, select: impl FnOnce(&SafePoints) -> Ts) -> Result<()> {
        if ts >= self.table.safe_point.highest() {
            return Ok(());
        }
        let safe_point = select(&self.table.safe_point.all());
        (ts >= safe_point)
            .then_some(())
            .ok_or(Error::BelowSafePoint { ts, safe_point })
    }

    /// Fails with `Error::Locked` if an in-memory lock on `key` blocks the read. The caller must first pass the read's timestamp
    /// to [`raise_max_ts`](ConcurrencyManager::raise_max_ts), and take its snapshot after this check.
    ///
    /// If an import blocks the read, the region is busy. [`is_importing`](ConcurrencyManager::is_importing) lets a caller wait.
    pub fn check_key(&self, key: &Key, options: &ReadOptions) -> Result<()> {
        self.check_imports(options.ts, |first, last| (first..=last).contains(&&key.encoded()[..]))?;
        let stripe = self.table.stripe(key);
        if stripe.is_empty() {
            return Ok(());
        }
        let locks = stripe.locks.read();
        let from_key = locks.by_key.range((key.clone(), 0)..);
        let mut on_key = from_key.take_while(|((locked, _), _)| locked == key);
        on_key.try_for_each(|(_, lock)| options.check_lock(key, lock))
    }

    /// Like [`check_key`](ConcurrencyManager::check_key), for the encoded range `[start, end)`. An empty end is unbounded. If
    /// several locks block the read, it reports any of them.
    pub fn check_range(&self, start: &[u8], end: &[u8], options: &ReadOptions) -> Result<()> {
        self.check_imports(options.ts, ranges::overlaps(start, end))?;
        let first = LazyCell::new(|| (Key::from_encoded(Bytes::copy_from_slice(start)), 0));
        for stripe in self.table.stripes.iter().filter(|stripe| !stripe.is_empty()) {
            let locks = stripe.locks.read();
            let from_start = locks.by_key.range(&*first..);
            for ((key, _), lock) in from_start.take_while(|((key, _), _)| end.is_empty() || key.encoded()[..] < *end) {
                options.check_lock(key, lock)?;
            }
        }
        Ok(())
    }

    /// Returns the key and `min_commit_ts` of each in-memory lock, in key order. A lock that is missing commits above the `max_ts`
    /// from before the call, unless its write is applied.
    pub fn locks_in_flight(&self) -> Vec<(Key, Ts)> {
        let mut all = self.table.ranges.first_keys();
        for stripe in self.table.stripes.iter().filter(|stripe| !stripe.is_empty()) {
            let locks = stripe.locks.read();
            all.extend(locks.by_key.iter().map(|((key, _), lock)| (key.clone(), lock.min_commit_ts)));
        }
        all.sort_unstable();
        all
    }

    /// Adds the in-memory locks of an async commit or 1PC, and returns its `min_commit_ts`. That is at least `lower_bound`, and
    /// above `max_ts` and each lock's `start_ts` and `for_update_ts`. Dropping the guard removes the locks.
    pub fn lock_keys(&self, locks: Vec<(Key, Lock)>, lower_bound: Ts) -> (Ts, Guard) {
        let above = |ts: Ts| Ts(ts.0.saturating_add(1));
        let own = locks.iter().map(|(_, lock)| lock.start_ts.max(lock.for_update_ts)).max();
        let mut min_commit_ts = above(self.max_ts().max(own.unwrap_or_default())).max(lower_bound);
        let mut keys = Vec::with_capacity(locks.len());
        for (key, mut lock) in locks {
            let stripe = self.table.stripe(&key);
            let mut locks = stripe.locks.write();
            stripe.count.fetch_add(1, SeqCst);
            min_commit_ts = min_commit_ts.max(above(self.max_ts()));
            lock.min_commit_ts = min_commit_ts;
            let id = locks.next_id;
            locks.next_id += 1;
            locks.by_key.insert((key.clone(), id), lock);
            keys.push((key, id));
        }
        let table = self.table.clone();
        (min_commit_ts, Guard { table, keys })
    }
}

/// Removes in-memory locks when dropped. Drop it only after their write is applied or can no longer be applied.
#[must_use]
pub struct Guard {
    table: Arc<Table>,
    keys: Vec<(Key, u64)>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        for entry in &self.keys {
            let stripe = self.table.stripe(&entry.0);
            let _freed_after_unlock = stripe.locks.write().by_key.remove(entry);
            stripe.count.fetch_sub(1, SeqCst);
        }
    }
}

impl std::fmt::Debug for Guard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Guard").field(&self.keys).finish()
    }
}

#[cfg(test)]
mod interleavings;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::LockKind;

    fn key(key: &str) -> Key {
        Key::from_user(key.as_bytes())
    }

    fn lock(name: &str, start_ts: u64) -> (Key, Lock) {
        let primary = Bytes::copy_from_slice(name.as_bytes());
        (key(name), Lock::new(LockKind::Put, primary, Ts(start_ts), 3000))
    }

    fn at(ts: u64) -> ReadOptions {
        ReadOptions::snapshot(Ts(ts))
    }

    fn is_locked(result: Result<()>) -> bool {
        match result {
            Ok(()) => false,
            Err(Error::Locked(_)) => true,
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn min_commit_ts_exceeds_earlier_reads_and_the_lock_blocks_later_reads() {
        let concurrency = ConcurrencyManager::new(Ts(10), Default::default());
        for ts in [Ts(30), Ts(20), Ts::MAX] {
            concurrency.raise_max_ts(ts);
        }
        let (min_commit_ts, guard) = concurrency.lock_keys(vec![lock("a", 25), lock("c", 25)], Ts(0));
        assert_eq!(min_commit_ts, Ts(31));
        assert!(!is_locked(concurrency.check_key(&key("a"), &at(30))), "it commits above");
        assert!(is_locked(concurrency.check_key(&key("a"), &at(31))));
        assert!(!is_locked(concurrency.check_key(&key("b"), &at(40))));
        drop(guard);
        assert!(
            !is_locked(concurrency.check_key(&key("a"), &at(31))),
            "its snapshot will show it"
        );
        assert!(concurrency.table.stripes.iter().all(Stripe::is_empty));
    }

    /// A prewrite under the old region is still in flight when one under the new region locks the key.
    #[test]
    fn a_guard_removes_only_its_own_lock() {
        for second_start_ts in [25, 26] {
            let concurrency = ConcurrencyManager::new(Ts(1), Default::default());
            let (_, first) = concurrency.lock_keys(vec![lock("a", 25), lock("a", 25)], Ts(0));
            let (_, second) = concurrency.lock_keys(vec![lock("a", second_start_ts)], Ts(0));
            drop(first);
            assert!(is_locked(concurrency.check_key(&key("a"), &at(40))));
            drop(second);
            assert!(!is_locked(concurrency.check_range(b"", b"", &at(40))));
        }
    }

    #[test]
    fn reads_raise_max_ts_no_further_than_the_horizon() {
        let concurrency = ConcurrencyManager::new(Ts(10), Default::default());
        concurrency.raise_max_ts_limit(Ts(100));
        concurrency.raise_max_ts_limit(Ts(90));
        concurrency.raise_max_ts(Ts::MAX);
        assert_eq!(concurrency.max_ts(), Ts(10));
        concurrency.raise_max_ts(Ts(u64::MAX - 1));
        assert_eq!(concurrency.max_ts(), Ts(100));
    }

    #[test]
    fn min_commit_ts_is_above_the_transactions_own_timestamps_and_not_below_the_floor() {
        let concurrency = ConcurrencyManager::new(Ts(1), Default::default());
        assert_eq!(concurrency.lock_keys(vec![lock("a", 25)], Ts(0)).0, Ts(26));
        assert_eq!(concurrency.lock_keys(vec![lock("a", 25)], Ts(40)).0, Ts(40));
        let (key, mut lock) = lock("a", 25);
        lock.for_update_ts = Ts(50);
        assert_eq!(concurrency.lock_keys(vec![(key, lock)], Ts(40)).0, Ts(51));
    }

    #[test]
    fn ranges_are_half_open() {
        let concurrency = ConcurrencyManager::new(Ts(1), Default::default());
        let (_, _guard) = concurrency.lock_keys(vec![lock("b", 5), lock("d", 5)], Ts(0));
        let range = |start: &str, end: &str| {
            let bound = |name: &str| match name {
                "" => Bytes::new(),
                name => key(name).encoded().clone(),
            };
            is_locked(concurrency.check_range(&bound(start), &bound(end), &at(9)))
        };
        let cases = [
            ("", "", true),
            ("a", "b", false),
            ("a", "c", true),
            ("b", "c", true),
            ("c", "d", false),
            ("c", "", true),
            ("e", "", false),
        ];
        for (start, end, locked) in cases {
            assert_eq!(range(start, end), locked, "[{start}, {end})");
        }
    }

    /// Each prewrite has keys in several stripes, and races with readers of each key and of the whole range.
    #[test]
    fn readers_and_prewrites_on_threads_never_miss_each_other() {
        const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
        const READERS: u64 = 8;
        let concurrency = ConcurrencyManager::new(Ts(1), Default::default());
        let (barrier, missed_up_to) = (std::sync::Barrier::new(READERS as usize + 1), AtomicU64::new(0));
        let rounds = (1..=1000).map(|round| round * 100);
        let read = |reader: u64| {
            for ts in rounds.clone().map(|start_ts| start_ts + 1 + reader) {
                barrier.wait();
                concurrency.raise_max_ts(Ts(ts));
                let result = match NAMES.get(reader as usize) {
                    Some(name) => concurrency.check_key(&key(name), &at(ts)),
                    None => concurrency.check_range(b"", b"", &at(ts)),
                };
                if !is_locked(result) {
                    missed_up_to.fetch_max(ts, SeqCst);
                }
                barrier.wait();
            }
        };
        let mut violations = Vec::new();
        std::thread::scope(|scope| {
            for reader in 0..READERS {
                scope.spawn(move || read(reader));
            }
            for start_ts in rounds.clone() {
                barrier.wait();
                let (min_commit_ts, _guard) = concurrency.lock_keys(NAMES.map(|name| lock(name, start_ts)).into(), Ts(0));
                barrier.wait();
                violations.extend((min_commit_ts.0 <= missed_up_to.load(SeqCst)).then_some(min_commit_ts));
            }
        });
        assert_eq!(violations, [], "reads missed these commits");
    }
}
