//! [`FjallEngine`]: the default engine. Log-structured merge trees of the fjall project (crate `lsm-tree`), one per column family,
//! under a log and memtables of our own (`log`, `record`, `memtable`).
//!
//! Why not the crate `fjall`, which puts a journal over the same trees: its journal refuses to open after a power cut that tore
//! the last batch; takes a damaged tag inside for its end, and so loses what was synced; syncs under the lock that writers
//! need; and a compaction that ends while a batch is being applied makes half of that batch visible. See `docs/design/engine.md`.
//!
//! # Life of a batch
//! Under the writer lock a batch gets the next number, is appended to the log's buffer and put into the memtables of its families;
//! then `visible` moves past its number. When the memtables together are full, they are sealed, and the log begins a new
//! segment. A thread syncs the log up to that segment, turns the sealed memtables into tables, notes in the log that it did, and
//! removes the segments before. Another thread compacts tables.
//!
//! # Why a crash leaves a prefix of the batches
//! Let `L` be the last record that a start reaches in the log. Records form a chain (each names the one before), so the log gives
//! exactly the batches up to `L`, from the first that the log's marks do not call flushed.
//! 1. *Nothing beyond `L` is in tables.* Tables are made from sealed memtables, and only after the log was synced up to their last
//!    batch (`Core::flush`); there is one sealed set at a time, so that nothing unsynced is sealed beside it. An ingestion, which
//!    flushes its family too, syncs the log first, under the writer lock.
//! 2. *Nothing up to `L` is missing.* A segment is removed only after its batches were in tables, listed durably by `lsm-tree`
//!    (it syncs tables, directory, list, and the pointer to the list, in this order), and after the mark that says so was synced.
//! 3. *What was in tables already is applied again* to a family only if the batch is newer than all of its tables, with the same number:
//!    it changes nothing.
//! 4. *A sync covers everything before it*: all segments with unsynced records, and their names.
//!
//! Whether records missing after `L` had been durable is told by the heads behind, which say what was synced when they were
//! written, and by the mark that each sync leaves: then the start is refused ([`Error::Corrupt`]) instead of losing them.
//!
//! # Why readers see batches whole
//! A reader takes `visible` as its number and sees entries of the memtables below. In the same step it takes what was shown last: the memtables
//! of that moment, and its number, at which it reads the tables. `lsm-tree` numbers its changes of tables from the same counter as batches, and
//! keeps the tables of the last change below a number for as long as `Readers` says that somebody has it, or may get it. So all who came between
//! two showings read the same tables (which `rows` relies on), and their memtables are newer than those or hold the same: a memtable is withdrawn from
//! readers only as its tables are shown to them.
//!
//! # Damage
//! Blocks carry checksums, checked on every read from disk. What `lsm-tree` does not check is checked by `verify` at start.

mod background;
mod filter;
mod inline;
mod log;
mod memtable;
mod merge;
mod ranges;
mod record;
mod rows;
mod snapshot;
mod verify;

use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher, Hasher};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use bytes::Bytes;
use lsm_tree::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, RestartIntervalPolicy};
use lsm_tree::{AbstractTree, AnyTree, Cache, CompressionType, DescriptorTable, SequenceNumberCounter};
use parking_lot::Mutex;

use crate::filter::Filters;
use crate::{Batch, Cf, Compression, Engine, EngineConfig, Error, Filter, Result, Snapshot, metrics};
use background::Background;
use log::{Log, Writer};
use memtable::Memory;
use rows::Rows;
use snapshot::{Place, Readers, View};

/// Files of tables kept open.
const OPEN_FILES: usize = 512;

/// Rows have one of so many parts of the cache, blocks the others.
const ROWS_PART: u64 = 8;

/// Keys of a block between two that are written whole; a lookup steps over half of them.
const RESTART_INTERVAL: u8 = 8;

/// Readers get copies of shorter keys and values, and share longer ones with what holds them.
const SHARE_FROM: usize = 1024;

/// Holds [`FORMAT`]; stands once all else does.
pub(crate) const FORMAT_FILE: &str = "FORMAT";
/// Name and version of the format, first in its file; behind stand the directory's random key and a checksum.
const FORMAT: &str = "ferrite engine 2";
/// Format 1 lacks the trees of the raw column families and is otherwise the same.
const FORMAT_1: &str = "ferrite engine 1";

/// The engine on disk. Dropping it ends its threads; the directory is free once its snapshots are dropped too.
pub struct FjallEngine {
    core: Arc<Core>,
    threads: Vec<JoinHandle<()>>,
}

