//! [`Tracker`] holds the resolved timestamps of a store's regions, and knows which of them need no work. It does no I/O.
//!
//! A region is *asleep* if it has no locks, and if its leader, the local replica and a majority of its voters hibernate at the
//! same index. Their stores are its *witnesses*. While no witness lists the region as woken, they would all repeat their reports,
//! so it is resolved up to the timestamp of each pass. A pass therefore costs time only for the other regions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{StoreId, Ts};
use engine::kv::{Range, region_range};
use proto::ferrite_read::{ProgressResponse, RegionKeyRange, ReplicaProgress, WakeCursor};
use proto::metapb::{PeerRole, Region};
use txn::resolved_ts::ResolvedTs;

/// What the stores reported, by region ID and store ID.
type Reports = BTreeMap<(u64, u64), ReplicaProgress>;

/// A replica on this store, as one snapshot of the engine shows it.
pub struct Local {
    pub region: Arc<Region>,
    /// The resolved timestamp that applies if the region is idle.
    pub resolved: ResolvedTs,
    pub has_locks: bool,
}

/// The result of a pass.
pub struct Pass {
    pub now: Ts,
    /// The regions that only their leaders can resolve.
    pub active: Vec<(Arc<Region>, StoreId)>,
    /// Some regions turned out to have woken, and have not been checked yet.
    pub has_missed_regions: bool,
}

#[derive(Default)]
pub struct Tracker {
    awake: BTreeMap<u64, Awake>,
    asleep: BTreeMap<u64, Asleep>,
    /// The resolved timestamp of all regions that are asleep.
    asleep_resolved: Ts,
    stores: BTreeMap<u64, Witness>,
    /// The regions in this store's wake log that are not tracked.
    arrived: BTreeSet<u64>,
    /// This store may also have other regions that are not tracked.
    is_incomplete: bool,
}

struct Awake {
    version: u64,
    range: Range,
    /// A region that fails in one pass keeps its previous result.
    resolved: Ts,
}

struct Asleep {
    region: Arc<Region>,
    witnesses: Vec<u64>,
}

#[derive(Default)]
struct Witness {
    cursor: Option<WakeCursor>,
    /// The number of regions that are asleep on this store's word.
    regions: usize,
}

#[derive(Debug, PartialEq)]
enum Activity {
    Idle,
    Active { leader: StoreId },
    NoLeader,
}

impl Awake {
    fn new(region: &Region, resolved: Ts) -> Awake {
        Awake {
            version: version(region),
            range: region_range(region),
            resolved,
        }
    }
}

impl Tracker {
    /// Returns how far a store's wake log has been read.
    pub fn cursor(&self, store: u64) -> Option<WakeCursor> {
        self.stores.get(&store)?.cursor
    }

    /// Records the news from this store's own wake log. Call it before the snapshot of a pass.
    pub fn on_local_wakes(&mut self, own: u64, cursor: WakeCursor, woken: Option<&[u64]>) {
        let is_new = |id: &&u64| !self.awake.contains_key(*id) && !self.asleep.contains_key(*id);
        self.arrived.extend(woken.unwrap_or_default().iter().filter(is_new));
        self.is_incomplete |= woken.is_none();
        self.on_wakes(own, Some(cursor), woken);
    }

    /// Returns the regions that this pass must check. `get` and `list` read one region and all regions from its snapshot.
    ///
    /// It lists them only if a tracked key is in none of the regions that have woken. That key's replica was removed, or the
    /// snapshot shows a split or a merge that is not in the wake log yet.
    pub fn regions_to_check<E>(
        &mut self,
        get: impl Fn(u64) -> Result<Option<Region>, E>,
        list: impl FnOnce() -> Result<Vec<Region>, E>,
    ) -> Result<Vec<Region>, E> {
        let (mut regions, arrived) = (Vec::new(), std::mem::take(&mut self.arrived));
        if !self.is_incomplete {
            for id in self.awake.keys().chain(&arrived) {
                regions.extend(get(*id)?);
            }
            regions.sort_unstable_by(|a, b| a.start_key.cmp(&b.start_key));
            self.is_incomplete = !self.awake.values().all(|awake| covers(&regions, &awake.range));
        }
        if self.is_incomplete {
            regions = self.on_listed(list()?);
        }
        let before = std::mem::take(&mut self.awake);
        for region in &regions {
            let same = before.get(&region.id).filter(|awake| awake.version == version(region));
            (self.awake).insert(region.id, Awake::new(region, same.map_or(Ts(0), |awake| awake.resolved)));
        }
        Ok(regions)
    }

