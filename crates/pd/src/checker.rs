//! What a region's rules want of it next: peers that are lacking, one too many, a leader where none may be, copies too near each other.
//!
//! A peer moves in steps, each of which follows from the region as it then is: a learner on the better store; once it has caught up, a joint
//! change by which it votes and the old peer does not any more, after leadership was handed over if that one leads; the removal of the old
//! one. So the quorum does not grow, but for a moment where nobody except the new peer may lead.

use base::StoreId;
use proto::metapb::{Peer, PeerRole};

use crate::fit::{Fit, levels_of, serves};
use crate::fleet::Candidate;
use crate::operator::{Plan, Why};

/// What [`check`] found.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    Do(Plan, Why),
    /// Something is under way, or lacks a store to use: schedulers are not to make it harder.
    Wait,
    Fine,
}

/// The next step towards what the rules want.
pub fn check(fit: &Fit<'_>) -> Verdict {
    check_limited(fit, |_| true)
}

/// Like [`check`], but postpones a repair or a move for which `admits` returns false.
pub fn check_limited(fit: &Fit<'_>, admits: impl Fn(Why) -> bool) -> Verdict {
    let is_steady = |peer: &Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::Learner);
    if !fit.peers().iter().all(is_steady) {
        return Verdict::Wait;
    }
    let steps = [check_learners, add_lacking, remove_spare];
    let mut waits = false;
    for step in steps {
        match step(fit) {
            Verdict::Fine => {}
            Verdict::Do(plan, why) if admits(why) => return Verdict::Do(plan, why),
            Verdict::Do(..) | Verdict::Wait => {
                waits = true;
                break;
            }
        }
    }
    // Leaders can be handed over whatever peers are lacking.
    match change_leader(fit) {
        Some((plan, why)) => Verdict::Do(plan, why),
        None if waits => Verdict::Wait,
        None if admits(Why::Spread) => spread(fit),
        None => Verdict::Fine,
    }
}

/// Learners that are to vote, once they can, and those of which nothing will come.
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
        let verdict = match becomes_voter && fit.is_fine(learner) && !fit.is_lost(learner) {
            false => Verdict::Do(Plan::Remove(*learner), Why::Remove),
            true if fit.has_caught_up(learner) => promote(fit, at),
            true => Verdict::Wait,
        };
        // It made way for another, and goes as any that is one too many, unless it can stand in for one that is dead.
        let has_made_way = fit.rule_at(at).is_none() && fit.leaves_store(learner);
        if !has_made_way || matches!(verdict, Verdict::Do(Plan::Promote { .. }, _)) {
            return verdict;
        }
    }
    Verdict::Fine
}

/// A learner that has caught up votes: beside the others while they are too few, else for the one of them that rules would then give up. If
/// that is the learner, it goes.
fn promote(fit: &Fit<'_>, at: usize) -> Verdict {
    let peer = fit.peers()[at];
    let mut info = fit.info.clone();
    info.region.peers[at].set_role(PeerRole::Voter);
    let moves_from = fit.peers().iter().find(|peer| fit.leaves_store(peer));
    let then = Fit::new(&info, fit.fleet, fit.rules, moves_from.map(|peer| StoreId(peer.store_id)));
    if then.rule_at(at).is_none() {
        return Verdict::Do(Plan::Remove(peer), Why::Remove);
    }
    let voters = then.spare().filter(|(_, peer)| peer.role() == PeerRole::Voter);
    let mut instead_of = worst(&then, voters).copied();
    if let Some(old) = &instead_of {
        // While one is silent the region needs all others, and had better not come to need one that is new.
        if fit.has_caught_up(old) && one_lags(&then) {
            return Verdict::Wait;
        }
        if fit.is_leader(old) {
            if let Some((next, _)) = next_leader(fit) {
                return Verdict::Do(Plan::TransferLeader(*next), Why::Promote);
            }
            // Nobody but the new one may lead, which must vote first.
            instead_of = None;
        }
    }
    Verdict::Do(Plan::Promote { peer, instead_of }, Why::Promote)
}

