//! A store's Raft log: the entries and Raft states of all its regions, with one sync for many of them.
//!
//! [`EngineLog`] implements [`RaftLog`] on files, and [`MemLog`] in memory for the simulator. Writes become visible in order.
//! After a crash the log holds a prefix of the writes, which includes everything that was written before the last completed
//! sync began.

mod engine;
mod files;
pub mod ledger;
pub mod lineage;
mod memory;
mod synced_marker;
mod zeros_ahead;

use std::path::PathBuf;

use base::RegionId;
use proto::ferrite_raft::{ApplyState, Lineage, RaftState};
pub use raft::eraftpb::Entry;

pub use self::engine::{EngineLog, LogConfig};
pub use self::files::OnFailedSync;
pub use self::memory::MemLog;
use crate::RaftMessage;

/// An error of the Raft log.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{act} in {dir}: {message}")]
    Backend {
        act: &'static str,
        dir: PathBuf,
        message: String,
    },
    #[error("no space left on the disk of {dir}")]
    DiskFull { dir: PathBuf },
    #[error("raft log in {dir} is corrupt: {message}")]
    Corrupt { dir: PathBuf, message: String },
    /// An entry needs a key that the store does not have.
    #[error("cannot open an entry of the raft log in {dir}")]
    Key { dir: PathBuf, source: crypto::Error },
    /// Written data may be lost. The store must restart and recover.
    #[error("sync in {dir} failed: {message}")]
    Sync { dir: PathBuf, message: String },
    /// An earlier sync failed, so the log accepts no more writes.
    #[error("the raft log stopped after a failed sync")]
    Poisoned,
}

pub type Result<T> = std::result::Result<T, Error>;

/// The index and term of a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    pub index: u64,
    pub term: u64,
}

/// The log position of a new region. It is above zero, so that an uninitialized peer always needs a Raft snapshot.
pub const INITIAL: LogPosition = LogPosition { index: 5, term: 5 };

/// A write to the Raft log. The writes of all regions on a store can share one sync.
#[derive(Debug, Default)]
pub struct RaftWrite {
    pub region: RegionId,
    /// The number for [`Event::Persisted`](crate::peer::Event::Persisted), or zero if the peer does not wait for this write.
    pub ready: u64,
    /// Delete the log first, because a Raft snapshot replaces it.
    pub reset: bool,
    /// These replace any entries at the same or a higher index.
    pub entries: Vec<Entry>,
    pub state: Option<RaftState>,
    /// Only together with `state`. A reset deletes the stored lineage too.
    pub lineage: Option<Lineage>,
    /// Delete the entries up to and including this index.
    pub compact_to: Option<u64>,
    /// The write must be durable before `send_after` is sent and `Persisted` is delivered.
    pub sync: bool,
    pub send_after: Vec<RaftMessage>,
}

/// The writes that one thread submits together. They cannot change, because the batch may also hold them in encoded form.
#[derive(Debug)]
pub struct WriteBatch {
    writes: Vec<RaftWrite>,
    encoded: Option<engine::Encoded>,
}

impl WriteBatch {
    pub fn new(writes: Vec<RaftWrite>) -> WriteBatch {
        WriteBatch { writes, encoded: None }
    }

    pub fn writes(&self) -> &[RaftWrite] {
        &self.writes
    }

    pub fn into_writes(self) -> Vec<RaftWrite> {
        self.writes
    }
}

/// The state of a region's log at startup.
#[derive(Debug, Default)]
pub struct Found {
    pub state: RaftState,
    /// The index of the last entry, or the truncated index if the log is empty. Entries are contiguous after
    /// `state.truncated_index`.
    pub last_index: u64,
    /// The first entry of each term, in ascending order.
    pub term_runs: Vec<LogPosition>,
}

/// What a purge has left.
#[derive(Debug, Default)]
pub struct Usage {
    /// The size of the files, without those that wait to be reused.
    pub bytes: u64,
    /// The regions whose entries keep the oldest files from being freed.
    pub oldest: Vec<RegionId>,
    /// The number of entries that were written since the log was opened.
    pub appended: u64,
}

/// The storage for the Raft logs of all regions on a store.
pub trait RaftLog: Send + Sync {
    /// Appends the writes of many regions in order. With `sync`, these and all earlier writes are durable when this returns.
    /// After a failure, the log accepts no more writes.
    fn write(&self, writes: &[RaftWrite], sync: bool) -> Result<()>;

    /// Does the part of [`append`](RaftLog::append) that many threads can do at once. It is optional, never blocks, and keeps a
    /// copy of the entries in `batch`.
    fn prepare(&self, _batch: &mut WriteBatch) {}

