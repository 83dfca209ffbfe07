//! The storage engine, and the [`Kv`](kv::Kv) trait through which the higher layers use replication.
//!
//! [`Engine`] provides column families, atomic batches across them, snapshots, bidirectional cursors, range deletion, sorted bulk
//! ingestion, compaction filters, size estimates and explicit syncs. `raftstore` writes applied entries and Raft snapshots to it.
//!
//! Three implementations pass one conformance suite: memory (the test oracle), `lsm` (the default) and the deprecated RocksDB
//! (feature `rocksdb`). The two on disk also pass a crash suite.
//!
//! Invariants:
//!
//! - Batches become visible atomically, in the order of the `write` calls.
//! - After a crash or power cut, the engine holds a prefix of the batches across all column families. The prefix includes
//!   everything written before the last completed [`Engine::sync`].
//! - The engine has no notion of regions, transactions or timestamps.
//! - A `write` does not sync. Opening, `sync`, large range deletions, large ingestions and manual compactions do.

mod config;
pub mod dead_ranges;
pub mod disk;
mod filter;
pub mod injected_bugs;
pub mod keys;
pub mod kv;
pub mod limiter;
mod lsm;
mod memory;
mod metrics;
pub mod nowait;
mod pressure;
mod resources;
#[cfg(feature = "rocksdb")]
mod rocksdb;
pub mod staging;
mod stripe;
mod writeback;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use base::ClusterLevel;
use bytes::Bytes;
use crypto::{KeyId, Usage};

#[cfg(feature = "rocksdb")]
pub use self::rocksdb::RocksEngine;
pub use config::{BottomCompression, Compression, EngineConfig, Kind};
use dead_ranges::Stretch;
use disk::Disk;
pub use filter::{Filter, Pass};
pub use lsm::{LsmEngine, is_encrypted};
pub use memory::{Fault, MemEngine};
pub use pressure::{Backlog, Pressure};
pub use resources::Resources;

/// Opens the engine that wrote `dir`. For a new directory, creates the kind that `config` names.
pub fn open(dir: &Path, config: &EngineConfig) -> Result<Arc<dyn Engine>> {
    open_on(&Disk::new(dir), dir, config)
}

/// As [`open`], on a disk that is shared with other writers. RocksDB does not use `disk`, and cannot encrypt.
pub fn open_on(disk: &Disk, dir: &Path, config: &EngineConfig) -> Result<Arc<dyn Engine>> {
    let kind = stored_kind(dir).unwrap_or(config.kind);
    match kind {
        Kind::Lsm | Kind::Fjall => Ok(Arc::new(LsmEngine::open_on(disk, dir, config)?)),
        Kind::RocksDb if disk.keyring().has_secrets() => Err(Error::Backend {
            act: "open",
            message: format!("{} is a RocksDB directory, which cannot be encrypted", dir.display()),
        }),
        #[cfg(feature = "rocksdb")]
        Kind::RocksDb => Ok(Arc::new(RocksEngine::open(dir, config)?)),
        #[cfg(not(feature = "rocksdb"))]
        Kind::RocksDb => Err(not_built(dir)),
    }
}

/// Returns a snapshot of the column family `cf` of the closed engine in `dir`, or `None` if no engine was created there.
///
/// Unlike [`open`], it neither upgrades nor recovers the directory. It reads the whole WAL. Drop the snapshot before opening the
/// engine.
pub fn peek(disk: &Disk, dir: &Path, cf: Cf) -> Result<Option<Arc<dyn Snapshot>>> {
    match stored_kind(dir) {
        #[cfg(feature = "rocksdb")]
        Some(Kind::RocksDb) => self::rocksdb::peek(dir, cf),
        #[cfg(not(feature = "rocksdb"))]
        Some(Kind::RocksDb) => Err(not_built(dir)),
        _ => lsm::peek(disk, dir, cf),
    }
}

/// Returns the kind of the engine that wrote `dir`, if the directory shows it.
pub fn stored_kind(dir: &Path) -> Option<Kind> {
    // Only RocksDB creates a file named `CURRENT`.
    match (dir.join("CURRENT").exists(), dir.join(lsm::FORMAT_FILE).exists()) {
        (true, false) => Some(Kind::RocksDb),
        (false, true) => Some(Kind::Lsm),
        _ => None,
    }
}

