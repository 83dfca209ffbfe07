//! A [`Memtable`] holds the unflushed writes of one column family (RFC 9).
//!
//! Keys are indexed by a hash table, and sorted only when a cursor needs them. Most replicas are never read, and most reads are
//! point lookups. A write is then only an append, and the keys are sorted once, during the flush.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, Hasher};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{Bytes, BytesMut};
use hashbrown::HashTable;
use parking_lot::{Mutex, RwLock};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::span::Span;
use super::{SHARE_FROM, prefix};
use crate::{Cf, Op, Result};

/// The memory overhead of a change, in addition to its key and value.
const CHANGE_BYTES: u64 = 64;
/// Short keys and values are packed into buffers of this size.
const PIECE_BYTES: usize = 32 << 10;
/// The first cursors sort the new keys themselves. After this many, the writer keeps the keys sorted, so that readers do not
/// wait.
const WALKS_LAZY: u32 = 8;
/// The number of keys that a cursor fetches at once. It starts small, because most scans are short.
const STEP_MIN: usize = 2;
const STEP_MAX: usize = 64;
/// The number of keys sampled for a size estimate.
const SAMPLE: usize = 4096;
/// A memtable lists the keys of its first deletes, up to this many.
pub const DELETES_LISTED: usize = 4096;

/// The memtables of all families at one moment.
#[derive(Clone, Default)]
pub struct Memory {
    /// The memtables that receive writes.
    pub active: [Arc<Memtable>; Cf::ALL.len()],
    /// The older memtables that are being flushed.
    pub sealed: [Option<Arc<Memtable>>; Cf::ALL.len()],
}

impl Memory {
    /// Inserts the changes of a batch that belong to `cf`, and returns their accounted size.
    pub fn insert(&self, cf: Cf, seqno: u64, ops: &[Op]) -> u64 {
        self.active[cf as usize].insert(seqno, ops.iter().filter(|op| op.cf() == cf))
    }

    /// Returns the memtables of a column family, newest first.
    pub fn of(&self, cf: Cf) -> impl DoubleEndedIterator<Item = &Arc<Memtable>> {
        std::iter::once(&self.active[cf as usize]).chain(&self.sealed[cf as usize])
    }
}

/// An append-only table for one writer and any number of readers.
pub struct Memtable {
    /// A random hash seed, which prevents collision attacks.
    seed: u64,
    entries: RwLock<Entries>,
    /// A sorted index of a prefix of the slots. Its lock is taken before that of `entries`.
    order: RwLock<BTreeMap<Bytes, u32>>,
    walks: AtomicU32,
    /// The length and the sorted keys of a prefix of `put_slots`, extended on demand. Its lock is taken before that of `entries`.
    put_order: Mutex<(usize, BTreeSet<Bytes>)>,
}

#[derive(Default)]
struct Entries {
    /// One slot for each key, in insertion order.
    slots: Vec<Slot>,
    versions: Vec<Version>,
    deletes: u64,
    /// The slots of the first [`DELETES_LISTED`] deletes.
    deleted_slots: Vec<u32>,
    /// The size of the values in this memtable that were deleted again.
    deleted_bytes: u64,
    /// The slots that got a [put record](crate::PUT_TAG) in the write column family.
    put_slots: Vec<u32>,
    /// Hash of a key and its slot.
    by_hash: HashTable<(u32, u32)>,
    /// The hashes of the [prefixes](prefix) of the keys.
    prefixes: HashTable<u32>,
    /// Keys are stored separately from values, so that sorting touches little memory.
    key_piece: BytesMut,
    value_piece: BytesMut,
}

struct Slot {
    key: Bytes,
    newest: u32,
    began_by_put: bool,
}

struct Version {
    seqno: u64,
    /// `None` for a deletion.
    value: Option<Bytes>,
    older: Option<u32>,
}

/// The state of a key as a reader sees it.
pub struct Entry {
    pub key: Bytes,
    /// `None` if it is deleted.
    pub value: Option<Bytes>,
}

