//! Point lookups in one SST or blob file.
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
use crypto::KeyId;

use super::blob::{Blob, Blobs};
use super::block::{BlockCursor, Handle, Index};
use super::codec::Codec;
use super::file::{BlockFile, Window};
use super::footer::Footer;
use super::identity::Identity;
use super::{bloom, corrupt, key_hash};
use crate::lsm::migrate::standard_bloom;
use crate::span::Span;
use crate::{Error, Result};

/// An immutable file of sorted entries.
pub struct Sst {
    pub id: u64,
    /// The size of the file, plus the stored size of the values that it refers to in blob files.
    pub bytes: u64,
    /// From the first key to the last.
    pub span: Span,
    pub entries: u64,
    pub tombstones: u64,
    /// Zero, except in files from format 1. Those can have several entries for a key, newest first.
    pub highest_seqno: u64,
    /// No key with a prefix has a lower [suffix](crate::prefix::suffix).
    pub suffix_min: u64,
    /// An estimate of the stored bytes that tombstones in newer SSTs have deleted.
    pub deleted_bytes: AtomicU64,
    /// This file's tombstones were added to the `deleted_bytes` of older files.
    pub has_counted_deletes: AtomicBool,
    /// The file waits for a rewrite: it has an old format or compression, it must be encrypted, or a blob file has values of a
    /// deleted range.
    pub is_outdated: AtomicBool,
    pub blobs: Blobs,
    /// The uncompressed size of the keys and values, if this is a readable blob file. Otherwise 0.
    pub blob_pair_bytes: u64,
    /// False if the metadata was corrupt when the file was opened.
    pub is_readable: bool,
    pub(super) file: BlockFile,
    pub(super) index: Root,
    pub(super) filter: Option<Root>,
    pub(super) summary: Option<Handle>,
    /// The stored size of the data blocks.
    pub(super) data_bytes: u64,
    /// An estimate of their uncompressed size, which is needed only without a summary.
    pub(super) sampled_bytes: OnceLock<u64>,
    /// True if compression is known to have saved a quarter of them.
    is_shrunk: bool,
    has_prefixes: bool,
    is_filter_blocked: bool,
    pub(super) data_codec: Codec,
    pub(super) index_codec: Codec,
}

/// The only block of an index or a filter, or its top-level index.
pub(super) struct Root {
    pub handle: Handle,
    pub codec: Codec,
    pub is_partitioned: bool,
    /// Keeps the block from its first use, while the cache can spare the memory. Otherwise the block competes for the cache.
    pinned: Option<OnceLock<Bytes>>,
}

impl Root {
    fn load(&self, file: &BlockFile) -> Result<Cow<'_, Bytes>> {
        if let Some(block) = self.pinned.as_ref().and_then(OnceLock::get) {
            return Ok(Cow::Borrowed(block));
        }
        let window = &mut Window::default();
        let Some(pinned) = self
            .pinned
            .as_ref()
            .filter(|_| file.may_pin(self.handle, self.is_partitioned))
        else {
            return file.load(self.handle, self.codec, window).map(Cow::Owned);
        };
        let block = file.read(self.handle, self.codec, window)?;
        Ok(Cow::Borrowed(pinned.get_or_init(|| file.pin(block))))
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
            blobs: Blobs {
                listed: footer.blobs,
                ..Blobs::default()
            },
            blob_pair_bytes: footer.blob_pair_bytes,
            is_readable: true,
            file,
            index: root(sections.index, index_codec, sections.is_index_partitioned),
            filter: match sections.filter_index {
                Some(top) => Some(root(top, index_codec, true)),
                None => sections.filter.map(|filter| root(filter, Codec::None, false)),
            },
            summary: sections.summary,
            data_bytes: sections.data_bytes,
            sampled_bytes: OnceLock::new(),
            is_shrunk: sections.data_bytes < footer.unpacked_bytes / 4 * 3,
            has_prefixes: footer.has_prefixes,
            is_filter_blocked: footer.is_filter_blocked,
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
            blobs: Blobs::default(),
            blob_pair_bytes: 0,
            is_readable: false,
            summary: None,
            data_bytes: file.bytes,
            sampled_bytes: OnceLock::new(),
            file,
            index: Root {
                handle: Handle::default(),
                codec: Codec::None,
                is_partitioned: false,
                pinned: None,
            },
            filter: None,
            is_shrunk: false,
            has_prefixes: false,
            is_filter_blocked: false,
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

    /// Passes the blob files that the SST lists, in their order. Call it once, before any read.
    pub fn hold_blobs(&mut self, blobs: Vec<Arc<Blob>>) {
        self.blobs.held = blobs;
        let stored = self.blobs.iter().map(|(blob, pair_bytes)| blob.stored_bytes(pair_bytes));
        let stored_bytes: u64 = stored.sum();
        self.bytes += stored_bytes;
    }

    /// This file, and the blob files that it lists.
    pub fn files(&self) -> impl Iterator<Item = &Sst> {
        std::iter::once(self).chain(self.blobs.iter().map(|(blob, _)| &*blob.file))
    }

    pub fn file_bytes(&self) -> u64 {
        self.file.bytes
    }

    pub fn key_id(&self) -> KeyId {
        self.file.seal.key_id()
    }

