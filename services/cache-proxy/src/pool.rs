//! One thread's view of a pool: its servers and their connections, according to the latest plan of the control plane.

mod node;

pub use node::Node;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use base::token_bucket::{Limit, TokenBucket};
use rand::Rng as _;
use rand::rngs::SmallRng;

use crate::clock;
use crate::config::{PoolConfig, Protocol, ReadPolicy};
use crate::conn::{Conn, ConnSettings, Pending};
use crate::ferrite::Store;
use crate::meter::Meter;
use crate::redis::split::Splitter;
use crate::resp::write::Version;
use crate::topology::{NO_NODE, PoolPlan, Topology};
use crate::tracker::Tracker;

/// The most redirections that a request follows.
const HOPS_MAX: u8 = 5;

/// A snapshot of the pool, valid until the next plan.
pub struct View {
    pub plan: Arc<PoolPlan>,
    pub config: Arc<PoolConfig>,
    pub topology: Arc<Topology>,
    /// In the same order as in the topology.
    pub nodes: Vec<Rc<Node>>,
    /// The cluster of a Ferrite pool.
    pub store: Option<Rc<Store>>,
    /// True if every request goes to its key's server and nowhere else.
    pub is_plain: bool,
}

impl View {
    /// Returns the servers that are not replicas.
    pub fn primaries(&self) -> impl Iterator<Item = &Rc<Node>> {
        self.topology.primaries().filter_map(|at| self.nodes.get(usize::from(at)))
    }

    /// Returns the index of the server for `PUBLISH`, or [`NO_NODE`]. Any primary reaches all subscribers. The first one that
    /// works is chosen, so that messages stay in order.
    pub fn publish_node(&self) -> u16 {
        let servers = self.topology.nodes.iter().zip(&self.nodes).zip(0..);
        let primaries = servers.filter(|((info, _), _)| info.replica_of.is_none());
        let best = primaries.min_by_key(|((info, node), _)| {
            let health = &node.health;
            (
                health.is_down(),
                health.failures() > 0,
                health.has_absent_subscribers(),
                !info.is_healthy,
            )
        });
        best.map_or(NO_NODE, |(_, at)| at)
    }

    /// Returns true if both views map all keys to the same servers. It does not compare the slots of a cluster.
    pub fn has_same_routes(&self, other: &View) -> bool {
        routes(&self.config, &self.topology) == routes(&other.config, &other.topology)
    }
}

/// A pool on one thread.
pub struct Pool {
    pub meter: Rc<Meter>,
    view: RefCell<Rc<View>>,
    nodes: RefCell<BTreeMap<(String, bool), Rc<Node>>>,
    mirror: RefCell<Option<Weak<Pool>>>,
    random: RefCell<SmallRng>,
    /// The round-robin counter for choosing a server.
    round_robin: Cell<usize>,
    pub splitter: RefCell<Splitter>,
    buckets: RefCell<BTreeMap<String, TokenBucket>>,
    /// By client id.
    trackers: RefCell<BTreeMap<u64, Weak<Tracker>>>,
    is_memcached: bool,
}

impl Pool {
    /// Creates a pool from its first plan.
    pub fn new(plan: Arc<PoolPlan>, meter: Rc<Meter>) -> Rc<Pool> {
        let is_memcached = plan.config.protocol == Protocol::Memcached;
        let pool = Rc::new(Pool {
            meter,
            view: RefCell::new(Rc::new(View {
                config: Arc::clone(&plan.config),
                topology: Arc::new(Topology::empty()),
                nodes: Vec::new(),
                store: None,
                is_plain: false,
                plan: Arc::clone(&plan),
            })),
            nodes: RefCell::default(),
            mirror: RefCell::default(),
            random: RefCell::new(rand::make_rng::<SmallRng>()),
            round_robin: Cell::new(0),
            splitter: RefCell::default(),
            buckets: RefCell::default(),
            trackers: RefCell::default(),
            is_memcached,
        });
        pool.apply(plan);
        pool
    }

    /// Returns the name of the pool.
    pub fn name(&self) -> String {
        self.view().config.name.clone()
    }

    /// Returns the current snapshot. A request keeps it while it is being dispatched.
    pub fn view(&self) -> Rc<View> {
        Rc::clone(&self.view.borrow())
    }

