//! One thread's connections to one server, shared and dedicated.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;

use super::Pool;
use crate::clock;
use crate::config::PoolConfig;
use crate::conn::{Conn, ConnSettings};
use crate::health::Health;
use crate::meter::NodeStats;
use crate::topology::PoolPlan;

/// The idle dedicated connections that are kept for each server.
const IDLE_MAX: usize = 16;

/// A shared connection, which is opened on first use.
type ConnSlot = Option<Rc<Conn>>;

/// One thread's state for a server.
pub struct Node {
    pub addr: String,
    /// True if its connections must send `READONLY` first.
    pub is_cluster_replica: bool,
    pub stats: Arc<NodeStats>,
    pub health: Arc<Health>,
    pub in_flight_max: Cell<usize>,
    /// The pool's default database.
    db: u32,
    /// The shared connections to that database, by RESP version. They carry almost all traffic.
    plain: [RefCell<Vec<ConnSlot>>; 2],
    others: RefCell<BTreeMap<(u32, u8), ConnSlot>>,
    idle: RefCell<Vec<Rc<Conn>>>,
    /// All dedicated connections, in use or idle.
    dedicated_conns: RefCell<Vec<Weak<Conn>>>,
    /// True once the server has been removed from the pool.
    is_retired: Cell<bool>,
    /// True if the server last reported a memcached version that is too old for `ms`.
    pub lacks_ms: Cell<bool>,
    retry_at: Cell<MonoTime>,
    backoff: Cell<Duration>,
}

impl Node {
    pub(super) fn new(plan: &PoolPlan, addr: &str, is_cluster_replica: bool) -> Node {
        let node = Node {
            addr: addr.into(),
            is_cluster_replica,
            db: plan.config.database,
            stats: Arc::default(),
            health: plan.health.of(addr),
            in_flight_max: Cell::new(0),
            plain: Default::default(),
            others: RefCell::default(),
            idle: RefCell::default(),
            dedicated_conns: RefCell::default(),
            is_retired: Cell::new(false),
            lacks_ms: Cell::new(false),
            retry_at: Cell::new(MonoTime(0)),
            backoff: Cell::new(Duration::ZERO),
        };
        node.apply(&plan.config);
        node
    }

    /// Resets the backoff after a successful connection.
    pub fn on_connected(&self) {
        self.retry_at.set(MonoTime(0));
        self.backoff.set(Duration::ZERO);
    }

    /// Starts or extends the backoff after a failed connection.
    pub fn on_connect_failed(&self) {
        self.retry_at.set(MonoTime::now() + crate::conn::next_backoff(&self.backoff));
    }

    /// Returns the error for requests while the server is unreachable.
    pub fn unreachable_error(&self) -> String {
        format!("ERR server {} cannot be reached", self.addr)
    }

    /// Returns a shared connection. `lane` must be the same for all requests of a client, so that they stay in order. Returns
    /// `None` while the server is down, and during the backoff after a failed connection.
    #[inline]
    pub fn shared(self: &Rc<Node>, pool: &Rc<Pool>, settings: ConnSettings, lane: u64) -> Option<Rc<Conn>> {
        if self.health.is_down() {
            return None;
        }
        if settings.db == self.db
            && let [Some(only)] = self.plain[settings.version as usize].borrow().as_slice()
            && only.is_current()
        {
            return Some(Rc::clone(only));
        }
        self.find_shared(pool, settings, lane)
    }

    /// The slow path of [`Node::shared`], for several connections or none that is usable.
    fn find_shared(self: &Rc<Node>, pool: &Rc<Pool>, settings: ConnSettings, lane: u64) -> Option<Rc<Conn>> {
        if settings.db == self.db {
            let mut conns = self.plain[settings.version as usize].borrow_mut();
            let place = (lane as usize).checked_rem(conns.len())?;
            return self.renew(pool, settings, conns.get_mut(place)?);
        }
        let mut others = self.others.borrow_mut();
        self.renew(
            pool,
            settings,
            others.entry((settings.db, settings.version as u8)).or_default(),
        )
    }

    /// Returns the shared connection in `place`, or opens one there if it is missing, dead or stale.
    fn renew(self: &Rc<Node>, pool: &Rc<Pool>, settings: ConnSettings, place: &mut ConnSlot) -> Option<Rc<Conn>> {
        if place.as_ref().is_none_or(|conn| !conn.is_current()) {
            let stale = place.clone().filter(|conn| !conn.is_dead());
            let conn = (!self.is_backing_off()).then(|| Conn::open(pool, self, settings, false, stale))?;
            place.replace(conn).inspect(|old| old.retire());
        }
        place.clone()
    }

