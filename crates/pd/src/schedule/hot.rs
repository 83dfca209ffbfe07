//! Tracks hot regions, and moves their leaders and peers to less loaded stores.
//!
//! Each heartbeat reports the reads and writes since the previous one. The rates are smoothed over minutes, so a short burst
//! moves nothing. Regions below a threshold are not tracked, so memory grows only with the number of hot regions.
//!
//! Oscillation is worse than imbalance. A move therefore requires a source whose load is clearly above the average, and must
//! clearly reduce the difference between the two stores. A region that has moved then has a cooldown.
//!
//! Nothing here is replicated. A new PD leader learns the rates again.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId};

use crate::cluster::regions::{Flow, RegionInfo};
use crate::schedule::checker::next_leader;
use crate::schedule::fit::Fit;
use crate::schedule::operator::{MOVE_TIMEOUT, OperatorKind, Plan};

/// The smoothing window of the rates.
const SMOOTHING_WINDOW: Duration = Duration::from_secs(180);
/// Reading or writing a key costs about as much as this many bytes.
const KEY_LOAD: u64 = 256;
/// By default, regions with a lower load per second are not tracked.
pub const LOAD_MIN: u64 = 64 << 10;
/// A region's first report is taken without smoothing if it covers at least this time.
const FIRST_MILLIS: u32 = 30_000;
/// Reports in a row before a region counts as hot.
const REPORTS_MIN: u32 = 3;
/// The cooldown of a region after a move.
const COOLDOWN: Duration = Duration::from_secs(600);
/// The most concurrent moves.
const PENDING_MAX: usize = 64;
/// A region without a report for this long is forgotten. It is idle or no longer exists.
const FORGET: Duration = Duration::from_secs(300);

/// A region's traffic per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    pub written_bytes: u64,
    pub written_keys: u64,
    pub read_bytes: u64,
    pub read_keys: u64,
}

impl Rates {
    /// The rates in the interval of one heartbeat.
    pub fn of(flow: &Flow) -> Rates {
        let millis = u64::from(flow.millis).max(1);
        let rate = |sum: u64| sum.saturating_mul(1000) / millis;
        Rates {
            written_bytes: rate(flow.written_bytes),
            written_keys: rate(flow.written_keys),
            read_bytes: rate(flow.read_bytes),
            read_keys: rate(flow.read_keys),
        }
    }

    /// Combines these rates with `new`, which covers the last `millis`.
    fn smoothed(self, new: Rates, millis: u64) -> Rates {
        let window = SMOOTHING_WINDOW.as_millis() as u64;
        let mix = |old: u64, new: u64| {
            let sum = u128::from(old) * u128::from(window) + u128::from(new) * u128::from(millis);
            (sum / u128::from(window + millis)) as u64
        };
        Rates {
            written_bytes: mix(self.written_bytes, new.written_bytes),
            written_keys: mix(self.written_keys, new.written_keys),
            read_bytes: mix(self.read_bytes, new.read_bytes),
            read_keys: mix(self.read_keys, new.read_keys),
        }
    }

    /// The cost of the traffic, in bytes per second.
    pub fn load(&self) -> u64 {
        self.write_load().saturating_add(self.read_load())
    }

    fn write_load(&self) -> u64 {
        self.written_bytes.saturating_add(self.written_keys.saturating_mul(KEY_LOAD))
    }

    fn read_load(&self) -> u64 {
        self.read_bytes.saturating_add(self.read_keys.saturating_mul(KEY_LOAD))
    }
}

/// A hot region.
#[derive(Clone, Debug)]
struct HotRegion {
    rates: Rates,
    at: MonoTime,
    reports: u32,
    leader: StoreId,
    peers: Vec<StoreId>,
    moved: Option<MonoTime>,
}

/// A store's load per second from hot regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreHeat {
    /// The load of the regions that it leads.
    pub reads: u64,
    pub writes: u64,
    /// The write load of all regions with a peer on the store. Every peer writes as much as its leader.
    pub peer_writes: u64,
    pub regions: u64,
}

impl StoreHeat {
    fn as_leader(&self) -> u64 {
        self.reads + self.writes
    }

    fn as_peer(&self) -> u64 {
        self.reads + self.peer_writes
    }
}

/// A move in flight, which is counted as done.
#[derive(Clone, Copy, Debug)]
struct PendingMove {
    from: StoreId,
    to: StoreId,
    load: u64,
    of_leader: bool,
    until: MonoTime,
}

/// The load of all hot regions and of their stores.
#[derive(Debug, Default)]
pub struct Hot {
    regions: BTreeMap<RegionId, HotRegion>,
    stores: BTreeMap<StoreId, StoreHeat>,
    pending: BTreeMap<RegionId, PendingMove>,
}

