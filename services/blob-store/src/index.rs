//! The in-memory index of all blobs, and their eviction order. Each blob takes 80 bytes and a five-byte hash slot.
//!
//! Eviction uses segmented LRU (Karedla, Love, Wherry, 1994). A new blob starts on probation and becomes protected when it is
//! used again. Victims come from the tail of probation, so a scan of blobs that are used only once does not evict the protected
//! ones.
//!
//! The index is a plain value: it takes the time as an argument, and does no I/O or locking.

use hashbrown::HashTable;

use crate::frames::Form;
use crate::key::Key;

/// The protected list holds at most this many tenths of all bytes. Beyond that, its oldest blobs are demoted to probation.
const PROTECTED_TENTHS: u64 = 8;
/// Entries are allocated in blocks of this many, so that growing the index moves none.
const BLOCK: usize = 4096;
/// No slot.
const NONE: u32 = u32::MAX;
/// The bit that marks a packed [`Place::File`].
const FILE_BIT: u64 = 1 << 63;

/// Where a blob is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// In its own file. Ids are never reused.
    File(u64),
    /// In a segment, at an offset.
    Segment(u32, u32),
}

impl Place {
    /// Packs the place into a `u64`.
    pub fn pack(self) -> u64 {
        match self {
            Place::File(id) => id | FILE_BIT,
            Place::Segment(segment, offset) => u64::from(segment) << 32 | u64::from(offset),
        }
    }

    /// Unpacks a place. Every value is valid.
    pub fn unpack(packed: u64) -> Place {
        match packed & FILE_BIT {
            0 => Place::Segment((packed >> 32) as u32, packed as u32),
            _ => Place::File(packed & !FILE_BIT),
        }
    }
}

/// The metadata of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: Key,
    place: u64,
    /// The length of the content.
    pub len: u64,
    /// The bytes on disk, including the seek table.
    pub stored: u64,
    /// XXH3-64 of the content.
    pub check: u64,
    /// The time of the last use, in Unix seconds.
    pub used_at: u32,
    /// The id of the space that it was uploaded to.
    pub space: u16,
    /// One bit each for [`Form`], suspect, protected, use queued and read.
    flags: u8,
}

const ZSTD: u8 = 1;
const SUSPECT: u8 = 2;
const PROTECTED: u8 = 4;
const USE_QUEUED: u8 = 8;
const READ: u8 = 16;

impl Entry {
    pub fn new(key: Key, place: Place, form: Form) -> Entry {
        Entry {
            key,
            place: place.pack(),
            len: 0,
            stored: 0,
            check: 0,
            used_at: 0,
            space: 0,
            flags: if form == Form::Zstd { ZSTD } else { 0 },
        }
    }

    pub fn place(&self) -> Place {
        Place::unpack(self.place)
    }

    pub fn form(&self) -> Form {
        if self.flags & ZSTD == 0 { Form::Raw } else { Form::Zstd }
    }

    /// Returns true if the blob was written before an unclean shutdown, and must be verified before it is served.
    pub fn is_suspect(&self) -> bool {
        self.flags & SUSPECT != 0
    }

    pub fn is_protected(&self) -> bool {
        self.flags & PROTECTED != 0
    }

    /// Sets or clears the mark of [`Entry::is_suspect`].
    pub fn set_suspect(&mut self, on: bool) {
        self.set(SUSPECT, on);
    }

    /// Returns true if a use of the blob is queued for the journal.
    pub(crate) fn is_use_queued(&self) -> bool {
        self.flags & USE_QUEUED != 0
    }

    /// Returns true if the blob was used since startup.
    pub(crate) fn was_used(&self) -> bool {
        self.flags & READ != 0
    }

    pub(crate) fn set_use_queued(&mut self, on: bool) {
        self.set(USE_QUEUED, on);
    }

    pub(crate) fn set_protected(&mut self, on: bool) {
        self.set(PROTECTED, on);
    }

    fn set(&mut self, bit: u8, on: bool) {
        self.flags = if on { self.flags | bit } else { self.flags & !bit };
    }
}

#[derive(Clone, Copy)]
struct Slot {
    entry: Entry,
    newer: u32,
    older: u32,
}

const _: () = assert!(size_of::<Slot>() <= 88, "the index promises at most 120 bytes an entry");

