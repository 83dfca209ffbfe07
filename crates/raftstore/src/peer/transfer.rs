//! Leader transfers.

use base::{MonoTime, PeerId};
use raft::StateRole;

use super::{Effects, Peer, Transition};
use crate::region::{AdminError, AdminReply};

/// The ticks that the target of a leader transfer has to start its election once it has the whole log. Writes are blocked during
/// a transfer, so this allows only for a round trip and a fast sync.
const LEADER_TRANSFER_TICKS: u32 = 3;

#[derive(Default)]
pub(super) struct Transfer {
    /// The ticks for which this leader has waited for the target to campaign.
    ticks: u32,
}

impl Peer {
    pub(super) fn on_transfer_leader(&mut self, now: MonoTime, to: PeerId, reply: AdminReply, fx: &mut Effects) {
        // A leader cannot propose during a transfer.
        self.flush_writes(now, fx);
        let outcome = self.transfer_leader(now, to);
        if outcome.is_err() {
            self.reporting.retry_after = Some(self.config.election_timeout());
        } else if to != self.peer_id() {
            let to_store = self.store_of(to.0);
            fx.transitions.push(Transition::LeaderTransfer { to_store });
        }
        fx.admin_results.push((reply, outcome));
    }

    fn transfer_leader(&mut self, now: MonoTime, to: PeerId) -> Result<(), AdminError> {
        let rejected = |reason| AdminError::Rejected {
            region: self.region_id(),
            reason,
        };
        if !self.is_leader() {
            return Err(self.not_leader().into());
        }
        if to == self.peer_id() {
            return Ok(());
        }
        match self.node.raft.prs().get(to.0) {
            None => return Err(rejected("the peer does not belong to this region")),
            Some(_) if !self.node.raft.prs().conf().voters().contains(to.0) => {
                return Err(rejected("a learner cannot be the leader"));
            }
            Some(progress) if self.last_index().saturating_sub(progress.matched) > self.config.log_entries_max => {
                return Err(rejected("the peer is too far behind"));
            }
            Some(_) if self.rebuild.is_requested_by(to.0) => return Err(rejected("the peer's replica must be rebuilt first")),
            // Writes would be blocked until the transfer times out.
            Some(_) if self.silence(now, to.0) >= self.config.election_timeout() / 2 => {
                return Err(rejected("the peer does not respond"));
            }
            Some(_) => {}
        }
        // Revoke before the message is sent. From then on, another peer can be elected without waiting for the lease.
        self.lease.revoke();
        self.node.transfer_leader(to.0);
        Ok(())
    }

    /// Repeats `MsgTimeoutNow`, which the target ignores while it has an unapplied membership change, and eventually aborts the
    /// transfer. The target may still win an election later. That is safe because this leader's lease stays revoked.
    pub(super) fn tick_leader_transfer(&mut self) {
        let (last, raft) = (self.last_index(), &mut self.node.raft);
        let successor = raft.lead_transferee.filter(|_| raft.state == StateRole::Leader);
        let has_all = |id: &u64| raft.prs().get(*id).is_some_and(|progress| progress.matched == last);
        let Some(successor) = successor.filter(has_all) else {
            self.transfer.ticks = 0;
            return;
        };
        self.transfer.ticks += 1;
        if self.transfer.ticks < LEADER_TRANSFER_TICKS + self.election.sync_times.transfer_allowance(raft, successor) {
            raft.send_timeout_now(successor)
        } else {
            raft.abort_leader_transfer()
        }
    }
}
