//! Upgrades the data of a store that release 0.1.0 wrote.
//!
//! Opening the engine already changes its format. The upgrade therefore runs on a copy of the engine's directory, which shares
//! the SSTs through hard links, and which replaces the original only when it is complete. After any failure, the old release can
//! still open the store.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use anyhow::{Context, ensure};
use base::ByteSize;
use engine::{Engine, EngineConfig};
use raftstore::data::legacy;
use tracing::info;

use crate::disk::data_dir::free_bytes;

const ENGINE: &str = "engine";
/// The copy that is being upgraded.
const COPY: &str = "engine.upgrading";
/// The original, from its replacement until its deletion.
const REPLACED: &str = "engine.replaced";
/// How the engine's `FORMAT` file starts in release 0.1.0.
const OLD_FORMAT: &[u8] = b"ferrite engine 1 ";

/// Upgrades the store in `dir` if release 0.1.0 wrote it. Call it before the engine is opened.
pub fn upgrade(dir: &Path, config: &EngineConfig) -> anyhow::Result<()> {
    let [original, copy, replaced] = [ENGINE, COPY, REPLACED].map(|name| dir.join(name));
    let clean_up = || {
        // The process stopped between the two renames below.
        if replaced.exists() && !original.exists() {
            fs::rename(&replaced, &original)?;
            File::open(dir)?.sync_all()?;
        }
        [&copy, &replaced]
            .into_iter()
            .filter(|path| path.exists())
            .try_for_each(fs::remove_dir_all)
    };
    clean_up().with_context(|| format!("clean up an interrupted upgrade of {}", dir.display()))?;
    if !fs::read(original.join("FORMAT")).is_ok_and(|format| format.starts_with(OLD_FORMAT)) {
        return Ok(());
    }
    let upgrade_copy = || -> anyhow::Result<()> {
        copy_engine(&original, &copy).context("copy the engine's directory")?;
        run(&*engine::open(&copy, config)?, dir)?;
        fs::rename(&original, &replaced)?;
        Ok(fs::rename(&copy, &original)?)
    };
    let upgraded = upgrade_copy();
    // The renames must be durable before the original is deleted.
    let cleaned = File::open(dir).and_then(|dir| dir.sync_all()).and_then(|()| clean_up());
    upgraded.with_context(|| format!("failed to upgrade {}, which release 0.1.0 can still open", dir.display()))?;
    cleaned.with_context(|| format!("delete {}", replaced.display()))
}

/// Copies a directory durably. SSTs never change, so they are linked instead.
fn copy_engine(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy_engine(&source, &target)?;
        } else if !from.ends_with("tables") || fs::hard_link(&source, &target).is_err() {
            fs::copy(&source, &target)?;
            File::open(&target)?.sync_all()?;
        }
    }
    File::open(to)?.sync_all()
}

/// Migrates `engine`, which is stored under `dir`, unless it is in the current format. Call it before any other use of the
/// engine.
pub fn run(engine: &dyn Engine, dir: &Path) -> anyhow::Result<()> {
    if !legacy::needs_migration(engine)? {
        return Ok(());
    }
    let required = ByteSize(legacy::migration_bytes(engine)?);
    let free = free_bytes(dir).with_context(|| format!("read the free space of {}", dir.display()))?;
    ensure!(
        free >= required,
        "the upgrade requires {required} of free disk space, but only {free} is free; free up space and start again"
    );
    info!(data_dir = %dir.display(), bytes = required.0, "migrating raw data to the current store format");
    let pairs = legacy::migrate(engine)?;
    info!(pairs, "store format migration finished");
    Ok(())
}
