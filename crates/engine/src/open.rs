//! Opens a directory with the engine that wrote it.

use std::path::Path;
use std::sync::Arc;

#[cfg(feature = "rocksdb")]
use crate::RocksEngine;
use crate::disk::Disk;
use crate::{Cf, Engine, EngineConfig, Error, Kind, LsmEngine, Result, Snapshot, lsm};

/// Opens the engine that wrote `dir`. For a new directory, creates the kind that `config` names.
pub fn open(dir: &Path, config: &EngineConfig) -> Result<Arc<dyn Engine>> {
    open_on(&Disk::new(dir), dir, config)
}

/// As [`open()`], on a disk that is shared with other writers. RocksDB does not use `disk`, and cannot encrypt.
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
/// Unlike [`open()`], it neither upgrades nor recovers the directory. It reads the whole WAL. Drop the snapshot before opening the
/// engine.
pub fn peek(disk: &Disk, dir: &Path, cf: Cf) -> Result<Option<Arc<dyn Snapshot>>> {
    match stored_kind(dir) {
        #[cfg(feature = "rocksdb")]
        Some(Kind::RocksDb) => crate::rocksdb::peek(dir, cf),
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
