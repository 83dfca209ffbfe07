//! The types of PD's replicated log and of its persistent state.
//!
//! [`Group`](crate::raft::group::Group) replicates the log among the members, and [`mod@file`] stores it on disk.

use std::collections::VecDeque;

use base::ClusterLevel;
use prost::Message;
use proto::ferrite_pd as record;
use proto::ferrite_pd::command::Kind as Command;
use proto::ferrite_raft::{ConfState, Entry, Lineage};
use raftstore::log::LogPosition;

use crate::MemberId;
pub use crate::machine::{LogEvent, Proposal, ProposalId};

pub mod file;
pub(crate) mod frame;

/// A member's identity. It is fixed once the member has joined a group.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Identity {
    pub member: MemberId,
    /// Zero until the member has joined a group.
    pub group: u64,
    /// The initial members of the group.
    pub founders: Vec<record::Member>,
}

/// The state after all commands up to `position`. The log continues from there.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Snapshot {
    pub position: LogPosition,
    pub conf_state: ConfState,
    pub state: record::State,
}

/// Raft's persistent state other than the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: u64,
    pub vote: u64,
    pub commit: u64,
}

/// A write to a member's log. Messages that depend on it may be sent only once it is durable.
#[derive(Clone, Debug, Default, PartialEq)]
#[must_use] // dropping a write would acknowledge data that is not durable
pub struct Write {
    /// Replaces all entries up to its position.
    pub snapshot: Option<Snapshot>,
    /// The snapshot came from another member, so the later entries are discarded too.
    pub reset: bool,
    /// Entries to append. They replace all existing entries from the first one's index on.
    pub entries: Vec<Entry>,
    pub hard_state: Option<HardState>,
    /// Only together with `hard_state`.
    pub lineage: Option<Lineage>,
}

/// The contents of a member's disk.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stored {
    pub identity: Identity,
    pub snapshot: Snapshot,
    pub hard_state: HardState,
    pub lineage: Lineage,
    /// The entries after the snapshot, without gaps.
    pub entries: VecDeque<Entry>,
}

impl Stored {
    /// Returns the log of an initial member of a group. All initial members must pass the same `founders`, ascending by id.
    pub fn founding(member: MemberId, founders: Vec<record::Member>) -> Stored {
        let state = record::State {
            members: founders.clone(),
            id_next: 1,
            ..record::State::default()
        };
        let voters = founders.iter().map(|founder| founder.id).collect();
        Stored::beginning(member, founders, voters, FOUNDING, state)
    }

    /// Returns a log that starts at `state`, which `voters` agree on.
    pub(crate) fn beginning(
        member: MemberId,
        founders: Vec<record::Member>,
        voters: Vec<u64>,
        position: LogPosition,
        state: record::State,
    ) -> Stored {
        let group = group_id(&founders);
        let snapshot = Snapshot {
            position,
            conf_state: ConfState {
                voters,
                ..ConfState::default()
            },
            state,
        };
        Stored {
            identity: Identity { member, group, founders },
            snapshot,
            hard_state: HardState {
                term: position.term,
                vote: 0,
                commit: position.index,
            },
            ..Stored::default()
        }
    }

    /// Returns the log of a member that joins an existing group. It is empty until the leader sends a snapshot.
    pub fn joining(member: MemberId, group: u64, founders: Vec<record::Member>) -> Stored {
        Stored {
            identity: Identity { member, group, founders },
            ..Stored::default()
        }
    }

    /// Returns true if the member has neither formed a group nor received anything from one.
    pub fn is_empty(&self) -> bool {
        self.snapshot.conf_state.voters.is_empty() && self.entries.is_empty()
    }

    /// Applies `write`.
    pub fn apply(&mut self, write: &Write) {
        if let Some(snapshot) = &write.snapshot {
            let gone = self
                .entries
                .iter()
                .take_while(|entry| entry.index <= snapshot.position.index)
                .count();
            self.entries.drain(..gone);
            if write.reset {
                self.entries.clear();
            }
            self.snapshot = snapshot.clone();
        }
        let position = self.snapshot.position;
        if let Some(first) = write.entries.first() {
            let kept = self.entries.iter().take_while(|entry| entry.index < first.index).count();
            self.entries.truncate(kept);
            self.entries.extend(write.entries.iter().cloned());
        }
        if let Some(lineage) = &write.lineage {
            self.lineage.clone_from(lineage);
        }
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
        self.hard_state.commit = self.hard_state.commit.max(position.index);
    }
}

/// Decodes the command of an entry, if it has one.
pub(crate) fn command_of(entry: &Entry) -> Result<Option<Command>, Error> {
    // In a membership change, the data belongs to Raft, and the command follows the proposal's number in the context.
    let encoded = match entry.kind {
        0 => &entry.data[..],
        _ => entry.context.get(16..).unwrap_or_default(),
    };
    if encoded.is_empty() {
        return Ok(None);
    }
    let command = record::Command::decode(encoded).ok().and_then(|command| command.kind);
    let is_newer =
        |command: &Command| matches!(command, Command::RaiseClusterLevel(level) if *level > ClusterLevel::NEWEST.into());
    let command = command.filter(|command| !is_newer(command));
    command.map(Some).ok_or(Error::UnknownCommand { index: entry.index })
}

/// The position at which a new group's log starts. It is above zero, so that a member that joins later cannot replay the log from
/// the start and must receive the snapshot, which lists the members.
pub(crate) const FOUNDING: LogPosition = LogPosition { index: 1, term: 1 };

/// Derives a unique group id from the random ids of the initial members, with FNV-1a.
fn group_id(founders: &[record::Member]) -> u64 {
    let bytes = founders.iter().flat_map(|founder| founder.id.to_be_bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    hash.max(1)
}

/// Why a log cannot be opened or written. After an error from an open log, restart and recover instead of using it again.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{action} {path}")]
    Io {
        action: &'static str,
        path: String,
        source: std::io::Error,
    },
    /// Another process has it open.
    #[error("{path} is in use by another process")]
    Locked { path: String },
    /// Data that was durable has changed.
    #[error("{path} is corrupt at byte {at}: {what}")]
    Corrupt { path: String, at: u64, what: &'static str },
    #[error("{path} has format {found}, this version reads up to {wanted}")]
    Format { path: String, found: u32, wanted: u32 },
    #[error("{path} has cluster level {level}, which this version does not support: start a newer version")]
    Level { path: String, level: ClusterLevel },
    /// The checksums are valid, but the file needs another key or was modified.
    #[error("cannot open {path}")]
    Key { path: String, source: crypto::Error },
    /// A newer version probably wrote the entry.
    #[error("this version does not support the command at log index {index}: start a newer version")]
    UnknownCommand { index: u64 },
    #[error(
        "this PD member has lost log entries that it had acknowledged (index {index}), so its disk was probably rolled back; \
         move DATA_DIR/pd aside and start it with --initial-cluster or --join, to rejoin as a new member"
    )]
    LostEntries { index: u64 },
}

impl Error {
    /// Returns true if the disk was full. The write can then be repeated, unlike after a failed sync.
    pub fn is_disk_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Error::Io { action, source, .. } if *action != "sync" && matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}
