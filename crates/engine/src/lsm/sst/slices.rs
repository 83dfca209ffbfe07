//! The [slices](crate::summary) of one SST within a key range.
//!
//! **Edges.** Where the range ends inside a slice, the blocks at both ends of that part are read and counted. The blocks between
//! them get their share of the slice by their stored size, which the index has. A small range is therefore exact, whatever its
//! neighbors hold. The size of a block says nothing about values in blob files, so a slice with such values has no block skipped.
//!
//! **No summary.** An [old](crate::migrate) SST, or one whose summary is corrupt, is divided along its index. A few
//! sampled blocks give the compression ratio, and the bounds are the widest.

use base::Ts;
use bytes::Bytes;

use super::block::{BlockCursor, Handle, Index};
use super::file::Window;
use super::summary::{StoredSlice, decode_overlapping};
use super::verify::unless_corrupt;
use super::{Codec, Sst, corrupt};
use crate::span::{Span, successor};
use crate::summary::{Builder, Slice, Summary, share};
use crate::{Cf, Error, Result};

/// Blocks of up to this size together are read instead of being estimated.
const SKIPPED_BYTES_MIN: u64 = 8 << 10;
/// An SST without a summary gets about this many slices, or one for each entry of its top-level index if that has fewer.
const INDEX_SLICES: usize = 128;
const SAMPLED_BLOCKS: usize = 4;

impl Sst {
    /// Returns the slices within `span`, which must be a part of the file's. Corruption makes them less exact, and is no error.
    pub fn slices(&self, cf: Cf, span: &Span, source: usize) -> Result<Vec<Slice>> {
        let stored = match self.summarized(span)? {
            Some(stored) => stored,
            None => unless_corrupt(self.divide_by_index(span))?.unwrap_or_else(|| vec![self.whole(self.data_bytes)]),
        };
        let (mut slices, separated_bytes) = (Vec::with_capacity(stored.len()), self.separated_bytes());
        for mut slice in stored {
            if !span.covers(&slice.span) {
                slice.span = slice.span.intersection(span);
                slice = unless_corrupt(self.count_part(cf, &slice))?.unwrap_or(slice);
            }
            let mut summary = slice.summary;
            summary.stored_bytes = share(self.file.bytes, summary.stored_bytes, self.data_bytes)
                + share(self.bytes - self.file.bytes, slice.separated_bytes, separated_bytes);
            slices.extend((summary.entries > 0).then_some(Slice {
                start: slice.span.start,
                end: slice.span.end,
                source,
                sst: Some(self.id),
                summary,
            }));
        }
        Ok(slices)
    }

    /// Returns the parts of `span` whose slices are `wanted`. Adjacent slices form one part.
    pub fn spans_where(&self, span: &Span, wanted: impl Fn(&Summary) -> bool) -> Result<Vec<Span>> {
        // Its timestamp alone can exclude the file.
        if !wanted(&self.whole(0).summary) {
            return Ok(Vec::new());
        }
        let Some(stored) = self.summarized(span)? else {
            return Ok(vec![span.clone()]);
        };
        let parts = stored.split(|slice| !wanted(&slice.summary));
        let spans = parts.filter_map(|part| Some(part.first()?.span.hull(&part.last()?.span).intersection(span)));
        Ok(spans.collect())
    }

