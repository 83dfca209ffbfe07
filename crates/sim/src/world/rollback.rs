//! Forks a cluster by rolling back disks, and recovers it with the production plan.
//!
//! Three nodes each run a store and a PD member. The first takes writes with the second, and stops. The second returns to an old
//! copy of its disk, and takes other writes with the third. Both sides split, merge and elect at random. When the first returns:
//!
//! - No acknowledged write may be destroyed, and the fork must be reported.
//! - A recovery that needs no choice keeps all writes, and any other keeps those of the chosen side, despite interruptions.
//!
//! One side may have so many elections that its lineages no longer reach the fork. Only the recovery can then find it, and only if
//! no region was merged away, and a majority has noticed its rollback before the sides exchange any log.
//!
//! The workload `rollback` adds the usual random faults while each side writes, and while the sides meet.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::{PeerId, StoreId};
use bytes::Bytes;
use engine::kv::{Context, Modify, region_range};
use engine::{Cf, keys};
use raftstore::log::lineage;
use raftstore::offline::Facts;
use raftstore::peer::{Event, Peer};
use raftstore::region::quarantine::Quarantine;
use raftstore::unsafe_recovery::{Plan, plan};
use raftstore::{offline, region, store};

use super::{Failure, State, World};
use crate::network::{LATE_MAX, NetworkOptions};
use crate::options::{Options, Workload};
use crate::rng::Rng;
use crate::store::Data;
use crate::trace::Tracing;
use crate::workload::LETTERS;

const NODES: [u64; 3] = [1, 2, 3];
/// The clients of the final checks do not read this column family.
const CF: Cf = Cf::RawWrite;
const SECOND: Duration = Duration::from_secs(1);
const ROUNDS_MAX: usize = 200;

/// Runs the scenario of a seed without other faults, and returns the recovered cluster. Panics if a check fails.
pub fn run(seed: u64, tracing: Tracing) -> Result<World, Failure> {
    let mut rng = Rng::stream(seed, "rollback");
    let options = Options {
        regions: rng.between(1, 3),
        members: 3,
        // Only its files can be copied.
        real_engine: true,
        executes_operators: true,
        log_entries_max: *rng.pick(&[2, 10_000]),
        flush_interval: SECOND / 4,
        hibernate_after: *rng.pick(&[Duration::ZERO, SECOND]),
        chaos: Duration::ZERO,
        ..Options::quiet()
    };
    let mut world = World::new(seed, options, Workload::Register, tracing);
    world.fork(rng)?;
    Ok(world)
}

