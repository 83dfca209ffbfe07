//! Snapshots, and the state that readers start from.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::cursor::TreeCursor;
use super::memtable::{Memory, hand_out};
use super::merge::Merge;
use super::span::Span;
use super::sst::{Access, key_hash};
use super::version::Version;
use super::{Core, prefix, puts};
use crate::metrics::Lookup;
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
pub struct ReadState {
    pub(super) core: Arc<Core>,
    /// It sees the batches of the memtables below this sequence number.
    seqno: u64,
    data: Arc<Current>,
}

impl ReadState {
    pub fn new(core: &Arc<Core>) -> ReadState {
        let current = core.readers.current.lock();
        ReadState {
            core: core.clone(),
            seqno: core.readers.visible.load(Ordering::Acquire),
            data: current.clone(),
        }
    }

    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        if let Some(value) = self.data.memory.of(cf).find_map(|memtable| memtable.get(key, self.seqno)) {
            return Ok(value);
        }
        let (rows, family) = (&self.core.rows, &self.data.version[cf]);
        if let Some(value) = rows.get(family.generation, cf, key) {
            Lookup::RowHit.count();
            return Ok(Some(value));
        }
        let found = family.get(key)?;
        Lookup::RowMiss.count();
        Ok(found.map(|value| {
            rows.keep(family.generation, cf, key, &value);
            hand_out(&value)
        }))
    }

    /// See [`puts::find`].
    pub fn find_put(&self, span: Span, forward: bool) -> Result<Option<Bytes>> {
        puts::find(&self.data.memory, &self.data.version[Cf::Write], span, forward)
    }

    /// Starts reading `span`, which must not be empty.
    pub fn merge(&self, cf: Cf, span: &Span, access: Access) -> Result<Merge> {
        self.core.bursts.on_seek(cf);
        let prefix = (cf == prefix::CF).then(|| prefix::of_span(span)).flatten();
        let mut merge = Merge::new(span.clone(), access);
        for memtable in self.data.memory.of(cf) {
            if prefix.is_none_or(|prefix| memtable.may_have_prefix(prefix)) {
                merge.add_memtable(memtable.walk(span.bounds(), self.seqno, merge.is_forward()));
            }
        }
        let hash = prefix.map(key_hash);
        for (_, run) in self.data.version[cf].runs() {
            if hash.map_or(Ok(true), |hash| run.may_have_prefix(span, hash))? {
                merge.add_run(run)?;
            }
        }
        Ok(merge)
    }
}

/// A snapshot, which shares its read state with its cursors.
pub struct View(Arc<ReadState>);

impl View {
    pub fn new(core: &Arc<Core>) -> View {
        View(Arc::new(ReadState::new(core)))
    }
}

impl Snapshot for View {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        self.0.get(cf, key)
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<Box<dyn Cursor>> {
        Ok(Box::new(TreeCursor::new(self.0.clone(), cf, Span::new(start, end))))
    }
}
