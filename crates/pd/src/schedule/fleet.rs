//! The schedulers' view of the stores. It is updated incrementally, not rebuilt for each region heartbeat.
//!
//! [`Fleet::renew`] updates what depends on time, settings and store heartbeats. It runs once per second, and after a store or a
//! setting changes. [`Fleet::recount`] updates the counts of only those stores that a region change affects.

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use proto::ferrite_pd::StoreShares;
use proto::metapb::{PeerRole, Store, StoreLabel, StoreState};

use crate::cluster::links::BrokenLinks;
use crate::cluster::regions::{Directory, RegionInfo};
use crate::cluster::stores::{DiskCondition, Liveness, StoreHeartbeat, StoreHeartbeats};
use crate::schedule::config::Scheduling;
use crate::schedule::operator::Operators;
use crate::schedule::pacing::Pacing;
use crate::schedule::settings::Settings;
use crate::schedule::share::Load;

/// The default limit on peers that move to one store concurrently. Each needs a Raft snapshot.
pub const ARRIVING_MAX: u64 = 4;
/// The weight of a region in addition to its size, so that stores with equal bytes are balanced by count.
pub const REGION_WEIGHT: u64 = 8 << 20;
/// The fraction of its disk that an almost full store frees at a time. It gives up more if it is still almost full afterwards.
const SHED_FRACTION: f64 = 0.05;
/// The interval between rebuilds of the table.
const RENEW: Duration = Duration::from_secs(1);

/// Returns true if a store with the free fraction `left` may relieve one with `of_short`. The margin prevents endless swapping.
pub fn has_clearly_more(left: f64, of_short: f64) -> bool {
    left >= of_short + 0.05
}

/// The free fractions of a disk at which scheduling changes.
#[derive(Clone, Copy, Debug)]
pub struct SpaceMarks {
    /// Below this, a store gets no new peers.
    full: f64,
    /// Below this, a store moves peers to stores with more free space, so that it does not become full.
    low: f64,
    /// From this on, stores are compared only by weight.
    pub ample: f64,
}

impl SpaceMarks {
    /// The margin between the marks keeps regions from returning after each compaction, so it has a minimum.
    pub fn new(full: f64, ample: f64) -> SpaceMarks {
        let ample = ample.max(full + 0.03);
        let low = full + (ample - full) / 3.0;
        SpaceMarks { full, low, ample }
    }
}

/// A store's disk space without its reserve, as of its last heartbeat. Every mark therefore lies above the reserve, whatever its
/// size, and balancing cannot make a store almost full.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSpace {
    /// Zero if the store did not report it.
    pub capacity: u64,
    pub available: u64,
    /// The known bytes of regions on the disk at that time, including removed regions that still take space.
    pub held: u64,
}

impl DiskSpace {
    pub fn of(beat: &StoreHeartbeat) -> DiskSpace {
        let (capacity, reserve) = (beat.stats.capacity, beat.stats.ferrite_reserve);
        DiskSpace {
            // A reserve that takes the whole disk must not look like a missing report.
            capacity: capacity.saturating_sub(reserve).max(capacity.min(1)),
            available: beat.stats.available.saturating_sub(reserve),
            held: beat.held(),
        }
    }

    /// Returns the free fraction of the disk after adding `more` bytes.
    fn left_with(self, more: f64) -> f64 {
        match self.capacity {
            0 => 1.0,
            capacity => (self.available as f64 - more) / capacity as f64,
        }
    }
}

/// A store as schedulers see it.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub store: StoreId,
    /// A store with a hung disk counts as disconnected.
    pub liveness: Liveness,
    /// `Slow` only if enough other stores are faster.
    pub disk: DiskCondition,
    /// How long a peer there must be unreachable before it is replaced.
    pub down_after: Duration,
    /// The number of peers, their weight, and the number of leaders. All three include the moves in flight.
    pub regions: u64,
    pub weight: u64,
    pub leaders: u64,
    /// The number of incoming peers, and its limit.
    pub arriving: u64,
    pub arriving_max: u64,
    /// It has more lagging peers than `max-pending-peer-count`, apart from the incoming ones.
    pub is_behind: bool,
    pub shares: StoreShares,
    pub marks: SpaceMarks,
    /// `None` until the store has sent a heartbeat to this PD leader.
    pub space: Option<DiskSpace>,
    /// The directory knew the store's regions at its last heartbeat.
    pub is_known: bool,
    /// `weight` includes the sizes of nearly all its regions. Otherwise the store is heavier than it looks.
    pub is_sized: bool,
    /// The store is being drained.
    pub is_draining: bool,
    /// The store must not have leaders, because of `evict-leader` or because it reports that it is busy.
    pub evicts: bool,
    /// The store should lead all regions that it can (`grant-leader`).
    pub grants: bool,
    /// The hashes of its location labels, from the largest unit (such as a zone) to the smallest, up to the first missing one.
    pub location: Vec<u64>,
    pub labels: Arc<[StoreLabel]>,
}

