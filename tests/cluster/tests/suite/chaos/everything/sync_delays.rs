//! Slow and hung disks: a preloaded library delays the syncs, or the reads, of chosen directories.
//!
//! Unlike a frozen file system, this needs no root, separates the Raft log from the engine, and leaves the process killable.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use base::MonoTime;

use crate::chaos::network::lan::run_with_input;

/// Longer than any fault.
pub const HUNG: Duration = Duration::from_secs(3600);

pub struct SyncDelays {
    library: PathBuf,
    delays: PathBuf,
}

impl SyncDelays {
    /// Compiles the library into `dir`.
    pub fn build(dir: &Path) -> Result<SyncDelays> {
        SyncDelays::compile(dir, &[])
    }

    /// Like [`SyncDelays::build`], for a library that delays reads instead. It cannot see those of io_uring.
    pub fn build_for_reads(dir: &Path) -> Result<SyncDelays> {
        SyncDelays::compile(dir, &["-DREADS"])
    }

    fn compile(dir: &Path, flags: &[&str]) -> Result<SyncDelays> {
        let (library, delays) = (dir.join("sync-delays.so"), dir.join("sync-delays"));
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-x", "c", "-", "-o"])
            .arg(&library)
            .args(flags);
        compiler.arg(format!("-DDELAYS=\"{}\"", delays.display()));
        run_with_input(&mut compiler, include_str!("sync_delays.c"))?;
        Ok(SyncDelays { library, delays })
    }

    /// Returns the words that precede the command line of an affected process.
    pub fn wrapper(&self) -> Vec<String> {
        vec!["env".to_owned(), format!("LD_PRELOAD={}", self.library.display())]
    }

    /// Replaces all delays. The paths must be canonical, and the first that contains a file applies to it.
    pub fn set(&self, delays: &[(PathBuf, Duration)]) -> Result<()> {
        let mut lines = String::new();
        for (dir, delay) in delays {
            lines += &format!("{} {}\n", delay.as_millis(), dir.display());
        }
        let next = self.delays.with_extension("next");
        fs::write(&next, lines)?;
        fs::rename(next, &self.delays).context("replace the delays of syncs")
    }
}

#[test]
fn the_first_matching_directory_delays_a_sync() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path().canonicalize()?;
    let (delays, log, delay) = (SyncDelays::build(&dir)?, dir.join("log"), Duration::from_millis(300));
    fs::create_dir(&log)?;
    delays.set(&[(log.clone(), delay), (dir, HUNG)])?;

    let (wrapper, start) = (delays.wrapper(), MonoTime::now());
    let mut command = Command::new(&wrapper[0]);
    command.args(&wrapper[1..]).arg("sync").arg(&log);
    let status = testkit::Process::spawn("sync", &mut command)?.wait(test_cluster::TIMEOUT)?;
    assert!(status.success() && MonoTime::now().since(start) >= delay);
    Ok(())
}