    /// Returns true if the clients use the memcached protocol.
    pub fn is_memcached(&self) -> bool {
        self.is_memcached
    }

    /// Applies a new plan. Servers that remain keep their connections.
    pub fn apply(&self, plan: Arc<PoolPlan>) {
        let old = self.view();
        let keeps = can_reuse_connections(&old.config, &plan.config);
        if !keeps {
            std::mem::take(&mut *self.nodes.borrow_mut()).values().for_each(|node| {
                node.disconnect_subscribers();
                node.retire();
            });
        }
        let nodes: Vec<_> = plan
            .topology
            .nodes
            .iter()
            .map(|info| {
                let is_replica = info.replica_of.is_some() && plan.topology.is_cluster();
                let node = self.node_of(&plan, &info.addr, is_replica);
                node.apply(&plan.config);
                node
            })
            .collect();
        let is_used = |node: &Rc<Node>| nodes.iter().any(|used| Rc::ptr_eq(used, node));
        self.nodes.borrow_mut().retain(|_, node| {
            let stays = is_used(node);
            if !stays {
                // Keep the subscribers of a cluster node that became a replica, because it still forwards messages. Also keep
                // them while the topology is unknown.
                let known = &plan.topology.nodes;
                if !known.is_empty() && known.iter().all(|info| info.addr != node.addr) {
                    node.disconnect_subscribers();
                }
                node.retire();
            }
            stays
        });
        // Cluster nodes themselves notify blocked clients that a key has moved.
        if !plan.topology.is_cluster() && routes(&old.config, &old.topology) != routes(&plan.config, &plan.topology) {
            nodes.iter().for_each(|node| node.abort_for_moved_keys());
        }
        let store = plan.ferrite.as_ref().map(|backend| match &old.store {
            Some(store) if Arc::ptr_eq(&store.backend, backend) => Rc::clone(store),
            _ => Rc::new(Store::new(Arc::clone(backend))),
        });
        *self.view.borrow_mut() = Rc::new(View {
            config: Arc::clone(&plan.config),
            topology: Arc::clone(&plan.topology),
            is_plain: store.is_none() && !plan.topology.is_cluster() && plan.config.reads == ReadPolicy::Primary,
            plan,
            nodes,
            store,
        });
    }

    /// Closes all server connections once nothing is in flight on them.
    pub fn retire(&self) {
        self.nodes.borrow().values().for_each(|node| node.retire());
    }

    fn node_of(&self, plan: &PoolPlan, addr: &str, is_cluster_replica: bool) -> Rc<Node> {
        let mut nodes = self.nodes.borrow_mut();
        let node = nodes.entry((addr.to_owned(), is_cluster_replica)).or_insert_with(|| {
            let node = Node::new(plan, addr, is_cluster_replica);
            self.meter.registry.add_node(&plan.config.name, addr, Arc::clone(&node.stats));
            Rc::new(node)
        });
        Rc::clone(node)
    }

    /// Sets the pool that requests are mirrored to.
    pub fn set_mirror(&self, mirror: Option<&Rc<Pool>>) {
        *self.mirror.borrow_mut() = mirror.map(Rc::downgrade);
    }

    /// Returns the pool that requests are mirrored to.
    pub fn mirror(&self) -> Option<Rc<Pool>> {
        self.mirror.borrow().as_ref()?.upgrade()
    }

    /// Returns the index of the server of `key`, or [`NO_NODE`].
    #[inline(always)]
    pub fn find(&self, view: &View, key: &[u8]) -> u16 {
        view.topology.find(key, || self.random.borrow_mut().next_u32())
    }