impl Candidate {
    /// Returns true if the store is neither down nor draining.
    pub fn stays(&self) -> bool {
        self.liveness != Liveness::Down && !self.is_draining
    }

    /// Returns true if the store can take another peer, now or after its incoming peers have arrived.
    pub fn is_open(&self) -> bool {
        self.liveness == Liveness::Up && !self.is_draining && self.space.is_some() && !self.is_full()
    }

    /// Returns true if the store reported so little free space that it may reject Raft snapshots.
    pub fn is_full(&self) -> bool {
        self.disk == DiskCondition::AlmostFull || self.space.is_some_and(|space| space.left_with(0.0) < self.marks.full)
    }

    /// Returns true if the peers that are leaving the store, or await deletion, free enough of an almost full disk for now.
    pub fn is_relieved(&self) -> bool {
        let reported = self.space.map_or(1.0, |space| space.left_with(0.0));
        self.left_with(0.0) >= self.marks.low.max(reported + SHED_FRACTION)
    }

    /// Returns true if the store is low on space and should give up peers.
    pub fn is_low_on_space(&self) -> bool {
        self.left_with(0.0) < self.marks.low
    }

    /// Returns true if a peer of `size` that moves here from `from` would not move away again for lack of space.
    pub fn keeps(&self, size: u64, from: &Candidate) -> bool {
        let left = self.left_with(size as f64);
        left >= self.marks.low || !has_clearly_more(from.left_with(-(size as f64)), left)
    }

    /// Returns the free fraction of the disk after adding `more` bytes, once removed regions have been reclaimed. Moves in flight
    /// count as done, so that no more regions move than necessary.
    pub fn left_with(&self, more: f64) -> f64 {
        let held = self.weight.saturating_sub(self.regions * REGION_WEIGHT) as f64;
        self.space
            .map_or(1.0, |space| space.left_with(held - space.held as f64 + more))
    }

    pub fn region_load(&self) -> Load {
        Load::new(self.weight, self.shares.regions)
    }

    pub fn leader_load(&self) -> Load {
        Load::new(self.leaders, self.shares.leaders)
    }

    /// Returns the store's score. The lowest is the best target for a peer: first by a healthy disk with ample free
    /// space, then by load.
    pub fn region_score(&self) -> (bool, u128) {
        let is_avoided = self.disk != DiskCondition::Healthy || self.left_with(0.0) < self.marks.ample;
        (is_avoided, self.region_load().score())
    }

    /// Returns true if the store can take another peer now.
    pub fn takes_peers(&self) -> bool {
        self.is_open() && self.arriving < self.arriving_max && !self.is_behind
    }

    pub fn may_lead(&self) -> bool {
        self.liveness == Liveness::Up && !self.sheds_leaders()
    }

    /// Returns true if the store's leaders should move to other stores.
    pub fn sheds_leaders(&self) -> bool {
        self.is_draining || self.evicts || self.disk != DiskCondition::Healthy
    }
}

/// Hashes the value of a label with FNV-1a, because locations are compared on every region heartbeat.
pub fn location_unit(labels: &[StoreLabel], key: &str) -> Option<u64> {
    let label = labels.iter().find(|label| label.key == key)?;
    let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    Some(label.value.bytes().fold(0xcbf2_9ce4_8422_2325, mix))
}

/// The inputs of the table.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    pub scheduling: &'a Scheduling,
    pub heartbeats: &'a StoreHeartbeats,
    pub regions: &'a Directory,
    pub operators: &'a Operators,
    pub settings: &'a Settings,
    pub pacing: &'a Pacing,
}

/// The changes of the table that regions must react to.
#[derive(Clone, Copy, Debug, Default)]
pub struct Changes {
    /// A break was confirmed or has ended.
    pub links: bool,
    /// A store has come or gone, has another liveness, or has started or ceased to take peers.
    pub stores: bool,
    /// A store's sizes have become known, so it can be balanced.
    pub sizes: bool,
}

/// The table of all stores that are not tombstones.
#[derive(Debug, Default)]
pub struct Fleet {
    /// In ascending order of their ids.
    stores: Vec<Candidate>,
    avoided_links: BrokenLinks,
    confirmed_links: BrokenLinks,
    knows_regions: bool,
    has_locations: bool,
    /// The number of stores with [`Candidate::is_sized`].
    sized: usize,
    changes: Changes,
    least_regions: Load,
    least_leaders: Load,
    renewed: Option<MonoTime>,
}