    /// Returns the stored slices that overlap `span`, unless the summary is missing or corrupt.
    fn summarized(&self, span: &Span) -> Result<Option<Vec<StoredSlice>>> {
        let Some(handle) = self.summary else { return Ok(None) };
        let decode = |section| decode_overlapping(section, span).ok_or_else(|| corrupt(self.path(), "has an invalid summary"));
        match self.file.load(handle, Codec::None, &mut Window::default()).and_then(decode) {
            Err(error @ Error::Corrupt { .. }) => {
                self.file.corruption.record_recoverable(&error);
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }

    /// Describes the file by its metadata. `inline_bytes` is the uncompressed size of the pairs that are not in blob files.
    fn whole(&self, inline_bytes: u64) -> StoredSlice {
        // The number of entries is zero if the metadata is corrupt.
        let (entries, separated_bytes) = (self.entries.max(1), self.separated_bytes());
        let pairs = entries - self.tombstones;
        StoredSlice {
            span: self.span.clone(),
            summary: Summary {
                entries,
                keys: pairs,
                tombstones: self.tombstones,
                garbage: pairs,
                bytes: inline_bytes + separated_bytes,
                stored_bytes: self.data_bytes,
                ts_max: Ts(!self.suffix_min),
                ..Summary::unknown()
            },
            separated_bytes,
        }
    }

    /// Makes up the slices that overlap `span`. Each gets the share of the file that its blocks, or its index partitions, have.
    fn divide_by_index(&self, span: &Span) -> Result<Vec<StoredSlice>> {
        let root = self.root_index()?;
        let root = Index::new(&root);
        let (whole, step) = (self.whole(self.inline_bytes(&root)?), root.last() / INDEX_SLICES + 1);
        let weight = |first, last| end_of(root.handle(last)) - root.handle(first).offset;
        let numbers = (root.find(&span.start) / step * step..=root.find(&span.end)).step_by(step);
        let slices = numbers.map(|first| {
            let last = root.last().min(first + step - 1);
            let (part, total) = (weight(first, last), weight(0, root.last()));
            StoredSlice {
                span: Span::inclusive(&self.start_of(&root, first), root.last_key(last)),
                summary: whole.summary.scaled(part, total),
                separated_bytes: share(whole.separated_bytes, part, total),
            }
        });
        Ok(slices.filter(|slice| slice.span.overlaps(span)).collect())
    }

    /// Estimates the uncompressed size of the pairs that are not in blob files.
    fn inline_bytes(&self, root: &Index<'_>) -> Result<u64> {
        if let Some(bytes) = self.sampled_bytes.get() {
            return Ok(*bytes);
        }
        let (mut bytes, mut stored) = (0, 0);
        for sample in 0..SAMPLED_BLOCKS {
            // The first blocks are not typical, because they were compressed without the dictionary.
            let number = (2 * sample + 1) * (root.last() + 1) / (2 * SAMPLED_BLOCKS);
            let (handle, mut entry) = self.block_for(&self.start_of(root, number))?;
            stored += handle.bytes as u64;
            while entry.next() {
                if entry.value().is_some() && entry.separated().is_none() {
                    bytes += entry_bytes(&entry);
                }
            }
        }
        Ok(*self.sampled_bytes.get_or_init(|| share(bytes, self.data_bytes, stored)))
    }

    /// Counts the entries in the span of `slice`, whose other fields describe a wider span.
    fn count_part(&self, cf: Cf, slice: &StoredSlice) -> Result<StoredSlice> {
        let (span, mut builder) = (&slice.span, Builder::new(cf));
        let (mut stored_bytes, mut separated_bytes, mut skipped_bytes) = (0, 0, 0);
        let (mut block, last) = (self.block_for(&span.start)?, self.handle_for(&span.end)?);
        loop {
            let ((handle, mut entry), mut inside, mut total) = (block, 0, 0);
            while entry.next() {
                total += entry_bytes(&entry);
                if span.contains(entry.key()) {
                    let len = entry.separated().map(|separated| separated.value_bytes);
                    inside += entry_bytes(&entry);
                    separated_bytes += len.map_or(0, |len| (entry.key().len() + len) as u64);
                    builder.add(entry.key(), entry.value().map(|(tail, _)| (len.unwrap_or(tail.len()), tail)));
                }
            }
            stored_bytes += share(handle.bytes as u64, inside, total);
            let next = successor(entry.key());
            block = match last.offset.checked_sub(end_of(handle)).filter(|_| next < span.end) {
                None => break,
                Some(between) if between > SKIPPED_BYTES_MIN && slice.separated_bytes == 0 => {
                    skipped_bytes = between;
                    self.block_for(&span.end)?
                }
                Some(_) => self.block_for(&next)?,
            };
        }
        let (mut counted, mut summary) = (span.clone(), Summary::default());
        if let Some(read) = builder.finish().pop() {
            (counted.start, counted.end, summary) = (read.start, read.end, read.summary);
        }
        if skipped_bytes > 0 {
            counted.end = span.end.clone();
            summary.add(&slice.summary.scaled(skipped_bytes, slice.summary.stored_bytes));
        }
        summary.stored_bytes = stored_bytes + skipped_bytes;
        Ok(StoredSlice {
            span: counted,
            summary,
            separated_bytes,
        })
    }

    /// Locates the first data block that ends at or after `key`, or else the last one.
    fn handle_for(&self, key: &[u8]) -> Result<Handle> {
        let index = self.index_for(key)?;
        let index = Index::new(&index);
        Ok(index.handle(index.find(key)))
    }

    /// As [`Sst::handle_for`], with a cursor before the block's first entry.
    fn block_for(&self, key: &[u8]) -> Result<(Handle, BlockCursor)> {
        let mut cursor = BlockCursor::default();
        cursor.open(self.child(&self.index_for(key)?, key, self.data_codec)?);
        Ok((self.handle_for(key)?, cursor))
    }

    /// The lowest key that can be under entry `number` of the root index.
    fn start_of(&self, root: &Index<'_>, number: usize) -> Bytes {
        let previous = number.checked_sub(1).map(|previous| root.last_key(previous));
        previous.map_or_else(|| self.span.start.clone(), successor)
    }

    fn separated_bytes(&self) -> u64 {
        self.blobs.listed.iter().map(|listed| listed.pair_bytes).sum()
    }
}

fn end_of(handle: Handle) -> u64 {
    handle.offset + handle.bytes as u64
}

/// The size of the current key and of what the block has of its value.
fn entry_bytes(entry: &BlockCursor) -> u64 {
    (entry.key().len() + entry.value().map_or(0, |(value, _)| value.len())) as u64
}
