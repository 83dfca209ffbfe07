//! The subscriptions of one client, on all servers that can have messages for it.
//!
//! A script publishes on the server of its keys, and every server sends the notifications for its own keys. A subscriber
//! therefore has a connection (a *feed*) to every shard. `PUBLISH` goes to only one shard, so each message arrives once. The
//! nodes of a Redis Cluster forward messages to each other, so there one node delivers them, and the others deliver only their
//! keyspace notifications. A sharded channel is on the server of its name.
//!
//! The proxy confirms a request itself, once all reachable servers have confirmed it. One request is in flight at a time.
//!
//! A client that may have missed a message is disconnected, as it would be by a single server. A shard that is down has no
//! messages, so the client stays connected while another one is up. When the shard returns, new connections to it wait for the
//! subscribers ([`crate::health::Health::wait_for_subscribers`]).

mod feed;
mod names;

pub use names::Kind;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};

use crate::conn::{Conn, ConnError, ConnSettings};
use crate::mailbox::{MESSAGES_MAX, Mailbox};
use crate::pool::{Node, Pool, View};
use crate::resp::write;
use feed::Feed;
use names::{Frame, KEYSPACE_PREFIX, Names};

/// The most memory for the channel names and patterns of one client.
const NAMES_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The subscriptions of a client, or its `MONITOR`. Dropping it closes the server connections.
pub struct Subscriber {
    this: Weak<Subscriber>,
    pool: Rc<Pool>,
    client: Rc<Mailbox>,
    settings: ConnSettings,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// Includes the effect of the request in flight.
    names: Names,
    is_monitor: bool,
    feeds: Vec<Feed>,
    in_flight: Option<InFlight>,
}

/// A request that waits for the servers.
struct InFlight {
    change: Change,
    /// The confirmations, followed by the messages for new names that must not overtake them.
    reply: Vec<u8>,
    /// The error reply that replaces them.
    error: Option<Vec<u8>>,
}

enum Change {
    Subscribe { kind: Kind, added: BTreeSet<Vec<u8>> },
    Unsubscribe,
    Monitor,
}

impl InFlight {
    fn new(change: Change, reply: Vec<u8>) -> InFlight {
        InFlight {
            change,
            reply,
            error: None,
        }
    }

    fn fail(&mut self, text: &str) {
        if self.error.is_none() {
            write::error(self.error.insert(Vec::new()), text);
        }
    }
}

impl State {
    fn position(&self, node: &Rc<Node>) -> Option<usize> {
        self.feeds.iter().position(|feed| Rc::ptr_eq(&feed.node, node))
    }

    /// Returns the index of the feed from `node`, and adds one if there is none.
    fn feed_of(&mut self, view: &View, node: &Rc<Node>) -> usize {
        self.position(node).unwrap_or_else(|| {
            self.feeds.push(Feed::new(node, view.topology.is_cluster()));
            self.feeds.len() - 1
        })
    }

    fn is_needed(&self, feed: &Feed) -> bool {
        self.is_monitor || feed.carries_any(&self.names)
    }

    /// Returns true if the client misses messages without `feed`, even while its server is down.
    fn is_essential(&self, feed: &Feed) -> bool {
        let is_substitute = |other: &Feed| !std::ptr::eq(other, feed) && !other.is_keyspace_only && other.conn.is_some();
        self.is_monitor || !feed.sharded.is_empty() || !(feed.is_keyspace_only || self.feeds.iter().any(is_substitute))
    }

    /// Sends an unsubscription to the servers that carry the names.
    fn send_unsubscribe(&mut self, kind: Kind, names: &[&[u8]]) {
        for feed in &mut self.feeds {
            feed.is_awaited = feed.send(kind, false, names.iter().copied()) && feed.absence.is_none();
            if kind == Kind::Sharded {
                names.iter().for_each(|name| _ = feed.sharded.remove(*name));
            }
        }
    }
}

impl Subscriber {
    /// Creates a subscriber without subscriptions.
    pub fn new(pool: &Rc<Pool>, client: &Rc<Mailbox>, settings: ConnSettings) -> Rc<Subscriber> {
        Rc::new_cyclic(|this| Subscriber {
            this: this.clone(),
            pool: Rc::clone(pool),
            client: Rc::clone(client),
            settings,
            state: RefCell::default(),
        })
    }

