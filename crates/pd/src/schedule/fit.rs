//! Matches a region's peers to its placement rules, and finds missing and surplus peers.
//!
//! The matching runs for every region heartbeat, so it does not allocate. Each rule in turn takes the best peers that no
//! earlier rule has taken: first those with the required role, then learners that could be promoted. A peer that no rule takes is
//! surplus.

use std::time::Duration;

use base::StoreId;
use proto::ferrite_pd::placement_rule::Role;
use proto::metapb::{Peer, PeerRole};

use crate::cluster::regions::RegionInfo;
use crate::cluster::rules::{PEERS_MAX, Rule};
use crate::cluster::stores::{DiskCondition, Liveness};
use crate::schedule::fleet::{Candidate, Fleet, location_unit};
use crate::schedule::operator::MOVE_TIMEOUT;

/// The assignment of a region's peers to its rules.
pub struct Fit<'a> {
    pub info: &'a RegionInfo,
    pub fleet: &'a Fleet,
    pub rules: &'a [Rule],
    /// The source store of a move in progress.
    moves_from: Option<StoreId>,
    /// The rule of each peer, by peer index.
    rule_of: [Option<u8>; PEERS_MAX],
    /// The number of peers of each rule, and the number of those that are healthy.
    held: [u8; PEERS_MAX],
    fine: [u8; PEERS_MAX],
}

/// A set of peers, with one bit per peer index.
type Mask = u32;

impl<'a> Fit<'a> {
    pub fn new(info: &'a RegionInfo, fleet: &'a Fleet, rules: &'a [Rule], moves_from: Option<StoreId>) -> Fit<'a> {
        let mut fit = Fit {
            info,
            fleet,
            rules,
            moves_from,
            rule_of: [None; PEERS_MAX],
            held: [0; PEERS_MAX],
            fine: [0; PEERS_MAX],
        };
        for learners_may_vote in [false, true] {
            for at in 0..rules.len() {
                fit.take(at, learners_may_vote);
            }
        }
        fit
    }

    /// Assigns the best matching unassigned peers to a rule.
    fn take(&mut self, rule_at: usize, learners_may_vote: bool) {
        let rule = &self.rules[rule_at];
        let vacancies = rule.count - usize::from(self.held[rule_at]);
        let kind = if rule.votes() && !learners_may_vote {
            PeerRole::Voter
        } else {
            PeerRole::Learner
        };
        let mut suits: Mask = 0;
        for (at, peer) in self.peers().iter().enumerate().take(PEERS_MAX) {
            let is_free = self.rule_of[at].is_none() && peer.role() == kind;
            if vacancies > 0 && is_free && self.store_of(peer).is_some_and(|store| rule.allows(&store.labels)) {
                suits |= 1 << at;
            }
        }
        while suits.count_ones() as usize > vacancies {
            let worst = self.indexes(suits).min_by_key(|at| self.rank(*at, suits, rule));
            suits &= !(1 << worst.expect("a mask with bits has places"));
        }
        for at in self.indexes(suits) {
            self.rule_of[at] = Some(rule_at as u8);
            self.held[rule_at] += 1;
            self.fine[rule_at] += u8::from(self.is_healthy(&self.peers()[at]));
        }
    }

    fn indexes(&self, mask: Mask) -> impl Iterator<Item = usize> + use<> {
        (0..PEERS_MAX).filter(move |at| mask & (1 << at) != 0)
    }

    /// Ranks a peer among the candidates for a rule. The lowest is dropped first. The criteria, in order:
    ///
    /// 1. Its store is down or draining.
    /// 2. It is the source of a move, even if it leads.
    /// 3. Its leadership does not suit the rule's role.
    /// 4. It is the least isolated from the others.
    /// 5. Its store has the highest score.
    fn rank(&self, at: usize, among: Mask, rule: &Rule) -> impl Ord + use<> {
        let peer = &self.peers()[at];
        let store = self.store_of(peer);
        let tier = match store {
            None => 0,
            Some(store) if self.is_dead(peer, store) => 1,
            Some(store) if store.is_draining => 2,
            Some(_) => 3,
        };
        let suits = match rule.role {
            Role::Leader => (store.is_some_and(Candidate::may_lead), self.is_leader(peer)),
            Role::Follower => (true, !self.is_leader(peer)),
            Role::Voter | Role::Learner => (true, true),
        };
        let stays = !self.is_move_source(peer);
        let others = among & !(1 << at);
        let isolation = store.map_or(0, |store| self.isolation(store, others, rule));
        let region_score = std::cmp::Reverse(store.map(Candidate::region_score));
        (tier, stays, suits, isolation, region_score, self.is_leader(peer), peer.id)
    }

    pub fn peers(&self) -> &'a [Peer] {
        &self.info.region.peers
    }

