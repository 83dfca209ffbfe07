//! The servers of a pool and the mapping from keys to servers. The control plane builds immutable snapshots, which all threads
//! share.

use std::sync::Arc;

use crate::command::Table;
use crate::config::PoolConfig;
use crate::hash::{Hash, SLOTS, slot, tagged};
use crate::ring::{Member, Ring};
use crate::users::User;

/// The index that means "no server".
pub const NO_NODE: u16 = u16::MAX;

/// A server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// `HOST:PORT`.
    pub addr: String,
    /// The node id in a Redis Cluster, and otherwise empty.
    pub id: String,
    /// For a replica, the index of its primary.
    pub replica_of: Option<u16>,
    /// Without `eject`, an unhealthy server still receives requests.
    pub is_healthy: bool,
    /// The latency of its last probe in microseconds, for `nearest`.
    pub probe_micros: u64,
}

/// How keys are mapped to servers.
#[derive(Clone, Debug)]
pub enum Router {
    /// One server owns all keys.
    One(u16),
    Ring {
        ring: Ring,
        hash: Hash,
        tag: Option<(u8, u8)>,
    },
    /// The owner of each slot, or [`NO_NODE`] if it is unknown.
    Slots(Arc<[u16; SLOTS]>),
}

/// A snapshot of all servers.
#[derive(Clone, Debug)]
pub struct Topology {
    pub nodes: Vec<NodeInfo>,
    pub router: Router,
    /// The replicas of each primary, by the primary's index.
    pub replicas: Vec<Vec<u16>>,
    /// The topology was discovered through `servers` that the pool no longer lists. It is used until one of the new ones replies.
    pub is_inherited: bool,
}

impl Topology {
    /// Returns a topology without servers.
    pub fn empty() -> Topology {
        Topology {
            nodes: Vec::new(),
            router: Router::One(NO_NODE),
            replicas: Vec::new(),
            is_inherited: false,
        }
    }

    /// Builds the topology of the configured servers. `is_unhealthy` identifies the unhealthy ones.
    pub fn ring(config: &PoolConfig, is_unhealthy: impl Fn(&str) -> bool) -> Topology {
        let names = config.server_names();
        let mut members = Vec::new();
        let mut nodes = Vec::new();
        for name in names {
            let is_healthy = !is_unhealthy(&name.addr);
            if is_healthy || !config.eject {
                members.push(Member {
                    name: name.ring_name,
                    weight: name.weight,
                    index: nodes.len() as u16,
                });
            }
            nodes.push(NodeInfo {
                addr: name.addr,
                id: String::new(),
                replica_of: None,
                is_healthy,
                probe_micros: 0,
            });
        }
        // twemproxy sorts its servers by name, shorter names first; its modula depends on that.
        members.sort_by(|a, b| (a.name.len(), &a.name).cmp(&(b.name.len(), &b.name)));
        let router = match nodes.len() {
            1 => Router::One(0),
            _ => Router::Ring {
                ring: Ring::new(config.distribution, &members),
                hash: config.hash,
                tag: config.tag(),
            },
        };
        Topology {
            replicas: vec![Vec::new(); nodes.len()],
            nodes,
            router,
            is_inherited: false,
        }
    }

    /// Builds the topology of one primary and its replicas.
    pub fn primary(primary: String, replicas: Vec<String>) -> Topology {
        let info = |addr, replica_of| NodeInfo {
            addr,
            id: String::new(),
            replica_of,
            is_healthy: true,
            probe_micros: 0,
        };
        let count = replicas.len() as u16;
        let mut nodes = vec![info(primary, None)];
        nodes.extend(replicas.into_iter().map(|addr| info(addr, Some(0))));
        let mut lists = vec![Vec::new(); nodes.len()];
        lists[0] = (1..=count).collect();
        Topology {
            nodes,
            router: Router::One(0),
            replicas: lists,
            is_inherited: false,
        }
    }

    /// Returns the index of the server of `key`, or [`NO_NODE`]. Calls `random` only for the random distribution.
    #[inline(always)]
    pub fn find(&self, key: &[u8], random: impl FnOnce() -> u32) -> u16 {
        match &self.router {
            Router::One(index) => *index,
            Router::Slots(slots) => slots.get(usize::from(slot(key))).copied().unwrap_or(NO_NODE),
            Router::Ring { ring, hash, tag } => {
                let key = tag.map_or(key, |tag| tagged(key, tag));
                let hash = if ring.is_random() { random() } else { hash.of(key) };
                ring.find(hash).unwrap_or(NO_NODE)
            }
        }
    }

    /// Returns the group of a key when a request is split: its slot in a cluster, which requires that, and otherwise its server.
    pub fn group(&self, key: &[u8], node: u16) -> u16 {
        match &self.router {
            Router::Slots(_) => slot(key),
            _ => node,
        }
    }

    /// Returns true if the server at `addr` is unhealthy.
    pub fn is_unhealthy(&self, addr: &str) -> bool {
        self.nodes.iter().any(|node| node.addr == addr && !node.is_healthy)
    }

    /// Returns true for a Redis Cluster.
    pub fn is_cluster(&self) -> bool {
        matches!(self.router, Router::Slots(_))
    }

    /// Returns false if a slot of a Redis Cluster may be on another server than in `other`.
    pub fn has_same_slot_owners(&self, other: &Topology) -> bool {
        let (Router::Slots(slots), Router::Slots(others)) = (&self.router, &other.router) else {
            return self.is_cluster() == other.is_cluster();
        };
        let [ours, theirs] = [self, other].map(|topology| topology.nodes.iter().filter(|node| node.replica_of.is_none()));
        slots == others && ours.map(|node| &node.addr).eq(theirs.map(|node| &node.addr))
    }

    /// Returns the indexes of all primaries.
    pub fn primaries(&self) -> impl Iterator<Item = u16> + '_ {
        let all = self.nodes.iter().enumerate();
        all.filter(|(_, node)| node.replica_of.is_none()).map(|(at, _)| at as u16)
    }
}

/// Everything that a worker thread needs to know about a pool.
pub struct PoolPlan {
    pub config: Arc<PoolConfig>,
    pub topology: Arc<Topology>,
    pub table: Arc<Table>,
    pub users: Arc<[Arc<User>]>,
    pub acceptor: Option<tls::Acceptor>,
    pub connector: Option<tls::Connector>,
    /// Notified when a redirection or a failure suggests that the topology is stale.
    pub stale: Arc<tokio::sync::Notify>,
    /// Consecutive failures by server, written by the worker threads and read by the control plane.
    pub health: Arc<crate::health::HealthTable>,
    /// The cluster of a Ferrite pool.
    pub ferrite: Option<Arc<crate::ferrite::Backend>>,
    /// What the servers report about themselves, for `INFO` and `HELLO`.
    pub backend_info: Arc<crate::backend_info::BackendInfo>,
}

/// The plans of all pools, as the control plane publishes them.
#[derive(Default)]
pub struct Plan {
    /// Each pool with its listener. The listener is not part of the pool's plan, which connections keep after the pool is
    /// removed.
    pub pools: Vec<(Arc<PoolPlan>, Arc<crate::listener::Listener>)>,
    pub slow: std::time::Duration,
    pub big: u64,
    pub drain: std::time::Duration,
}