impl Fleet {
    /// Builds a fixed table, for tests and queries.
    pub fn of(mut stores: Vec<Candidate>) -> Fleet {
        stores.sort_by_key(|candidate| candidate.store);
        let mut fleet = Fleet {
            stores,
            ..Fleet::default()
        };
        fleet.tolerate_common_slowness();
        fleet.summarize();
        fleet
    }

    /// Adds confirmed breaks to a fixed table.
    #[cfg(test)]
    pub fn with_broken(mut self, links: &[(u64, u64)]) -> Fleet {
        self.avoided_links = links.iter().copied().collect();
        self.confirmed_links = self.avoided_links.clone();
        self
    }

    /// Makes the next [`Fleet::renew`] rebuild the table.
    pub fn invalidate(&mut self) {
        self.renewed = None;
    }

    /// Rebuilds the table from `stores` if it is stale. The caller leaves out tombstones.
    pub fn renew<'a>(&mut self, now: MonoTime, stores: impl Iterator<Item = &'a Store>, sources: Sources<'_>) {
        if self.renewed.is_some_and(|at| now.since(at) < RENEW) {
            return;
        }
        self.renewed = Some(now);
        let before = std::mem::take(&mut self.stores);
        for store in stores {
            self.stores.push(candidate(now, store, sources));
            self.count(self.stores.len() - 1, sources);
        }
        self.tolerate_common_slowness();
        self.summarize();
        let state = |store: &Candidate| (store.store, store.liveness, store.is_open());
        self.changes.stores |= !before.iter().map(state).eq(self.stores.iter().map(state));
        let (links, runs) = (sources.heartbeats.links(), |store| {
            sources.heartbeats.is_running(now, StoreId(store))
        });
        let (avoided, confirmed) = (links.avoided(now, runs), links.confirmed(now, runs));
        self.changes.links |=
            confirmed != self.confirmed_links || self.avoided_links.iter().any(|(from, to)| avoided.connects(from, to));
        (self.avoided_links, self.confirmed_links) = (avoided, confirmed);
    }

    /// Returns what has changed since the last call.
    pub fn take_changes(&mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }

    /// Updates the counts of the `touched` stores.
    pub fn recount(&mut self, touched: impl Iterator<Item = StoreId>, sources: Sources<'_>) {
        let mut has_changed = false;
        for store in touched {
            if let Some(at) = self.index_of(store) {
                self.count(at, sources);
                has_changed = true;
            }
        }
        if has_changed {
            self.summarize();
        }
    }

    /// All stores, in ascending order of their ids.
    pub fn all(&self) -> &[Candidate] {
        &self.stores
    }

    pub fn get(&self, store: StoreId) -> Option<&Candidate> {
        self.index_of(store).map(|at| &self.stores[at])
    }

    /// The links across which nothing may move.
    pub fn avoided_links(&self) -> &BrokenLinks {
        &self.avoided_links
    }

    /// The breaks that are certain enough to be the reason for a move.
    pub fn confirmed_links(&self) -> &BrokenLinks {
        &self.confirmed_links
    }

    /// Returns true if the region's leader and `store` are connected in both directions.
    pub fn leader_reaches(&self, info: &RegionInfo, store: StoreId) -> bool {
        self.avoided_links.connects(info.leader.store_id, store.0)
    }

    /// Returns true if the links allow a leader transfer to `to`: it is connected to the leader, and to a majority.
    pub fn links_allow_leader(&self, info: &RegionInfo, to: StoreId) -> bool {
        let voters = info.region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
        let voters = voters.map(|peer| peer.store_id);
        if voters.clone().all(|voter| self.avoided_links.connects(to.0, voter)) {
            return true;
        }
        let is_up = |store: &u64| self.get(StoreId(*store)).is_some_and(|store| store.liveness == Liveness::Up);
        self.leader_reaches(info, to)
            && self
                .avoided_links
                .can_lead(to.0, voters.clone().filter(is_up), voters.count())
    }

    /// Returns the stores that are avoided because of their disks.
    pub fn unhealthy_disks(&self) -> Vec<(StoreId, DiskCondition)> {
        let disks = self.stores.iter().map(|store| (store.store, store.disk));
        disks.filter(|(_, disk)| *disk != DiskCondition::Healthy).collect()
    }

    /// Returns true if leaders should be on this store (`grant-leader`).
    pub fn grants(&self, store: StoreId) -> bool {
        self.get(store).is_some_and(|store| store.grants)
    }

    /// Returns true if the directory knew all the regions that the stores reported. A new PD leader learns the regions gradually,
    /// and until then stores appear emptier than they are.
    pub fn knows_regions(&self) -> bool {
        self.knows_regions
    }

    /// Returns true if any store has one of the cluster's location labels.
    pub fn has_locations(&self) -> bool {
        self.has_locations
    }

    /// Returns a load that is as good a target as any store that can take a peer.
    pub fn least_regions(&self) -> Load {
        self.least_regions
    }

    /// Returns a load that is as good a target as any store that may lead.
    pub fn least_leaders(&self) -> Load {
        self.least_leaders
    }

    fn index_of(&self, store: StoreId) -> Option<usize> {
        self.stores.binary_search_by_key(&store, |candidate| candidate.store).ok()
    }

    fn count(&mut self, at: usize, sources: Sources<'_>) {
        let store = &mut self.stores[at];
        let (load, moving) = (sources.regions.load(store.store), sources.operators.moving(store.store));
        store.regions = (load.regions + moving.arriving).saturating_sub(moving.departing);
        let weight = load.bytes + load.regions * REGION_WEIGHT;
        store.weight = (weight + moving.arriving_weight).saturating_sub(moving.departing_weight);
        store.leaders = load.leaders.saturating_add_signed(moving.leading);
        store.arriving = moving.arriving + moving.catching_up;
        store.is_behind = (1..load.pending.saturating_sub(moving.catching_up)).contains(&sources.settings.pending_max);
        let Some(beat) = sources.heartbeats.last(store.store) else {
            return;
        };
        store.is_sized = beat.is_sized(load);
        // Sizes that became known after the heartbeat are not new data on the disk.
        if let Some(space) = store.space.as_mut().filter(|_| !beat.was_sized()) {
            space.held = space.held.max(load.bytes);
        }
    }

    /// Treats slow stores as healthy if they outnumber the healthy ones, which could not take over their work.
    fn tolerate_common_slowness(&mut self) {
        let connected = self.stores.iter().filter(|store| store.liveness == Liveness::Up);
        let count = |disk: DiskCondition| connected.clone().filter(|store| store.disk == disk).count();
        if count(DiskCondition::Slow) > count(DiskCondition::Healthy) {
            for store in self.stores.iter_mut().filter(|store| store.disk == DiskCondition::Slow) {
                store.disk = DiskCondition::Healthy;
            }
        }
    }

    /// Recomputes the values that summarize all stores.
    fn summarize(&mut self) {
        // A disconnected store cannot update its last report, so it does not count.
        let mut connected = self.stores.iter().filter(|store| store.liveness == Liveness::Up);
        self.knows_regions = connected.all(|store| store.is_known);
        let sized = self.stores.iter().filter(|store| store.is_sized).count();
        self.changes.sizes |= sized > std::mem::replace(&mut self.sized, sized) && self.knows_regions;
        self.has_locations = self.stores.iter().any(|store| !store.location.is_empty());
        let takers = self.stores.iter().filter(|store| store.takes_peers());
        self.least_regions = Load::lower_bound(takers.map(Candidate::region_load));
        let leaders = self.stores.iter().filter(|store| store.may_lead());
        self.least_leaders = Load::lower_bound(leaders.map(Candidate::leader_load));
    }
}

