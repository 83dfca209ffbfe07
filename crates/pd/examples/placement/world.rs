//! A simulated cluster whose stores execute PD's operators. It has no Raft and no data: a region is a few numbers.
//!
//! The production machine receives the heartbeats. Time is virtual, and advances in rounds of one second. A new peer takes
//! several rounds to get its data, as with a Raft snapshot. Every other change takes one round.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, StoreId, WallTime};
use bytes::Bytes;
use pd::machine::memory_log::MemoryLog;
use pd::{
    ClusterRequest, Effects, Event, HeartbeatRequest, Machine, MemberId, Operator, Options, RegionInfo, Reply, Request, State,
};
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{LocationLabels, Schedule, StoreLimit};
use proto::metapb::{Peer, Region, RegionEpoch, Store, StoreLabel};
use proto::pdpb::StoreStats;

/// The intervals of region and store heartbeats, in rounds.
pub const REGION_HEARTBEAT: u64 = 60;
const STORE_HEARTBEAT: u64 = 10;
/// Rounds that a new peer waits for its data.
const SNAPSHOT: u64 = 2;
/// The number of requests per step, as when the machine's thread has been busy.
const BATCH: usize = 128;
const PEERS: u64 = 3;
const MIB: u64 = 1 << 20;

/// A change that results from an operator.
#[derive(Clone, Copy, Debug)]
enum Change {
    Add(Peer),
    HasData,
    /// Promotes the first peer, and optionally demotes the second.
    Promote(Peer, Option<Peer>),
    Remove(u64),
    Lead(u64),
}

/// A region as its leader sees it.
struct SimRegion {
    peers: Vec<Peer>,
    leader: u64,
    conf_ver: u64,
    mib: u16,
    lags: Option<u64>,
    /// An operator is in progress.
    is_busy: bool,
}

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub enum Requester {
    Nobody,
    Region(usize),
}

/// Event counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub heartbeats: u64,
    pub peers_added: u64,
    pub leaders_moved: u64,
}

/// The machine and the simulated stores.
pub struct World {
    machine: Machine<Requester>,
    log: MemoryLog,
    round: u64,
    regions: Vec<SimRegion>,
    /// The scheduled changes, by round.
    due: BTreeMap<u64, Vec<(usize, Change)>>,
    /// The number of peers on each store.
    held: BTreeMap<u64, u64>,
    reports_wanted: bool,
    pub counts: Counts,
    /// The time spent in the machine, by the clock passed to [`World::new`].
    pub spent: Duration,
    clock: fn() -> MonoTime,
}

/// Returns a store in one of three zones.
fn store(id: u64) -> Store {
    let label = |key: &str, value: String| StoreLabel {
        key: key.to_owned(),
        value,
    };
    Store {
        id,
        address: format!("store{id}"),
        labels: vec![label("zone", format!("z{}", id % 3)), label("host", format!("h{id}"))],
        ..Store::default()
    }
}

fn key(at: usize) -> Bytes {
    match at {
        0 => Bytes::new(),
        at => Bytes::copy_from_slice(&(at as u64).to_be_bytes()),
    }
}

/// Returns a deterministic pseudo-random number.
fn mixed(of: u64) -> u64 {
    let mixed = (of ^ 0x5851_f42d_4c95_7f2d).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 17
}

impl World {
    /// Creates `stores` stores, and places `regions` regions on the first `filled` of them.
    pub fn new(stores: u64, filled: u64, regions: usize, clock: fn() -> MonoTime) -> World {
        let urls = vec!["http://pd".to_owned()];
        let options = Options {
            member: MemberId(1),
            name: "pd".into(),
            client_urls: urls.clone(),
            peer_urls: urls,
            cluster_id_if_new: 7,
            max_peer_count_if_new: PEERS as u32,
            settings_if_new: None,
            split_keys_if_new: Default::default(),
            level_if_new: base::ClusterLevel::NEWEST,
            requires_grants_if_new: false,
            // The default.
            merge_after: Duration::from_secs(3600),
            timings: base::Timings::DEFAULT,
        };
        let mut world = World {
            machine: Machine::new(options, State::default(), 0),
            log: MemoryLog::new(),
            round: 0,
            regions: (0..regions as u64).map(|at| held(at, filled)).collect(),
            due: BTreeMap::new(),
            held: BTreeMap::new(),
            reports_wanted: false,
            counts: Counts::default(),
            spent: Duration::ZERO,
            clock,
        };
        for region in &world.regions {
            for peer in &region.peers {
                *world.held.entry(peer.store_id).or_default() += 1;
            }
        }
        world.step(Vec::new());
        let first = Request::Bootstrap {
            store: store(1),
            regions: vec![Region {
                id: u64::MAX,
                region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
                peers: vec![Peer {
                    id: u64::MAX,
                    store_id: 1,
                    ..Peer::default()
                }],
                ..Region::default()
            }],
        };
        world.ask(first);
        (2..=stores).for_each(|id| world.ask(Request::PutStore(store(id))));
        let keys = vec!["zone".to_owned(), "host".to_owned()];
        world.change(Kind::LocationLabels(LocationLabels { keys }));
        world
    }