/// What threads, snapshots and callers share.
struct Core {
    dir: PathBuf,
    trees: [AnyTree; Cf::ALL.len()],
    config: EngineConfig,
    /// Numbers batches and changes of tables.
    seqno: SequenceNumberCounter,
    /// The writer lock. Taken before the locks of `log` and `background`.
    front: Mutex<Front>,
    log: Log,
    readers: Readers,
    rows: Rows,
    filters: Arc<Filters>,
    background: Background,
    /// It has no threads: writers do their work (`inline`).
    is_inline: bool,
    poisoned: AtomicBool,
    _lock: File,
}

/// What a writer needs.
struct Front {
    log: Writer,
    memory: Memory,
    /// Bytes in the active memtables.
    bytes: u64,
}

impl AsMut<Writer> for Front {
    fn as_mut(&mut self) -> &mut Writer {
        &mut self.log
    }
}

impl FjallEngine {
    /// Opens the engine in `dir`, creating both when there are none. Returns once everything durable can be read.
    pub fn open(dir: &Path, config: &EngineConfig) -> Result<FjallEngine> {
        let core = Arc::new(Core::open(dir, config, false)?);
        let threads = background::start(&core);
        Ok(FjallEngine { core, threads })
    }
}

impl Core {
    fn open(dir: &Path, config: &EngineConfig, is_inline: bool) -> Result<Core> {
        fs::create_dir_all(dir).map_err(|e| Error::from_io("create directory", dir, e))?;
        let lock = lock(dir)?;
        let key = match read_format(dir)? {
            Some((FORMAT_1, key)) => upgrade(dir, key)?,
            Some((_, key)) => key,
            None => create(dir)?,
        };
        let seqno = SequenceNumberCounter::new(1);
        let filters = Arc::default();
        let trees = open_trees(dir, config, &seqno, &filters)?;
        let memory = Memory::default();
        let mut bytes = 0;
        let persisted = trees.each_ref().map(|tree| tree.get_highest_persisted_seqno().unwrap_or(0));
        let found = log::replay(&dir.join("log"), key, |seqno, ops| {
            for cf in Cf::ALL.into_iter().filter(|cf| seqno > persisted[*cf as usize]) {
                bytes += memory.insert(cf, seqno, &ops);
            }
        })?;
        seqno.fetch_max(persisted.into_iter().max().unwrap_or(0).max(found.last) + 1);
        let readers = Readers::new(seqno.get(), memory.clone());
        let front = Front {
            log: Writer::create(&dir.join("log"), key, &found)?,
            memory,
            bytes,
        };
        let core = Core {
            dir: dir.to_owned(),
            trees,
            config: config.clone(),
            seqno,
            front: Mutex::new(front),
            log: Log::new(found.last),
            readers,
            rows: Rows::new(config.cache_size.0 / ROWS_PART),
            filters,
            background: Background::default(),
            is_inline,
            poisoned: AtomicBool::new(false),
            _lock: lock,
        };
        tracing::info!(dir = %dir.display(), last = found.last, flushed = found.flushed, replayed_bytes = bytes, "open engine");
        core.tidy(found)?;
        Ok(core)
    }
}

impl Drop for FjallEngine {
    fn drop(&mut self) {
        self.core.background.stop();
        for thread in self.threads.drain(..) {
            let _ = thread.join(); // its panic was told
        }
        if !self.core.poisoned.load(Ordering::Acquire)
            && let Err(error) = self.core.front.lock().log.close()
        {
            tracing::warn!(%error, "close WAL");
        }
    }
}

impl std::fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FjallEngine")
            .field("dir", &self.core.dir)
            .finish_non_exhaustive()
    }
}

/// Takes the directory for this process.
fn lock(dir: &Path) -> Result<File> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join("LOCK"));
    let file = file.map_err(|e| Error::from_io("open lock file", dir, e))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Error::Locked {
            dir: dir.display().to_string(),
        }),
        Err(TryLockError::Error(e)) => Err(Error::from_io("lock directory", dir, e)),
    }
}

/// The directory's format and key, or `None` if nothing was created yet, or not to the end.
fn read_format(dir: &Path) -> Result<Option<(&'static str, u32)>> {
    let found = match fs::read(dir.join(FORMAT_FILE)) {
        Ok(found) => String::from_utf8_lossy(&found).into_owned(),
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(Error::from_io("read format", dir, e)),
        Err(_) if holds_data(dir) => String::new(),
        Err(_) => return Ok(None),
    };
    let parse = |format: &'static str| {
        let digits = found.strip_prefix(format)?.strip_prefix(" key ")?.get(..8)?;
        let key = u32::from_str_radix(digits, 16).ok()?;
        (found == format_line(format, key)).then_some((format, key))
    };
    let format = || Error::Format {
        dir: dir.display().to_string(),
        found: format!("{:?}", found.trim_end()),
        wanted: FORMAT.to_owned(),
    };
    parse(FORMAT).or_else(|| parse(FORMAT_1)).map(Some).ok_or_else(format)
}

