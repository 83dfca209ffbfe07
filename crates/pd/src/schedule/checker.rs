//! Finds the next step that a region's placement rules require: add or remove a peer, transfer leadership, or improve isolation.
//!
//! A peer moves in steps. Each step is derived from the region's current state, so no plan has to survive a PD leader change.
//!
//! 1. Add a learner on the target store.
//! 2. When it has caught up, transfer leadership away from the old peer if necessary.
//! 3. Promote the learner and demote the old peer in one joint change.
//! 4. Remove the old peer.
//!
//! The quorum therefore does not grow during a move. The exception is a region in which only the new peer can lead: there, both
//! peers vote briefly.

use base::StoreId;
use proto::metapb::{Peer, PeerRole};

use crate::cluster::rules::Rule;
use crate::cluster::stores::{DiskCondition, Liveness};
use crate::schedule::fit::{Fit, levels_of, serves};
use crate::schedule::fleet::Candidate;
use crate::schedule::operator::{OperatorKind, Plan};

/// The result of [`check`].
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    Do(Plan, OperatorKind),
    /// A change is in progress or has no target store. Other schedulers must leave the region alone.
    Wait,
    Fine,
}

/// Returns the next step towards satisfying the rules.
pub fn check(fit: &Fit<'_>) -> Verdict {
    check_limited(fit, |_| true)
}

/// Like [`check`], but postpones a repair or a move for which `admits` returns false.
pub fn check_limited(fit: &Fit<'_>, admits: impl Fn(OperatorKind) -> bool) -> Verdict {
    if fit.is_joint() {
        return Verdict::Wait;
    }
    let steps = [check_learners, add_missing_peer, remove_surplus_peer];
    let mut waits = false;
    for step in steps {
        match step(fit) {
            Verdict::Fine => {}
            Verdict::Do(plan, kind) if admits(kind) => return Verdict::Do(plan, kind),
            Verdict::Do(..) | Verdict::Wait => {
                waits = true;
                break;
            }
        }
    }
    // Leadership can be transferred even while peers are missing.
    match change_leader(fit) {
        Some((plan, kind)) => Verdict::Do(plan, kind),
        None if waits => Verdict::Wait,
        None => match leave_full_store(fit) {
            Some(plan) if admits(OperatorKind::BalanceRegion) => Verdict::Do(plan, OperatorKind::BalanceRegion),
            _ if admits(OperatorKind::Spread) => spread(fit),
            _ => Verdict::Fine,
        },
    }
}

/// Returns the rule that needs a new peer, if adding one is the region's next step.
pub fn rule_awaiting_peer<'a>(fit: &Fit<'a>) -> Option<&'a Rule> {
    fit.unsatisfied_rule().filter(|_| check_learners(fit) == Verdict::Fine)
}

/// Promotes learners that should vote and have caught up, and removes learners that cannot become useful.
fn check_learners(fit: &Fit<'_>) -> Verdict {
    let learners = fit
        .peers()
        .iter()
        .enumerate()
        .filter(|(_, peer)| peer.role() == PeerRole::Learner);
    for (at, learner) in learners {
        let may_vote = |store: &Candidate| fit.rules.iter().any(|rule| rule.votes() && rule.allows(&store.labels));
        let becomes_voter = match fit.rule_at(at) {
            Some(rule) if !rule.votes() => continue,
            Some(_) => true,
            None => fit.store_of(learner).is_some_and(may_vote),
        };
        let is_useful = becomes_voter && fit.is_healthy(learner) && !fit.is_lost(learner) && !delays_repair(fit, at);
        let verdict = if !is_useful {
            Verdict::Do(Plan::Remove(*learner), OperatorKind::Remove)
        } else if fit.has_caught_up(learner) {
            promote(fit, at)
        } else {
            Verdict::Wait
        };
        // A peer that a move has demoted is removed as a surplus peer later, unless it can replace a dead voter.
        let is_demoted = fit.rule_at(at).is_none() && fit.is_move_source(learner);
        if !is_demoted || matches!(verdict, Verdict::Do(Plan::Promote { .. }, _)) {
            return verdict;
        }
    }
    Verdict::Fine
}

