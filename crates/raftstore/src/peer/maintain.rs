//! The tick: it drives the periodic work of the other modules, proposal timeouts and membership checks.

use std::time::Duration;

use base::MonoTime;
use engine::kv::Error;
use proto::metapb;

use super::propose::Proposal;
use super::{Effects, Peer};
use crate::RaftMessage;

/// Ticks between looks at the log's length.
pub(super) const COMPACT_TICKS: u64 = 10;
/// A peer that no leader speaks to for this many election timeouts asks whether it is a member, and again after as many.
const ASK_ELECTIONS: u64 = 4;
/// Each time that it asked so often in vain it has the placement driver asked whom to ask: its fellows may all have moved away.
const ASK_IN_VAIN: u64 = 3;
/// How long a proposal may take if its leader no longer leads, in election timeouts: the next leader settles it mostly.
const OUTCOME_ELECTIONS: u32 = 3;

impl Peer {
    pub(super) fn on_tick(&mut self, now: MonoTime, fx: &mut Effects) {
        if !self.tick_hibernation(now, fx) {
            return;
        }
        self.ticks += 1;
        self.lease.end().on_tick(now);
        self.tick_election();
        self.tick_reads(fx);
        self.tick_size(fx);
        self.tick_merge(now, fx);
        self.tick_rebuild(now, fx);
        self.tick_membership(fx);
        self.tick_generated();
        self.tick_proposals(now, fx);
        if self.ticks.is_multiple_of(COMPACT_TICKS) {
            self.maybe_compact(now, fx);
            self.evict(now);
        }
        if self.is_leader() && now.since(self.reporting.last) >= self.report_interval(now) {
            self.report(now, fx);
        }
    }

    /// Who waits for what this peer proposed while it led is told after a while that the outcome is not known. A region without a quorum could
    /// have it wait for days, and with it latches and room that others need. A later leadership here reads only once all of it is settled.
    fn tick_proposals(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.is_leader() {
            return;
        }
        let patience = self.config.election_timeout() * OUTCOME_ELECTIONS;
        let is_due = |proposal: &mut Proposal| now.since(proposal.asked) >= patience;
        while let Some(proposal) = self.proposals.pending.pop_front_if(is_due) {
            self.refuse_proposal(proposal, Error::Deadline, fx);
        }
    }

    /// A learner that was removed while it was away never campaigns, so that nobody would tell it. Nor does a peer that was removed before
    /// it had its data.
    fn tick_membership(&self, fx: &mut Effects) {
        let pause = ASK_ELECTIONS * u64::from(self.config.election_ticks);
        let silence = self.election.silence(self.ticks);
        if self.is_leader() || silence == 0 || !silence.is_multiple_of(pause) {
            return;
        }
        if silence.is_multiple_of(ASK_IN_VAIN * pause) {
            fx.ask_placement = Some(self.membership_question(metapb::Peer::default()).into());
        }
        let members = self.region.peers.iter().filter(|peer| peer.id != self.me.id);
        let strangers = self.remotes.unlisted.values().filter(|_| !self.is_initialized());
        fx.send
            .extend(members.chain(strangers).map(|peer| self.membership_question(*peer)));
    }

    pub(super) fn membership_question(&self, to: metapb::Peer) -> RaftMessage {
        RaftMessage {
            region_id: self.region.id,
            from: Some(self.me),
            to: Some(to),
            // Who knows an older one than this does not know whether this peer is a member.
            epoch: self.region.region_epoch.or(Some(self.remotes.epoch)),
            asks_membership: true,
            ..RaftMessage::default()
        }
    }

    pub(super) fn silence(&self, now: MonoTime, peer: u64) -> Duration {
        if self.is_hibernating() {
            return Duration::ZERO; // agreed
        }
        now.since(self.remotes.last_contact.get(&peer).copied().unwrap_or(now))
    }
}
