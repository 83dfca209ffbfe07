//! GC safe points as a store knows them. Versions that only reads below the safe point can see may be gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use base::{Ts, codec};
use parking_lot::RwLock;
use proto::ferrite_raft as wire;

/// The first byte of a transactional key in API V2. Three bytes of keyspace id follow, and the encoding leaves all four in place.
const TXN_MODE: u8 = b'x';
const RAW_MODE: u8 = b'r';

/// The safe point of every key at one moment. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafePoints {
    /// For keys outside of `keyspaces`.
    shared: Ts,
    keyspaces: Arc<BTreeMap<u32, Ts>>,
    /// Every raw journal may be trimmed up to here. It stays behind `shared`, so that a keyspace can keep a longer journal.
    journal_floor: Ts,
}

impl SafePoints {
    /// The safe point of an encoded key.
    pub fn of(&self, key: &[u8]) -> Ts {
        keyspace_of(key).map_or(self.shared, |id| self.of_keyspace(id))
    }

    /// An upper bound of the safe points in the encoded range `[start, end)`. It is exact for a range within one keyspace or
    /// outside of all. An empty end is unbounded.
    pub fn of_range(&self, start: &[u8], end: &[u8]) -> Ts {
        self.bounds(start, end).1
    }

    /// The safe point of the raw journal for an encoded key. A keyspace can keep its journal longer than others, but not shorter,
    /// so the shared safe point is an upper bound for all.
    pub fn of_journal(&self, key: &[u8]) -> Ts {
        match keyspace_in(RAW_MODE, key) {
            Some(id) => self.of_keyspace(id).max(self.journal_floor).min(self.shared),
            None => self.of(key),
        }
    }

    /// [`SafePoints::of_range`] for the raw journal.
    pub fn of_journal_range(&self, start: &[u8], end: &[u8]) -> Ts {
        match keyspace_in(RAW_MODE, start) {
            Some(id) if !end.is_empty() && *end <= *end_of(RAW_MODE, id) => self.of_journal(start),
            _ => self.of_range(start, end),
        }
    }

    /// A lower bound of the safe points in a range, and [`SafePoints::of_range`].
    pub(super) fn bounds(&self, start: &[u8], end: &[u8]) -> (Ts, Ts) {
        let ends_by = |limit: &[u8]| !end.is_empty() && end <= limit;
        match keyspace_of(start) {
            Some(id) if ends_by(&end_of(TXN_MODE, id)) => (self.of_keyspace(id), self.of_keyspace(id)),
            None if ends_by(&[TXN_MODE]) || start.first() > Some(&TXN_MODE) => (self.shared, self.shared),
            first => {
                let last = keyspace_of(end).unwrap_or(u32::MAX);
                let within = self.keyspaces.range(first.unwrap_or(0)..).take_while(|(id, _)| **id <= last);
                within.fold((self.shared, self.shared), |(low, high), (_, ts)| {
                    (low.min(*ts), high.max(*ts))
                })
            }
        }
    }

    /// The safe point that holds for every key.
    pub fn lowest(&self) -> Ts {
        self.keyspaces.values().copied().fold(self.shared, Ts::min)
    }

    /// No key has a higher safe point.
    pub fn highest(&self) -> Ts {
        self.keyspaces.values().copied().fold(self.shared, Ts::max)
    }

    /// Returns true if the safe point of any key is higher here than in `other`.
    pub fn exceeds(&self, other: &SafePoints) -> bool {
        let mut ids = self.keyspaces.keys().chain(other.keyspaces.keys());
        self.shared > other.shared
            || self.journal_floor > other.journal_floor
            || ids.any(|&id| self.of_keyspace(id) > other.of_keyspace(id))
    }

    /// Returns the same safe points for a store that has trimmed every raw journal up to the shared one.
    pub fn with_trimmed_journals(self) -> SafePoints {
        let journal_floor = self.shared;
        SafePoints { journal_floor, ..self }
    }

    /// Returns the form sent to other stores, or `None` if [`SafePoints::lowest`] applies to every key.
    pub fn to_wire(&self) -> Option<wire::SafePoints> {
        (!self.keyspaces.is_empty()).then(|| wire::SafePoints {
            shared: self.shared.0,
            keyspaces: self.keyspaces.iter().map(|(id, ts)| (*id, ts.0)).collect(),
            journal_floor: (self.journal_floor < self.shared).then_some(self.journal_floor.0),
        })
    }

    fn of_keyspace(&self, id: u32) -> Ts {
        self.keyspaces.get(&id).copied().unwrap_or(self.shared)
    }

    /// For each key, the higher of the two safe points.
    fn union(&self, other: &SafePoints) -> SafePoints {
        let ids = self.keyspaces.keys().chain(other.keyspaces.keys());
        let higher = |&id: &u32| (id, self.of_keyspace(id).max(other.of_keyspace(id)));
        SafePoints {
            shared: self.shared.max(other.shared),
            keyspaces: Arc::new(ids.map(higher).collect()),
            journal_floor: self.journal_floor.max(other.journal_floor),
        }
    }
}

impl From<Ts> for SafePoints {
    fn from(shared: Ts) -> SafePoints {
        SafePoints {
            shared,
            keyspaces: Arc::default(),
            journal_floor: shared,
        }
    }
}

impl From<wire::SafePoints> for SafePoints {
    fn from(wire: wire::SafePoints) -> SafePoints {
        SafePoints {
            shared: Ts(wire.shared),
            keyspaces: Arc::new(wire.keyspaces.into_iter().map(|(id, ts)| (id, Ts(ts))).collect()),
            journal_floor: Ts(wire.journal_floor.unwrap_or(wire.shared)),
        }
    }
}

