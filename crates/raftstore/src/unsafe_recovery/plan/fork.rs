//! Finds the forks among the surviving replicas, and plans how one side replaces the others.
//!
//! Each side may have split and merged its regions, so a fork covers a key range. One store represents each side, and its
//! replicas decide which regions that side has. A fork is resolved in rounds, each planned from new reports:
//!
//! 1. All replicas in the range stop, so that no side gets further writes or holds a lease.
//! 2. The kept replicas apply their logs, which can still change their ranges.
//! 3. The other sides are discarded. The replicas that prove the fork go last, so an interrupted recovery finds it again.
//! 4. Stopped replicas remain, and [`plan`](super::plan) recovers their regions like any that has lost its majority.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base::{RegionId, StoreId};

use super::{Choice, Quarantines, Step, View, best_of, holes, living, log_order, lost_voters};
use crate::log::INITIAL;
use crate::log::lineage::{STARTS_MAX, contradict, shared};
use crate::offline::{Facts, State};
use crate::region::{self, overlap};

/// A key range whose replicas have contradicting histories.
#[derive(Clone, Debug, PartialEq)]
pub struct Fork {
    /// At least two.
    pub sides: Vec<Side>,
    /// All replicas of the regions in the range, by their distance from the region in which the fork was found.
    pub replicas: Vec<Facts>,
}

/// One history of a fork.
#[derive(Clone, Debug, PartialEq)]
pub struct Side {
    /// Its most recent replica of the region in which the fork was found, or of the one that has its keys after a merge. That
    /// replica's store represents the side.
    pub best: Facts,
    pub stores: Vec<StoreId>,
    /// Those of `stores` that have noticed a rollback.
    pub rolled_back: Vec<StoreId>,
    /// The side may have writes that another lacks.
    pub has_own_writes: bool,
    /// The replicas from which the range continues if this side is kept, and those that are then destroyed.
    kept: Vec<Facts>,
    discarded: Vec<Facts>,
    /// Why the side cannot be kept.
    obstacle: Option<String>,
    /// The side lacks a part of the range, as it does once a recovery has begun to discard it.
    is_partial: bool,
}

impl Fork {
    /// Returns the side to keep, or the reason why there is none. If several sides have writes of their own, that is the side of
    /// the first store in `keep` that has one.
    ///
    /// `keep` also overrules a partial side. A fork can fall into several while a side is discarded, and in one of them only that
    /// side may have writes.
    pub fn choose(&self, keep: &[StoreId]) -> Result<&Side, String> {
        let named = keep
            .iter()
            .find_map(|store| self.sides.iter().find(|side| side.stores.contains(store)));
        let side = if self.sides.iter().filter(|side| side.has_own_writes).count() > 1 {
            named
        } else {
            let lossless = self
                .sides
                .iter()
                .max_by_key(|side| (side.has_own_writes, side.rolled_back.is_empty()));
            lossless.filter(|side| !side.is_partial).or(named).or(lossless)
        };
        let side = side.ok_or("several sides have writes of their own: choose one with --keep-stores")?;
        side.obstacle.clone().map_or(Ok(side), Err)
    }

    /// Returns the steps of the next round.
    pub fn steps(&self, keep: &[StoreId]) -> Vec<Step> {
        let side = match self.choose(keep) {
            Ok(side) => side,
            Err(reason) => return vec![Step::on(&self.sides[0].best, |_| Choice::Rejected(reason))],
        };
        let unapplied = side.kept.iter().filter(|facts| facts.applied != facts.log.last);
        let represents = |facts: &&Facts| self.sides.iter().any(|side| side.best.store == facts.store);
        let (proofs, copies): (Vec<_>, Vec<_>) = side.discarded.iter().partition(represents);
        let discard = |facts| Step::on(facts, |store| Choice::Discard { store });
        let rounds = [
            stop(&self.replicas),
            unapplied
                .map(|facts| Step::on(facts, |store| Choice::ApplyLog { store }))
                .collect(),
            copies.into_iter().map(discard).collect(),
            proofs.into_iter().rev().take(1).map(discard).collect(),
        ];
        rounds.into_iter().find(|steps| !steps.is_empty()).unwrap_or_default()
    }
}

