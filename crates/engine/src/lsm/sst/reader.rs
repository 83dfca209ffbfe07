//! Point lookups and cursors in one SST.
//!
//! An index leads to the data blocks. The index and the Bloom filter are each either one block, or *partitioned* into small
//! blocks under a top-level index.
//!
//! A read that meets a corrupt block records the keys that the block may contain before it fails.

use std::borrow::Cow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use lsm_tree::table::filter::standard_bloom::StandardBloomFilterReader;

use super::block::{BlockCursor, Handle, Index};
use super::codec::Codec;
use super::corrupt;
use super::file::{BlockFile, Window};
use super::footer::Footer;
use super::identity::Identity;
use crate::lsm::puts::PutFreeRanges;
use crate::lsm::span::Span;
use crate::{Error, Result};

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
    /// No key with a prefix has a lower [suffix](crate::lsm::prefix::suffix).
    pub suffix_min: u64,
    /// An estimate of the stored bytes that tombstones in newer SSTs have deleted.
    pub deleted_bytes: AtomicU64,
    /// This file's tombstones were added to the `deleted_bytes` of older files.
    pub has_counted_deletes: AtomicBool,
    /// The scrub has asked for a rewrite in the current format.
    pub is_outdated: AtomicBool,
    pub put_free: PutFreeRanges,
    /// False if the metadata was corrupt when the file was opened.
    pub is_readable: bool,
    pub(super) file: BlockFile,
    pub(super) index: Root,
    pub(super) filter: Option<Root>,
    has_prefixes: bool,
    data_codec: Codec,
    pub(super) index_codec: Codec,
}

/// The only block of an index or a filter, or its top-level index.
pub(super) struct Root {
    pub handle: Handle,
    pub codec: Codec,
    pub is_partitioned: bool,
    /// Keeps the block from its first use. Without it, the block competes for the cache.
    pinned: Option<OnceLock<Bytes>>,
}

impl Root {
    fn load(&self, file: &BlockFile) -> Result<Cow<'_, Bytes>> {
        let window = &mut Window::default();
        let Some(pinned) = &self.pinned else {
            return file.load(self.handle, self.codec, window).map(Cow::Owned);
        };
        if let Some(block) = pinned.get() {
            return Ok(Cow::Borrowed(block));
        }
        let block = file.read(self.handle, self.codec, window)?;
        Ok(Cow::Borrowed(pinned.get_or_init(|| block)))
    }
}

impl Sst {
    pub(super) fn new(footer: Footer, file: BlockFile) -> Sst {
        let root = |handle, codec, is_partitioned: bool| Root {
            handle,
            codec,
            is_partitioned,
            pinned: is_partitioned.then(OnceLock::new),
        };
        let (sections, index_codec) = (footer.sections, footer.index_codec);
        Sst {
            id: footer.id,
            bytes: file.bytes,
            span: footer.span,
            entries: footer.entries,
            tombstones: footer.tombstones,
            highest_seqno: footer.highest_seqno,
            suffix_min: footer.suffix_min.filter(|_| footer.has_prefixes).unwrap_or(0),
            deleted_bytes: AtomicU64::new(0),
            has_counted_deletes: AtomicBool::new(false),
            is_outdated: AtomicBool::new(false),
            put_free: PutFreeRanges::default(),
            is_readable: true,
            file,
            index: root(sections.index, index_codec, sections.is_index_partitioned),
            filter: match sections.filter_index {
                Some(top) => Some(root(top, index_codec, true)),
                None => sections.filter.map(|filter| root(filter, Codec::None, false)),
            },
            has_prefixes: footer.has_prefixes,
            data_codec: footer.data_codec,
            index_codec,
        }
    }

