//! The tick: it drives the periodic work of the other modules, proposal timeouts and membership checks.

use std::time::Duration;

use base::{MonoTime, PeerId};
use engine::kv::Error;
use proto::metapb;

use super::propose::Proposal;
use super::{Effects, Peer};
use crate::{RaftMessage, region};

/// The ticks between checks of the region's size, the log's length and the entry cache.
pub(super) const MAINTENANCE_TICKS: u64 = 10;
/// A peer without a leader asks whether it is still a member at this interval, in election timeouts.
const QUERY_ELECTIONS: u64 = 4;
/// After this many unanswered queries, the peer asks PD for the region's stores. All peers that it knows may have moved.
const UNANSWERED_QUERIES_MAX: u64 = 3;
/// The election timeouts for which a former leader keeps a proposal pending. The next leader usually resolves it sooner.
const OUTCOME_ELECTIONS: u32 = 3;

impl Peer {
    pub(super) fn on_tick(&mut self, now: MonoTime, is_store_busy: bool, fx: &mut Effects) {
        // A brief delay is no reason for a leader with supporters to hibernate early, which costs more than being quiet.
        let is_busy = (std::mem::take(&mut self.has_missed_tick) && self.support.asked.is_empty()) || is_store_busy;
        (self.quiet.ticked, self.quiet.is_store_busy) = (now, is_busy);
        if !self.tick_hibernation(now, is_busy, fx) {
            return;
        }
        self.ticks += 1;
        self.lease.end().on_tick(now);
        self.tick_support(now);
        if self.is_leader() {
            self.tick_leader(now);
        } else {
            self.tick_election();
        }
        self.tick_reads(fx);
        self.tick_merge(now, fx);
        self.tick_rebuild(now, fx);
        self.tick_membership(fx);
        self.tick_generated();
        self.tick_proposals(now, fx);
        if std::mem::take(&mut self.quiet.owes_maintenance) || self.ticks.is_multiple_of(MAINTENANCE_TICKS) {
            self.maybe_scan(fx);
            self.tick_lags();
            self.maybe_compact(now, fx);
            self.evict(now);
        }
        if self.is_leader() && now.since(self.reporting.last) >= self.report_interval(now) {
            self.report(now, fx);
        }
    }

    /// Fails a former leader's pending proposals with an unknown outcome after a timeout. Without a quorum they could wait for
    /// days, and hold latches and memory quota that other requests need. This is safe because a later leadership of this peer
    /// serves reads only after all earlier entries are resolved.
    fn tick_proposals(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.is_leader() {
            return;
        }
        let timeout = self.config.election_timeout() * OUTCOME_ELECTIONS;
        let is_due = |proposal: &mut Proposal| now.since(proposal.asked) >= timeout;
        while let Some(proposal) = self.proposals.pending.pop_front_if(is_due) {
            self.fail_proposal(proposal, Error::Deadline, fx);
        }
    }

    /// Asks the other peers whether this one is still a member. A removed voter finds out by campaigning, but learners and
    /// uninitialized peers never campaign.
    fn tick_membership(&self, fx: &mut Effects) {
        let pause = QUERY_ELECTIONS * u64::from(self.config.election_ticks);
        let silence = self.timers.silence(self.ticks);
        if self.is_leader() || silence == 0 || !silence.is_multiple_of(pause) {
            return;
        }
        if silence.is_multiple_of(UNANSWERED_QUERIES_MAX * pause) {
            fx.membership_query = Some(self.membership_query_to(metapb::Peer::default()).into());
        }
        let members = self.region.peers.iter().filter(|peer| peer.id != self.me.id);
        let unlisted = self.remotes.unlisted.values().filter(|_| !self.is_initialized());
        fx.send
            .extend(members.chain(unlisted).map(|peer| self.membership_query_to(*peer)));
    }

    pub(super) fn membership_query_to(&self, to: metapb::Peer) -> RaftMessage {
        RaftMessage {
            region_id: self.region.id,
            from: Some(self.me),
            to: Some(to),
            // A receiver with an older epoch cannot know whether this peer is a member.
            epoch: self.region.region_epoch.or(Some(self.remotes.epoch)),
            asks_membership: true,
            reject: self.asks_for_removal(),
            is_forked: self.is_forked(),
            // A quarantined peer never leads, so only this shows its history to the others.
            branch: (self.asks_for_removal()).then(|| self.fork.guard.branch(&self.node.raft).into()),
            ..RaftMessage::default()
        }
    }

    /// Returns the time since a follower was last known to be alive.
    pub(super) fn silence(&self, now: MonoTime, peer: u64) -> Duration {
        let is_unreachable = |peer| self.remotes.is_unreachable(peer);
        if !self.is_ticking() && !region::peer_of(&self.region, PeerId(peer)).is_some_and(is_unreachable) {
            return Duration::ZERO; // Its store's heartbeats stand in for its own messages.
        }
        now.since(self.remotes.last_contact.get(&peer).copied().unwrap_or(now))
    }
}