    /// Returns true during the pause after a failed connection.
    pub fn is_backing_off(&self) -> bool {
        clock::now() < self.retry_at.get()
    }

    /// Returns true once the server has been removed from the pool, or has changed its role in a cluster.
    pub fn is_retired(&self) -> bool {
        self.is_retired.get()
    }

    /// Returns a dedicated connection, or the error reply for the client.
    pub fn dedicated(self: &Rc<Node>, pool: &Rc<Pool>, settings: ConnSettings) -> Result<Rc<Conn>, String> {
        if self.health.is_down() {
            return Err(self.unreachable_error());
        }
        let mut idle = self.idle.borrow_mut();
        idle.extract_if(.., |conn| !conn.is_current()).for_each(|conn| conn.retire());
        // An idle connection may still be waiting for replies that will be discarded.
        if let Some(at) = idle.iter().position(|conn| conn.settings == settings && conn.is_idle()) {
            return Ok(idle.swap_remove(at));
        }
        drop(idle);
        if self.is_backing_off() {
            return Err(self.unreachable_error());
        }
        self.open_dedicated(pool, settings, None)
    }

    /// Opens a new dedicated connection, even if the server seems to be down. At `private-max` it closes an idle one, or returns
    /// the error reply for the client. `replaced` is as in [`Conn::open`].
    pub fn open_dedicated(
        self: &Rc<Node>,
        pool: &Rc<Pool>,
        settings: ConnSettings,
        replaced: Option<Rc<Conn>>,
    ) -> Result<Rc<Conn>, String> {
        let mut dedicated_conns = self.dedicated_conns.borrow_mut();
        dedicated_conns.retain(|conn| conn.upgrade().is_some_and(|conn| !conn.is_dead()));
        if dedicated_conns.len() >= pool.view().config.private_max {
            let mut idle = self.idle.borrow_mut();
            idle.retain(|conn| !conn.is_dead());
            let unused = idle.pop();
            unused
                .ok_or("ERR too many dedicated server connections (private-max)")?
                .retire();
        }
        let conn = Conn::open(pool, self, settings, true, replaced);
        dedicated_conns.push(Rc::downgrade(&conn));
        Ok(conn)
    }

    /// Kills the dedicated connections that match `matches`.
    fn kill_dedicated(&self, matches: impl Fn(&Conn) -> bool) {
        let dedicated_conns: Vec<_> = self.dedicated_conns.borrow().iter().filter_map(Weak::upgrade).collect();
        dedicated_conns
            .iter()
            .filter(|conn| matches(conn))
            .for_each(|conn| conn.kill());
    }

    /// Disconnects the subscribers. Messages now go to another server, which they reach by reconnecting.
    pub(super) fn disconnect_subscribers(&self) {
        self.kill_dedicated(Conn::has_subscriber);
    }

    /// Handles keys that moved to another server: fails blocking commands, which could wait here forever, and transactions that
    /// have not sent `EXEC`.
    pub(super) fn abort_for_moved_keys(&self) {
        self.kill_dedicated(Conn::is_blocking);
        let dedicated_conns = self.dedicated_conns.borrow();
        let others = dedicated_conns
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|conn| !conn.has_subscriber());
        others.for_each(|conn| conn.retire());
    }

    /// Returns a dedicated connection without state to the idle list. A tracker's connection stays with its client.
    pub fn release(&self, conn: Rc<Conn>) {
        if conn.settings.is_tracked {
            return;
        }
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_MAX && !conn.is_dead() && !self.is_retired.get() {
            idle.push(conn);
        } else {
            conn.retire();
        }
    }

    pub(super) fn apply(&self, config: &PoolConfig) {
        self.in_flight_max.set(config.in_flight_max);
        for conns in &self.plain {
            let mut conns = conns.borrow_mut();
            conns.iter().skip(config.connections).flatten().for_each(|conn| conn.retire());
            conns.resize(config.connections, None);
        }
    }

    /// Closes the shared and idle connections once nothing is in flight on them. Returned connections are no longer kept.
    pub(super) fn retire(&self) {
        self.is_retired.set(true);
        self.abort_for_moved_keys();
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
