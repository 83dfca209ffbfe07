//! Encodes the blocks of an SST, and decodes them in place.
//!
//! A block is a sequence of entries, an array with the offsets of its *restart points*, and a trailer. The entry at a restart
//! point has a whole key. The entries after it store only what differs from that key. Blocks are decoded only after their
//! checksum was verified.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::encode_varint;

/// Restart interval (1), width of an offset (1), number of offsets (4), position of the offsets (4), options (17), entries (4).
const TRAILER_BYTES: usize = 31;
/// The first byte of an entry.
const VALUE_TAG: u8 = 0;
const TOMBSTONE_TAG: u8 = 1;
/// The key is followed by the number of a [blob file](super::blob), the length of the value there, and its tail.
const REFERENCE_TAG: u8 = 4;
const END_TAG: u8 = 255;
const CACHE_LINE_BYTES: usize = 64;
const PREFETCHED_ENTRY_BYTES_MAX: usize = 4 * CACHE_LINE_BYTES;

/// The location of a block in its file, including the header.
#[derive(Clone, Copy, Default)]
pub struct Handle {
    pub offset: u64,
    pub bytes: usize,
}

/// A value that is in a blob file.
#[derive(Clone, Copy)]
pub struct Separated {
    pub blob_id: u64,
    pub value_bytes: usize,
}

#[derive(Clone, Copy, Default)]
struct Trailer {
    interval: usize,
    is_wide: bool,
    restarts: usize,
    restarts_at: usize,
    entries: usize,
}

impl Trailer {
    fn of(block: &[u8]) -> Trailer {
        let trailer = &block[block.len() - TRAILER_BYTES..];
        Trailer {
            interval: trailer[0].into(),
            is_wide: trailer[1] == 4,
            restarts: u32_at(trailer, 2),
            restarts_at: u32_at(trailer, 6),
            entries: u32_at(trailer, 27),
        }
    }

    #[inline]
    fn restart(&self, block: &[u8], number: usize) -> usize {
        if self.is_wide {
            return u32_at(block, self.restarts_at + 4 * number);
        }
        let at = self.restarts_at + 2 * number;
        u16::from_le_bytes([block[at], block[at + 1]]).into()
    }
}

/// Lists other blocks, each with its last key. Every entry is a restart point.
pub struct Index<'a> {
    block: &'a [u8],
    trailer: Trailer,
}

impl<'a> Index<'a> {
    pub fn new(block: &'a [u8]) -> Index<'a> {
        let trailer = Trailer::of(block);
        Index { block, trailer }
    }

    pub fn last(&self) -> usize {
        self.trailer.entries - 1
    }

    /// Returns the number of the first block that ends at or after `key`, or else of the last block.
    pub fn find(&self, key: &[u8]) -> usize {
        partition_point(self.last(), |number| self.entry(number).1 < key)
    }

    pub fn handle(&self, number: usize) -> Handle {
        self.entry(number).0
    }

    pub fn last_key(&self, number: usize) -> &'a [u8] {
        self.entry(number).1
    }

    #[inline]
    fn entry(&self, number: usize) -> (Handle, &'a [u8]) {
        let at = &mut (self.trailer.restart(self.block, number) + 1);
        let (offset, bytes) = (varint(self.block, at), varint(self.block, at) as usize);
        let _seqno = varint(self.block, at);
        (Handle { offset, bytes }, &self.block[field(self.block, at)])
    }
}

/// A position in a data block.
#[derive(Default)]
pub struct BlockCursor {
    block: Bytes,
    trailer: Trailer,
    /// The number and the offset of the entry after the current one, and the entries from there to the next restart point.
    next: usize,
    next_at: usize,
    until_restart: usize,
    /// The offset of the last restart point's key.
    base_at: usize,
    key: Vec<u8>,
    value: Option<Range<usize>>,
    separated: Option<Separated>,
}

