//! Upgrades the data of a store that release 0.1.0 wrote.
//!
//! Opening the engine already changes its format. The upgrade therefore runs on a copy of the engine's directory, which shares
//! the SSTs through hard links, and which replaces the original only when it is complete. After any failure, the old release can
//! still open the store.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use base::ByteSize;
use engine::{Engine, EngineConfig};
use raftstore::migrate::format_1;
use tracing::{info, warn};

use crate::disk::data_dir::free_bytes;

const ENGINE: &str = "engine";
/// The copy that is being upgraded.
const COPY: &str = "engine.upgrading";
/// The original, from its replacement until its deletion.
const REPLACED: &str = "engine.replaced";
/// How the engine's `FORMAT` file starts in release 0.1.0.
const OLD_FORMAT: &[u8] = b"ferrite engine 1 ";

/// An upgraded copy that has not replaced the original yet. Dropping it deletes the copy.
pub struct Staged {
    dir: PathBuf,
}

/// Returns the directory that holds the engine of the store in `dir`, even after an interrupted upgrade.
pub fn engine_dir(dir: &Path) -> PathBuf {
    dir.join(if is_between_renames(dir) { REPLACED } else { ENGINE })
}

/// Upgrades the store in `dir` if release 0.1.0 wrote it. Call it before the engine is opened.
pub fn upgrade(dir: &Path, config: &EngineConfig) -> anyhow::Result<()> {
    stage(dir, config)?.map_or(Ok(()), Staged::commit)
}

/// Does the part of [`upgrade`] that needs time and space, and leaves the original in place.
pub fn stage(dir: &Path, config: &EngineConfig) -> anyhow::Result<Option<Staged>> {
    clean_up(dir).with_context(|| format!("clean up an interrupted upgrade of {}", dir.display()))?;
    let [original, copy] = [ENGINE, COPY].map(|name| dir.join(name));
    if !fs::read(original.join("FORMAT")).is_ok_and(|format| format.starts_with(OLD_FORMAT)) {
        return Ok(None);
    }
    let staged = Staged { dir: dir.to_owned() };
    let upgrade_copy = || {
        copy_engine(&original, &copy).context("copy the engine's directory")?;
        run(&*engine::open(&copy, config)?, dir)
    };
    upgrade_copy().with_context(|| failed(dir))?;
    Ok(Some(staged))
}

impl Staged {
    pub fn engine_dir(&self) -> PathBuf {
        self.dir.join(COPY)
    }

    /// Replaces the original with the copy.
    pub fn commit(self) -> anyhow::Result<()> {
        let [original, copy, replaced] = [ENGINE, COPY, REPLACED].map(|name| self.dir.join(name));
        let renamed = fs::rename(&original, &replaced).and_then(|()| fs::rename(&copy, &original));
        renamed.with_context(|| failed(&self.dir))?;
        clean_up(&self.dir).with_context(|| format!("delete {}", replaced.display()))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Err(error) = clean_up(&self.dir) {
            warn!(data_dir = %self.dir.display(), %error, "cannot clean up after the upgrade before the next start");
        }
    }
}

fn failed(dir: &Path) -> String {
    format!("failed to upgrade {}, which release 0.1.0 can still open", dir.display())
}

/// Returns true if [`Staged::commit`] stopped after its first rename.
fn is_between_renames(dir: &Path) -> bool {
    dir.join(REPLACED).exists() && !dir.join(ENGINE).exists()
}

/// Leaves one engine in `dir`: the upgraded one after a complete commit, and otherwise the original.
fn clean_up(dir: &Path) -> io::Result<()> {
    if is_between_renames(dir) {
        fs::rename(dir.join(REPLACED), dir.join(ENGINE))?;
    }
    // A complete commit leaves no copy. So something else has created the engine's directory between the renames.
    if dir.join(REPLACED).exists() && dir.join(COPY).try_exists()? {
        let reason = format!("the store's data is in `{REPLACED}`; move `{ENGINE}` aside and start again");
        return Err(io::Error::other(reason));
    }
    for path in [COPY, REPLACED].map(|name| dir.join(name)) {
        if path.exists() {
            // The renames must be durable before either directory is deleted.
            File::open(dir)?.sync_all()?;
            fs::remove_dir_all(path)?;
        }
    }
    Ok(())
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
    if !format_1::needs_migration(engine)? {
        return Ok(());
    }
    let required = ByteSize(format_1::migration_bytes(engine)?);
    let free = free_bytes(dir).with_context(|| format!("read the free space of {}", dir.display()))?;
    ensure!(
        free >= required,
        "the upgrade requires {required} of free disk space, but only {free} is free; free up space and start again"
    );
    info!(data_dir = %dir.display(), bytes = required.0, "migrating raw data to the current store format");
    let pairs = format_1::migrate(engine).context("move the raw data to its column families")?;
    info!(pairs, "store format migration finished");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_original_is_deleted_only_after_its_copy_has_replaced_it() {
        let left_of = |names: &[&str]| {
            let dir = tempfile::tempdir().unwrap();
            for name in names {
                fs::create_dir_all(dir.path().join(name).join(name)).unwrap();
            }
            let is_ok = clean_up(dir.path()).is_ok();
            let has_original = [ENGINE, REPLACED]
                .iter()
                .any(|name| dir.path().join(name).join(REPLACED).exists());
            (is_ok, has_original)
        };
        assert_eq!(left_of(&[REPLACED, COPY]), (true, true));
        assert_eq!(left_of(&[REPLACED, COPY, ENGINE]), (false, true));
        assert_eq!(left_of(&[REPLACED, ENGINE]), (true, false));
    }
}
