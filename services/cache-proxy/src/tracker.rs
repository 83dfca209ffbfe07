//! Client-side caching: the server connections of a client that has sent `CLIENT TRACKING ON`.
//!
//! A server tracks the keys that a connection has read, and sends the invalidations on that connection. A tracking client
//! therefore gets its own connection to each primary that it uses, with its own options, and all of its requests go there. The
//! servers do the bookkeeping, and the proxy stores no keys. Two rules keep the client's cache correct:
//!
//! - An invalidation does not overtake an earlier reply that waits in the mailbox ([`Mailbox::invalidate`]). Otherwise the client
//!   would cache that stale reply, and no further invalidation would come.
//! - The client's cache is flushed whenever invalidations may be missing: when one of its connections ends, a server becomes
//!   unhealthy, or keys move.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use crate::conn::{Conn, ConnError, ConnSettings, Pending};
use crate::mailbox::Mailbox;
use crate::pool::{Node, Pool, View};
use crate::resp::write;

/// The invalidation of all keys.
const FLUSH: &[u8] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";
/// The pause before a lost connection is opened again in broadcast mode, where no request has to come and do so.
const RECONNECT_PAUSE: Duration = Duration::from_millis(250);

/// Which keys a client gets invalidations for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// All that it reads.
    #[default]
    Reads,
    /// Those that it reads after `CLIENT CACHING YES`.
    OptIn,
    /// Those that it reads, except after `CLIENT CACHING NO`.
    OptOut,
    /// All with one of its prefixes.
    Broadcast,
}

/// The options of `CLIENT TRACKING ON`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    pub mode: Mode,
    /// Sorted, and never empty in broadcast mode. The empty prefix matches all keys.
    pub prefixes: Vec<Vec<u8>>,
    /// The client's own writes send it no invalidation.
    pub is_noloop: bool,
    /// The id of the client that gets the invalidations instead. Only a Ferrite pool supports it.
    pub redirect: Option<u64>,
}

impl Options {
    /// Returns the request that applies the options to a server connection.
    pub fn request(&self) -> Vec<u8> {
        let mut args: Vec<&[u8]> = vec![b"CLIENT", b"TRACKING", b"ON"];
        match self.mode {
            Mode::Reads => {}
            Mode::OptIn => args.push(b"OPTIN"),
            Mode::OptOut => args.push(b"OPTOUT"),
            Mode::Broadcast => args.push(b"BCAST"),
        }
        args.extend(self.prefixes.iter().flat_map(|prefix| [&b"PREFIX"[..], prefix]));
        args.extend(self.is_noloop.then_some(&b"NOLOOP"[..]));
        let mut request = Vec::new();
        write::request(&mut request, &args);
        request
    }
}

/// The tracking state of a client. Dropping it closes the server connections.
pub struct Tracker {
    pub options: Options,
    this: Weak<Tracker>,
    pool: Rc<Pool>,
    client: Rc<Mailbox>,
    settings: ConnSettings,
    /// The connections that have not ended, oldest first. Only the last one to each server can be in use.
    conns: RefCell<Vec<Rc<Conn>>>,
    /// The client's requests use these connections. In opt-in mode that starts only when it first asks to cache, because some
    /// libraries turn on that mode for every connection.
    is_active: Cell<bool>,
    /// `CLIENT CACHING` applies to the next command or transaction.
    is_caching_set: Cell<bool>,
    is_reconnect_scheduled: Cell<bool>,
}

impl Tracker {
    /// Starts tracking. The client must have no request in flight, and no other tracker.
    pub fn new(pool: &Rc<Pool>, client: &Rc<Mailbox>, settings: ConnSettings, options: Options) -> Rc<Tracker> {
        let tracker = Rc::new_cyclic(|this| Tracker {
            is_active: Cell::new(options.mode != Mode::OptIn),
            options,
            this: this.clone(),
            pool: Rc::clone(pool),
            client: Rc::clone(client),
            settings: ConnSettings {
                is_tracked: true,
                ..settings
            },
            conns: RefCell::default(),
            is_caching_set: Cell::new(false),
            is_reconnect_scheduled: Cell::new(false),
        });
        pool.set_tracker(client.id, Some(&tracker));
        tracker
    }

    /// Returns true if the client's requests must use its own connections.
    pub fn is_active(&self) -> bool {
        self.is_active.get()
    }

    /// Moves the client to its own connections. It must have no request in flight on others.
    pub fn activate(&self) {
        self.is_active.set(true);
    }

    /// Returns true if `CLIENT CACHING` applies to the current command.
    pub fn is_caching_set(&self) -> bool {
        self.is_caching_set.get()
    }

    /// Sets whether `CLIENT CACHING` applies to the following commands.
    pub fn set_caching(&self, is_set: bool) {
        self.is_caching_set.set(is_set);
    }

    /// Returns true if the client may cache the reply to the current command.
    pub fn is_read_cached(&self) -> bool {
        (self.options.mode == Mode::OptIn) == self.is_caching_set()
    }

