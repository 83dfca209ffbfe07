//! Reads and verifies the blocks of an SST, through the block cache and the cache of open files.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use crypto::KeyId;
use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use xxhash_rust::xxh3::xxh3_128;

use super::block::{Handle, u32_at};
use super::codec::{Codec, Dictionary};
use super::corruption::{CorruptionCounts, FileCorruption};
use super::identity::Identity;
use super::seal::{self, Seal};
pub use super::window::Window;
use super::{corrupt, read_error};
use crate::disk::page_cache::{self, Probe};
use crate::disk::{CachedFile, PacedFile};
use crate::metrics::Lookup;
use crate::nowait::{self, Miss};
use crate::span::Span;
use crate::{Error, Result};

/// Magic (4), block type (1), checksum of the body (16), stored size (4), uncompressed size (4), checksum of the header (4).
pub const HEADER_BYTES: usize = 33;
/// The memory that a cached block takes in addition to its contents.
const CACHE_ENTRY_BYTES: u64 = 128;
/// The cache yields its memory to pinned blocks in this many steps, because each change takes all its locks.
const CAPACITY_STEPS: u64 = 64;

/// What the SSTs of an engine share.
pub struct Shared {
    /// By file number and offset.
    blocks: Cache<(u64, u64), Cached, ByBytes, foldhash::fast::RandomState>,
    /// The limit for `blocks` and the pinned blocks together.
    budget_bytes: u64,
    pinned_bytes: AtomicU64,
    /// What `blocks` has yielded. It covers the peak of `pinned_bytes`.
    yielded_bytes: Mutex<u64>,
    /// The listed files that were dropped, with their keys and sizes.
    unused: Mutex<Vec<(PathBuf, KeyId, u64)>>,
}

#[derive(Clone)]
enum Cached {
    Block(Bytes),
    Dictionary(Arc<Dictionary>),
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<(u64, u64), Cached> for ByBytes {
    fn weight(&self, _: &(u64, u64), cached: &Cached) -> u64 {
        let bytes = match cached {
            Cached::Block(block) => block.len(),
            Cached::Dictionary(dictionary) => dictionary.sizeof(),
        };
        bytes as u64 + CACHE_ENTRY_BYTES
    }
}

impl Shared {
    pub fn new(block_bytes: u64) -> Shared {
        let options = OptionsBuilder::new()
            .weight_capacity(block_bytes)
            .hot_allocation(0.8)
            .estimated_items_capacity((block_bytes >> 13) as usize)
            .build()
            .expect("all options are set");
        Shared {
            blocks: Cache::with_options(options, ByBytes, Default::default(), DefaultLifecycle::default()),
            budget_bytes: block_bytes,
            pinned_bytes: AtomicU64::new(0),
            yielded_bytes: Mutex::new(0),
            unused: Mutex::default(),
        }
    }

    pub fn clear_cache(&self) {
        self.blocks.clear();
    }

    /// Excludes the pinned blocks.
    pub fn cached_bytes(&self) -> u64 {
        self.blocks.weight()
    }

    pub fn pinned_bytes(&self) -> u64 {
        self.pinned_bytes.load(Ordering::Relaxed)
    }

    /// Returns the files to delete, with their keys and sizes.
    ///
    /// The current version holds all files of the durable manifest, so the dropped ones are obsolete. That no longer holds once
    /// the engine is closed or has failed to open, but then nothing calls this.
    pub fn take_unused(&self) -> Vec<(PathBuf, KeyId, u64)> {
        std::mem::take(&mut *self.unused.lock())
    }
}

pub struct BlockFile {
    pub path: PathBuf,
    pub bytes: u64,
    pub corruption: FileCorruption,
    pub seal: Seal,
    pub identity: Identity,
    /// The section with the dictionary, and the keys that are lost if it is corrupt.
    pub dictionary: Option<(Handle, Span)>,
    /// Its number identifies the file in the block cache. The IDs of format 1 are unique only within a column family.
    descriptor: CachedFile,
    probe: Probe,
    /// See [`Miss::fail`].
    has_failed_fetch: Arc<AtomicBool>,
    shared: Arc<Shared>,
    /// True for a file that this process has written. It is deleted when dropped, unless it `is_listed`.
    pub is_new: bool,
    /// False for a new file that a power cut could still lose.
    pub is_synced: bool,
    /// True if a manifest may list the file, or an SST that lists it.
    is_listed: AtomicBool,
    pinned_bytes: AtomicU64,
}

impl BlockFile {
    pub fn new(
        path: PathBuf,
        descriptor: CachedFile,
        bytes: u64,
        seal: Seal,
        shared: Arc<Shared>,
        corruption: Arc<CorruptionCounts>,
    ) -> BlockFile {
        BlockFile {
            path,
            bytes,
            corruption: FileCorruption::new(corruption),
            seal,
            identity: Identity::default(),
            dictionary: None,
            descriptor,
            probe: Probe::default(),
            has_failed_fetch: Arc::default(),
            shared,
            is_new: false,
            is_synced: true,
            is_listed: AtomicBool::new(false),
            pinned_bytes: AtomicU64::new(0),
        }
    }

