//! Upgrades the data of a store that an earlier release wrote.

use std::path::Path;

use anyhow::{Context, ensure};
use base::ByteSize;
use engine::Engine;
use raftstore::legacy;
use tracing::info;

use crate::data_dir::free_bytes;

/// Migrates `engine`, which is stored under `dir`, unless it is in the current format. Call it before any other use of the engine.
pub fn run(engine: &dyn Engine, dir: &Path) -> anyhow::Result<()> {
    if !legacy::needs_migration(engine)? {
        return Ok(());
    }
    let required = ByteSize(legacy::migration_bytes(engine)?);
    let free = free_bytes(dir).with_context(|| format!("read the free space of {}", dir.display()))?;
    ensure!(
        free >= required,
        "upgrading {} requires {required} of free disk space, but only {free} is free; free up space and start again",
        dir.display()
    );
    info!(data_dir = %dir.display(), bytes = required.0, "migrating raw data to the current store format");
    let pairs = legacy::migrate(engine)?;
    info!(pairs, "store format migration finished");
    Ok(())
}