/// Returns the steps that stop those of `replicas` that still run.
pub(super) fn stop<'a>(replicas: impl IntoIterator<Item = &'a Facts>) -> Vec<Step> {
    let running = replicas.into_iter().filter(|facts| !facts.lineage.is_stopped);
    running.map(|facts| Step::on(facts, |store| Choice::Stop { store })).collect()
}

/// Returns forks that have no region in common. One that shares a region with these is found when they are resolved.
/// Also returns the regions of all forks.
pub(super) fn find(view: &View<'_>, quarantines: &Quarantines) -> (Vec<Fork>, BTreeSet<RegionId>) {
    let mut by_store: BTreeMap<StoreId, Vec<&Facts>> = BTreeMap::new();
    for facts in view.replicas.values().flat_map(|all| living(all)) {
        by_store.entry(facts.store).or_default().push(facts);
    }
    by_store
        .values_mut()
        .for_each(|all| all.sort_by_key(|facts| &facts.region.start_key));
    let search = Search {
        view,
        quarantines,
        by_store,
    };
    let (mut forks, mut taken) = (Vec::new(), BTreeSet::new());
    let by_logs = view
        .replicas
        .keys()
        .map(|id| (id, search.group_by_side(&search.replicas(*id))));
    let by_ranges = view.replicas.keys().filter_map(|id| Some((id, search.group_by_range(*id)?)));
    for (id, groups) in by_logs.chain(by_ranges) {
        if !taken.contains(id)
            && let Some(fork) = search.fork_at(*id, &groups)
        {
            let is_separate = fork.replicas.iter().all(|facts| !taken.contains(&facts.id()));
            taken.extend(fork.replicas.iter().map(Facts::id));
            forks.extend(is_separate.then_some(fork));
        }
    }
    (forks, taken)
}

struct Search<'a> {
    view: &'a View<'a>,
    quarantines: &'a Quarantines,
    /// In key order.
    by_store: BTreeMap<StoreId, Vec<&'a Facts>>,
}

impl<'a> Search<'a> {
    fn fork_at(&self, id: RegionId, groups: &[Vec<&'a Facts>]) -> Option<Fork> {
        let stores = Vec::from_iter(groups.iter().map(|group| best_of(group).store));
        if stores.is_empty() {
            return None;
        }
        let ids = self.regions_around(id, &stores);
        let mut sides = Vec::from_iter(groups.iter().map(|group| self.side(group, &stores, &ids)));
        for at in 0..sides.len() {
            let (own, others) = (&sides[at], sides.iter().filter(|other| other.best.store != stores[at]));
            let mut losses = others.flat_map(|other| other.discarded.iter().filter(|facts| loses_writes(facts, &other.kept)));
            sides[at].has_own_writes = losses.any(|facts| !own.discarded.contains(facts));
        }
        let replicas = ids.iter().flat_map(|id| self.replicas(*id)).cloned().collect();
        Some(Fork { sides, replicas })
    }

    fn replicas(&self, id: RegionId) -> Vec<&'a Facts> {
        living(&self.view.replicas[&id]).collect()
    }

