//! [`RocksEngine`], the deprecated engine on RocksDB (Cargo feature `rocksdb`). It lacks encryption, repair and write limits, and
//! gets no new features.
//!
//! It uses RocksDB's column families. The WAL is synced only on demand, and RocksDB shares a sync among concurrent callers.
//!
//! A crash leaves a prefix of the batches across all column families. With more than one column family, RocksDB syncs the closed
//! WAL files before a flush. It recovers to a point in time, and rejects SSTs that are ahead of it. Unlike the default engine, it
//! cannot distinguish corruption in the middle of the WAL from a lost tail. Both end the recovery.
//!
//! A compaction filter also removes pairs from RocksDB's snapshots, so each of our snapshots delays later filters until it is
//! dropped.

use std::ffi::CStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRawIterator, DBRecoveryMode,
    ErrorKind, IngestExternalFileOptions, Options, Range, ReadOptions, ReadTier, SnapshotWithThreadMode, SstFileWriter,
    WriteBatch, WriteOptions,
};

use crate::filter::{Filters, Generation};
use crate::{Ascending, Batch, Cf, Compression, Cursor, Engine, EngineConfig, Error, Filter, Op, Pass, Result, Snapshot};

/// An ingestion writes files of about this size.
const INGEST_FILE_BYTES: usize = 64 << 20;
/// The name prefix of those files until RocksDB has ingested them.
const INGEST_PREFIX: &str = "ingest-";

/// The WAL's size limit, in memtables. Above it, rarely written column families are flushed too, because a start replays the
/// whole WAL.
const LOG_MEMTABLES: u64 = 4;

/// A range with fewer keys is deleted key by key, because each range tombstone slows reads until it is compacted.
const RANGE_KEYS_MIN: usize = 256;

/// RocksDB as an engine.
pub struct RocksEngine {
    core: Arc<Core>,
    /// The options for ingested SSTs.
    options: Options,
    /// The counter for their file names.
    ingestions: AtomicU64,
}

struct Core {
    db: DB,
    dir: PathBuf,
    filters: Arc<Filters>,
    poisoned: AtomicBool,
}

impl RocksEngine {
    /// Opens or creates the engine in `dir`.
    pub fn open(dir: &Path, config: &EngineConfig) -> Result<RocksEngine> {
        std::fs::create_dir_all(dir).map_err(|e| Error::from_io("create directory", dir, e))?;
        let options = options(config);
        let filters: Arc<Filters> = Arc::default();
        let families = Cf::ALL.map(|cf| {
            let mut options = options.clone();
            options.set_compaction_filter_factory(FilterFactory(filters.clone(), cf));
            ColumnFamilyDescriptor::new(cf.name(), options)
        });
        let db = DB::open_cf_descriptors(&options, dir, families).map_err(|e| error("open", dir, e))?;
        remove_ingestions(dir).map_err(|e| Error::from_io("remove files of an ingestion", dir, e))?;
        let core = Core {
            db,
            dir: dir.to_owned(),
            filters,
            poisoned: AtomicBool::new(false),
        };
        Ok(RocksEngine {
            core: Arc::new(core),
            options,
            ingestions: AtomicU64::new(0),
        })
    }
}

/// See [`crate::peek`]. The snapshot is a copy in memory.
pub fn peek(dir: &Path, cf: Cf) -> Result<Option<Arc<dyn Snapshot>>> {
    let (options, failed) = (Options::default(), |e: rocksdb::Error| error("read", dir, e));
    // A crash during the first start can leave a directory that lacks some column families.
    let names = DB::list_cf(&options, dir).map_err(failed)?;
    if !names.iter().any(|name| name == cf.name()) {
        return Ok(None);
    }
    let db = DB::open_cf_for_read_only(&options, dir, &names, false).map_err(failed)?;
    let family = db.cf_handle(cf.name()).expect("opened with every family");
    let mut batch = Batch::new();
    for pair in db.iterator_cf(family, rocksdb::IteratorMode::Start) {
        let (key, value) = pair.map_err(failed)?;
        batch.put(cf, Bytes::from(key), Bytes::from(value));
    }
    let copy = crate::MemEngine::new();
    copy.write(batch)?;
    Ok(Some(copy.snapshot()))
}

