//! Tells a node that is down from one behind a broken link, and lists those links. It does no I/O.
//!
//! | Link | Source |
//! |---|---|
//! | From a store to a store | PD's leader ([`pd::links`]) |
//! | From a PD member to any node | The member's polls fail, although something else shows that the node runs |
//! | From a store to PD's leader | The store's heartbeats arrive through another member, or not at all although it runs |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pd::links::CONFIRM_AFTER;
use serde::{Deserialize, Serialize};

use super::{Condition, Finding, NAMES_MAX};
use crate::Obstacle;
use crate::collector::{Cluster, FAILURES_MAX};
use crate::topology::Store;

/// A summary lists this many links. A partition of a large cluster breaks thousands.
const LISTED_MAX: usize = 200;

/// The addresses of a sender and a receiver.
pub type Pair = (String, String);

/// Both nodes run, but what the first sends does not reach the second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokenLink {
    pub from: String,
    pub from_address: String,
    pub to: String,
    pub to_address: String,
}

/// What a collector keeps about links from one round to the next.
#[derive(Clone, Default)]
pub struct Observations {
    /// As the other members have confirmed them.
    pub of_others: Vec<Pair>,
    /// The members whose separate Raft port did not respond.
    pub closed_peer_ports: Vec<String>,
    /// The links that seem broken, each with the time from which it counts.
    suspects: BTreeMap<Pair, u64>,
    /// For each store that no member can poll, its start time and its latest heartbeat when that began.
    heartbeats: BTreeMap<u64, (u32, i64)>,
}

impl Cluster {
    /// Returns true if the node responds to some member, or its process responds at another address. A removed PD
    /// member does not count.
    pub fn runs(&self, address: &str) -> bool {
        let mut states = self.processes().map(|(.., report)| &report.state);
        let is_running = self.responds(address) || states.any(|state| state.writes.contains_key(address));
        is_running && !self.write_state(address).is_removed
    }

    pub fn is_up(&self, store: &Store) -> bool {
        if store.is_silent {
            self.is_cut_off_from_pd(store)
        } else {
            self.runs(&store.address) || self.is_heard(store) || self.has_new_heartbeat(store)
        }
    }

    /// Call it after each round of polls.
    pub fn update_links(&mut self) {
        let unpolled = self.topology.stores.iter().filter(|store| !self.responds(&store.address));
        let first_heartbeat = |store: &Store| {
            let latest = store.heartbeat?;
            let known = self
                .links
                .heartbeats
                .get(&store.id)
                .filter(|(started, _)| *started == latest.0);
            Some((store.id, known.copied().unwrap_or(latest)))
        };
        self.links.heartbeats = unpolled.filter_map(first_heartbeat).collect();
        let with_time = |(pair, wait): (Pair, Duration)| {
            let known = self.links.suspects.get(&pair).copied();
            (pair, known.unwrap_or(self.time_ms + wait.as_millis() as u64))
        };
        self.links.suspects = self.suspects().into_iter().map(with_time).collect();
    }

    pub fn links_from_me(&self) -> Vec<Pair> {
        let is_me = |address: &String| self.members.iter().any(|member| member.is_me && member.address == *address);
        self.confirmed().filter(|(from, _)| is_me(from)).cloned().collect()
    }

    /// Returns all broken links between running nodes, ordered by receiver.
    pub fn broken_links(&self) -> Vec<BrokenLink> {
        let stores = BTreeMap::from_iter(self.topology.stores.iter().map(|store| (store.id, &store.address)));
        // Without a PD leader, the topology is out of date.
        let of_stores = self.topology.broken_links.iter().filter(|_| self.leader_failures == 0);
        let of_stores = of_stores.filter_map(|(from, to)| Some((*stores.get(to)?, *stores.get(from)?)));
        let of_members = self.confirmed().chain(&self.links.of_others).map(|(from, to)| (to, from));
        let names = self.running_nodes();
        let describe = |(to, from): (&String, &String)| {
            Some(BrokenLink {
                from: names.get(from)?.clone(),
                from_address: from.clone(),
                to: names.get(to)?.clone(),
                to_address: to.clone(),
            })
        };
        BTreeSet::from_iter(of_stores.chain(of_members))
            .into_iter()
            .filter_map(describe)
            .collect()
    }

