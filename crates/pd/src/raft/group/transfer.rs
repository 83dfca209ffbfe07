//! Transfers of PD's leadership.
//!
//! The leader issues no timestamp from the start of a transfer until some member leads a new term. It therefore starts only when the
//! target has responded to a heartbeat, and forgets a request whose target does not.

use super::*;

/// A transfer that waits for a response of its target.
pub(super) struct Probe {
    to: MemberId,
    term: u64,
    deadline_tick: u64,
}

impl Group {
    /// Returns true if `message` transfers this member's leadership of the current term.
    pub fn ends_term(&self, message: &GroupMessage) -> bool {
        let is_transfer =
            |raft: &proto::ferrite_raft::RaftMessage| raft.kind == MessageType::MsgTimeoutNow as u32 && raft.term == self.term();
        !self.lease_allowed && message.raft.as_ref().is_some_and(is_transfer)
    }

    pub(super) fn on_transfer_leader(&mut self, to: MemberId) {
        if self.can_transfer_to(to) {
            let (term, deadline_tick) = (self.term(), self.ticks + u64::from(ELECTION_TICKS));
            self.transfer_probe = Some(Probe { to, term, deadline_tick });
            self.node.ping();
        }
    }

    /// Starts the transfer that has waited for a response from `member`.
    pub(super) fn maybe_start_transfer(&mut self, member: u64, fx: &mut Effects) {
        let Some(probe) = self.transfer_probe.take_if(|probe| probe.to.0 == member) else {
            return;
        };
        if probe.term != self.term() || self.ticks > probe.deadline_tick || !self.can_transfer_to(probe.to) {
            return;
        }
        // The lease must end before the message is sent, because the target will not wait for it to expire.
        self.lease_allowed = false;
        self.asked.clear();
        fx.events.push(LogEvent::Lease {
            until: MonoTime::default(),
        });
        self.node.transfer_leader(member);
    }

    /// Steps down if a leadership transfer has timed out. A leader without a lease cannot serve, so it needs a new term.
    pub(super) fn maybe_step_down_after_transfer(&mut self) {
        if !self.lease_allowed && self.node.raft.lead_transferee.is_none() {
            self.node.raft.become_follower(self.node.raft.term, INVALID_ID);
        }
    }

    fn can_transfer_to(&self, to: MemberId) -> bool {
        self.is_leader() && to != self.me && self.node.raft.prs().conf().voters().contains(to.0)
    }
}