impl World {
    /// Forks the cluster and recovers it. Panics if a check fails.
    pub fn fork(&mut self, mut rng: Rng) -> Result<(), Failure> {
        self.stop_clients();
        let common = self.make_history("common")?;
        let regions = self.region_ids();
        let has_merged = |world: &World| regions.iter().any(|region| world.leader(*region).is_none());
        let rolled_back = &NODES[1..rng.between(2, 3) as usize];
        let copies = Vec::from_iter(rolled_back.iter().map(|&node| {
            let mut data = self.stop_node(node).crash(&mut rng, &mut Default::default());
            data.snapshots = Arc::new((*data.snapshots).clone());
            (node, data, self.members.disk(node).clone())
        }));
        self.stop_node(3);
        rolled_back.iter().for_each(|&node| self.start_node(node));
        let intact = self.make_history("intact")?;
        let mut may_outrun = rolled_back.len() == 2 && !has_merged(self);
        if may_outrun && rng.chance(0.25) {
            self.outrun_lineages()?;
        }
        may_outrun &= !has_merged(self);
        let mut has_outrun = self.has_full_lineage();

        NODES.into_iter().for_each(|node| drop(self.stop_node(node)));
        // A real connection ends with its process.
        self.run_for(SECOND)?;
        for (node, data, member) in copies {
            self.set_disk(node, data);
            *self.members.disk(node) = member;
        }
        self.observer = Default::default();
        NODES[1..].iter().for_each(|&node| self.start_node(node));
        let forked = self.make_history("forked")?;

        if may_outrun && !has_merged(self) && rng.chance(0.25) {
            self.outrun_lineages()?;
        }
        has_outrun |= self.has_full_lineage();
        may_outrun &= !has_merged(self);
        if has_outrun && !may_outrun {
            return Ok(());
        }
        self.counts.add_many("fork_beyond_lineages", u64::from(has_outrun));

        let all = [&common[..], &intact, &forked].concat();
        self.reunite(rolled_back, has_outrun)?;
        self.note_replicas("reunited");
        self.must_have(&all, 1);
        let is_reported = |node| self.running(node).is_some_and(|store| store.peers().any(Peer::is_forked));
        if !NODES.into_iter().any(is_reported) {
            // Replicas compare only their lineages, so they miss a fork that is older than those. The plan also compares ranges.
            let branch = |facts: &Facts| lineage::branch(&facts.lineage, facts.log.last, facts.commit());
            for fork in self.plan().forks {
                let shared = lineage::shared(&branch(&fork.sides[0].best), &branch(&fork.sides[1].best));
                let is_too_old = shared.start() < shared.end();
                assert!(is_too_old, "no replica has noticed the fork");
            }
        }
        let (keep, chosen) = if rng.chance(0.5) {
            (vec![StoreId(1)], intact)
        } else {
            (vec![StoreId(3), StoreId(2)], forked)
        };
        let needs_choice = self.recover(&keep)?;
        let kept = if needs_choice { [common, chosen].concat() } else { all };
        self.counts
            .add(if needs_choice { "fork_chosen" } else { "fork_without_loss" });
        self.note_replicas("recovered");
        crate::run::finish(self)?;
        self.must_have(&kept, NODES.len());
        Ok(())
    }

    /// Runs `phase` under the random faults of the options, if there are any, and then lets the running nodes settle.
    fn with_faults<T>(&mut self, phase: impl FnOnce(&mut World) -> Result<T, Failure>) -> Result<T, Failure> {
        if self.options.chaos.is_zero() {
            return phase(self);
        }
        self.network.options = self.options.network.clone();
        self.begin_chaos();
        let outcome = phase(self)?;
        self.run_for(self.options.chaos)?;
        self.chaos = false;
        self.network.options = NetworkOptions::healthy();
        self.reconnect();
        NODES.into_iter().try_for_each(|node| self.heal_store(node))?;
        self.run_for(LATE_MAX)?;
        Ok(outcome)
    }

    fn stop_node(&mut self, node: u64) -> Data {
        self.crash(node);
        self.switched_off.push(node);
        self.members.crash(node);
        let State::Down(data) = &self.stores[&node].state else {
            unreachable!("it has just crashed")
        };
        data.clone()
    }

    fn set_disk(&mut self, node: u64, data: Data) {
        self.stores.get_mut(&node).expect("stores are never removed").state = State::Down(data);
    }

    fn start_node(&mut self, node: u64) {
        self.switched_off.retain(|other| *other != node);
        self.restart(node);
        self.with_members(|members, now, _, out| members.start(now, node, out));
    }

    /// Changes the running nodes at random, and returns the keys that they have acknowledged.
    fn make_history(&mut self, name: &str) -> Result<Vec<Bytes>, Failure> {
        self.run_for(4 * SECOND)?;
        let keys = self.with_faults(|world| world.change_at_random(name))?;
        // PD commits something on every side, and learns that it has.
        for _ in 0..5 {
            self.take_ids(10_000);
            self.run_for(SECOND)?;
        }
        self.note_replicas(name);
        Ok(keys)
    }

