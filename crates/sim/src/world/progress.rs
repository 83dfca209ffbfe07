//! Requires progress while faults stay in place, as the liveness mode of TigerBeetle's simulator does.
//!
//! Faults that come and go hide a cluster that is stuck, because the next restart or reconnection frees it. So this check picks a
//! *core*: a majority of the stores, which run and reach each other. All other stores keep their faults, or get new ones. Any subset
//! of all disks is throttled, also in the core and in PD.
//!
//! Each region with a majority in the core must then commit writes and serve reads within a bound, and PD must issue timestamps.
//! They must do so again after their leaders have crashed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, PeerId, RegionId};
use bytes::Bytes;
use engine::kv::{Context, Error, Reply};
use parking_lot::Mutex;
use proto::metapb::Region;
use raftstore::peer::{Event, Peer};
use raftstore::region;

use super::{Failure, World};
use crate::network::{NetworkOptions, Node};

/// A sync can wait behind another one, and then takes almost as long as on a disk that counts as hung.
const THROTTLE_MAX: Duration = Duration::from_millis(2400);
/// The bound on healthy disks, and the throttled syncs that it allows in addition.
const BOUND: Duration = Duration::from_secs(20);
const BOUND_SYNCS: u32 = 40;
/// A probe alternates between a write and a read, and needs this many successes from one leader. One could be luck.
const SUCCESSES: u32 = 4;
/// PD must issue two timestamps this far apart, which takes a new durable bound.
const TIMESTAMP_SPAN: Duration = Duration::from_secs(3);
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// The requests for one key.
#[derive(Default)]
struct Probe {
    /// A request in flight holds a reference.
    successes: Arc<Mutex<u32>>,
    /// The peer and the term to which the last request went.
    leader: (PeerId, u64),
}

impl Probe {
    fn is_done(&self) -> bool {
        *self.successes.lock() >= SUCCESSES
    }

    /// Returns the next request for `leader`, unless one is in flight.
    fn next(&mut self, leader: &Peer, deadline: MonoTime) -> Option<Event> {
        if std::mem::replace(&mut self.leader, (leader.peer_id(), leader.term())) != self.leader {
            self.successes = Arc::default();
        }
        if Arc::strong_count(&self.successes) > 1 {
            return None;
        }
        let ctx = Context {
            region: leader.region_id(),
            epoch: region::epoch(leader.region()),
            ..Context::default()
        };
        let writes = self.successes.lock().is_multiple_of(2);
        Some(if writes {
            // It goes through the log like any write, but leaves the clients' history intact.
            Event::Write {
                ctx,
                changes: Vec::new(),
                deadline,
                reply: self.reply(),
            }
        } else {
            Event::Read {
                ctx,
                at: None,
                reply: self.reply(),
            }
        })
    }

    fn reply<T: 'static>(&self) -> Reply<T> {
        let successes = self.successes.clone();
        Box::new(move |result: Result<T, Error>| *successes.lock() += u32::from(result.is_ok()))
    }
}

impl World {
    /// Ends the random faults, makes some faults last until [`World::heal`], and requires progress.
    pub fn check_progress(&mut self) -> Result<(), Failure> {
        let core = self.make_faults_last()?;
        if !self.options.merge_after.is_zero() && self.rng_faults.chance(0.5) {
            // PD merges the parts again, and balances their leaders, while the disks are slow.
            self.counts.add("lasting_merges");
            self.region_ids().into_iter().for_each(|region| self.split_region(region));
            self.run_for(POLL_PAUSE)?;
        }
        let bound = BOUND + self.throttle_some_disks() * BOUND_SYNCS;
        if self.rng_faults.chance(0.5) {
            self.counts.add("lasting_idleness");
            self.stop_clients();
            self.run_for(Duration::from_secs(3))?;
        }
        self.require_progress(&core, bound)?;

        let victim = self.pick_store();
        self.crash(victim);
        if core.contains(&victim) {
            self.restart(victim);
        }
        match self.members.leader().filter(|_| self.members.count() >= 3) {
            Some(leader) => self.members.crash(leader),
            None => self.with_members(|members, now, _, out| members.crash_leader(now, out)),
        }
        self.require_progress(&core, bound)
    }

