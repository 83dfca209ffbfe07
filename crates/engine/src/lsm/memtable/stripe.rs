//! The keys of a memtable that share one lock, with all their values.
//!
//! Keys and values stay in the encoded batches that brought them. An insertion therefore copies nothing and counts no reference.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use hashbrown::HashTable;

use crate::lsm::record::Change;
use crate::prefix;
use crate::span::Span;

/// A stripe lists the keys of its first deletes, up to this many.
pub const DELETES_LISTED: usize = 4096;
/// Marks an entry of the hash table as an index into `lists`.
const LIST: u32 = 1 << 31;

/// The keys with the same hash form a *group*. That is mostly one key, or the keys with the same prefix.
#[derive(Default)]
pub struct Stripe {
    /// One slot for each key, in insertion order.
    slots: Vec<Slot>,
    versions: Vec<Version>,
    /// The hash of each group, and its only slot or its list.
    groups: HashTable<(u32, u32)>,
    /// Slots in descending key order. A newer commit record has a lower key, and is therefore appended.
    lists: Vec<Vec<u32>>,
    pub deletes: u64,
    /// The slots of the first [`DELETES_LISTED`] deletes.
    deleted_slots: Vec<u32>,
    /// The size of the values in this stripe that were deleted again.
    pub deleted_bytes: u64,
    bodies: Vec<Bytes>,
}

/// A key or a value in `bodies`.
#[derive(Clone, Copy)]
pub struct Stored {
    body: u32,
    start: u32,
    end: u32,
}

struct Slot {
    key: Stored,
    newest: u32,
    began_by_put: bool,
}

struct Version {
    seqno: u64,
    /// `None` for a deletion.
    value: Option<Stored>,
    older: Option<u32>,
}

/// The last state of a key.
pub struct Newest<'a> {
    pub key: &'a [u8],
    /// `None` if it is deleted.
    pub value: Option<&'a [u8]>,
    /// True if the key's first change in this memtable is a put.
    pub began_by_put: bool,
    /// Eight bytes of the key, which decide most comparisons while sorting.
    head: u64,
}

impl Newest<'_> {
    pub(super) fn sort(entries: &mut [Newest<'_>]) {
        let mut shared = entries.first().map_or(&[][..], |entry| entry.key);
        for entry in entries.iter() {
            if !entry.key.starts_with(shared) {
                shared = &shared[..shared.iter().zip(entry.key).take_while(|(a, b)| a == b).count()];
            }
        }
        for entry in entries.iter_mut() {
            entry.head = prefix::suffix(entry.key, shared.len());
        }
        entries.sort_unstable_by_key(|entry| (entry.head, entry.key));
    }
}

impl Stripe {
    pub fn insert(&mut self, hash: u32, seqno: u64, body: &Bytes, change: Change) {
        if self.bodies.last().is_none_or(|last| last.as_ptr() != body.as_ptr()) {
            self.bodies.push(body.clone());
        }
        let body_number = self.bodies.len() as u32 - 1;
        let stored = |range: Range<usize>| Stored {
            body: body_number,
            start: range.start as u32,
            end: u32::try_from(range.end).expect("a batch is smaller than 4 GiB"),
        };
        let (key, value) = (stored(change.key), change.value.map(stored));
        let number = u32::try_from(self.versions.len()).ok().filter(|number| *number < LIST);
        let number = number.expect("a memtable holds some GiB at most");
        let (group, mut older) = (self.group(hash), None);
        let slot = match self.search(group, self.read(key)) {
            Ok(index) => {
                let slot = group[index];
                if value.is_none() {
                    self.deleted_bytes += self.newest_value(slot).map_or(0, <[u8]>::len) as u64;
                }
                older = self.link(slot, number, seqno);
                slot
            }
            Err(index) => {
                let (is_first, slot) = (group.is_empty(), self.slots.len() as u32);
                if is_first {
                    self.groups
                        .insert_unique(spread(hash), (hash, slot), |(hash, _)| spread(*hash));
                } else {
                    self.list_of(hash).insert(index, slot);
                }
                self.slots.push(Slot {
                    key,
                    newest: number,
                    began_by_put: value.is_some(),
                });
                slot
            }
        };
        if value.is_none() {
            self.deletes += 1;
            if self.deleted_slots.len() < DELETES_LISTED {
                self.deleted_slots.push(slot);
            }
        }
        self.versions.push(Version { seqno, value, older });
    }

    /// The slots of a group, in descending key order.
    pub fn group(&self, hash: u32) -> &[u32] {
        match self.groups.find(spread(hash), |(other, _)| *other == hash) {
            None => &[],
            Some((_, entry)) if entry & LIST == 0 => std::slice::from_ref(entry),
            Some((_, entry)) => &self.lists[(entry & !LIST) as usize],
        }
    }

    /// Returns the slot of `key`.
    pub fn find(&self, hash: u32, key: &[u8]) -> Option<u32> {
        let group = self.group(hash);
        self.search(group, key).ok().map(|index| group[index])
    }