    /// Returns the stores that this pass must ask, each with the regions on which it must report.
    pub fn requests(&self, locals: &[Local]) -> BTreeMap<u64, Vec<u64>> {
        let witnesses = self.stores.iter().filter(|(_, witness)| witness.regions > 0);
        let mut by_store: BTreeMap<u64, Vec<u64>> = witnesses.map(|(store, _)| (*store, Vec::new())).collect();
        for Local { region, .. } in locals {
            for peer in &region.peers {
                by_store.entry(peer.store_id).or_default().push(region.id);
            }
        }
        by_store
    }

    /// Records the responses to [`Tracker::requests`] in the pass at `now`. A store that has failed has an empty one.
    pub fn on_responses(&mut self, own: u64, now: Ts, locals: Vec<Local>, responses: Vec<(u64, ProgressResponse)>) -> Pass {
        let mut reports = Reports::new();
        for (store, response) in responses {
            let woken = response.woken.as_ref().map(|woken| &woken.regions[..]);
            match response.cursor {
                Some(cursor) if store == own => self.on_local_wakes(own, cursor, woken),
                cursor => self.on_wakes(store, cursor, woken),
            }
            reports.extend(
                response
                    .replicas
                    .into_iter()
                    .map(|replica| ((replica.region_id, store), replica)),
            );
        }
        self.asleep_resolved = now;
        let has_missed_regions = self.awake.len() > locals.len();
        let mut active = Vec::new();
        for local in locals {
            match activity(&local.region, local.resolved.index, &reports) {
                Activity::Idle => match self.witnesses(own, &local, &reports) {
                    Some(witnesses) => self.put_to_sleep(local.region, witnesses),
                    None => self.on_resolved(local.region.id, local.resolved.safe_ts),
                },
                Activity::Active { leader } => active.push((local.region, leader)),
                Activity::NoLeader => {}
            }
        }
        Pass {
            now,
            active,
            has_missed_regions,
        }
    }

    /// Records a resolved timestamp of a region that this pass has checked.
    pub fn on_resolved(&mut self, region: u64, resolved: Ts) {
        if let Some(awake) = self.awake.get_mut(&region) {
            awake.resolved = awake.resolved.max(resolved);
        }
    }

    /// Returns the lowest resolved timestamp of all regions.
    pub fn resolved(&self) -> Ts {
        self.awake
            .values()
            .map(|awake| awake.resolved)
            .fold(self.asleep_resolved, Ts::min)
    }

    /// Returns the ranges of the regions that are asleep, in order and with neighbours joined.
    pub fn asleep_ranges(&self) -> Vec<RegionKeyRange> {
        let mut regions: Vec<&Region> = self.asleep.values().map(|asleep| &*asleep.region).collect();
        regions.sort_unstable_by_key(|region| &region.start_key);
        let mut ranges: Vec<RegionKeyRange> = Vec::new();
        for region in regions {
            let (start, end) = (region.start_key.clone(), region.end_key.clone());
            match ranges.last_mut() {
                Some(last) if last.end == start && !start.is_empty() => last.end = end,
                _ => ranges.push(RegionKeyRange { start, end }),
            }
        }
        ranges
    }

    /// `woken` is `None` if any region may have woken.
    fn on_wakes(&mut self, store: u64, cursor: Option<WakeCursor>, woken: Option<&[u64]>) {
        let witness = self.stores.entry(store).or_default();
        witness.cursor = cursor;
        if witness.regions == 0 {
            return;
        }
        for id in woken.map_or_else(|| self.asleep.keys().copied().collect(), <[u64]>::to_vec) {
            if self.asleep.get(&id).is_some_and(|asleep| asleep.witnesses.contains(&store)) {
                self.wake(id);
            }
        }
    }