/// Returns true if the region needs the learner at index `at`, the leader cannot reach it, and another store could take it. Any
/// other unreachable learner stays until it is lost, because it makes the stores report when the link works again.
fn delays_repair(fit: &Fit<'_>, at: usize) -> bool {
    let rule = fit.rule_at(at).or(fit.unsatisfied_rule());
    fit.is_cut_off(&fit.peers()[at]) && rule.is_some_and(|rule| fit.best_target(rule, fit.staying_of(rule)).is_some())
}

/// Promotes a learner that has caught up. If there are enough voters, it replaces the one that the rules would drop. If the rules
/// would drop the learner itself, it is removed.
fn promote(fit: &Fit<'_>, at: usize) -> Verdict {
    let peer = fit.peers()[at];
    let mut info = fit.info.clone();
    info.region.peers[at].set_role(PeerRole::Voter);
    let moves_from = fit.peers().iter().find(|peer| fit.is_move_source(peer));
    let then = Fit::new(&info, fit.fleet, fit.rules, moves_from.map(|peer| StoreId(peer.store_id)));
    if then.rule_at(at).is_none() {
        return Verdict::Do(Plan::Remove(peer), OperatorKind::Remove);
    }
    let voters = then.surplus().filter(|(_, peer)| peer.role() == PeerRole::Voter);
    let mut instead_of = worst(&then, voters).copied();
    if let Some(old) = &instead_of {
        // While a voter is unreachable, the quorum needs all the others. It should not depend on a new peer.
        if fit.has_caught_up(old) && has_lagging_peer(&then) {
            return Verdict::Wait;
        }
        if fit.is_leader(old) {
            // A leader that is cut off from a follower would not promote, and would be sent back.
            if let Some((next, _)) = next_leader(fit).filter(|(_, to)| fit.keeps_followers(to.store)) {
                return Verdict::Do(Plan::TransferLeader(*next), OperatorKind::Promote);
            }
            // Only the new peer can lead, so it must become a voter first.
            instead_of = None;
        }
    }
    Verdict::Do(Plan::Promote { peer, instead_of }, OperatorKind::Promote)
}

fn add_missing_peer(fit: &Fit<'_>) -> Verdict {
    let Some(rule) = fit.unsatisfied_rule() else {
        return Verdict::Fine;
    };
    match fit.best_target(rule, fit.staying_of(rule)) {
        Some(target) => {
            let to = target.store;
            Verdict::Do(Plan::AddLearner { to, instead_of: None }, OperatorKind::Repair)
        }
        // A surplus voter may occupy the store that the learner needs.
        None if !rule.votes() && fit.surplus().next().is_some() => Verdict::Fine,
        None => Verdict::Wait,
    }
}

/// Removes the worst surplus peer, unless a remaining peer lags.
fn remove_surplus_peer(fit: &Fit<'_>) -> Verdict {
    let Some(worst) = worst(fit, fit.surplus()) else {
        return Verdict::Fine;
    };
    if has_lagging_peer(fit) {
        return Verdict::Wait;
    }
    if fit.is_leader(worst) {
        match next_leader(fit) {
            Some((peer, _)) => Verdict::Do(Plan::TransferLeader(*peer), OperatorKind::Remove),
            None => Verdict::Wait,
        }
    } else {
        Verdict::Do(Plan::Remove(*worst), OperatorKind::Remove)
    }
}

/// Returns the peer to remove first. A lagging peer goes before any healthy one.
fn worst<'a>(fit: &Fit<'a>, peers: impl Iterator<Item = (usize, &'a Peer)>) -> Option<&'a Peer> {
    let worth = |peer: &&Peer| {
        let tier = match fit.store_of(peer) {
            None => 0,
            Some(_) if !fit.is_healthy(peer) => 1,
            Some(_) => 2,
        };
        (fit.has_caught_up(peer), tier, fit.is_leader(peer), peer.id)
    };
    peers.map(|(_, peer)| peer).min_by_key(worth)
}

/// Returns true if a peer that will remain is lagging or unreachable.
fn has_lagging_peer(fit: &Fit<'_>) -> bool {
    fit.assigned()
        .any(|(_, peer, _)| fit.is_healthy(peer) && !fit.has_caught_up(peer))
}

/// Returns the best voter to transfer leadership to.
pub fn next_leader<'a>(fit: &Fit<'a>) -> Option<(&'a Peer, &'a Candidate)> {
    let others = fit.peers().iter().enumerate();
    let others = others.filter(|(at, peer)| !fit.is_leader(peer) && peer.role() == PeerRole::Voter && fit.may_lead(*at));
    let able = others.filter_map(|(_, peer)| Some((peer, fit.store_of(peer)?)));
    let able = able.filter(|(peer, store)| store.may_lead() && fit.has_caught_up(peer));
    let able = able.filter(|(_, store)| fit.fleet.links_allow_leader(fit.info, store.store));
    able.min_by_key(|(peer, store)| {
        (
            fit.peers_cut_off_from(store.store),
            !store.grants,
            store.leader_load().score(),
            peer.id,
        )
    })
}

