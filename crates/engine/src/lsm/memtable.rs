//! A [`Memtable`] holds the unflushed writes of one column family (RFC 9).
//!
//! Keys are indexed by a hash table, and sorted only when a cursor needs them. Most replicas are never read, and most reads are
//! point lookups. A write is then only an append, and the keys are sorted once, during the flush. In the write column family,
//! the table leads from a [prefix] to its keys in order, so that reading the versions of one key needs no sorting either.
//!
//! The hash also selects one of several stripes, each with its own lock. A writer holds that lock for a few changes, so
//! batches are inserted concurrently, and a reader does not wait for a whole batch.

mod stripe;
#[cfg(test)]
mod tests;
mod walk;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hasher};
use std::ops::Bound;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use sync::atomic::{AtomicU32, AtomicU64, Ordering};
use sync::{Mutex, RwLock};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::SHARE_FROM;
use super::record::{Body, Change};
use crate::prefix;
use crate::span::Span;
use crate::{Cf, Op};
use stripe::Stripe;
pub use stripe::{DELETES_LISTED, Newest};
pub use walk::{Entry, Walk};

/// The memory overhead of a change, in addition to its key and value.
const CHANGE_BYTES: u64 = 64;
/// The first cursors sort the new keys themselves. After this many, writers keep the keys sorted, so that readers do not wait.
const WALKS_LAZY: u32 = 8;
/// Readers wait for at most this many insertions into a stripe.
const INSERTED_PER_LOCK: usize = 16;
/// Cursors wait for at most this many insertions into the sorted index, unless it grows by more than an eighth at once.
const SORTED_PER_LOCK: usize = 32;

/// The memtables of all families at one moment.
pub struct Memory {
    /// The memtables that receive writes.
    pub active: [Arc<Memtable>; Cf::ALL.len()],
    /// The older memtables that are being flushed.
    pub sealed: [Option<Arc<Memtable>>; Cf::ALL.len()],
}

impl Memory {
    /// `stripes` must be a power of two.
    pub fn new(stripes: usize) -> Memory {
        Memory {
            active: Cf::ALL.map(|cf| Arc::new(Memtable::new(cf, stripes))),
            sealed: Default::default(),
        }
    }

    /// Returns new active memtables, with the current ones as the sealed ones.
    pub fn seal(&self) -> Memory {
        let next = Memory {
            sealed: self.active.clone().map(Some),
            ..Memory::new(self.active[0].stripes.len())
        };
        for (sealed, active) in self.active.iter().zip(&next.active) {
            let is_first = sealed.successor.set(Arc::downgrade(active)).is_ok();
            assert!(is_first, "a memtable is sealed only once");
        }
        next
    }

    pub fn without_sealed(&self) -> Memory {
        Memory {
            active: self.active.clone(),
            sealed: Default::default(),
        }
    }

    /// Inserts a batch and keeps its encoded `body`. Concurrent batches may arrive in any order.
    pub fn insert(&self, seqno: u64, ops: &[Op], body: &Body) {
        let mut is_changed = [false; Cf::ALL.len()];
        ops.iter().for_each(|op| is_changed[op.cf() as usize] = true);
        for cf in Cf::ALL.into_iter().filter(|cf| is_changed[*cf as usize]) {
            self.active[cf as usize].insert(seqno, &body.bytes, Body::changes(ops).filter(|change| change.cf == cf));
        }
    }

    /// Returns true if no batch from `seqno` on has changed a key of `span`, which must not be empty. This includes the memtables
    /// that have replaced these. It returns false if one of those is gone.
    pub fn is_unchanged_since(&self, cf: Cf, span: &Span, seqno: u64) -> bool {
        let mut next = self.of(cf).next_back().cloned();
        while let Some(memtable) = next.filter(|memtable| !memtable.has_changed(span, seqno)) {
            let Some(successor) = memtable.successor.get() else {
                return true;
            };
            next = successor.upgrade();
        }
        false
    }

    /// Returns the memtables of a column family, newest first.
    pub fn of(&self, cf: Cf) -> impl DoubleEndedIterator<Item = &Arc<Memtable>> {
        std::iter::once(&self.active[cf as usize]).chain(&self.sealed[cf as usize])
    }
}

/// The memory that a batch takes in the memtables.
pub fn accounted_bytes(ops: &[Op]) -> u64 {
    ops.iter().map(|op| op.bytes() as u64 + CHANGE_BYTES).sum()
}

