//! What a member does while its disk is slow or hung, in addition to the rules of [`raftstore::sync_times`].
//!
//! - A leader applies only the entries that it has synced itself. If the others commit much sooner, it transfers the leadership.
//! - A follower limits the entries that wait for its disk. The leader sends the dropped ones again.
//! - A member whose write does not return at all stops taking part, so that its memory stays bounded.

use raftstore::sync_times::{HUNG_ELECTIONS, SILENT_ELECTIONS};

use super::*;

/// A leader yields only to a member that is this many times faster, so that equally slow members do not take turns.
const SPEEDUP_MIN: u64 = 4;
/// The unsynced writes at which a follower drops further entries. A leader has a quarter as many messages in flight.
const UNPERSISTED_MAX: usize = 64;

impl Group {
    /// Counts a tick, and returns true if Raft must not see it.
    pub(super) fn waits_for_disks(&mut self) -> bool {
        if !self.is_silent() {
            let unsynced_ticks = self.unsynced_ticks();
            return self.sync_times.on_tick(&self.node.raft, unsynced_ticks);
        }
        // This member would not learn of a new leader, so it names none. With fewer than three voters there can be no new one.
        let raft = &mut self.node.raft;
        if raft.leader_id != INVALID_ID && raft.prs().conf().voters().ids().len() >= 3 {
            raft.become_follower(raft.term, INVALID_ID);
        }
        true
    }

    /// Returns true if a message of this kind must be dropped until the disk has caught up.
    pub(super) fn is_too_far_behind_for(&self, kind: u32) -> bool {
        self.is_silent() || (kind == MessageType::MsgAppend as u32 && self.unpersisted.len() >= UNPERSISTED_MAX)
    }

    /// Returns true if a follower of this leader responds, but does not complete its writes.
    pub(super) fn has_hung_disk(&self, member: u64) -> bool {
        self.sync_times.of(member) >= HUNG_ELECTIONS * ELECTION_TICKS && self.matched(member) < self.last_index()
    }

    pub(super) fn maybe_yield_to_faster_disk(&mut self) {
        let (raft, waited) = (&self.node.raft, self.unsynced_ticks().unwrap_or(0));
        let is_outrun = waited >= u64::from(ELECTION_TICKS) && raft.raft_log.committed > raft.raft_log.persisted;
        if !is_outrun || !self.is_leader() || raft.lead_transferee.is_some() {
            return;
        }
        let voters = raft.prs().conf().voters().ids();
        let current = voters.iter().filter(|id| self.matched(*id) >= raft.raft_log.committed);
        let fastest = current.map(|id| (u64::from(self.sync_times.of(id)), id)).min();
        if let Some((_, id)) = fastest.filter(|(ticks, _)| SPEEDUP_MIN * ticks < waited) {
            self.on_transfer_leader(MemberId(id));
        }
    }

    fn matched(&self, member: u64) -> u64 {
        self.node.raft.prs().get(member).map_or(0, |progress| progress.matched)
    }

    fn is_silent(&self) -> bool {
        self.unsynced_ticks() >= Some(u64::from(SILENT_ELECTIONS * ELECTION_TICKS))
    }

    /// Returns the age of the oldest write that is not durable.
    fn unsynced_ticks(&self) -> Option<u64> {
        self.unpersisted.front().map(|(_, started)| self.ticks - started)
    }
}
