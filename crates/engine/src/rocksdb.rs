//! [`RocksEngine`]: RocksDB behind the same door, for those who want it (cargo feature `rocksdb`).
//!
//! Column families are RocksDB's own. Its log is written without syncing and synced on demand, where it shares one sync among
//! callers itself. A crash leaves a prefix over all families: before a family's memtable becomes a table, RocksDB syncs the
//! closed logs whenever there is more than one family, and it recovers to a point in time, refusing tables that are ahead of it.
//! Unlike the default engine it cannot tell a damaged middle of the log from a lost tail; both end the recovery there.
//!
//! What a compaction filter drops is gone from RocksDB's snapshots too, so each of ours holds later filters back while it lives.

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
/// What their names begin with, until RocksDB has given them its own.
const INGEST_PREFIX: &str = "ingest-";

/// Memtables' worth of log, beyond which families that hardly fill are flushed too: a start replays it all.
const LOG_MEMTABLES: u64 = 4;

/// A range of fewer keys is deleted key by key: each tombstone of a range slows the reads of its family until it is compacted away.
const RANGE_KEYS_MIN: usize = 256;

/// RocksDB as an engine.
pub struct RocksEngine {
    core: Arc<Core>,
    /// Of the tables that ingestions write.
    options: Options,
    /// Names their files.
    ingestions: AtomicU64,
}

struct Core {
    db: DB,
    dir: PathBuf,
    filters: Arc<Filters>,
    poisoned: AtomicBool,
}

impl RocksEngine {
    /// Opens the engine in `dir`, creating both when there are none.
    pub fn open(dir: &Path, config: &EngineConfig) -> Result<RocksEngine> {
        std::fs::create_dir_all(dir).map_err(|e| Error::from_io("create directory", dir, e))?;
        let options = options(config);
        let filters: Arc<Filters> = Arc::default();
        let families = Cf::ALL.map(|cf| {
            let mut options = options.clone();
            options.set_compaction_filter_factory(OfFamily(filters.clone(), cf));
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

/// What a crash left may be a second name of a table that is in use: to write a new file under it would destroy that.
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
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(config.cache_size.as_usize()));
    table.set_bloom_filter(10.0, false);
    // No room is taken ahead, which a disk that is nearly full needs for others. A log tells how the one before it ended, so that a recovery stops
    // at a lost end of that one too. The crate has no calls for these, and this one forgets what was set before it.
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

/// [`Filters`] as RocksDB wants them.
struct OfFamily(Arc<Filters>, Cf);

impl CompactionFilterFactory for OfFamily {
    type Filter = OfCompaction;

    fn create(&mut self, _: CompactionFilterContext) -> OfCompaction {
        OfCompaction(self.0.begin(self.1))
    }

    fn name(&self) -> &CStr {
        c"ferrite"
    }
}

struct OfCompaction(Pass);

impl CompactionFilter for OfCompaction {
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

/// RocksDB tells the kind of an error coarsely, and the rest in words.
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

    /// `end`, or for a range without one the key behind the family's last; empty if it has none.
    fn end_of(&self, cf: Cf, end: &[u8]) -> Result<Vec<u8>> {
        if !end.is_empty() {
            return Ok(end.to_vec());
        }
        let mut iterator = self.db.raw_iterator_cf(self.cf(cf));
        iterator.seek_to_last();
        iterator.status().map_err(|e| error("read", &self.dir, e))?;
        Ok(iterator.key().map_or_else(Vec::new, |last| [last, b"\0"].concat()))
    }

    /// Of the pairs in `[start, end)` that are in no table yet. They are walked over, as the crate does not pass on RocksDB's estimate.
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

/// A snapshot of RocksDB with the database that it points into. Fields are dropped in order: the snapshot first.
struct Pinned {
    snapshot: SnapshotWithThreadMode<'static, DB>,
    core: Arc<Core>,
    _filters: Generation,
}

impl Pinned {
    fn new(core: &Arc<Core>) -> Pinned {
        let filters = core.filters.hold();
        let snapshot = core.db.snapshot();
        // SAFETY: the snapshot borrows `core.db`, which stays where it is inside its `Arc` for as long as `Pinned` holds that, and
        // `Pinned` drops the snapshot before it lets go of it.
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
            // RocksDB wants an upper bound at or behind the lower.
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

/// Fields are dropped in order: the iterator before what it points into.
struct RocksCursor {
    iterator: DBRawIterator<'static>,
    pinned: Arc<Pinned>,
    at: At,
}

impl RocksCursor {
    fn stand(&mut self) -> Result<Option<(Bytes, Bytes)>> {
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
        self.stand()
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>> {
        self.iterator.seek_for_prev(key);
        self.stand()
    }

    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        match self.at {
            At::Fresh => self.iterator.seek_to_first(),
            At::Pair => self.iterator.next(),
            At::Past => return Ok(None),
        }
        self.stand()
    }

    fn prev(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        match self.at {
            At::Fresh => self.iterator.seek_to_last(),
            At::Pair => self.iterator.prev(),
            At::Past => return Ok(None),
        }
        self.stand()
    }
}