fn add_lacking(fit: &Fit<'_>) -> Verdict {
    let Some(rule) = fit.lacking() else { return Verdict::Fine };
    match fit.best_target(rule, fit.staying_of(rule)) {
        Some(target) => {
            let to = target.store;
            Verdict::Do(Plan::AddLearner { to, instead_of: None }, Why::Repair)
        }
        // A voter too many may stand where the learner is to be.
        None if !rule.votes() && fit.spare().next().is_some() => Verdict::Fine,
        None => Verdict::Wait,
    }
}

/// Of the peers too many the worst goes. Not while one lags that is to stay.
fn remove_spare(fit: &Fit<'_>) -> Verdict {
    let Some(worst) = worst(fit, fit.spare()) else {
        return Verdict::Fine;
    };
    if one_lags(fit) {
        return Verdict::Wait;
    }
    match fit.is_leader(worst) {
        false => Verdict::Do(Plan::Remove(*worst), Why::Remove),
        true => match next_leader(fit) {
            Some((peer, _)) => Verdict::Do(Plan::TransferLeader(*peer), Why::Remove),
            None => Verdict::Wait,
        },
    }
}

/// The peer to go first: one that lags before any that the region can rely on.
fn worst<'a>(fit: &Fit<'a>, peers: impl Iterator<Item = (usize, &'a Peer)>) -> Option<&'a Peer> {
    let worth = |peer: &&Peer| {
        let tier = match fit.store_of(peer) {
            None => 0,
            Some(_) if !fit.is_fine(peer) => 1,
            Some(_) => 2,
        };
        (fit.has_caught_up(peer), tier, fit.is_leader(peer), peer.id)
    };
    peers.map(|(_, peer)| peer).min_by_key(worth)
}

/// Whether the region cannot rely on a peer that is to stay.
fn one_lags(fit: &Fit<'_>) -> bool {
    fit.served().any(|(_, peer, _)| fit.is_fine(peer) && !fit.has_caught_up(peer))
}

/// The voter that had better lead than the one that does.
pub fn next_leader<'a>(fit: &Fit<'a>) -> Option<(&'a Peer, &'a Candidate)> {
    let others = fit.peers().iter().enumerate();
    let others = others.filter(|(at, peer)| !fit.is_leader(peer) && peer.role() == PeerRole::Voter && fit.may_lead(*at));
    let able = others.filter_map(|(_, peer)| Some((peer, fit.store_of(peer)?)));
    let able = able.filter(|(peer, store)| store.may_lead() && fit.has_caught_up(peer));
    able.min_by_key(|(peer, store)| (!store.grants, store.leaders, peer.id))
}

/// A leader that is where none may be, and one that is to be elsewhere.
fn change_leader(fit: &Fit<'_>) -> Option<(Plan, Why)> {
    let at = fit.peers().iter().position(|peer| fit.is_leader(peer))?;
    let leads_on = fit.store_of(&fit.info.leader)?;
    let (peer, to) = next_leader(fit)?;
    let why = match leads_on {
        _ if fit.rule_at(at).is_some() && !fit.may_lead(at) => Why::LeaderRule,
        store if store.evicts || store.leaves => Why::EvictLeader,
        store if to.grants && !store.grants => Why::GrantLeader,
        _ => return None,
    };
    Some((Plan::TransferLeader(*peer), why))
}

/// A peer for a store that stands further from the others.
fn spread(fit: &Fit<'_>) -> Verdict {
    if !fit.all_caught_up() || !fit.is_exact() {
        return Verdict::Fine;
    }
    for (at, peer, rule) in fit.served() {
        let Some(store) = fit.store_of(peer) else { continue };
        let others = fit.others_of(rule, Some(at));
        let here = fit.apart(store, others, rule);
        if here == levels_of(store, rule) && here > 0 {
            continue;
        }
        let is_better = |to: &&Candidate| fit.apart(to, others, rule) > here && serves(to, rule);
        if let Some(to) = fit.best_target(rule, others).filter(is_better) {
            let instead_of = Some(StoreId(peer.store_id));
            return Verdict::Do(
                Plan::AddLearner {
                    to: to.store,
                    instead_of,
                },
                Why::Spread,
            );
        }
    }
    Verdict::Fine
}

#[cfg(test)]
mod tests;