/// The last state of a key.
pub struct Newest<'a> {
    pub key: &'a [u8],
    /// `None` if it is deleted.
    pub value: Option<&'a [u8]>,
    /// True if the key's first change in this memtable is a put.
    pub began_by_put: bool,
}

impl Default for Memtable {
    fn default() -> Memtable {
        Memtable {
            // The standard library seeds its hashers from the system's random source.
            seed: std::hash::RandomState::new().build_hasher().finish(),
            entries: RwLock::default(),
            order: RwLock::default(),
            walks: AtomicU32::new(0),
            put_order: Mutex::default(),
        }
    }
}

impl Memtable {
    /// Inserts the changes of one batch, and returns their accounted size. `seqno` must not decrease.
    fn insert<'a>(&self, seqno: u64, ops: impl Iterator<Item = &'a Op>) -> u64 {
        let mut ops = ops.peekable();
        if ops.peek().is_none() {
            return 0;
        }
        let mut entries = self.entries.write();
        let mut bytes = 0;
        for op in ops {
            bytes += entries.insert(self.hash(op.key()), seqno, op);
            if op.cf() == prefix::CF
                && let Some(hash) = prefix::of_key(op.key()).map(|prefix| self.hash(prefix))
            {
                let entry = entries
                    .prefixes
                    .entry(spread(hash), |other| *other == hash, |other| spread(*other));
                entry.or_insert(hash);
            }
        }
        drop(entries);
        if self.walks.load(Ordering::Relaxed) >= WALKS_LAZY {
            self.sort();
        }
        bytes
    }

    /// Looks up `key` in the batches below `seqno`. Returns `None` if they did not write it, and `Some(None)` if they deleted it.
    pub fn get(&self, key: &[u8], seqno: u64) -> Option<Option<Bytes>> {
        let hash = self.hash(key);
        let entries = self.entries.read();
        let slot = &entries.slots[entries.find(hash, key)?];
        Some(entries.version(slot, seqno)?.value.as_ref().map(hand_out))
    }

    /// Iterates over the batches below `seqno`, which must be fully inserted, within ordered `bounds`. The keys and values share
    /// their buffers with others; see [`hand_out`].
    pub fn walk(self: &Arc<Self>, bounds: [Bound<&[u8]>; 2], seqno: u64, forward: bool) -> Walk {
        if self.walks.load(Ordering::Relaxed) < WALKS_LAZY {
            self.walks.fetch_add(1, Ordering::Relaxed);
        }
        self.sort();
        let mut walk = Walk {
            memtable: self.clone(),
            seqno,
            forward,
            rest: None,
            taken: VecDeque::new(),
            step: STEP_MIN,
        };
        walk.take_from(bounds);
        walk
    }

    /// Returns false only if no key has `prefix`. For [`prefix::CF`] only.
    pub fn may_have_prefix(&self, prefix: &[u8]) -> bool {
        let hash = self.hash(prefix);
        self.entries
            .read()
            .prefixes
            .find(spread(hash), |other| *other == hash)
            .is_some()
    }

    /// Returns the first key of `span`, in a direction, that has ever had a [put record](crate::PUT_TAG) in this memtable.
    pub fn find_put(&self, span: &Span, forward: bool) -> Option<Bytes> {
        if span.is_empty() {
            return None;
        }
        let (sorted, order) = &mut *self.put_order.lock();
        let entries = self.entries.read();
        let new = entries.put_slots[*sorted..].iter();
        let new: Vec<_> = new.map(|slot| entries.slots[*slot as usize].key.clone()).collect();
        drop(entries);
        *sorted += new.len();
        order.extend(new);
        let mut keys = order.range::<[u8], _>(<(_, _)>::from(span.bounds()));
        if forward { keys.next() } else { keys.next_back() }.cloned()
    }

    /// Lends the last state of each key to `visit`, in key order. This blocks writers, so the memtable must be sealed.
    pub fn for_each_newest(&self, visit: impl FnMut(Newest<'_>) -> Result<()>) -> Result<()> {
        let entries = self.entries.read();
        let newest = entries.slots.iter().map(|slot| Newest {
            key: &slot.key,
            value: entries.versions[slot.newest as usize].value.as_deref(),
            began_by_put: slot.began_by_put,
        });
        let mut newest: Vec<_> = newest.collect();
        newest.sort_unstable_by_key(|entry| entry.key);
        newest.into_iter().try_for_each(visit)
    }

    /// Returns the number of deletes.
    pub fn deletes(&self) -> u64 {
        self.entries.read().deletes
    }

    /// The keys of the first [`DELETES_LISTED`] deletes, and the size of this memtable's values that were deleted again.
    pub fn deleted(&self) -> (Vec<Bytes>, u64) {
        let entries = self.entries.read();
        let keys = entries
            .deleted_slots
            .iter()
            .map(|slot| entries.slots[*slot as usize].key.clone());
        (keys.collect(), entries.deleted_bytes)
    }

    /// Returns true if it has a value or a tombstone in `span`.
    pub fn overlaps(&self, span: &Span) -> bool {
        self.entries.read().slots.iter().any(|slot| span.contains(&slot.key))
    }

    /// Estimates the size of the pairs in `[start, end)`. An empty `end` is unbounded.
    pub fn bytes_in(&self, start: &[u8], end: &[u8]) -> u64 {
        let entries = self.entries.read();
        let (count, sample) = (entries.slots.len(), entries.slots.len().min(SAMPLE));
        // Add jitter, because a fixed stride could align with writes that alternate between ranges.
        let draw = |number: usize| number * count / sample + (spread(number as u32) >> 32) as usize % (count / sample);
        let drawn = (0..sample).map(|number| &entries.slots[draw(number)]);
        let inside = drawn.filter(|slot| *slot.key >= *start && (end.is_empty() || *slot.key < *end));
        let value = |slot: &Slot| entries.versions[slot.newest as usize].value.as_ref().map_or(0, Bytes::len);
        let bytes: usize = inside.map(|slot| slot.key.len() + value(slot)).sum();
        (bytes as u64 * count as u64).checked_div(sample as u64).unwrap_or(0)
    }

    fn hash(&self, key: &[u8]) -> u32 {
        xxh3_64_with_seed(key, self.seed) as u32
    }

    /// Adds all new keys to `order`. This blocks neither lookups nor a writer that does not sort.
    fn sort(&self) {
        let count = self.entries.read().slots.len();
        if self.order.read().len() >= count {
            return;
        }
        let mut order = self.order.write();
        let entries = self.entries.read();
        let unsorted = entries.slots[order.len()..].iter().map(|slot| slot.key.clone());
        let mut new: Vec<(Bytes, u32)> = unsorted.zip(order.len() as u32..).collect();
        drop(entries);
        new.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        if new.len() > order.len() / 8 {
            order.append(&mut new.into_iter().collect())
        } else {
            order.extend(new)
        }
    }
}

