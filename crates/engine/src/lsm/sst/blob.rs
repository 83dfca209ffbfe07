//! Blob files, and the references to them (RFC 24).
//!
//! A blob file has the format of an SST, and holds large values under their keys. An SST has a reference in place of each such
//! value, and lists the blob files that it refers to. It keeps them open, so a blob file is deleted with the last SST that lists
//! it.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use bytes::Bytes;

use super::block::BlockCursor;
use super::{Access, Sst, SstCursor, file, take};
use crate::Result;

/// A scan may read this many blob files of an SST before the rest count as waste.
const FILES_PER_SCAN: usize = 2;
/// A cursor keeps only one block of more than this size.
const KEPT_BLOCK_BYTES_MAX: usize = 32 << 10;

pub struct Blob {
    pub file: Arc<Sst>,
    /// Set while the file is being reclaimed for its garbage.
    pub is_reclaimed: AtomicBool,
    /// The manual compactions that are rewriting the file.
    pub manual_rewrites: AtomicU32,
}

/// An entry in an SST's list of blob files.
#[derive(Clone, Copy)]
pub struct Listed {
    pub id: u64,
    pub unique_id: u64,
    /// The uncompressed size of the keys and values that the SST refers to.
    pub pair_bytes: u64,
}

/// The blob files of one SST.
#[derive(Default)]
pub struct Blobs {
    /// Sorted by ID.
    pub listed: Vec<Listed>,
    /// In the same order. An SST whose list is unreadable holds all files that it might list.
    pub(super) held: Vec<Arc<Blob>>,
    /// The bytes that scans have loaded and not used, because neighbouring values are in different files.
    pub wasted_bytes: AtomicU64,
    /// Set while a compaction should gather the values in one file.
    pub is_scattered: AtomicBool,
}

/// A value that is in a blob file.
pub struct Reference<'a> {
    pub blob: &'a Arc<Blob>,
    pub value_bytes: usize,
    pub tail: &'a [u8],
    /// Those of the SST that has the reference.
    pub siblings: &'a Blobs,
    /// The index of `blob` in them.
    slot: usize,
}

/// The positions of an SST's cursor in the blob files. Those are in key order too, so a scan loads each block once.
#[derive(Default)]
pub(super) struct BlobCursors {
    by_slot: Vec<Option<Box<SstCursor>>>,
    opened_count: usize,
    /// The slot of the last value, if its block is too large to keep.
    large: Option<usize>,
}

impl Blob {
    pub fn new(file: Sst) -> Arc<Blob> {
        Arc::new(Blob {
            file: Arc::new(file),
            is_reclaimed: AtomicBool::new(false),
            manual_rewrites: AtomicU32::new(0),
        })
    }

    /// Returns true if all references to the file must be replaced.
    pub fn is_due(&self) -> bool {
        self.is_reclaimed.load(Relaxed)
            || self.manual_rewrites.load(Relaxed) > 0
            || self.file.is_outdated.load(Relaxed)
            || self.file.needs_rewrite()
            || self.file.has_losses()
    }

    /// The share of the file's size that pairs of `pair_bytes` take.
    pub fn share_bytes(&self, pair_bytes: u64) -> u64 {
        let total = self.file.blob_pair_bytes;
        if pair_bytes >= total {
            return self.file.bytes;
        }
        (u128::from(self.file.bytes) * u128::from(pair_bytes) / u128::from(total)) as u64
    }

    /// Estimates the stored size of pairs. Unlike their share, it is not inflated by the metadata of a small file.
    pub fn stored_bytes(&self, pair_bytes: u64) -> u64 {
        self.share_bytes(pair_bytes).min(pair_bytes)
    }

    /// Deletes the file although it may be in use. Only an injected bug does this.
    pub fn delete_early(&self) {
        self.file.file.close();
        file::delete(self.file.path());
    }
}

impl Listed {
    pub(super) fn encode_all(list: &[Listed]) -> Vec<u8> {
        let numbers = list
            .iter()
            .flat_map(|listed| [listed.id, listed.unique_id, listed.pair_bytes]);
        numbers.flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn decode_all(mut rest: &[u8]) -> Option<Vec<Listed>> {
        let mut list = Vec::new();
        while !rest.is_empty() {
            list.push(Listed {
                id: u64::from_le_bytes(take(&mut rest)?),
                unique_id: u64::from_le_bytes(take(&mut rest)?),
                pair_bytes: u64::from_le_bytes(take(&mut rest)?),
            });
        }
        Some(list)
    }
}

impl Blobs {
    /// The listed files, each with the uncompressed size of the pairs that the SST refers to.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<Blob>, u64)> {
        self.held.iter().zip(self.listed.iter().map(|listed| listed.pair_bytes))
    }

    /// Returns true if the SST must be compacted to replace some of its references.
    pub fn needs_rewrite(&self) -> bool {
        self.is_scattered.load(Relaxed) || self.iter().any(|(blob, _)| blob.is_due())
    }

    pub fn has_reclaimed_file(&self) -> bool {
        self.iter().any(|(blob, _)| blob.is_reclaimed.load(Relaxed))
    }

    /// Returns the reference at `entry`, which must be a position in this SST.
    #[inline]
    pub(super) fn reference<'a>(&'a self, entry: &'a BlockCursor) -> Option<Reference<'a>> {
        let separated = entry.separated()?;
        let slot = self.listed.binary_search_by_key(&separated.blob_id, |listed| listed.id);
        let slot = slot.expect("an SST lists the blob files that it refers to");
        Some(Reference {
            blob: &self.held[slot],
            value_bytes: separated.value_bytes,
            tail: entry.value()?.0,
            siblings: self,
            slot,
        })
    }
}

impl Reference<'_> {
    /// The uncompressed size of the value and its `key`.
    pub fn pair_bytes(&self, key: &[u8]) -> u64 {
        (key.len() + self.value_bytes) as u64
    }
}

impl BlobCursors {
    /// Reads the value of `key`. The keys of all calls must follow the direction of `access`.
    pub fn fetch(&mut self, key: &[u8], reference: &Reference<'_>, access: Access) -> Result<Bytes> {
        let (slot, file) = (reference.slot, &reference.blob.file);
        if let Some(large) = self.large.take().filter(|large| *large != slot) {
            self.by_slot[large] = None;
        }
        self.by_slot.resize_with(reference.siblings.listed.len(), || None);
        let is_new = self.by_slot[slot].is_none();
        let cursor = self.by_slot[slot].get_or_insert_with(|| Box::new(SstCursor::new(file.clone(), access, None)));
        let is_found = cursor.find(key)?;
        let found = cursor.entry.value().filter(|_| is_found);
        let (value, block) = found.ok_or_else(|| file.on_missing_value(key))?;
        self.large = (block.len() > KEPT_BLOCK_BYTES_MAX).then_some(slot);
        self.opened_count += usize::from(is_new);
        // The reads that bypass the cache are long, and use the rest of the block too.
        if is_new && self.opened_count > FILES_PER_SCAN && access != Access::Uncached {
            let wasted = (block.len() - value.len()) as u64;
            reference.siblings.wasted_bytes.fetch_add(wasted, Relaxed);
        }
        Ok(block.slice_ref(value))
    }
}
