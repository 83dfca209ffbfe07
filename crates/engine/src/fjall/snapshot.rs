//! Readers: numbers taken, snapshots, cursors.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lsm_tree::AbstractTree;
use parking_lot::Mutex;

use super::memtable::Memory;
use super::merge::{Found, Merged};
use super::{Core, to_bytes, tree_error};
use crate::{Cf, Cursor, KEY_BYTES_MAX, Result, Snapshot};

/// Who reads, and what a reader gets who comes now.
pub struct Readers {
    /// Readers see entries below this.
    visible: AtomicU64,
    state: Mutex<State>,
}

struct State {
    /// The numbers at which somebody reads tables, with how many do.
    numbers: BTreeMap<u64, usize>,
    /// That at which they were shown last.
    tables: u64,
    memory: Arc<Memory>,
}

impl Readers {
    pub fn new(visible: u64, memory: Memory) -> Readers {
        let (numbers, memory) = (BTreeMap::new(), Arc::new(memory));
        Readers {
            visible: AtomicU64::new(visible),
            state: Mutex::new(State {
                numbers,
                tables: visible,
                memory,
            }),
        }
    }

    /// All of this batch is in the memtables that were shown last.
    pub fn show_batch(&self, seqno: u64) {
        self.visible.store(seqno + 1, Ordering::Release);
    }

    /// From now on readers get these memtables, and the tables that go with them.
    pub fn show(&self, visible: u64, memory: Memory) {
        let mut state = self.state.lock();
        self.visible.store(visible, Ordering::Release);
        state.tables = visible;
        let before = std::mem::replace(&mut state.memory, Arc::new(memory));
        // Freeing takes its time.
        drop((state, before));
    }

    /// The memtables of this moment.
    pub fn memory(&self) -> Arc<Memory> {
        self.state.lock().memory.clone()
    }

    /// Nobody reads tables below this number, or will.
    pub fn oldest(&self) -> u64 {
        let state = self.state.lock();
        let first = state.numbers.first_key_value();
        first.map_or(state.tables, |(number, _)| *number)
    }
}

/// A reader's place: everything that was visible when it was taken, and stays until it is dropped.
pub struct Place {
    core: Arc<Core>,
    /// It reads the memtables at this number,
    seqno: u64,
    /// and the tables at this one.
    tables: u64,
    memory: Arc<Memory>,
}

impl Place {
    pub fn new(core: &Arc<Core>) -> Place {
        let mut state = core.readers.state.lock();
        let seqno = core.readers.visible.load(Ordering::Acquire);
        let tables = state.tables;
        *state.numbers.entry(tables).or_insert(0) += 1;
        let (core, memory) = (core.clone(), state.memory.clone());
        Place {
            core,
            seqno,
            tables,
            memory,
        }
    }

    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        if key.is_empty() {
            return Ok(None);
        }
        if let Some(value) = self.memory.of(cf).find_map(|memtable| memtable.get(key, self.seqno)) {
            return Ok(value);
        }
        let Core { rows, dir, .. } = &*self.core;
        if let Some(value) = rows.get(self.tables, cf, key) {
            return Ok(Some(value));
        }
        let stored = self.core.tree(cf).get(key, self.tables);
        let stored = stored.map_err(|e| tree_error("read", dir, e))?;
        Ok(stored.map(|value| {
            rows.keep(self.tables, cf, key, &value);
            to_bytes(&value)
        }))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let numbers = &mut self.core.readers.state.lock().numbers;
        let count = numbers.get_mut(&self.tables).expect("left as often as entered");
        *count -= 1;
        if *count == 0 {
            numbers.remove(&self.tables);
        }
    }
}

/// A snapshot, which shares its place with its cursors.
pub struct View(Arc<Place>);

impl View {
    pub fn new(core: &Arc<Core>) -> View {
        View(Arc::new(Place::new(core)))
    }
}

impl Snapshot for View {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        self.0.get(cf, key)
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<Box<dyn Cursor>> {
        Ok(Box::new(TreeCursor {
            range: Range {
                place: self.0.clone(),
                cf,
                start: start.into(),
                end: end.into(),
            },
            at: At::Fresh,
        }))
    }
}

/// To start an iterator costs as much as some hundred steps. So a seek to what lies a few keys ahead steps there.
const SEEK_STEPS: usize = 8;

/// The tree takes no border that is longer than a key may be. Such a one lies right behind the longest key that it begins with.
fn low_border(low: Bound<&[u8]>) -> Bound<&[u8]> {
    match low {
        Bound::Included(key) | Bound::Excluded(key) if key.len() > KEY_BYTES_MAX => Bound::Excluded(&key[..KEY_BYTES_MAX]),
        low => low,
    }
}