/// Spreads a hash over all 64 bits, as the hash table requires.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Returns bytes that the caller may keep. Short ones are copied, because they would keep their whole buffer allocated.
pub fn hand_out(bytes: &Bytes) -> Bytes {
    if bytes.len() < SHARE_FROM {
        Bytes::copy_from_slice(bytes)
    } else {
        bytes.clone()
    }
}

/// Copies bytes into the memtable, because the input is often a slice of a much larger message.
fn keep(piece: &mut BytesMut, bytes: &[u8]) -> Bytes {
    if bytes.len() >= SHARE_FROM {
        return Bytes::copy_from_slice(bytes);
    }
    if piece.capacity() < bytes.len() {
        *piece = BytesMut::with_capacity(PIECE_BYTES);
    }
    piece.extend_from_slice(bytes);
    piece.split().freeze()
}

impl Entries {
    fn find(&self, hash: u32, key: &[u8]) -> Option<usize> {
        let is_it = |&(other, slot): &(u32, u32)| other == hash && self.slots[slot as usize].key == key;
        self.by_hash.find(spread(hash), is_it).map(|&(_, slot)| slot as usize)
    }

    fn insert(&mut self, hash: u32, seqno: u64, op: &Op) -> u64 {
        let value = match op {
            Op::Put { value, .. } => Some(keep(&mut self.value_piece, value)),
            Op::Delete { .. } => None,
        };
        let bytes = op.key().len() + value.as_ref().map_or(0, Bytes::len);
        let newest = u32::try_from(self.versions.len()).expect("a memtable holds some GiB at most");
        let slot = self.find(hash, op.key());
        if value.is_none() {
            self.count_delete(slot);
        }
        if op.cf() == Cf::Write && value.as_deref().is_some_and(crate::is_put) {
            self.put_slots.push(slot.unwrap_or(self.slots.len()) as u32);
        }
        let older = match slot {
            Some(slot) => Some(std::mem::replace(&mut self.slots[slot].newest, newest)),
            None => {
                let place = (hash, self.slots.len() as u32);
                self.by_hash.insert_unique(spread(hash), place, |&(hash, _)| spread(hash));
                self.slots.push(Slot {
                    key: keep(&mut self.key_piece, op.key()),
                    newest,
                    began_by_put: value.is_some(),
                });
                None
            }
        };
        self.versions.push(Version { seqno, value, older });
        bytes as u64 + CHANGE_BYTES
    }

