//! Overloads the cluster, ends the overload, and requires recovery within a bound.
//!
//! The other workloads have few regions and free CPU time, so no backlog can feed itself there. Here PD's disk is slow, and a
//! store's CPU can keep only about half of its regions awake. Both limits stay in place during the recovery.

use std::time::Duration;

use base::PeerId;
use bytes::Bytes;
use pd::{ClusterRequest, Request};

use super::{Failure, World};
use crate::workload::LETTERS;

const REGIONS: usize = 120;
/// An awake peer costs about 30 times this per second.
const EVENT_COST: Duration = Duration::from_micros(600);
/// A sync of PD's log then takes about 50 ms.
const PD_DISK_SLOWNESS: u32 = 50;
/// The time limit for a small split after a bulk split.
const SPLIT_BOUND: Duration = Duration::from_secs(10);
/// The time limit for every region to have a leader and to hibernate.
const RECOVERY_BOUND: Duration = Duration::from_secs(60);
const REPEAT_PAUSE: Duration = Duration::from_millis(100);

impl World {
    /// Runs both overloads, and then heals the cluster.
    pub fn overload(&mut self) -> Result<(), Failure> {
        self.run_for(Duration::from_secs(3))?;
        self.overload_pd()?;
        self.require_hibernation()?;
        self.overload_stores()?;
        self.require_hibernation()?;
        self.heal();
        self.require_hibernation()
    }

    /// Repeats a bulk split for some seconds, while other callers request ids and give up.
    fn overload_pd(&mut self) -> Result<(), Failure> {
        self.members.slow_down_disks(PD_DISK_SLOWNESS);
        let key = |at: usize| Bytes::from(format!("{}{at:03}", LETTERS[at % LETTERS.len()]));
        let keys: Vec<Bytes> = (1..REGIONS).map(key).collect();
        for _ in 0..self.rng_faults.between(20, 40) {
            self.ask_pd(ClusterRequest::SplitAt(keys.clone()));
            for _ in 0..50 {
                self.ask_pd(Request::AllocIds { count: 128 });
            }
            self.run_for(REPEAT_PAUSE)?;
        }
        let end = self.now() + SPLIT_BOUND;
        while self.region_ids().len() <= REGIONS {
            if self.now() >= end {
                let what = "a split after a bulk split is not done".to_owned();
                return Err(Failure::NoProgress {
                    what,
                    bound: SPLIT_BOUND,
                });
            }
            self.ask_pd(ClusterRequest::SplitAt(vec![Bytes::from_static(b"z")]));
            self.run_for(REPEAT_PAUSE)?;
        }
        Ok(())
    }

    /// Makes the CPU several times slower for a while, and gives all regions something to do. A store may stay down afterwards.
    fn overload_stores(&mut self) -> Result<(), Failure> {
        let slowness = self.rng_faults.between(2, 8) as u32;
        self.set_event_cost(EVENT_COST * slowness);
        self.resume_clients();
        for _ in 0..self.rng_faults.between(1, 3) {
            let victims = match self.rng_faults.below(3) {
                0 => {
                    self.counts.add("overload_by_restart");
                    vec![self.pick_store()]
                }
                1 => {
                    self.counts.add("overload_by_power_cut");
                    self.store_ids()
                }
                _ => {
                    self.counts.add("overload_by_transfers");
                    self.transfer_all_leaders();
                    Vec::new()
                }
            };
            victims.iter().for_each(|store| self.crash(*store));
            self.run_for_up_to(Duration::from_secs(5))?;
            victims.iter().for_each(|store| self.restart(*store));
            self.run_for_up_to(Duration::from_secs(10))?;
        }
        if self.rng_faults.chance(0.5) {
            self.counts.add("overload_left_store_down");
            let store = self.pick_store();
            self.crash(store);
        }
        self.set_event_cost(EVENT_COST);
        Ok(())
    }

    fn run_for_up_to(&mut self, span_max: Duration) -> Result<(), Failure> {
        let span = self.rng_faults.span(Duration::ZERO, span_max);
        self.run_for(span)
    }

    fn transfer_all_leaders(&mut self) {
        for region in self.region_ids() {
            let Some((_, leader)) = self.leader(region) else { continue };
            let peers = leader.region().peers.clone();
            let to = PeerId(self.rng_faults.pick(&peers).id);
            self.transfer(region, to);
        }
    }

    fn set_event_cost(&mut self, cost: Duration) {
        self.options.event_cost = cost;
        for id in self.store_ids() {
            if let Some(store) = self.running_mut(id) {
                store.set_event_cost(cost);
            }
        }
    }

    /// Stops the clients, and requires every region to have a leader and to hibernate on all running stores.
    fn require_hibernation(&mut self) -> Result<(), Failure> {
        self.stop_clients();
        let is_quiet = |world: &World| world.count_awake() == 0 && world.count_leaderless() == 0;
        if self.run_until(RECOVERY_BOUND, is_quiet)? {
            return Ok(());
        }
        let (awake, leaderless) = (self.count_awake(), self.count_leaderless());
        Err(Failure::NoProgress {
            what: format!("{awake} peers do not hibernate and {leaderless} regions have no leader"),
            bound: RECOVERY_BOUND,
        })
    }

    fn count_awake(&self) -> usize {
        let stores = self.stores.keys().filter_map(|id| self.running(*id));
        let peers = stores.flat_map(|store| store.peers());
        peers.filter(|peer| !peer.is_hibernating()).count()
    }

    fn count_leaderless(&self) -> usize {
        self.region_ids()
            .into_iter()
            .filter(|region| self.leader(*region).is_none())
            .count()
    }
}
