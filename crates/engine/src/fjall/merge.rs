//! [`Merged`]: the pairs of a family's memtables and tables as one sequence.

use bytes::Bytes;
use lsm_tree::{Guard, IterGuardImpl, Slice};

use super::memtable::{Walk, hand_out};
use super::to_bytes;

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

type Tables = Box<dyn DoubleEndedIterator<Item = IterGuardImpl> + Send>;

/// Goes over a range in one direction. Of a key the newest state counts, and deleted ones are passed.
pub struct Merged {
    forward: bool,
    /// The newest first.
    walks: Vec<Walk>,
    tables: Tables,
    /// What the tables gave last, until its turn comes; `Some(None)` at their end.
    stored: Option<Option<(Slice, Slice)>>,
}

impl Merged {
    /// Of parts that all go over one range. `walks`: the newest first, in this direction.
    pub fn new(walks: Vec<Walk>, tables: Tables, forward: bool) -> Merged {
        Merged {
            forward,
            walks,
            tables,
            stored: None,
        }
    }

    pub fn is_forward(&self) -> bool {
        self.forward
    }

    /// After an error nothing more may be asked.
    pub fn next(&mut self) -> lsm_tree::Result<Option<Found>> {
        let forward = self.forward;
        let is_before = |a: &[u8], b: &[u8]| if forward { a < b } else { a > b };
        loop {
            let stored = match self.stored.take() {
                Some(stored) => stored,
                None if forward => self.tables.next().map(Guard::into_inner).transpose()?,
                None => self.tables.next_back().map(Guard::into_inner).transpose()?,
            };
            let heads = self
                .walks
                .iter_mut()
                .enumerate()
                .filter_map(|(at, walk)| Some((at, walk.peek()?)));
            let first = heads.reduce(|first, other| if is_before(other.1, first.1) { other } else { first });
            let first = first.filter(|(_, key)| stored.as_ref().is_none_or(|(stored, _)| !is_before(stored, key)));
            let Some((at, _)) = first else {
                self.stored = stored.is_none().then_some(None);
                return Ok(stored.map(|(key, value)| Found::Stored(key, value)));
            };
            let entry = self.walks[at].next().expect("its key was seen");
            for older in &mut self.walks[at + 1..] {
                if older.peek() == Some(&entry.key) {
                    older.next();
                }
            }
            self.stored = Some(stored).filter(|stored| stored.as_ref().is_none_or(|(key, _)| **key != *entry.key));
            if let Some(value) = entry.value {
                return Ok(Some(Found::InMemory(entry.key, value)));
            }
        }
    }
}
