//! A pool on one thread: its servers with their connections, behind the snapshot that the control plane published last.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};

use crate::clock;
use crate::config::{PoolConfig, Protocol, ReadPolicy};
use crate::conn::{Conn, Pending, Purpose};
use crate::ferrite::Store;
use crate::health::Health;
use crate::meter::{Meter, NodeSheet};
use crate::redis::Bucket;
use crate::redis::split::Splitter;
use crate::resp::write::Version;
use crate::topology::{NOBODY, PoolPlan, Topology};

/// Private connections of a server that are kept for the next who wants one.
const IDLE_MAX: usize = 16;
/// How often a request may be sent on.
const HOPS_MAX: u8 = 5;

/// A shared connection, which is opened on first use.
type Place = Option<Rc<Conn>>;

/// A server, as a thread sees it.
pub struct Node {
    pub addr: String,
    /// Whether its connections must say `READONLY` first.
    pub is_cluster_replica: bool,
    pub sheet: Arc<NodeSheet>,
    pub health: Arc<Health>,
    pub in_flight_max: Cell<usize>,
    /// The pool's default database.
    db: u32,
    /// Shared connections to that database, by version of RESP: nearly all there is.
    plain: [RefCell<Vec<Place>>; 2],
    others: RefCell<BTreeMap<(u32, u8), Place>>,
    idle: RefCell<Vec<Rc<Conn>>>,
    /// Connections of clients' own, lent or idle.
    lent: RefCell<Vec<Weak<Conn>>>,
    /// It is no more of the pool.
    is_retired: Cell<bool>,
    /// A memcached too old for `ms`, as it said last.
    pub lacks_ms: Cell<bool>,
    retry_at: Cell<MonoTime>,
    pause: Cell<Duration>,
}

impl Node {
    /// A connection was made.
    pub fn came_up(&self) {
        self.retry_at.set(MonoTime(0));
        self.pause.set(Duration::ZERO);
    }

    /// A connection could not be made; for a while none is tried.
    pub fn went_down(&self) {
        self.retry_at.set(MonoTime::now() + crate::conn::pause(&self.pause));
    }

    /// What requests are told that it cannot take.
    pub fn down_text(&self) -> String {
        format!("ERR server {} cannot be reached", self.addr)
    }

    /// A shared connection; `lane` is the same for all requests of a client, so that they stay in order. `None` while the server is down,
    /// and during the backoff after a failed connection.
    #[inline]
    pub fn shared(self: &Rc<Node>, pool: &Rc<Pool>, purpose: Purpose, lane: u64) -> Option<Rc<Conn>> {
        if self.health.is_down() {
            return None;
        }
        if purpose.db == self.db
            && let [Some(only)] = self.plain[purpose.version as usize].borrow().as_slice()
            && only.is_current()
        {
            return Some(Rc::clone(only));
        }
        self.find_shared(pool, purpose, lane)
    }

    /// The same where there are several, or none that lives.
    fn find_shared(self: &Rc<Node>, pool: &Rc<Pool>, purpose: Purpose, lane: u64) -> Option<Rc<Conn>> {
        if purpose.db == self.db {
            let mut conns = self.plain[purpose.version as usize].borrow_mut();
            let place = (lane as usize).checked_rem(conns.len())?;
            return self.renew(pool, purpose, conns.get_mut(place)?);
        }
        let mut others = self.others.borrow_mut();
        self.renew(pool, purpose, others.entry((purpose.db, purpose.version as u8)).or_default())
    }

    /// Returns the shared connection in `place`, or opens one there if it is missing, dead or stale.
    fn renew(self: &Rc<Node>, pool: &Rc<Pool>, purpose: Purpose, place: &mut Place) -> Option<Rc<Conn>> {
        if place.as_ref().is_none_or(|conn| !conn.is_current()) {
            let stale = place.clone().filter(|conn| !conn.is_dead());
            let conn = self.open(pool, purpose, false, stale)?;
            place.replace(conn).inspect(|old| old.retire());
        }
        place.clone()
    }

    fn open(
        self: &Rc<Node>,
        pool: &Rc<Pool>,
        purpose: Purpose,
        is_private: bool,
        replaced: Option<Rc<Conn>>,
    ) -> Option<Rc<Conn>> {
        if clock::now() < self.retry_at.get() {
            return None;
        }
        Some(Conn::open(pool, self, purpose, is_private, replaced))
    }

