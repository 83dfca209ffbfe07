//! Snapshots and cursors, and the state that readers start from.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::memtable::Memory;
use super::merge::{Found, Merged, SstMerge};
use super::span::{Span, successor};
use super::sst::sst_error;
use super::version::Version;
use super::{Core, to_bytes};
use crate::{Cf, Cursor, Result, Snapshot};

/// What a new reader gets. The lock is never held during I/O.
pub struct Readers {
    /// Readers see the batches below this sequence number.
    visible: AtomicU64,
    current: Mutex<Arc<Current>>,
}

#[derive(Clone)]
struct Current {
    memory: Arc<Memory>,
    version: Arc<Version>,
}

impl Readers {
    pub fn new(visible: u64, memory: Memory, version: Version) -> Readers {
        let (memory, version) = (Arc::new(memory), Arc::new(version));
        Readers {
            visible: AtomicU64::new(visible),
            current: Mutex::new(Arc::new(Current { memory, version })),
        }
    }

    /// Call this once the whole batch is in the published memtables.
    pub fn publish_batch(&self, seqno: u64) {
        self.visible.store(seqno + 1, Ordering::Release);
    }

    pub fn publish_memory(&self, memory: Memory) {
        self.publish(|current| current.memory = Arc::new(memory));
    }

    pub fn publish_version(&self, version: Version) {
        self.publish(|current| current.version = Arc::new(version));
    }

    fn publish(&self, change: impl FnOnce(&mut Current)) {
        let mut current = self.current.lock();
        let mut next = Current::clone(&current);
        change(&mut next);
        let previous = std::mem::replace(&mut *current, Arc::new(next));
        // Freeing memtables is slow, so release the lock first.
        drop((current, previous));
    }

    pub fn memory(&self) -> Arc<Memory> {
        self.current.lock().memory.clone()
    }

    pub fn version(&self) -> Arc<Version> {
        self.current.lock().version.clone()
    }
}

/// The data that was visible at one moment. It keeps its memtables and SSTs alive.
pub struct Place {
    core: Arc<Core>,
    /// It sees the batches of the memtables below this sequence number.
    seqno: u64,
    data: Arc<Current>,
}

impl Place {
    pub fn new(core: &Arc<Core>) -> Place {
        let current = core.readers.current.lock();
        Place {
            core: core.clone(),
            seqno: core.readers.visible.load(Ordering::Acquire),
            data: current.clone(),
        }
    }

    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        if let Some(value) = self.data.memory.of(cf).find_map(|memtable| memtable.get(key, self.seqno)) {
            return Ok(value);
        }
        let (Core { rows, dir, .. }, family) = (&*self.core, &self.data.version[cf]);
        if let Some(value) = rows.get(family.generation, cf, key) {
            return Ok(Some(value));
        }
        let stored = family.get(key).map_err(|e| sst_error("read", dir, e))?;
        Ok(stored.map(|value| {
            rows.keep(family.generation, cf, key, &value);
            to_bytes(&value)
        }))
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
                span: Span::new(start, end),
            },
            at: At::Fresh,
        }))
    }
}

/// To start an iterator costs as much as some hundred steps. So a seek to what lies a few keys ahead steps there.
const SEEK_STEPS: usize = 8;

type Pair = (Bytes, Bytes);

struct TreeCursor {
    range: Range,
    at: At,
}

/// What a cursor may see.
struct Range {
    place: Arc<Place>,
    cf: Cf,
    span: Span,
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
        let mut span = self.span.clone();
        match (from, forward) {
            (Bound::Unbounded, _) => {}
            (Bound::Included(key), true) => span.start = span.start.max(Bytes::copy_from_slice(key)),
            (Bound::Excluded(key), true) => span.start = span.start.max(successor(key)),
            (Bound::Included(key), false) => span.end = span.end.min(successor(key)),
            (Bound::Excluded(key), false) => span.end = span.end.min(Bytes::copy_from_slice(key)),
        }
        if span.is_empty() {
            return Ok(At::Past);
        }
        let Place { core, seqno, data } = &*self.place;
        let walks = (data.memory.of(self.cf)).map(|memtable| memtable.walk(span.bounds(), *seqno, forward));
        let sources = data.version[self.cf].runs().filter_map(|(_, run)| run.read(&span, forward));
        let ssts = SstMerge::new(sources, forward).map_err(|e| sst_error("read", &core.dir, e))?;
        self.step(Merged::new(walks.collect(), ssts))
    }

    fn step(&self, mut run: Merged) -> Result<At> {
        Ok(self.advance(&mut run)?.map_or(At::Past, |found| At::Pair(found, run)))
    }

    fn advance(&self, run: &mut Merged) -> Result<Option<Found>> {
        let core = &self.place.core;
        let found = run.next().map_err(|e| sst_error("read", &core.dir, e))?;
        if let Some(skipped) = run.skipped() {
            core.skips.record(self.cf, skipped);
        }
        Ok(found)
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
            match self.range.advance(&mut run)? {
                Some(next) => found = next,
                None => return Ok(()),
            }
        }
        self.at = At::Pair(found, run);
        Ok(())
    }
}
