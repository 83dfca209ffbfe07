//! Merges memtables and runs into one sorted sequence. Entries are lent where they are stored, and never copied.

use std::ops::Range;

use bytes::Bytes;

use super::memtable::{Entry, Walk};
use super::run::{Extent, Run};
use super::sst::{Access, Reference, SstCursor, key_hash};
use crate::Result;
use crate::prefix;
use crate::span::Span;

/// A cursor over the newest entry of each key, including tombstones. It must not be used after an error.
pub struct Merge {
    access: Access,
    span: Span,
    /// From the newest to the oldest. A source that has ended is dropped, which releases its files.
    sources: Vec<Option<Source>>,
    /// Indexes into `sources`, with the current entry last. There are few sources, and mostly the same one stays last, so
    /// this beats a heap.
    order: Vec<usize>,
    /// The length and the hash of the [prefix] that all keys of the span have.
    prefix: Option<(usize, u64)>,
    /// From the newest to the oldest.
    deferred: Vec<Deferred>,
}

/// A run that stays closed while all its keys are after the current one.
struct Deferred {
    /// Its place in `sources`.
    source: usize,
    run: Run,
    extent: usize,
    suffix_min: u64,
}

/// The current entry of a source, and what follows it.
enum Source {
    Memtable(Entry, Walk),
    Run(SstCursor, Extents),
}

