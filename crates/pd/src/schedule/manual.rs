//! Manual operators: requests to scatter a region within a group, to move it to given stores, or to split or merge it.
//!
//! A request lasts until the region is in place, the request becomes impossible, or it times out. Until then, only the rule
//! checker may also move the region. Requests and scatter groups are not replicated. The caller can poll the result and retry.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId};
use proto::metapb::{Peer, PeerRole, Region};

use crate::Error;
use crate::cluster::regions::{RegionInfo, invalid_reason};
use crate::cluster::rules::Rule;
use crate::schedule::fit::{Fit, levels_apart, serves};
use crate::schedule::fleet::Candidate;
use crate::schedule::operator::{MOVE_TIMEOUT, OperatorKind, Plan, Progress};

/// The limit on pending requests. Further ones are rejected.
const REQUESTS_MAX: usize = 100_000;
/// The limit on scatter groups, and how long an unused group is kept.
const GROUPS_MAX: usize = 1024;
const GROUP_MAX: Duration = Duration::from_secs(3600);

/// Pairs of source and target stores.
type Moves = Vec<(StoreId, StoreId)>;
/// Pairs of a peer index and its target store.
type Places = Vec<(usize, StoreId)>;

/// The requested placement of one region.
#[derive(Clone, Debug, PartialEq)]
struct ManualOperator {
    kind: OperatorKind,
    /// The peer moves, which run one after the other.
    moves: Moves,
    leader: Option<StoreId>,
    until: MonoTime,
    last_step: Option<LastStep>,
}

/// What follows once the peers are in place.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LastStep {
    Halve,
    MergeInto(RegionId),
    /// Adds a peer that a rule lacks.
    AddPeer(StoreId),
}

/// What a scatter request moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scattered {
    All,
    Leaders,
    Peers,
    Learners,
}

/// The regions that were scattered under one group name.
#[derive(Debug, Default)]
struct ScatterGroup {
    used: MonoTime,
    /// The stores of each region, and the store of its leader.
    placed: BTreeMap<RegionId, (Vec<StoreId>, StoreId)>,
    peers: BTreeMap<StoreId, u64>,
    leaders: BTreeMap<StoreId, u64>,
}

/// The next step of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Next {
    Do(Plan, OperatorKind),
    Finish(LastStep),
    /// The target store cannot take the peer or the leadership yet.
    Wait,
    /// The request has ended.
    End(OperatorKind, Progress),
}

/// The pending requests and the scatter groups.
#[derive(Debug, Default)]
pub struct ManualOperators {
    requests: BTreeMap<RegionId, ManualOperator>,
    groups: BTreeMap<String, ScatterGroup>,
}

impl ManualOperators {
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns the origin of the region's pending request.
    pub fn kind(&self, region: RegionId) -> Option<OperatorKind> {
        self.requests.get(&region).map(|request| request.kind)
    }

    /// Cancels the region's pending request, and returns its origin.
    pub fn cancel(&mut self, region: RegionId) -> Option<OperatorKind> {
        self.requests.remove(&region).map(|request| request.kind)
    }

    /// Returns true if the region's request adds a missing peer, or if it moves no peer and all peers are healthy voters. Such a
    /// request must not wait for missing replicas, because a cluster with too few stores never gets them.
    pub fn can_precede_repair(&self, fit: &Fit<'_>) -> bool {
        let Some(request) = self.requests.get(&fit.info.id()) else {
            return false;
        };
        let is_healthy = fit.all_caught_up() && fit.peers().iter().all(|peer| peer.role() == PeerRole::Voter);
        matches!(request.last_step, Some(LastStep::AddPeer(_))) || (request.moves.is_empty() && is_healthy)
    }

    /// Returns true if `plan` would undo a completed part of the region's request.
    pub fn is_undone_by(&self, info: &RegionInfo, plan: &Plan) -> bool {
        let Some(request) = self.requests.get(&info.id()) else {
            return false;
        };
        match plan {
            Plan::AddLearner {
                instead_of: Some(from), ..
            } => request.moves.iter().any(|(_, to)| to == from),
            Plan::TransferLeader(_) => request.leader == Some(StoreId(info.leader.store_id)),
            _ => false,
        }
    }