    /// As [`write`](RaftLog::write), without a sync, for the writes of all `batches`.
    fn append(&self, batches: &mut [WriteBatch]) -> Result<()> {
        batches.iter().try_for_each(|batch| self.write(batch.writes(), false))
    }

    /// Makes the writes durable that were complete before this call. Other threads can write meanwhile.
    fn sync(&self) -> Result<()>;

    /// Returns the regions that have a log.
    fn regions(&self) -> Vec<RegionId>;

    /// Returns the state and extent of a region's log, or `None` if it has no log.
    fn find(&self, region: RegionId) -> Result<Option<Found>>;

    /// Returns a region's lineage, which is empty if none was written. Uses no I/O.
    fn lineage(&self, region: RegionId) -> Lineage;

    /// A region's state and last index, for reports. Unlike [`find`](RaftLog::find), it tolerates concurrent writes and repairs
    /// nothing.
    fn peek(&self, region: RegionId) -> Option<(RaftState, u64)> {
        self.find(region).ok()?.map(|found| (found.state, found.last_index))
    }

    /// Returns entries of `[low, high)`: at least one, and up to about `bytes_max`. Returns none if they were compacted.
    fn entries(&self, region: RegionId, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>>;

    /// Deletes a region's entries and state.
    fn remove(&self, region: RegionId) -> Result<()>;

    /// Reclaims the disk space of compacted entries. This is slow, so call it from a background thread. Returns `None` if
    /// the files are being replaced anyway.
    fn purge(&self) -> Result<Option<Usage>>;

    /// As [`RaftLog::purge`], but it copies no entries, and need not free anything or name the oldest regions.
    fn usage(&self) -> Result<Option<Usage>> {
        self.purge()
    }

    /// Returns the size of the files below which a purge frees nothing.
    fn purge_threshold(&self) -> u64;

    /// Returns the regions that have entries, with their number. Uses no I/O.
    fn lengths(&self) -> Vec<(RegionId, u64)> {
        let length = |region| {
            self.peek(region)
                .map(|(state, last)| (region, last.saturating_sub(state.truncated_index)))
        };
        self.regions()
            .into_iter()
            .filter_map(length)
            .filter(|(_, entries)| *entries > 0)
            .collect()
    }

    /// Replaces all files, so that none contains a compacted entry. This copies the other entries, and is slow.
    fn erase_compacted(&self) -> Result<()> {
        self.purge().map(drop)
    }

    /// As [`RaftLog::erase_compacted`], if that frees much more than it writes, and writes at most `room_bytes`.
    fn shrink(&self, _room_bytes: u64) -> Result<()> {
        Ok(())
    }

    /// Returns the size on disk, for reports.
    fn disk_bytes(&self) -> u64;
}

/// Returns the initial log of a region that a split created. It keeps any vote that the uninitialized peer has cast.
pub(crate) fn initial_log(state: &RaftState) -> Found {
    let state = RaftState {
        term: state.term.max(INITIAL.term),
        vote: if state.term >= INITIAL.term { state.vote } else { 0 },
        commit: INITIAL.index,
        truncated_index: INITIAL.index,
        truncated_term: INITIAL.term,
    };
    Found {
        state,
        last_index: INITIAL.index,
        term_runs: Vec::new(),
    }
}

/// Returns the log that replaces `found` if a leader applied entries before its own sync, and a crash then lost them. It is empty
/// and continues after the applied entry, as if the engine's data had come from a Raft snapshot. It keeps the term and the vote.
///
/// Returns `None` if the log has the applied entry, or if it lacks something that was synced. Recovery rejects the latter.
pub(crate) fn continued_log(found: &Found, apply: &ApplyState) -> Option<Found> {
    let (index, term) = (apply.applied_index, apply.applied_term);
    let was_ahead = (1..index).contains(&apply.synced_index);
    let has_synced_part = found.last_index >= apply.synced_index && found.state.term >= term;
    let run = found.term_runs.iter().rfind(|run| run.index <= index);
    let has_entry = found.last_index >= index && run.is_some_and(|run| run.term == term);
    if !was_ahead || !has_synced_part || has_entry || found.state.truncated_index >= index {
        return None;
    }
    let state = RaftState {
        commit: index,
        truncated_index: index,
        truncated_term: term,
        ..found.state
    };
    Some(Found {
        state,
        last_index: index,
        term_runs: Vec::new(),
    })
}

#[cfg(test)]
mod tests;