    /// Leaves out the replicas that agree with all others, such as those that end before the fork.
    fn group_by_side(&self, all: &[&'a Facts]) -> Vec<Vec<&'a Facts>> {
        let mut groups: Vec<Vec<&Facts>> = Vec::new();
        for &facts in all {
            let agrees = |others: &[&Facts]| !others.iter().any(|other| self.conflict(facts, other));
            match groups.iter_mut().find(|group| agrees(group)) {
                _ if agrees(all) => {}
                Some(group) => group.push(facts),
                None => groups.push(vec![facts]),
            }
        }
        groups
    }

    /// Returns the replicas of a forked region, and those of a region that has its keys on other stores. After a merge, the sides
    /// may have no region in common.
    fn group_by_range(&self, id: RegionId) -> Option<Vec<Vec<&'a Facts>>> {
        let own = self.replicas(id);
        if !own.iter().copied().any(Facts::is_forked) {
            return None;
        }
        let overlapping = self.view.overlapping(id);
        let is_apart = |other: &&Facts| own.iter().all(|facts| facts.store != other.store);
        let others = overlapping
            .map(|other| self.replicas(other.id()))
            .find(|all| all.iter().all(is_apart))?;
        Some(vec![own, others])
    }

    /// Returns true if two replicas of a region are on different sides.
    fn conflict(&self, a: &Facts, b: &Facts) -> bool {
        // Without such evidence, a commit index may come from an interrupted recovery.
        let has_evidence = |facts: &Facts| facts.lineage != Default::default() || self.is_rolled_back(facts);
        if a.store == b.store || !(has_evidence(a) || has_evidence(b)) {
            return false;
        }
        let branches = (a.branch(), b.branch());
        let (at_least, at_most) = (surely_shared(a, b), *shared(&branches.0, &branches.1).end());
        let (older, newer) = if log_order(a.log.last) <= log_order(b.log.last) {
            (a, b)
        } else {
            (b, a)
        };
        // Raft prefers the newer log, which is right only if the rest of the older one was never acknowledged.
        let lacks_committed = older.commit() > at_most && (newer.log.last.term >= older.log.term || older.is_forked());
        let may_have_forgotten = self.is_rolled_back(newer) && !self.is_rolled_back(older) && older.log.last.index > at_most;
        // A replica can have found a fork that is older than the lineages.
        let is_contradicted = a.lineage.contradicted_in > 0 || b.lineage.contradicted_in > 0;
        // The lineages may end before the rollback. The region needs an operator anyway, who must then choose.
        let is_unproven = self.is_rolled_back(a) != self.is_rolled_back(b)
            && older.commit() > at_least
            && lost_voters(&newer.known, self.view.lost, self.quarantines).is_some();
        contradict(&branches.0, &branches.1)
            || has_other_range_changes(a, b)
            || has_other_range_changes(b, a)
            || lacks_committed
            || may_have_forgotten
            || is_unproven
            || (is_contradicted && older.commit() > at_least)
    }

    fn is_rolled_back(&self, facts: &Facts) -> bool {
        let quarantine = self.quarantines.get(&facts.store);
        quarantine.is_some_and(|quarantine| quarantine.covers(facts.peer, region::epoch(&facts.region)))
    }

    /// Returns `first`, the regions around it in which `stores` differ, and the regions that have moved away from that range.
    fn regions_around(&self, first: RegionId, stores: &[StoreId]) -> Vec<RegionId> {
        let is_disputed = |facts: &Facts| {
            let mut near = stores.iter().flat_map(|store| self.touching(*store, facts));
            near.any(|other| other.id() != facts.id() && overlap(&other.region, &facts.region))
        };
        let (mut ids, mut visited) = (vec![first], 0);
        while let Some(&id) = ids.get(visited) {
            visited += 1;
            for facts in self.replicas(id).into_iter().filter(|facts| stores.contains(&facts.store)) {
                for other in self.by_store.keys().flat_map(|store| self.touching(*store, facts)) {
                    let belongs = if stores.contains(&other.store) {
                        is_disputed(other)
                    } else {
                        overlap(&self.view.best[&other.id()].region, &facts.region)
                    };
                    if belongs && !ids.contains(&other.id()) {
                        ids.push(other.id());
                    }
                }
            }
        }
        ids
    }

    /// Returns the replicas on `store` that overlap or adjoin `facts`.
    fn touching(&self, store: StoreId, facts: &Facts) -> impl Iterator<Item = &'a Facts> {
        let is_before = |a: &Facts, b: &Facts| !a.region.end_key.is_empty() && a.region.end_key < b.region.start_key;
        let all = &self.by_store[&store];
        let rest = &all[all.partition_point(|other| is_before(other, facts))..];
        rest.iter().copied().take_while(move |other| !is_before(facts, other))
    }

