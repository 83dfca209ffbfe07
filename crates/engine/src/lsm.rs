//! [`LsmEngine`], the on-disk engine: an LSM tree for each column family, with one WAL and one manifest for all.
//!
//! The SST format extends that of the `lsm-tree` crate. `docs/internals/engine.md` explains why the code is our own.
//!
//! # The path of a batch
//!
//! A writer encodes its batch. Under the writer lock, it takes the next sequence number and the active memtables, and appends
//! the batch to the WAL. It then inserts the batch into those memtables, concurrently with other writers, and makes it visible
//! once all earlier batches are. When the memtables together are full, they are sealed and the WAL starts a new segment.
//! The flush thread waits until their last batch is visible, writes them to SSTs, commits a new manifest and deletes the old
//! segments. The compaction threads merge SSTs into deeper levels. Large values are written to blob files, which are synced
//! with the SSTs that list them, and mostly stay where they are when those SSTs are merged.
//!
//! # Why a crash leaves a prefix of the batches
//!
//! Each WAL record names the previous one, and the manifest names the last flushed batch. Recovery follows the chain from there
//! up to some last batch `L`.
//!
//! 1. *The SSTs contain nothing after `L`.* A flush commits a prefix of the batches, for all column families in one manifest.
//!    Ingestions and range deletions sync the WAL before they change the manifest.
//! 2. *Nothing up to `L` is missing.* A segment is deleted only after the SSTs and then the manifest have been synced.
//! 3. *No batch is applied twice.* The manifest records the last flushed batch, and recovery replays only later ones.
//! 4. *A sync covers everything before it*: all segments with unsynced records, and their directory entries. It skips a
//!    flushed segment only once the segment's deletion is durable.
//!
//! Each record also states how far the WAL was synced when it was written. If that is beyond `L`, durable data is missing,
//! and the start fails with [`Error::Corrupt`].
//!
//! # Why readers see whole batches
//!
//! A reader takes the visible sequence number, the memtables and the version (the list of SSTs) under one lock. It ignores
//! later batches in the memtables. Its SSTs contain only batches that were already visible, and a sealed memtable is
//! withdrawn only after its SSTs are published.

mod background;
mod blobs;
mod boundaries;
mod burst;
mod compaction;
mod cursor;
mod dir;
mod flush;
mod format;
mod gauges;
mod inline;
mod job;
mod layout;
mod levels;
mod live_filter;
mod loads;
mod log;
#[cfg(test)]
mod made_up;
mod manifest;
mod memtable;
mod merge;
pub mod migrate;
mod overlap;
mod pace;
mod parallel;
mod picker;
mod ranges;
mod read_only;
mod readers;
mod reclaim;
mod record;
mod reseal;
mod rows;
mod run;
mod schedule;
mod scrub;
mod shrinkage;
mod slices;
mod snapshot;
mod sst;
mod version;
mod visible;
mod workers;
mod write;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use bytes::Bytes;
use crypto::Usage;
use parking_lot::{Condvar, Mutex};

use crate::bulk::{BulkLoader, LoadId};
use crate::dead_ranges::DeadRanges;
use crate::disk::Disk;
use crate::filter::Filters;
use crate::span::Span;
use crate::{
    Batch, Cf, Corruption, Engine, EngineConfig, Error, Filter, Pressure, Resources, Result, Scrubbed, Snapshot, frame, metrics,
};
use background::{Background, Ticks};
use boundaries::Boundaries;
use burst::Bursts;
use gauges::Gauges;
use levels::Levels;
use log::{Log, Writer};
use manifest::ManifestWriter;
use memtable::Memory;
use overlap::Overlap;
use picker::Picker;
use readers::{Current, Readers, Shared};
use reclaim::Skips;
use record::Body;
use rows::Rows;
use schedule::Schedule;
use scrub::Scrub;
use shrinkage::Shrinkage;
use snapshot::{ReadState, View};
use sst::Files;

pub use format::is_encrypted;
pub use read_only::{open_read_only, peek};

/// The row cache gets one in this many bytes of the cache. The block cache gets the rest.
const ROWS_PART: u64 = 8;

/// A large machine has about one memtable stripe and one copy of the readers' state for each core, up to this many.
const STRIPES_MAX: usize = 32;

/// Readers get copies of shorter keys and values. Longer ones share their buffer.
const SHARE_FROM: usize = 1024;

/// The on-disk engine. Dropping it stops its threads. The directory is unlocked once its snapshots are dropped too.
pub struct LsmEngine {
    core: Arc<Core>,
    threads: Vec<JoinHandle<()>>,
}