    /// Throttles a random subset of the disks of stores and PD members, and no others. Returns the longest sync.
    pub fn throttle_some_disks(&mut self) -> Duration {
        let share = *self.rng_faults.pick(&[0.0, 0.4, 0.7, 1.0]);
        let longest = self.rng_faults.span(THROTTLE_MAX / 8, THROTTLE_MAX);
        let shortest = *self.rng_faults.pick(&[longest / 4, longest]);
        let nodes: Vec<Node> = self
            .store_ids()
            .into_iter()
            .map(Node::Store)
            .chain(self.members.nodes())
            .collect();
        let mut slowest = Duration::ZERO;
        for node in nodes {
            let throttle = self.rng_faults.span(shortest, longest) * u32::from(self.rng_faults.chance(share));
            self.throttle_disk(node, throttle);
            slowest = slowest.max(throttle);
        }
        let slow = self
            .stores
            .values()
            .filter(|slot| slot.disk.throttle > self.config.election_timeout());
        self.counts
            .add_many("lasting_slow_majority", u64::from(2 * slow.count() > self.stores.len()));
        slowest
    }

    /// Makes each sync of a store or a PD member take up to this much longer.
    pub fn throttle_disk(&mut self, node: Node, throttle: Duration) {
        self.note(&format!("{node} has syncs of {throttle:?}"));
        match node {
            Node::Store(id) => self.stores.get_mut(&id).expect("stores are never removed").disk.throttle = throttle,
            Node::Member(id) => self.members.throttle_disk(id, throttle),
            Node::Client(_) | Node::Pd => unreachable!("{node} has no disk"),
        }
    }

    /// Requires PD, and each region with a majority on the stores of `core`, to serve within `bound`.
    pub fn require_progress(&mut self, core: &[u64], bound: Duration) -> Result<(), Failure> {
        let end = self.now() + bound;
        let keys: BTreeSet<Bytes> = self
            .initialized_peers()
            .map(|(_, peer)| peer.region().start_key.clone())
            .collect();
        let mut probes: BTreeMap<_, _> = keys.into_iter().map(|key| (key, Probe::default())).collect();
        let (mut first_timestamp, mut has_timestamps) = (None, false);
        self.members.late_timestamps = 0;
        loop {
            // Shuffling schedulers would never leave a leader in place.
            self.undo_admin_requests();
            if !has_timestamps && self.probe_pd() {
                has_timestamps = self.now().since(*first_timestamp.get_or_insert(self.now())) >= TIMESTAMP_SPAN;
            }
            let done = probes.extract_if(.., |_, probe| probe.is_done()).count();
            self.counts.add_many("range_progressed", done as u64);
            probes.iter_mut().for_each(|(key, probe)| self.send_probe(key, probe, end));
            let what = match probes.keys().find_map(|key| self.working_region(key, core)) {
                Some(region) => format!("region {} does not serve", region.id),
                None if !has_timestamps => "PD issues no timestamps".to_owned(),
                None => break,
            };
            if self.now() >= end {
                return Err(Failure::Stuck { what, bound });
            }
            self.run_for(POLL_PAUSE)?;
        }
        self.counts.add_many("range_without_majority", probes.len() as u64);
        Ok(())
    }

    /// Heals PD and a majority of the stores, which it returns.
    fn make_faults_last(&mut self) -> Result<Vec<u64>, Failure> {
        (self.chaos, self.are_faults_lasting) = (false, true);
        let mut core = self.store_ids();
        self.rng_faults.shuffle(&mut core);
        let size = if self.rng_faults.chance(0.8) {
            core.len() / 2 + 1
        } else {
            core.len()
        };
        let others = core.split_off(size);
        self.note(&format!("faults last, except on the stores {core:?}"));
        let nodes: Vec<Node> = core.iter().copied().map(Node::Store).collect();
        self.network.options = NetworkOptions {
            duplicate: self.network.options.duplicate,
            ..NetworkOptions::healthy()
        };
        self.network.reconnect_among(&nodes);
        self.network.reconnect_where(|node| matches!(node, Node::Member(_)));
        self.with_members(|members, now, _, out| members.heal(now, out));
        self.stores.values_mut().for_each(|slot| slot.disk.heal());
        core.iter().try_for_each(|store| self.heal_store(*store))?;
        others.into_iter().for_each(|store| self.add_lasting_fault(store, &nodes));
        Ok(core)
    }