/// Deletes leftover ingestion files. One may be a hard link to a live SST, which reusing the name would overwrite.
fn remove_ingestions(dir: &Path) -> std::io::Result<()> {
    for file in std::fs::read_dir(dir)? {
        let file = file?;
        if file.file_name().to_string_lossy().starts_with(INGEST_PREFIX) {
            std::fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

fn options(config: &EngineConfig) -> Options {
    let config = config.sized_for(crate::Resources::get());
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(config.cache_size.as_usize()));
    table.set_bloom_filter(10.0, false);
    // Disable preallocation, which wastes space on a nearly full disk. Track the WAL files, so that recovery also stops at the
    // lost tail of an earlier file. The crate has no setters for these options, and this call resets all others, so it comes
    // first.
    let options = Options::default().get_options_from_string("allow_fallocate=false;track_and_verify_wals=true");
    let mut options = options.expect("RocksDB knows both since version 9.11");
    options.set_max_total_wal_size(LOG_MEMTABLES * config.memtable_size.0);
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(config.memtable_size.as_usize());
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_keep_log_file_num(2);
    options.set_compression_type(match config.compression {
        Compression::None => DBCompressionType::None,
        Compression::Lz4 => DBCompressionType::Lz4,
    });
    options
}

/// Adapts [`Filters`] to RocksDB's filter factory.
struct FilterFactory(Arc<Filters>, Cf);

impl CompactionFilterFactory for FilterFactory {
    type Filter = FilterAdapter;

    fn create(&mut self, _: CompactionFilterContext) -> FilterAdapter {
        FilterAdapter(self.0.begin(self.1))
    }

    fn name(&self) -> &CStr {
        c"ferrite"
    }
}

struct FilterAdapter(Pass);

impl CompactionFilter for FilterAdapter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> Decision {
        if (self.0)(key, value) {
            Decision::Remove
        } else {
            Decision::Keep
        }
    }

    fn name(&self) -> &CStr {
        c"ferrite"
    }
}

/// Converts a RocksDB error. Its kinds are coarse, so some cases must be matched by their text.
fn error(act: &'static str, dir: &Path, error: rocksdb::Error) -> Error {
    let kind = error.kind();
    let message = error.into_string();
    let dir = dir.display().to_string();
    match kind {
        ErrorKind::Corruption => Error::Corrupt {
            what: format!("{act} in {dir}: {message}"),
        },
        ErrorKind::IOError if message.contains("No space left") => Error::DiskFull { dir },
        ErrorKind::IOError if message.contains("While lock file") || message.contains("lock hold by") => Error::Locked { dir },
        ErrorKind::IOError => Error::Io {
            act,
            dir,
            source: std::io::Error::other(message),
        },
        _ => Error::Backend { act, message },
    }
}

impl Core {
    fn cf(&self, cf: Cf) -> &ColumnFamily {
        self.db.cf_handle(cf.name()).expect("opened with every family")
    }

    fn alive(&self) -> Result<()> {
        if self.poisoned.load(Ordering::Acquire) {
            Err(Error::Poisoned)
        } else {
            Ok(())
        }
    }

    fn fail(&self, act: &'static str, e: rocksdb::Error) -> Error {
        let error = error(act, &self.dir, e);
        if !matches!(error, Error::DiskFull { .. }) {
            self.poisoned.store(true, Ordering::Release);
            crate::metrics::POISONED.set(1);
        }
        error
    }

    fn get(&self, cf: Cf, key: &[u8], options: &ReadOptions) -> Result<Option<Bytes>> {
        let value = self
            .db
            .get_pinned_cf_opt(self.cf(cf), key, options)
            .map_err(|e| error("read", &self.dir, e))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Returns `end`, or the successor of the last key if `end` is unbounded. The result is empty for an empty column family.
    fn end_of(&self, cf: Cf, end: &[u8]) -> Result<Vec<u8>> {
        if !end.is_empty() {
            return Ok(end.to_vec());
        }
        let mut iterator = self.db.raw_iterator_cf(self.cf(cf));
        iterator.seek_to_last();
        iterator.status().map_err(|e| error("read", &self.dir, e))?;
        Ok(iterator.key().map_or_else(Vec::new, |last| [last, b"\0"].concat()))
    }

    /// Returns the size of the unflushed pairs in `[start, end)`. It scans them, because the crate does not expose RocksDB's
    /// estimate.
    fn bytes_in_memory(&self, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Memtable);
        options.set_iterate_upper_bound(end);
        let mut iterator = self.db.raw_iterator_cf_opt(self.cf(cf), options);
        iterator.seek(start);
        let mut bytes = 0;
        while let Some((key, value)) = iterator.item() {
            bytes += (key.len() + value.len()) as u64;
            iterator.next();
        }
        bytes
    }
}

impl std::fmt::Debug for RocksEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksEngine")
            .field("dir", &self.core.dir)
            .finish_non_exhaustive()
    }
}