    /// `slot` is that of the key, unless it is new.
    fn count_delete(&mut self, slot: Option<usize>) {
        let deleted = slot.and_then(|slot| self.versions[self.slots[slot].newest as usize].value.as_ref());
        self.deleted_bytes += deleted.map_or(0, Bytes::len) as u64;
        if self.deleted_slots.len() < DELETES_LISTED {
            self.deleted_slots.push(slot.unwrap_or(self.slots.len()) as u32);
        }
        self.deletes += 1;
    }

    /// Returns the newest version below `seqno`.
    fn version(&self, slot: &Slot, seqno: u64) -> Option<&Version> {
        let mut version = &self.versions[slot.newest as usize];
        while version.seqno >= seqno {
            version = &self.versions[version.older? as usize];
        }
        Some(version)
    }
}

/// An iterator over a range in one direction. It holds no lock between steps.
pub struct Walk {
    memtable: Arc<Memtable>,
    seqno: u64,
    forward: bool,
    /// The bounds of the range that has not been fetched, if any remains.
    rest: Option<[Bound<Bytes>; 2]>,
    taken: VecDeque<Entry>,
    step: usize,
}

impl Walk {
    /// Returns the next key.
    pub fn peek(&mut self) -> Option<&Bytes> {
        if self.taken.is_empty()
            && let Some(rest) = self.rest.take()
        {
            self.take_from(rest.each_ref().map(|bound| bound.as_ref().map(|key| &**key)));
        }
        self.taken.front().map(|entry| &entry.key)
    }

    fn take_from(&mut self, [low, high]: [Bound<&[u8]>; 2]) {
        let order = self.memtable.order.read();
        let entries = self.memtable.entries.read();
        let entry = |(_, &slot): (&Bytes, &u32)| {
            let slot = &entries.slots[slot as usize];
            entries.version(slot, self.seqno).map(|version| Entry {
                key: slot.key.clone(),
                value: version.value.clone(),
            })
        };
        let seen = order.range::<[u8], _>((low, high)).filter_map(entry);
        if self.forward {
            self.taken.extend(seen.take(self.step))
        } else {
            self.taken.extend(seen.rev().take(self.step))
        }
        if let Some(last) = self.taken.get(self.step - 1) {
            let passed = Bound::Excluded(last.key.clone());
            self.rest = Some(if self.forward {
                [passed, high.map(Bytes::copy_from_slice)]
            } else {
                [low.map(Bytes::copy_from_slice), passed]
            });
        }
        self.step = (self.step * 4).min(STEP_MAX);
    }
}

