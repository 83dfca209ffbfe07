//! The group's log as the `raft` crate reads it. It is entirely in memory, because the state is small and a snapshot is taken
//! every few thousand commands.

use std::cell::Cell;
use std::collections::VecDeque;

use prost::Message;
use proto::ferrite_raft::ConfState as WireConfState;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot as RaftSnapshot};
use raft::{Error, GetEntriesContext, StorageError};
use raftstore::log::LogPosition;
use raftstore::message::{conf_state_from_wire, entry_from_wire};

use crate::raft::log::{Snapshot, Stored};

/// The in-memory log.
#[derive(Debug)]
pub(super) struct Storage {
    hard_state: HardState,
    snapshot: Snapshot,
    /// The entries after the snapshot, without gaps.
    entries: VecDeque<Entry>,
    /// A member needs a newer snapshot, which includes it in the membership.
    snapshot_requested: Cell<bool>,
}

fn entry_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len() + 32) as u64
}

impl Storage {
    pub fn new(stored: &Stored) -> Storage {
        let hard_state = HardState {
            term: stored.hard_state.term,
            vote: stored.hard_state.vote,
            commit: stored.hard_state.commit,
            ..HardState::default()
        };
        let entries = stored.entries.iter().cloned();
        Storage {
            hard_state,
            snapshot: stored.snapshot.clone(),
            entries: entries
                .map(|entry| entry_from_wire(entry).expect("this member wrote entries of kinds that raft knows"))
                .collect(),
            snapshot_requested: Cell::default(),
        }
    }

    /// Returns true if a newer snapshot was requested since the last call.
    pub fn take_snapshot_request(&self) -> bool {
        self.snapshot_requested.take()
    }

    pub fn start(&self) -> LogPosition {
        self.snapshot.position
    }

    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    /// Appends entries, replacing all existing entries from the first one's index on.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let last = self.last();
        let start = self.start().index;
        assert!(
            first.index > start && first.index <= last + 1,
            "append at {} to a log of {start} to {last}",
            first.index
        );
        self.entries.truncate((first.index - start - 1) as usize);
        self.entries.extend(entries.iter().cloned());
    }

    /// Replaces the entries up to the snapshot's position, or all entries if `reset` is set.
    pub fn put_snapshot(&mut self, snapshot: Snapshot, reset: bool) {
        let gone = snapshot.position.index - self.start().index;
        if reset {
            self.entries.clear()
        } else {
            drop(self.entries.drain(..gone as usize))
        }
        self.snapshot = snapshot;
    }

    pub fn term_of(&self, index: u64) -> Option<u64> {
        let start = self.start();
        match index.checked_sub(start.index)? {
            0 => Some(start.term),
            at => self.entries.get(at as usize - 1).map(|entry| entry.term),
        }
    }

    fn last(&self) -> u64 {
        self.start().index + self.entries.len() as u64
    }
}

/// Converts a snapshot to Raft's form, with the encoded state as its data.
fn to_raft(snapshot: &Snapshot) -> RaftSnapshot {
    let mut raft = RaftSnapshot {
        data: snapshot.state.encode_to_vec().into(),
        ..RaftSnapshot::default()
    };
    let meta = raft.mut_metadata();
    (meta.index, meta.term) = (snapshot.position.index, snapshot.position.term);
    meta.set_conf_state(conf_state(&snapshot.conf_state));
    raft
}

fn conf_state(wire: &WireConfState) -> ConfState {
    conf_state_from_wire(wire.clone())
}

impl raft::Storage for Storage {
    fn initial_state(&self) -> raft::Result<raft::RaftState> {
        Ok(raft::RaftState::new(
            self.hard_state.clone(),
            conf_state(&self.snapshot.conf_state),
        ))
    }

    fn entries(&self, low: u64, high: u64, max: impl Into<Option<u64>>, _: GetEntriesContext) -> raft::Result<Vec<Entry>> {
        let start = self.start().index;
        if low <= start {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.last() + 1, "entries to {high} over last {}", self.last());
        let (from, to) = ((low - start - 1) as usize, (high - start - 1) as usize);
        let max = max.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let fits = |(at, entry): &(usize, &Entry)| {
            bytes += entry_bytes(entry);
            *at == 0 || bytes <= max
        };
        let range = self.entries.range(from..to).enumerate();
        Ok(range.take_while(fits).map(|(_, entry)| entry.clone()).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let missing = if index < self.start().index {
            StorageError::Compacted
        } else {
            StorageError::Unavailable
        };
        self.term_of(index).ok_or(Error::Store(missing))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.start().index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<RaftSnapshot> {
        let WireConfState { voters, learners, .. } = &self.snapshot.conf_state;
        // A member rejects a snapshot whose membership does not include it.
        let knows = voters.contains(&to) || learners.contains(&to);
        if knows && request_index <= self.start().index {
            return Ok(to_raft(&self.snapshot));
        }
        self.snapshot_requested.set(true);
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
