//! Point lookups and cursors in one SST.
//!
//! An index leads to the data blocks. The index and the Bloom filter are each either one block, or *partitioned* into small
//! blocks under a top-level index.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use lsm_tree::table::BlockHandle;
use lsm_tree::table::filter::standard_bloom::StandardBloomFilterReader;
use lsm_tree::{CompressionType, Table};

use super::block::{BlockCursor, Handle, Index};
use super::file::{BlockFile, Window};
use super::{PREFIX_PROPERTY, sst_error};
use crate::Result;
use crate::fjall::span::Span;

/// A cursor reads ahead once it has passed this many blocks.
const SEQUENTIAL_BLOCKS: usize = 32;
const READ_AHEAD_BYTES: usize = 64 << 10;

/// An immutable file of sorted entries.
pub struct Sst {
    pub id: u64,
    pub bytes: u64,
    /// From the first key to the last.
    pub span: Span,
    pub entries: u64,
    pub tombstones: u64,
    /// Zero, except in files from format 1. Those can have several entries for a key, newest first.
    pub highest_seqno: u64,
    pub(super) file: BlockFile,
    index: Root,
    filter: Option<Root>,
    has_prefixes: bool,
    data_compression: CompressionType,
    index_compression: CompressionType,
}

/// The only block of an index or a filter, or its top-level index.
struct Root {
    handle: Handle,
    compression: CompressionType,
    is_partitioned: bool,
    /// Keeps the block from its first use. Without it, the block competes for the cache.
    pinned: Option<OnceLock<Bytes>>,
}

impl Root {
    fn load(&self, file: &BlockFile) -> Result<Cow<'_, Bytes>> {
        let window = &mut Window::default();
        let Some(pinned) = &self.pinned else {
            return file.load(self.handle, self.compression, window).map(Cow::Owned);
        };
        if let Some(block) = pinned.get() {
            return Ok(Cow::Borrowed(block));
        }
        let block = file.read(self.handle, self.compression, window)?;
        Ok(Cow::Borrowed(pinned.get_or_init(|| block)))
    }
}

impl Sst {
    pub(super) fn new(table: &Table, file: BlockFile, bytes: u64, pin: bool) -> Result<Sst> {
        let (metadata, sections) = (&table.metadata, &table.regions);
        let handle = |section: BlockHandle| Handle {
            offset: *section.offset(),
            bytes: section.size() as usize,
        };
        let mut properties = BlockCursor::default();
        properties.open(file.read(handle(sections.metadata), CompressionType::None, &mut Window::default())?);
        let has_prefixes = properties.find(PREFIX_PROPERTY.as_bytes()) && matches!(properties.value(), Some(([1], _)));
        let root = |section, compression, is_partitioned| Root {
            handle: handle(section),
            compression,
            is_partitioned,
            pinned: (pin || is_partitioned).then(OnceLock::new),
        };
        let index_compression = metadata.index_block_compression;
        Ok(Sst {
            id: table.id(),
            bytes,
            span: Span::inclusive(metadata.key_range.min(), metadata.key_range.max()),
            entries: metadata.item_count,
            tombstones: metadata.tombstone_count,
            highest_seqno: table.get_highest_seqno(),
            file,
            index: root(sections.tli, index_compression, sections.index.is_some()),
            filter: match sections.filter_tli {
                Some(top) => Some(root(top, index_compression, true)),
                None => sections.filter.map(|filter| root(filter, CompressionType::None, false)),
            },
            has_prefixes,
            data_compression: metadata.data_block_compression,
            index_compression,
        })
    }

    /// Returns the newest entry for `key`: `Some(None)` is a tombstone. The value shares the memory of its block.
    pub fn get(&self, key: &[u8], hash: u64) -> Result<Option<Option<Bytes>>> {
        if !self.passes_filter(key, hash)? {
            return Ok(None);
        }
        let index = self.partition(&self.index, key, self.index_compression)?;
        let mut cursor = BlockCursor::default();
        cursor.open(self.child(&index, key, self.data_compression)?);
        let is_found = cursor.find(key);
        Ok(is_found.then(|| cursor.value().map(|(value, block)| block.slice_ref(value))))
    }

    /// Returns false only if no key at or after `start` has the prefix of `start`, whose hash is `hash`.
    pub fn may_have_prefix(&self, start: &[u8], hash: u64) -> Result<bool> {
        Ok(!self.has_prefixes || self.passes_filter(start, hash)?)
    }

    /// Probes the partition of the Bloom filter that has the first entry at or after `key`.
    fn passes_filter(&self, key: &[u8], hash: u64) -> Result<bool> {
        let Some(filter) = &self.filter else { return Ok(true) };
        let block = self.partition(filter, key, CompressionType::None)?;
        let filter = StandardBloomFilterReader::new(&block).map_err(|e| sst_error("read", &self.file.path, e))?;
        Ok(filter.contains_hash(hash))
    }

    fn partition<'a>(&self, root: &'a Root, key: &[u8], compression: CompressionType) -> Result<Cow<'a, Bytes>> {
        let block = root.load(&self.file)?;
        match root.is_partitioned {
            true => self.child(&block, key, compression).map(Cow::Owned),
            false => Ok(block),
        }
    }

    fn child(&self, index: &[u8], key: &[u8], compression: CompressionType) -> Result<Bytes> {
        let index = Index::new(index);
        self.file
            .load(index.handle(index.find(key)), compression, &mut Window::default())
    }
}