    /// Returns true the first time.
    pub fn mark_listed(&self) -> bool {
        !self.is_listed.swap(true, Ordering::AcqRel)
    }

    pub fn is_listed(&self) -> bool {
        self.is_listed.load(Ordering::Acquire)
    }

    /// `written` is the descriptor through which the file was written.
    pub fn sync(&mut self, written: &PacedFile) -> io::Result<()> {
        written.sync_all()?;
        self.is_synced = true;
        Ok(())
    }

    pub fn close(&self) {
        self.descriptor.close();
    }

    /// Returns true if the cache can spare the memory to keep a block outside it. Top-level indexes get less than whole indexes
    /// and filters do, because they are cheap to load again.
    pub fn may_pin(&self, handle: Handle, is_top_level: bool) -> bool {
        let quarters = if is_top_level { 1 } else { 3 };
        self.shared.pinned_bytes.load(Ordering::Relaxed) + handle.bytes as u64 <= self.shared.budget_bytes / 4 * quarters
    }

    /// Counts a block against the cache's budget until the file is dropped.
    pub fn pin(&self, block: Bytes) -> Bytes {
        let (shared, bytes) = (&self.shared, block.len() as u64);
        self.pinned_bytes.fetch_add(bytes, Ordering::Relaxed);
        let total = shared.pinned_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let mut yielded = shared.yielded_bytes.lock();
        if total > *yielded {
            *yielded = total + shared.budget_bytes / CAPACITY_STEPS;
            shared.blocks.set_capacity(shared.budget_bytes.saturating_sub(*yielded));
        }
        block
    }

    /// Returns a block from the cache, or reads and caches it.
    pub fn load(&self, handle: Handle, codec: Codec, window: &mut Window) -> Result<Bytes> {
        let key = (self.descriptor.number, handle.offset);
        if let Some(Cached::Block(block)) = self.shared.blocks.get(&key) {
            Lookup::BlockHit.count();
            return Ok(block);
        }
        let block = self.read(handle, codec, window)?;
        Lookup::BlockMiss.count();
        self.shared.blocks.insert(key, Cached::Block(block.clone()));
        Ok(block)
    }

    /// Reads a block and bypasses the cache.
    pub fn read(&self, handle: Handle, codec: Codec, window: &mut Window) -> Result<Bytes> {
        if codec == Codec::Adaptive {
            self.load_dictionary(window)?;
        }
        let range = handle.offset..handle.offset + handle.bytes as u64;
        let mut fetched = None;
        if window.get(&range).is_none() {
            fetched = nowait::fetched(self.descriptor.number, &range)?;
            if fetched.is_none() {
                self.fill(window, &range)?;
            }
        }
        let stored = fetched.as_deref().or(window.get(&range)).unwrap_or_default();
        let block = unpack(
            stored,
            handle.offset,
            codec,
            window.dictionary.as_deref(),
            &self.seal,
            self.identity,
        );
        block.map_err(|defect| corrupt(&self.path, &format!("{defect} in the block at byte {}", handle.offset)))
    }

    /// Gives `window` the file's dictionary, if there is one. A single pass does not add it to the cache.
    pub fn load_dictionary(&self, window: &mut Window) -> Result<()> {
        let Some((handle, span)) = self.dictionary.as_ref().filter(|_| window.dictionary.is_none()) else {
            return Ok(());
        };
        let key = (self.descriptor.number, handle.offset);
        if let Some(Cached::Dictionary(dictionary)) = self.shared.blocks.get(&key) {
            window.dictionary = Some(dictionary);
            return Ok(());
        }
        let digest =
            |block: Bytes| Dictionary::try_create(&block).ok_or_else(|| corrupt(&self.path, "has an invalid dictionary"));
        let outcome = self.read(*handle, Codec::None, &mut Window::default()).and_then(digest);
        if let Err(error @ Error::Corrupt { .. }) = &outcome {
            self.corruption.record_lost(span.clone(), error);
        }
        let dictionary = window.dictionary.insert(Arc::new(outcome?));
        if !window.is_single_pass {
            Lookup::BlockMiss.count();
            self.shared.blocks.insert(key, Cached::Dictionary(dictionary.clone()));
        }
        Ok(())
    }