#[cfg(not(feature = "rocksdb"))]
fn not_built(dir: &Path) -> Error {
    Error::Backend {
        act: "open",
        message: format!("{} is a RocksDB directory; {}", dir.display(), Kind::NO_ROCKSDB),
    }
}

/// A column family. The set is closed, so that a batch over all of them can be atomic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Cf {
    /// Transactional values that are too long for a lock or commit record.
    Default = 0,
    /// Locks of running transactions.
    Lock = 1,
    /// Commit records, with short values inlined.
    Write = 2,
    /// The store's identity, region states and apply states. Never replicated.
    Local = 3,
    /// Raw pairs.
    RawDefault = 4,
    /// Raw pairs of requests that name the column family `lock`.
    RawLock = 5,
    /// Raw pairs of requests that name the column family `write`.
    RawWrite = 6,
}

impl Cf {
    /// In the order of their numbers.
    pub const ALL: [Cf; 7] = [
        Cf::Default,
        Cf::Lock,
        Cf::Write,
        Cf::Local,
        Cf::RawDefault,
        Cf::RawLock,
        Cf::RawWrite,
    ];
    /// The families that hold users' data, replicated by raft.
    pub const DATA: [Cf; 6] = [Cf::Default, Cf::Lock, Cf::Write, Cf::RawDefault, Cf::RawLock, Cf::RawWrite];
    /// The column families of transactions. Raw requests never touch them.
    pub const TXN: [Cf; 3] = [Cf::Default, Cf::Lock, Cf::Write];
    /// The column families of raw requests. Transactions never touch them.
    pub const RAW: [Cf; 3] = [Cf::RawDefault, Cf::RawLock, Cf::RawWrite];

    /// Returns true if the default engine may keep this family's large values in blob files. GC and scans read all values of the
    /// others.
    pub(crate) fn has_blobs(self) -> bool {
        self == Cf::Default || self.is_raw()
    }

    pub fn is_raw(self) -> bool {
        Cf::RAW.contains(&self)
    }

    /// The raw column family that has this one's name on the wire.
    pub fn raw(self) -> Cf {
        match self {
            Cf::Default => Cf::RawDefault,
            Cf::Lock => Cf::RawLock,
            Cf::Write => Cf::RawWrite,
            other => other,
        }
    }

    /// The column family that held this one's pairs in store format 1. Messages between stores still use its number.
    pub fn shared(self) -> Cf {
        match self {
            Cf::RawDefault => Cf::Default,
            Cf::RawLock => Cf::Lock,
            Cf::RawWrite => Cf::Write,
            other => other,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Cf::Default => "default",
            Cf::Lock => "lock",
            Cf::Write => "write",
            Cf::Local => "local",
            Cf::RawDefault => "raw-default",
            Cf::RawLock => "raw-lock",
            Cf::RawWrite => "raw-write",
        }
    }
}

/// An engine error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process holds the directory.
    #[error("data directory {dir} is in use by another process")]
    Locked { dir: String },
    /// A checksum or structure on disk is not what was written.
    #[error("data is corrupt: {what}")]
    Corrupt { what: String },
    /// A file needs a key that the store does not have. Unlike after corruption, the right keys make it readable.
    #[error("cannot open {path}")]
    Key { path: String, source: crypto::Error },
    /// The disk has no free space.
    #[error("no space left on the disk of {dir}")]
    DiskFull { dir: String },
    /// The process cannot open another file.
    #[error("too many open files to access {dir}; raise the limit with `ulimit -n`")]
    OutOfDescriptors { dir: String },
    /// The data was written by a format this version does not read.
    #[error("data directory {dir} has format {found}, this version reads {wanted}")]
    Format { dir: String, found: String, wanted: String },
    /// An earlier write or sync failed. The engine rejects further ones until the process restarts and recovers.
    #[error("the engine stopped after a failed write or sync")]
    Poisoned,
    /// A read inside [`nowait::attempt`] needs the disk.
    #[error("the read would block")]
    WouldBlock,
    #[error("{act} in {dir}")]
    Io {
        act: &'static str,
        dir: String,
        source: std::io::Error,
    },
    #[error("{act}: {message}")]
    Backend { act: &'static str, message: String },
}

pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Returns true if the engine is intact, and the call can be repeated once there is free space or a free descriptor.
    pub fn is_transient(&self) -> bool {
        matches!(self, Error::DiskFull { .. } | Error::OutOfDescriptors { .. })
    }

    /// Converts the error from opening `part` of a file, whose checksum was valid.
    fn from_crypto(path: &Path, part: &str, source: crypto::Error) -> Error {
        let path = path.display().to_string();
        match source {
            crypto::Error::Forged => Error::Corrupt {
                what: format!("{path}: {part}: {source}"),
            },
            source => Error::Key { path, source },
        }
    }

    /// Distinguishes the transient errors from other failures of the system.
    fn from_io(act: &'static str, dir: &Path, source: io::Error) -> Error {
        let dir = dir.display().to_string();
        if disk::is_full(&source) {
            Error::DiskFull { dir }
        } else if disk::is_out_of_descriptors(&source) {
            Error::OutOfDescriptors { dir }
        } else {
            Error::Io { act, dir, source }
        }
    }
}

/// A key range in which reads can fail with [`Error::Corrupt`]. Deleting the range ends the corruption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    pub cf: Cf,
    pub start: Bytes,
    /// Exclusive, and never empty.
    pub end: Bytes,
    pub file: PathBuf,
}

/// The result of one step of [`Engine::scrub`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrubbed {
    pub bytes: u64,
    /// The step has reached the end of the last file. The next one starts with the first file again.
    pub is_pass_complete: bool,
}

/// The maximum key length in bytes. The empty key is invalid too, because all our keys have a prefix.
pub const KEY_BYTES_MAX: usize = 65_000;

/// The *tail* of a value has at least this many of its last bytes, or all of them. It includes the expiry and the flags of a raw
/// value. An engine that stores a value apart from its key keeps the tail beside the key.
pub const VALUE_TAIL_BYTES: usize = 9;

/// Receives a key, the length of its value, and the value's [tail](VALUE_TAIL_BYTES). Returns false to stop.
pub type VisitSize<'a> = dyn FnMut(&[u8], usize, &[u8]) -> bool + 'a;

fn check_key(key: &[u8]) -> Result<()> {
    if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Ok(());
    }
    Err(Error::Backend {
        act: "write",
        message: format!("key of {} bytes, expected 1 to {KEY_BYTES_MAX}", key.len()),
    })
}

fn check_keys(batch: &Batch) -> Result<()> {
    batch.ops().iter().try_for_each(|op| check_key(op.key()))
}

/// One change of a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Put { cf: Cf, key: Bytes, value: Bytes },
    Delete { cf: Cf, key: Bytes },
}

impl Op {
    pub fn cf(&self) -> Cf {
        match self {
            Op::Put { cf, .. } | Op::Delete { cf, .. } => *cf,
        }
    }

    pub fn key(&self) -> &Bytes {
        match self {
            Op::Put { key, .. } | Op::Delete { key, .. } => key,
        }
    }

    /// `None` for a delete.
    pub(crate) fn value(&self) -> Option<&Bytes> {
        match self {
            Op::Put { value, .. } => Some(value),
            Op::Delete { .. } => None,
        }
    }

    /// The size of the key and the value.
    pub(crate) fn bytes(&self) -> usize {
        self.key().len() + self.value().map_or(0, Bytes::len)
    }
}

/// Changes that become visible together. Later changes of a key win.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    ops: Vec<Op>,
    bytes: usize,
}

impl Batch {
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Reserves capacity for more changes.
    pub fn reserve(&mut self, changes: usize) {
        self.ops.reserve(changes);
    }

    pub fn put(&mut self, cf: Cf, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let (key, value) = (key.into(), value.into());
        self.bytes += key.len() + value.len();
        self.ops.push(Op::Put { cf, key, value });
    }

    pub fn delete(&mut self, cf: Cf, key: impl Into<Bytes>) {
        let key = key.into();
        self.bytes += key.len();
        self.ops.push(Op::Delete { cf, key });
    }

    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    pub fn into_ops(self) -> Vec<Op> {
        self.ops
    }

    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// A thread-safe storage engine. Ranges are half-open, and an empty end is unbounded.
///
/// A failed write or sync poisons the engine, because the state on disk is unknown until it is reopened. Every later write and
/// sync returns [`Error::Poisoned`]. The engine is not poisoned by a [transient](Error::is_transient) error, by a [`Corruption`],
/// or by a key that is empty or over [`KEY_BYTES_MAX`]. A `write` that fails in one of these ways has changed nothing.
pub trait Engine: Send + Sync + fmt::Debug + 'static {
    /// Applies `batch` atomically. It is not durable until a later [`sync`](Engine::sync) returns. May stall while the memtables
    /// are full.
    fn write(&self, batch: Batch) -> Result<()>;