    pub fn voters(&self) -> impl Iterator<Item = &'a Peer> + Clone + use<'a> {
        self.peers().iter().filter(|peer| peer.role() != PeerRole::Learner)
    }

    /// Returns true if the region is in the middle of a joint change.
    pub fn is_joint(&self) -> bool {
        self.voters().any(|peer| peer.role() != PeerRole::Voter)
    }

    /// Returns true if the peer's store sends heartbeats.
    pub fn is_connected(&self, peer: &Peer) -> bool {
        self.store_of(peer).is_some_and(|store| store.liveness == Liveness::Up)
    }

    /// Returns true if the stores of most voters send heartbeats.
    pub fn has_majority(&self) -> bool {
        2 * self.voters().filter(|voter| self.is_connected(voter)).count() > self.voters().count()
    }

    /// Returns true if, in addition, the confirmed breaks leave one of them connected to a majority.
    pub fn has_quorum(&self) -> bool {
        let up = self.voters().filter(|voter| self.is_connected(voter));
        let up = up.map(|voter| voter.store_id);
        self.has_majority() && self.fleet.confirmed_links().has_quorum(up, self.voters().count())
    }

    /// Returns the number of peers from which a broken link separates `store`.
    pub fn peers_cut_off_from(&self, store: StoreId) -> usize {
        let links = self.fleet.avoided_links();
        self.peers()
            .iter()
            .filter(|peer| !links.connects(store.0, peer.store_id))
            .count()
    }

    /// Returns true if `store` is connected to every peer that the leader is connected to. Optional transfers require that.
    pub fn keeps_followers(&self, store: StoreId) -> bool {
        let (links, leader) = (self.fleet.avoided_links(), self.info.leader.store_id);
        let keeps = |peer: &Peer| links.connects(store.0, peer.store_id) || !links.connects(leader, peer.store_id);
        self.peers().iter().all(keeps) && self.fleet.links_allow_leader(self.info, store)
    }

    /// Returns true if a confirmed break separates the peer from the leader.
    pub fn is_cut_off(&self, peer: &Peer) -> bool {
        !self
            .fleet
            .confirmed_links()
            .connects(self.info.leader.store_id, peer.store_id)
    }