/// Whether anything was ever written: then a missing `FORMAT` is damage.
fn holds_data(dir: &Path) -> bool {
    let has_tables = |cf: Cf| fs::read_dir(dir.join(cf.name()).join("tables")).is_ok_and(|mut tables| tables.next().is_some());
    log::disk_bytes(&dir.join("log")) > 0 || Cf::ALL.into_iter().any(has_tables)
}

fn format_line(format: &str, key: u32) -> String {
    let line = format!("{format} key {key:08x}");
    format!("{line} crc {:08x}\n", crc32fast::hash(line.as_bytes()))
}

/// Makes an empty log and, when all else is durable, the file that says so. `lsm-tree` creates the trees.
fn create(dir: &Path) -> Result<u32> {
    let io = |e| Error::from_io("create engine", dir, e);
    // The standard library's hash seed is the system's randomness.
    let key = std::hash::RandomState::new().build_hasher().finish() as u32;
    for cf in Cf::ALL {
        open_tree(dir, cf, &EngineConfig::default(), &SequenceNumberCounter::new(1), None)?;
    }
    let log = dir.join("log");
    match fs::remove_dir_all(&log) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(io(e)),
        _ => fs::create_dir(&log).map_err(io)?,
    }
    Writer::create(&log, key, &log::Found::default())?.sync_locked()?;
    write_format(dir, key)?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        log::sync_dir(parent)?;
    }
    Ok(key)
}

/// Adds what format 1 lacks. The trees are empty until the new format is recorded, so remains of an interrupted upgrade are removed.
fn upgrade(dir: &Path, key: u32) -> Result<u32> {
    for cf in Cf::RAW {
        match fs::remove_dir_all(dir.join(cf.name())) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(Error::from_io("upgrade engine", dir, e)),
            _ => open_tree(dir, cf, &EngineConfig::default(), &SequenceNumberCounter::new(1), None)?,
        };
    }
    write_format(dir, key)?;
    Ok(key)
}

/// Atomically records the current format, after making the directory's other entries durable.
fn write_format(dir: &Path, key: u32) -> Result<()> {
    let io = |e| Error::from_io("write format", dir, e);
    let mut file = File::create(dir.join("FORMAT.new")).map_err(io)?;
    file.write_all(format_line(FORMAT, key).as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(io)?;
    log::sync_dir(dir)?;
    fs::rename(dir.join("FORMAT.new"), dir.join(FORMAT_FILE)).map_err(io)?;
    log::sync_dir(dir)
}

fn open_trees(
    dir: &Path,
    config: &EngineConfig,
    seqno: &SequenceNumberCounter,
    filters: &Arc<Filters>,
) -> Result<[AnyTree; Cf::ALL.len()]> {
    let cache = Arc::new(Cache::with_capacity_bytes(
        config.cache_size.0 - config.cache_size.0 / ROWS_PART,
    ));
    let files = Arc::new(DescriptorTable::new(OPEN_FILES));
    let mut trees = Vec::with_capacity(Cf::ALL.len());
    for cf in Cf::ALL {
        verify::verify_tree(&dir.join(cf.name()))?;
        trees.push(open_tree(dir, cf, config, seqno, Some((&cache, &files, filters)))?);
    }
    Ok(trees.try_into().unwrap_or_else(|_| unreachable!("one tree per family")))
}

type Shared<'a> = (&'a Arc<Cache>, &'a Arc<DescriptorTable>, &'a Arc<Filters>);

fn open_tree(
    dir: &Path,
    cf: Cf,
    config: &EngineConfig,
    seqno: &SequenceNumberCounter,
    shared: Option<Shared<'_>>,
) -> Result<AnyTree> {
    let compression = match config.compression {
        Compression::None => CompressionType::None,
        Compression::Lz4 => CompressionType::Lz4,
    };
    // Where `lsm-tree` would make its own changes visible to readers: not looked at, since that could be amid a batch of ours.
    let unused = SequenceNumberCounter::default();
    let mut tree = lsm_tree::Config::new(dir.join(cf.name()), seqno.clone(), unused)
        .data_block_compression_policy(CompressionPolicy::all(compression))
        .data_block_restart_interval_policy(RestartIntervalPolicy::all(RESTART_INTERVAL))
        .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(
            BloomConstructionPolicy::BitsPerKey(10.0),
        )));
    if let Some((cache, files, filters)) = shared {
        tree = tree
            .use_cache(cache.clone())
            .use_descriptor_table(Some(files.clone()))
            .with_compaction_filter_factory(Some(filter::factory(filters, cf)));
    }
    tree.open().map_err(|e| tree_error("open SSTs", dir, e))
}