impl BlockCursor {
    /// Moves before the first entry of `block`.
    pub fn open(&mut self, block: Bytes) {
        self.trailer = Trailer::of(&block);
        self.block = block;
        (self.next, self.next_at, self.until_restart) = (0, 0, 0);
    }

    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the value and the block that contains it, or `None` for a tombstone. Of a separated value, the block has only the
    /// tail.
    #[inline]
    pub fn value(&self) -> Option<(&[u8], &Bytes)> {
        Some((&self.block[self.value.clone()?], &self.block))
    }

    #[inline]
    pub fn separated(&self) -> Option<Separated> {
        self.separated
    }

    /// Returns false, and stays in place, at the last entry.
    #[inline]
    pub fn next(&mut self) -> bool {
        if self.next == self.trailer.entries {
            return false;
        }
        let block = &*self.block;
        let (tag, at) = (block[self.next_at], &mut (self.next_at + 1));
        let _seqno = varint(block, at);
        self.key.clear();
        if self.until_restart > 0 {
            let shared = varint(block, at) as usize;
            self.key.extend_from_slice(&block[self.base_at..][..shared]);
        }
        let rest = field(block, at);
        if self.until_restart == 0 {
            (self.base_at, self.until_restart) = (rest.start, self.trailer.interval);
        }
        self.key.extend_from_slice(&block[rest]);
        self.separated = (tag == REFERENCE_TAG).then(|| Separated {
            blob_id: varint(block, at),
            value_bytes: varint(block, at) as usize,
        });
        self.value = matches!(tag, VALUE_TAG | REFERENCE_TAG).then(|| field(block, at));
        (self.next, self.next_at, self.until_restart) = (self.next + 1, *at, self.until_restart - 1);
        true
    }

    #[inline]
    pub fn is_first(&self) -> bool {
        self.next == 1
    }

    /// Returns true if another entry follows, and has its value in this block.
    #[inline]
    pub fn is_next_a_value(&self) -> bool {
        self.next < self.trailer.entries && self.block[self.next_at] == VALUE_TAG
    }

    /// Loads a block of small entries into the CPU cache. Decoding would take those misses one after another, because each entry
    /// determines where the next one starts.
    pub fn prefetch(&self) {
        if self.trailer.entries * PREFETCHED_ENTRY_BYTES_MAX >= self.block.len() {
            std::hint::black_box(self.block.iter().step_by(CACHE_LINE_BYTES).fold(0, |all, byte| all | byte));
        }
    }

    /// Returns false, and stays in place, at the first entry.
    pub fn prev(&mut self) -> bool {
        let Some(number) = self.next.checked_sub(2) else {
            return false;
        };
        self.move_to(number);
        true
    }

    pub fn last(&mut self) {
        self.move_to(self.trailer.entries - 1);
    }

    /// Moves to the first entry at or after `key`. If there is none, moves to the last entry and returns false.
    pub fn seek(&mut self, key: &[u8]) -> bool {
        let block = &*self.block;
        let restart = partition_point(self.trailer.restarts - 1, |number| {
            let at = &mut (self.trailer.restart(block, number + 1) + 1);
            let _seqno = varint(block, at);
            block[field(block, at)] < *key
        });
        self.move_before_restart(restart);
        while self.next() {
            if self.key() >= key {
                return true;
            }
        }
        false
    }

    /// Seeks `key`, and returns true if the block has it.
    pub fn find(&mut self, key: &[u8]) -> bool {
        self.seek(key) && self.key() == key
    }

    fn move_to(&mut self, number: usize) {
        self.move_before_restart(number / self.trailer.interval);
        while self.next <= number && self.next() {}
    }

    fn move_before_restart(&mut self, restart: usize) {
        self.next_at = self.trailer.restart(&self.block, restart);
        (self.next, self.until_restart) = (restart * self.trailer.interval, 0);
    }
}

/// Builds data blocks or index blocks. Entries get sequence number zero: of two for a key, the one in the newer run wins.
pub struct BlockBuilder {
    interval: u8,
    block: Vec<u8>,
    restarts: Vec<u32>,
    entries: usize,
    /// The last restart point's key.
    base: Range<usize>,
}

impl BlockBuilder {
    pub fn new(interval: u8) -> BlockBuilder {
        BlockBuilder {
            interval,
            block: Vec::new(),
            restarts: Vec::new(),
            entries: 0,
            base: 0..0,
        }
    }