impl Iterator for Walk {
    type Item = Entry;

    fn next(&mut self) -> Option<Entry> {
        self.peek()?;
        self.taken.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeBounds;

    use proptest::prelude::*;

    use super::*;

    fn key(number: u16) -> Bytes {
        number.to_be_bytes().to_vec().into()
    }

    fn op(number: u16, value: Option<Bytes>) -> Op {
        let (cf, key) = (Cf::Default, key(number));
        match value {
            Some(value) => Op::Put { cf, key, value },
            None => Op::Delete { cf, key },
        }
    }

    proptest! {
        /// Cursors start between batches and are read after the last one, so both readers and the writer sort keys.
        #[test]
        fn readers_see_the_batches_below_their_number(
            batches in prop::collection::vec((prop::collection::vec((0..200u16, any::<bool>()), 1..20), any::<bool>()), 1..40),
            (low, high, forward) in (0..100u16, 100..200u16, any::<bool>()),
        ) {
            let (memtable, mut model, mut readers) = (Arc::<Memtable>::default(), BTreeMap::new(), Vec::new());
            let (low, high) = (key(low), key(high));
            let bounds = [Bound::Excluded(&low[..]), Bound::Included(&high[..])];
            for (seqno, (changes, is_read)) in (1..).zip(batches) {
                let mut ops = Vec::new();
                for (place, (number, is_put)) in changes.into_iter().enumerate() {
                    let value = is_put.then(|| Bytes::from(format!("{seqno}.{place}").repeat(place * place)));
                    ops.push(op(number, value.clone()));
                    model.insert(key(number), value);
                }
                memtable.insert(seqno, ops.iter());
                if is_read {
                    readers.push((seqno + 1, memtable.walk(bounds, seqno + 1, forward), model.clone()));
                }
            }
            for (seqno, walk, model) in readers {
                for key in (0..200).map(key) {
                    prop_assert_eq!(memtable.get(&key, seqno), model.get(&key).cloned());
                }
                let is_inside = |key: &Bytes| RangeBounds::<[u8]>::contains(&(bounds[0], bounds[1]), &key[..]);
                let mut expected: Vec<_> = model.into_iter().filter(|(key, _)| is_inside(key)).collect();
                if !forward {
                    expected.reverse();
                }
                prop_assert_eq!(walk.map(|entry| (entry.key, entry.value)).collect::<Vec<_>>(), expected);
            }
        }
    }

    #[test]
    fn sorting_is_lazy_until_cursors_are_frequent() {
        let memtable = Arc::<Memtable>::default();
        for number in 0..WALKS_LAZY as u16 {
            memtable.insert(1, [op(number, None)].iter());
            assert_eq!(memtable.order.read().len(), usize::from(number));
            memtable.walk([Bound::Unbounded; 2], 2, true);
        }
        memtable.insert(1, [op(100, None)].iter());
        assert_eq!(memtable.order.read().len(), WALKS_LAZY as usize + 1);
    }

    #[test]
    fn size_estimate_handles_interleaved_ranges() {
        let memtable = Memtable::default();
        assert_eq!(memtable.bytes_in(b"", b""), 0);
        let count = 4 * SAMPLE as u16;
        for number in 0..count {
            let value = Some(Bytes::from_static(&[0; 98]));
            memtable.insert(1, [op(((number % 4) << 14) | (number / 4), value)].iter());
        }
        assert_eq!(memtable.bytes_in(b"", b""), u64::from(count) * 100);
        let quarter = memtable.bytes_in(&key(1 << 14), &key(2 << 14)) as f64 / (f64::from(count) * 25.0);
        assert!((0.9..1.1).contains(&quarter), "{quarter}");
    }
}