    /// Returns true if the client has a subscription or monitors, or a request is in flight.
    pub fn is_active(&self) -> bool {
        let state = self.state.borrow();
        state.is_monitor || !state.names.is_empty() || state.in_flight.is_some()
    }

    /// Returns true while a request is in flight. No other may start until then.
    pub fn is_busy(&self) -> bool {
        self.state.borrow().in_flight.is_some()
    }

    /// Subscribes to channels or patterns, or to sharded channels of the server `shard`.
    pub fn subscribe(&self, view: &View, kind: Kind, names: &[&[u8]], shard: Option<&Rc<Node>>) -> Result<(), String> {
        let state = &mut *self.state.borrow_mut();
        if state.names.bytes_with(names) > NAMES_BYTES_MAX {
            return Err(format!("ERR the subscriptions of a client exceed {NAMES_BYTES_MAX} bytes"));
        }
        let targets = match shard {
            Some(node) => vec![state.feed_of(view, node)],
            None => {
                add_feeds(state, view);
                (0..state.feeds.len()).collect()
            }
        };
        let (mut error, mut unreachable) = (None, None);
        for at in targets {
            let feed = &mut state.feeds[at];
            if shard.is_some() {
                feed.sharded.extend(names.iter().map(|name| name.to_vec()));
            }
            if !names.iter().any(|name| feed.carries(kind, name)) {
                continue;
            }
            if feed.conn.is_none() && feed.node.health.is_down() {
                feed.mark_absent(self.this.clone());
                unreachable = Some(feed.node.unreachable_error());
            } else if let Err(text) = self.connect(feed, &state.names) {
                error = Some(text);
            } else {
                feed.send(kind, true, names.iter().copied());
                // A server that was unreachable may still hang, so only a sharded channel waits for it.
                feed.is_awaited = feed.absence.is_none() || shard.is_some();
            }
        }
        let (mut reply, mut added) = (Vec::new(), BTreeSet::new());
        for name in names {
            if state.names.insert(kind, name) {
                added.insert(name.to_vec());
            }
            state.names.confirm(&mut reply, self.settings.version, kind, true, Some(name));
        }
        let is_served = |feed: &Feed| feed.is_awaited && (shard.is_some() || !feed.is_keyspace_only);
        if error.is_none() && !state.feeds.iter().any(is_served) {
            error = unreachable.or_else(|| Some("ERR no server is available for subscriptions".into()));
        }
        let in_flight = state
            .in_flight
            .insert(InFlight::new(Change::Subscribe { kind, added }, reply));
        error.inspect(|text| in_flight.fail(text));
        self.maybe_finish(state);
        Ok(())
    }

    /// Unsubscribes from `names`, or from everything of this kind if there are none.
    pub fn unsubscribe(&self, kind: Kind, names: &[&[u8]]) {
        let state = &mut *self.state.borrow_mut();
        let all: Vec<_> = state
            .names
            .of(kind)
            .iter()
            .take_while(|_| names.is_empty())
            .cloned()
            .collect();
        let names: Vec<_> = all.iter().map(Vec::as_slice).chain(names.iter().copied()).collect();
        let mut reply = Vec::new();
        for name in &names {
            state.names.remove(kind, name);
            state
                .names
                .confirm(&mut reply, self.settings.version, kind, false, Some(name));
        }
        if names.is_empty() {
            state.names.confirm(&mut reply, self.settings.version, kind, false, None);
        }
        state.send_unsubscribe(kind, &names);
        state.in_flight = Some(InFlight::new(Change::Unsubscribe, reply));
        self.maybe_finish(state);
    }

