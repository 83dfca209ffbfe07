//! [`MemoryLocks`]: pessimistic locks that exist only in the memory of the region's leader. Most pessimistic locks are soon
//! prewritten or released, so replicating them would be wasted work.
//!
//! A lock is valid for the term and range version of the snapshot under which it was granted, and is lost when either changes.
//! That is safe because a prewrite accepts a missing lock only if the key has no newer record. So the transaction fails only if
//! another one has used the key in the meantime.
//!
//! Before a planned change, [`Command::PersistLocks`](crate::Command::PersistLocks) persists the locks and disables new in-memory
//! locks for a while. Memory is limited per region and in total. A lock that does not fit is replicated like any other.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use base::{MonoTime, RegionId};
use bytes::Bytes;
use engine::kv::RegionSnapshot;

use crate::key::Key;
use crate::lock::Lock;

/// The maximum size of one region's locks.
const REGION_BYTES_MAX: usize = 512 << 10;
/// How long in-memory locks stay disabled in a region whose leader or range is about to change.
const CLOSE_DURATION: Duration = Duration::from_secs(5);
/// When memory is full, a region that has been idle for this long loses its locks.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The minimum interval between two searches for such regions.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The size of an entry without its key and its primary.
const ENTRY_BYTES: usize = 200;

/// The leader term and range version in which a region's in-memory locks are valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TermAndEpoch {
    pub region: RegionId,
    pub term: u64,
    pub version: u64,
}

impl TermAndEpoch {
    pub fn of(snapshot: &dyn RegionSnapshot) -> TermAndEpoch {
        let region = snapshot.region();
        TermAndEpoch {
            region: RegionId(region.id),
            term: snapshot.term(),
            version: region.region_epoch.as_ref().map_or(0, |epoch| epoch.version),
        }
    }
}

#[derive(Debug, Default)]
struct Region {
    term: u64,
    version: u64,
    locks: BTreeMap<Key, Lock>,
    bytes: usize,
    /// When a command last checked the region's capacity for new locks.
    last_used: Option<MonoTime>,
}

/// A copy of the in-memory locks in one range.
#[derive(Debug, Default)]
pub struct MemoryLockSnapshot {
    term_epoch: TermAndEpoch,
    locks: BTreeMap<Key, Lock>,
}

impl MemoryLockSnapshot {
    /// Returns the locks that are still valid in the term and range version of a snapshot that was taken after this copy.
    pub fn valid_for(self, snapshot: &dyn RegionSnapshot) -> BTreeMap<Key, Lock> {
        if self.term_epoch < TermAndEpoch::of(snapshot) {
            BTreeMap::new()
        } else {
            self.locks
        }
    }
}

/// The in-memory pessimistic locks of the regions in one stripe.
#[derive(Debug, Default)]
pub struct MemoryLocks {
    regions: BTreeMap<RegionId, Region>,
    /// The regions that accept no in-memory locks in the given term and version, until the given time.
    closed: BTreeMap<RegionId, (TermAndEpoch, MonoTime)>,
    /// The size of the locks in all stripes.
    store_bytes: Arc<AtomicUsize>,
    store_bytes_max: usize,
    /// The time of the last search for idle regions.
    last_sweep: MonoTime,
}

impl MemoryLocks {
    pub fn new(store_bytes: Arc<AtomicUsize>, store_bytes_max: usize) -> MemoryLocks {
        MemoryLocks {
            store_bytes,
            store_bytes_max,
            ..MemoryLocks::default()
        }
    }

    /// Disables new in-memory locks in the region for a while.
    pub fn close(&mut self, now: MonoTime, term_epoch: TermAndEpoch) {
        self.closed.retain(|_, (_, until)| *until > now);
        self.closed.insert(term_epoch.region, (term_epoch, now + CLOSE_DURATION));
    }