    /// A connection of one's own; the error tells why there is none.
    pub fn private(self: &Rc<Node>, pool: &Rc<Pool>, purpose: Purpose) -> Result<Rc<Conn>, String> {
        if self.health.is_down() {
            return Err(self.down_text());
        }
        let mut idle = self.idle.borrow_mut();
        idle.extract_if(.., |conn| !conn.is_current()).for_each(|conn| conn.retire());
        // Replies that nobody waits for may be on their way still.
        if let Some(at) = idle.iter().position(|conn| conn.purpose == purpose && conn.is_quiet()) {
            return Ok(idle.swap_remove(at));
        }
        drop(idle);
        if pool.meter.sheet.private.get() >= pool.view().config.private_max as u64 && !pool.end_idle() {
            return Err("ERR too many dedicated server connections (private-max)".into());
        }
        let conn = self.open(pool, purpose, true, None).ok_or_else(|| self.down_text())?;
        let mut lent = self.lent.borrow_mut();
        lent.retain(|conn| conn.upgrade().is_some_and(|conn| !conn.is_dead()));
        lent.push(Rc::downgrade(&conn));
        Ok(conn)
    }

    /// Ends those of clients' own connections that `waits` tells of.
    fn end_lent(&self, waits: impl Fn(&Conn) -> bool) {
        let lent: Vec<_> = self.lent.borrow().iter().filter_map(Weak::upgrade).collect();
        lent.iter().filter(|conn| waits(conn)).for_each(|conn| conn.kill());
    }

    /// Ends the clients that listen: messages go elsewhere from now on, and they find their way by connecting anew.
    fn end_listeners(&self) {
        self.end_lent(Conn::is_listened);
    }

    /// Keys have another server from now on: fails requests that may wait for ever here, and transactions before `EXEC`.
    fn end_moved(&self) {
        self.end_lent(Conn::is_patient);
        let lent = self.lent.borrow();
        let others = lent.iter().filter_map(Weak::upgrade).filter(|conn| !conn.is_listened());
        others.for_each(|conn| conn.retire());
    }

    /// Gives a clean private connection back.
    pub fn give_back(&self, conn: Rc<Conn>) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_MAX && !conn.is_dead() && !self.is_retired.get() {
            idle.push(conn);
        } else {
            conn.retire();
        }
    }

    fn apply(&self, config: &PoolConfig) {
        self.in_flight_max.set(config.in_flight_max);
        for conns in &self.plain {
            let mut conns = conns.borrow_mut();
            conns.iter().skip(config.connections).flatten().for_each(|conn| conn.retire());
            conns.resize(config.connections, None);
        }
    }

    /// Ends all its shared and idle connections once nothing is in flight on them. It takes none back any more.
    fn retire(&self) {
        self.is_retired.set(true);
        self.end_moved();
        for conns in &self.plain {
            conns
                .borrow_mut()
                .iter_mut()
                .filter_map(Option::take)
                .for_each(|conn| conn.retire());
        }
        std::mem::take(&mut *self.others.borrow_mut())
            .values()
            .flatten()
            .for_each(|conn| conn.retire());
        self.idle.borrow_mut().drain(..).for_each(|conn| conn.retire());
    }
}

/// What holds until the next plan.
pub struct View {
    pub plan: Arc<PoolPlan>,
    pub config: Arc<PoolConfig>,
    pub topology: Arc<Topology>,
    /// As in the topology.
    pub nodes: Vec<Rc<Node>>,
    /// The Ferrite cluster behind the pool, if that is what it has.
    pub store: Option<Rc<Store>>,
    /// Whether a request goes to its key's server and nowhere else.
    pub is_plain: bool,
}

/// A pool on one thread.
pub struct Pool {
    pub meter: Rc<Meter>,
    view: RefCell<Rc<View>>,
    nodes: RefCell<BTreeMap<(String, bool), Rc<Node>>>,
    mirror: RefCell<Option<Weak<Pool>>>,
    random: RefCell<SmallRng>,
    /// Turns of reads over replicas.
    turn: Cell<usize>,
    pub splitter: RefCell<Splitter>,
    buckets: RefCell<BTreeMap<String, Bucket>>,
    is_memcached: bool,
}