    /// Sets the limit on incoming peers per store.
    pub fn limit(&mut self, arriving_max: u32) {
        self.change(Kind::StoreLimit(StoreLimit { store: 0, arriving_max }));
    }

    /// Changes the scheduling configuration.
    pub fn change(&mut self, kind: Kind) {
        self.ask(ClusterRequest::Schedule(Schedule { kind: Some(kind) }));
    }

    fn ask(&mut self, request: impl Into<Request>) {
        self.step(vec![Event::Request(Requester::Nobody, request.into())]);
    }

    fn now(&self) -> MonoTime {
        MonoTime(1_000_000_000 * (1_000 + self.round))
    }

    /// Steps the machine and its log until neither has more events.
    fn step(&mut self, events: Vec<Event<Requester>>) {
        let (now, wall) = (self.now(), WallTime(1_000_000 + 1000 * self.round));
        let mut events = events;
        loop {
            let began = (self.clock)();
            let effects = self.machine.step(now, wall, events);
            self.spent += (self.clock)().since(began);
            self.take(effects);
            let came = self.log.poll();
            if came.is_empty() {
                return;
            }
            events = came.into_iter().map(Event::Log).collect();
        }
    }

    fn take(&mut self, effects: Effects<Requester>) {
        self.log.propose(effects.propose);
        if let Some((index, state)) = &effects.snapshot {
            self.log.snapshot(*index, state);
        }
        self.reports_wanted |= effects.heartbeat_requests.contains(&HeartbeatRequest::AllRegions);
        for (asker, reply) in effects.reply {
            if let (Requester::Region(at), Reply::Operator(Some(dispatch))) = (asker, reply.expect("no request is rejected")) {
                self.on_operator(at, dispatch.operator);
            }
        }
        for dispatch in effects.push {
            self.on_operator(dispatch.region.0 as usize - 1, dispatch.operator);
        }
    }

    /// Starts an operator, unless the region is already executing one.
    fn on_operator(&mut self, at: usize, operator: Operator) {
        let region = &mut self.regions[at];
        if region.is_busy {
            return;
        }
        let change = match operator {
            Operator::AddLearner(peer) => Change::Add(peer),
            Operator::Promote { peer, instead_of } => Change::Promote(peer, instead_of),
            Operator::Remove(peer) => Change::Remove(peer.id),
            Operator::TransferLeader(peer) => Change::Lead(peer.id),
            Operator::Split(_) | Operator::Merge(_) | Operator::ChangePeers(_) => return,
        };
        region.is_busy = true;
        self.due.entry(self.round + 1).or_default().push((at, change));
    }

    fn execute(&mut self, at: usize, change: Change) {
        let region = &mut self.regions[at];
        // A snapshot arrives independently of the region's current operator.
        region.is_busy &= matches!(change, Change::HasData);
        match change {
            Change::Add(peer) => {
                region.peers.push(peer);
                (region.lags, region.conf_ver) = (Some(peer.id), region.conf_ver + 1);
                *self.held.entry(peer.store_id).or_default() += 1;
                self.counts.peers_added += 1;
                self.due.entry(self.round + SNAPSHOT).or_default().push((at, Change::HasData));
            }
            Change::HasData => region.lags = None,
            Change::Promote(peer, instead_of) => {
                for changed in [peer].into_iter().chain(instead_of) {
                    let found = region.peers.iter_mut().find(|peer| peer.id == changed.id);
                    *found.expect("it is a peer") = changed;
                }
                region.conf_ver += 1;
            }
            Change::Remove(id) => {
                let gone = region.peers.iter().position(|peer| peer.id == id).expect("it is a peer");
                let gone = region.peers.swap_remove(gone);
                *self.held.entry(gone.store_id).or_default() -= 1;
                region.conf_ver += 1;
                assert!(gone.id != region.leader, "a leader is not removed");
            }
            Change::Lead(id) => {
                region.leader = id;
                self.counts.leaders_moved += 1;
            }
        }
    }

    fn heartbeat(&self, at: usize) -> Event<Requester> {
        let held = &self.regions[at];
        let end = if at + 1 == self.regions.len() { 0 } else { at + 1 };
        let leader = held.peers.iter().find(|peer| peer.id == held.leader);
        let version = 2;
        let info = RegionInfo {
            region: Region {
                id: at as u64 + 1,
                start_key: key(at),
                end_key: key(end),
                region_epoch: Some(RegionEpoch {
                    conf_ver: held.conf_ver,
                    version,
                }),
                peers: held.peers.clone(),
                ..Region::default()
            },
            leader: *leader.expect("the leader is a peer"),
            term: 6,
            pending_peers: held.peers.iter().filter(|peer| Some(peer.id) == held.lags).copied().collect(),
            approximate_bytes: u64::from(held.mib) * MIB,
            approximate_keys: 1000,
            ..RegionInfo::default()
        };
        Event::Request(Requester::Region(at), ClusterRequest::RegionHeartbeat(info).into())
    }

