//! Requires progress while directed links between nodes stay broken.
//!
//! A node is a store and the PD member with its number, and clients reach all nodes. The *core* is a set of nodes that are all
//! connected both ways, with a majority of the stores, of PD and of every region. If there is one, these must hold within a bound:
//!
//! - Every region commits writes and serves reads, and PD issues timestamps.
//! - The real client commits a transaction and a batch in each part of the key space, and a watch of all keys gets past them.
//! - The stores that are connected both ways keep their sessions.
//!
//! They must hold again after the leader of PD and another store have restarted.

use std::time::Duration;

use base::StoreId;

use super::{Failure, World};
use crate::network::Node;

const BOUND: Duration = Duration::from_secs(30);
/// No session may end for this long.
const STEADY: Duration = Duration::from_secs(4);

impl World {
    /// Ends the random faults, breaks these links until [`World::heal`], and requires progress.
    pub fn check_links(&mut self, broken: &[(u64, u64)]) -> Result<(), Failure> {
        self.heal();
        if self.rng_faults.chance(0.5) {
            self.counts.add("lasting_idleness");
            self.stop_clients();
        }
        self.run_for(Duration::from_secs(2))?;
        self.note(&format!("the links {broken:?} break"));
        let processes = |node| [Node::Store(node), Node::Member(node)];
        for (from, to) in broken {
            self.network.cut_one_way(&processes(*from), &processes(*to));
        }
        let Some(core) = self.connected_core() else {
            self.counts.add("links_without_majority");
            return self.run_for(STEADY);
        };
        self.require_service(&core)?;
        self.require_steady_sessions()?;

        let victim = self.pick_store();
        self.crash(victim);
        self.restart(victim);
        self.with_members(|members, now, _, out| members.crash_leader(now, out));
        self.require_service(&core)
    }

    fn are_connected(&self, one: u64, other: u64) -> bool {
        let (one, other) = (Node::Store(one), Node::Store(other));
        self.network.connected(one, other) && self.network.connected(other, one)
    }

    fn connected_core(&self) -> Option<Vec<u64>> {
        let (stores, members) = (self.options.stores, self.options.members);
        let subset = |bits: u64| -> Vec<u64> { (1..=stores).filter(|node| bits & (1 << (node - 1)) != 0).collect() };
        (0..1 << stores).map(subset).find(|nodes| {
            let is_majority = |of: u64| 2 * nodes.iter().filter(|node| **node <= of).count() as u64 > of;
            let reaches_all = |one: &u64| nodes.iter().all(|other| self.are_connected(*one, *other));
            is_majority(stores) && is_majority(members) && nodes.iter().all(reaches_all) && self.has_all_majorities(nodes)
        })
    }

    fn require_service(&mut self, core: &[u64]) -> Result<(), Failure> {
        self.require_progress(core, BOUND)?;
        self.begin_app_probes();
        if !self.run_until(BOUND, |world| world.apps.probes.is_empty())? {
            return Err(stuck(format!("{:?} does not commit", self.apps.probes[0])));
        }
        let goal = self.apps.probed_at;
        if !self.run_until(BOUND, |world| world.feeds_resolved() >= goal)? {
            return Err(stuck(format!("the watch is at {}, and not at {goal}", self.feeds_resolved())));
        }
        self.counts.add("links_served");
        Ok(())
    }

    fn require_steady_sessions(&mut self) -> Result<(), Failure> {
        let end = self.now() + BOUND;
        while self.now() < end {
            let before = self.sessions_of_healthy_links();
            self.run_for(STEADY)?;
            if before.is_some() && before == self.sessions_of_healthy_links() {
                return Ok(());
            }
        }
        Err(stuck("the sessions on healthy links do not last".to_owned()))
    }

    /// Returns their IDs, if all are open.
    fn sessions_of_healthy_links(&self) -> Option<Vec<u64>> {
        let pairs = self.stores.keys().flat_map(|&one| (1..one).map(move |other| (one, other)));
        let healthy = pairs.filter(|(one, other)| self.are_connected(*one, *other));
        healthy
            .map(|(one, other)| self.running(one)?.session_id(StoreId(other)))
            .collect()
    }
}

fn stuck(what: String) -> Failure {
    Failure::Stuck { what, bound: BOUND }
}
