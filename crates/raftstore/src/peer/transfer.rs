//! Leader transfers.
//!
//! A transfer blocks the region's writes until it ends, and costs the leader its lease. The leader therefore first sends a
//! heartbeat, and starts only when the target has responded. A target that is down or behind a firewall costs no request.

use base::{MonoTime, PeerId};
use raft::{ProgressState, StateRole};

use super::{Effects, Peer, Transition};
use crate::RaftMessage;
use crate::region::{AdminError, AdminReply};

/// The ticks that the target of a leader transfer has to start its election once it has the whole log. Writes are blocked during
/// a transfer, so this allows only for a round trip and a fast sync.
const LEADER_TRANSFER_TICKS: u32 = 3;
const UNRESPONSIVE: &str = "the peer does not respond";

#[derive(Default)]
pub(super) struct Transfer {
    /// The ticks for which this leader has waited for the target to campaign.
    ticks: u32,
    probe: Option<Box<Probe>>,
    /// On the target: a `MsgTimeoutNow` that has met unapplied entries, and the time of its arrival.
    handover: Option<Box<(RaftMessage, MonoTime)>>,
}

/// A transfer that waits for a response of its target.
struct Probe {
    to: PeerId,
    reply: AdminReply,
    has_responded: bool,
    deadline_tick: u64,
}

impl Transfer {
    pub fn on_response(&mut self, peer: u64) {
        if let Some(probe) = &mut self.probe {
            probe.has_responded |= probe.to.0 == peer;
        }
    }

    /// Ends the probe, and returns the callback of its request.
    pub fn cancel_probe(&mut self) -> Option<AdminReply> {
        self.probe.take().map(|probe| probe.reply)
    }
}

impl Peer {
    pub(super) fn on_transfer_leader(&mut self, now: MonoTime, to: PeerId, reply: AdminReply, fx: &mut Effects) {
        let checked = self.check_transfer(now, to);
        if checked.is_err() || to == self.peer_id() || self.node.raft.lead_transferee == Some(to.0) {
            return self.answer_transfer(reply, checked, fx);
        }
        if let Some(replaced) = self.transfer.cancel_probe() {
            fx.admin_results
                .push((replaced, Err(self.rejected("another leader transfer was requested"))));
        }
        let deadline_tick = self.ticks + u64::from(self.config.election_ticks);
        self.transfer.probe = Some(Box::new(Probe {
            to,
            reply,
            has_responded: false,
            deadline_tick,
        }));
        self.node.ping();
    }

    /// Returns true from the request for a transfer until its end.
    pub(super) fn is_transferring(&self) -> bool {
        self.transfer.probe.is_some() || self.node.raft.lead_transferee.is_some()
    }

    /// Starts the transfer once its target has responded, or rejects it after an election timeout.
    pub(super) fn maybe_finish_transfer_probe(&mut self, now: MonoTime, fx: &mut Effects) {
        let (ticks, is_leader) = (self.ticks, self.is_leader());
        let is_finished = |probe: &mut Box<Probe>| probe.has_responded || ticks >= probe.deadline_tick || !is_leader;
        let Some(probe) = self.transfer.probe.take_if(is_finished) else {
            return;
        };
        let outcome = match self.check_transfer(now, probe.to) {
            Ok(()) if !probe.has_responded => Err(self.rejected(UNRESPONSIVE)),
            checked => checked,
        };
        if outcome.is_ok() {
            // A leader cannot propose during a transfer.
            self.flush_writes(now, fx);
            // Revoke before the message is sent. From then on, another peer can be elected without waiting for the lease.
            self.lease.revoke();
            self.node.transfer_leader(probe.to.0);
            let to_store = self.store_of(probe.to.0);
            fx.transitions.push(Transition::LeaderTransfer { to_store });
        }
        self.answer_transfer(probe.reply, outcome, fx);
    }

    fn answer_transfer(&mut self, reply: AdminReply, outcome: Result<(), AdminError>, fx: &mut Effects) {
        if outcome.is_err() {
            self.reporting.retry_after = Some(self.config.election_timeout());
        }
        fx.admin_results.push((reply, outcome));
    }

    fn check_transfer(&self, now: MonoTime, to: PeerId) -> Result<(), AdminError> {
        if !self.is_leader() {
            return Err(self.not_leader().into());
        }
        if to == self.peer_id() {
            return Ok(());
        }
        let reason = match self.node.raft.prs().get(to.0) {
            None => "the peer does not belong to this region",
            Some(_) if !self.node.raft.prs().conf().voters().contains(to.0) => "a learner cannot be the leader",
            Some(progress) if self.last_index().saturating_sub(progress.matched) > self.config.log_entries_max => {
                "the peer is too far behind"
            }
            Some(progress) if progress.state == ProgressState::Snapshot => "the peer is receiving a snapshot",
            Some(_) if self.lags(to.0) => "the peer is catching up",
            Some(_) if self.rebuild.is_requested_by(to.0) => "the peer's replica must be rebuilt first",
            // The caller can try another peer at once.
            Some(_) if self.silence(now, to.0) >= self.config.election_timeout() / 2 => UNRESPONSIVE,
            Some(_) => return Ok(()),
        };
        Err(self.rejected(reason))
    }

    /// Keeps a `MsgTimeoutNow` that Raft may ignore. In a move, it often arrives before the target has applied its own promotion.
    pub(super) fn maybe_keep_handover(&mut self, now: MonoTime, message: &RaftMessage) {
        if message.kind == raft::eraftpb::MessageType::MsgTimeoutNow as u32 && self.is_behind() {
            self.transfer.handover = Some(Box::new((message.clone(), now)));
        }
    }

    /// Delivers that message again once the entries are applied, as the network could have. After a tick, the leader repeats it.
    pub(super) fn maybe_repeat_handover(&mut self, now: MonoTime, fx: &mut Effects) {
        let is_applied = !self.is_behind();
        if let Some((message, arrived)) = self.transfer.handover.take_if(|_| is_applied).map(|kept| *kept)
            && message.term == self.term()
            && now.since(arrived) < self.config.tick.0
        {
            self.on_message(now, message, fx);
        }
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