/// A doubly linked list through the slots, newest first.
#[derive(Clone, Copy)]
struct List {
    newest: u32,
    oldest: u32,
    bytes: u64,
}

impl Default for List {
    fn default() -> List {
        List {
            newest: NONE,
            oldest: NONE,
            bytes: 0,
        }
    }
}

/// Every blob of a store.
#[derive(Default)]
pub struct Index {
    table: HashTable<u32>,
    blocks: Vec<Vec<Slot>>,
    free: Vec<u32>,
    probation: List,
    protected: List,
    /// Disables rebalancing during journal replay, when the lists are incomplete.
    is_loading: bool,
}

impl Index {
    /// Creates an index for journal replay. Records are not in order of use, so protected blobs are never demoted.
    pub(crate) fn loading() -> Index {
        Index {
            is_loading: true,
            ..Index::default()
        }
    }

    /// Returns the number of blobs.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Returns the memory use of the index in bytes.
    pub fn memory(&self) -> usize {
        self.blocks.len() * BLOCK * size_of::<Slot>() + self.table.allocation_size() + self.free.capacity() * 4
    }

    /// Returns the stored size of all blobs.
    pub fn stored(&self) -> u64 {
        self.probation.bytes + self.protected.bytes
    }

    pub fn get(&self, key: &Key) -> Option<&Entry> {
        self.find(key).map(|slot| &self.slot(slot).entry)
    }

    /// Returns the slot of `key`. It is stable while the blob exists, and is reused afterwards.
    pub fn find(&self, key: &Key) -> Option<u32> {
        self.table.find(hash(key), |&slot| self.slot(slot).entry.key == *key).copied()
    }

    /// Returns the last entry that was stored in `slot`. It may have been removed, so compare its key or place.
    pub fn at(&self, slot: u32) -> Option<&Entry> {
        self.blocks
            .get(slot as usize / BLOCK)?
            .get(slot as usize % BLOCK)
            .map(|slot| &slot.entry)
    }

    /// Changes an entry in place. The key, the stored size and the list must not change.
    pub fn update(&mut self, key: &Key, change: impl FnOnce(&mut Entry)) -> bool {
        let Some(slot) = self.find(key) else { return false };
        let entry = &mut self.slot_mut(slot).entry;
        let (key, stored, protected) = (entry.key, entry.stored, entry.is_protected());
        change(entry);
        assert!(entry.key == key && entry.stored == stored && entry.is_protected() == protected);
        true
    }

    /// Moves a blob, as compaction does.
    pub fn relocate(&mut self, key: &Key, place: Place) -> Option<u32> {
        let slot = self.find(key)?;
        self.slot_mut(slot).entry.place = place.pack();
        Some(slot)
    }

    /// Inserts a blob as the most recently used of its list, which is the protected one if the entry says so, as after a restart.
    /// Returns the blob that it replaces and the new slot.
    pub fn insert(&mut self, entry: Entry) -> (Option<Entry>, u32) {
        let replaced = self.remove(&entry.key);
        let slot = self.take_slot(Slot {
            entry,
            newer: NONE,
            older: NONE,
        });
        let blocks = &self.blocks;
        self.table.insert_unique(hash(&entry.key), slot, |&slot| {
            hash(&blocks[slot as usize / BLOCK][slot as usize % BLOCK].entry.key)
        });
        self.link(slot);
        self.balance();
        (replaced, slot)
    }

    /// Records a use at `now` (Unix seconds), which makes the blob protected.
    pub fn touch(&mut self, key: &Key, now: u32) -> Option<Entry> {
        self.touch_from(key, now).map(|(_, after)| after)
    }

    /// Like [`Index::touch`], but returns the entry before and after.
    pub(crate) fn touch_from(&mut self, key: &Key, now: u32) -> Option<(Entry, Entry)> {
        let slot = self.find(key)?;
        let before = self.slot(slot).entry;
        self.unlink(slot);
        let entry = &mut self.slot_mut(slot).entry;
        entry.used_at = now;
        entry.set_protected(true);
        entry.set(READ, true);
        self.link(slot);
        self.balance();
        Some((before, self.slot(slot).entry))
    }