    /// Returns true if the region may keep another lock in memory.
    pub fn has_capacity(&mut self, now: MonoTime, term_epoch: TermAndEpoch) -> bool {
        if let Some(region) = self.regions.get_mut(&term_epoch.region) {
            region.last_used = Some(now);
        }
        if self.store_bytes() >= self.store_bytes_max && now >= self.last_sweep + SWEEP_INTERVAL {
            self.last_sweep = now;
            // This store no longer leads most of the idle regions.
            self.regions.retain(|_, region| {
                let is_idle = now.since(*region.last_used.get_or_insert(now)) >= IDLE_TIMEOUT;
                if is_idle {
                    self.store_bytes.fetch_sub(region.bytes, Relaxed);
                }
                !is_idle
            });
        }
        let closed = self.closed.get(&term_epoch.region);
        if closed.is_some_and(|(of, until)| *of == term_epoch && *until > now) {
            return false;
        }
        let of_region = self.regions.get(&term_epoch.region).map_or(0, |region| region.bytes);
        of_region < REGION_BYTES_MAX && self.store_bytes() < self.store_bytes_max
    }

    fn store_bytes(&self) -> usize {
        self.store_bytes.load(Relaxed)
    }

    /// Returns the locks on `keys`.
    pub fn on_keys<'a>(&mut self, term_epoch: TermAndEpoch, keys: impl Iterator<Item = &'a Key>) -> BTreeMap<Key, Lock> {
        let Some(region) = self.region(term_epoch) else {
            return BTreeMap::new();
        };
        keys.filter_map(|key| Some((key.clone(), region.locks.get(key)?.clone())))
            .collect()
    }

    /// Returns the locks in the encoded range `[start, end)`. An empty end is unbounded.
    pub fn in_range(&self, region: RegionId, start: &[u8], end: &[u8]) -> MemoryLockSnapshot {
        let Some(held) = self.regions.get(&region) else {
            return MemoryLockSnapshot::default();
        };
        let start = Key::from_encoded(Bytes::copy_from_slice(start));
        let range = held.locks.range((Bound::Included(start), Bound::Unbounded));
        MemoryLockSnapshot {
            term_epoch: TermAndEpoch {
                region,
                term: held.term,
                version: held.version,
            },
            locks: range
                .take_while(|(key, _)| end.is_empty() || key.encoded()[..] < *end)
                .map(|(key, lock)| (key.clone(), lock.clone()))
                .collect(),
        }
    }

    /// Returns all locks that are valid in `term_epoch`.
    pub fn all(&mut self, term_epoch: TermAndEpoch) -> BTreeMap<Key, Lock> {
        self.region(term_epoch).map(|region| region.locks.clone()).unwrap_or_default()
    }

    /// Inserts and removes locks in the given order. Changes from an outdated term or version are ignored.
    pub fn apply(&mut self, term_epoch: TermAndEpoch, changes: impl IntoIterator<Item = (Key, Option<Lock>)>) {
        for (key, lock) in changes {
            match lock {
                Some(lock) => self.grant(term_epoch, key, lock),
                None => self.drop_lock(term_epoch, &key),
            }
        }
        if self
            .regions
            .get(&term_epoch.region)
            .is_some_and(|region| region.locks.is_empty())
        {
            self.regions.remove(&term_epoch.region);
        }
    }

    fn grant(&mut self, term_epoch: TermAndEpoch, key: Key, lock: Lock) {
        if self.region(term_epoch).is_none() {
            let newer = self.regions.contains_key(&term_epoch.region);
            if newer {
                return;
            }
            let TermAndEpoch { region, term, version } = term_epoch;
            let empty = Region {
                term,
                version,
                ..Region::default()
            };
            self.regions.insert(region, empty);
        }
        self.drop_lock(term_epoch, &key);
        let region = self
            .regions
            .get_mut(&term_epoch.region)
            .expect("the region was found or inserted above");
        let bytes = entry_bytes(&key, &lock);
        region.bytes += bytes;
        self.store_bytes.fetch_add(bytes, Relaxed);
        region.locks.insert(key, lock);
    }

    fn drop_lock(&mut self, term_epoch: TermAndEpoch, key: &Key) {
        let Some(region) = self.region(term_epoch) else { return };
        if let Some(lock) = region.locks.remove(key) {
            let bytes = entry_bytes(key, &lock);
            region.bytes -= bytes;
            self.store_bytes.fetch_sub(bytes, Relaxed);
        }
    }

    /// Returns the region's locks if they belong to `term_epoch`. Drops older locks, and does not return newer ones.
    fn region(&mut self, term_epoch: TermAndEpoch) -> Option<&mut Region> {
        let at = (term_epoch.term, term_epoch.version);
        let found = self.regions.get(&term_epoch.region)?;
        if (found.term, found.version) < at {
            self.store_bytes.fetch_sub(found.bytes, Relaxed);
            self.regions.remove(&term_epoch.region);
            return None;
        }
        self.regions
            .get_mut(&term_epoch.region)
            .filter(|region| (region.term, region.version) == at)
    }
}