    /// Drops expired requests, requests for regions that no longer exist, and unused groups. Returns the expired requests.
    pub fn prune(&mut self, now: MonoTime, exists: impl Fn(RegionId) -> bool) -> Vec<(RegionId, OperatorKind)> {
        self.requests.retain(|region, _| exists(*region));
        self.groups.retain(|_, group| now.since(group.used) < GROUP_MAX);
        let expired = self.requests.extract_if(.., |_, request| request.until <= now);
        expired.map(|(region, request)| (region, request.kind)).collect()
    }

    /// Transfers leadership to the peer on `to`.
    pub fn lead(&mut self, now: MonoTime, fit: &Fit<'_>, to: StoreId) -> Result<(), Error> {
        let at = fit.peers().iter().position(|peer| peer.store_id == to.0);
        let at = at.ok_or_else(|| invalid_reason(format!("region {} has no peer on store {to}", fit.info.id())))?;
        let is_voter = fit.peers()[at].role() == PeerRole::Voter;
        if !is_voter || !fit.may_lead(at) || !fit.store_of(&fit.peers()[at]).is_some_and(Candidate::may_lead) {
            return Err(invalid_reason(format!("the peer on store {to} must not be the leader")));
        }
        if !fit.fleet.links_allow_leader(fit.info, to) {
            return Err(invalid_reason(format!(
                "store {to} is down, or has a broken link to the region's leader or to its majority; see `ferrite ctl status`"
            )));
        }
        let leader = StoreId(fit.info.leader.store_id);
        if fit.fleet.grants(leader) && !fit.fleet.grants(to) {
            return Err(invalid_reason(format!("leaders must be on store {leader} (`grant-leader`)")));
        }
        self.put(now, fit, OperatorKind::Manual, Vec::new(), Some(to))
    }

    /// Moves the peer on `from` to `to`.
    pub fn transfer(&mut self, now: MonoTime, fit: &Fit<'_>, from: StoreId, to: StoreId) -> Result<(), Error> {
        check_move(fit, from, to)?;
        self.put(now, fit, OperatorKind::Manual, vec![(from, to)], None)
    }

    /// Moves the peer on `from` to the best other store.
    pub fn evict(&mut self, now: MonoTime, fit: &Fit<'_>, from: StoreId) -> Result<(), Error> {
        let id = fit.info.id();
        let found = fit.assigned().find(|(_, peer, _)| peer.store_id == from.0);
        let (at, _, rule) = found.ok_or_else(|| invalid_reason(format!("region {id} has no peer on store {from}")))?;
        let to = fit.best_target(rule, fit.others_of(rule, Some(at)));
        let to = to.ok_or_else(|| invalid_reason(format!("region {id} needs that peer, and no other store can take it")))?;
        self.transfer(now, fit, from, to.store)
    }

    /// Gives the region a peer on `to`. The rules set the number of peers, so unless one is missing, the worst one is replaced.
    pub fn add(&mut self, now: MonoTime, fit: &Fit<'_>, to: StoreId, votes: bool) -> Result<(), Error> {
        if let Some(rule) = fit.unsatisfied_rule().filter(|rule| rule.votes() == votes) {
            check_target(fit, Some(rule), to)?;
            return self.reshape(now, fit, &fit.info.region, LastStep::AddPeer(to));
        }
        let worth = |(at, peer, rule): &(usize, &Peer, &Rule)| {
            let others = fit.others_of(rule, Some(*at));
            let isolation = fit.fleet.get(to).map(|store| fit.isolation(store, others, rule));
            let score = fit.store_of(peer).map(Candidate::region_score);
            let is_eligible = check_target(fit, Some(rule), to).is_ok();
            (
                !is_eligible,
                fit.has_caught_up(peer),
                Reverse(isolation),
                fit.is_leader(peer),
                Reverse(score),
            )
        };
        let replaced = fit.assigned().filter(|(.., rule)| rule.votes() == votes).min_by_key(worth);
        let (_, peer, _) = replaced.ok_or_else(|| {
            let id = fit.info.id();
            invalid_reason(format!(
                "no placement rule gives region {id} a learner, so PD would remove it; add a rule first"
            ))
        })?;
        self.transfer(now, fit, StoreId(peer.store_id), to)
    }