/// An append-only table for any number of writers and readers. Its locks are taken in the order of the fields.
pub struct Memtable {
    cf: Cf,
    /// A random hash seed, which prevents collision attacks.
    seed: u64,
    walks: AtomicU32,
    /// The batches that left their keys unsorted, and how many of them were sorted since.
    lazy_batches: AtomicU64,
    sorted_batches: AtomicU64,
    /// How many slots of each stripe are in `order`. The lock is held while sorting.
    sorted: Mutex<Vec<usize>>,
    order: RwLock<BTreeMap<Bytes, Place>>,
    stripes: Box<[Aligned]>,
    /// The memtable that became active when this one was sealed. A snapshot of this one does not keep it alive.
    successor: OnceLock<Weak<Memtable>>,
}

#[repr(align(128))]
#[derive(Default)]
struct Aligned(RwLock<Stripe>);

#[derive(Clone, Copy)]
struct Place {
    stripe: u32,
    slot: u32,
}

/// The keys that have the same hash. See [`Stripe`].
#[derive(Clone, Copy)]
struct Group {
    stripe: usize,
    hash: u32,
}

impl Memtable {
    fn new(cf: Cf, stripes: usize) -> Memtable {
        Memtable {
            cf,
            // The standard library seeds its hashers from the system's random source.
            seed: std::hash::RandomState::new().build_hasher().finish(),
            walks: AtomicU32::new(0),
            lazy_batches: AtomicU64::new(0),
            sorted_batches: AtomicU64::new(0),
            sorted: Mutex::new(vec![0; stripes]),
            order: RwLock::default(),
            stripes: (0..stripes).map(|_| Aligned::default()).collect(),
            successor: OnceLock::new(),
        }
    }

    /// Looks up `key` in the batches below `seqno`. Returns `None` if they did not write it, and `Some(None)` if they deleted it.
    pub fn get(&self, key: &[u8], seqno: u64) -> Option<Option<Bytes>> {
        let group = self.group_of(key);
        let stripe = self.stripes[group.stripe].0.read();
        let value = stripe.value(stripe.find(group.hash, key)?, seqno)?;
        Some(value.map(|value| match stripe.read(value) {
            short if short.len() < SHARE_FROM => Bytes::copy_from_slice(short),
            _ => stripe.share(value),
        }))
    }

    /// Iterates over the batches below `seqno`, which must be fully inserted, within ordered `bounds`. The keys and values share
    /// their buffers with others; see [`hand_out`].
    pub fn walk(self: &Arc<Self>, bounds: [Bound<&[u8]>; 2], seqno: u64, forward: bool) -> Walk {
        if self.walks.load(Ordering::Relaxed) < WALKS_LAZY {
            self.walks.fetch_add(1, Ordering::Relaxed);
        }
        self.maybe_sort();
        Walk::new(self.clone(), None, bounds, seqno, forward)
    }

    /// As a forward [`Memtable::walk`], for a background task. However often it is called, writers do not begin to sort.
    pub fn walk_in_background(self: &Arc<Self>, span: &Span, seqno: u64) -> Walk {
        self.maybe_sort();
        Walk::new(self.clone(), None, span.bounds(), seqno, true)
    }

    /// As [`Memtable::walk`], for bounds within which all keys have `prefix`. Returns `None` if there is no such key.
    pub fn walk_prefix(self: &Arc<Self>, prefix: &[u8], bounds: [Bound<&[u8]>; 2], seqno: u64, forward: bool) -> Option<Walk> {
        assert_eq!(self.cf, prefix::CF, "only this column family groups its keys by prefix");
        let group = self.group(prefix);
        let exists = !self.stripes[group.stripe].0.read().group(group.hash).is_empty();
        exists.then(|| Walk::new(self.clone(), Some(group), bounds, seqno, forward))
    }