fn entry_bytes(key: &Key, lock: &Lock) -> usize {
    ENTRY_BYTES + key.encoded().len() + lock.primary.len()
}

#[cfg(test)]
mod tests {
    use base::Ts;

    use super::*;
    use crate::lock::LockKind;

    fn key(name: &str) -> Key {
        Key::from_user(name.as_bytes())
    }

    fn lock(start_ts: u64) -> Lock {
        Lock::new(LockKind::Pessimistic, "primary".into(), Ts(start_ts), 3000)
    }

    fn term_epoch(term: u64) -> TermAndEpoch {
        TermAndEpoch {
            region: RegionId(1),
            term,
            version: 1,
        }
    }

    fn names(locks: BTreeMap<Key, Lock>) -> Vec<String> {
        let name = |key: Key| String::from_utf8(key.user().expect("own").to_vec()).expect("own");
        locks.into_keys().map(name).collect()
    }

    #[test]
    fn locks_are_lost_when_the_term_changes() {
        let mut memory = MemoryLocks::default();
        memory.apply(term_epoch(5), [(key("a"), Some(lock(1))), (key("b"), Some(lock(2)))]);
        let all = [key("a"), key("b"), key("c")];
        assert_eq!(names(memory.on_keys(term_epoch(5), all.iter())), ["a", "b"]);
        assert!(memory.on_keys(term_epoch(4), all.iter()).is_empty());
        memory.apply(term_epoch(4), [(key("c"), Some(lock(3))), (key("a"), None)]);
        assert_eq!(
            names(memory.on_keys(term_epoch(5), all.iter())),
            ["a", "b"],
            "an older term changes nothing"
        );
        assert!(memory.on_keys(term_epoch(6), all.iter()).is_empty());
        assert!(memory.on_keys(term_epoch(5), all.iter()).is_empty(), "a newer term was seen");
        assert_eq!((memory.store_bytes(), memory.regions.len()), (0, 0));
    }

    #[test]
    fn bytes_are_counted_and_bounded() {
        let mut memory = MemoryLocks::new(Arc::default(), 1 << 20);
        for _ in 0..2 {
            memory.apply(term_epoch(5), [(key("a"), Some(lock(1)))]);
            assert_eq!(memory.store_bytes(), entry_bytes(&key("a"), &lock(1)));
        }
        memory.apply(term_epoch(5), [(key("a"), None), (key("b"), None)]);
        assert_eq!((memory.store_bytes(), memory.regions.len()), (0, 0));
        let many = (0..3000).map(|at| (key(&format!("{at}")), Some(lock(1))));
        memory.apply(term_epoch(5), many);
        let now = MonoTime(0);
        assert!(!memory.has_capacity(now, term_epoch(5)));
        let other = TermAndEpoch {
            region: RegionId(2),
            ..term_epoch(5)
        };
        assert!(memory.has_capacity(now, other));
        memory.store_bytes_max = REGION_BYTES_MAX;
        assert!(!memory.has_capacity(now, other));
    }

    #[test]
    fn closing_a_region_disables_in_memory_locks_temporarily() {
        let (now, mut memory) = (MonoTime(0), MemoryLocks::new(Arc::default(), 1 << 20));
        memory.close(now, term_epoch(5));
        assert!(!memory.has_capacity(now, term_epoch(5)) && memory.has_capacity(now, term_epoch(6)));
        assert!(memory.has_capacity(now + CLOSE_DURATION, term_epoch(5)), "it did not end");
    }

    #[test]
    fn ranges_are_half_open() {
        let mut memory = MemoryLocks::default();
        memory.apply(term_epoch(5), ["a", "b", "c", "d"].map(|name| (key(name), Some(lock(1)))));
        let range = |start: &str, end: &[u8]| names(memory.in_range(RegionId(1), key(start).encoded(), end).locks);
        assert_eq!(range("b", key("d").encoded()), ["b", "c"]);
        assert_eq!(range("c", b""), ["c", "d"]);
        assert!(memory.in_range(RegionId(2), b"", b"").locks.is_empty());
        assert_eq!(names(memory.all(term_epoch(5))).len(), 4);
    }
}
