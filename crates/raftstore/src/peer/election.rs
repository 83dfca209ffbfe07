//! Decides when a peer campaigns, within the rules of [`crate::timers`].
//!
//! The randomized timeout is drawn from the peer's seed after each campaign.
//!
//! A campaign can fail although there is no leader: another voter may have received the old leader's last message a tick later,
//! have a longer log, or campaign at the same time. Waiting another full timeout would prolong the outage, so the peer retries
//! after a fraction of it. The delay doubles each time the peer abandons a vote. [`SyncTimes`] adds the time that votes
//! take on slow disks.

use std::time::Duration;

use proto::metapb::PeerRole;
use raft::{INVALID_ID, StateRole};
use rand::RngExt;

use super::Peer;
use crate::sync_times::SyncTimes;

#[derive(Default)]
pub(super) struct Election {
    /// The tick of the next campaign, while there is no leader and all leases have expired.
    retry_tick: Option<u64>,
    /// The number of campaigns since the last leader that were abandoned while votes may have been in flight.
    abandoned_votes: u32,
    pub sync_times: SyncTimes,
}

impl Peer {
    /// Advances the election timer by one tick, which may start a campaign.
    pub(super) fn tick_election(&mut self) {
        if self.is_quarantined() {
            return;
        }
        if self
            .election
            .sync_times
            .on_tick(&self.node.raft, self.writes.unsynced_ticks(self.ticks))
        {
            self.election.retry_tick = None;
            return;
        }
        let was = (self.node.raft.state, self.node.raft.term);
        let transfers = self.node.raft.lead_transferee.is_some();
        self.tick_leader_transfer();
        self.timers.arm(&mut self.node.raft);
        // The crate would abandon the vote after its timeout, even if earlier votes took longer than that.
        let awaits_votes = was.0 == StateRole::Candidate && self.election.abandoned_votes > 0;
        if !self.is_installing() && !awaits_votes {
            self.election.sync_times.tick_raft(&mut self.node.raft);
        }
        if was.0 == StateRole::Leader && !self.is_leader() {
            self.prompt_follower_to_campaign();
        }
        // The leader transfer was aborted.
        if transfers && self.is_leader() && self.node.raft.lead_transferee.is_none() {
            self.retry_operator_soon();
        }
        let campaigns = matches!(self.node.raft.state, StateRole::PreCandidate | StateRole::Candidate);
        if campaigns && was != (self.node.raft.state, self.node.raft.term) {
            let timeout = self.config.election_ticks;
            self.timers
                .set_wait(self.rng.random_range(timeout..timeout + timeout / 2 + 1));
        }
        self.maybe_campaign_again();
    }

    /// Counts a time without ticks, in which no leader sent a message, towards the election timeout.
    pub(super) fn count_as_silence(&mut self, waited: Duration) {
        self.timers
            .count_as_silence(&mut self.node.raft, &self.config, &mut self.ticks, waited);
    }

    /// Asks a follower to campaign immediately, after this leader has stepped down for lack of a quorum. The followers may still
    /// have received its heartbeats, and would otherwise wait a full election timeout.
    fn prompt_follower_to_campaign(&mut self) {
        let others = self.region.peers.iter().filter(|peer| peer.id != self.me.id);
        let voters = others.filter(|peer| peer.role() != PeerRole::Learner);
        if let Some(next) = voters.max_by_key(|peer| (self.remotes.last_contact.get(&peer.id), peer.id)) {
            self.node.raft.send_timeout_now(next.id);
        }
    }

    fn maybe_campaign_again(&mut self) {
        let timeout = u64::from(self.config.election_ticks);
        let silence = self.timers.silence(self.ticks);
        if self.is_leader() || self.node.raft.leader_id != INVALID_ID || silence < timeout {
            (self.election.retry_tick, self.election.abandoned_votes) = (None, 0);
            return;
        }
        let is_due = self.election.retry_tick.is_some_and(|tick| tick <= self.ticks);
        if is_due {
            self.election.abandoned_votes += u32::from(self.node.raft.state == StateRole::Candidate);
            self.on_campaign();
        }
        if is_due || self.election.retry_tick.is_none() {
            let pause = self.rng.random_range(timeout / 5..timeout * 7 / 10 + 1).max(1);
            self.election.retry_tick = Some(self.ticks + (pause << self.election.abandoned_votes.min(3)));
        }
    }

    pub(super) fn on_campaign(&mut self) {
        if self.node.raft.promotable() && !self.is_installing() && !self.is_quarantined() {
            self.timers.maybe_campaign(&mut self.node);
        }
    }
}
