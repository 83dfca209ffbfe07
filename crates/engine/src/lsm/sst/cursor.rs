//! Cursors in one SST or blob file.

use std::sync::Arc;

use bytes::Bytes;

use super::blob::{BlobCursors, Reference};
use super::block::{BlockCursor, Handle, Index};
use super::codec::Codec;
use super::file::{BlockFile, Window};
use super::key_hash;
use super::reader::Sst;
use crate::{Error, Result, nowait};

/// How a cursor reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Forward,
    Reverse,
    /// Forward, without the block cache, and without leaving more in the page cache.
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
    window: Window,
    blobs: BlobCursors,
    /// The values that were read from blob files.
    separated_count: usize,
}

impl SstCursor {
    /// Starts at the first entry of `[start, end)` in the direction of `access`, if there is one.
    pub fn open(sst: Arc<Sst>, start: &Bytes, end: &Bytes, access: Access) -> Result<Option<SstCursor>> {
        let limit = match access {
            Access::Reverse => (*start > sst.span.start).then(|| start.clone()),
            Access::Forward | Access::Uncached => (*end < sst.span.end).then(|| end.clone()),
        };
        let mut cursor = SstCursor::new(sst, access, limit);
        let is_valid = match access {
            Access::Reverse => (!cursor.seek(end)? || cursor.prev()?) && cursor.rewind_to_newest()?,
            Access::Forward | Access::Uncached => cursor.seek(start)?,
        };
        Ok((is_valid && cursor.is_within_limit()).then_some(cursor))
    }

    /// Returns a cursor without a position.
    pub(super) fn new(sst: Arc<Sst>, access: Access, limit: Option<Bytes>) -> SstCursor {
        SstCursor {
            sst,
            access,
            limit,
            index: Bytes::new(),
            index_number: 0,
            entry: BlockCursor::default(),
            block_number: 0,
            window: Window::of(access),
            blobs: BlobCursors::default(),
            separated_count: 0,
        }
    }

    /// Returns the current entry's reference, if its value is in a blob file.
    #[inline]
    pub fn reference(&self) -> Option<Reference<'_>> {
        self.sst.blobs.reference(&self.entry)
    }

    /// Reads the current value, if it is in a blob file.
    #[inline]
    pub fn fetch_separated(&mut self) -> Result<Option<Bytes>> {
        let Some(reference) = self.sst.blobs.reference(&self.entry) else {
            return Ok(None);
        };
        let value = self.blobs.fetch(self.entry.key(), &reference, self.access);
        if matches!(value, Err(Error::WouldBlock)) {
            self.name_following_values();
        }
        self.separated_count += 1;
        value.map(Some)
    }

    /// Adds the next values of the block to the misses, because each may be in another blob file. The end of the scan is unknown,
    /// so it takes twice as many as it has read. The cursor loses its position.
    #[cold]
    fn name_following_values(&mut self) {
        let step = match self.access {
            Access::Reverse => BlockCursor::prev,
            Access::Forward | Access::Uncached => BlockCursor::next,
        };
        for _ in 0..nowait::MISSES_MAX.min(2 * self.separated_count) {
            if !step(&mut self.entry) || !self.is_within_limit() {
                return;
            }
            if let Some(reference) = self.reference() {
                let _missed = reference.blob.file.get(self.entry.key(), key_hash(self.entry.key()));
            }
        }
    }

    /// Moves to `key`, which must not be behind the cursor. Returns false if the file lacks it.
    pub(super) fn find(&mut self, key: &[u8]) -> Result<bool> {
        let has_position = !self.index.is_empty();
        if has_position && self.access == Access::Reverse {
            if self.entry.find(key) {
                return Ok(true);
            }
            self.window.on_block_passed();
        } else if has_position {
            while self.entry.key() < key && self.entry.next() {}
            if self.entry.key() >= key {
                return Ok(self.entry.key() == key);
            }
            self.window.on_block_passed();
            let index = Index::new(&self.index);
            let number = index.find(key);
            if index.last_key(number) >= key {
                self.open_block(number)?;
                return Ok(self.entry.find(key));
            }
        }
        Ok(self.seek(key)? && self.entry.key() == key)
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
        self.window.on_block_passed();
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
        self.window.on_block_passed();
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