    /// Returns the server at `index` or, for a read, one of its replicas, according to the read policy.
    pub fn pick<'a>(&self, view: &'a View, index: u16, is_read: bool) -> Option<&'a Rc<Node>> {
        let policy = view.config.reads;
        if is_read && policy != ReadPolicy::Primary && index != NO_NODE {
            let replicas = view.topology.replicas.get(usize::from(index))?;
            let healthy = |at: &&u16| view.topology.nodes.get(usize::from(**at)).is_some_and(|node| node.is_healthy);
            let probe = |at: u16| {
                view.topology
                    .nodes
                    .get(usize::from(at))
                    .map_or(u64::MAX, |node| node.probe_micros)
            };
            let chosen = match policy {
                ReadPolicy::Nearest => replicas
                    .iter()
                    .filter(healthy)
                    .copied()
                    .chain([index])
                    .min_by_key(|at| probe(*at)),
                _ => {
                    let round_robin = self.round_robin.get();
                    self.round_robin.set(round_robin.wrapping_add(1));
                    let count = replicas.iter().filter(healthy).count();
                    round_robin
                        .checked_rem(count)
                        .and_then(|skip| replicas.iter().filter(healthy).nth(skip).copied())
                }
            };
            if let Some(node) = chosen.and_then(|at| view.nodes.get(usize::from(at))) {
                return Some(node);
            }
        }
        view.nodes.get(usize::from(index))
    }

    /// Returns the index of a healthy primary, in round-robin order.
    pub fn any(&self, view: &View) -> u16 {
        let healthy: Vec<u16> = view
            .topology
            .primaries()
            .filter(|at| view.topology.nodes.get(usize::from(*at)).is_some_and(|node| node.is_healthy))
            .collect();
        let round_robin = self.round_robin.get();
        self.round_robin.set(round_robin.wrapping_add(1));
        round_robin
            .checked_rem(healthy.len())
            .and_then(|at| healthy.get(at).copied())
            .unwrap_or(0)
    }

    /// Registers or removes the tracker of a client.
    pub fn set_tracker(&self, client: u64, tracker: Option<&Rc<Tracker>>) {
        let mut trackers = self.trackers.borrow_mut();
        match tracker {
            Some(tracker) => trackers.insert(client, Rc::downgrade(tracker)),
            None => trackers.remove(&client),
        };
    }

    fn tracker(&self, client: u64) -> Option<Rc<Tracker>> {
        self.trackers.borrow().get(&client)?.upgrade()
    }

    /// Flushes the cache of a tracking client whose request is sent again. The server may not track the second attempt, and an
    /// invalidation may overtake its reply.
    pub fn flush_after_resend(&self, settings: ConnSettings, client: u64) {
        if settings.is_tracked {
            self.tracker(client).inspect(|tracker| tracker.flush());
        }
    }

    /// Returns the connection for one request of the client `lane`: its own if it tracks keys, and otherwise a shared one. The
    /// error is the reply for the client.
    #[inline]
    pub fn conn(self: &Rc<Pool>, node: &Rc<Node>, settings: ConnSettings, lane: u64) -> Result<Rc<Conn>, String> {
        if settings.is_tracked {
            return self.tracker(lane).ok_or("ERR the client is gone")?.conn(node);
        }
        node.shared(self, settings, lane).ok_or_else(|| node.unreachable_error())
    }

    /// Sends a request on the connection that [`Pool::conn`] returns, or fails it if there is none.
    pub fn send(
        self: &Rc<Pool>,
        node: Option<&Rc<Node>>,
        settings: ConnSettings,
        lane: u64,
        request: &[u8],
        mut pending: Pending,
    ) {
        let view = self.view.borrow();
        let has_others = pending.is_read && view.config.reads != ReadPolicy::Primary;
        let may_hedge = has_others && !view.config.hedge_after.0.is_zero();
        if (view.topology.is_cluster() || may_hedge) && pending.request_copy.is_none() {
            pending.request_copy = Some(Rc::from(request));
        }
        drop(view);
        let Some(node) = node else {
            self.request_refresh();
            return pending.fail("ERR no server is available for this key");
        };
        if has_others && node.shared(self, settings, lane).is_none() {
            return self.hedge(node, settings, request, pending);
        }
        match self.conn(node, settings, lane) {
            Ok(conn) => conn.send(request, pending),
            Err(text) => pending.fail(&text),
        }
    }

    /// Sends a read that `slow` has not answered to another server of the same shard.
    pub fn hedge(self: &Rc<Pool>, slow: &Rc<Node>, settings: ConnSettings, request: &[u8], mut pending: Pending) {
        pending.is_read = false;
        let view = self.view();
        let lane = pending.to.as_ref().map_or(0, |to| to.id);
        match hedge_target(&view, slow).and_then(|node| node.shared(self, settings, lane)) {
            Some(conn) => {
                self.meter.stats.hedges.add(1);
                pending.sent = clock::now();
                conn.send(request, pending);
            }
            None => pending.fail(&slow.unreachable_error()),
        }
    }

    /// Counts a request of `user`. Returns false if it exceeds the user's rate limit on this thread, which allows a burst of
    /// one second.
    pub fn take_rate_token(&self, user: &str, rate: u32) -> bool {
        let limit = Limit::with_burst(rate.into(), Duration::from_secs(1));
        let take = |bucket: &mut TokenBucket| bucket.try_take(clock::now(), limit, 1.0).is_ok();
        let mut buckets = self.buckets.borrow_mut();
        if let Some(bucket) = buckets.get_mut(user) {
            return take(bucket);
        }
        take(buckets.entry(user.into()).or_default())
    }

    /// Asks the control plane to refresh the topology after a server error.
    pub fn request_refresh(&self) {
        self.view.borrow().plan.stale.notify_one();
    }

    /// Returns true if `reply` is a redirection that the proxy should follow.
    pub fn redirects(&self, conn: &Conn, pending: &Pending, reply: &[u8]) -> bool {
        let is_moved = reply.starts_with(b"-MOVED ");
        if is_moved || reply.starts_with(b"-CLUSTERDOWN") || reply.starts_with(b"-READONLY") {
            self.request_refresh();
        }
        // The address may lead to a new master by now, as a DNS name does after a failover.
        if reply.starts_with(b"-READONLY")
            && self.view.borrow().config.backend == crate::config::Backend::Servers
            && conn.is_current()
            && conn.node.health.reconnect(clock::now())
        {
            tracing::warn!(pool = self.name(), server = %conn.node.addr, "server replied READONLY; reconnecting");
        }
        (is_moved || reply.starts_with(b"-ASK ")) && pending.request_copy.is_some() && pending.hops < HOPS_MAX
    }

    /// Translates a server's error for the client, which knows only the proxy and cannot follow a redirection.
    pub fn error_for_client<'a>(&self, reply: &'a [u8]) -> &'a [u8] {
        let is_elsewhere = reply.starts_with(b"-MOVED ") || reply.starts_with(b"-ASK ");
        if is_elsewhere && self.view.borrow().topology.is_cluster() {
            self.request_refresh();
            return b"-TRYAGAIN the keys are moving to another server; retry the command\r\n";
        }
        reply
    }

    /// Sends a request again to the server that `reply` names.
    pub fn redirect(self: &Rc<Pool>, conn: &Conn, mut pending: Pending, reply: &[u8]) {
        let Some(addr) = redirect_addr(reply, &conn.node.addr) else {
            return pending.fail("ERR the server sent a malformed redirection");
        };
        let Some(request) = pending.request_copy.clone() else {
            return pending.fail("ERR the request cannot be sent again");
        };
        self.meter.stats.redirects.add(1);
        pending.hops += 1;
        let plan = Arc::clone(&self.view.borrow().plan);
        let node = self.node_of(&plan, &addr, false);
        let settings = ConnSettings { db: 0, ..conn.settings };
        let lane = pending.to.as_ref().map_or(0, |to| to.id);
        let target = match self.conn(&node, settings, lane) {
            Ok(target) => target,
            Err(text) => return pending.fail(&text),
        };
        self.flush_after_resend(settings, lane);
        if reply.starts_with(b"-ASK ") {
            target.send(b"*1\r\n$6\r\nASKING\r\n", Pending::new(None, 0, 0));
        }
        pending.sent = clock::now();
        target.send(&request, pending);
    }
}