/// The state shared by background threads and callers.
struct Core {
    dir: PathBuf,
    config: EngineConfig,
    picker: Picker,
    files: Files,
    /// The writer lock. Taken before the locks of `log` and `background`.
    front: Mutex<Front>,
    log: Log,
    wal_compressor: frame::Compressor,
    /// Taken before the locks of `readers`, `reads` and `background`, and never together with `front`.
    levels: Mutex<Levels>,
    /// Wakes manual compactions that wait under `levels`.
    piece_ended: Condvar,
    shrinkage: Shrinkage,
    boundaries: Boundaries,
    change_watch: crate::ChangeWatch,
    gauges: Gauges,
    readers: Readers,
    reads: Arc<Shared>,
    filters: Filters,
    background: Background,
    /// Taken before all other locks.
    ticks: Mutex<Ticks>,
    scrub: Mutex<Scrub>,
    /// True if there are no background threads, and writers do their work (see `inline`).
    is_inline: bool,
    /// No other lock is taken under this one.
    overlap: Mutex<Overlap>,
    /// The bulk loads that the next tick removes from the manifest. No other lock is taken under this one.
    released_loads: Mutex<Vec<LoadId>>,
    poisoned: AtomicBool,
}

/// The state under the writer lock.
struct Front {
    log: Writer,
    next_seqno: u64,
    memory: Arc<Memory>,
    /// Bytes in the active memtables.
    bytes: u64,
}

impl AsMut<Writer> for Front {
    fn as_mut(&mut self) -> &mut Writer {
        &mut self.log
    }
}

impl LsmEngine {
    /// Opens or creates the engine in `dir`. Returns once all durable data is readable.
    pub fn open(dir: &Path, config: &EngineConfig) -> Result<LsmEngine> {
        LsmEngine::open_on(&Disk::new(dir), dir, config)
    }

    /// As [`LsmEngine::open`], on a disk that is shared with other writers.
    pub fn open_on(disk: &Disk, dir: &Path, config: &EngineConfig) -> Result<LsmEngine> {
        LsmEngine::open_sized(disk, dir, config, Resources::get())
    }

    /// As [`LsmEngine::open_on`], with the threads, stripes and default sizes for a machine with `resources`.
    pub fn open_sized(disk: &Disk, dir: &Path, config: &EngineConfig, resources: Resources) -> Result<LsmEngine> {
        let core = Arc::new(Core::open(disk, dir, config, resources, false)?);
        let threads = background::start(&core);
        Ok(LsmEngine { core, threads })
    }
}

impl Core {
    fn open(disk: &Disk, dir: &Path, config: &EngineConfig, resources: Resources, is_inline: bool) -> Result<Core> {
        let config = &config.sized_for(resources);
        let stripes = if resources.cores > Resources::SMALL.cores {
            STRIPES_MAX.min(resources.cores.next_power_of_two())
        } else {
            1
        };
        fs::create_dir_all(dir).map_err(|e| Error::from_io("create directory", dir, e))?;
        migrate::rocksdb::check_converted(dir)?;
        let lock = format::lock(dir)?;
        let mut format = format::prepare(disk, dir)?;
        metrics::export_lookups();
        let row_cache_bytes = config.cache_size.0 / ROWS_PART;
        let files = Files::new(disk, dir, config.cache_size.0 - row_cache_bytes);
        let (version, base, manifest_usage) = manifest::load(dir, &files, layout::PINNED_CACHES * config.cache_size.0)?;
        let memory = Arc::new(Memory::new(stripes));
        let mut bytes = 0;
        let flushed = version.flushed();
        let found = log::replay(&dir.join("log"), format.key, disk.keyring(), flushed, |seqno, mut ops| {
            ops.retain(|op| seqno > version[op.cf()].flushed);
            bytes += memtable::accounted_bytes(&ops);
            memory.insert(seqno, &ops, &Body::encode(&ops));
        })?;
        // The data is readable, and nothing was written so far that the directory's format forbids.
        format.update(dir, disk.keyring())?;
        migrate::format_1::remove_old_lists(dir)?;
        let next_seqno = Cf::ALL.into_iter().map(|cf| version[cf].flushed).fold(found.last, u64::max) + 1;
        let reads = Arc::new(Shared {
            rows: Rows::new(row_cache_bytes),
            bursts: Bursts::default(),
            skips: Skips::default(),
            dead_ranges: DeadRanges::new(config.memtable_size.0, config.cache_size.0),
            _directory_lock: lock,
        });
        let current = Current {
            memory: memory.clone(),
            version: Arc::new(version),
            shared: reads.clone(),
        };
        let picker = Picker {
            memtable_bytes: config.memtable_size.0,
        };
        let front = Front {
            log: Writer::create(disk, &dir.join("log"), format.key, &found)?,
            next_seqno,
            memory,
            bytes,
        };
        let core = Core {
            dir: dir.to_owned(),
            config: config.clone(),
            picker,
            files,
            front: Mutex::new(front),
            log: Log::new(found.last),
            wal_compressor: frame::Compressor::default(),
            levels: Mutex::new(Levels {
                schedule: Schedule::new(picker, config.compaction_threads),
                manifest: ManifestWriter::new(disk, dir, format, base, manifest_usage, config.memtable_size.0),
            }),
            piece_ended: Condvar::new(),
            shrinkage: Shrinkage::default(),
            boundaries: Boundaries::default(),
            change_watch: Default::default(),
            gauges: Gauges::default(),
            readers: Readers::new(next_seqno, current, stripes),
            reads,
            filters: Filters::default(),
            background: Background::default(),
            ticks: Mutex::default(),
            scrub: Mutex::new(Scrub::resume(dir)),
            is_inline,
            overlap: Mutex::default(),
            released_loads: Mutex::default(),
            poisoned: AtomicBool::new(false),
        };
        tracing::info!(dir = %dir.display(), last = found.last, flushed = found.flushed, replayed_bytes = bytes, "open engine");
        core.gauges.on_write(bytes);
        core.request_compaction(&mut core.levels.lock());
        core.remove_replayed_segments(&found)?;
        Ok(core)
    }
}