/// The extents of a run that were not opened yet.
enum Extents {
    Shared(Run, Range<usize>),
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
            prefix: None,
            deferred: Vec::new(),
        }
    }

    /// Lets the merge skip the runs that lack `prefix`, which all keys of its span must have.
    pub fn set_prefix(&mut self, prefix: &[u8]) {
        self.prefix = Some((prefix.len(), key_hash(prefix)));
    }

    /// `walk` must have the merge's range and direction.
    pub fn add_memtable(&mut self, mut walk: Walk) {
        if let Some(entry) = walk.next() {
            self.add(Source::Memtable(entry, walk));
        }
    }

    pub fn add_run(&mut self, run: &Run) -> Result<()> {
        if self.is_before_suffix(&self.span.end, run.suffix_min) {
            return Ok(());
        }
        let indexes = run.locate(&self.span);
        let extent = match (self.prefix, indexes.len()) {
            (_, 0) => return Ok(()),
            (Some(_), 1) => indexes.start,
            _ => return self.add_extents(Extents::Shared(run.clone(), indexes)),
        };
        let suffix_min = run.get(extent).expect("the extent was located").sst.suffix_min;
        if self.is_before_suffix(&self.span.end, suffix_min) {
            return Ok(());
        }
        let source = self.sources.len();
        if self.is_forward() && self.key().is_some_and(|key| self.is_before_suffix(key, suffix_min)) {
            self.sources.push(None);
            self.deferred.push(Deferred {
                source,
                run: run.clone(),
                extent,
                suffix_min,
            });
        } else if let Some(opened) = self.open_for_prefix(run, extent)? {
            self.add(opened);
        }
        Ok(())
    }

    /// Adds `span` of a run as the input of a compaction.
    pub fn add_input(&mut self, run: &Run, span: &Span) -> Result<()> {
        let extents: Vec<_> = run.overlapping(span).map(|extent| extent.narrow(span)).collect();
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

    /// Returns the current value and the buffer that contains it, or `None` at a tombstone and at the end. Of a value in a
    /// blob file, it returns only the [tail](crate::VALUE_TAIL_BYTES).
    #[inline]
    pub fn value(&self) -> Option<(&[u8], &Bytes)> {
        match self.source(*self.order.last()?) {
            Source::Memtable(entry, _) => entry.value.as_ref().map(|value| (&**value, value)),
            Source::Run(cursor, _) => cursor.entry.value(),
        }
    }

    /// Returns the current entry's reference, if its value is in a blob file.
    #[inline]
    pub fn reference(&self) -> Option<Reference<'_>> {
        match self.source(*self.order.last()?) {
            Source::Memtable(..) => None,
            Source::Run(cursor, _) => cursor.reference(),
        }
    }

    /// Reads the current value, if it is in a blob file.
    #[inline]
    pub fn fetch_separated(&mut self) -> Result<Option<Bytes>> {
        let Some(&current) = self.order.last() else { return Ok(None) };
        match &mut self.sources[current] {
            Some(Source::Run(cursor, _)) => cursor.fetch_separated(),
            _ => Ok(None),
        }
    }

    /// The uncompressed size of the older pairs that the current entry hides.
    #[inline]
    pub fn hidden_bytes(&self) -> u64 {
        let older = self.order.iter().rev().skip(1).map(|older| self.source(*older));
        older
            .take_while(|older| Some(older.key()) == self.key())
            .map(Source::pair_bytes)
            .sum()
    }

    /// Moves to the following key.
    #[inline]
    pub fn advance(&mut self) -> Result<()> {
        while let [.., older, newest] = self.order[..]
            && self.source(older).key() == self.source(newest).key()
        {
            self.advance_source(self.order.len() - 2)?;
        }
        if let Some(last) = self.order.len().checked_sub(1) {
            self.advance_source(last)?;
        }
        if self.deferred.is_empty() {
            Ok(())
        } else {
            self.open_deferred()
        }
    }

    #[inline]
    pub fn is_at_block_start(&self) -> bool {
        matches!(self.order.last().map(|current| self.source(*current)), Some(Source::Run(cursor, _)) if cursor.entry.is_first())
    }

    /// Advances through the values of the current block and lends them to `visit`, if no other source has a key among them. That
    /// takes one comparison instead of three for each entry. Returns false as soon as `visit` does.
    pub fn walk_block(&mut self, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> bool {
        let Some((&current, others)) = self.order.split_last() else {
            return true;
        };
        let bound = others.last().map(|other| self.source(*other).key());
        let is_alone = matches!(self.source(current), Source::Run(cursor, _) if cursor.is_block_before(bound));
        if let Some(Source::Run(SstCursor { entry, .. }, _)) = &mut self.sources[current]
            && is_alone
            && self.deferred.is_empty()
        {
            while entry.is_next_a_value() && entry.next() {
                if !entry.value().is_some_and(|(value, _)| visit(entry.key(), value)) {
                    return false;
                }
            }
        }
        true
    }

    /// Opens the deferred runs that may have the current key or an earlier one.
    fn open_deferred(&mut self) -> Result<()> {
        while let Some(index) = (self.deferred.iter())
            .position(|deferred| !self.key().is_some_and(|key| self.is_before_suffix(key, deferred.suffix_min)))
        {
            let Deferred { source, run, extent, .. } = self.deferred.remove(index);
            if let Some(opened) = self.open_for_prefix(&run, extent)? {
                self.sources[source] = Some(opened);
                self.order.push(source);
                self.reorder(self.order.len() - 1);
            }
        }
        Ok(())
    }

    fn is_before_suffix(&self, key: &[u8], suffix: u64) -> bool {
        self.prefix.is_some_and(|(len, _)| prefix::suffix(key, len) < suffix)
    }

    /// Opens the only extent of `run` that overlaps the span, unless its Bloom filter lacks the prefix.
    fn open_for_prefix(&self, run: &Run, extent: usize) -> Result<Option<Source>> {
        let ((_, hash), found) = self.prefix.zip(run.get(extent)).expect("the extent was located for a prefix");
        if !found.sst.may_have_prefix(&self.span.start, hash)? {
            return Ok(None);
        }
        let mut extents = Extents::Shared(run.clone(), extent..extent + 1);
        Ok(extents
            .open_next(&self.span, self.access)?
            .map(|cursor| Source::Run(cursor, extents)))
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
        let Some(next) = rank.checked_sub(1) else { return };
        let moved = self.order[rank];
        let key = self.source(moved).key();
        let is_later = |other: &usize| {
            let by_key = key.cmp(self.source(*other).key());
            let by_key = if self.is_forward() { by_key } else { by_key.reverse() };
            by_key.then(moved.cmp(other)).is_lt()
        };
        // It mostly stays, unless the runs have similar sizes. Then any place is as likely as another.
        if !is_later(&self.order[next]) {
            let place = self.order[..next].partition_point(is_later);
            self.order.copy_within(place..rank, place + 1);
            self.order[place] = moved;
        }
    }
}

impl Source {
    /// Zero for a tombstone.
    fn pair_bytes(&self) -> u64 {
        let len = match self {
            Source::Memtable(entry, _) => entry.value.as_ref().map(Bytes::len),
            Source::Run(SstCursor { entry, .. }, _) => match entry.separated() {
                Some(separated) => Some(separated.value_bytes),
                None => entry.value().map(|(value, _)| value.len()),
            },
        };
        len.map_or(0, |len| (self.key().len() + len) as u64)
    }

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
            Extents::Shared(run, indexes) if access == Access::Reverse => indexes.rev().find_map(|index| open(run.get(index)?)),
            Extents::Shared(run, indexes) => indexes.find_map(|index| open(run.get(index)?)),
            Extents::Owned(extents) => extents.find_map(|extent| open(&extent)),
        };
        opened.transpose()
    }
}