fn keyspace_of(key: &[u8]) -> Option<u32> {
    keyspace_in(TXN_MODE, key)
}

/// Returns the encoded key after all keys of a keyspace.
fn end_of(mode: u8, id: u32) -> Vec<u8> {
    codec::encode_bytes(&((u32::from(mode) << 24) + id + 1).to_be_bytes())
}

fn keyspace_in(mode: u8, key: &[u8]) -> Option<u32> {
    match *key {
        [first, a, b, c, ..] if first == mode => Some(u32::from_be_bytes([0, a, b, c])),
        _ => None,
    }
}

/// A store's current [`SafePoints`], which only rise. Clones share them.
///
/// They are raised before the store drops anything under them, and before it takes in data from a store that did.
#[derive(Clone, Debug, Default)]
pub struct SafePoint(Arc<Current>);

/// The atomics summarize `all` and change under its write lock, so that most reads and Raft messages need no lock.
#[derive(Debug, Default)]
struct Current {
    all: RwLock<SafePoints>,
    lowest: AtomicU64,
    highest: AtomicU64,
    version: AtomicU64,
}

impl SafePoint {
    pub fn all(&self) -> SafePoints {
        self.0.all.read().clone()
    }

    /// See [`SafePoints::lowest`].
    pub fn lowest(&self) -> Ts {
        Ts(self.0.lowest.load(SeqCst))
    }

    /// See [`SafePoints::highest`].
    pub fn highest(&self) -> Ts {
        Ts(self.0.highest.load(SeqCst))
    }

    /// Increases with every change. A later call of [`SafePoint::all`] includes that change.
    pub fn version(&self) -> u64 {
        self.0.version.load(SeqCst)
    }

    /// Raises the safe point of every key to at least `to`.
    pub fn raise(&self, to: Ts) {
        if to > self.lowest() {
            self.raise_each(&to.into());
        }
    }

    /// Raises the safe point of every key to at least the one that `to` has for it.
    pub fn raise_each(&self, to: &SafePoints) {
        let mut all = self.0.all.write();
        // Each command of a GC round comes here with the same map, and a union takes time per keyspace.
        if to.shared <= all.shared && Arc::ptr_eq(&to.keyspaces, &all.keyspaces) {
            return;
        }
        let mut raised = all.union(to);
        if raised.keyspaces == to.keyspaces {
            raised.keyspaces = to.keyspaces.clone();
        }
        if raised != *all {
            self.0.highest.store(raised.highest().0, SeqCst);
            self.0.lowest.store(raised.lowest().0, SeqCst);
            self.0.version.fetch_add(1, SeqCst);
        }
        *all = raised;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(shared: u64, keyspaces: &[(u32, u64)]) -> SafePoints {
        let keyspaces = keyspaces.iter().copied().collect();
        wire::SafePoints {
            shared,
            keyspaces,
            journal_floor: None,
        }
        .into()
    }

    #[test]
    fn keys_and_ranges_have_the_safe_point_of_their_keyspace() {
        let points = points(50, &[(1, 90), (2, 10), (0xff_ffff, 20)]);
        let key = codec::encode_bytes;
        let of = [&b"x\0\0\x01k"[..], b"x\0\0\x02", b"x\0\0\x03k", b"t\0\0\x01k"].map(|user| points.of(&key(user)).0);
        assert_eq!(of, [90, 10, 50, 50]);
        let of_range = |start: &[u8], end: &[u8]| points.of_range(&key(start), &key(end)).0;
        assert_eq!(of_range(b"x\0\0\x02", b"x\0\0\x03"), 10);
        assert_eq!(of_range(b"x\xff\xff\xff", b"y\0\0\0"), 20);
        assert_eq!(of_range(b"m", b"u"), 50);
        assert_eq!(of_range(b"x\0\0\0", b"x\0\0\x01k"), 90);
        assert_eq!(points.bounds(b"", b""), (Ts(10), Ts(90)));
        assert_eq!(points.bounds(&key(b"x\0\0\x02k"), &key(b"x\0\0\x09")), (Ts(10), Ts(50)));
    }

    #[test]
    fn a_keyspace_keeps_what_is_left_of_its_raw_journal() {
        let (store, key) = (SafePoint::default(), |id| codec::encode_bytes(&[RAW_MODE, 0, 0, id]));
        let journals = |points: SafePoints| [1, 2, 3, 4].map(|id| points.of_journal_range(&key(id), &key(id + 1)).0);
        store.raise_each(&points(50, &[(1, 90), (2, 10)]));
        assert_eq!(journals(store.all()), [50; 4]);
        store.raise_each(&SafePoints {
            journal_floor: Ts(0),
            ..points(70, &[(1, 90), (2, 10), (3, 60)])
        });
        assert_eq!(journals(store.all()), [70, 50, 60, 70]);
        assert_eq!(store.all().of_journal_range(&key(2), &key(4)), Ts(70));
        assert_eq!(store.all().to_wire().map(SafePoints::from), Some(store.all()));
    }

    #[test]
    fn safe_points_only_rise_in_whatever_order_they_arrive() {
        let (older, newer) = (points(10, &[(1, 30)]), points(50, &[(1, 40), (2, 10)]));
        for order in [[&older, &newer], [&newer, &older]] {
            let current = SafePoint::default();
            order.into_iter().for_each(|points| current.raise_each(points));
            let version = current.version();
            current.raise(newer.lowest());
            assert_eq!((current.all(), current.version()), (newer.clone(), version));
            assert_eq!((current.lowest(), current.highest()), (Ts(10), Ts(50)));
        }
    }
}