    fn change_at_random(&mut self, name: &str) -> Result<Vec<Bytes>, Failure> {
        let mut keys = Vec::new();
        for number in 0..*self.rng_faults.pick(&[0, 3, 15]) {
            let region = self.pick_region();
            match self.rng_faults.below(8) {
                0 => self.split_region(region),
                1 => self.merge_some(),
                2 => {
                    let leader = self.leader(region).map(|(store, _)| store);
                    leader.into_iter().for_each(|store| self.crash_and_restart(store));
                    self.run_for(2 * SECOND)?;
                }
                _ => {
                    let key = Bytes::from(format!("{}-{name}-{number}", self.rng_faults.pick(&LETTERS)));
                    keys.extend(self.put(&key)?.then_some(key));
                }
            }
            self.run_for(SECOND / 10)?;
        }
        Ok(keys)
    }

    /// Passes each leadership between the running nodes until the lineages have forgotten all earlier terms.
    fn outrun_lineages(&mut self) -> Result<(), Failure> {
        for _ in 0..lineage::STARTS_MAX + 8 {
            for region in self.region_ids() {
                let Some((store, leader)) = self.leader(region) else {
                    continue;
                };
                let mut peers = leader.region().peers.iter();
                let other = peers.find(|peer| peer.store_id != store && self.running(peer.store_id).is_some());
                if let Some(to) = other.map(|peer| PeerId(peer.id)) {
                    self.transfer(region, to);
                }
            }
            self.run_for(SECOND / 5)?;
        }
        self.run_for(2 * SECOND)
    }

    fn has_full_lineage(&self) -> bool {
        let mut replicas = NODES.into_iter().flat_map(|node| self.replicas_on(node));
        replicas.any(|facts| facts.lineage.starts.len() >= lineage::STARTS_MAX)
    }

    /// Returns true if the write was acknowledged.
    fn put(&mut self, key: &Bytes) -> Result<bool, Failure> {
        let mut leaders = self.region_ids().into_iter().filter_map(|region| self.leader(region));
        let Some((store, leader)) = leaders.find(|(_, peer)| region_range(peer.region()).contains(key)) else {
            return Ok(false);
        };
        let (region, epoch, is_done) = (
            leader.region_id(),
            region::epoch(leader.region()),
            Arc::new(AtomicBool::new(false)),
        );
        let done = is_done.clone();
        let write = Event::Write {
            ctx: Context {
                region,
                epoch,
                ..Context::default()
            },
            changes: vec![Modify::Put {
                cf: CF,
                key: key.clone(),
                value: key.clone(),
            }],
            deadline: self.now() + SECOND,
            reply: Box::new(move |result| done.store(result.is_ok(), Ordering::Relaxed)),
        };
        self.post(store, region, write);
        self.run_until(SECOND, |_| is_done.load(Ordering::Relaxed))
    }

    /// Starts the intact node, and recovers PD.
    fn reunite(&mut self, rolled_back: &[u64], notices_at_once: bool) -> Result<(), Failure> {
        // They notice early, late or never.
        let delay = *self.rng_faults.pick(&[None, Some(Duration::ZERO), Some(3 * SECOND)]);
        let delay = if notices_at_once { Some(Duration::ZERO) } else { delay };
        self.with_faults(|world| world.start_intact_node(rolled_back, delay))?;
        self.run_for(10 * SECOND)?;
        let forked = NODES.map(|node| lineage::is_forked(&self.members.disk(node).lineage));
        assert!(forked.contains(&true), "no PD member has noticed the fork");
        self.run_for(SECOND)?;
        let survivor = *self.rng_faults.pick(&NODES);
        self.with_members(|members, now, _, out| members.continue_from(now, survivor, out));
        self.run_for(3 * SECOND)
    }

    /// The other stores notice their rollback after `delay`.
    fn start_intact_node(&mut self, rolled_back: &[u64], delay: Option<Duration>) -> Result<(), Failure> {
        let quarantine = self.members.states().map(|state| state.id_next).max().map(Quarantine);
        self.start_node(1);
        if let Some(delay) = delay {
            self.run_for(delay)?;
            for &node in rolled_back {
                store::write_quarantine(&*self.stop_node(node).engine, quarantine.expect("PD runs")).expect("the disk works");
                self.start_node(node);
            }
        }
        Ok(())
    }

