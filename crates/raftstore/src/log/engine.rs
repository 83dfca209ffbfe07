//! The Raft log on disk, built on the `raft-engine` crate. All regions append to one sequence of recycled files.

mod append;
mod recovery;
mod seal;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{fmt, io};

use base::level::gates;
use base::{ByteSize, ClusterLevel, RegionId, section};
use crypto::Keyring;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use prost::Message;
use proto::ferrite_raft::{Lineage, RaftState};
use raft::eraftpb::Entry;
use raft_engine::env::Handle;
use raft_engine::internals::{FileId, FileNameExt, LogQueue};
use raft_engine::{Command, Engine, LogBatch, MessageExt, ReadableSize, RecoveryMode};

pub(super) use self::append::Encoded;
use super::files::{Fd, Files, OnFailedSync};
use super::ledger::Ledger;
use super::synced_marker::SyncedMarker;
use super::{Error, Found, LogPosition, RaftLog, RaftWrite, Result, Usage, WriteBatch};
use crate::log_file::STATE;
use crate::log_file::sectors::Layout;
use crate::space::Space;

section! { "raft-log",
    /// The Raft log, which keeps entries until the storage engine has synced their effects.
    pub struct LogConfig {
        /// Size at which a log file is rotated. From "1MiB" to "1GiB". Fixed at start.
        pub file_size: ByteSize = ByteSize::mib(32),
        /// Total size of log files above which old ones are deleted or recycled. At least four times `file-size`.
        /// The log may grow to 16 times this size while it keeps entries for a store that is down.
        /// Both settings are lowered if the disk or `server.capacity` is less than 64 times this size. Fixed at start.
        pub purge_threshold: ByteSize = ByteSize::mib(256),
    }
}

impl LogConfig {
    /// Obsolete and recycled files take up to 2.5 times the purge threshold, which must not crowd out a small disk's data.
    pub fn for_disk(&self, capacity: u64) -> LogConfig {
        let threshold_max = (capacity / 64).max(4 << 20);
        LogConfig {
            file_size: self.file_size.min(ByteSize(threshold_max / 4)),
            purge_threshold: self.purge_threshold.min(ByteSize(threshold_max)),
        }
    }

    /// Returns all configuration errors.
    pub fn validate(&self) -> Vec<String> {
        let mut errors = Vec::new();
        if !(1 << 20..=1 << 30).contains(&self.file_size.0) {
            errors.push(format!("raft-log.file-size = {}: expected 1MiB to 1GiB", self.file_size));
        }
        if self.purge_threshold.0 < 4 * self.file_size.0 {
            let (threshold, size) = (self.purge_threshold, self.file_size);
            errors.push(format!(
                "raft-log.purge-threshold = {threshold}: expected at least four times raft-log.file-size ({size})"
            ));
        }
        errors
    }
}

/// Describes the entry type to `raft-engine`.
struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;
    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

const LINEAGE: &[u8] = b"lineage";
/// The group for the store's own records. Region IDs start at 1.
const STORE_GROUP: u64 = 0;
const LEDGER: &[u8] = b"ledger";
/// The crate allocates up to this much ahead in each of its two open files.
const ALLOCATION_BYTES: u64 = 2 << 20;
/// An upper bound for a region's state, and for what an entry takes in addition to its data.
const RECORD_BYTES: u64 = 128;
/// Shrinking the log must free at least this much.
const SHRINK_BYTES_MIN: u64 = 1 << 20;

pub struct EngineLog {
    engine: Engine<Files>,
    dir: PathBuf,
    poisoned: AtomicBool,
    /// See [`Usage::appended`].
    appended: AtomicU64,
    /// Held during a purge, and by a read that must not overlap one.
    purging: Mutex<()>,
    /// Shared by all writes, so that [`EngineLog::reseal`] can exclude them. Taken after `purging`.
    writing: RwLock<()>,
    /// The empty batches of recent writes. A new one would copy its contents each time that its buffer grows.
    spares: Mutex<Vec<LogBatch>>,
    keyring: Keyring,
    files: Arc<Files>,
    /// The size on disk without any entries.
    empty_bytes: u64,
    purge_threshold: ByteSize,
}

