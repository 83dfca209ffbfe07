//! Merges memtables and runs into one sorted sequence. Entries are lent where they are stored, and never copied.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::memtable::{Entry, Walk};
use super::span::Span;
use super::sst::{Access, SstCursor};
use super::version::{Extent, Run};
use crate::Result;

/// A cursor over the newest entry of each key, including tombstones. It must not be used after an error.
pub struct Merge {
    access: Access,
    span: Span,
    /// From the newest to the oldest. A source that has ended is dropped, which releases its files.
    sources: Vec<Option<Source>>,
    /// Indexes into `sources`, with the current entry last. There are few sources, and mostly the same one stays last, so
    /// this beats a heap.
    order: Vec<usize>,
}

/// The current entry of a source, and what follows it.
enum Source {
    Memtable(Entry, Walk),
    Run(SstCursor, Extents),
}

/// The extents of a run that were not opened yet.
enum Extents {
    Shared(Arc<[Extent]>, Range<usize>),
    /// A compaction releases each SST that it has passed, so that the file can be deleted.
    Owned(std::vec::IntoIter<Extent>),
}

impl Merge {
    /// Starts without sources. Add them from the newest to the oldest.
    pub fn new(span: Span, access: Access) -> Merge {
        Merge {
            access,
            span,
            sources: Vec::new(),
            order: Vec::new(),
        }
    }

    /// `walk` must have the merge's range and direction.
    pub fn add_memtable(&mut self, mut walk: Walk) {
        if let Some(entry) = walk.next() {
            self.add(Source::Memtable(entry, walk));
        }
    }

    pub fn add_run(&mut self, run: &Run) -> Result<()> {
        self.add_extents(Extents::Shared(run.extents.clone(), run.locate(&self.span)))
    }

    /// Adds `span` of a run as the input of a compaction.
    pub fn add_input(&mut self, run: &Run, span: &Span) -> Result<()> {
        let extents: Vec<_> = run.overlapping(span).iter().map(|extent| extent.narrow(span)).collect();
        self.add_extents(Extents::Owned(extents.into_iter()))
    }

    pub fn is_forward(&self) -> bool {
        self.access != Access::Reverse
    }

    /// Returns the current key, or `None` at the end.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        Some(self.source(*self.order.last()?).key())
    }

    /// Returns the current value and the buffer that contains it, or `None` at a tombstone and at the end.
    #[inline]
    pub fn value(&self) -> Option<(&[u8], &Bytes)> {
        match self.source(*self.order.last()?) {
            Source::Memtable(entry, _) => entry.value.as_ref().map(|value| (&**value, value)),
            Source::Run(cursor, _) => cursor.entry.value(),
        }
    }

    /// Moves to the following key.
    #[inline]
    pub fn advance(&mut self) -> Result<()> {
        while let [.., older, newest] = self.order[..]
            && self.source(older).key() == self.source(newest).key()
        {
            self.advance_source(self.order.len() - 2)?;
        }
        self.order
            .len()
            .checked_sub(1)
            .map_or(Ok(()), |last| self.advance_source(last))
    }

    fn add_extents(&mut self, mut extents: Extents) -> Result<()> {
        if let Some(cursor) = extents.open_next(&self.span, self.access)? {
            self.add(Source::Run(cursor, extents));
        }
        Ok(())
    }

    fn add(&mut self, source: Source) {
        self.order.push(self.sources.len());
        self.sources.push(Some(source));
        self.reorder(self.order.len() - 1);
    }

    #[inline]
    fn source(&self, index: usize) -> &Source {
        self.sources[index].as_ref().expect("sources in the order have an entry")
    }

    fn advance_source(&mut self, rank: usize) -> Result<()> {
        let source = &mut self.sources[self.order[rank]];
        let has_more = match source.as_mut().expect("sources in the order have an entry") {
            Source::Memtable(entry, walk) => walk.next().map(|next| *entry = next).is_some(),
            Source::Run(cursor, extents) => {
                cursor.advance()?
                    || extents
                        .open_next(&self.span, self.access)?
                        .map(|next| *cursor = next)
                        .is_some()
            }
        };
        if has_more {
            self.reorder(rank);
        } else {
            *source = None;
            self.order.remove(rank);
        }
        Ok(())
    }

    /// Moves the source at `rank` towards the front of the order, until it is in place.
    #[inline]
    fn reorder(&mut self, rank: usize) {
        for rank in (0..rank).rev() {
            let (other, moved) = (self.order[rank], self.order[rank + 1]);
            let by_key = self.source(moved).key().cmp(self.source(other).key());
            let by_key = if self.is_forward() { by_key } else { by_key.reverse() };
            if by_key.then(moved.cmp(&other)).is_lt() {
                break;
            }
            self.order.swap(rank, rank + 1);
        }
    }
}

impl Source {
    #[inline]
    fn key(&self) -> &[u8] {
        match self {
            Source::Memtable(entry, _) => &entry.key,
            Source::Run(cursor, _) => cursor.entry.key(),
        }
    }
}

impl Extents {
    /// Opens the following extent that has an entry in `span`.
    fn open_next(&mut self, span: &Span, access: Access) -> Result<Option<SstCursor>> {
        let open = |extent: &Extent| {
            let (start, end) = ((&extent.span.start).max(&span.start), (&extent.span.end).min(&span.end));
            SstCursor::open(extent.sst.clone(), start, end, access).transpose()
        };
        let opened = match self {
            Extents::Shared(all, indexes) if access == Access::Reverse => indexes.rev().find_map(|index| open(&all[index])),
            Extents::Shared(all, indexes) => indexes.find_map(|index| open(&all[index])),
            Extents::Owned(extents) => extents.find_map(|extent| open(&extent)),
        };
        opened.transpose()
    }
}