    fn report(&mut self, regions: impl Iterator<Item = usize>) {
        let mut batch = Vec::with_capacity(BATCH);
        for at in regions {
            batch.push(self.heartbeat(at));
            self.counts.heartbeats += 1;
            if batch.len() == BATCH {
                self.step(std::mem::replace(&mut batch, Vec::with_capacity(BATCH)));
            }
        }
        self.step(batch);
    }

    /// Sends a heartbeat for every region.
    pub fn report_all(&mut self) {
        self.reports_wanted = false;
        self.report(0..self.regions.len());
    }

    /// Simulates one second: completes and reports the due changes, and sends the regular heartbeats.
    pub fn round(&mut self) {
        self.round += 1;
        let due = self.due.remove(&self.round).unwrap_or_default();
        due.iter().for_each(|(at, change)| self.execute(*at, *change));
        self.report(due.into_iter().map(|(at, _)| at));
        let beating: Vec<u64> = self
            .stores()
            .filter(|id| id % STORE_HEARTBEAT == self.round % STORE_HEARTBEAT)
            .collect();
        beating.into_iter().for_each(|id| self.store_heartbeat(id));
        if std::mem::take(&mut self.reports_wanted) {
            return self.report_all();
        }
        let first = (self.round % REGION_HEARTBEAT) as usize;
        self.report((first..self.regions.len()).step_by(REGION_HEARTBEAT as usize));
    }

    /// Ids of the stores that were not removed.
    pub fn stores(&self) -> impl Iterator<Item = u64> + '_ {
        let stores = self.machine.state().stores.values();
        stores.filter(|store| !pd::state::is_tombstone(store)).map(|store| store.id)
    }

    fn store_heartbeat(&mut self, id: u64) {
        let stats = StoreStats {
            store_id: id,
            region_count: self.peers_on(id) as u32,
            ..StoreStats::default()
        };
        self.ask(ClusterRequest::StoreHeartbeat(stats));
    }

    /// Sends a heartbeat for every store.
    pub fn all_stores_heartbeat(&mut self) {
        let all: Vec<u64> = self.stores().collect();
        all.into_iter().for_each(|id| self.store_heartbeat(id));
    }

    pub fn peers_on(&self, store: u64) -> u64 {
        self.held.get(&store).copied().unwrap_or_default()
    }

    /// Returns the weight and the leader count of each store.
    pub fn loads(&self) -> Vec<(StoreId, u64, u64)> {
        let mut loads: BTreeMap<u64, (u64, u64)> = self.stores().map(|store| (store, (0, 0))).collect();
        for region in &self.regions {
            for peer in &region.peers {
                let load = loads.entry(peer.store_id).or_default();
                load.0 += u64::from(region.mib) * MIB + pd::schedule::fleet::REGION_WEIGHT;
                load.1 += u64::from(peer.id == region.leader);
            }
        }
        loads
            .into_iter()
            .map(|(store, (weight, leaders))| (StoreId(store), weight, leaders))
            .collect()
    }

    /// Returns the number of regions that have two peers in one zone.
    pub fn badly_spread(&self) -> usize {
        let bad = |region: &&SimRegion| {
            let zones: std::collections::BTreeSet<u64> = region.peers.iter().map(|peer| peer.store_id % 3).collect();
            zones.len() < PEERS as usize
        };
        self.regions.iter().filter(bad).count()
    }
}

/// Returns a region with one peer in each zone, on the first `filled` stores.
fn held(at: u64, filled: u64) -> SimRegion {
    let per_zone = |zone: u64| if zone == 0 { filled / 3 } else { (filled + 3 - zone) / 3 };
    let in_zone = |zone: u64| {
        let nth = mixed(at * PEERS + zone) % per_zone(zone).max(1);
        // Zone z has the store ids z, z + 3, and so on. There is no store 0.
        if zone == 0 { 3 * (nth + 1) } else { zone + 3 * nth }
    };
    let peer = |zone: u64| Peer {
        id: (1 << 40) + at * PEERS + zone,
        store_id: in_zone(zone),
        ..Peer::default()
    };
    let peers: Vec<Peer> = (0..PEERS).map(peer).collect();
    SimRegion {
        leader: peers[(mixed(at) % PEERS) as usize].id,
        peers,
        conf_ver: 1,
        mib: 48 + (mixed(at ^ 0xabcd) % 96) as u16,
        lags: None,
        is_busy: false,
    }
}