impl fmt::Debug for EngineLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineLog").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl EngineLog {
    /// Opens or creates the log, and makes its contents durable.
    ///
    /// A torn tail is truncated, and a damaged one is an error. If a later sync fails, `on_failed_sync` runs
    /// on the thread that requested it.
    pub fn open(dir: &Path, config: &LogConfig, on_failed_sync: OnFailedSync) -> Result<EngineLog> {
        EngineLog::open_waiting(dir, config, on_failed_sync, Space::default())
    }

    /// As [`EngineLog::open`], but on a full disk the opening and all writes wait for `space` instead of failing.
    pub fn open_waiting(dir: &Path, config: &LogConfig, on_failed_sync: OnFailedSync, space: Space) -> Result<EngineLog> {
        EngineLog::open_with(dir, config, on_failed_sync, space, Handle::sync)
    }

    /// As [`EngineLog::open`], with another way to sync a file.
    pub(super) fn open_with(
        dir: &Path,
        config: &LogConfig,
        on_failed_sync: OnFailedSync,
        space: Space,
        sync: fn(&Fd) -> io::Result<()>,
    ) -> Result<EngineLog> {
        std::fs::create_dir_all(dir).map_err(|e| describe(raft_engine::Error::Io(e), "make", dir))?;
        let disk = rustix::fs::statvfs(dir).map_err(|e| describe(raft_engine::Error::Io(e.into()), "open", dir))?;
        let config = config.for_disk(disk.f_blocks.saturating_mul(disk.f_frsize));
        let options = raft_engine::Config {
            dir: dir.display().to_string(),
            recovery_mode: RecoveryMode::TolerateTailCorruption,
            recovery_threads: 2,
            // The crate would compress on the one thread that appends, and after the encryption.
            batch_compression_threshold: ReadableSize(0),
            target_file_size: ReadableSize(config.file_size.0),
            purge_threshold: ReadableSize(config.purge_threshold.0),
            enable_log_recycle: true,
            ..raft_engine::Config::default()
        };
        let open_error = |error| describe(raft_engine::Error::Io(error), "open", dir);
        let synced_marker = SyncedMarker::open(dir).map_err(open_error)?;
        recovery::remove_torn_batches(dir, &synced_marker).map_err(open_error)?;
        let error_dir = dir.to_owned();
        let failed = move |error: io::Error| {
            on_failed_sync(&Error::Sync {
                dir: error_dir.clone(),
                message: error.to_string(),
            });
            error
        };
        let files = Arc::new(Files {
            sync,
            failed: Arc::new(failed),
            synced_marker: Arc::new(synced_marker),
            space,
            appends: Arc::default(),
            has_started: AtomicBool::new(false),
            discards_recycled: AtomicBool::new(false),
            has_sectors: AtomicBool::new(false),
        });
        let opened = Engine::open_with_file_system(options, files.clone()).map_err(|e| describe(e, "open", dir))?;
        // The crate does not sync the names of its first files.
        for path in [dir, &dir.join("..")] {
            (std::fs::File::open(path).and_then(|dir| dir.sync_all())).map_err(open_error)?;
        }
        let has_sectors = files.appends.layout() == Some(Layout::Sectors);
        files.has_sectors.store(has_sectors, Ordering::Release);
        files.has_started.store(true, Ordering::Release);
        Ok(EngineLog {
            engine: opened,
            dir: dir.to_owned(),
            poisoned: AtomicBool::new(false),
            appended: AtomicU64::new(0),
            purging: Mutex::default(),
            writing: RwLock::default(),
            spares: Mutex::default(),
            keyring: Keyring::default(),
            files,
            empty_bytes: 2 * ALLOCATION_BYTES.min(config.file_size.0),
            purge_threshold: config.purge_threshold,
        })
    }

    /// Seals and opens entries with `keyring`. Call it before the first use.
    pub fn with_keyring(self, keyring: Keyring) -> EngineLog {
        EngineLog { keyring, ..self }
    }

    /// Writes the formats of `level` from now on. The store must have recorded that level durably.
    pub fn adopt_level(&self, level: ClusterLevel) -> Result<()> {
        if !level.has(gates::RAFT_LOG_SECTORS) || self.files.appends.layout() == Some(Layout::Sectors) {
            return Ok(());
        }
        let _purging = self.purging.lock();
        self.files.has_sectors.store(true, Ordering::Release);
        self.start_file().map(drop)
    }

    /// Continues in a new file. Writes wait until the result is dropped.
    fn start_file(&self) -> Result<RwLockWriteGuard<'_, ()>> {
        // A failed write must not be followed by the crate's own, which would panic.
        self.sync()?;
        let writing = self.writing.write();
        // This only starts a new file, and preserves the deletions of regions.
        self.engine.purge_manager().must_rewrite_append_queue(None, Some(1));
        Ok(writing)
    }

    /// Returns the store's ledger, which is empty if none was written. Uses no I/O.
    pub fn read_ledger(&self) -> Result<Ledger> {
        let stored = self.engine.get(STORE_GROUP, LEDGER).unwrap_or_default();
        Message::decode(&stored[..]).map(Ledger).map_err(|error| Error::Corrupt {
            dir: self.dir.clone(),
            message: format!("the ledger: {error}"),
        })
    }

    /// Replaces the ledger. It and all earlier writes are durable when this returns.
    ///
    /// This also syncs the file `SYNCED`. A store calls it every few seconds, which limits how old that file is after a power cut.
    pub fn write_ledger(&self, ledger: &Ledger) -> Result<()> {
        let writing = self.writing.read();
        let mut batch = LogBatch::default();
        batch
            .put(STORE_GROUP, LEDGER.to_vec(), ledger.0.encode_to_vec())
            .map_err(self.failed("write"))?;
        self.write_batch(&mut batch, true)?;
        drop(writing);
        self.files.synced_marker.sync();
        Ok(())
    }

    fn failed(&self, act: &'static str) -> impl Fn(raft_engine::Error) -> Error {
        move |error| {
            if act != "read" {
                self.poisoned.store(true, Ordering::Release);
            }
            describe(error, act, &self.dir)
        }
    }

    fn check_not_poisoned(&self) -> Result<()> {
        if self.poisoned.load(Ordering::Acquire) {
            return Err(Error::Poisoned);
        }
        Ok(())
    }

    /// With `sync`, the batch becomes visible only when it is durable, and other writes wait until then.
    fn write_batch(&self, batch: &mut LogBatch, sync: bool) -> Result<()> {
        self.check_not_poisoned()?;
        self.engine.write(batch, sync).map(drop).map_err(self.failed("write"))
    }

    /// Runs a read that may overlap a purge.
    ///
    /// `raft-engine` 0.4.2 reads entries after it has released the lock on their positions. A purge in between moves them and
    /// deletes their file, which the read reports as corruption. A failed read is therefore repeated with purges excluded.
    /// Excluding them from every read would stall the log's thread for as long as a purge rewrites entries.
    fn read<T>(&self, read: impl Fn() -> raft_engine::Result<T>) -> raft_engine::Result<T> {
        match read() {
            Err(raft_engine::Error::Corruption(_) | raft_engine::Error::Io(_) | raft_engine::Error::Codec(_)) => {
                let _no_purge = self.purging.lock();
                read()
            }
            result => result,
        }
    }

    /// [`RaftLog::entries`], with `M` as the crate's description of an entry.
    pub(super) fn fetch<M: MessageExt<Entry = Entry>>(
        &self,
        region: RegionId,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>> {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let fetched = self.read(|| {
            let mut entries = Vec::new();
            self.engine
                .fetch_entries_to::<M>(region.0, low, high, Some(bytes_max), &mut entries)?;
            Ok(entries)
        });
        match fetched {
            Err(raft_engine::Error::EntryCompacted | raft_engine::Error::EntryNotFound) => Ok(Vec::new()),
            fetched => fetched.map_err(self.failed("read")),
        }
    }

    fn term_at(&self, region: RegionId, index: u64) -> Result<u64> {
        let entry = self
            .read(|| self.engine.get_entry::<Entries>(region.0, index))
            .map_err(self.failed("read"))?;
        let missing = || Error::Corrupt {
            dir: self.dir.clone(),
            message: format!("region {region} is missing entry {index}"),
        };
        Ok(entry.ok_or_else(missing)?.term)
    }

    /// Deletes a region's entries up to and including `to`.
    fn compact(&self, region: RegionId, to: u64) -> Result<()> {
        let _writing = self.writing.read();
        let mut batch = LogBatch::default();
        batch.add_command(region.0, Command::Compact { index: to + 1 });
        self.write_batch(&mut batch, false)
    }

    /// Returns true if a copy of all entries and states takes at most `bytes`. It reads no more than that.
    fn has_at_most(&self, mut bytes: u64) -> Result<bool> {
        for region in self.regions() {
            let bounds = self.engine.first_index(region.0).zip(self.engine.last_index(region.0));
            let (low, high) = bounds.map_or((0, 0), |(first, last)| (first, last + 1));
            let entries = if low < high {
                self.fetch::<Entries>(region, low, high, bytes)?
            } else {
                Vec::new()
            };
            let entry_bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64 + RECORD_BYTES).sum();
            let lineage_bytes = self.engine.get(region.0, LINEAGE).map_or(0, |stored| stored.len() as u64);
            match bytes.checked_sub(entry_bytes + lineage_bytes + RECORD_BYTES) {
                Some(left) if entries.len() as u64 == high.saturating_sub(low) => bytes = left,
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    fn measure(&self, oldest: Vec<u64>) -> Usage {
        // The crate's own figure assumes that each file has the configured size, which one large write exceeds.
        let files = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let (first, _) = self.engine.file_span(LogQueue::Append);
        let is_used = |id: FileId| id.queue == LogQueue::Rewrite || id.seq >= first;
        let used = files.filter(|file| {
            file.file_name()
                .to_str()
                .and_then(FileId::parse_file_name)
                .is_some_and(is_used)
        });
        Usage {
            bytes: used.filter_map(|file| file.metadata().ok()).map(|meta| meta.len()).sum(),
            appended: self.appended.load(Ordering::Relaxed),
            oldest: oldest.into_iter().map(RegionId).collect(),
        }
    }

    /// Finds the first entry of each term in `(low, high]`. Terms never decrease, so bisection avoids reading the whole log.
    fn term_runs(&self, region: RegionId, low: LogPosition, high: LogPosition, runs: &mut Vec<LogPosition>) -> Result<()> {
        if low.term == high.term {
            return Ok(());
        }
        if low.index + 1 == high.index {
            runs.push(high);
            return Ok(());
        }
        let index = low.index + (high.index - low.index) / 2;
        let middle = LogPosition {
            index,
            term: self.term_at(region, index)?,
        };
        self.term_runs(region, low, middle, runs)?;
        self.term_runs(region, middle, high, runs)
    }
}

fn describe(error: raft_engine::Error, act: &'static str, dir: &Path) -> Error {
    let dir = dir.to_owned();
    match error {
        raft_engine::Error::Io(e) if e.kind() == std::io::ErrorKind::StorageFull => Error::DiskFull { dir },
        // The crate returns this if the disk was full for both the current file and a new one.
        raft_engine::Error::TryAgain(_) => Error::DiskFull { dir },
        raft_engine::Error::Io(e) if e.kind() == io::ErrorKind::InvalidData => Error::Corrupt {
            dir,
            message: e.to_string(),
        },
        raft_engine::Error::Corruption(message) => Error::Corrupt { dir, message },
        raft_engine::Error::Codec(e) => Error::Corrupt {
            dir,
            message: e.to_string(),
        },
        error => Error::Backend {
            act,
            dir,
            message: error.to_string(),
        },
    }
}

impl RaftLog for EngineLog {
    fn write(&self, writes: &[RaftWrite], sync: bool) -> Result<()> {
        self.append_parts(std::iter::once((writes, None)), sync)
    }

    fn prepare(&self, batch: &mut WriteBatch) {
        batch.encoded = self.encode(&batch.writes);
    }

    fn append(&self, batches: &mut [WriteBatch]) -> Result<()> {
        self.append_parts(
            batches.iter_mut().map(|batch| (&batch.writes[..], batch.encoded.take())),
            false,
        )
    }

    fn sync(&self) -> Result<()> {
        self.check_not_poisoned()?;
        // The crate's own sync would exclude all writes.
        (self.files.appends.sync().map_err(raft_engine::Error::Io)).map_err(self.failed("sync"))
    }

    fn regions(&self) -> Vec<RegionId> {
        let mut regions: Vec<_> = self
            .engine
            .raft_groups()
            .into_iter()
            .filter(|&id| id != STORE_GROUP)
            .map(RegionId)
            .collect();
        regions.sort();
        regions
    }

    fn find(&self, region: RegionId) -> Result<Option<Found>> {
        let Some(state) = self.engine.get(region.0, STATE) else {
            return Ok(None);
        };
        let corrupt = |message: String| Error::Corrupt {
            dir: self.dir.clone(),
            message,
        };
        let state = RaftState::decode(&state[..]).map_err(|e| corrupt(format!("state of region {region}: {e}")))?;
        if self
            .engine
            .first_index(region.0)
            .is_some_and(|first| first <= state.truncated_index)
        {
            // The crate forgets a compaction when it deletes the file that recorded it, and then recovers rewritten copies of the
            // entries.
            self.compact(region, state.truncated_index)?;
        }
        let (Some(first), Some(last)) = (self.engine.first_index(region.0), self.engine.last_index(region.0)) else {
            return Ok(Some(Found {
                state,
                last_index: state.truncated_index,
                term_runs: Vec::new(),
            }));
        };
        if first != state.truncated_index + 1 {
            let expected = state.truncated_index + 1;
            return Err(corrupt(format!(
                "log of region {region} begins at {first}, expected {expected}"
            )));
        }
        let position = |index| {
            Ok(LogPosition {
                index,
                term: self.term_at(region, index)?,
            })
        };
        let (low, high) = (position(first)?, position(last)?);
        let mut term_runs = vec![low];
        self.term_runs(region, low, high, &mut term_runs)?;
        Ok(Some(Found {
            state,
            last_index: last,
            term_runs,
        }))
    }

    fn lineage(&self, region: RegionId) -> Lineage {
        let stored = self.engine.get(region.0, LINEAGE).unwrap_or_default();
        Lineage::decode(&stored[..]).expect("the record has passed its checksum")
    }

    fn peek(&self, region: RegionId) -> Option<(RaftState, u64)> {
        let state = RaftState::decode(&self.engine.get(region.0, STATE)?[..]).ok()?;
        Some((state, self.engine.last_index(region.0).unwrap_or(state.truncated_index)))
    }

    fn entries(&self, region: RegionId, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>> {
        let read = || self.unseal(region, self.fetch::<Entries>(region, low, high, bytes_max)?);
        match read() {
            // The entries were resealed, and their old key retired, after they were fetched.
            Err(Error::Key { .. }) => read(),
            outcome => outcome,
        }
    }

    fn remove(&self, region: RegionId) -> Result<()> {
        let _writing = self.writing.read();
        let mut batch = LogBatch::default();
        batch.add_command(region.0, Command::Clean);
        self.write_batch(&mut batch, false)
    }

    fn purge(&self) -> Result<Option<Usage>> {
        // Resealing takes long, and purges too.
        let Some(_purging) = self.purging.try_lock() else {
            return Ok(None);
        };
        let oldest = self.engine.purge_expired_files().map_err(self.failed("purge"))?;
        Ok(Some(self.measure(oldest)))
    }

    fn usage(&self) -> Result<Option<Usage>> {
        Ok(self.purging.try_lock().map(|_purging| self.measure(Vec::new())))
    }

    fn purge_threshold(&self) -> u64 {
        self.purge_threshold.0
    }

    fn erase_compacted(&self) -> Result<()> {
        self.reseal()
    }

    fn shrink(&self, room_bytes: u64) -> Result<()> {
        let excess_bytes = self.disk_bytes().saturating_sub(self.empty_bytes + SHRINK_BYTES_MIN);
        if excess_bytes > 0 && self.has_at_most(room_bytes.min(excess_bytes / 2))? {
            self.reseal()?;
        }
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        let sizes = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        sizes.filter_map(|file| file.metadata().ok()).map(|meta| meta.len()).sum()
    }
}
