//! Controls and measures how much of the engines' data is in the page cache. Some machines evict idle pages within seconds.

use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::mpsc::{self, RecvTimeoutError};

use anyhow::{Context, Result};
use rustix::fs::{Advice, fadvise};
use tokio::process::Command;

use super::{Cluster, ENGINE_DIR, POLL, files};

impl Cluster {
    /// From now on, drops the data from the page cache four times per second. Unlike a memory limit, this needs no privileges.
    pub fn evict_from_page_cache(&mut self) {
        let (sender, stop) = mpsc::sync_channel(0);
        let dirs = self.dirs(ENGINE_DIR);
        self.eviction = Some(sender);
        evict(&dirs);
        base::thread::spawn("evict", move || {
            while stop.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
                evict(&dirs);
            }
        });
    }

    pub async fn evict_from_page_cache_once(&self) -> Result<()> {
        let dirs = self.dirs(ENGINE_DIR);
        Ok(tokio::task::spawn_blocking(move || evict(&dirs)).await?)
    }

    /// Reads the data into the page cache, unless it is meant to be on the disk.
    pub fn fill_page_cache(&self) -> Result<()> {
        if self.eviction.is_none() && self.memory_limit.is_none() {
            let paths = data_files(&self.dirs(ENGINE_DIR));
            for mut file in paths.iter().filter_map(|path| File::open(path).ok()) {
                std::io::copy(&mut file, &mut std::io::sink()).context("read a file into the page cache")?;
            }
        }
        Ok(())
    }

    /// Returns the percentage of the data that is in the page cache, or NaN for an external cluster.
    pub async fn resident_percent(&self) -> Result<f64> {
        let paths = data_files(&self.dirs(ENGINE_DIR));
        if paths.is_empty() {
            return Ok(f64::NAN);
        }
        let mut command = Command::new("fincore");
        command.args(["--bytes", "--noheadings", "--raw", "--output=RES,SIZE", "--"]);
        // If a compaction has deleted a file, fincore fails but still reports the others.
        let output = command.args(paths).stdin(Stdio::null()).output().await;
        let output = output.context("run fincore, which is part of util-linux")?;
        Ok(parse_fincore(&String::from_utf8_lossy(&output.stdout)))
    }
}

fn evict(dirs: &[PathBuf]) {
    for file in data_files(dirs).iter().filter_map(|path| File::open(path).ok()) {
        fadvise(file, 0, None, Advice::DontNeed).expect("regular files take advice");
    }
}

/// Lists the files of the engines, except for their WALs.
fn data_files(dirs: &[PathBuf]) -> Vec<PathBuf> {
    let paths = dirs.iter().flat_map(|dir| files(dir));
    paths.filter(|path| path.extension().is_none_or(|end| end != "log")).collect()
}

/// Each line has the resident bytes of a file, in whole pages, and its size.
fn parse_fincore(report: &str) -> f64 {
    let (mut resident, mut total) = (0.0, 0.0);
    for (pages, size) in report.lines().filter_map(|line| line.split_once(' ')) {
        if let (Ok(pages), Ok(size)) = (pages.parse::<f64>(), size.parse::<f64>()) {
            resident += pages.min(size);
            total += size;
        }
    }
    100.0 * resident / total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_resident_share_is_weighted_by_size() {
        assert_eq!(parse_fincore("4096 1000\n0 3000\n"), 25.0);
    }
}
