//! A peer's part in a fork. [`crate::log::lineage`] explains how it is detected.
//!
//! A *forked* peer may have the only copy of acknowledged writes. Like a quarantined one, it takes no part in Raft, but it also
//! serves no reads and must not be replaced. It tells the leader so, which then keeps the region's members and range as they are.
//! Only [unsafe recovery](crate::unsafe_recovery) destroys it.

use base::MonoTime;
use raft::INVALID_ID;
use raft::eraftpb::MessageType;

use super::{Effects, Peer, Transition};
use crate::log::RaftWrite;
use crate::log::lineage::{ForkGuard, Lineage};
use crate::region::recovery::is_recovered_since;
use crate::{RaftMessage, message, region};

/// The election timeouts for which a forked peer's notice holds. It sends one to every peer more often.
const NOTICE_ELECTIONS: u32 = 10;

#[derive(Default)]
pub(super) struct Fork {
    pub guard: ForkGuard,
    /// Another peer of the region counts as forked until this time.
    noticed_until: MonoTime,
}

impl Peer {
    /// Call it before the first step. `seed` must differ at each start.
    pub(crate) fn set_lineage(&mut self, lineage: Lineage, seed: u64) {
        self.fork.guard = ForkGuard::new(lineage, seed ^ self.me.id);
    }

    pub fn is_forked(&self) -> bool {
        self.fork.guard.is_forked()
    }

    /// Returns true if another peer of the region is forked.
    pub(super) fn has_forked_peer(&self, now: MonoTime) -> bool {
        now < self.fork.noticed_until
    }

    /// Checks a message for a fork. Returns false if the message needs no further handling.
    pub(super) fn check_for_fork(&mut self, now: MonoTime, message: &RaftMessage, fx: &mut Effects) -> bool {
        let (own, theirs) = (region::epoch(&self.region), message.epoch.unwrap_or_default());
        if is_recovered_since(own, theirs) && (message.branch.is_some() || message.is_forked) {
            // The sender is obsolete.
            self.maybe_reject_snapshot(message, fx);
            return false;
        }
        if message.is_forked {
            self.fork.noticed_until = now + self.config.election_timeout() * NOTICE_ELECTIONS;
        }
        // The sender of a query finds the fork itself if there is a leader.
        if !message.asks_membership || self.node.raft.leader_id == INVALID_ID {
            let was_forked = self.is_forked();
            self.fork.guard.check(&mut self.node.raft, message);
            if self.is_forked() != was_forked {
                self.save_fork(fx);
            }
        }
        if self.is_forked() {
            self.maybe_reject_snapshot(message, fx);
            let leader = message.from.filter(|_| message.kind == MessageType::MsgHeartbeat as u32);
            fx.send.extend(leader.map(|leader| self.membership_query_to(leader)));
            return false;
        }
        if message.merged_into != 0 {
            // Only the store may destroy a merge source.
            return false;
        }
        if message.branch.is_some() && message::removes(message, self.peer_id()) {
            self.destroy(fx);
            return false;
        }
        true
    }

    /// Stores and reports that the peer has become forked, or is no longer.
    pub(super) fn save_fork(&mut self, fx: &mut Effects) {
        fx.is_forked = Some(self.is_forked());
        fx.transitions.push(Transition::Forked(self.is_forked()));
        fx.writes.push(RaftWrite {
            region: self.region_id(),
            state: Some(self.node.store().raft_state()),
            lineage: self.fork.guard.take_unsaved(),
            sync: true,
            ..RaftWrite::default()
        });
    }

    /// Adds the lineage to the writes of a step, and the branch to its messages.
    pub(super) fn attach_lineage(&mut self, fx: &mut Effects) {
        let guard = &mut self.fork.guard;
        for write in fx.writes.iter_mut().rev().filter(|write| write.state.is_some()) {
            if let Some(lineage) = guard.take_unsaved().or_else(|| write.reset.then(|| guard.lineage().clone())) {
                write.lineage = Some(lineage);
            }
        }
        let delayed = fx.writes.iter_mut().flat_map(|write| &mut write.send_after);
        for message in fx.send.iter_mut().chain(&mut fx.send_snapshot).chain(delayed) {
            guard.stamp(&self.node.raft, message);
        }
    }

    pub(super) fn maybe_reject_snapshot(&self, message: &RaftMessage, fx: &mut Effects) {
        if message::is_snapshot(message) {
            self.reject_snapshot(message::snapshot_position(message), fx);
        }
    }
}