impl Engine for RocksEngine {
    fn write(&self, batch: Batch) -> Result<()> {
        crate::check_keys(&batch)?;
        self.core.alive()?;
        let mut changes = WriteBatch::default();
        for op in batch.ops() {
            match op {
                Op::Put { cf, key, value } => changes.put_cf(self.core.cf(*cf), key, value),
                Op::Delete { cf, key } => changes.delete_cf(self.core.cf(*cf), key),
            }
        }
        self.core
            .db
            .write_opt(changes, &WriteOptions::default())
            .map_err(|e| self.core.fail("write", e))?;
        crate::metrics::WRITE_BATCHES.inc();
        crate::metrics::WRITE_BYTES.inc_by(batch.bytes() as u64);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.core.alive()?;
        let _timer = crate::metrics::SYNC_SECONDS.start_timer();
        self.core.db.flush_wal(true).map_err(|e| self.core.fail("sync", e))
    }

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        self.core.get(cf, key, &ReadOptions::default())
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(RocksSnapshot(Arc::new(Pinned::new(&self.core))))
    }

    fn delete_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<()> {
        self.core.alive()?;
        let (mut cursor, mut few) = (self.snapshot().cursor(cf, start, end)?, Batch::new());
        while few.len() < RANGE_KEYS_MIN {
            match cursor.next()? {
                Some((key, _)) => few.delete(cf, key),
                None if few.is_empty() => return Ok(()),
                None => return self.write(few),
            }
        }
        let end = self.core.end_of(cf, end)?;
        if *start >= *end {
            return Ok(());
        }
        self.core
            .db
            .delete_range_cf(self.core.cf(cf), start, &end)
            .map_err(|e| self.core.fail("delete range", e))
    }

    fn ingest(&self, cf: Cf, pairs: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> Result<()> {
        self.core.alive()?;
        let fail = |e| self.core.fail("ingest", e);
        let mut pairs = Ascending::new(pairs).peekable();
        while pairs.peek().is_some() {
            let name = format!("{INGEST_PREFIX}{}.tmp", self.ingestions.fetch_add(1, Ordering::Relaxed));
            let path = self.core.dir.join(name);
            let mut writer = SstFileWriter::create(&self.options);
            writer.open(&path).map_err(fail)?;
            let mut bytes = 0;
            while bytes < INGEST_FILE_BYTES
                && let Some((key, value)) = pairs.next()
            {
                crate::check_key(&key)?;
                bytes += key.len() + value.len();
                writer.put(&key, &value).map_err(fail)?;
            }
            writer.finish().map_err(fail)?;
            self.sync()?; // the file is durable at once, so what came before must be
            let mut options = IngestExternalFileOptions::default();
            options.set_move_files(true);
            self.core
                .db
                .ingest_external_file_cf_opts(self.core.cf(cf), &options, vec![path])
                .map_err(fail)?;
        }
        Ok(())
    }

    fn set_filter(&self, cf: Cf, filter: Filter) {
        self.core.filters.set(cf, filter);
    }

    fn filters_only_live_pairs(&self) -> bool {
        false
    }

    fn compact_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<()> {
        self.core.alive()?;
        let end = Some(end).filter(|end| !end.is_empty());
        self.core.db.compact_range_cf(self.core.cf(cf), Some(start), end);
        Ok(())
    }

    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64> {
        let end = self.core.end_of(cf, end)?;
        if *start >= *end {
            return Ok(0);
        }
        let on_disk = self
            .core
            .db
            .get_approximate_sizes_cf(self.core.cf(cf), &[Range::new(start, &end)]);
        Ok(on_disk.iter().sum::<u64>() + self.core.bytes_in_memory(cf, start, &end))
    }

    fn disk_bytes(&self) -> u64 {
        let files = std::fs::read_dir(&self.core.dir).into_iter().flatten().flatten();
        files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    }

    fn name(&self) -> &'static str {
        "rocksdb"
    }
}