impl Hot {
    /// Updates the rates from a region heartbeat. The region is forgotten if its load is below `load_min`.
    pub fn on_heartbeat(&mut self, now: MonoTime, info: &RegionInfo, load_min: u64) {
        if info.flow.millis == 0 {
            return;
        }
        let known = self.regions.remove(&info.id());
        if let Some(heat) = &known {
            self.count(heat, false);
        }
        if let Some(pending) = self.pending.get(&info.id()).copied()
            && (pending.is_done(info) || pending.until <= now)
        {
            self.pending.remove(&info.id());
        }
        let new = Rates::of(&info.flow);
        let rates = match &known {
            // A short first report is smoothed, or a burst of milliseconds would count as the load of minutes.
            None if info.flow.millis >= FIRST_MILLIS => new,
            known => {
                let old = known.as_ref().map_or(Rates::default(), |heat| heat.rates);
                old.smoothed(new, u64::from(info.flow.millis))
            }
        };
        if rates.load() < load_min {
            return;
        }
        let heat = HotRegion {
            rates,
            at: now,
            reports: known.as_ref().map_or(0, |heat| heat.reports).saturating_add(1),
            leader: StoreId(info.leader.store_id),
            peers: info.region.peers.iter().map(|peer| StoreId(peer.store_id)).collect(),
            moved: known.and_then(|heat| heat.moved),
        };
        self.count(&heat, true);
        self.regions.insert(info.id(), heat);
    }

    fn count(&mut self, heat: &HotRegion, add: bool) {
        let change = |sum: &mut u64, by: u64| *sum = if add { *sum + by } else { sum.saturating_sub(by) };
        let (reads, writes) = (heat.rates.read_load(), heat.rates.write_load());
        let leader = self.stores.entry(heat.leader).or_default();
        change(&mut leader.reads, reads);
        change(&mut leader.writes, writes);
        for store in &heat.peers {
            let store = self.stores.entry(*store).or_default();
            change(&mut store.peer_writes, writes);
            change(&mut store.regions, 1);
        }
    }

    /// Forgets regions that have not reported recently, and moves that have expired.
    pub fn prune(&mut self, now: MonoTime) {
        let old: Vec<RegionId> = self
            .regions
            .iter()
            .filter(|(_, heat)| now.since(heat.at) > FORGET)
            .map(|(id, _)| *id)
            .collect();
        for id in old {
            let heat = self.regions.remove(&id).expect("the entry was just found");
            self.count(&heat, false);
        }
        self.pending.retain(|_, pending| pending.until > now);
        self.stores.retain(|_, heat| *heat != StoreHeat::default());
    }

    /// Returns true if the region's load is high enough to be tracked.
    pub fn is_busy(&self, region: RegionId) -> bool {
        self.regions.contains_key(&region)
    }

    /// Returns true if the region is in its cooldown after a move.
    pub fn is_cooling_down(&self, now: MonoTime, region: RegionId) -> bool {
        let moved = self.regions.get(&region).and_then(|heat| heat.moved);
        moved.is_some_and(|at| now.since(at) < COOLDOWN)
    }

    /// Returns the load of every store that has hot regions.
    pub fn stores(&self) -> impl Iterator<Item = (StoreId, StoreHeat)> {
        self.stores.iter().map(|(store, heat)| (*store, *heat))
    }

    /// Returns the `limit` hottest regions, with their leaders' stores.
    pub fn hottest(&self, limit: usize) -> Vec<(RegionId, StoreId, Rates)> {
        let mut all: Vec<_> = self.regions.iter().map(|(id, heat)| (*id, heat.leader, heat.rates)).collect();
        all.sort_by_key(|(id, _, rates)| (std::cmp::Reverse(rates.load()), *id));
        all.truncate(limit);
        all
    }

    /// Returns a store's load, counting the moves in flight as done.
    fn load(&self, store: StoreId, of_leader: bool) -> u64 {
        let heat = self.stores.get(&store).copied().unwrap_or_default();
        let mut load = if of_leader { heat.as_leader() } else { heat.as_peer() };
        // At most `PENDING_MAX` moves are in flight, so a scan is cheap.
        for pending in self.pending.values().filter(|pending| pending.of_leader == of_leader) {
            if pending.to == store {
                load += pending.load;
            } else if pending.from == store {
                load = load.saturating_sub(pending.load);
            }
        }
        load
    }