    pub fn store_of(&self, peer: &Peer) -> Option<&'a Candidate> {
        self.fleet.get(StoreId(peer.store_id))
    }

    /// Returns true if the peer counts towards its rule: it is not dead, and its store is not draining.
    pub fn is_healthy(&self, peer: &Peer) -> bool {
        self.store_of(peer)
            .is_some_and(|store| store.stays() && !self.is_dead(peer, store))
    }

    /// Returns true if the peer has been unreachable long enough to be replaced. A new PD leader does not know how long a store
    /// has been disconnected, but the region's leader does.
    fn is_dead(&self, peer: &Peer, store: &Candidate) -> bool {
        match store.liveness {
            Liveness::Up => false,
            Liveness::Disconnected => self.down_time(peer) >= store.down_after,
            Liveness::Down => true,
        }
    }

    /// Returns how long the region's leader has reported the peer as down, or zero.
    fn down_time(&self, peer: &Peer) -> Duration {
        let down = self.info.down_peers.iter().find(|down| down.peer.id == peer.id);
        Duration::from_secs(down.map_or(0, |down| down.down_seconds))
    }

    pub fn is_leader(&self, peer: &Peer) -> bool {
        peer.id == self.info.leader.id
    }

    /// Returns true if the peer is the source of a move in progress.
    pub fn is_move_source(&self, peer: &Peer) -> bool {
        self.moves_from == Some(StoreId(peer.store_id))
    }

    /// Returns true if the peer will not catch up although its store is alive. Either it has been down for as long as a move may
    /// take, or it lacks data and its store is full.
    pub fn is_lost(&self, peer: &Peer) -> bool {
        let is_stuck = || !self.has_caught_up(peer) && self.store_of(peer).is_some_and(Candidate::is_full);
        self.down_time(peer) >= MOVE_TIMEOUT || is_stuck()
    }

    pub fn has_caught_up(&self, peer: &Peer) -> bool {
        let is_down = self.info.down_peers.iter().any(|down| down.peer.id == peer.id);
        !is_down && self.info.pending_peers.iter().all(|pending| pending.id != peer.id)
    }

    /// Returns true if no peer is down or lagging.
    pub fn all_caught_up(&self) -> bool {
        self.info.down_peers.is_empty() && self.info.pending_peers.is_empty()
    }

    /// Returns the rule of the peer at index `at`.
    pub fn rule_at(&self, at: usize) -> Option<&'a Rule> {
        let rule = self.rule_of.get(at).copied().flatten()?;
        Some(&self.rules[usize::from(rule)])
    }

    /// Returns the assigned peers with their indexes and rules.
    pub fn assigned(&self) -> impl Iterator<Item = (usize, &'a Peer, &'a Rule)> + '_ {
        let peers = self.peers().iter().enumerate();
        peers.filter_map(|(at, peer)| Some((at, peer, self.rule_at(at)?)))
    }

    /// Returns the peers that match no rule.
    pub fn surplus(&self) -> impl Iterator<Item = (usize, &'a Peer)> + '_ {
        let peers = self.peers().iter().enumerate();
        peers.filter(|(at, _)| self.rule_at(*at).is_none())
    }

    /// Returns the first rule that has too few healthy peers.
    pub fn unsatisfied_rule(&self) -> Option<&'a Rule> {
        let lacks = |(at, rule): &(usize, &Rule)| usize::from(self.fine[*at]) < rule.count;
        self.rules.iter().enumerate().find(lacks).map(|(_, rule)| rule)
    }

    /// Returns true if every rule has its number of peers in the right role, and no peer is surplus.
    pub fn is_exact(&self) -> bool {
        let full = |(at, rule): (usize, &Rule)| usize::from(self.held[at]) == rule.count;
        let kind = |(_, peer, rule): (usize, &Peer, &Rule)| {
            peer.role() == if rule.votes() { PeerRole::Voter } else { PeerRole::Learner }
        };
        self.rules.iter().enumerate().all(full) && self.surplus().next().is_none() && self.assigned().all(kind)
    }

    /// Returns true if the rules allow the peer at index `at` to lead.
    pub fn may_lead(&self, at: usize) -> bool {
        let is_leaders = |rule: &Rule| rule.role == Role::Leader;
        match self.rule_at(at).map(|rule| rule.role) {
            Some(Role::Leader) => true,
            Some(Role::Voter) => !self.rules.iter().any(is_leaders),
            _ => false,
        }
    }

    /// Returns the peers of `rule`, except the one at index `without`.
    pub fn others_of(&self, rule: &Rule, without: Option<usize>) -> Mask {
        let same = |at: &usize| Some(*at) != without && self.rule_at(*at).is_some_and(|other| std::ptr::eq(other, rule));
        (0..self.peers().len().min(PEERS_MAX))
            .filter(same)
            .fold(0, |mask, at| mask | (1 << at))
    }

    /// Returns the healthy peers of `rule`. A new peer should be isolated from these.
    pub fn staying_of(&self, rule: &Rule) -> Mask {
        let stays = |at: &usize| self.is_healthy(&self.peers()[*at]);
        let all = self.indexes(self.others_of(rule, None));
        all.filter(stays).fold(0, |mask, at| mask | (1 << at))
    }

    /// Returns the isolation of `store` from the peers in `others`: the number of location levels at which it differs from the
    /// nearest of them, counted from the first difference. With higher isolation, one failure affects fewer peers.
    pub fn isolation(&self, store: &Candidate, others: Mask, rule: &Rule) -> usize {
        let stores = self.indexes(others).filter_map(|at| self.store_of(&self.peers()[at]));
        let others = stores.filter(|other| other.store != store.store);
        let levels = |other: &Candidate| levels_apart(store, other, rule);
        others.map(levels).min().unwrap_or_else(|| levels_of(store, rule))
    }

    /// Returns true if `store` has no peer of the region and could take one for `rule`, now or later.
    fn is_open(&self, store: &Candidate, rule: &Rule) -> bool {
        let holds = || self.peers().iter().any(|peer| peer.store_id == store.store.0);
        store.is_open() && !holds() && rule.allows(&store.labels) && self.fleet.leader_reaches(self.info, store.store)
    }

    /// Returns true if a peer of `rule` may move to `store` now. A store that is slow, or cut off from a follower, gets
    /// only the peers that the rules require.
    pub fn is_free(&self, store: &Candidate, rule: &Rule) -> bool {
        let is_able = store.takes_peers() && store.disk == DiskCondition::Healthy && serves(store, rule);
        is_able && self.is_open(store, rule) && self.peers_cut_off_from(store.store) == 0
    }

    /// Returns all stores that a peer of `rule` may move to now.
    pub fn free_stores(&self, rule: &'a Rule) -> impl Iterator<Item = &'a Candidate> + '_ {
        self.fleet.all().iter().filter(move |store| self.is_free(store, rule))
    }

    /// Returns the stores that could take a new peer of `rule`, now or later, and are the most isolated from the peers in `others`.
    pub fn targets(&self, rule: &'a Rule, others: Mask) -> Vec<&'a Candidate> {
        let (mut furthest, mut targets) = (0, Vec::new());
        for store in self.fleet.all().iter().filter(|store| self.is_open(store, rule)) {
            let isolation = self.isolation(store, others, rule);
            if isolation > furthest {
                furthest = isolation;
                targets.clear();
            }
            if isolation == furthest {
                targets.push(store);
            }
        }
        targets
    }

    /// Returns the best of the [targets](Fit::targets), or `None` if all are busy: a peer placed elsewhere would have to move again.
    pub fn best_target(&self, rule: &'a Rule, others: Mask) -> Option<&'a Candidate> {
        let free = self.targets(rule, others).into_iter().filter(|store| store.takes_peers());
        free.min_by_key(|store| (self.peers_cut_off_from(store.store), store.region_score(), store.store))
    }
}

/// Returns true if a peer on `store` could fill the rule's role. A peer that cannot lead could never replace the leader.
pub fn serves(store: &Candidate, rule: &Rule) -> bool {
    rule.role != Role::Leader || store.may_lead()
}

/// Returns the number of location levels that `store` has labels for.
pub fn levels_of(store: &Candidate, rule: &Rule) -> usize {
    match rule.location_labels.as_slice() {
        [] => store.location.len(),
        own => own.iter().map_while(|key| location_unit(&store.labels, key)).count(),
    }
}

pub fn levels_apart(store: &Candidate, other: &Candidate, rule: &Rule) -> usize {
    let same = match rule.location_labels.as_slice() {
        [] => store.location.iter().zip(&other.location).take_while(|(a, b)| a == b).count(),
        own => {
            let units = own
                .iter()
                .map(|key| (location_unit(&store.labels, key), location_unit(&other.labels, key)));
            units.take_while(|(a, b)| a.is_some() && a == b).count()
        }
    };
    levels_of(store, rule) - same
}