    /// Moves the peers to exactly these stores.
    pub fn place(&mut self, now: MonoTime, fit: &Fit<'_>, stores: &BTreeSet<StoreId>) -> Result<(), Error> {
        self.put(now, fit, OperatorKind::Manual, moves_to(fit, stores)?, None)
    }

    /// Moves the peers to the stores of `like`, and then takes `step`.
    pub fn reshape(&mut self, now: MonoTime, fit: &Fit<'_>, like: &Region, step: LastStep) -> Result<(), Error> {
        self.place(now, fit, &stores_of(like))?;
        self.requests
            .entry(fit.info.id())
            .and_modify(|request| request.last_step = Some(step));
        Ok(())
    }

    /// Moves `what` to the stores that have the fewest regions of the group `name`.
    pub fn scatter(&mut self, now: MonoTime, fit: &Fit<'_>, name: &str, what: Scattered) -> Result<(), Error> {
        if self.groups.len() >= GROUPS_MAX && !self.groups.contains_key(name) {
            let oldest = self
                .groups
                .iter()
                .min_by_key(|(_, group)| group.used)
                .map(|(name, _)| name.clone());
            self.groups.remove(&oldest.unwrap_or_default());
        }
        let id = fit.info.id();
        let group = self.groups.entry(name.to_owned()).or_default();
        group.used = now;
        group.forget(id);
        if group.placed.len() >= REQUESTS_MAX {
            *group = ScatterGroup {
                used: now,
                ..ScatterGroup::default()
            };
        }
        let (stores, moves) = group.choose_stores(fit, what);
        let leader = group.choose_leader(fit, &stores);
        group.remember(id, stores.iter().map(|(_, store)| *store).collect(), leader);
        let leader = matches!(what, Scattered::All | Scattered::Leaders).then_some(leader);
        self.put(now, fit, OperatorKind::Scatter, moves, leader)
    }

    fn put(
        &mut self,
        now: MonoTime,
        fit: &Fit<'_>,
        kind: OperatorKind,
        moves: Moves,
        leader: Option<StoreId>,
    ) -> Result<(), Error> {
        if self.requests.len() >= REQUESTS_MAX {
            return Err(Error::Busy);
        }
        let until = now + MOVE_TIMEOUT;
        let request = ManualOperator {
            kind,
            moves,
            leader,
            until,
            last_step: None,
        };
        self.requests.insert(fit.info.id(), request);
        Ok(())
    }

    /// Returns the next step of the region's request. Call it only if the rule checker has no step for the region.
    pub fn next(&mut self, now: MonoTime, fit: &Fit<'_>) -> Option<Next> {
        let request = self.requests.get(&fit.info.id())?;
        let next = request.next(now, fit);
        // A merge is repeated until the region is gone. A repeated split would split again, and the rule checker takes over a new peer.
        if let Next::End(..) | Next::Finish(LastStep::Halve | LastStep::AddPeer(_)) = next {
            self.requests.remove(&fit.info.id());
        }
        Some(next)
    }
}

