//! A subscriber's connection to one server.

use std::collections::{BTreeSet, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;

use super::Subscriber;
use super::names::{Kind, Names};
use crate::conn::Conn;
use crate::health::Health;
use crate::pool::Node;
use crate::resp::write;

/// The pause between attempts to reach a server, unless another connection finds it first.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The subscriptions of one client on one server.
pub struct Feed {
    pub node: Rc<Node>,
    pub conn: Option<Rc<Conn>>,
    /// The server delivers only keyspace notifications and sharded channels. That holds for all nodes of a cluster but one.
    pub is_keyspace_only: bool,
    pub sharded: BTreeSet<Vec<u8>>,
    /// The requests that the server has not confirmed completely, oldest first.
    unconfirmed: VecDeque<Unconfirmed>,
    /// The client's current request waits for this server.
    pub is_awaited: bool,
    /// The server has confirmed a request on this connection.
    pub is_established: bool,
    /// The connection replaces one that was just lost. If the server answers, it was never down, and messages may be missing.
    pub is_replacement: bool,
    pub absence: Option<Absence>,
}

struct Unconfirmed {
    is_subscribe: bool,
    /// A server confirms each name of a request separately.
    names: usize,
}

/// Exists while a server lacks subscriptions that the client relies on. It is counted in the server's [`Health`], and it retries.
pub struct Absence {
    health: Arc<Health>,
    retries: AbortHandle,
}

impl Drop for Absence {
    fn drop(&mut self) {
        self.health.remove_absent_subscriber();
        self.retries.abort();
    }
}

impl Feed {
    /// Creates a feed without a connection.
    pub fn new(node: &Rc<Node>, is_keyspace_only: bool) -> Feed {
        Feed {
            node: Rc::clone(node),
            conn: None,
            is_keyspace_only,
            sharded: BTreeSet::new(),
            unconfirmed: VecDeque::new(),
            is_awaited: false,
            is_established: false,
            is_replacement: false,
            absence: None,
        }
    }

    /// Returns true if this server must have the subscription.
    pub fn carries(&self, kind: Kind, name: &[u8]) -> bool {
        match kind {
            Kind::Sharded => self.sharded.contains(name),
            Kind::Channel | Kind::Pattern => !self.is_keyspace_only || kind.may_match_keyspace(name),
        }
    }

    /// Returns true if this server must have any of the subscriptions.
    pub fn carries_any(&self, names: &Names) -> bool {
        let carries = |kind| names.of(kind).iter().any(|name| self.carries(kind, name));
        !self.sharded.is_empty() || carries(Kind::Channel) || carries(Kind::Pattern)
    }

    /// Subscribes to or unsubscribes from those of `names` that this server carries. Returns false if there are none.
    pub fn send<'a>(&mut self, kind: Kind, is_subscribe: bool, names: impl IntoIterator<Item = &'a [u8]>) -> bool {
        let names: Vec<_> = names.into_iter().filter(|name| self.carries(kind, name)).collect();
        // A cluster node accepts only one slot in a request, and a client can unsubscribe from all at once.
        let is_split = kind == Kind::Sharded && !is_subscribe;
        for names in names.chunks(if is_split { 1 } else { usize::MAX }) {
            self.send_request(&[&[kind.command(is_subscribe)], names].concat(), is_subscribe);
        }
        !names.is_empty()
    }

    /// Sends a request that the server confirms once for each argument, or once if it has none. Does nothing without a
    /// connection.
    pub fn send_request(&mut self, args: &[&[u8]], is_subscribe: bool) {
        let Some(conn) = &self.conn else { return };
        let mut request = Vec::new();
        write::request(&mut request, args);
        conn.send_subscription(&request);
        let names = (args.len() - 1).max(1);
        self.unconfirmed.push_back(Unconfirmed { is_subscribe, names });
    }

    /// Counts a confirmation.
    pub fn on_confirmation(&mut self) {
        self.is_established = true;
        if let Some(first) = self.unconfirmed.front_mut() {
            first.names -= 1;
            if first.names == 0 {
                self.unconfirmed.pop_front();
            }
        }
    }

    /// Ends the oldest request, because an error replaces all of its confirmations. Returns true if it was a subscription.
    pub fn on_error(&mut self) -> bool {
        self.unconfirmed.pop_front().is_some_and(|request| request.is_subscribe)
    }

    /// Forgets the connection.
    pub fn on_closed(&mut self) {
        self.unconfirmed.clear();
        (self.conn, self.is_established, self.is_replacement) = (None, false, false);
    }

    /// Returns true if no confirmation is outstanding.
    pub fn is_confirmed(&self) -> bool {
        self.unconfirmed.is_empty()
    }

    /// Records that the server lacks the subscriptions, and has `subscriber` retry until it has them.
    pub fn mark_absent(&mut self, subscriber: Weak<Subscriber>) {
        if self.absence.is_some() {
            return;
        }
        let (node, health) = (Rc::clone(&self.node), Arc::clone(&self.node.health));
        health.add_absent_subscriber();
        let retries = tokio::task::spawn_local(async move {
            loop {
                let _elapsed_or_notified = tokio::time::timeout(RETRY_INTERVAL, node.health.reached.notified()).await;
                subscriber.upgrade().inspect(|subscriber| subscriber.retry(&node));
            }
        });
        let retries = retries.abort_handle();
        self.absence = Some(Absence { health, retries });
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.conn.iter().for_each(|conn| conn.abandon());
    }
}