    /// Starts `MONITOR` on the only server of the pool. As in Redis, a second one gets no reply.
    pub fn monitor(&self, view: &View, node: &Rc<Node>) -> Result<(), String> {
        let state = &mut *self.state.borrow_mut();
        if state.is_monitor {
            return Ok(());
        }
        if node.health.is_down() {
            return Err(node.unreachable_error());
        }
        let at = state.feed_of(view, node);
        let feed = &mut state.feeds[at];
        self.connect(feed, &state.names)?;
        feed.send_request(&[b"MONITOR"], true);
        (feed.is_awaited, state.is_monitor) = (true, true);
        state.in_flight = Some(InFlight::new(Change::Monitor, b"+OK\r\n".to_vec()));
        Ok(())
    }

    /// Follows a change of the pool: subscribes on new servers, and disconnects the client if its messages moved away.
    pub fn on_new_view(&self, old: &View, view: &View) {
        let state = &mut *self.state.borrow_mut();
        let is_cluster = view.topology.is_cluster();
        if !is_cluster && !state.names.of(Kind::Sharded).is_empty() && !view.has_same_routes(old) {
            return self.client.abort();
        }
        for at in (0..state.feeds.len()).rev() {
            let feed = &state.feeds[at];
            if !feed.node.is_retired() {
                continue;
            }
            // A cluster node that became a replica still forwards messages. Its successor sends the keyspace notifications.
            let is_unused = feed.absence.is_some() || !state.is_needed(feed) || (is_cluster && !state.is_essential(feed));
            if is_unused {
                state.feeds.remove(at);
            } else if !is_cluster {
                return self.client.abort();
            }
        }
        let known = state.feeds.len();
        add_feeds(state, view);
        for at in (known..state.feeds.len()).rev() {
            self.resubscribe(state, at);
        }
        self.maybe_finish(state);
    }

    /// Handles a frame from a server.
    pub fn on_frame(&self, conn: &Conn, bytes: &[u8]) {
        let state = &mut *self.state.borrow_mut();
        let Some(at) = state.position(&conn.node) else { return };
        let feed = &mut state.feeds[at];
        match Frame::read(bytes) {
            Frame::Message { kind, name, channel } => {
                // In a cluster, every message but a keyspace notification reaches all nodes.
                let is_own = if channel.starts_with(KEYSPACE_PREFIX) {
                    !feed.node.is_retired()
                } else {
                    !feed.is_keyspace_only
                };
                if is_own || kind == Kind::Sharded {
                    self.forward(state, kind, name, bytes);
                }
                return;
            }
            Frame::Other => return self.client.push_message(bytes),
            Frame::ShardedEnd(name) if feed.sharded.contains(name) => {
                feed.sharded.remove(name);
                state.names.remove(Kind::Sharded, name);
                let mut notice = Vec::new();
                state
                    .names
                    .confirm(&mut notice, self.settings.version, Kind::Sharded, false, Some(name));
                self.client.push_message(&notice);
            }
            Frame::Confirmation | Frame::ShardedEnd(_) if feed.is_replacement => return self.client.abort(),
            Frame::Confirmation | Frame::ShardedEnd(_) => feed.on_confirmation(),
            Frame::Error => match (feed.on_error(), &mut state.in_flight) {
                (false, _) => {}
                (true, Some(in_flight)) if feed.absence.is_none() => {
                    in_flight.error = Some(self.pool.error_for_client(bytes).into())
                }
                (true, _) => return self.client.abort(),
            },
        }
        if feed.is_confirmed() {
            conn.on_confirmed();
            feed.absence = None;
            self.maybe_finish(state);
        }
    }

    /// Handles the end of a server connection.
    pub fn on_closed(&self, conn: &Conn, error: &ConnError) {
        let state = &mut *self.state.borrow_mut();
        let Some(at) = state.position(&conn.node) else { return };
        let feed = &state.feeds[at];
        let (was_established, is_awaited) = (feed.is_established, feed.is_awaited);
        let is_removed = matches!(error, ConnError::Dropped) && feed.absence.is_none();
        let (is_needed, is_essential) = (state.is_needed(feed), state.is_essential(feed) || is_removed);
        // Only a request that opened the connection can fail without the loss of earlier subscriptions.
        let is_first_request = is_awaited && !was_established && (feed.absence.is_none() || !feed.sharded.is_empty());
        state.feeds[at].on_closed();
        match &mut state.in_flight {
            _ if !is_needed => drop(state.feeds.remove(at)),
            Some(in_flight) if is_essential && is_first_request => {
                in_flight.fail(&format!("ERR server {} failed: {error}", conn.node.addr));
            }
            _ if is_essential => return self.client.abort(),
            _ if was_established => {
                state.feeds[at].is_replacement = true;
                self.resubscribe(state, at);
            }
            _ => state.feeds[at].mark_absent(self.this.clone()),
        }
        if let Some(at) = state.position(&conn.node) {
            state.feeds[at].is_awaited = false;
        }
        self.maybe_finish(state);
    }

