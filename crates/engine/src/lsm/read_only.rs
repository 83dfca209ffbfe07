//! Reads a closed engine, in any format, without changing a file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::format;
use super::log;
use super::manifest;
use super::memtable::Memory;
use super::readers::{Current, Readers, Shared};
use super::record::Body;
use super::rows::Rows;
use super::snapshot::{ReadState, View};
use super::sst::{Files, corrupt};
use super::version::Version;
use crate::disk::Disk;
use crate::span::Span;
use crate::{Batch, Cf, Engine, Error, Filter, Result, Snapshot};

/// The size of the block cache and of the row cache.
const CACHE_BYTES: u64 = 1 << 20;

struct ReadOnly {
    dir: PathBuf,
    files: Files,
    readers: Readers,
}

/// Returns a snapshot of the column family `cf` of the closed engine in `dir`, or `None` if no engine was created there.
///
/// Unlike [`open`](crate::open), it neither upgrades nor recovers the directory. It reads the whole WAL. Drop the snapshot before
/// opening the engine.
pub fn peek(disk: &Disk, dir: &Path, cf: Cf) -> Result<Option<Arc<dyn Snapshot>>> {
    Ok(ReadOnly::open(disk, dir, &[cf])?.map(|engine| engine.snapshot()))
}

/// As [`peek`], for all column families of an engine that must exist. Every write fails.
pub fn open_read_only(disk: &Disk, dir: &Path) -> Result<Arc<dyn Engine>> {
    let engine = ReadOnly::open(disk, dir, &Cf::ALL)?;
    Ok(Arc::new(
        engine.ok_or_else(|| corrupt(&dir.join(format::FORMAT_FILE), "is missing"))?,
    ))
}

impl ReadOnly {
    fn open(disk: &Disk, dir: &Path, cfs: &[Cf]) -> Result<Option<ReadOnly>> {
        let Some(format) = format::read_format(dir)? else {
            return Ok(None);
        };
        let lock = format::lock(dir)?;
        let manifest = super::migrate::read_manifest(disk, dir, format)?;
        let flushed = manifest.families.iter().map(|family| family.flushed).min().unwrap_or(0);
        let (files, mut version) = (Files::new(disk, dir, CACHE_BYTES), Version::default());
        for (cf, record) in Cf::ALL.into_iter().zip(manifest.families).filter(|(cf, _)| cfs.contains(cf)) {
            manifest::open_family(&mut version, dir, &files, cf, record, 0)?;
        }
        let memory = Arc::new(Memory::new(1));
        let (found, _tails) = log::read_chain(&dir.join("log"), format.key, disk.keyring(), flushed, |seqno, mut ops| {
            ops.retain(|op| cfs.contains(&op.cf()) && seqno > version[op.cf()].flushed);
            if !ops.is_empty() {
                memory.insert(seqno, &ops, &Body::encode(&ops));
            }
        })?;
        let shared = Shared {
            rows: Rows::new(CACHE_BYTES),
            bursts: Default::default(),
            skips: Default::default(),
            dead_ranges: Default::default(),
            _directory_lock: lock,
        };
        let current = Current {
            memory,
            version: Arc::new(version),
            shared: Arc::new(shared),
        };
        Ok(Some(ReadOnly {
            dir: dir.to_owned(),
            files,
            readers: Readers::new(found.last + 1, current, 1),
        }))
    }

    fn reject(&self) -> Result<()> {
        Err(Error::Backend {
            act: "write",
            message: format!(
                "{} is open only for reading; if its data needs an upgrade, start the store once",
                self.dir.display()
            ),
        })
    }
}

impl std::fmt::Debug for ReadOnly {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadOnly").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl Engine for ReadOnly {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        ReadState::new(&self.readers).get(cf, key)
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(View::new(&self.readers))
    }

    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64> {
        ReadState::new(&self.readers).stored_bytes(cf, &Span::new(start, end))
    }

    fn disk_bytes(&self) -> u64 {
        self.files.bytes() + log::disk_bytes(&self.dir.join("log"))
    }

    fn write(&self, _: Batch) -> Result<()> {
        self.reject()
    }

    fn check_writable(&self) -> Result<()> {
        self.reject()
    }

    fn sync(&self) -> Result<()> {
        self.reject()
    }

    fn delete_range(&self, _: Cf, _: &[u8], _: &[u8]) -> Result<()> {
        self.reject()
    }

    fn ingest(&self, _: Cf, _: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> Result<()> {
        self.reject()
    }

    fn compact_range(&self, _: Cf, _: &[u8], _: &[u8]) -> Result<()> {
        self.reject()
    }

    /// Nothing is compacted.
    fn set_filter(&self, _: Cf, _: Filter) {}
}