    /// Returns false for a new file until it is passed to [`Files::keep`](super::Files::keep).
    pub fn is_listed(&self) -> bool {
        self.file.is_listed()
    }

    pub fn is_synced(&self) -> bool {
        self.file.is_synced
    }

    pub fn identity(&self) -> Identity {
        self.file.identity
    }

    pub fn has_summary(&self) -> bool {
        self.summary.is_some()
    }

    pub fn is_zstd(&self) -> bool {
        self.data_codec == Codec::Zstd
    }

    /// Returns true if the SST has `codec`, and its data compresses well. That is unknown for an old SST.
    pub fn is_shrunk_by(&self, codec: Codec) -> bool {
        self.is_shrunk && self.data_codec == codec
    }

    pub fn has_dictionary(&self) -> bool {
        self.file.dictionary.is_some()
    }

    pub fn path(&self) -> &Path {
        &self.file.path
    }

    /// The key ranges in which corruption was found.
    pub fn corrupt_spans(&self) -> Vec<Span> {
        self.file.corruption.lost()
    }

    pub fn has_losses(&self) -> bool {
        self.file.corruption.has_losses()
    }

    /// Returns true if the file has corruption that a compaction can repair.
    pub fn needs_rewrite(&self) -> bool {
        self.file.corruption.needs_rewrite()
    }

    /// Returns the newest entry for `key`: `Some(None)` is a tombstone. The value shares the memory of its block.
    pub fn get(&self, key: &[u8], hash: u64) -> Result<Option<Option<Bytes>>> {
        let Some(entry) = self.find(key, hash)? else { return Ok(None) };
        let Some(reference) = self.blobs.reference(&entry) else {
            return Ok(Some(entry.value().map(|(value, block)| block.slice_ref(value))));
        };
        let blob = &reference.blob.file;
        let value = blob.get(key, hash)?.flatten().ok_or_else(|| blob.on_missing_value(key))?;
        Ok(Some(Some(value)))
    }

    /// Returns whether the newest entry for `key`, if there is one, is a value. Reads no blob file.
    pub fn has_value(&self, key: &[u8], hash: u64) -> Result<Option<bool>> {
        Ok(self.find(key, hash)?.map(|entry| entry.value().is_some()))
    }

    /// Returns the stored size of the separated value of `key`, or of the block whose last key it is, or else zero. Reads no
    /// values.
    ///
    /// Summed over many keys, this estimates their stored size. It is accurate for large values, because each ends its block.
    pub fn stored_bytes_of(&self, key: &[u8]) -> Result<u64> {
        if !self.blobs.listed.is_empty()
            && let Some(entry) = self.find(key, key_hash(key))?
            && let Some(reference) = self.blobs.reference(&entry)
        {
            return Ok(reference.blob.stored_bytes(reference.pair_bytes(key)));
        }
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

    #[inline]
    fn find(&self, key: &[u8], hash: u64) -> Result<Option<BlockCursor>> {
        if !self.passes_filter(key, hash)? {
            return Ok(None);
        }
        let mut cursor = BlockCursor::default();
        cursor.open(self.child(&self.index_for(key)?, key, self.data_codec)?);
        let is_found = cursor.find(key);
        Ok(is_found.then_some(cursor))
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
        if self.is_filter_blocked {
            return Ok(bloom::probe(&block, hash));
        }
        standard_bloom::probe(&block, hash).ok_or_else(|| corrupt(&self.file.path, "has an invalid Bloom filter"))
    }

    pub(super) fn root_index(&self) -> Result<Cow<'_, Bytes>> {
        self.index
            .load(&self.file)
            .map_err(|e| self.on_error(e, || self.span.clone()))
    }

    /// Returns the index block that lists the data block for `key`.
    pub(super) fn index_for(&self, key: &[u8]) -> Result<Cow<'_, Bytes>> {
        let root = self.root_index()?;
        if self.index.is_partitioned {
            self.child(&root, key, self.index_codec).map(Cow::Owned)
        } else {
            Ok(root)
        }
    }

    pub(super) fn child(&self, index: &[u8], key: &[u8], codec: Codec) -> Result<Bytes> {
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
            match number.checked_sub(1) {
                Some(previous) => Span::inclusive(index.last_key(previous), last),
                None => Span::inclusive(self.key_before_partition(last).as_ref().unwrap_or(&self.span.start), last),
            }
        })
    }

    #[cold]
    pub(super) fn on_missing_value(&self, key: &[u8]) -> Error {
        let error = corrupt(&self.file.path, "lacks a value that an SST refers to");
        self.on_error(error, || Span::inclusive(key, key))
    }

    /// Returns the last key of the index partition before that of `key`, if there is one and the top-level index is readable.
    fn key_before_partition(&self, key: &[u8]) -> Option<Bytes> {
        let top = self.index.is_partitioned.then(|| self.index.load(&self.file))?.ok()?;
        let top = Index::new(&top);
        Some(Bytes::copy_from_slice(top.last_key(top.find(key).checked_sub(1)?)))
    }

    #[cold]
    fn on_error(&self, error: Error, span: impl FnOnce() -> Span) -> Error {
        if matches!(error, Error::Corrupt { .. }) {
            self.file.corruption.record_lost(span(), &error);
        }
        error
    }
}