    /// Describes the side of `group`. `stores` represent all sides, and `ids` are the fork's regions.
    fn side(&self, group: &[&'a Facts], stores: &[StoreId], ids: &[RegionId]) -> Side {
        let best = best_of(group);
        // Where regions overlap, prefer those on this side's store, then those on no other side's store, then the newest.
        let mut candidates = Vec::from_iter(ids.iter().map(|id| {
            let mut all = self.replicas(*id);
            let own = all.iter().copied().find(|facts| facts.store == best.store);
            let is_foreign = own.is_none() && all.iter().any(|facts| stores.contains(&facts.store));
            all.retain(|facts| own.is_none_or(|own| !self.conflict(own, facts)));
            let candidate = if *id == best.id() { best } else { best_of(&all) };
            (
                (own.is_none(), is_foreign, Reverse(region::epoch(&candidate.region).version)),
                candidate,
            )
        }));
        candidates.sort_by_key(|(rank, _)| *rank);
        let mut kept = BTreeMap::<RegionId, &Facts>::new();
        for (_, facts) in candidates {
            if !kept.values().any(|other| overlap(&other.region, &facts.region)) {
                kept.insert(facts.id(), facts);
            }
        }
        let all = ids.iter().flat_map(|id| self.replicas(*id));
        let discarded = all.filter(|facts| kept.get(&facts.id()).is_none_or(|kept| self.conflict(kept, facts)));
        let discarded = Vec::from_iter(discarded.cloned());
        let unseen = kept.values().find_map(|facts| self.view.check_replicas(facts).err());
        let uncovered = discarded
            .iter()
            .find(|facts| stores.contains(&facts.store) && !covers(&kept, facts));
        let uncovered = uncovered.map(|facts| {
            format!(
                "store {}'s side lacks a part of region {}: choose another with --keep-stores",
                best.store,
                facts.id()
            )
        });
        Side {
            best: best.clone(),
            stores: group.iter().map(|facts| facts.store).collect(),
            rolled_back: group
                .iter()
                .filter(|facts| self.is_rolled_back(facts))
                .map(|facts| facts.store)
                .collect(),
            has_own_writes: false,
            kept: kept.into_values().cloned().collect(),
            discarded,
            is_partial: uncovered.is_some(),
            obstacle: unseen.or(uncovered),
        }
    }
}

/// Returns the last index up to which two logs are known to be equal.
fn surely_shared(a: &Facts, b: &Facts) -> u64 {
    let index = *shared(&a.branch(), &b.branch()).start();
    // A full lineage has forgotten who led its oldest term, and each side may have had a term with that number.
    let is_forgotten = |facts: &Facts| {
        facts.lineage.starts.len() >= STARTS_MAX && facts.branch().starts.last().is_some_and(|oldest| index < oldest.index)
    };
    if is_forgotten(a) || is_forgotten(b) { 0 } else { index }
}

/// Returns true if `facts` has applied a split or a merge that `other` has not, although that has applied as many entries. This
/// proves a fork that is older than the lineages.
fn has_other_range_changes(facts: &Facts, other: &Facts) -> bool {
    let version = |facts: &Facts| region::epoch(&facts.region).version;
    let is_other_range = facts.region.start_key != other.region.start_key || facts.region.end_key != other.region.end_key;
    let is_ahead =
        facts.state != State::Applying && facts.applied.index <= other.applied.index && version(facts) > version(other);
    is_ahead || (version(facts) == version(other) && is_other_range)
}

/// Returns true if `kept` has every key in the range of `facts`.
fn covers(kept: &BTreeMap<RegionId, &Facts>, facts: &Facts) -> bool {
    let is_before = |end: &[u8], start: &[u8]| !end.is_empty() && end <= start;
    holes(kept)
        .iter()
        .all(|(start, end)| is_before(end, &facts.region.start_key) || is_before(&facts.region.end_key, start))
}

/// Returns true if the replica `discarded` may have a write that `kept` lacks.
fn loses_writes(discarded: &Facts, kept: &[Facts]) -> bool {
    let last_write = discarded.log.last.index.saturating_sub(discarded.idle_entries);
    let same_region = kept.iter().find(|facts| facts.id() == discarded.id());
    let last_shared = same_region.map_or(0, |kept| surely_shared(kept, discarded));
    // A forked PD issues IDs twice. Without a common entry, each side may have split the region off with its own data in it.
    last_shared <= INITIAL.index || last_write > last_shared
}