/// A RocksDB snapshot and the database that it borrows. The field order drops the snapshot first.
struct Pinned {
    snapshot: SnapshotWithThreadMode<'static, DB>,
    core: Arc<Core>,
    _filters: Generation,
}

impl Pinned {
    fn new(core: &Arc<Core>) -> Pinned {
        let filters = core.filters.hold();
        let snapshot = core.db.snapshot();
        // SAFETY: the snapshot borrows `core.db`, which does not move while `Pinned` holds its `Arc`. `Pinned` drops the snapshot
        // before the `Arc`.
        #[allow(unsafe_code)]
        let snapshot =
            unsafe { std::mem::transmute::<SnapshotWithThreadMode<'_, DB>, SnapshotWithThreadMode<'static, DB>>(snapshot) };
        Pinned {
            snapshot,
            core: core.clone(),
            _filters: filters,
        }
    }

    fn read_options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options
    }
}

struct RocksSnapshot(Arc<Pinned>);

impl Snapshot for RocksSnapshot {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        self.0.core.get(cf, key, &self.0.read_options())
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<Box<dyn Cursor>> {
        let mut options = self.0.read_options();
        options.set_iterate_lower_bound(start);
        if !end.is_empty() {
            // RocksDB requires that the upper bound is not below the lower one.
            options.set_iterate_upper_bound(end.max(start));
        }
        let core = &self.0.core;
        let iterator = core.db.raw_iterator_cf_opt(core.cf(cf), options);
        // SAFETY: as for the snapshot: the iterator borrows the database that `pinned` keeps, and is dropped before it.
        #[allow(unsafe_code)]
        let iterator = unsafe { std::mem::transmute::<DBRawIterator<'_>, DBRawIterator<'static>>(iterator) };
        Ok(Box::new(RocksCursor {
            iterator,
            pinned: self.0.clone(),
            at: At::Fresh,
        }))
    }
}

#[derive(PartialEq)]
enum At {
    Fresh,
    Pair,
    Past,
}

/// The field order drops the iterator before the snapshot that it borrows.
struct RocksCursor {
    iterator: DBRawIterator<'static>,
    pinned: Arc<Pinned>,
    at: At,
}

impl RocksCursor {
    fn current(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        let pair = self
            .iterator
            .item()
            .map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        self.at = if pair.is_some() { At::Pair } else { At::Past };
        if pair.is_none() {
            self.iterator.status().map_err(|e| error("read", &self.pinned.core.dir, e))?;
        }
        Ok(pair)
    }
}

impl Cursor for RocksCursor {
    fn seek(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>> {
        self.iterator.seek(key);
        self.current()
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>> {
        self.iterator.seek_for_prev(key);
        self.current()
    }

    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        match self.at {
            At::Fresh => self.iterator.seek_to_first(),
            At::Pair => self.iterator.next(),
            At::Past => return Ok(None),
        }
        self.current()
    }

    fn prev(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        match self.at {
            At::Fresh => self.iterator.seek_to_last(),
            At::Pair => self.iterator.prev(),
            At::Past => return Ok(None),
        }
        self.current()
    }
}