fn candidate(now: MonoTime, store: &Store, sources: Sources<'_>) -> Candidate {
    let id = StoreId(store.id);
    let beat = sources.heartbeats.last(id);
    let disk = beat.map(|beat| DiskCondition::of(&beat.stats)).unwrap_or_default();
    Candidate {
        store: id,
        liveness: match sources.heartbeats.liveness(now, id, sources.settings.down_after()) {
            Liveness::Up if disk == DiskCondition::Hung => Liveness::Disconnected,
            liveness => liveness,
        },
        disk,
        down_after: sources.settings.down_after(),
        regions: 0,
        weight: 0,
        leaders: 0,
        arriving: 0,
        arriving_max: if sources.pacing.is_exhausted(now, id) {
            0
        } else {
            sources.scheduling.arriving_max(id).unwrap_or(sources.settings.arriving_max)
        },
        is_behind: false,
        is_sized: false,
        shares: sources.scheduling.shares(id),
        marks: sources.settings.space_marks(),
        space: beat.map(DiskSpace::of),
        is_known: beat.is_some_and(StoreHeartbeat::is_known),
        is_draining: store.state() == StoreState::Offline,
        evicts: sources.scheduling.evicts(id) || beat.is_some_and(|beat| beat.stats.is_busy),
        grants: sources.scheduling.grants(id),
        location: sources.scheduling.location(store),
        labels: store.labels.as_slice().into(),
    }
}