/// Returns the healthy server with the lowest probe latency in the shard of `slow`, other than `slow` itself.
fn hedge_target<'a>(view: &'a View, slow: &Rc<Node>) -> Option<&'a Rc<Node>> {
    let topology = &view.topology;
    let at = view.nodes.iter().position(|node| Rc::ptr_eq(node, slow))?;
    let primary = topology.nodes.get(at)?.replica_of.unwrap_or(at as u16);
    let replicas = topology.replicas.get(usize::from(primary))?;
    let candidates = replicas.iter().copied().chain([primary]).map(usize::from);
    candidates
        .filter(|candidate| *candidate != at)
        .filter_map(|candidate| Some((topology.nodes.get(candidate)?, view.nodes.get(candidate)?)))
        .filter(|(info, _)| info.is_healthy)
        .min_by_key(|(info, _)| info.probe_micros)
        .map(|(_, node)| node)
}

/// Returns everything that determines the server of a key.
fn routes(config: &PoolConfig, topology: &Topology) -> impl PartialEq + use<> {
    let place = |at: u16| {
        let node = topology.nodes.get(usize::from(at))?;
        Some((node.addr.clone(), node.is_healthy || !config.eject))
    };
    let primaries: Vec<_> = topology.primaries().map(place).collect();
    let spread = (
        config.distribution,
        config.hash,
        config.hash_tag.clone(),
        // The `servers` of other backends, such as sentinels, do not determine key placement.
        (config.backend == crate::config::Backend::Servers).then(|| config.servers.clone()),
    );
    (spread, primaries)
}