    pub fn bytes(&self) -> usize {
        self.block.len() + 2 * self.restarts.len()
    }

    pub fn entries(&self) -> usize {
        self.entries
    }

    pub fn add(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.put_key(if value.is_some() { VALUE_TAG } else { TOMBSTONE_TAG }, key);
        if let Some(value) = value {
            self.put_field(value);
        }
    }

    pub fn add_reference(&mut self, key: &[u8], separated: Separated, tail: &[u8]) {
        self.put_key(REFERENCE_TAG, key);
        encode_varint(separated.blob_id, &mut self.block);
        encode_varint(separated.value_bytes as u64, &mut self.block);
        self.put_field(tail);
    }

    fn put_key(&mut self, tag: u8, key: &[u8]) {
        let is_restart = self.start_entry(tag);
        self.block.push(0);
        if is_restart {
            self.put_field(key);
            self.base = self.block.len() - key.len()..self.block.len();
        } else {
            let shared = self.block[self.base.clone()]
                .iter()
                .zip(key)
                .take_while(|(a, b)| a == b)
                .count();
            encode_varint(shared as u64, &mut self.block);
            self.put_field(&key[shared..]);
        }
    }

    /// Adds an entry to an index, whose restart interval must be 1.
    pub fn add_handle(&mut self, last_key: &[u8], handle: Handle) {
        self.start_entry(VALUE_TAG);
        for number in [handle.offset, handle.bytes as u64, 0] {
            encode_varint(number, &mut self.block);
        }
        self.put_field(last_key);
    }

    /// Returns the block, and starts the next one.
    pub fn finish(&mut self) -> Vec<u8> {
        self.block.push(END_TAG);
        let (restarts, restarts_at) = (self.restarts.len() as u32, self.block.len() as u32);
        let width = if restarts_at > u16::MAX.into() { 4 } else { 2 };
        for offset in self.restarts.drain(..) {
            self.block.extend_from_slice(&offset.to_le_bytes()[..width]);
        }
        let mut trailer = [0; TRAILER_BYTES];
        // The only option that is set is prefix compression.
        (trailer[0], trailer[1], trailer[18]) = (self.interval, width as u8, 1);
        trailer[2..6].copy_from_slice(&restarts.to_le_bytes());
        trailer[6..10].copy_from_slice(&restarts_at.to_le_bytes());
        trailer[27..].copy_from_slice(&(std::mem::take(&mut self.entries) as u32).to_le_bytes());
        self.block.extend(trailer);
        let next = Vec::with_capacity(self.block.len().next_power_of_two());
        std::mem::replace(&mut self.block, next)
    }

    /// Returns true at a restart point.
    fn start_entry(&mut self, tag: u8) -> bool {
        let is_restart = self.entries == self.restarts.len() * usize::from(self.interval);
        if is_restart {
            self.restarts.push(self.block.len() as u32);
        }
        self.entries += 1;
        self.block.push(tag);
        is_restart
    }

    fn put_field(&mut self, bytes: &[u8]) {
        encode_varint(bytes.len() as u64, &mut self.block);
        self.block.extend_from_slice(bytes);
    }
}

#[inline]
pub fn u32_at(bytes: &[u8], at: usize) -> usize {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes")) as usize
}

#[inline]
fn varint(bytes: &[u8], at: &mut usize) -> u64 {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = bytes[*at];
        *at += 1;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return value;
        }
        shift += 7;
    }
}

/// Skips a length and that many bytes, and returns their range.
#[inline]
fn field(bytes: &[u8], at: &mut usize) -> Range<usize> {
    let len = varint(bytes, at) as usize;
    *at += len;
    *at - len..*at
}

/// Returns the first number below `end` for which `is_before` is false, or else `end`.
#[inline]
fn partition_point(mut end: usize, is_before: impl Fn(usize) -> bool) -> usize {
    let mut start = 0;
    while start < end {
        let middle = start.midpoint(end);
        if is_before(middle) {
            start = middle + 1;
        } else {
            end = middle;
        }
    }
    start
}