    /// Returns true if a server may be tracking keys for the client.
    pub fn has_connections(&self) -> bool {
        !self.conns.borrow().is_empty()
    }

    /// Returns the client's connection to a server, ready for the current command, or the error reply.
    pub fn conn(&self, node: &Rc<Node>) -> Result<Rc<Conn>, String> {
        if node.health.is_down() {
            return Err(node.unreachable_error());
        }
        let last = self.conns.borrow().iter().rfind(|conn| Rc::ptr_eq(&conn.node, node)).cloned();
        let conn = match last {
            Some(conn) if conn.is_current() => conn,
            _ if node.is_backing_off() => return Err(node.unreachable_error()),
            stale => {
                stale.iter().for_each(|conn| conn.retire());
                let conn = node.open_dedicated(&self.pool, self.settings, stale)?;
                conn.set_tracker(self.this.clone());
                self.conns.borrow_mut().push(Rc::clone(&conn));
                conn
            }
        };
        self.send_caching(&conn);
        Ok(conn)
    }

    /// Sends the client's `CLIENT CACHING` if it applies to the current command, which must follow on `conn`.
    pub fn send_caching(&self, conn: &Conn) {
        if self.is_caching_set() {
            let request: &[u8] = match self.options.mode {
                Mode::OptIn => b"*3\r\n$6\r\nCLIENT\r\n$7\r\nCACHING\r\n$3\r\nYES\r\n",
                _ => b"*3\r\n$6\r\nCLIENT\r\n$7\r\nCACHING\r\n$2\r\nNO\r\n",
            };
            conn.send(request, Pending::new(None, 0, 0));
        }
    }

    /// In broadcast mode, connects to all primaries, and keeps trying those that fail. Returns the connections.
    pub fn connect_all(&self) -> Vec<Rc<Conn>> {
        if self.options.mode != Mode::Broadcast {
            return Vec::new();
        }
        let view = self.pool.view();
        let conns = view.primaries().map(|node| self.conn(node));
        let conns: Vec<_> = conns.filter_map(Result::ok).collect();
        if conns.len() < view.primaries().count() {
            self.schedule_reconnect();
        }
        conns
    }

    fn schedule_reconnect(&self) {
        if self.is_reconnect_scheduled.replace(true) {
            return;
        }
        let this = self.this.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(RECONNECT_PAUSE).await;
            if let Some(tracker) = this.upgrade() {
                tracker.is_reconnect_scheduled.set(false);
                tracker.connect_all();
            }
        });
    }

    /// Forwards a push from a server.
    pub fn on_push(&self, frame: &[u8]) {
        self.client.invalidate(frame);
    }

    /// Handles the end of a connection. If it was established, the server has forgotten what the client read.
    pub fn on_closed(&self, conn: &Conn, was_established: bool, error: &ConnError) {
        self.conns.borrow_mut().retain(|known| !std::ptr::eq(&**known, conn));
        if was_established {
            self.client.invalidate(FLUSH);
        }
        match (self.options.mode, error) {
            // In the other modes, the error is the reply to a request.
            (Mode::Broadcast, ConnError::TrackingRejected(_)) => {
                let (client, server) = (self.client.id, &conn.node.addr);
                tracing::warn!(client, server, %error, "disconnecting a client that would get no invalidations");
                self.client.abort();
            }
            (Mode::Broadcast, _) => self.schedule_reconnect(),
            _ => {}
        }
    }

    /// Follows a change of the pool.
    pub fn on_new_view(&self, old: &View, view: &View) {
        let is_unsupported = match view.store {
            Some(_) => self.options.mode == Mode::Broadcast,
            None => self.options.redirect.is_some(),
        };
        if is_unsupported {
            return self.client.abort();
        }
        // A server that hangs or is cut off closes no connection, but other clients may still write to it.
        let has_failed = |node: &Node| view.topology.is_unhealthy(&node.addr) && !old.topology.is_unhealthy(&node.addr);
        let conns = self.conns.borrow();
        conns
            .iter()
            .filter(|conn| has_failed(&conn.node))
            .for_each(|conn| conn.retire());
        // An idle connection that was retired flushes as it closes. A busy one can take until a timeout.
        let is_closing_late = conns.iter().any(|conn| conn.is_dead() && !conn.is_idle());
        // The old owner of a slot does not invalidate a key that did not exist when the slot moved.
        if is_closing_late || (!conns.is_empty() && !view.topology.has_same_slot_owners(&old.topology)) {
            self.flush();
        }
        drop(conns);
        self.connect_all();
    }

    /// Flushes the client's cache now, and again after the replies that are in flight.
    pub fn flush(&self) {
        self.client.invalidate(FLUSH);
        if self.client.waiting() > 0 {
            self.client.invalidate_after_replies(FLUSH);
        }
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        self.pool.set_tracker(self.client.id, None);
        self.conns.take().iter().for_each(|conn| conn.abandon());
    }
}