    pub fn listed_links(&self) -> Vec<BrokenLink> {
        self.broken_links().into_iter().take(LISTED_MAX).collect()
    }

    /// Returns their names by address.
    fn running_nodes(&self) -> BTreeMap<&String, String> {
        let stores = self.topology.stores.iter().filter(|store| self.is_up(store));
        let members = self.members.iter().filter(|member| self.runs(&member.address));
        let stores = stores.map(|store| (&store.address, format!("store {}", store.id)));
        stores
            .chain(members.map(|member| (&member.address, member.name.clone())))
            .collect()
    }

    fn confirmed(&self) -> impl Iterator<Item = &Pair> {
        let lasting = self.links.suspects.iter().filter(|(_, from_ms)| **from_ms <= self.time_ms);
        lasting.map(|(pair, _)| pair)
    }

    /// Returns the links to and from PD members that seem broken in this round, and how long each must stay so.
    fn suspects(&self) -> Vec<(Pair, Duration)> {
        let mut found = Vec::new();
        if let Some(me) = self.members.iter().find(|member| member.is_me) {
            for address in self.running_nodes().into_keys() {
                let is_failing = self
                    .nodes
                    .get(address)
                    .is_some_and(|node| node.direct_failures >= FAILURES_MAX);
                if is_failing || self.links.closed_peer_ports.contains(address) {
                    found.push(((me.address.clone(), address.clone()), CONFIRM_AFTER));
                }
            }
        }
        for store in self.topology.stores.iter().filter(|_| self.leader_failures == 0) {
            if let Some(leader) = self.members.iter().find(|member| member.is_leader) {
                let wait = match store {
                    _ if store.is_silent && self.is_up(store) => Duration::ZERO,
                    // An election also causes a detour, which shows until the store's next heartbeat.
                    _ if store.is_relayed => self.timings.store_heartbeat + CONFIRM_AFTER,
                    _ => continue,
                };
                found.push(((store.address.clone(), leader.address.clone()), wait));
            }
        }
        found
    }

    /// Decides for a store whose heartbeats do not arrive. One that could send them, but has stuck threads, counts as down.
    fn is_cut_off_from_pd(&self, store: &Store) -> bool {
        match self.report(&store.address).map(|report| &report.state) {
            Some(state) => self.leader_failures == 0 && state.obstacles.contains(&Obstacle::StoreWithoutPd.to_string()),
            None => self.is_heard(store),
        }
    }

    /// The witness must have responded in this round, because it may have died together with the store.
    fn is_heard(&self, store: &Store) -> bool {
        let mut witnesses = self.topology.stores.iter().filter(|other| store.heard_by.contains(&other.id));
        self.leader_failures == 0 && witnesses.any(|other| self.nodes.get(&other.address).is_some_and(|node| node.failures == 0))
    }

    fn has_new_heartbeat(&self, store: &Store) -> bool {
        let first = self.links.heartbeats.get(&store.id);
        self.leader_failures == 0 && first.is_some_and(|first| Some(*first) != store.heartbeat)
    }
}

/// Adds one finding per receiver, because the usual cause is a firewall in front of its port.
pub fn check(cluster: &Cluster, found: &mut Vec<Finding>) {
    for links in cluster.broken_links().chunk_by(|a, b| a.to_address == b.to_address) {
        let mut senders = Vec::from_iter(links.iter().take(NAMES_MAX).map(|link| link.from.clone()));
        senders.extend((links.len() > NAMES_MAX).then(|| format!("{} more", links.len() - NAMES_MAX)));
        let BrokenLink { to, to_address, .. } = &links[0];
        let text = format!("from {} to {to} ({to_address})", senders.join(" and "));
        found.push(Finding::on_node(Condition::LinkBroken, to_address, text));
    }
}