impl Pool {
    /// As `plan` says.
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
            random: RefCell::new(SmallRng::from_os_rng()),
            turn: Cell::new(0),
            splitter: RefCell::default(),
            buckets: RefCell::default(),
            is_memcached,
        });
        pool.apply(plan);
        pool
    }

    /// Its name.
    pub fn name(&self) -> String {
        self.view().config.name.clone()
    }

    /// What holds now. Kept by a request for as long as it is dispatched.
    pub fn view(&self) -> Rc<View> {
        Rc::clone(&self.view.borrow())
    }

    /// Whether its clients speak memcached.
    pub fn is_memcached(&self) -> bool {
        self.is_memcached
    }

    /// Goes over to a new plan; connections to servers that stay, stay.
    pub fn apply(&self, plan: Arc<PoolPlan>) {
        let old = self.view();
        let keeps = speaks_alike(&old.config, &plan.config);
        if !keeps {
            std::mem::take(&mut *self.nodes.borrow_mut()).values().for_each(|node| {
                node.end_listeners();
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
                // A cluster's server that is a replica now tells messages on, and before its servers are known none is gone.
                let known = &plan.topology.nodes;
                if !known.is_empty() && known.iter().all(|info| info.addr != node.addr) {
                    node.end_listeners();
                }
                node.retire();
            }
            stays
        });
        // All messages go to one server, but in a cluster, whose servers tell each other.
        let heard = |plan: &PoolPlan| usize::from(plan.topology.subscriptions_node(&plan.config));
        let (before, now) = (old.nodes.get(heard(&old.plan)), nodes.get(heard(&plan)));
        if !plan.topology.is_cluster()
            && let Some(before) = before
            && now.is_none_or(|now| !Rc::ptr_eq(before, now))
        {
            before.end_listeners();
        }
        // A cluster's servers tell those who wait that a key has moved.
        if !plan.topology.is_cluster() && routes(&old.config, &old.topology) != routes(&plan.config, &plan.topology) {
            for node in &nodes {
                node.end_moved();
                // Sharded channels move as keys do.
                node.end_lent(Conn::has_sharded_channels);
            }
        }
        let store = match plan.config.backend {
            crate::config::Backend::Ferrite if keeps && old.store.is_some() => old.store.clone(),
            crate::config::Backend::Ferrite => Some(Rc::new(Store::new(&plan.config, Arc::clone(&plan.ferrite)))),
            _ => None,
        };
        *self.view.borrow_mut() = Rc::new(View {
            config: Arc::clone(&plan.config),
            topology: Arc::clone(&plan.topology),
            is_plain: store.is_none() && !plan.topology.is_cluster() && plan.config.reads == ReadPolicy::Primary,
            plan,
            nodes,
            store,
        });
    }

    /// Ends all connections to servers.
    pub fn retire(&self) {
        self.nodes.borrow().values().for_each(|node| node.retire());
    }

    fn node_of(&self, plan: &PoolPlan, addr: &str, is_cluster_replica: bool) -> Rc<Node> {
        let mut nodes = self.nodes.borrow_mut();
        let node = nodes.entry((addr.to_owned(), is_cluster_replica)).or_insert_with(|| {
            let sheet = Arc::new(NodeSheet::default());
            self.meter.insight.add_node(&plan.config.name, addr, Arc::clone(&sheet));
            let node = Node {
                addr: addr.into(),
                is_cluster_replica,
                db: plan.config.database,
                sheet,
                health: plan.health.of(addr),
                in_flight_max: Cell::new(0),
                plain: Default::default(),
                others: RefCell::default(),
                idle: RefCell::default(),
                lent: RefCell::default(),
                is_retired: Cell::new(false),
                lacks_ms: Cell::new(false),
                retry_at: Cell::new(MonoTime(0)),
                pause: Cell::new(Duration::ZERO),
            };
            node.apply(&plan.config);
            Rc::new(node)
        });
        Rc::clone(node)
    }

    /// Sets the pool that requests are mirrored to.
    pub fn set_mirror(&self, mirror: Option<&Rc<Pool>>) {
        *self.mirror.borrow_mut() = mirror.map(Rc::downgrade);
    }

    /// The pool that requests are mirrored to.
    pub fn mirror(&self) -> Option<Rc<Pool>> {
        self.mirror.borrow().as_ref()?.upgrade()
    }

    /// Ends a connection of clients' own that nobody uses, of whatever server, to make room for one. False if there is none.
    fn end_idle(&self) -> bool {
        let nodes = self.nodes.borrow();
        let idle = nodes.values().find_map(|node| {
            let mut idle = node.idle.borrow_mut();
            idle.retain(|conn| !conn.is_dead());
            idle.pop()
        });
        idle.inspect(|conn| conn.retire()).is_some()
    }

    /// Index of the server of `key`, or [`NOBODY`].
    #[inline(always)]
    pub fn find(&self, view: &View, key: &[u8]) -> u16 {
        view.topology.find(key, || self.random.borrow_mut().next_u32())
    }

    /// The server at `index`, or for a read one of its replicas, as the pool's policy has it.
    pub fn pick<'a>(&self, view: &'a View, index: u16, is_read: bool) -> Option<&'a Rc<Node>> {
        let policy = view.config.reads;
        if is_read && policy != ReadPolicy::Primary && index != NOBODY {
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
                    let turn = self.turn.get();
                    self.turn.set(turn.wrapping_add(1));
                    let count = replicas.iter().filter(healthy).count();
                    turn.checked_rem(count)
                        .and_then(|skip| replicas.iter().filter(healthy).nth(skip).copied())
                }
            };
            if let Some(node) = chosen.and_then(|at| view.nodes.get(usize::from(at))) {
                return Some(node);
            }
        }
        view.nodes.get(usize::from(index))
    }

    /// Any server that may be asked.
    pub fn any(&self, view: &View) -> u16 {
        let healthy: Vec<u16> = view
            .topology
            .primaries()
            .filter(|at| view.topology.nodes.get(usize::from(*at)).is_some_and(|node| node.is_healthy))
            .collect();
        let turn = self.turn.get();
        self.turn.set(turn.wrapping_add(1));
        turn.checked_rem(healthy.len())
            .and_then(|at| healthy.get(at).copied())
            .unwrap_or(0)
    }

    /// Sends a request to a server on a shared connection; what cannot be sent fails.
    pub fn send(self: &Rc<Pool>, node: Option<&Rc<Node>>, purpose: Purpose, lane: u64, request: &[u8], mut pending: Pending) {
        let view = self.view.borrow();
        let has_others = pending.is_read && view.config.reads != ReadPolicy::Primary;
        let may_hedge = has_others && !view.config.hedge_after.0.is_zero();
        if (view.topology.is_cluster() || may_hedge) && pending.again.is_none() {
            pending.again = Some(Rc::from(request));
        }
        drop(view);
        let Some(node) = node else {
            self.suspect();
            return pending.fail("ERR no server is available for this key");
        };
        if has_others && node.shared(self, purpose, lane).is_none() {
            return self.hedge(node, purpose, request, pending);
        }
        match node.shared(self, purpose, lane) {
            Some(conn) => conn.send(request, pending),
            None => pending.fail(&node.down_text()),
        }
    }

    /// Asks another server of the same keys for what `slow` did not answer, or not yet.
    pub fn hedge(self: &Rc<Pool>, slow: &Rc<Node>, purpose: Purpose, request: &[u8], mut pending: Pending) {
        pending.is_read = false;
        let view = self.view();
        let lane = pending.to.as_ref().map_or(0, |to| to.id);
        match other_of(&view, slow).and_then(|node| node.shared(self, purpose, lane)) {
            Some(conn) => {
                self.meter.sheet.hedges.add(1);
                pending.sent = clock::now();
                conn.send(request, pending);
            }
            None => pending.fail(&slow.down_text()),
        }
    }

    /// Whether `user` keeps within its rate on this thread with one more request.
    pub fn may_pass(&self, user: &str, rate: u32) -> bool {
        let mut buckets = self.buckets.borrow_mut();
        if let Some(bucket) = buckets.get_mut(user) {
            return bucket.take(rate);
        }
        buckets.entry(user.into()).or_default().take(rate)
    }

    /// Something went wrong with a server: whoever knows better should look.
    pub fn suspect(&self) {
        self.view.borrow().plan.stale.notify_one();
    }

    /// Whether a reply sends the request elsewhere.
    pub fn redirects(&self, conn: &Conn, pending: &Pending, reply: &[u8]) -> bool {
        let is_moved = reply.starts_with(b"-MOVED ");
        if is_moved || reply.starts_with(b"-CLUSTERDOWN") || reply.starts_with(b"-READONLY") {
            self.suspect();
        }
        // The address may lead to a new master by now, as a DNS name does after a failover.
        if reply.starts_with(b"-READONLY")
            && self.view.borrow().config.backend == crate::config::Backend::Servers
            && conn.is_current()
            && conn.node.health.reconnect(clock::now())
        {
            tracing::warn!(pool = self.name(), server = %conn.node.addr, "server replied READONLY; reconnecting");
        }
        (is_moved || reply.starts_with(b"-ASK ")) && pending.again.is_some() && pending.hops < HOPS_MAX
    }

    /// What clients see of an error of a server. They know one server, the proxy, and could not follow a redirection.
    pub fn shown<'a>(&self, reply: &'a [u8]) -> &'a [u8] {
        let is_elsewhere = reply.starts_with(b"-MOVED ") || reply.starts_with(b"-ASK ");
        if is_elsewhere && self.view.borrow().topology.is_cluster() {
            self.suspect();
            return b"-TRYAGAIN the keys are moving to another server; retry the command\r\n";
        }
        reply
    }

    /// Sends a request on to where `reply` says.
    pub fn redirect(self: &Rc<Pool>, conn: &Conn, mut pending: Pending, reply: &[u8]) {
        let Some(addr) = redirect_addr(reply, &conn.node.addr) else {
            return pending.fail("ERR the server sent a malformed redirection");
        };
        let Some(request) = pending.again.clone() else {
            return pending.fail("ERR the request cannot be sent again");
        };
        self.meter.sheet.redirects.add(1);
        pending.hops += 1;
        let plan = Arc::clone(&self.view.borrow().plan);
        let node = self.node_of(&plan, &addr, false);
        let purpose = Purpose {
            version: conn.purpose.version,
            db: 0,
        };
        let lane = pending.to.as_ref().map_or(0, |to| to.id);
        let Some(target) = node.shared(self, purpose, lane) else {
            return pending.fail(&node.down_text());
        };
        if reply.starts_with(b"-ASK ") {
            target.send(b"*1\r\n$6\r\nASKING\r\n", Pending::new(None, 0, 0));
        }
        pending.sent = clock::now();
        target.send(&request, pending);
    }
}

