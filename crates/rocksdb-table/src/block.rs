//! The entries of a decompressed block.

use std::ops::Range;

use crate::frame::{Frames, Handle};
use crate::{Error, Result, varint};

/// TiKV and Ferrite accept keys of 8 KiB.
const KEY_BYTES_MAX: usize = 64 << 10;
/// Set in the number of restart offsets if a hash index follows them.
const HAS_HASH_INDEX: u32 = 1 << 31;

/// Scans one block at a time. The default is at the end of an empty block.
#[derive(Default)]
pub struct Cursor {
    /// Without the restart offsets.
    entries: Vec<u8>,
    key: Vec<u8>,
    /// Its end is the start of the next entry.
    value: Range<usize>,
}

/// Builds one block at a time.
pub struct Builder {
    entries: Vec<u8>,
    restarts: Vec<u32>,
    restart_interval: usize,
    count: usize,
    last_key: Vec<u8>,
}

impl Cursor {
    /// Moves before the first entry of a block.
    pub fn load(&mut self, frames: &mut Frames, handle: Handle) -> Result<()> {
        self.key.clear();
        self.value = 0..0;
        frames.read(handle, &mut self.entries)?;
        let len = entries_len(&self.entries).ok_or(Error::Corrupt("invalid restart offsets"))?;
        self.entries.truncate(len);
        Ok(())
    }

    /// Moves to the next entry. Returns false at the end of the block.
    #[inline]
    pub fn advance(&mut self) -> Result<bool> {
        if self.value.end >= self.entries.len() {
            return Ok(false);
        }
        self.parse_entry().ok_or(Error::Corrupt("invalid block entry"))?;
        Ok(true)
    }

    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    #[inline]
    pub fn value(&self) -> &[u8] {
        &self.entries[self.value.clone()]
    }

    /// Reads the next entry of an index block, whose keys are skipped. Returns `None` at the end.
    ///
    /// With `has_deltas`, an entry has no value length. If it shares key bytes, its value is only the change in size from
    /// `previous`, which its block follows directly.
    pub fn next_handle(&mut self, has_deltas: bool, previous: Option<Handle>) -> Result<Option<Handle>> {
        let mut rest = &self.entries[self.value.end..];
        if rest.is_empty() {
            return Ok(None);
        }
        let handle = take_index_entry(&mut rest, has_deltas, previous).ok_or(Error::Corrupt("invalid index entry"))?;
        let position = self.entries.len() - rest.len();
        self.value = position..position;
        Ok(Some(handle))
    }

    #[inline]
    fn parse_entry(&mut self) -> Option<()> {
        let mut rest = &self.entries[self.value.end..];
        let shared = varint::take_len(&mut rest)?;
        let suffix_len = varint::take_len(&mut rest)?;
        let value_len = varint::take_len(&mut rest)?;
        let suffix = rest.split_off(..suffix_len)?;
        if shared > self.key.len() || shared + suffix_len > KEY_BYTES_MAX || value_len > rest.len() {
            return None;
        }
        self.key.truncate(shared);
        self.key.extend_from_slice(suffix);
        let start = self.entries.len() - rest.len();
        self.value = start..start + value_len;
        Some(())
    }
}

impl Builder {
    /// Every `restart_interval`th key is stored in full.
    pub fn new(restart_interval: usize) -> Builder {
        Builder {
            entries: Vec::new(),
            restarts: Vec::new(),
            restart_interval,
            count: 0,
            last_key: Vec::new(),
        }
    }

    pub fn bytes(&self) -> usize {
        self.entries.len()
    }

    #[inline]
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let mut shared = 0;
        if self.count.is_multiple_of(self.restart_interval) {
            let offset = u32::try_from(self.entries.len()).expect("a block is smaller than 4 GiB");
            self.restarts.push(offset);
        } else {
            shared = key.iter().zip(&self.last_key).take_while(|(a, b)| a == b).count();
        }
        for len in [shared, key.len() - shared, value.len()] {
            varint::put(&mut self.entries, len as u64);
        }
        self.entries.extend_from_slice(&key[shared..]);
        self.entries.extend_from_slice(value);
        key.clone_into(&mut self.last_key);
        self.count += 1;
    }

    /// Returns the block, and starts the next one.
    pub fn finish(&mut self) -> Vec<u8> {
        let (mut block, count) = (std::mem::take(&mut self.entries), self.restarts.len() as u32);
        block.extend(self.restarts.drain(..).chain([count]).flat_map(u32::to_le_bytes));
        self.count = 0;
        block
    }
}

fn entries_len(block: &[u8]) -> Option<usize> {
    let (rest, packed) = block.split_last_chunk::<4>()?;
    let (packed, mut len) = (u32::from_le_bytes(*packed), rest.len());
    if packed & HAS_HASH_INDEX != 0 {
        let (rest, buckets) = rest.split_last_chunk::<2>()?;
        len = rest.len().checked_sub(u16::from_le_bytes(*buckets).into())?;
    }
    len.checked_sub(((packed & !HAS_HASH_INDEX) as usize).checked_mul(4)?)
}

fn take_index_entry(rest: &mut &[u8], has_deltas: bool, previous: Option<Handle>) -> Option<Handle> {
    let (shared, suffix_len) = (varint::take(rest)?, varint::take_len(rest)?);
    if !has_deltas {
        let value_len = varint::take_len(rest)?;
        rest.split_off(..suffix_len)?;
        return Handle::take(&mut rest.split_off(..value_len)?);
    }
    rest.split_off(..suffix_len)?;
    if shared == 0 {
        return Handle::take(rest);
    }
    let (previous, zigzag) = (previous?, varint::take(rest)?);
    let delta = (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64);
    Some(Handle {
        offset: previous.end()?,
        size: previous.size.checked_add_signed(isize::try_from(delta).ok()?)?,
    })
}