    /// Creates a placeholder for a file whose metadata is corrupt. Its index is an empty block, so every read fails.
    pub(super) fn unreadable(id: u64, file: BlockFile, span: Span) -> Sst {
        Sst {
            id,
            bytes: file.bytes.max(1),
            span,
            entries: 0,
            tombstones: 0,
            highest_seqno: 0,
            suffix_min: 0,
            deleted_bytes: AtomicU64::new(0),
            has_counted_deletes: AtomicBool::new(false),
            is_outdated: AtomicBool::new(false),
            put_free: PutFreeRanges::default(),
            is_readable: false,
            file,
            index: Root {
                handle: Handle::default(),
                codec: Codec::None,
                is_partitioned: false,
                pinned: None,
            },
            filter: None,
            has_prefixes: false,
            data_codec: Codec::None,
            index_codec: Codec::None,
        }
    }

    /// Keeps the index and the Bloom filter in memory from their first use, unless they are partitioned.
    pub fn pin(&mut self) {
        for root in std::iter::once(&mut self.index).chain(&mut self.filter) {
            root.pinned.get_or_insert_default();
        }
    }

    pub fn identity(&self) -> Identity {
        self.file.identity
    }

    pub fn is_zstd(&self) -> bool {
        self.data_codec == Codec::Zstd
    }

    pub fn path(&self) -> &Path {
        &self.file.path
    }

    /// The key ranges in which corruption was found.
    pub fn corrupt_spans(&self) -> Vec<Span> {
        self.file.corruption.lost()
    }

    /// Returns true if the file has corruption that a compaction can repair.
    pub fn needs_rewrite(&self) -> bool {
        self.file.corruption.needs_rewrite()
    }

    /// Returns the newest entry for `key`: `Some(None)` is a tombstone. The value shares the memory of its block.
    pub fn get(&self, key: &[u8], hash: u64) -> Result<Option<Option<Bytes>>> {
        if !self.passes_filter(key, hash)? {
            return Ok(None);
        }
        let mut cursor = BlockCursor::default();
        cursor.open(self.child(&self.index_for(key)?, key, self.data_codec)?);
        let is_found = cursor.find(key);
        Ok(is_found.then(|| cursor.value().map(|(value, block)| block.slice_ref(value))))
    }

    /// Returns the stored size of the block whose last key is `key`, or zero. Reads no data.
    ///
    /// Summed over many keys, this estimates their stored size. It is accurate for large values, because each ends its block.
    pub fn bytes_ending_with(&self, key: &[u8]) -> Result<u64> {
        let index = self.index_for(key)?;
        let index = Index::new(&index);
        let number = index.find(key);
        Ok(if index.last_key(number) == key {
            index.handle(number).bytes as u64
        } else {
            0
        })
    }

    /// Returns false only if no key at or after `start` has the prefix of `start`, whose hash is `hash`.
    pub fn may_have_prefix(&self, start: &[u8], hash: u64) -> Result<bool> {
        Ok(!self.has_prefixes || self.passes_filter(start, hash)?)
    }

    /// A corrupt Bloom filter passes every key.
    fn passes_filter(&self, key: &[u8], hash: u64) -> Result<bool> {
        let Some(filter) = self.filter.as_ref().filter(|_| !self.needs_rewrite()) else {
            return Ok(true);
        };
        match self.probe(filter, key, hash) {
            Err(error @ Error::Corrupt { .. }) => {
                self.file.corruption.record_recoverable(&error);
                Ok(true)
            }
            outcome => outcome,
        }
    }

    /// Probes the partition of the Bloom filter that has the first entry at or after `key`.
    fn probe(&self, filter: &Root, key: &[u8], hash: u64) -> Result<bool> {
        let mut block = filter.load(&self.file)?;
        if filter.is_partitioned {
            let top = Index::new(&block);
            block = Cow::Owned(
                self.file
                    .load(top.handle(top.find(key)), Codec::None, &mut Window::default())?,
            );
        }
        let filter =
            StandardBloomFilterReader::new(&block).map_err(|_| corrupt(&self.file.path, "has an invalid Bloom filter"))?;
        Ok(filter.contains_hash(hash))
    }