/// Of a primary and its replicas, the healthy one that answers probes soonest, but for `slow`.
fn other_of<'a>(view: &'a View, slow: &Rc<Node>) -> Option<&'a Rc<Node>> {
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

/// What decides where a key is.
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
        // Sentinels have no keys.
        (config.backend == crate::config::Backend::Servers).then(|| config.servers.clone()),
    );
    (spread, primaries)
}

/// Whether connections to servers made for one configuration serve another.
fn speaks_alike(old: &PoolConfig, new: &PoolConfig) -> bool {
    let of = |config: &PoolConfig| {
        (
            (config.server_user.clone(), config.server_password.clone(), config.database),
            (
                config.server_tls,
                config.server_tls_ca.clone(),
                config.server_tls_name.clone(),
            ),
            (config.backend, config.ferrite_prefix.clone()),
            (config.backend == crate::config::Backend::Ferrite)
                .then(|| (config.servers.clone(), config.timeout_request, config.reply_max)),
        )
    };
    of(old) == of(new)
}

/// `HOST:PORT` of `-MOVED SLOT HOST:PORT`; without a host it is that of `from`.
fn redirect_addr(reply: &[u8], from: &str) -> Option<String> {
    let text = std::str::from_utf8(reply).ok()?;
    let addr = text.trim_end().split(' ').nth(2)?;
    let (host, port) = addr.rsplit_once(':')?;
    port.parse::<u16>().ok()?;
    if host.is_empty() {
        return Some(format!("{}:{port}", from.rsplit_once(':')?.0));
    }
    // IPv6 comes without brackets.
    let is_bare = host.contains(':') && !host.starts_with('[');
    Some(if is_bare {
        format!("[{host}]:{port}")
    } else {
        addr.to_owned()
    })
}

/// Connections for memcached's text and meta commands.
pub const TEXT: Purpose = Purpose {
    version: Version::Resp2,
    db: 0,
};
/// Connections for memcached's binary protocol: a server takes what a connection begins with for all that follows.
pub const BINARY: Purpose = Purpose {
    version: Version::Resp3,
    db: 0,
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_go_to_who_answers_probes_soonest() {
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
                ferrite: Arc::default(),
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
