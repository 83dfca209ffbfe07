//! A member's part in a fork of PD's log. [`raftstore::log::lineage`] explains how it is detected.
//!
//! A forked member keeps its log and takes no part in Raft. It still names the other side's leader, so that the store in its
//! process starts, and the status can report the fork.

use raftstore::RaftMessage;

use super::*;

impl Group {
    /// Returns true if a leader contradicts what this member has committed.
    pub fn is_forked(&self) -> bool {
        self.guard.is_forked()
    }

    /// Checks a message for a fork. Returns false if Raft must not get it.
    pub(super) fn check_for_fork(&mut self, from: u64, message: &RaftMessage, fx: &mut Effects) -> bool {
        let was_forked = self.is_forked();
        self.guard.check(&mut self.node.raft, message);
        if !self.is_forked() {
            return true;
        }
        if !was_forked {
            tracing::error!(leader = from, "PD has forked, so this member stops; see `ferrite ctl status`");
            let eraftpb::HardState { term, vote, commit, .. } = *self.node.store().hard_state();
            let mut numbered = NumberedWrite::default();
            numbered.write.hard_state = Some(HardState { term, vote, commit });
            fx.writes.push(numbered);
        }
        if message.kind == MessageType::MsgHeartbeat as u32 {
            (self.node.raft.leader_id, self.leader_seen_tick) = (from, self.ticks);
        }
        false
    }

    pub(super) fn tick_forked(&mut self) {
        if self.ticks >= self.leader_seen_tick + u64::from(ELECTION_TICKS) {
            self.node.raft.leader_id = INVALID_ID;
        }
    }

    /// Adds the lineage to the writes of a step, and the branch to its messages.
    pub(super) fn attach_lineage(&mut self, fx: &mut Effects) {
        if let Some(numbered) = fx.writes.iter_mut().find(|numbered| numbered.write.hard_state.is_some()) {
            numbered.write.lineage = self.guard.take_unsaved();
        }
        let delayed = fx.writes.iter_mut().flat_map(|numbered| &mut numbered.send_after);
        for message in fx.send.iter_mut().chain(delayed).filter_map(|message| message.raft.as_mut()) {
            self.guard.stamp(&self.node.raft, message);
        }
    }
}