    /// Returns true if `load` is more than 20% above the average of the stores.
    fn is_loaded(&self, fit: &Fit<'_>, load: u64, of_leader: bool) -> bool {
        let open = fit.fleet.all().iter().filter(|store| store.is_open()).count() as u64;
        let total: u64 = self
            .stores
            .values()
            .map(|heat| if of_leader { heat.as_leader() } else { heat.as_peer() })
            .sum();
        load.saturating_mul(5).saturating_mul(open) > total.saturating_mul(6)
    }

    /// Moves a hot region's leader, or else one of its peers, to a less loaded store.
    pub fn plan(&mut self, now: MonoTime, fit: &Fit<'_>) -> Option<(Plan, OperatorKind)> {
        let id = fit.info.id();
        let heat = self.regions.get(&id)?;
        let must_wait = self.pending.len() >= PENDING_MAX || self.pending.contains_key(&id);
        if must_wait || heat.reports < REPORTS_MIN || self.is_cooling_down(now, id) {
            return None;
        }
        let rates = heat.rates;
        let (plan, pending) = self
            .move_leader(now, fit, rates)
            .or_else(|| self.move_peer(now, fit, rates))?;
        let kind = if pending.of_leader {
            OperatorKind::HotLeader
        } else {
            OperatorKind::HotPeer
        };
        self.pending.insert(id, pending);
        self.regions.get_mut(&id)?.moved = Some(now);
        Some((plan, kind))
    }

    fn move_leader(&self, now: MonoTime, fit: &Fit<'_>, rates: Rates) -> Option<(Plan, PendingMove)> {
        let (from, load) = (StoreId(fit.info.leader.store_id), rates.load());
        let busy = self.load(from, true);
        let (peer, to) = next_leader(fit).filter(|(_, to)| fit.keeps_followers(to.store))?;
        if fit.store_of(&fit.info.leader).is_some_and(|store| store.grants && !to.grants) {
            return None;
        }
        let others = fit.peers().iter().enumerate().filter(|(at, other)| {
            let able = fit
                .store_of(other)
                .is_some_and(|store| store.may_lead() && store.grants == to.grants && fit.keeps_followers(store.store));
            able && !fit.is_leader(other) && fit.may_lead(*at) && fit.has_caught_up(other)
        });
        let (idle, to) = others
            .map(|(_, other)| (self.load(StoreId(other.store_id), true), other))
            .min_by_key(|(idle, other)| (*idle, other.id))
            .unwrap_or((self.load(to.store, true), peer));
        let is_worth_it = is_better(busy, idle, load) && self.is_loaded(fit, busy, true);
        let pending = PendingMove {
            from,
            to: StoreId(to.store_id),
            load,
            of_leader: true,
            until: now + COOLDOWN,
        };
        is_worth_it.then_some((Plan::TransferLeader(*to), pending))
    }

    fn move_peer(&self, now: MonoTime, fit: &Fit<'_>, rates: Rates) -> Option<(Plan, PendingMove)> {
        let assigned = fit
            .assigned()
            .map(|(at, peer, rule)| (self.load(StoreId(peer.store_id), false), at, peer, rule));
        let (busy, at, peer, rule) = assigned.max_by_key(|(load, at, ..)| (*load, *at))?;
        // Only the leader serves reads. A follower only writes.
        let load = rates.write_load() + if fit.is_leader(peer) { rates.read_load() } else { 0 };
        if !self.is_loaded(fit, busy, false) {
            return None;
        }
        let (from, others) = (fit.store_of(peer)?, fit.others_of(rule, Some(at)));
        let here = fit.isolation(from, others, rule);
        // A store that gives up peers for lack of space soon has the lowest load, but must not get them back.
        let with_space = fit
            .free_stores(rule)
            .filter(|store| store.keeps(fit.info.approximate_bytes, from));
        let free = with_space.filter(|store| fit.isolation(store, others, rule) >= here);
        let (idle, to) = free.map(|store| (self.load(store.store, false), store.store)).min()?;
        let pending = PendingMove {
            from: from.store,
            to,
            load,
            of_leader: false,
            until: now + MOVE_TIMEOUT,
        };
        let instead_of = Some(from.store);
        is_better(busy, idle, load).then_some((Plan::AddLearner { to, instead_of }, pending))
    }
}

impl PendingMove {
    /// Returns true if the region's heartbeat shows that the move is done.
    fn is_done(&self, info: &RegionInfo) -> bool {
        if self.of_leader {
            info.leader.store_id != self.from.0
        } else {
            info.region.peers.iter().all(|peer| peer.store_id != self.from.0)
        }
    }
}

/// Returns true if moving `load` leaves the idle store with at most 90% of the busy store's current load.
fn is_better(busy: u64, idle: u64, load: u64) -> bool {
    load > 0 && idle.saturating_add(load).saturating_add(busy / 10) <= busy
}

#[cfg(test)]
mod tests;