    fn add_lasting_fault(&mut self, store: u64, core: &[Node]) {
        let node = [Node::Store(store)];
        let fault = match self.rng_faults.below(6) {
            0 => {
                self.crash(store);
                "lasting_crash"
            }
            1 => {
                self.pause(store);
                "lasting_pause"
            }
            2 => {
                self.network.cut_one_way(core, &node);
                "lasting_cut_of_incoming"
            }
            3 => {
                self.network.cut_one_way(&node, core);
                "lasting_cut_of_outgoing"
            }
            4 => {
                self.network.cut_both_ways(&node, &core[1..]);
                "lasting_cut_from_all_but_one"
            }
            _ => "lasting_earlier_faults",
        };
        self.counts.add(fault);
        self.note(&format!("store{store} {fault}"));
    }

    /// Requests a timestamp. Returns true if this request, or since the last call an earlier one, has succeeded.
    fn probe_pd(&mut self) -> bool {
        let reply = self.ask_pd(pd::Request::Tso { count: 1 }).flatten();
        std::mem::take(&mut self.members.late_timestamps) > 0 || reply.is_some()
    }

    fn send_probe(&mut self, key: &[u8], probe: &mut Probe, deadline: MonoTime) {
        let leaders = self.peers_at(key).filter(|(_, peer)| peer.is_leader());
        let Some((store, leader)) = leaders.max_by_key(|(_, peer)| (generation(peer.region()).0, peer.term())) else {
            return;
        };
        if let Some(request) = probe.next(leader, deadline) {
            self.post(store, leader.region_id(), request);
        }
    }

    /// Returns the newest known region of `key`, if a majority of its voters is in the core. That must also hold for the newest
    /// one in the core, because its peers cannot learn of a membership change that only the other stores have applied.
    fn working_region<'a>(&'a self, key: &'a [u8], core: &[u64]) -> Option<&'a Region> {
        let regions = || self.peers_at(key).map(|(store, peer)| (store, &**peer.region()));
        let (_, newest) = regions().max_by_key(|(_, region)| generation(region))?;
        let in_core = regions().filter(|(store, _)| core.contains(store));
        let (_, known) = in_core.max_by_key(|(_, region)| generation(region))?;
        (self.has_majority_in(newest, core) && self.has_majority_in(known, core)).then_some(newest)
    }

    /// Returns true if a majority of the voters of every region is in the core.
    pub(super) fn has_all_majorities(&self, core: &[u64]) -> bool {
        let mut keys = self.initialized_peers().map(|(_, peer)| &peer.region().start_key);
        keys.all(|key| self.working_region(key, core).is_some())
    }

    fn has_majority_in(&self, region: &Region, core: &[u64]) -> bool {
        let works = |id: &&u64| {
            let voter = region::peer_of(region, PeerId(**id)).filter(|voter| core.contains(&voter.store_id));
            let peer = voter.and_then(|voter| self.running(voter.store_id)?.peer(RegionId(region.id)));
            peer.is_some_and(|peer| peer.peer_id().0 == **id && !peer.needs_rebuild())
        };
        let has_majority = |voters: &[u64]| voters.is_empty() || 2 * voters.iter().filter(works).count() > voters.len();
        let conf = region::conf_state(region);
        has_majority(&conf.voters) && has_majority(&conf.voters_outgoing)
    }

    fn peers_at<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = (u64, &'a Peer)> {
        self.initialized_peers().filter(move |(_, peer)| {
            let Region { start_key, end_key, .. } = &**peer.region();
            start_key[..] <= *key && (end_key.is_empty() || *key < end_key[..])
        })
    }

    fn initialized_peers(&self) -> impl Iterator<Item = (u64, &Peer)> {
        let stores = self.stores.keys().filter_map(|&id| Some((id, self.running(id)?)));
        let peers = stores.flat_map(|(id, store)| store.peers().map(move |peer| (id, peer)));
        peers.filter(|(_, peer)| peer.is_initialized())
    }
}

/// Orders the regions that have contained a key, from old to new.
fn generation(region: &Region) -> (u64, u64) {
    let epoch = region::epoch(region);
    (epoch.version, epoch.conf_ver)
}