/// Transfers leadership if the rules, `evict-leader`, a drain, the store's disk or `grant-leader` require it.
fn change_leader(fit: &Fit<'_>) -> Option<(Plan, OperatorKind)> {
    let at = fit.peers().iter().position(|peer| fit.is_leader(peer))?;
    let leads_on = fit.store_of(&fit.info.leader)?;
    let (peer, to) = next_leader(fit)?;
    let kind = match leads_on {
        _ if fit.rule_at(at).is_some() && !fit.may_lead(at) => OperatorKind::LeaderRule,
        store if finishes_snapshot_first(fit, store) => return None,
        store if store.sheds_leaders() => OperatorKind::EvictLeader,
        store if to.grants && !store.grants && fit.keeps_followers(to.store) => OperatorKind::GrantLeader,
        _ => return None,
    };
    Some((Plan::TransferLeader(*peer), kind))
}

/// Returns true if a leader on a draining store is sending a learner its data, which another leader would have to send again.
fn finishes_snapshot_first(fit: &Fit<'_>, store: &Candidate) -> bool {
    let is_down = |peer: &Peer| fit.info.down_peers.iter().any(|down| down.peer.id == peer.id);
    let is_receiving =
        |peer: &Peer| peer.role() == PeerRole::Learner && !fit.has_caught_up(peer) && !is_down(peer) && !fit.is_cut_off(peer);
    let can_wait = store.is_draining && !store.evicts && store.disk == DiskCondition::Healthy;
    can_wait && fit.peers().iter().any(is_receiving)
}

/// Moves a peer away from an almost full store, if the peer lags or the store needs the space. Balancing cannot do this, because
/// it skips regions with a lagging peer.
fn leave_full_store(fit: &Fit<'_>) -> Option<Plan> {
    fit.assigned().find_map(|(at, peer, rule)| {
        let from = fit.store_of(peer).filter(|store| store.disk == DiskCondition::AlmostFull)?;
        if from.liveness != Liveness::Up || !fit.is_exact() || (from.is_relieved() && fit.has_caught_up(peer)) {
            return None;
        }
        let others = fit.others_of(rule, Some(at));
        let here = fit.isolation(from, others, rule);
        let suits = |to: &&Candidate| fit.isolation(to, others, rule) >= here && to.keeps(fit.info.approximate_bytes, from);
        let to = fit
            .free_stores(rule)
            .filter(suits)
            .min_by_key(|to| (to.region_score(), to.store))?;
        Some(Plan::AddLearner {
            to: to.store,
            instead_of: Some(from.store),
        })
    })
}

/// Moves a peer to a store that is better isolated from the other peers.
fn spread(fit: &Fit<'_>) -> Verdict {
    if !fit.all_caught_up() || !fit.is_exact() {
        return Verdict::Fine;
    }
    // Without location labels, no store is better isolated than another.
    let has_locations = |rule: &Rule| fit.fleet.has_locations() || !rule.location_labels.is_empty();
    for (at, peer, rule) in fit.assigned().filter(|(.., rule)| has_locations(rule)) {
        let Some(store) = fit.store_of(peer) else { continue };
        let others = fit.others_of(rule, Some(at));
        let here = fit.isolation(store, others, rule);
        if here == levels_of(store, rule) && here > 0 {
            continue;
        }
        let is_better = |to: &&Candidate| fit.isolation(to, others, rule) > here && serves(to, rule);
        if let Some(to) = fit.best_target(rule, others).filter(is_better) {
            let instead_of = Some(StoreId(peer.store_id));
            return Verdict::Do(
                Plan::AddLearner {
                    to: to.store,
                    instead_of,
                },
                OperatorKind::Spread,
            );
        }
    }
    Verdict::Fine
}

#[cfg(test)]
mod tests;