    pub fn remove(&mut self, key: &Key) -> Option<Entry> {
        let slot = self.find(key)?;
        self.unlink(slot);
        let blocks = &self.blocks;
        let found = self
            .table
            .find_entry(hash(key), |&slot| {
                blocks[slot as usize / BLOCK][slot as usize % BLOCK].entry.key == *key
            })
            .ok()?;
        found.remove();
        self.free.push(slot);
        Some(self.slot(slot).entry)
    }

    /// Returns the next blob to evict.
    pub fn victim(&self) -> Option<&Entry> {
        let slot = match self.probation.oldest {
            NONE => self.protected.oldest,
            oldest => oldest,
        };
        (slot != NONE).then(|| &self.slot(slot).entry)
    }

    /// Returns the least recently used blob of each list. These are the candidates for expiry.
    pub fn oldest(&self) -> impl Iterator<Item = &Entry> {
        [self.probation.oldest, self.protected.oldest]
            .into_iter()
            .filter(|&slot| slot != NONE)
            .map(|slot| &self.slot(slot).entry)
    }

    /// Returns the live entries in the slots `start..start + count`, and whether more slots follow.
    pub fn chunk(&self, start: u32, count: u32) -> (Vec<Entry>, bool) {
        let end = start.saturating_add(count);
        let live = (start..end)
            .map_while(|slot| self.at(slot).map(|entry| (slot, entry)))
            .filter(|(slot, entry)| self.find(&entry.key) == Some(*slot))
            .map(|(_, entry)| *entry)
            .collect();
        (live, self.at(end).is_some())
    }

    fn slot(&self, slot: u32) -> &Slot {
        &self.blocks[slot as usize / BLOCK][slot as usize % BLOCK]
    }

    fn slot_mut(&mut self, slot: u32) -> &mut Slot {
        &mut self.blocks[slot as usize / BLOCK][slot as usize % BLOCK]
    }

    fn take_slot(&mut self, filled: Slot) -> u32 {
        if let Some(slot) = self.free.pop() {
            *self.slot_mut(slot) = filled;
            return slot;
        }
        if self.blocks.last().is_none_or(|block| block.len() == BLOCK) {
            self.blocks.push(Vec::with_capacity(BLOCK));
        }
        let last = self.blocks.len() - 1;
        self.blocks[last].push(filled);
        let slot = last * BLOCK + self.blocks[last].len() - 1;
        u32::try_from(slot)
            .ok()
            .filter(|slot| *slot != NONE)
            .expect("four thousand million blobs would need 400 GB of memory")
    }

    fn list(&mut self, protected: bool) -> &mut List {
        if protected { &mut self.protected } else { &mut self.probation }
    }

    /// Links a slot at the newest end of its list.
    fn link(&mut self, slot: u32) {
        let entry = self.slot(slot).entry;
        let list = self.list(entry.is_protected());
        let second = list.newest;
        list.newest = slot;
        list.bytes += entry.stored;
        if second == NONE {
            list.oldest = slot;
        } else {
            self.slot_mut(second).newer = slot;
        }
        let linked = self.slot_mut(slot);
        (linked.newer, linked.older) = (NONE, second);
    }

    fn unlink(&mut self, slot: u32) {
        let Slot { entry, newer, older } = *self.slot(slot);
        let list = self.list(entry.is_protected());
        list.bytes -= entry.stored;
        if newer == NONE {
            list.newest = older;
        }
        if older == NONE {
            list.oldest = newer;
        }
        if newer != NONE {
            self.slot_mut(newer).older = older;
        }
        if older != NONE {
            self.slot_mut(older).newer = newer;
        }
    }

    /// Demotes the oldest protected blobs to probation while the protected list is too large.
    fn balance(&mut self) {
        if self.is_loading {
            return;
        }
        while u128::from(self.protected.bytes) * 10 > u128::from(self.stored()) * u128::from(PROTECTED_TENTHS)
            && self.protected.oldest != self.protected.newest
        {
            let slot = self.protected.oldest;
            self.unlink(slot);
            self.slot_mut(slot).entry.set_protected(false);
            self.link(slot);
        }
    }
}

/// Keys are already digests. This skips the first bytes, which select the directory.
fn hash(key: &Key) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&key.0[8..16]);
    u64::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests;