    /// Returns nothing for a store that is down.
    fn replicas_on(&self, node: u64) -> Vec<Facts> {
        let read = |data: &Data| offline::read(StoreId(node), &*data.engine, &*data.log).expect("the disk works");
        self.running(node).map_or_else(Vec::new, |store| read(store.data()))
    }

    /// Adds the state of every replica to the trace.
    fn note_replicas(&mut self, when: &str) {
        for node in NODES {
            for facts in self.replicas_on(node) {
                let (region, peer, state) = (&facts.region, facts.peer, &facts.state);
                let (range, epoch) = (&region.start_key..&region.end_key, region::epoch(region));
                let peers = Vec::from_iter(region.peers.iter().map(|peer| (peer.store_id, peer.id)));
                let (last, applied, is_forked) = (facts.log.last, facts.applied.index, facts.is_forked());
                let replica = format!("region {} {range:?} {epoch:?} peer {peer} of {peers:?} {state:?}", region.id);
                self.note(&format!(
                    "{when}: store{node} has {replica}, {last:?} applied {applied} forked {is_forked}"
                ));
            }
        }
    }

    fn plan(&self) -> Plan {
        let data = |node| self.running(node).expect("all stores run").data();
        let quarantine = |node| store::read_quarantine(&*data(node).engine).expect("the disk works");
        let quarantines = NODES.map(|node| (StoreId(node), quarantine(node))).into();
        plan(
            &NODES.map(|node| (StoreId(node), self.replicas_on(node))),
            &BTreeSet::new(),
            &quarantines,
            false,
        )
        .expect("a plan")
    }

    /// Does what `ferrite ctl unsafe-recover` does, while steps get lost and stores crash. Returns true if it has needed `keep`.
    fn recover(&mut self, keep: &[StoreId]) -> Result<bool, Failure> {
        let mut needs_choice = false;
        for _ in 0..ROUNDS_MAX {
            let plan = self.plan();
            if plan.is_finished() {
                assert!(plan.holes.is_empty(), "the recovery has left holes: {:?}", plan.holes);
                return Ok(needs_choice);
            }
            needs_choice |= plan.forks.iter().any(|fork| fork.choose(&[]).is_err());
            for step in plan.next_round(keep) {
                self.note(&format!(
                    "recovery of region {} keeps {keep:?}: {:?}",
                    step.best.id(),
                    step.choice
                ));
                if let Some(order) = step.order().ok().filter(|_| self.rng_faults.chance(0.8)) {
                    self.post(
                        step.best.store.0,
                        step.best.id(),
                        Event::UnsafeRecovery {
                            order,
                            reply: Box::new(drop),
                        },
                    );
                }
            }
            if self.rng_faults.chance(0.2) {
                let (delay, store) = (self.rng_faults.exponential(SECOND / 1000), *self.rng_faults.pick(&NODES));
                self.run_for(delay)?;
                self.crash(store);
                self.restart(store);
            }
            self.run_for(SECOND / 2)?;
        }
        panic!("the recovery does not end: {:?}", self.plan().next_round(keep));
    }

    /// Requires each key to be in the replicas of at least `copies` stores.
    #[track_caller]
    fn must_have(&self, acknowledged: &[Bytes], copies: usize) {
        for key in acknowledged {
            let holders = NODES.iter().filter_map(|&node| self.running(node)).filter(|store| {
                let is_held = store
                    .peers()
                    .any(|peer| peer.is_initialized() && region_range(peer.region()).contains(key));
                is_held
                    && store
                        .data()
                        .engine
                        .get(CF, &keys::data_key(key))
                        .expect("the disk works")
                        .is_some()
            });
            assert!(
                holders.count() >= copies,
                "fewer than {copies} stores have the acknowledged key {key:?}"
            );
        }
    }
}