impl ManualOperator {
    fn next(&self, now: MonoTime, fit: &Fit<'_>) -> Next {
        if self.until <= now {
            return Next::End(self.kind, Progress::TimedOut);
        }
        // A request outlasts a break that is only suspected.
        let is_cut_off = |store: StoreId| !fit.fleet.confirmed_links().connects(fit.info.leader.store_id, store.0);
        let holds = |store: StoreId| fit.peers().iter().find(|peer| peer.store_id == store.0);
        if let Some((from, to)) = self.moves.iter().find(|(_, to)| holds(*to).is_none()) {
            return match fit.fleet.get(*to).filter(|_| !is_cut_off(*to)) {
                Some(store) if store.takes_peers() && holds(*from).is_some() && fit.fleet.leader_reaches(fit.info, *to) => {
                    let (to, instead_of) = (*to, Some(*from));
                    Next::Do(Plan::AddLearner { to, instead_of }, self.kind)
                }
                Some(store) if store.is_open() && holds(*from).is_some() => Next::Wait,
                _ => Next::End(self.kind, Progress::Cancelled),
            };
        }
        // The rule checker has already removed the replaced peers.
        match self.leader.map(|leader| (leader, holds(leader))) {
            None => self.last_step.map_or(Next::End(self.kind, Progress::Done), Next::Finish),
            Some((_, Some(peer))) if fit.is_leader(peer) => Next::End(self.kind, Progress::Done),
            Some((leader, Some(peer))) if fit.fleet.get(leader).is_some_and(Candidate::may_lead) && !is_cut_off(leader) => {
                if fit.has_caught_up(peer) && fit.fleet.links_allow_leader(fit.info, leader) {
                    Next::Do(Plan::TransferLeader(*peer), self.kind)
                } else {
                    Next::Wait
                }
            }
            Some(_) => Next::End(self.kind, Progress::Cancelled),
        }
    }
}

impl ScatterGroup {
    /// Returns the target store of each peer that has a rule, and the moves that are needed.
    fn choose_stores(&self, fit: &Fit<'_>, what: Scattered) -> (Places, Moves) {
        let held = |store: StoreId| self.peers.get(&store).copied().unwrap_or_default();
        let (mut stores, mut moves) = (Vec::new(), Vec::new());
        for (at, peer, rule) in fit.assigned() {
            let here = StoreId(peer.store_id);
            if what == Scattered::Leaders || (what == Scattered::Learners && rule.votes()) {
                stores.push((at, here));
                continue;
            }
            let others = fit.others_of(rule, Some(at));
            let isolation = |store: &Candidate| fit.isolation(store, others, rule);
            let kept = fit.fleet.get(here).map_or(0, isolation);
            // Isolation must hold against the targets of the earlier peers, as well as against the current stores.
            let suits_chosen = |store: &Candidate| {
                stores.iter().all(|(other, chosen)| {
                    let is_of_rule = fit.rule_at(*other).is_some_and(|of| std::ptr::eq(of, rule));
                    let chosen = fit.fleet.get(*chosen).filter(|_| is_of_rule);
                    chosen.is_none_or(|chosen| levels_apart(store, chosen, rule) >= kept)
                })
            };
            let is_free = |store: &&Candidate| {
                let is_taken = fit.peers().iter().any(|peer| peer.store_id == store.store.0);
                let is_chosen = stores.iter().any(|(_, chosen)| *chosen == store.store);
                let from = fit.fleet.get(here);
                let has_space = store.is_open() && from.is_none_or(|from| store.keeps(fit.info.approximate_bytes, from));
                let is_open = has_space && !is_taken && !is_chosen && rule.allows(&store.labels);
                let is_connected = fit.peers_cut_off_from(store.store) == 0;
                is_open && is_connected && serves(store, rule) && isolation(store) >= kept && suits_chosen(store)
            };
            let free = fit.fleet.all().iter().filter(is_free);
            let best = free.min_by_key(|store| (held(store.store), store.weight, store.store));
            let to = best.map(|store| store.store).filter(|to| held(*to) < held(here));
            moves.extend(to.map(|to| (here, to)));
            stores.push((at, to.unwrap_or(here)));
        }
        (stores, moves)
    }