    /// Waits as [`write`](Engine::write) would, and returns the error that it would return. This lets a caller keep its batch
    /// while the disk is full. A concurrent writer can still use up the remaining memory.
    fn check_writable(&self) -> Result<()> {
        Ok(())
    }

    /// Returns once every batch whose `write` returned before this call is durable. Callers at the same time share one sync.
    fn sync(&self) -> Result<()>;

    /// Latest value of `key`.
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>>;

    /// A view of all column families that later writes do not change.
    fn snapshot(&self) -> Arc<dyn Snapshot>;

    /// Deletes every key of `cf` in `[start, end)`. This is not atomic: a reader or a crash may see a partial deletion. Writes
    /// that start after this call has returned are unaffected.
    fn delete_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<()>;

    /// Loads sorted pairs in bounded memory. They are visible and durable after the next [`sync`](Engine::sync) at the latest.
    /// This is not atomic. Panics unless the keys ascend strictly.
    fn ingest(&self, cf: Cf, pairs: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> Result<()>;

    /// Rewrites the keys of `cf` in `[start, end)` without their tombstones, overwritten values and filtered pairs, and returns
    /// when that is done. Engines also do this automatically. Snapshots keep the old files on disk until they are dropped.
    ///
    /// This copies the range's values to new blob files. If the disk lacks space for that, or if the range has no pairs, it
    /// rewrites the blob files that it shares with other ranges, which can take a compaction of the whole column family.
    fn compact_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<()>;

    /// Replaces the compaction filter of `cf` until the engine is closed. Dropping a pair acts as a delete. Snapshots taken
    /// before this call keep the pair, and later ones may lose it at any time. In [`Cf::Write`], a filter must keep each key's
    /// newest version, because [dead ranges](Cursor::pass_dead_ranges) ignore what it drops.
    fn set_filter(&self, cf: Cf, filter: Filter);

    /// Returns whether compaction filters see only pairs that are live. Otherwise a filter must decide on each pair alone,
    /// because the pairs before it may have been deleted.
    fn filters_only_live_pairs(&self) -> bool {
        true
    }

    /// The corrupt ranges that reads, compactions and the scrub have found since the engine was opened, except for those
    /// that were deleted. Cheap while there are none.
    ///
    /// [`delete_range`](Engine::delete_range) removes a corrupt range together with all older values of its keys. The engine
    /// never discards corrupt data by itself, because it may be the last replica.
    fn corruptions(&self) -> Vec<Corruption> {
        Vec::new()
    }

    /// Verifies about `bytes` of stored data, starting where the previous call ended. Corruption is not an error here: it is
    /// added to [`corruptions`](Engine::corruptions). An engine with background threads calls this by itself.
    fn scrub(&self, _bytes: u64) -> Result<Scrubbed> {
        Ok(Scrubbed {
            bytes: 0,
            is_pass_complete: true,
        })
    }

    /// Estimates the bytes that `[start, end)` takes on disk and in memory. Reads no data.
    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64>;

    /// Bytes on disk of the whole engine, for reports.
    fn disk_bytes(&self) -> u64;

    /// The keys that the engine's files need.
    fn key_usage(&self) -> Usage {
        let mut usage = Usage::default();
        usage.add(KeyId::PLAIN, self.disk_bytes());
        usage
    }

    /// Rewrites everything but the SSTs and blob files with the current key of the [`Disk`].
    /// [`compact_range`](Engine::compact_range) rewrites those. Cheap if there is nothing to do.
    fn reseal(&self) -> Result<()> {
        Ok(())
    }

    /// Estimates the bytes that compactions must move to a deeper level, if the engine can.
    fn compaction_backlog(&self) -> Option<u64> {
        None
    }

    /// Reports how far flushes and compactions are behind the writes. It takes no lock. An engine that cannot tell reports none.
    fn pressure(&self) -> Pressure {
        Pressure::default()
    }

    /// Replaces the keys at which the engine prefers to start a new SST, so that deleting the range between two of them rewrites
    /// few files. They must ascend. This is only a hint: it may be out of date, and it is not stored.
    fn set_boundaries(&self, _keys: Vec<Bytes>) {}

    /// Permits the file formats of `level`, which the store must have made durable. Call it again after each start. An engine
    /// that has used a format keeps using it without that call.
    fn set_cluster_level(&self, _level: ClusterLevel) {}

    /// Returns the name in status reports: `memory`, `rocksdb`, or `fjall` for the `lsm` engine, whose released name that is.
    fn name(&self) -> &'static str;
}

/// A consistent view, except that a [filter](Engine::set_filter) that was set before it may drop pairs. It is cheap to share, and
/// keeps old versions alive until it is dropped.
pub trait Snapshot: Send + Sync + 'static {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>>;