    pub(super) fn root_index(&self) -> Result<Cow<'_, Bytes>> {
        self.index
            .load(&self.file)
            .map_err(|e| self.on_error(e, || self.span.clone()))
    }

    /// Returns the index block that lists the data block for `key`.
    fn index_for(&self, key: &[u8]) -> Result<Cow<'_, Bytes>> {
        let root = self.root_index()?;
        if self.index.is_partitioned {
            self.child(&root, key, self.index_codec).map(Cow::Owned)
        } else {
            Ok(root)
        }
    }

    fn child(&self, index: &[u8], key: &[u8], codec: Codec) -> Result<Bytes> {
        let index = Index::new(index);
        let number = index.find(key);
        let block = self.file.load(index.handle(number), codec, &mut Window::default());
        block.map_err(|e| self.on_child_error(e, &index, number))
    }

    /// Handles an error from reading the block that `index` lists at `number`.
    ///
    /// The corrupt range includes the last key of the previous block. A cursor whose limit is before the range therefore ends
    /// in that block.
    #[cold]
    pub(super) fn on_child_error(&self, error: Error, index: &Index<'_>, number: usize) -> Error {
        self.on_error(error, || {
            let last = index.last_key(number);
            let previous = number.checked_sub(1).map(|previous| index.last_key(previous));
            Span::inclusive(previous.unwrap_or_else(|| self.key_before_partition(last)), last)
        })
    }

    /// Returns the last key of the index partition before that of `key`, or else the first key of the file.
    fn key_before_partition(&self, key: &[u8]) -> &[u8] {
        let top = self
            .index
            .pinned
            .as_ref()
            .and_then(OnceLock::get)
            .filter(|_| self.index.is_partitioned);
        let previous = top
            .map(|top| Index::new(top))
            .and_then(|top| Some(top.last_key(top.find(key).checked_sub(1)?)));
        previous.unwrap_or(&self.span.start)
    }

    #[cold]
    fn on_error(&self, error: Error, span: impl FnOnce() -> Span) -> Error {
        if matches!(error, Error::Corrupt { .. }) {
            self.file.corruption.record_lost(span(), &error);
        }
        error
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

    /// Returns true if [`BlockCursor::next`] can take the rest of the block, and all those keys are before `bound`.
    pub fn is_block_before(&self, bound: Option<&[u8]>) -> bool {
        let last = Index::new(&self.index).last_key(self.block_number);
        let is_plain = self.access != Access::Reverse && self.sst.highest_seqno == 0;
        is_plain && [bound, self.limit.as_deref()].into_iter().flatten().all(|bound| last < bound)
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
            self.index = self.sst.root_index()?.into_owned();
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
        self.entry.prefetch();
        Ok(self.entry.next())
    }

    fn prev(&mut self) -> Result<bool> {
        if self.entry.prev() {
            return Ok(true);
        }
        // A block before the limit is not read, because it may be corrupt.
        let limit = self.limit.clone().unwrap_or_default();
        let previous =
            |index: &Index<'_>, number: usize| number.checked_sub(1).filter(|previous| *index.last_key(*previous) >= *limit);
        let index_number = self.index_number;
        if let Some(number) = previous(&Index::new(&self.index), self.block_number) {
            self.open_block(number)?;
        } else if self.block_number == 0 && self.open_partition(|top| previous(top, index_number))? {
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
        let top = sst.root_index()?;
        let top = Index::new(&top);
        let Some(number) = choose(&top) else { return Ok(false) };
        let index = self.fetch()(&sst.file, top.handle(number), sst.index_codec, &mut Window::default());
        self.index = index.map_err(|e| sst.on_child_error(e, &top, number))?;
        self.index_number = number;
        Ok(true)
    }

    fn open_block(&mut self, number: usize) -> Result<()> {
        let index = Index::new(&self.index);
        let block = self.fetch()(&self.sst.file, index.handle(number), self.sst.data_codec, &mut self.window);
        self.entry
            .open(block.map_err(|e| self.sst.on_child_error(e, &index, number))?);
        self.block_number = number;
        Ok(())
    }

    fn fetch(&self) -> fn(&BlockFile, Handle, Codec, &mut Window) -> Result<Bytes> {
        match self.access {
            Access::Uncached => BlockFile::read,
            Access::Forward | Access::Reverse => BlockFile::load,
        }
    }
}