    fn choose_leader(&self, fit: &Fit<'_>, stores: &[(usize, StoreId)]) -> StoreId {
        let leads = |store: StoreId| self.leaders.get(&store).copied().unwrap_or_default();
        let able = |(at, store): &&(usize, StoreId)| {
            let is_voter = |peer: &Peer| peer.role() == PeerRole::Voter;
            let store = fit.fleet.get(*store).is_some_and(Candidate::may_lead) && fit.keeps_followers(*store);
            store && fit.may_lead(*at) && fit.peers().get(*at).is_some_and(is_voter)
        };
        let now = StoreId(fit.info.leader.store_id);
        let of_store = |store: StoreId| fit.fleet.get(store).map_or(0, |store| store.leaders);
        let able = stores.iter().filter(able).map(|(_, store)| *store);
        let best = able.min_by_key(|store| {
            (
                !fit.fleet.grants(*store),
                leads(*store),
                *store != now,
                of_store(*store),
                *store,
            )
        });
        best.unwrap_or(now)
    }

    fn forget(&mut self, region: RegionId) {
        let Some((stores, leader)) = self.placed.remove(&region) else {
            return;
        };
        let lower = |sums: &mut BTreeMap<StoreId, u64>, store| {
            if let Some(sum) = sums.get_mut(&store) {
                *sum = sum.saturating_sub(1);
            }
        };
        stores.into_iter().for_each(|store| lower(&mut self.peers, store));
        lower(&mut self.leaders, leader);
    }

    fn remember(&mut self, region: RegionId, stores: Vec<StoreId>, leader: StoreId) {
        for store in &stores {
            *self.peers.entry(*store).or_default() += 1;
        }
        *self.leaders.entry(leader).or_default() += 1;
        self.placed.insert(region, (stores, leader));
    }
}

fn stores_of(region: &Region) -> BTreeSet<StoreId> {
    region.peers.iter().map(|peer| StoreId(peer.store_id)).collect()
}

/// Pairs each store that the region must leave with an eligible one of `stores`.
fn moves_to(fit: &Fit<'_>, stores: &BTreeSet<StoreId>) -> Result<Moves, Error> {
    let current = stores_of(&fit.info.region);
    if current.len() != stores.len() {
        let (id, peers, count) = (fit.info.id(), current.len(), stores.len());
        return Err(invalid_reason(format!(
            "region {id} has {peers} peers, but the target has {count}; placement rules set that number"
        )));
    }
    let mut targets: Vec<StoreId> = stores.difference(&current).copied().collect();
    let pair = |&from: &StoreId| {
        let eligible = targets.iter().position(|to| check_move(fit, from, *to).is_ok());
        let to = targets.remove(eligible.unwrap_or(0));
        check_move(fit, from, to).map(|()| (from, to))
    };
    current.difference(stores).map(pair).collect()
}

fn check_move(fit: &Fit<'_>, from: StoreId, to: StoreId) -> Result<(), Error> {
    let (id, at) = (fit.info.id(), fit.peers().iter().position(|peer| peer.store_id == from.0));
    let at = at.ok_or_else(|| invalid_reason(format!("region {id} has no peer on store {from}")))?;
    check_target(fit, fit.rule_at(at), to)
}

/// Checks that a new peer of `rule` can go to `to`.
fn check_target(fit: &Fit<'_>, rule: Option<&Rule>, to: StoreId) -> Result<(), Error> {
    if fit.peers().iter().any(|peer| peer.store_id == to.0) {
        return Err(invalid_reason(format!(
            "region {} already has a peer on store {to}",
            fit.info.id()
        )));
    }
    let target = fit.fleet.get(to).ok_or(Error::StoreNotFound { store: to })?;
    let allows = |rule: &Rule| rule.allows(&target.labels) && serves(target, rule);
    if !target.is_open() || !rule.is_some_and(allows) {
        return Err(invalid_reason(format!("store {to} is not eligible for that peer")));
    }
    if !fit.fleet.leader_reaches(fit.info, to) {
        let leader = fit.info.leader.store_id;
        return Err(invalid_reason(format!(
            "store {to} is down, or has a broken link to the region's leader on store {leader}; see `ferrite ctl status`"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
