//! Whether a store or a PD member can commit a write now. It is read from memory, so a hung disk cannot delay it.

use std::time::Duration;

use raftstore::disk_health::DiskState;
use raftstore::shell::RaftStore;
use raftstore::space::DiskSpace;
use serde::{Deserialize, Serialize};

/// A PD member's disk hangs if one write takes this long, as a store's does.
const MEMBER_HUNG_AFTER: Duration = Duration::from_secs(5);

/// What impairs the writes of a store or a PD member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WriteState {
    /// A PD member also waits like this on a full disk.
    pub is_disk_hung: bool,
    /// Writes commit, but late.
    pub is_disk_slow: bool,
    /// Less than the reserve is free, so the store takes no new data.
    pub is_disk_full: bool,
    /// Replicas that do not vote, because the store started from an old copy of its disk.
    pub quarantined_replicas: usize,
    /// Replicas that have stopped because of a fork. A PD member counts as one.
    pub forked_replicas: usize,
    /// The PD member was removed. If its address is still listed, that belongs to another member, which does not run.
    pub is_removed: bool,
}

impl WriteState {
    pub(crate) fn of_store(raft: &RaftStore) -> WriteState {
        let (disk, space) = (raft.disk_health().worst().state, raft.disk_space());
        WriteState {
            // A write that waits for space looks like one that hangs.
            is_disk_hung: disk == DiskState::Hung && space != DiskSpace::Full,
            is_disk_slow: disk == DiskState::Slow,
            is_disk_full: space != DiskSpace::Enough,
            quarantined_replicas: raft.quarantined_replicas(),
            forked_replicas: raft.forked_replicas(),
            is_removed: false,
        }
    }

    pub(crate) fn of_member(pd: &pd::Handle) -> WriteState {
        WriteState {
            is_disk_hung: pd.log_latency() >= MEMBER_HUNG_AFTER,
            is_disk_slow: pd.is_disk_slow(),
            forked_replicas: pd.is_forked().into(),
            is_removed: pd.status().removed,
            ..WriteState::default()
        }
    }

    /// Returns why a quorum cannot rely on the node, to follow its name in a message.
    pub fn obstacle(&self) -> Option<&'static str> {
        let obstacles = [
            (self.is_removed, "runs a member that was removed"),
            (self.is_disk_hung, "has a disk that does not complete writes"),
            (self.is_disk_full, "has a full disk"),
            (self.forked_replicas > 0, "is on one side of a fork"),
            (self.quarantined_replicas > 0, "started from an old copy of its disk"),
        ];
        obstacles.into_iter().find_map(|(holds, text)| holds.then_some(text))
    }
}
