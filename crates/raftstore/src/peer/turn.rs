//! A peer's part in [`crate::store::pacer`]: it waits without ticks for a turn, and gives the turn up.
//!
//! On a busy store, a peer without a leader campaigns only during a turn or after a request. A turn ends when the peer hibernates
//! or gets a request, and at the latest after two election timeouts. A peer that still has no leader then queues again.
//!
//! A queued peer takes part in Raft as usual, because any message wakes it. Its timers have only stopped, which delays its
//! campaign and its vote. [`super::hibernate`] explains why it may count the wait towards its election timeout.

use base::MonoTime;
use raft::StateRole;

use super::{Effects, Lifecycle, Peer};
use crate::RaftMessage;

/// The length of a turn in election timeouts. It allows a peer that has just started to campaign, and a leader to check its
/// quorum.
const TURN_ELECTIONS: u32 = 2;

#[derive(Default)]
pub(super) struct Turn {
    /// The ticks for which the peer stays awake without a leader, even on a busy store.
    ticks: u32,
    /// These ticks count against the pacer's limit.
    is_granted: bool,
    /// [`Effects::ends_campaign`] is still to come.
    is_new: bool,
}

impl Turn {
    pub fn is_granted(&self) -> bool {
        self.is_granted
    }

    /// Counts ticks that a quiet peer has skipped.
    pub fn skip(&mut self, ticks: u32) {
        self.ticks = self.ticks.saturating_sub(ticks);
    }
}

impl Peer {
    pub(super) fn on_turn(&mut self, now: MonoTime, fx: &mut Effects) {
        // The region's leader was faster.
        if self.is_hibernating() {
            fx.ends_turn = true;
            return;
        }
        let was_queued = !self.is_ticking();
        self.wake(now, fx);
        if was_queued {
            self.maybe_campaign_as_successor(now);
        }
        self.stay_awake();
        (self.turn.is_granted, self.turn.is_new) = (true, true);
        // A learner or a quarantined peer cannot campaign, so it wakes a hibernated leader with a query.
        if !self.is_leader() && (!self.node.raft.promotable() || self.is_quarantined()) {
            fx.send.extend(self.other_peers().map(|peer| self.membership_query_to(*peer)));
        }
    }

    /// Keeps the peer out of the queue for the length of a turn.
    pub(super) fn stay_awake(&mut self) {
        self.turn.ticks = TURN_ELECTIONS * self.config.election_ticks;
    }

    /// Lets this peer campaign if the candidate cannot get its vote. The candidate's turn would otherwise be wasted.
    pub(super) fn stay_awake_if_ahead_of(&mut self, vote_request: &RaftMessage) {
        if !self
            .node
            .raft
            .raft_log
            .is_up_to_date(vote_request.index, vote_request.log_term)
        {
            self.stay_awake();
        }
    }

    pub(super) fn end_campaign(&mut self, fx: &mut Effects) {
        fx.ends_campaign |= std::mem::take(&mut self.turn.is_new);
    }

    pub(super) fn end_turn(&mut self, fx: &mut Effects) {
        fx.ends_turn |= std::mem::take(&mut self.turn).is_granted;
    }

    /// Advances the turn by one tick. Returns true if the peer must queue instead of processing the tick.
    pub(super) fn tick_turn(&mut self, is_busy: bool, fx: &mut Effects) -> bool {
        self.end_campaign(fx);
        if self.turn.ticks > 0 {
            self.turn.ticks -= 1;
            return false;
        }
        self.end_turn(fx);
        is_busy && self.lacks_leader() && self.needs_only_a_leader()
    }

    /// Returns true if the peer is about to campaign, or has had no leader since it started.
    fn lacks_leader(&self) -> bool {
        let raft = &self.node.raft;
        // A candidate has raised the term, so it finishes its election.
        matches!(raft.state, StateRole::Follower | StateRole::PreCandidate) && self.timers.has_expired(raft, self.ticks)
    }

    /// Returns true if nothing but an election needs ticks.
    fn needs_only_a_leader(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Running)
            && self.is_initialized()
            && !self.is_behind()
            && !self.is_installing()
            && self.has_no_pending_work()
    }
}