    /// Tries again to subscribe on a server that was unreachable.
    fn retry(&self, node: &Rc<Node>) {
        let state = &mut *self.state.borrow_mut();
        if let Some(at) = state.position(node) {
            self.resubscribe(state, at);
        }
    }

    /// Sends the existing subscriptions to a server in the background, or removes its feed if it needs none.
    fn resubscribe(&self, state: &mut State, at: usize) {
        let feed = &mut state.feeds[at];
        if !feed.carries_any(&state.names) {
            return drop(state.feeds.remove(at));
        }
        feed.mark_absent(self.this.clone());
        if self.connect(feed, &state.names).is_err() {
            self.client.abort();
        }
    }

    /// Opens the connection of a feed unless it has one, and sends its channels and patterns. Fails only at `private-max`.
    fn connect(&self, feed: &mut Feed, names: &Names) -> Result<(), String> {
        if feed.conn.is_none() {
            let conn = feed.node.open_dedicated(&self.pool, self.settings, None)?;
            conn.set_subscriber(self.this.clone());
            feed.conn = Some(conn);
            for kind in [Kind::Channel, Kind::Pattern] {
                feed.send(kind, true, names.of(kind).iter().map(Vec::as_slice));
            }
        }
        Ok(())
    }

    fn forward(&self, state: &mut State, kind: Kind, name: &[u8], message: &[u8]) {
        match state.in_flight.as_mut().map(|request| (&request.change, &mut request.reply)) {
            Some((Change::Subscribe { kind: of, added }, reply)) if *of == kind && added.contains(name) => {
                reply.extend_from_slice(message);
                if reply.len() > NAMES_BYTES_MAX + MESSAGES_MAX {
                    self.client.abort();
                }
            }
            // The message was published before the server got the request.
            Some((Change::Unsubscribe, _)) => self.client.push_message(message),
            _ if state.names.of(kind).contains(name) => self.client.push_message(message),
            _ => {}
        }
    }

    /// Answers the request in flight if no server is awaited any more. A request that failed anywhere is undone everywhere.
    fn maybe_finish(&self, state: &mut State) {
        if state.feeds.iter().any(|feed| feed.is_awaited && !feed.is_confirmed()) {
            return;
        }
        let Some(InFlight { change, reply, error }) = state.in_flight.take() else {
            return;
        };
        match change {
            Change::Subscribe { kind, added } if error.is_some() => {
                added.iter().for_each(|name| state.names.remove(kind, name));
                state.send_unsubscribe(kind, &added.iter().map(Vec::as_slice).collect::<Vec<_>>());
            }
            Change::Monitor => state.is_monitor = error.is_none(),
            Change::Subscribe { .. } | Change::Unsubscribe => {}
        }
        state.feeds.iter_mut().for_each(|feed| feed.is_awaited = false);
        // A feed that never connected stays only if it is being retried.
        let names = &state.names;
        state
            .feeds
            .retain(|feed| feed.conn.is_some() || (feed.absence.is_some() && feed.carries_any(names)));
        self.client.push_message(&error.unwrap_or(reply));
    }
}

/// Adds a feed for each primary that has none. In a cluster, it also chooses the node that delivers the messages.
fn add_feeds(state: &mut State, view: &View) {
    for node in view.primaries() {
        state.feed_of(view, node);
    }
    if state.feeds.iter().all(|feed| feed.is_keyspace_only)
        && let Some(node) = view.nodes.get(usize::from(view.publish_node()))
    {
        let at = state.feed_of(view, node);
        state.feeds[at].is_keyspace_only = false;
    }
}