/// Turns an error of the trees into ours.
fn tree_error(act: &'static str, dir: &Path, error: lsm_tree::Error) -> Error {
    use std::io::ErrorKind;
    match error {
        // A table that is missing or too short.
        lsm_tree::Error::Io(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => Error::Corrupt {
            what: format!("{act} in {}: {e}", dir.display()),
        },
        lsm_tree::Error::Io(e) => Error::from_io(act, dir, e),
        lsm_tree::Error::InvalidVersion(found) => Error::Format {
            dir: dir.display().to_string(),
            found: format!("tables {found}"),
            wanted: "tables 3".to_owned(),
        },
        other => Error::Corrupt {
            what: format!("{act} in {}: {other:?}", dir.display()),
        },
    }
}

fn to_bytes(slice: &lsm_tree::Slice) -> Bytes {
    if slice.len() < SHARE_FROM {
        Bytes::copy_from_slice(slice)
    } else {
        Bytes::from_owner(slice.clone())
    }
}

impl Core {
    fn tree(&self, cf: Cf) -> &AnyTree {
        &self.trees[cf as usize]
    }

    fn alive(&self) -> Result<()> {
        if self.poisoned.load(Ordering::Acquire) {
            Err(Error::Poisoned)
        } else {
            Ok(())
        }
    }

    /// After this error the engine takes no more writes, unless it is a full disk, which changed nothing.
    fn fail(&self, error: Error) -> Error {
        if !matches!(error, Error::DiskFull { .. } | Error::Poisoned) && !self.poisoned.swap(true, Ordering::AcqRel) {
            metrics::POISONED.set(1);
            tracing::error!(dir = %self.dir.display(), error = %base::log::chain(&error), "engine stopped accepting writes");
            self.background.wake_writers();
        }
        error
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        self.background.wait_for_room(self)?;
        let mut front = self.front.lock();
        self.alive()?;
        let seqno = self.seqno.next();
        front.log.append(seqno, batch.ops()).map_err(|e| self.fail(e))?;
        for cf in Cf::ALL {
            front.bytes += front.memory.insert(cf, seqno, batch.ops());
        }
        self.readers.show_batch(seqno);
        if front.bytes >= self.config.memtable_size.0 {
            self.maybe_seal(&mut front)?;
        }
        drop(front);
        metrics::WRITE_BATCHES.inc();
        metrics::WRITE_BYTES.inc_by(batch.bytes() as u64);
        if self.is_inline {
            self.catch_up()?;
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.alive()?;
        let target = self.front.lock().log.last();
        self.log.sync(target, &self.front).map_err(|e| self.fail(e))
    }

    /// Lets readers see the memtables and tables as they are now, and so lets go of what these replaced.
    fn show(&self, front: &mut Front) {
        self.readers.show(self.seqno.get(), front.memory.clone()); // under the writer lock: no batch is half applied
    }
}

impl Engine for FjallEngine {
    fn write(&self, batch: Batch) -> Result<()> {
        crate::check_keys(&batch)?;
        if batch.is_empty() {
            self.core.alive()
        } else {
            self.core.write(&batch)
        }
    }

    fn sync(&self) -> Result<()> {
        self.core.sync()
    }

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        Place::new(&self.core).get(cf, key)
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(View::new(&self.core))
    }

    fn delete_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<()> {
        ranges::delete(&self.core, cf, start, end)
    }

    fn ingest(&self, cf: Cf, pairs: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> Result<()> {
        ranges::ingest(&self.core, cf, pairs)
    }

    fn set_filter(&self, cf: Cf, filter: Filter) {
        self.core.filters.set(cf, filter);
    }

    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64> {
        Ok(ranges::approximate_size(&self.core, cf, start, end))
    }

    fn disk_bytes(&self) -> u64 {
        let tables: u64 = self.core.trees.iter().map(|tree| tree.disk_space()).sum();
        tables + log::disk_bytes(&self.core.dir.join("log"))
    }

    fn name(&self) -> &'static str {
        "fjall"
    }
}
