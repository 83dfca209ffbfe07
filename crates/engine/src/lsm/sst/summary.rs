//! Writes and decodes the section `summary` of an SST.
//!
//! The section has the layout of a data block, with one entry for each [slice](crate::summary) under the slice's end. A reader
//! therefore decodes only the slices of its range. Slices need not end with blocks, because one block can refer to many large
//! values.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};

use super::block::{BlockBuilder, BlockCursor, Handle};
use crate::Cf;
use crate::span::Span;
use crate::summary::{Builder, Expiring, Slice, Summary};

/// A slice has this part of an SST's target size, before compression. A small SST has at least a few slices.
const TABLE_PART: u64 = 64;
const SMALL_TABLE_PART: u64 = 4;
const SMALL_SLICE_BYTES: u64 = 16 << 10;
/// An entry counts for this much besides its key and value, which limits the entries of a slice.
const ENTRY_BYTES: u64 = 16;
/// A slice is at least this many times as large as a key, because the section has two keys of each.
const KEY_MULTIPLE_MIN: u64 = 16;
/// A slice that refers to blob files has at most this much in the SST itself. A range that ends inside it reads those bytes.
const REFERRING_BYTES_MAX: u64 = 64 << 10;

/// A slice as its SST describes it. Its `stored_bytes` are only those in the SST's data blocks.
pub struct StoredSlice {
    pub span: Span,
    pub summary: Summary,
    /// The uncompressed size of its pairs that are in blob files.
    pub separated_bytes: u64,
}

pub struct SummaryWriter {
    builder: Builder,
    slice_bytes: u64,
    /// Of the unfinished slice.
    inline_bytes: u64,
    separated_bytes: u64,
    /// For each finished slice, its `separated_bytes`.
    separated: Vec<u64>,
    /// The file offsets at which slices end, and then the positions in the unfinished block at which more do.
    end_offsets: Vec<u64>,
    ends_in_block: Vec<usize>,
}

impl SummaryWriter {
    pub fn new(cf: Cf, table_bytes: u64) -> SummaryWriter {
        SummaryWriter {
            builder: Builder::new(cf),
            slice_bytes: SMALL_SLICE_BYTES.clamp(table_bytes / TABLE_PART, table_bytes / SMALL_TABLE_PART),
            inline_bytes: 0,
            separated_bytes: 0,
            separated: Vec::new(),
            end_offsets: Vec::new(),
            ends_in_block: Vec::new(),
        }
    }

    /// Adds the entry at `position` of the unfinished block. `inline` is its value, or the tail of a value of `separated_len`.
    #[inline]
    pub fn add(&mut self, position: usize, key: &[u8], inline: Option<&[u8]>, separated_len: Option<usize>) {
        let inline_bytes = (key.len() + inline.map_or(0, <[u8]>::len)) as u64 + ENTRY_BYTES;
        let separated_bytes = separated_len.map_or(0, |len| (key.len() + len) as u64);
        let (inline_sum, separated_sum) = (self.inline_bytes + inline_bytes, self.separated_bytes + separated_bytes);
        let is_full = inline_sum + separated_sum > self.slice_bytes || (separated_sum > 0 && inline_sum > REFERRING_BYTES_MAX);
        if is_full && self.inline_bytes > 0 && inline_sum + separated_sum > KEY_MULTIPLE_MIN * key.len() as u64 {
            self.builder.cut();
            self.separated.push(std::mem::take(&mut self.separated_bytes));
            self.ends_in_block.push(position);
            self.inline_bytes = 0;
        }
        self.inline_bytes += inline_bytes;
        self.separated_bytes += separated_bytes;
        self.builder
            .add(key, inline.map(|tail| (separated_len.unwrap_or(tail.len()), tail)));
    }

    /// Divides a finished block of `uncompressed_bytes` among its slices.
    pub fn on_block(&mut self, handle: Handle, uncompressed_bytes: usize) {
        let offset = |position| handle.offset + (handle.bytes * position / uncompressed_bytes) as u64;
        self.end_offsets.extend(self.ends_in_block.drain(..).map(offset));
    }

    /// Returns the section of an SST whose data blocks end at `data_bytes`.
    pub fn finish(mut self, data_bytes: u64) -> Vec<u8> {
        self.separated.push(self.separated_bytes);
        self.end_offsets.push(data_bytes);
        let (mut block, mut value, mut offset) = (BlockBuilder::new(8), Vec::new(), 0);
        let sizes = self.separated.into_iter().zip(self.end_offsets);
        for (mut slice, (separated_bytes, end_offset)) in self.builder.finish().into_iter().zip(sizes) {
            slice.summary.stored_bytes = end_offset - std::mem::replace(&mut offset, end_offset);
            value.clear();
            encode(&slice, separated_bytes, &mut value);
            block.add(&slice.end, Some(&value));
        }
        block.finish()
    }
}