fn high_border(high: Bound<&[u8]>) -> Bound<&[u8]> {
    match high {
        Bound::Included(key) | Bound::Excluded(key) if key.len() > KEY_BYTES_MAX => Bound::Included(&key[..KEY_BYTES_MAX]),
        high => high,
    }
}

type Pair = (Bytes, Bytes);

struct TreeCursor {
    range: Range,
    at: At,
}

/// What a cursor may see.
struct Range {
    place: Arc<Place>,
    cf: Cf,
    start: Box<[u8]>,
    end: Box<[u8]>,
}

enum At {
    Fresh,
    /// With what follows it in the direction of the last move.
    Pair(Found, Merged),
    Past,
}

impl Range {
    /// Stands on the first pair from `from` on, in a direction.
    fn enter(&self, from: Bound<&[u8]>, forward: bool) -> Result<At> {
        let start = Bound::Included(&*self.start);
        let end = match self.end.is_empty() {
            true => Bound::Unbounded,
            false => Bound::Excluded(&*self.end),
        };
        let (low, high) = match from {
            Bound::Included(key) | Bound::Excluded(key) if forward && *key >= *self.start => (from, end),
            Bound::Included(key) | Bound::Excluded(key) if !forward && (self.end.is_empty() || *key < *self.end) => (start, from),
            _ => (start, end),
        };
        let (low, high) = (low_border(low), high_border(high));
        if let (Bound::Included(a) | Bound::Excluded(a), Bound::Included(b) | Bound::Excluded(b)) = (low, high)
            && (a > b || (a == b && !matches!((low, high), (Bound::Included(_), Bound::Included(_)))))
        {
            return Ok(At::Past);
        }
        let place = &*self.place;
        let walks = place
            .memory
            .of(self.cf)
            .map(|memtable| memtable.walk([low, high], place.seqno, forward));
        let tables = place.core.tree(self.cf).range::<&[u8], _>((low, high), place.tables, None);
        self.step(Merged::new(walks.collect(), tables, forward))
    }

    fn step(&self, mut run: Merged) -> Result<At> {
        let pair = run.next().map_err(|e| tree_error("read", &self.place.core.dir, e))?;
        Ok(pair.map_or(At::Past, |found| At::Pair(found, run)))
    }
}

impl TreeCursor {
    /// To the following pair in a direction. After an error it stands past the end.
    fn go(&mut self, forward: bool) -> Result<Option<Pair>> {
        self.at = match std::mem::replace(&mut self.at, At::Past) {
            At::Past => At::Past,
            At::Fresh => self.range.enter(Bound::Unbounded, forward)?,
            At::Pair(_, run) if run.is_forward() == forward => self.range.step(run)?,
            At::Pair(found, _) => self.range.enter(Bound::Excluded(found.key()), forward)?,
        };
        Ok(self.pair())
    }

    /// To `key`, or the first pair beyond it in a direction.
    fn go_to(&mut self, key: &[u8], forward: bool) -> Result<Option<Pair>> {
        let is_short = |at: &[u8]| if forward { at < key } else { at > key };
        let mut at = std::mem::replace(&mut self.at, At::Past);
        let mut is_near =
            matches!(&at, At::Pair(at, run) if run.is_forward() == forward && (is_short(at.key()) || at.key() == key));
        let mut steps = 0;
        self.at = loop {
            at = match at {
                _ if !is_near => break self.range.enter(Bound::Included(key), forward)?,
                At::Pair(found, run) if is_short(found.key()) => self.range.step(run)?,
                arrived => break arrived,
            };
            steps += 1;
            is_near = steps <= SEEK_STEPS;
        };
        Ok(self.pair())
    }

    fn pair(&self) -> Option<Pair> {
        match &self.at {
            At::Pair(found, _) => Some(found.hand_out()),
            At::Fresh | At::Past => None,
        }
    }
}

impl Cursor for TreeCursor {
    fn seek(&mut self, key: &[u8]) -> Result<Option<Pair>> {
        self.go_to(key, true)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<Pair>> {
        self.go_to(key, false)
    }

    fn next(&mut self) -> Result<Option<Pair>> {
        self.go(true)
    }

    fn prev(&mut self) -> Result<Option<Pair>> {
        self.go(false)
    }

    fn walk(&mut self, forward: bool, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<()> {
        self.go(forward)?;
        let At::Pair(mut found, mut run) = std::mem::replace(&mut self.at, At::Past) else {
            return Ok(());
        };
        while visit(found.key(), found.value()) {
            match run.next().map_err(|e| tree_error("read", &self.range.place.core.dir, e))? {
                Some(next) => found = next,
                None => return Ok(()),
            }
        }
        self.at = At::Pair(found, run);
        Ok(())
    }
}