    /// A cursor over `[start, end)` of `cf`, placed before its first key.
    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<Box<dyn Cursor>>;
}

/// A bidirectional cursor over a range. Every move returns the current pair, or `None` past either end. After `None`, `next` and
/// `prev` keep returning `None` until the next seek. Reusing a cursor for many seeks is cheap.
pub trait Cursor: Send {
    /// Moves to the first key `>= key`.
    fn seek(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>>;
    /// Moves to the last key `<= key`.
    fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>>;
    /// Moves to the next key, or to the first key on a new cursor.
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>>;
    /// Moves to the previous key, or to the last key on a new cursor.
    fn prev(&mut self) -> Result<Option<(Bytes, Bytes)>>;

    /// A hint before the first move: the range is read once, forward, and should not displace other data from the block cache.
    fn bypass_cache(&mut self) {}

    /// A hint before the first move: the caller needs only the [tail](VALUE_TAIL_BYTES) of each value. The engine may then return
    /// that in place of the value.
    fn omit_values(&mut self) {}

    /// A hint before the first move over [`Cf::Write`]: the caller ignores the keys whose timestamp is at most `ts`. The engine
    /// may then omit such keys, or return them although they were deleted.
    fn skip_versions_up_to(&mut self, _ts: u64) {}

    /// The records without a result after which a scan should first call [`pass_dead_ranges`](Cursor::pass_dead_ranges).
    fn dead_range_step(&self) -> usize {
        usize::MAX
    }

    /// Reports a stretch of [`Cf::Write`] in which no key has a visible version. Its bounds must not lie between the records of a
    /// key. Does not move the cursor.
    ///
    /// Returns a bound beyond the stretch, if [earlier scans](dead_ranges) have shown that no key up to it has a visible version
    /// either. That bound may be outside the cursor's range. A cursor skips known runs of tombstones by itself.
    fn pass_dead_ranges(&self, _stretch: &Stretch<'_>) -> Option<Bytes> {
        None
    }

    /// Repeats `next` or `prev` and lends each pair to `visit`, until it returns false or the range ends. An engine can do this
    /// without copying the pairs.
    fn walk(&mut self, forward: bool, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<()> {
        while let Some((key, value)) = if forward { self.next()? } else { self.prev()? } {
            if !visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }

    /// As a forward [`walk`](Cursor::walk), for a caller that needs only the length and the tail of each value. An engine can do
    /// this without reading large values.
    fn walk_sizes(&mut self, visit: &mut VisitSize<'_>) -> Result<()> {
        self.walk(true, &mut |key, value| visit(key, value.len(), value))
    }
}

/// An iterator adapter that panics unless keys ascend strictly. Unsorted input would silently lose writes.
struct Ascending<'a> {
    pairs: &'a mut dyn Iterator<Item = (Bytes, Bytes)>,
    last: Option<Bytes>,
}

impl<'a> Ascending<'a> {
    fn new(pairs: &'a mut dyn Iterator<Item = (Bytes, Bytes)>) -> Ascending<'a> {
        Ascending { pairs, last: None }
    }
}

impl Iterator for Ascending<'_> {
    type Item = (Bytes, Bytes);

    fn next(&mut self) -> Option<(Bytes, Bytes)> {
        let (key, value) = self.pairs.next()?;
        assert!(
            self.last.as_ref().is_none_or(|last| *last < key),
            "ingested keys are not in ascending order"
        );
        self.last = Some(key.clone());
        Some((key, value))
    }
}