    pub fn read(&self, stored: Stored) -> &[u8] {
        &self.bodies[stored.body as usize][stored.start as usize..stored.end as usize]
    }

    /// The result keeps its whole batch allocated.
    pub fn share(&self, stored: Stored) -> Bytes {
        self.bodies[stored.body as usize].slice(stored.start as usize..stored.end as usize)
    }

    pub fn key(&self, slot: u32) -> &[u8] {
        self.read(self.slots[slot as usize].key)
    }

    pub fn share_key(&self, slot: u32) -> Bytes {
        self.share(self.slots[slot as usize].key)
    }

    pub fn overlaps(&self, span: &Span) -> bool {
        self.slots.iter().any(|slot| span.contains(self.read(slot.key)))
    }

    /// Returns the newest change below `seqno`, if there is one. `Some(None)` is a deletion.
    pub fn value(&self, slot: u32, seqno: u64) -> Option<Option<Stored>> {
        let mut version = &self.versions[self.slots[slot as usize].newest as usize];
        while version.seqno >= seqno {
            version = &self.versions[version.older? as usize];
        }
        Some(version.value)
    }

    /// The last batch that has changed the slot's key.
    pub fn newest_seqno(&self, slot: u32) -> u64 {
        self.versions[self.slots[slot as usize].newest as usize].seqno
    }

    /// Loads a slot's key and its newest change into the CPU cache. The misses of consecutive calls overlap, whereas
    /// [`Stripe::share`] waits for each, because it counts a reference.
    #[inline]
    pub fn prefetch(&self, slot: u32) {
        std::hint::black_box((self.newest_seqno(slot), self.key(slot).first().copied()));
    }

    pub fn key_count(&self) -> usize {
        self.slots.len()
    }

    /// The keys of the slots from `first` on.
    pub fn keys_from(&self, first: usize) -> impl Iterator<Item = Bytes> {
        self.slots[first..].iter().map(|slot| self.share(slot.key))
    }

    pub fn deleted_keys(&self) -> impl Iterator<Item = Bytes> {
        self.deleted_slots.iter().map(|slot| self.share_key(*slot))
    }

    /// In insertion order.
    pub fn newest(&self) -> impl Iterator<Item = Newest<'_>> {
        self.slots.iter().map(|slot| Newest {
            key: self.read(slot.key),
            value: self.versions[slot.newest as usize].value.map(|value| self.read(value)),
            began_by_put: slot.began_by_put,
            head: 0,
        })
    }

    /// Returns how many keys at the start of `group` satisfy `is_above`. It tries both ends first, because most ranges include all
    /// versions of a key, and each step of a search misses the CPU's cache.
    pub fn count_above(&self, group: &[u32], is_above: impl Fn(&[u8]) -> bool) -> usize {
        let is_above = |slot: &u32| is_above(self.key(*slot));
        match group {
            [.., newest] if is_above(newest) => group.len(),
            [oldest, between @ .., _] if is_above(oldest) => 1 + between.partition_point(is_above),
            _ => 0,
        }
    }

    /// A binary search that starts with the lowest key, because most writes add the newest version.
    fn search(&self, group: &[u32], key: &[u8]) -> Result<usize, usize> {
        let compare = |slot: &u32| key.cmp(self.key(*slot));
        let Some((newest, older)) = group.split_last() else {
            return Err(0);
        };
        match compare(newest) {
            Ordering::Less => Err(group.len()),
            Ordering::Equal => Ok(older.len()),
            Ordering::Greater => older.binary_search_by(compare),
        }
    }

    fn newest_value(&self, slot: u32) -> Option<&[u8]> {
        Some(self.read(self.versions[self.slots[slot as usize].newest as usize].value?))
    }

    /// Links version `number` into a slot's chain, after those of later batches. Returns the version that follows it.
    fn link(&mut self, slot: u32, number: u32, seqno: u64) -> Option<u32> {
        let newest = &mut self.slots[slot as usize].newest;
        if self.versions[*newest as usize].seqno <= seqno {
            return Some(std::mem::replace(newest, number));
        }
        let mut newer = *newest as usize;
        while let Some(next) = self.versions[newer].older
            && self.versions[next as usize].seqno > seqno
        {
            newer = next as usize;
        }
        self.versions[newer].older.replace(number)
    }

    /// Returns the list of an existing group, after creating it if the group has only one slot.
    fn list_of(&mut self, hash: u32) -> &mut Vec<u32> {
        let (_, entry) = (self.groups.find_mut(spread(hash), |(other, _)| *other == hash)).expect("the group exists");
        if *entry & LIST == 0 {
            let mut list = Vec::with_capacity(4);
            list.push(std::mem::replace(entry, LIST | self.lists.len() as u32));
            self.lists.push(list);
        }
        &mut self.lists[(*entry & !LIST) as usize]
    }
}

/// Spreads a hash over all 64 bits, as the hash table requires.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
