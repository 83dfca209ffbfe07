//! Snapshots, and their point lookups and merges.

use std::sync::Arc;

use bytes::Bytes;

use super::cursor::TreeCursor;
use super::memtable::{Walk, hand_out};
use super::merge::Merge;
use super::readers::{Current, Readers, Shared};
use super::run::Run;
use super::sst::Access;
use super::version::Family;
use crate::dead_ranges::{Kind, Moment, Stretch};
use crate::metrics::Lookup;
use crate::prefix;
use crate::span::Span;
use crate::summary::Slice;
use crate::{Cf, Cursor, Result, Snapshot};

/// The data that was visible at one moment. It keeps its memtables and SSTs alive.
pub struct ReadState {
    /// It sees the batches of the memtables below this sequence number.
    seqno: u64,
    data: Arc<Current>,
}

impl ReadState {
    pub fn new(readers: &Readers) -> ReadState {
        let (seqno, data) = readers.snapshot();
        ReadState { seqno, data }
    }

    pub fn shared(&self) -> &Shared {
        &self.data.shared
    }

    pub fn family(&self, cf: Cf) -> &Family {
        &self.data.version[cf]
    }

    /// The entries of each memtable in `span`, which must not be empty. The newest memtable comes first.
    pub fn unflushed(&self, cf: Cf, span: &Span) -> impl Iterator<Item = Walk> {
        (self.data.memory.of(cf)).map(move |memtable| memtable.walk_in_background(span, self.seqno))
    }

    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        if let Some(value) = self.data.memory.of(cf).find_map(|memtable| memtable.get(key, self.seqno)) {
            return Ok(value);
        }
        let (rows, family) = (&self.shared().rows, &self.data.version[cf]);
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

    /// Records a stretch of a scan, and returns the far bound of the [dead ranges](crate::dead_ranges) that follow it.
    pub(crate) fn pass_dead_ranges(&self, kind: Kind, stretch: &Stretch<'_>) -> Option<Bytes> {
        let moment = Moment {
            seqno: self.seqno,
            generation: self.data.version[kind.cf()].generation,
        };
        let is_unchanged = |span: &Span| self.data.memory.is_unchanged_since(kind.cf(), span, self.seqno);
        self.shared().dead_ranges.pass(kind, stretch, moment, is_unchanged)
    }

    /// Starts reading `span`, which must not be empty. `runs` replaces those of the column family.
    pub fn merge(&self, cf: Cf, span: &Span, access: Access, runs: Option<&[Run]>) -> Result<Merge> {
        let prefix = (cf == prefix::CF).then(|| prefix::of_span(span)).flatten();
        let mut merge = Merge::new(span.clone(), access);
        for memtable in self.data.memory.of(cf) {
            let walk = match prefix {
                Some(prefix) => memtable.walk_prefix(prefix, span.bounds(), self.seqno, merge.is_forward()),
                None => Some(memtable.walk(span.bounds(), self.seqno, merge.is_forward())),
            };
            if let Some(walk) = walk {
                merge.add_memtable(walk);
            }
        }
        match prefix {
            // A conflict check costs as little as a point lookup, however many runs there are.
            Some(prefix) => merge.set_prefix(prefix),
            None => self.shared().bursts.on_seek(cf),
        }
        match runs {
            Some(runs) => runs.iter().try_for_each(|run| merge.add_run(run))?,
            None => self.family(cf).runs().try_for_each(|(_, run)| merge.add_run(run))?,
        }
        Ok(merge)
    }
}

/// A snapshot, which shares its read state with its cursors.
pub struct View(Arc<ReadState>);

impl View {
    pub fn new(readers: &Readers) -> View {
        View(Arc::new(ReadState::new(readers)))
    }
}

impl Snapshot for View {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        self.0.get(cf, key)
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<Box<dyn Cursor>> {
        Ok(Box::new(TreeCursor::new(self.0.clone(), cf, Span::new(start, end))))
    }

    fn slices(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<Vec<Slice>> {
        self.0.slices(cf, &Span::new(start, end))
    }
}
