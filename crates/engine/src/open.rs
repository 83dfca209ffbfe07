//! Opens the on-disk engine behind its trait.

use std::path::Path;
use std::sync::Arc;

use crate::disk::Disk;
use crate::{Engine, EngineConfig, LsmEngine, Result};

/// Opens or creates the engine in `dir`.
pub fn open(dir: &Path, config: &EngineConfig) -> Result<Arc<dyn Engine>> {
    open_on(&Disk::new(dir), dir, config)
}

/// As [`open()`], on a disk that is shared with other writers.
pub fn open_on(disk: &Disk, dir: &Path, config: &EngineConfig) -> Result<Arc<dyn Engine>> {
    Ok(Arc::new(LsmEngine::open_on(disk, dir, config)?))
}
