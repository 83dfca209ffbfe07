//! Balances healthy stores: leaders by count, and peers by weight or by free space. Also has the shuffle schedulers, for tests.
//!
//! A move by count or weight requires that the two stores differ by more than 5%, relative to their
//! [shares](crate::schedule::share). Nearly equal stores therefore do not swap regions.
//!
//! A move for free space may make the weights less even. These moves stop when the store is no longer low on space, and balancing
//! by weight moves nothing back until the store has ample space.

use base::{MonoTime, StoreId};
use proto::metapb::Peer;

use crate::cluster::rules::Rule;
use crate::schedule::checker::next_leader;
use crate::schedule::fit::Fit;
use crate::schedule::fleet::{Candidate, REGION_WEIGHT, has_clearly_more};
use crate::schedule::operator::{OperatorKind, Plan};

/// Returns true if a peer of `size` should move from `from` to `to`. Either `from` is heavier, or it is low on space and `to` has
/// 5% more of its disk free.
fn is_better_on(to: &Candidate, from: &Candidate, size: u64) -> bool {
    let (is_lighter, is_low_on_space) = (from.region_load().should_give(size, to.region_load()), from.is_low_on_space());
    if !from.is_sized || !to.is_sized {
        return false;
    }
    if !is_lighter && !is_low_on_space {
        return false;
    }
    let (here, there) = (from.left_with(-(size as f64)), to.left_with(size as f64));
    (is_lighter && there >= here.min(to.marks.ample)) || (is_low_on_space && has_clearly_more(there, here))
}

/// Transfers leadership to a store that has fewer leaders.
pub fn balance_leader(fit: &Fit<'_>) -> Option<Plan> {
    let from = fit.store_of(&fit.info.leader)?;
    if !from.leader_load().should_give(1, fit.fleet.least_leaders()) {
        return None;
    }
    let (peer, to) = next_leader(fit)?;
    let is_better = from.leader_load().should_give(1, to.leader_load()) && to.grants == from.grants;
    (is_better && fit.keeps_followers(to.store)).then_some(Plan::TransferLeader(*peer))
}

/// Transfers leadership from a store that cannot reach a follower to one that reaches more of them. No optional transfer loses a
/// follower, so none undoes this.
pub fn reconnect_leader(fit: &Fit<'_>) -> Option<Plan> {
    let cut_off = fit.peers().iter().filter(|peer| fit.is_cut_off(peer)).count();
    if cut_off == 0 {
        return None;
    }
    let (peer, to) = next_leader(fit)?;
    let is_better = fit.peers_cut_off_from(to.store) < cut_off && fit.keeps_followers(to.store);
    // The checker moves leadership away from the source of a move.
    (is_better && !fit.is_move_source(peer)).then_some(Plan::TransferLeader(*peer))
}

/// Adds a peer on a store that is lighter or has more free space. The old peer is removed once the new one has caught up.
pub fn balance_region(fit: &Fit<'_>) -> Option<Plan> {
    let size = weight(fit);
    let may_be_source =
        |store: &Candidate| store.is_low_on_space() || store.region_load().should_give(size, fit.fleet.least_regions());
    let held = fit
        .assigned()
        .filter_map(|(at, peer, rule)| Some((at, fit.store_of(peer)?, rule)));
    // For most regions, no store passes this filter.
    let mut sources: Vec<(usize, &Candidate, &Rule)> = held.filter(|(_, store, _)| may_be_source(store)).collect();
    sources.sort_by_key(|(at, store, _)| {
        std::cmp::Reverse((store.is_low_on_space(), store.region_load().score(), fit.peers()[*at].id))
    });
    sources.into_iter().find_map(|(at, from, rule)| {
        let others = fit.others_of(rule, Some(at));
        let here = fit.isolation(from, others, rule);
        // This filter rejects most stores and is cheaper than the following ones.
        let better = fit.fleet.all().iter().filter(|store| is_better_on(store, from, size));
        let free = better.filter(|store| fit.is_free(store, rule) && fit.isolation(store, others, rule) >= here);
        let to = free.min_by_key(|store| (store.region_score(), store.store))?;
        Some(Plan::AddLearner {
            to: to.store,
            instead_of: Some(from.store),
        })
    })
}

/// Returns the weight that a region adds to each of its stores.
pub fn weight(fit: &Fit<'_>) -> u64 {
    fit.info.approximate_bytes + REGION_WEIGHT
}

/// Returns a pseudo-random index below `of`, derived from the time and the region id.
fn draw(now: MonoTime, region: u64, of: usize) -> usize {
    let mixed = (now.0 ^ region.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 33) as usize % of.max(1)
}

/// Transfers leadership to a random eligible peer.
pub fn shuffle_leader(fit: &Fit<'_>, now: MonoTime) -> Option<(Plan, OperatorKind)> {
    let able = |(at, peer): &(usize, &Peer)| {
        let store = fit
            .store_of(peer)
            .is_some_and(|store| store.may_lead() && fit.keeps_followers(store.store));
        store && !fit.is_leader(peer) && fit.may_lead(*at)
    };
    let able: Vec<&Peer> = fit.peers().iter().enumerate().filter(able).map(|(_, peer)| peer).collect();
    let to = able.get(draw(now, fit.info.region.id, able.len()))?;
    Some((Plan::TransferLeader(**to), OperatorKind::ShuffleLeader))
}

/// Moves a random peer to a random store, without reducing isolation.
pub fn shuffle_region(fit: &Fit<'_>, now: MonoTime) -> Option<(Plan, OperatorKind)> {
    let held: Vec<(usize, &Peer, &Rule)> = fit.assigned().collect();
    let (at, peer, rule) = *held.get(draw(now, fit.info.region.id, held.len()))?;
    let (from, others) = (fit.store_of(peer)?, fit.others_of(rule, Some(at)));
    let here = fit.isolation(from, others, rule);
    let free = fit
        .free_stores(rule)
        .filter(|store| fit.isolation(store, others, rule) >= here);
    let free: Vec<StoreId> = free.map(|store| store.store).collect();
    let to = *free.get(draw(now, fit.info.region.id.rotate_left(7), free.len()))?;
    let instead_of = Some(from.store);
    Some((Plan::AddLearner { to, instead_of }, OperatorKind::ShuffleRegion))
}

#[cfg(test)]
mod tests;