    /// Wakes the regions that are not among `regions`, and returns those of `regions` that are not asleep.
    fn on_listed(&mut self, mut regions: Vec<Region>) -> Vec<Region> {
        let listed: BTreeSet<(u64, u64)> = regions.iter().map(|region| (region.id, version(region))).collect();
        let is_gone = |(id, asleep): &(&u64, &Asleep)| !listed.contains(&(**id, version(&asleep.region)));
        let gone: Vec<u64> = self.asleep.iter().filter(is_gone).map(|(id, _)| *id).collect();
        gone.into_iter().for_each(|id| self.wake(id));
        regions.retain(|region| !self.asleep.contains_key(&region.id));
        self.is_incomplete = false;
        regions
    }

    /// Returns the witnesses of a region, if it is asleep. A store that has not responded cannot be one.
    fn witnesses(&self, own: u64, local: &Local, reports: &Reports) -> Option<Vec<u64>> {
        let region = &local.region;
        let report = |store: u64| reports.get(&(region.id, store));
        let hibernates = |report: &ReplicaProgress| report.is_hibernating && report.applied == local.resolved.index;
        let is_witness = |store: u64| report(store).is_some_and(hibernates) && self.cursor(store).is_some();
        let stores = region.peers.iter().map(|peer| peer.store_id);
        let witnesses: Vec<u64> = stores.filter(|store| is_witness(*store)).collect();
        let has_leader = witnesses
            .iter()
            .filter_map(|store| report(*store))
            .any(|report| report.is_leader);
        (!local.has_locks && has_leader && witnesses.contains(&own) && is_quorum(region, is_witness)).then_some(witnesses)
    }

    fn put_to_sleep(&mut self, region: Arc<Region>, witnesses: Vec<u64>) {
        for store in &witnesses {
            self.stores.entry(*store).or_default().regions += 1;
        }
        self.awake.remove(&region.id);
        self.asleep.insert(region.id, Asleep { region, witnesses });
    }

    fn wake(&mut self, id: u64) {
        let Some(asleep) = self.asleep.remove(&id) else { return };
        for store in asleep.witnesses {
            self.stores.entry(store).or_default().regions -= 1;
        }
        self.awake.insert(id, Awake::new(&asleep.region, self.asleep_resolved));
    }
}

/// Returns true if `regions`, which are in key order, have every key of `range`.
fn covers(regions: &[Region], range: &Range) -> bool {
    let first = regions
        .partition_point(|region| region.start_key <= range.start)
        .saturating_sub(1);
    let mut next = &range.start;
    for region in &regions[first..] {
        let own = region_range(region);
        if !own.contains(next) {
            return false;
        }
        if !range.outlasts(&own) {
            return true;
        }
        next = &region.end_key;
    }
    false
}

fn version(region: &Region) -> u64 {
    raftstore::region::epoch(region).version
}

/// Returns true if the stores for which `counts` holds have a majority of the voters, outside a joint configuration.
fn is_quorum(region: &Region, counts: impl Fn(u64) -> bool) -> bool {
    let voters = || region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
    !raftstore::region::is_joint(region) && 2 * voters().filter(|voter| counts(voter.store_id)).count() > voters().count()
}

fn activity(region: &Region, applied: u64, reports: &Reports) -> Activity {
    let stores = || region.peers.iter().map(|peer| peer.store_id);
    let report = |store| reports.get(&(region.id, store));
    // A deposed leader has applied less than its successor.
    let claim = |store| {
        report(store)
            .filter(|report| report.is_leader)
            .map(|report| (report.applied, StoreId(store)))
    };
    let hibernates = |store| report(store).is_some_and(|report| report.is_hibernating && report.applied == applied);
    match stores().filter_map(claim).max() {
        None => Activity::NoLeader,
        Some((index, _)) if index == applied && is_quorum(region, hibernates) => Activity::Idle,
        Some(_) if stores().all(|store| report(store).is_some_and(|report| report.applied == applied)) => Activity::Idle,
        Some((_, leader)) => Activity::Active { leader },
    }
}

#[cfg(test)]
mod tests;
