//! Damages a store's data: flipped bits, and old copies of its directory.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use test_cluster::Node;

use super::{RECOVERY_TIMEOUT, RETRY_INTERVAL, Run};
use crate::chaos::network::lan::run_with_input;

/// Copies the data of a running store. The pause makes the copy atomic, like a snapshot of its volume.
pub fn take_copy(node: &Node, copy: &Path) -> Result<()> {
    node.process()?.pause()?;
    let copied = copy_dir(node.data_dir(), copy);
    node.process()?.resume()?;
    copied
}

/// Replaces the data of a stopped store by a copy, and deletes the copy.
pub fn put_back(node: &Node, copy: &Path) -> Result<()> {
    fs::remove_dir_all(node.data_dir())?;
    copy_dir(copy, node.data_dir())?;
    node.accept_copy();
    Ok(fs::remove_dir_all(copy)?)
}

/// Flips a bit in an SST of a healthy store, and returns the file.
pub async fn flip_bit(node: &Node, run: &Run, random: &mut StdRng) -> Result<PathBuf> {
    let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
    let store = node.store_id().to_string();
    loop {
        let ssts = ssts(node.data_dir())?;
        // A compaction may delete the file at any time.
        match ssts.choose(random) {
            Some(path) if flip_random_bit(path, random).is_ok() => return Ok(path.clone()),
            _ => ensure!(MonoTime::now() < deadline, "store {store} has no SST"),
        }
        run.ctl(&["data", "compact", "--store", &store]).await?;
    }
}

/// Waits until the store has dropped a corrupt SST and rebuilt its replicas. It is killed once meanwhile if `should_restart`.
pub async fn wait_for_repair(node: &mut Node, run: &Run, sst: &Path, mut should_restart: bool) -> Result<()> {
    let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
    let store = node.store_id().to_string();
    while sst.exists() {
        ensure!(MonoTime::now() < deadline, "{} was not repaired", sst.display());
        // A compaction reads every block, so it finds the corruption if no client has.
        run.ctl(&["data", "compact", "--store", &store]).await?;
        if std::mem::take(&mut should_restart) {
            node.check_alive()?;
            node.kill();
            node.try_start()?;
        }
        node.wait_until_ready()?;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    run.ctl_until_success(&["placement", "rule", "check"]).await
}

fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    run_with_input(Command::new("cp").arg("-aT").arg(from).arg(to), "")
}

/// Lists the SSTs and blob files of replicated data. The store's own records in `local` have no other copy from which
/// to repair them.
fn ssts(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for family in fs::read_dir(data_dir.join("store/engine")).context("list the engine's files")? {
        let family = family?;
        if family.file_name() == "local" {
            continue;
        }
        for entry in fs::read_dir(family.path().join("tables")).into_iter().flatten() {
            paths.push(entry?.path());
        }
    }
    Ok(paths)
}

fn flip_random_bit(path: &Path, random: &mut StdRng) -> Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    ensure!(length > 0, "the file is empty");
    let (offset, mut byte) = (random.random_range(0..length), [0]);
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1 << random.random_range(0..8);
    file.write_all_at(&byte, offset)?;
    eprintln!("flipped a bit at {offset} of {length} in {}", path.display());
    Ok(())
}
