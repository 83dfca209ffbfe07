//! Merges sorted sources into one sequence: [`SstMerge`] for the runs, and [`Merged`] for the memtables above them.

use bytes::Bytes;
use lsm_tree::Slice;

use super::memtable::{Walk, hand_out};
use super::reclaim::Skipped;
use super::span::Span;
use super::sst::Entry;
use super::to_bytes;

/// A cursor reports a sequence of at least this many tombstones. The first few are not recorded, which saves a copy.
const SKIPS_REPORTED: u64 = 256;
const SKIPS_IGNORED: u64 = 4;

/// The entries of one run, in the direction of the merge.
pub type Source = Box<dyn Iterator<Item = lsm_tree::Result<Entry>> + Send>;

/// Yields the newest entry of each key, including tombstones.
pub struct SstMerge {
    forward: bool,
    /// Sorted so that the next entry is last. There are few runs, and mostly the same one stays last, so this beats a heap.
    heads: Vec<Head>,
}

struct Head {
    entry: Entry,
    /// Zero for the newest run.
    age: usize,
    rest: Source,
}

impl SstMerge {
    /// `sources` are ordered from the newest run to the oldest.
    pub fn new(sources: impl Iterator<Item = Source>, forward: bool) -> lsm_tree::Result<SstMerge> {
        let heads = Vec::new();
        let mut merge = SstMerge { forward, heads };
        for (age, mut rest) in sources.enumerate() {
            if let Some(entry) = rest.next().transpose()? {
                merge.heads.push(Head { entry, age, rest });
                merge.sort_last();
            }
        }
        Ok(merge)
    }

    /// Must not be called again after an error.
    pub fn next(&mut self) -> lsm_tree::Result<Option<Entry>> {
        let Some((mut newest, newest_age)) = self.pop()? else {
            return Ok(None);
        };
        while self.peek() == Some(&newest.key.user_key) {
            let (entry, age) = self.pop()?.expect("an entry was peeked");
            // An SST from format 1 can have several versions of a key, and a reverse scan meets the oldest first.
            if age == newest_age && entry.key.seqno > newest.key.seqno {
                newest = entry;
            }
        }
        Ok(Some(newest))
    }

    fn peek(&self) -> Option<&[u8]> {
        self.heads.last().map(|head| &*head.entry.key.user_key)
    }

    fn pop(&mut self) -> lsm_tree::Result<Option<(Entry, usize)>> {
        let Some(head) = self.heads.last_mut() else { return Ok(None) };
        let Some(next) = head.rest.next().transpose()? else {
            return Ok(self.heads.pop().map(|head| (head.entry, head.age)));
        };
        let popped = (std::mem::replace(&mut head.entry, next), head.age);
        self.sort_last();
        Ok(Some(popped))
    }

    /// Moves the last head to its place.
    fn sort_last(&mut self) {
        for index in (1..self.heads.len()).rev() {
            let (moved, other) = (&self.heads[index], &self.heads[index - 1]);
            let order = (*moved.entry.key.user_key).cmp(&other.entry.key.user_key);
            let order = if self.forward { order } else { order.reverse() };
            if order.then(moved.age.cmp(&other.age)).is_lt() {
                break;
            }
            self.heads.swap(index, index - 1);
        }
    }
}

/// A key and its value, where they lie.
pub enum Found {
    InMemory(Bytes, Bytes),
    Stored(Slice, Slice),
}

impl Found {
    pub fn key(&self) -> &[u8] {
        match self {
            Found::InMemory(key, _) => key,
            Found::Stored(key, _) => key,
        }
    }

    pub fn value(&self) -> &[u8] {
        match self {
            Found::InMemory(_, value) => value,
            Found::Stored(_, value) => value,
        }
    }

    /// For somebody who may keep them.
    pub fn hand_out(&self) -> (Bytes, Bytes) {
        match self {
            Found::InMemory(key, value) => (hand_out(key), hand_out(value)),
            Found::Stored(key, value) => (to_bytes(key), to_bytes(value)),
        }
    }
}

/// Yields the live pairs of a column family in one direction.
pub struct Merged {
    /// Newest first.
    walks: Vec<Walk>,
    ssts: SstMerge,
    /// The tombstones that the last call of `next` skipped, with the first and last recorded key.
    skipped: u64,
    skipped_keys: [Vec<u8>; 2],
}

impl Merged {
    /// All parts must cover the same range in the same direction.
    pub fn new(walks: Vec<Walk>, ssts: SstMerge) -> Merged {
        Merged {
            walks,
            ssts,
            skipped: 0,
            skipped_keys: Default::default(),
        }
    }

    pub fn is_forward(&self) -> bool {
        self.ssts.forward
    }

    /// Must not be called again after an error.
    pub fn next(&mut self) -> lsm_tree::Result<Option<Found>> {
        let forward = self.is_forward();
        let is_before = |a: &[u8], b: &[u8]| if forward { a < b } else { a > b };
        self.skipped = 0;
        loop {
            let heads = (self.walks.iter_mut().enumerate()).filter_map(|(at, walk)| Some((at, walk.peek()?)));
            let first = heads.reduce(|first, other| if is_before(other.1, first.1) { other } else { first });
            let first = first.filter(|(_, key)| self.ssts.peek().is_none_or(|stored| !is_before(stored, key)));
            let Some((at, _)) = first else {
                match self.ssts.next()? {
                    Some(entry) if entry.is_tombstone() => self.skip(&entry.key.user_key),
                    entry => return Ok(entry.map(|entry| Found::Stored(entry.key.user_key, entry.value))),
                }
                continue;
            };
            let entry = self.walks[at].next().expect("its key was peeked");
            for older in &mut self.walks[at + 1..] {
                if older.peek() == Some(&entry.key) {
                    older.next();
                }
            }
            if self.ssts.peek() == Some(&entry.key) {
                self.ssts.next()?;
            }
            match entry.value {
                Some(value) => return Ok(Some(Found::InMemory(entry.key, value))),
                None => self.skip(&entry.key),
            }
        }
    }

    /// Returns the tombstones that the last call of `next` skipped, if there were many.
    pub fn skipped(&self) -> Option<Skipped> {
        let [first, last] = &self.skipped_keys;
        (self.skipped >= SKIPS_REPORTED).then(|| Skipped {
            span: Span::inclusive(first.min(last), first.max(last)),
            count: self.skipped,
        })
    }

    fn skip(&mut self, key: &[u8]) {
        self.skipped += 1;
        if self.skipped >= SKIPS_IGNORED {
            key.clone_into(&mut self.skipped_keys[usize::from(self.skipped > SKIPS_IGNORED)]);
        }
    }
}