/// Returns true if connections that were opened under `old` can be used under `new`.
fn can_reuse_connections(old: &PoolConfig, new: &PoolConfig) -> bool {
    let of = |config: &PoolConfig| {
        (
            (config.server_user.clone(), config.server_password.clone(), config.database),
            (
                config.server_tls,
                config.server_tls_ca.clone(),
                config.server_tls_name.clone(),
            ),
            (config.server_tls_certificate.clone(), config.server_tls_key.clone()),
            config.backend,
        )
    };
    of(old) == of(new)
}

/// Parses the address from `-MOVED SLOT HOST:PORT`. An empty host means the host of `from`.
fn redirect_addr(reply: &[u8], from: &str) -> Option<String> {
    let text = std::str::from_utf8(reply).ok()?;
    let addr = text.trim_end().split(' ').nth(2)?;
    let (host, port) = addr.rsplit_once(':')?;
    port.parse::<u16>().ok()?;
    if host.is_empty() {
        return Some(format!("{}:{port}", from.rsplit_once(':')?.0));
    }
    // Redis writes IPv6 addresses without brackets.
    let is_bare = host.contains(':') && !host.starts_with('[');
    Some(if is_bare {
        format!("[{host}]:{port}")
    } else {
        addr.to_owned()
    })
}

/// The connection settings for memcached's text and meta commands.
pub const TEXT: ConnSettings = ConnSettings {
    version: Version::Resp2,
    db: 0,
    is_tracked: false,
};
/// The connection settings for memcached's binary protocol. It needs separate connections, because the first request fixes the
/// protocol of a connection.
pub const BINARY: ConnSettings = ConnSettings {
    version: Version::Resp3,
    db: 0,
    is_tracked: false,
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_reads_use_the_lowest_probe_latency() {
        let replicas = ["b:1", "c:1"].map(String::from).into();
        let mut topology = Topology::primary("a:1".into(), replicas);
        for (node, micros) in topology.nodes.iter_mut().zip([30, 40, 20]) {
            node.probe_micros = micros;
        }
        let plan = |topology: &Topology| {
            let config = PoolConfig {
                reads: ReadPolicy::Nearest,
                ..PoolConfig::default()
            };
            Arc::new(PoolPlan {
                config: Arc::new(config),
                topology: Arc::new(topology.clone()),
                table: Arc::new(crate::command::Table::redis()),
                users: Arc::new([]),
                acceptor: None,
                connector: None,
                backend_info: Arc::default(),
                stale: Arc::default(),
                health: Arc::default(),
                ferrite: None,
            })
        };
        let pool = Pool::new(plan(&topology), Rc::default());
        let asked = |is_read| pool.pick(&pool.view(), 0, is_read).map(|node| node.addr.clone());
        assert_eq!((asked(true), asked(false)), (Some("c:1".into()), Some("a:1".into())));
        topology.nodes[2].is_healthy = false;
        pool.apply(plan(&topology));
        assert_eq!(asked(true), Some("a:1".into()));
    }

    #[test]
    fn redirections_are_read() {
        let read = |text: &str| redirect_addr(text.as_bytes(), "10.0.0.1:7");
        assert_eq!(read("-MOVED 3999 127.0.0.1:6381\r\n"), Some("127.0.0.1:6381".into()));
        assert_eq!(read("-ASK 3999 :6381\r\n"), Some("10.0.0.1:6381".into()));
        assert_eq!(read("-MOVED 1 ::1:6381\r\n"), Some("[::1]:6381".into()));
        assert_eq!(read("-MOVED 1\r\n"), None);
        assert_eq!(read("-MOVED 1 host:x\r\n"), None);
    }
}