    /// Lends the last state of each key to `visit`, in key order. This blocks writers, so the memtable must be sealed.
    pub fn with_newest<T>(&self, visit: impl FnOnce(&[Newest<'_>]) -> T) -> T {
        let stripes: Vec<_> = self.stripes.iter().map(|stripe| stripe.0.read()).collect();
        let mut entries: Vec<_> = stripes.iter().flat_map(|stripe| stripe.newest()).collect();
        Newest::sort(&mut entries);
        visit(&entries)
    }

    pub fn is_empty(&self) -> bool {
        self.stripes.iter().all(|stripe| stripe.0.read().key_count() == 0)
    }

    /// Returns the number of deletes.
    pub fn deletes(&self) -> u64 {
        self.stripes.iter().map(|stripe| stripe.0.read().deletes).sum()
    }

    /// The keys of up to [`DELETES_LISTED`] deletes, and the size of this memtable's values that were deleted again.
    pub fn deleted(&self) -> (Vec<Bytes>, u64) {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for stripe in self.stripes.iter().map(|stripe| stripe.0.read()) {
            keys.extend(stripe.deleted_keys().take(DELETES_LISTED - keys.len()));
            bytes += stripe.deleted_bytes;
        }
        (keys, bytes)
    }

    /// Returns true if it has a value or a tombstone in `span`.
    pub fn overlaps(&self, span: &Span) -> bool {
        (self.stripes.iter()).any(|stripe| stripe.0.read().overlaps(span))
    }

    /// Returns true if a batch from `seqno` on has changed a key of `span`.
    fn has_changed(&self, span: &Span, seqno: u64) -> bool {
        self.maybe_sort();
        let order = self.order.read();
        let mut places = order.range::<[u8], _>(<(_, _)>::from(span.bounds()));
        places.any(|(_, place)| self.stripes[place.stripe as usize].0.read().newest_seqno(place.slot) >= seqno)
    }

    fn insert(&self, seqno: u64, body: &Bytes, changes: impl Iterator<Item = Change>) {
        let mut locked = None;
        for (count, change) in changes.enumerate() {
            let group = self.group_of(&body[change.key.clone()]);
            // Holding two stripes could deadlock.
            locked = locked.filter(|(stripe, _)| *stripe == group.stripe && !count.is_multiple_of(INSERTED_PER_LOCK));
            let (_, stripe) = locked.get_or_insert_with(|| (group.stripe, self.stripes[group.stripe].0.write()));
            stripe.insert(group.hash, seqno, body, change);
        }
        drop(locked);
        if self.walks.load(Ordering::Relaxed) >= WALKS_LAZY {
            self.sort();
        } else {
            self.lazy_batches.fetch_add(1, Ordering::AcqRel);
        }
    }

    fn group_of(&self, key: &[u8]) -> Group {
        self.group((self.cf == prefix::CF).then(|| prefix::of_key(key)).flatten().unwrap_or(key))
    }

    fn group(&self, hashed: &[u8]) -> Group {
        let hash = xxh3_64_with_seed(hashed, self.seed);
        Group {
            stripe: (hash >> 32) as usize & (self.stripes.len() - 1),
            hash: hash as u32,
        }
    }

    /// Sorts the keys that their writers have left unsorted.
    fn maybe_sort(&self) {
        if self.sorted_batches.load(Ordering::Acquire) < self.lazy_batches.load(Ordering::Acquire) {
            self.sort();
        }
    }

    /// Adds all new keys to `order`. This blocks neither lookups nor a writer that does not sort.
    fn sort(&self) {
        let mut sorted = self.sorted.lock();
        let _serial = base::metrics::SerialTimer::start("memtable_sort");
        let (batches, mut new) = (self.lazy_batches.load(Ordering::Acquire), Vec::new());
        for ((number, stripe), sorted) in (0..).zip(&self.stripes).zip(&mut *sorted) {
            let stripe = stripe.0.read();
            let places = (*sorted as u32..).map(|slot| Place { stripe: number, slot });
            new.extend(stripe.keys_from(*sorted).zip(places));
            *sorted = stripe.key_count();
        }
        new.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        if new.len() > sorted.iter().sum::<usize>() / 8 {
            let mut new = new.into_iter().collect();
            self.order.write().append(&mut new);
        } else {
            let mut new = new.into_iter();
            while new.len() > 0 {
                self.order.write().extend(new.by_ref().take(SORTED_PER_LOCK));
            }
        }
        self.sorted_batches.store(batches, Ordering::Release);
    }
}

/// Returns bytes that the caller may keep. Short ones are copied, because they would keep their whole buffer allocated.
pub fn hand_out(bytes: &Bytes) -> Bytes {
    if bytes.len() < SHARE_FROM {
        Bytes::copy_from_slice(bytes)
    } else {
        bytes.clone()
    }
}