/// How a cursor reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Forward,
    Reverse,
    /// Forward, and without the block cache.
    Uncached,
}

/// Visits the newest entry of each key in a range. It must not be used after an error or its end.
pub struct SstCursor {
    sst: Arc<Sst>,
    access: Access,
    /// The bound at which the cursor ends, unless the file ends first.
    limit: Option<Bytes>,
    /// The current index block and its number in the top-level index.
    index: Bytes,
    index_number: usize,
    /// The current data block and its number in `index`.
    pub entry: BlockCursor,
    block_number: usize,
    blocks_passed: usize,
    window: Window,
}

impl SstCursor {
    /// Starts at the first entry of `[start, end)` in the direction of `access`, if there is one.
    pub fn open(sst: Arc<Sst>, start: &Bytes, end: &Bytes, access: Access) -> Result<Option<SstCursor>> {
        let limit = match access {
            Access::Reverse => (*start > sst.span.start).then(|| start.clone()),
            Access::Forward | Access::Uncached => (*end < sst.span.end).then(|| end.clone()),
        };
        let mut cursor = SstCursor {
            sst,
            access,
            limit,
            index: Bytes::new(),
            index_number: 0,
            entry: BlockCursor::default(),
            block_number: 0,
            blocks_passed: 0,
            window: Window::default(),
        };
        let is_valid = match access {
            Access::Reverse => (!cursor.seek(end)? || cursor.prev()?) && cursor.rewind_to_newest()?,
            Access::Forward | Access::Uncached => cursor.seek(start)?,
        };
        Ok((is_valid && cursor.is_within_limit()).then_some(cursor))
    }

    /// Moves to the following key. Returns false at the end.
    #[inline]
    pub fn advance(&mut self) -> Result<bool> {
        let is_valid = match self.access {
            Access::Reverse => self.prev()? && self.rewind_to_newest()?,
            _ if self.sst.highest_seqno > 0 => self.skip_versions()?,
            _ => self.next()?,
        };
        Ok(is_valid && self.is_within_limit())
    }

    #[inline]
    fn is_within_limit(&self) -> bool {
        (self.limit.as_deref()).is_none_or(|limit| (self.entry.key() < limit) != (self.access == Access::Reverse))
    }

    fn skip_versions(&mut self) -> Result<bool> {
        let key = self.entry.key().to_vec();
        while self.next()? {
            if self.entry.key() != key {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn rewind_to_newest(&mut self) -> Result<bool> {
        if self.sst.highest_seqno == 0 {
            return Ok(true);
        }
        let key = self.entry.key().to_vec();
        self.seek(&key)
    }

    /// Moves to the first entry at or after `key`. If there is none, moves to the last entry and returns false.
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        if !self.open_partition(|top| Some(top.find(key)))? {
            self.index = self.sst.index.load(&self.sst.file)?.into_owned();
        }
        self.open_block(Index::new(&self.index).find(key))?;
        Ok(self.entry.seek(key))
    }

    #[inline]
    fn next(&mut self) -> Result<bool> {
        Ok(self.entry.next() || self.next_block()?)
    }

    fn next_block(&mut self) -> Result<bool> {
        self.blocks_passed += 1;
        if self.blocks_passed == SEQUENTIAL_BLOCKS {
            self.window.read_ahead = READ_AHEAD_BYTES;
        }
        let next_index = self.index_number + 1;
        if self.block_number < Index::new(&self.index).last() {
            self.open_block(self.block_number + 1)?;
        } else if self.open_partition(|top| (next_index <= top.last()).then_some(next_index))? {
            self.open_block(0)?;
        }
        Ok(self.entry.next())
    }

    fn prev(&mut self) -> Result<bool> {
        if self.entry.prev() {
            return Ok(true);
        }
        let previous_index = self.index_number.checked_sub(1);
        if self.block_number > 0 {
            self.open_block(self.block_number - 1)?;
        } else if self.open_partition(|_| previous_index)? {
            self.open_block(Index::new(&self.index).last())?;
        } else {
            return Ok(false);
        }
        self.entry.last();
        Ok(true)
    }

    /// Returns false if the index is not partitioned, or if `choose` finds no partition.
    fn open_partition(&mut self, choose: impl FnOnce(&Index<'_>) -> Option<usize>) -> Result<bool> {
        let sst = &*self.sst;
        if !sst.index.is_partitioned {
            return Ok(false);
        }
        let top = sst.index.load(&sst.file)?;
        let top = Index::new(&top);
        let Some(number) = choose(&top) else { return Ok(false) };
        self.index = self.fetch()(&sst.file, top.handle(number), sst.index_compression, &mut Window::default())?;
        self.index_number = number;
        Ok(true)
    }

    fn open_block(&mut self, number: usize) -> Result<()> {
        let handle = Index::new(&self.index).handle(number);
        let block = self.fetch()(&self.sst.file, handle, self.sst.data_compression, &mut self.window)?;
        self.entry.open(block);
        self.block_number = number;
        Ok(())
    }

    fn fetch(&self) -> fn(&BlockFile, Handle, CompressionType, &mut Window) -> Result<Bytes> {
        match self.access {
            Access::Uncached => BlockFile::read,
            Access::Forward | Access::Reverse => BlockFile::load,
        }
    }
}
