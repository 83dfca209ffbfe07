//! Stores return from a long absence while clients keep writing, and every live follower must catch up.
//!
//! The other workloads stop their clients before they compare replicas, and their Raft snapshots take no time. Here a region writes
//! several times the limit of its log during one transfer. The returning store may have a slow disk, and another one may hang.

use std::collections::BTreeMap;
use std::time::Duration;

use base::RegionId;

use super::{Failure, World};

/// The time limit, in addition to the transfers of two snapshots for each region.
const BOUND: Duration = Duration::from_secs(30);
/// A follower has caught up if it has what was committed this long ago.
const LAG_MAX: Duration = Duration::from_secs(1);

impl World {
    /// Runs the absence, and then heals the cluster.
    pub fn absence(&mut self) -> Result<(), Failure> {
        self.begin_chaos();
        self.run_for(Duration::from_secs(3))?;
        let mut absent = self.store_ids();
        self.rng_faults.shuffle(&mut absent);
        absent.truncate(absent.len() / 2);
        absent.iter().for_each(|store| self.crash(*store));
        let away = self.rng_faults.span(Duration::from_secs(2), Duration::from_secs(15));
        self.run_for(away)?;
        if let Some(&other) = absent.get(1) {
            self.restart(other);
            let early = self.rng_faults.span(Duration::from_millis(500), Duration::from_secs(2));
            self.run_for(early)?;
            self.fail_receiver(other);
        }
        self.restart(absent[0]);
        if self.rng_faults.chance(0.5) {
            self.counts.add("slow_store_returned");
            let slowness = self.rng_faults.between(10, 100) as u32;
            self.set_disk_slowness(absent[0], slowness);
        }
        self.require_catching_up(absent[0])?;
        if absent.len() > 1 && self.rng_faults.chance(0.5) {
            // The transfers to a hung store are then cancelled.
            self.run_for(Duration::from_secs(10))?;
        }
        for store in absent {
            self.running_mut(store)
                .into_iter()
                .for_each(|running| running.set_hung(false));
        }
        self.heal();
        Ok(())
    }

    fn fail_receiver(&mut self, store: u64) {
        if self.rng_faults.chance(0.3) {
            self.counts.add("receiver_died");
            self.crash(store);
        } else {
            self.running_mut(store).expect("it has restarted").set_hung(true);
        }
    }

    fn require_catching_up(&mut self, store: u64) -> Result<(), Failure> {
        let bound = BOUND + self.options.snapshots.duration * 2 * self.region_ids().len() as u32;
        let end = self.now() + bound;
        loop {
            let committed = |region| Some((region, self.leader(region)?.1.committed_index()));
            let goals: BTreeMap<RegionId, u64> = self.region_ids().into_iter().filter_map(committed).collect();
            self.run_for(LAG_MAX)?;
            let running = self.running(store).expect("it does not crash again");
            let is_current = |region: &RegionId| goals.get(region).is_some_and(|goal| running.applied(*region) >= *goal);
            let Some(region) = self.region_ids().into_iter().find(|region| !is_current(region)) else {
                return Ok(());
            };
            if self.now() >= end {
                let what = format!("store {store} does not catch up with region {region}");
                return Err(Failure::Stuck { what, bound });
            }
        }
    }
}