    /// Returns the open file. Opens it again if the cache has closed it.
    pub fn open(&self) -> Result<Arc<File>> {
        if let Some(file) = self.descriptor.get() {
            return Ok(file);
        }
        nowait::check_may_block()?;
        self.descriptor.reopen(&self.path).map_err(|e| read_error(&self.path, e))
    }

    /// Moves `window` to `block`. Its contents never depend on the page cache, so that the simulator stays deterministic.
    fn fill(&self, window: &mut Window, block: &Range<u64>) -> Result<()> {
        let (file, may_block) = (self.open()?, nowait::may_block());
        let [range, on_disk] = window.ranges(block, self.bytes);
        window.on_read(&file, &range, self.bytes);
        let needs_probe = !may_block || on_disk != range;
        if needs_probe && window.probe(&self.probe, &file, &range) {
            return Ok(());
        }
        if !may_block && !self.has_failed_fetch.load(Ordering::Relaxed) {
            return Err(nowait::give_up(Miss {
                file,
                file_number: self.descriptor.number,
                range: on_disk,
                has_failed: self.has_failed_fetch.clone(),
            }));
        }
        nowait::check_may_block()?;
        if on_disk != range {
            page_cache::prefetch(&file, &on_disk);
        }
        window.read(&file, &range, block).map_err(|e| read_error(&self.path, e))
    }
}

impl Drop for BlockFile {
    fn drop(&mut self) {
        self.close();
        if let Some((handle, _)) = self.dictionary {
            self.shared.blocks.remove(&(self.descriptor.number, handle.offset));
        }
        self.shared
            .pinned_bytes
            .fetch_sub(*self.pinned_bytes.get_mut(), Ordering::Relaxed);
        if *self.is_listed.get_mut() {
            let unused = (std::mem::take(&mut self.path), self.seal.key_id(), self.bytes);
            self.shared.unused.lock().push(unused);
        } else if self.is_new {
            delete(&self.path);
        }
    }
}

pub fn delete(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        tracing::warn!(path = %path.display(), %error, "cannot delete an obsolete file before the next start");
    }
}

/// Verifies, decrypts and decompresses the block at `offset`. An error describes the defect.
pub fn unpack(
    stored: &[u8],
    offset: u64,
    codec: Codec,
    dictionary: Option<&Dictionary>,
    seal: &Seal,
    identity: Identity,
) -> std::result::Result<Bytes, &'static str> {
    const MISMATCH: &str = "checksum mismatch";
    let (header, body) = stored.split_first_chunk::<HEADER_BYTES>().ok_or(MISMATCH)?;
    if identity.header_checksum(&header[..29], offset) != header[29..] {
        return Err(MISMATCH);
    }
    let (is_intact, bytes) = (|| xxh3_128(body).to_le_bytes() == header[5..21], u32_at(header, 25));
    let block = match &seal.cipher {
        None if is_intact() => codec.decompress(body, bytes, dictionary),
        None => None,
        // The tag detects all that the checksum does, so the checksum is computed only to name the cause of a failure.
        Some(cipher) => match cipher.open(offset, &seal::context(header[4], bytes as u32), body) {
            Ok(body) => codec.decompress_owned(body, bytes, dictionary),
            Err(_) if is_intact() => return Err("authentication failed"),
            Err(_) => None,
        },
    };
    block.ok_or(MISMATCH)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cf;
    use crate::disk::Disk;
    use crate::lsm::sst::{Files, Layout, Output, key_hash, tables_dir};

    #[test]
    fn top_level_indexes_share_the_budget_of_the_cache() {
        let (dir, budget) = (tempfile::tempdir().unwrap(), 64 << 10);
        fs::create_dir_all(tables_dir(dir.path(), Cf::Default)).unwrap();
        let files = Files::new(&Disk::new(dir.path()), dir.path(), budget);
        let layout = Layout {
            table_bytes: 1,
            partitioned: true,
            codec: Codec::None,
            is_auto: false,
            blob_threshold: None,
        };
        let mut output = Output::new(&files, Cf::Default, layout);
        (0..40).for_each(|byte| output.add(&[byte; 2000], Some(b"value")).unwrap());
        let ssts = output.take().unwrap();
        for sst in &ssts {
            assert!(sst.get(&sst.span.start, key_hash(&sst.span.start)).unwrap().is_some());
        }
        let pinned = || files.shared.pinned_bytes.load(Ordering::Relaxed);
        assert!((1..=budget / 4).contains(&pinned()) && pinned() + files.shared.blocks.weight() <= budget);
        drop(ssts);
        assert_eq!(pinned(), 0);
    }
}
