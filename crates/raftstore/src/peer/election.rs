//! When a peer stands for election, and when it must not vote.
//!
//! A leader's lease counts on the silence of those who heard it: for an election timeout they neither campaign nor vote. That
//! timeout is drawn anew after each campaign, from the peer's seed. A campaign may fail though nobody leads, as when another voter
//! heard the dead leader a tick later, has a longer log, or campaigned at the same moment. Waiting a whole timeout again would
//! only make the outage longer, so such a peer tries again after a fraction of it. That fraction grows each time that it
//! gives up on votes, which on slow disks take longer.

use base::MonoTime;
use proto::metapb::PeerRole;
use raft::{INVALID_ID, StateRole};
use rand::Rng;

use super::Peer;

/// Ticks for which the next leader has time to stand for election, once it has all of the log. Until then nothing can be written, so the time is
/// short: a round on the network and a sync.
const SUCCESSION_TICKS: u32 = 3;

pub(super) struct Election {
    /// Ticks without a leader after which the crate campaigns, between the election timeout and half as much again.
    wait: u32,
    /// Tick at which a leader last spoke, in this life of the peer.
    heard_leader: Option<u64>,
    /// Tick of the next campaign while nobody leads and all leases are over.
    again: Option<u64>,
    /// How often since then it began anew while votes may have been on their way.
    impatience: u32,
    /// See [`Peer::must_withhold_vote`].
    votes_from: MonoTime,
    /// Ticks for which this leader has waited for its successor.
    succession: u32,
}

impl Election {
    pub fn new(wait: u32, votes_from: MonoTime) -> Election {
        Election {
            wait,
            heard_leader: None,
            again: None,
            impatience: 0,
            votes_from,
            succession: 0,
        }
    }

    pub fn wait(&self) -> u32 {
        self.wait
    }

    pub fn votes_from(&self) -> MonoTime {
        self.votes_from
    }

    /// Ticks since a leader last spoke.
    pub fn silence(&self, tick: u64) -> u64 {
        tick - self.heard_leader.unwrap_or(0)
    }

    pub fn heard_leader(&mut self, tick: u64) {
        self.heard_leader = Some(tick);
    }

    /// As if the leader had not spoken for so many ticks before this one.
    pub fn missed_leader(&mut self, tick: u64, ticks: u64) {
        self.heard_leader = tick.checked_sub(ticks);
    }
}

impl Peer {
    /// Counts the tick that has just begun; may campaign.
    pub(super) fn tick_election(&mut self) {
        let was = (self.node.raft.state, self.node.raft.term);
        let transfers = self.node.raft.lead_transferee.is_some();
        self.tick_succession();
        // The crate draws the wait from a source of its own; ours comes from the seed.
        self.node.raft.set_randomized_election_timeout(self.election.wait as usize);
        // The crate would give up on them after its timeout, however long they took before.
        let awaits_votes = was.0 == StateRole::Candidate && self.election.impatience > 0;
        if !self.is_installing() && !awaits_votes {
            self.node.tick();
        }
        if was.0 == StateRole::Leader && !self.is_leader() {
            self.hand_over();
        }
        // Given up.
        if transfers && self.is_leader() && self.node.raft.lead_transferee.is_none() {
            self.reporting.retry_after = Some(self.config.tick.0);
        }
        let campaigns = matches!(self.node.raft.state, StateRole::PreCandidate | StateRole::Candidate);
        if campaigns && was != (self.node.raft.state, self.node.raft.term) {
            let timeout = self.config.election_ticks;
            self.election.wait = self.rng.random_range(timeout..timeout + timeout / 2 + 1);
        }
        self.maybe_campaign_again();
    }

    /// Asks the successor again, as it passes that over in silence while it has a change of membership to apply, and in the end leads on. It may
    /// still take over later: this leader has no lease any more.
    fn tick_succession(&mut self) {
        let (last, raft) = (self.last_index(), &mut self.node.raft);
        let successor = raft.lead_transferee.filter(|_| raft.state == StateRole::Leader);
        let has_all = |id: &u64| raft.prs().get(*id).is_some_and(|progress| progress.matched == last);
        let Some(successor) = successor.filter(has_all) else {
            self.election.succession = 0;
            return;
        };
        self.election.succession += 1;
        match self.election.succession < SUCCESSION_TICKS {
            true => raft.send_timeout_now(successor),
            false => raft.abort_leader_transfer(),
        }
    }

    /// This leader gave up, as no quorum answered it. Its followers may have heard it all the same, and would wait a timeout from its last word on:
    /// one of them is to stand for election now.
    fn hand_over(&mut self) {
        let others = self.region.peers.iter().filter(|peer| peer.id != self.me.id);
        let voters = others.filter(|peer| peer.role() != PeerRole::Learner);
        if let Some(next) = voters.max_by_key(|peer| (self.remotes.last_contact.get(&peer.id), peer.id)) {
            self.node.raft.send_timeout_now(next.id);
        }
    }

    fn maybe_campaign_again(&mut self) {
        let timeout = u64::from(self.config.election_ticks);
        let silence = self.election.silence(self.ticks);
        if self.is_leader() || self.node.raft.leader_id != INVALID_ID || silence < timeout {
            (self.election.again, self.election.impatience) = (None, 0);
            return;
        }
        let is_due = self.election.again.is_some_and(|tick| tick <= self.ticks);
        if is_due {
            self.election.impatience += u32::from(self.node.raft.state == StateRole::Candidate);
            self.on_campaign();
        }
        if is_due || self.election.again.is_none() {
            let pause = self.rng.random_range(timeout / 5..timeout * 7 / 10 + 1).max(1);
            self.election.again = Some(self.ticks + (pause << self.election.impatience.min(3)));
        }
    }

    pub(super) fn on_campaign(&mut self) {
        if self.node.raft.promotable() && !self.is_installing() {
            // Refused by the crate only while a change of membership waits to be applied: then the timeout comes anyway.
            drop(self.node.campaign());
        }
    }

    /// The crate refuses votes only while it knows a leader. A voter forgets the one it heard a moment ago, whose lease counts on its silence,
    /// when it restarts, and when an answer tells of a later term. So it grants no vote until a lease that it may have supported is over.
    pub(super) fn must_withhold_vote(&self, now: MonoTime) -> bool {
        let timeout = u64::from(self.config.election_ticks);
        let has_just_heard = self.election.heard_leader.is_some_and(|tick| self.ticks < tick + timeout);
        self.node.raft.leader_id == INVALID_ID && (has_just_heard || now < self.election.votes_from)
    }
}