/// Returns the slices of a section that overlap `span`, or `None` if it is invalid.
pub fn decode_overlapping(section: Bytes, span: &Span) -> Option<Vec<StoredSlice>> {
    let (mut cursor, mut slices) = (BlockCursor::default(), Vec::new());
    cursor.open(section);
    let mut is_valid = cursor.seek(&span.start);
    while is_valid {
        let slice = decode(cursor.key(), cursor.value()?.0)?;
        is_valid = slice.span.end < span.end && cursor.next();
        if slice.span.overlaps(span) {
            slices.push(slice);
        }
    }
    Some(slices)
}

fn encode(Slice { start, end, summary, .. }: &Slice, separated_bytes: u64, out: &mut Vec<u8>) {
    let shared = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    let numbers = [
        summary.entries,
        summary.keys,
        summary.tombstones,
        summary.garbage,
        summary.has_long_values.into(),
        summary.bytes,
        summary.stored_bytes,
        // The usual `Ts::MAX` then takes one byte.
        summary.ts_min.0.wrapping_add(1),
        summary.ts_max.0,
        summary.garbage_at.0.wrapping_add(1),
        summary.urgent_at.0.wrapping_add(1),
    ];
    let expiring = [summary.expiring, summary.expiring_v2].into_iter();
    let expiring = expiring.flat_map(|it| [it.first.ms().unwrap_or(0), it.last.ms().unwrap_or(0), it.bytes]);
    for number in numbers.into_iter().chain(expiring).chain([separated_bytes, shared as u64]) {
        encode_varint(number, out);
    }
    out.extend_from_slice(&start[shared..]);
}

fn decode(end: &[u8], mut rest: &[u8]) -> Option<StoredSlice> {
    let mut next = || decode_varint(&mut rest).ok();
    let expiring = |first, last, bytes| Expiring {
        first: Expiry::from_ms(first),
        last: Expiry::from_ms(last),
        bytes,
    };
    let summary = Summary {
        entries: next()?,
        keys: next()?,
        tombstones: next()?,
        garbage: next()?,
        has_long_values: next()? > 0,
        bytes: next()?,
        stored_bytes: next()?,
        ts_min: Ts(next()?.wrapping_sub(1)),
        ts_max: Ts(next()?),
        garbage_at: Ts(next()?.wrapping_sub(1)),
        urgent_at: Ts(next()?.wrapping_sub(1)),
        expiring: expiring(next()?, next()?, next()?),
        expiring_v2: expiring(next()?, next()?, next()?),
    };
    let (separated_bytes, shared) = (next()?, next()? as usize);
    Some(StoredSlice {
        span: Span::new(&[end.get(..shared)?, rest].concat(), end),
        summary,
        separated_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_matches_the_format_reference() {
        let golden = b"\x04\x02\x01\x02\x01\x49\x64\x06\x09\x0a\x0a\x32\x32\x1c\0\0\0\0\x01a\xff\xff\xff\xff\xff\xff\xff\xf6";
        let key = |user: &[u8], ts: u64| [user, &(!ts).to_be_bytes()].concat();
        let mut writer = SummaryWriter::new(Cf::Write, 1 << 20);
        writer.add(0, &key(b"za", 9), Some(b"D\0\0\0\0\0\0\0\x08"), None);
        writer.add(0, &key(b"za", 5), Some(b"P\0\0\0\0\0\0\0\x04d\0\0\0\0\0\0\0\x32"), None);
        writer.add(0, &key(b"zb", 7), Some(b"P\0\0\0\0\0\0\0\x06t\x81\x01v\x02hi"), None);
        writer.add(0, &key(b"zb", 3), None, None);
        let mut cursor = BlockCursor::default();
        cursor.open(writer.finish(100).into());
        assert!(cursor.next());
        assert_eq!(cursor.value().unwrap().0, golden);
        let StoredSlice { span, summary, .. } = decode(cursor.key(), golden).unwrap();
        assert_eq!(span, Span::inclusive(&key(b"za", 9), &key(b"zb", 3)));
        assert_eq!((summary.ts_min, summary.garbage_at, summary.bytes), (Ts(5), Ts(9), 73));
        assert!(decode(cursor.key(), &golden[..10]).is_none());
    }

    #[test]
    fn old_puts_are_urgent_only_if_they_are_long_or_many() {
        let short = &b"P12345678e12345678ot\x81\x01v\x02hi"[..];
        for (record, count, urgent_at) in [(short, 9, Ts::MAX), (short, 10, Ts(2)), (b"P12345678tv", 2, Ts(2))] {
            let mut builder = Builder::new(Cf::Write);
            (1..=count)
                .rev()
                .for_each(|ts: u64| builder.add(&(!ts).to_be_bytes(), Some((record.len(), record))));
            let summary = Summary::of(&builder.finish());
            assert_eq!(
                (summary.garbage, summary.garbage_at, summary.urgent_at),
                (count - 1, Ts(2), urgent_at)
            );
        }
    }
}
