//! Erases deleted keyspaces from the files of the Raft log.
//!
//! A file lists the keyspaces for which that is done. It is not synced, because its loss only repeats the work.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use base::{MonoTime, RegionId};
use raftstore::shell::RaftStore;
use tracing::{info, warn};

use super::INTERVAL;

const ERASED_FILE: &str = "erased-keyspaces";
/// The pause between two steps doubles up to this. A log may wait for a replica that is down.
const PAUSE_MAX: Duration = Duration::from_secs(16);

pub struct LogEraser {
    raft: RaftStore,
    path: PathBuf,
    erased: BTreeSet<u32>,
    pending: BTreeSet<u32>,
    /// The logs that may still hold a pending keyspace, and up to which index. `None` before the first step.
    ends: Option<Vec<(RegionId, u64)>>,
    next_step: MonoTime,
    pause: Duration,
}

impl LogEraser {
    /// `dir` is the store's directory.
    pub fn open(raft: RaftStore, dir: &Path) -> LogEraser {
        let path = dir.join(ERASED_FILE);
        let stored = fs::read(&path).unwrap_or_default();
        LogEraser {
            raft,
            path,
            erased: stored.as_chunks::<4>().0.iter().copied().map(u32::from_be_bytes).collect(),
            pending: BTreeSet::new(),
            ends: None,
            next_step: MonoTime::default(),
            pause: INTERVAL,
        }
    }

    /// Notes that the engine has no data of a deleted keyspace. If it `had_data`, the log may have new entries of it.
    pub fn on_destroyed(&mut self, keyspace: u32, had_data: bool) {
        if had_data || !(self.erased.contains(&keyspace) || self.pending.contains(&keyspace)) {
            self.erased.remove(&keyspace);
            self.pending.insert(keyspace);
            (self.ends, self.pause) = (None, INTERVAL);
        }
    }

    pub fn is_due(&self, now: MonoTime) -> bool {
        !self.pending.is_empty() && now >= self.next_step
    }

    /// Blocks on the disk.
    pub fn step(mut self) -> LogEraser {
        self.next_step = MonoTime::now() + self.pause;
        self.pause = PAUSE_MAX.min(self.pause * 2);
        if let Err(error) = self.try_step() {
            let error = format!("{error:#}");
            warn!(error, "failed to erase deleted keyspaces from the Raft log; will retry");
        }
        self
    }

    fn try_step(&mut self) -> anyhow::Result<()> {
        if self.ends.is_none() {
            self.save()?;
        }
        let ends = self.ends.get_or_insert_with(|| self.raft.log_ends());
        if self.raft.erase_logs(ends)? {
            info!(keyspaces = self.pending.len(), "erased deleted keyspaces from the Raft log");
            self.erased.append(&mut self.pending);
            self.save()?;
        }
        Ok(())
    }

    fn save(&self) -> anyhow::Result<()> {
        let bytes: Vec<u8> = self.erased.iter().copied().flat_map(u32::to_be_bytes).collect();
        fs::write(&self.path, bytes).with_context(|| format!("write {}", self.path.display()))
    }
}