impl Drop for LsmEngine {
    fn drop(&mut self) {
        self.core.background.stop();
        for thread in self.threads.drain(..) {
            let _ = thread.join(); // a panic was already logged
        }
        if self.core.alive().is_err() {
            return;
        }
        if let Err(error) = self.core.front.lock().log.close() {
            tracing::warn!(%error, "close WAL");
        }
    }
}

impl std::fmt::Debug for LsmEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LsmEngine")
            .field("dir", &self.core.dir)
            .finish_non_exhaustive()
    }
}

impl Core {
    fn alive(&self) -> Result<()> {
        if self.poisoned.load(Ordering::Acquire) {
            Err(Error::Poisoned)
        } else {
            Ok(())
        }
    }

    /// Poisons the engine, unless the error is transient.
    fn fail(&self, error: Error) -> Error {
        if !error.is_transient() && !matches!(error, Error::Poisoned) && !self.poisoned.swap(true, Ordering::AcqRel) {
            metrics::POISONED.set(1);
            tracing::error!(dir = %self.dir.display(), error = %base::log::chain(&error), "engine stopped accepting writes");
            self.background.wake_writers();
        }
        error
    }
}

/// Ignores a transient error, for a step that is retried later.
fn ignore_transient(outcome: Result<()>) -> Result<()> {
    outcome.or_else(|error| if error.is_transient() { Ok(()) } else { Err(error) })
}

impl Engine for LsmEngine {
    fn write(&self, batch: Batch) -> Result<()> {
        self.write_borrowed(&batch)
    }

    fn write_borrowed(&self, batch: &Batch) -> Result<()> {
        crate::check_keys(batch)?;
        if batch.is_empty() {
            self.core.alive()
        } else {
            self.core.write(batch)
        }
    }

    fn check_writable(&self) -> Result<()> {
        self.core.alive()?;
        self.core.background.wait_while_stalled(&self.core)
    }

    fn sync(&self) -> Result<()> {
        self.core.sync()
    }

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        ReadState::new(&self.core.readers).get(cf, key)
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(View::new(&self.core.readers))
    }

    fn delete_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<()> {
        let outcome = ranges::delete(&self.core, cf, start, end);
        self.core.shrinkage.on_range_deleted(cf, Span::new(start, end));
        outcome
    }

    fn ingest(&self, cf: Cf, pairs: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> Result<()> {
        ranges::ingest(&self.core, cf, pairs)
    }

    fn bulk_loader(&self) -> Option<&dyn BulkLoader> {
        Some(self)
    }

    fn compact_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<()> {
        let span = Span::new(start, end);
        self.core.compact_with_blobs(cf, &span).map_err(|e| self.core.fail(e))?;
        match self.core.corruptions(cf, &span).first() {
            Some(corruption) => Err(sst::corrupt(
                &corruption.file,
                "has a corrupt block, whose key range was not compacted",
            )),
            None => Ok(()),
        }
    }

    fn corruptions(&self) -> Vec<Corruption> {
        let all = Span::new(b"", b"");
        Cf::ALL.into_iter().flat_map(|cf| self.core.corruptions(cf, &all)).collect()
    }

    fn scrub(&self, bytes: u64) -> Result<Scrubbed> {
        self.core.scrub(bytes)
    }

    fn set_filter(&self, cf: Cf, filter: Filter) {
        self.core.filters.set(cf, filter);
    }

    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64> {
        ReadState::new(&self.core.readers).stored_bytes(cf, &Span::new(start, end))
    }

    fn take_shrunk(&self) -> Vec<crate::Shrunk> {
        self.core.shrinkage.take()
    }

    fn disk_bytes(&self) -> u64 {
        self.core.files.bytes() + log::disk_bytes(&self.core.dir.join("log"))
    }

    fn key_usage(&self) -> Usage {
        self.core.key_usage()
    }

    fn reseal(&self) -> Result<()> {
        self.core.reseal()
    }

    fn compaction_backlog(&self) -> Option<u64> {
        let version = self.core.readers.version();
        Some(Cf::ALL.into_iter().map(|cf| self.core.picker.backlog(&version[cf])).sum())
    }

    fn pressure(&self) -> Pressure {
        self.core.pressure()
    }

    fn change_watch(&self) -> Option<&crate::ChangeWatch> {
        Some(&self.core.change_watch)
    }

    fn set_boundaries(&self, keys: Vec<Bytes>) {
        self.core.boundaries.set(keys);
    }
}
