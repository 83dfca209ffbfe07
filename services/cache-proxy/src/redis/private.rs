//! What leaves state behind at a server gets a connection of the client's own: transactions, blocking commands, subscriptions.
//!
//! A request goes over to such a connection only once all earlier ones are answered, and back the same way, so that order holds.

use std::rc::Rc;

use super::{Flow, Request, Session};
use crate::command::{Command, Handling};
use crate::conn::{Conn, Pending};
use crate::memcached::scan::Form;
use crate::meter::Tally;
use crate::pool::{Node, View};
use crate::resp::write::{self, Version};
use crate::topology::NOBODY;

/// A transaction of a client.
#[derive(Default)]
pub(super) enum Txn {
    #[default]
    None,
    /// Keys are watched, at this server.
    Watching { conn: Rc<Conn> },
    /// `MULTI` was said.
    Open(Open),
}

/// What lies between `MULTI` and `EXEC`.
#[derive(Default)]
pub(super) struct Open {
    /// It comes with the first key, so that the right server gets it.
    conn: Option<Rc<Conn>>,
    /// `PING`, `ECHO` and `TIME` requests that came before the first key, and their number. They are sent once the server is known.
    deferred: (Vec<u8>, usize),
    /// A request was refused: `EXEC` will fail.
    is_spoilt: bool,
    /// The requests so far, if there is a shadow pool to have them too: all of them or, if they are too large, none.
    queued: Option<Vec<u8>>,
}

impl Txn {
    /// Whether requests are queued.
    pub fn is_open(&self) -> bool {
        matches!(self, Txn::Open(_))
    }

    fn conn(&self) -> Option<&Rc<Conn>> {
        match self {
            Txn::None => None,
            Txn::Watching { conn } => Some(conn),
            Txn::Open(open) => open.conn.as_ref(),
        }
    }
}

const EXPIRED: &str = "ERR the connection of the transaction was lost; retry the transaction";

impl Session {
    /// `MULTI`, `EXEC`, `DISCARD`, `WATCH`, `UNWATCH`.
    pub(super) fn txn(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, tally: Tally) -> Flow {
        // What was sent before on other connections must not come after a transaction.
        if self.mailbox.waiting() > 0 && (self.txn.conn().is_none() || command.name == "multi") {
            return Flow::Wait;
        }
        match command.name.as_str() {
            "multi" if self.txn.is_open() => self.error("ERR MULTI calls can not be nested"),
            "multi" => self.multi(tally),
            "exec" => self.exec(view, request, tally),
            "discard" => self.discard(request, tally),
            "watch" => self.watch(view, request, tally),
            _ => self.unwatch(request, tally),
        }
    }

    fn multi(&mut self, tally: Tally) -> Flow {
        let conn = self.txn.conn().cloned();
        if let Some(conn) = &conn {
            conn.send(b"*1\r\n$5\r\nMULTI\r\n", Pending::new(None, 0, 0));
        }
        self.txn = Txn::Open(Open {
            conn,
            queued: self.pool.mirror().map(|_shadow| Vec::new()),
            ..Open::default()
        });
        self.mailbox.say(tally, |out| write::simple(out, "OK"));
        Flow::Done
    }

    fn exec(&mut self, view: &View, request: Request<'_>, tally: Tally) -> Flow {
        // A transaction without keys can run on any server.
        if matches!(&self.txn, Txn::Open(open) if open.deferred.1 > 0 && !open.is_spoilt)
            && let Err(text) = self.txn_conn(view, self.pool.any(view))
        {
            self.txn = Txn::None;
            return self.error(&text);
        }
        let Txn::Open(open) = &mut self.txn else {
            return self.error("ERR EXEC without MULTI");
        };
        let Open {
            conn, is_spoilt, queued, ..
        } = std::mem::take(open);
        self.txn = Txn::None;
        let Some(conn) = conn else {
            if is_spoilt {
                return self.error("EXECABORT Transaction discarded because of previous errors.");
            }
            self.mailbox.say(tally, |out| write::array(out, 0));
            return Flow::Done;
        };
        if conn.is_dead() {
            return self.error(EXPIRED);
        }
        if is_spoilt {
            conn.send(b"*1\r\n$7\r\nDISCARD\r\n", Pending::new(None, 0, 0));
            self.hand_back(conn);
            return self.error("EXECABORT Transaction discarded because of previous errors.");
        }
        self.committing = queued.unwrap_or_default();
        self.finish(conn, request, tally)
    }

    /// Sends what ends a transaction; the connection is clean after it.
    fn finish(&mut self, conn: Rc<Conn>, request: Request<'_>, tally: Tally) -> Flow {
        let mut pending = Pending::new(Some(&self.mailbox), self.mailbox.expect(tally), 0);
        pending.expected.form = Form::Exec;
        conn.send(request.bytes, pending);
        // Later requests wait for the reply, so that none overtakes it on another connection.
        self.blocking = Some(conn);
        Flow::Done
    }

    fn discard(&mut self, request: Request<'_>, tally: Tally) -> Flow {
        let Txn::Open(open) = &mut self.txn else {
            return self.error("ERR DISCARD without MULTI");
        };
        let conn = open.conn.take();
        self.txn = Txn::None;
        match conn {
            Some(conn) if !conn.is_dead() => self.finish(conn, request, tally),
            _ => {
                self.mailbox.say(tally, |out| write::simple(out, "OK"));
                Flow::Done
            }
        }
    }

    fn watch(&mut self, view: &Rc<View>, request: Request<'_>, tally: Tally) -> Flow {
        if self.txn.is_open() {
            self.spoil_txn();
            return self.error("ERR WATCH inside MULTI is not allowed");
        }
        let node = match self.one_node(view, request) {
            Ok(node) => node.unwrap_or(NOBODY),
            Err(text) => return self.error(text),
        };
        let conn = match self.conn_at(view, node) {
            Ok(conn) => conn,
            Err(text) => {
                if self.txn.conn().is_some_and(|conn| conn.is_dead()) {
                    self.txn = Txn::None;
                }
                return self.error(&text);
            }
        };
        self.txn = Txn::Watching { conn: Rc::clone(&conn) };
        let number = self.mailbox.expect(tally);
        conn.send(request.bytes, Pending::new(Some(&self.mailbox), number, 0));
        Flow::Done
    }

    fn unwatch(&mut self, request: Request<'_>, tally: Tally) -> Flow {
        if self.txn.is_open() {
            self.spoil_txn();
            return self.error("ERR UNWATCH inside MULTI is not supported by the proxy");
        }
        match std::mem::take(&mut self.txn) {
            Txn::Watching { conn } if !conn.is_dead() => self.finish(conn, request, tally),
            _ => {
                self.mailbox.say(tally, |out| write::simple(out, "OK"));
                Flow::Done
            }
        }
    }

    /// A request between `MULTI` and `EXEC`.
    pub(super) fn in_txn(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, tally: Tally) -> Flow {
        use Handling::{Any, Block, Key, Publish, SplitList, SplitOk, SplitSum};
        if !matches!(command.handling, Key | Any | Block | Publish | SplitList | SplitOk | SplitSum) {
            self.spoil_txn();
            return self.error(&format!(
                "ERR command '{}' is not allowed in a transaction through the proxy",
                command.name
            ));
        }
        if self.mailbox.waiting() > 0 && self.txn.conn().is_none() {
            return Flow::Wait;
        }
        let node = match self.one_node(view, request) {
            Ok(Some(node)) => node,
            Ok(None) if command.handling == Publish && !view.topology.is_cluster() => self.subscriptions_node(view),
            Ok(None) => match self.txn.conn() {
                Some(conn) => self.index_of(view, conn),
                None => self.pool.any(view),
            },
            Err(text) => {
                self.spoil_txn();
                return self.error(text);
            }
        };
        let conn = match self.txn_conn(view, node) {
            Ok(conn) => conn,
            Err(text) => {
                self.spoil_txn();
                return self.error(&text);
            }
        };
        if let Txn::Open(open) = &mut self.txn
            && let Some(queued) = &mut open.queued
        {
            if queued.len() + request.bytes.len() <= view.config.request_max.as_usize() {
                queued.extend_from_slice(request.bytes);
            } else {
                open.queued = None;
                self.pool.meter.sheet.unmirrored.add(1);
            }
        }
        let number = self.mailbox.expect(tally);
        conn.send(request.bytes, Pending::new(Some(&self.mailbox), number, 0));
        Flow::Done
    }

    /// Queues a command that any server can run, such as `PING`, without tying the transaction to a server.
    pub(super) fn queue_anywhere(&mut self, view: &View, request: Request<'_>, tally: Tally) -> Flow {
        let Txn::Open(open) = &mut self.txn else {
            return self.error("ERR no transaction is open");
        };
        if let Some(conn) = &open.conn {
            conn.send(
                request.bytes,
                Pending::new(Some(&self.mailbox), self.mailbox.expect(tally), 0),
            );
            return Flow::Done;
        }
        let (requests, count) = &mut open.deferred;
        if requests.len() + request.bytes.len() > view.config.request_max.as_usize() {
            open.is_spoilt = true;
            return self.error("ERR the commands before the first key of a transaction exceed request-max");
        }
        requests.extend_from_slice(request.bytes);
        *count += 1;
        self.say(tally, |out| write::simple(out, "QUEUED"))
    }

    /// Returns the connection of the open transaction, which must lead to this server. The first call starts the transaction there.
    fn txn_conn(&mut self, view: &View, node: u16) -> Result<Rc<Conn>, String> {
        let conn = self.conn_at(view, node)?;
        if let Txn::Open(open @ Open { conn: None, .. }) = &mut self.txn {
            conn.send(b"*1\r\n$5\r\nMULTI\r\n", Pending::new(None, 0, 0));
            // The client already has its `QUEUED` for these. Each needs a place for the server's, but the bytes are written once.
            let (mut requests, count) = std::mem::take(&mut open.deferred);
            (0..count).for_each(|_| conn.send(&std::mem::take(&mut requests), Pending::new(None, 0, 0)));
            open.conn = Some(Rc::clone(&conn));
        }
        Ok(conn)
    }

    /// While keys are watched, requests go one after the other, and what concerns the keys' server goes over the same connection: reads are of it
    /// and no replica. `None`: it concerns another.
    pub(super) fn while_watching(&mut self, view: &View, request: Request<'_>, command: &Command, tally: Tally) -> Option<Flow> {
        use Handling::{Block, Key, SplitList, SplitOk, SplitSum};
        let Txn::Watching { conn } = &self.txn else { return None };
        if conn.is_dead() {
            return None;
        }
        if self.mailbox.waiting() > 0 {
            return Some(Flow::Wait);
        }
        let node = self.one_node(view, request).ok().flatten()?;
        let blocks = command.handling == Block && command.blocks(request.bytes, request.args);
        if !matches!(command.handling, Key | Block | SplitList | SplitOk | SplitSum)
            || blocks
            || self.index_of(view, conn) != node
        {
            return None;
        }
        // A cluster's server takes keys of one slot alone.
        let mut groups = self
            .keys
            .iter()
            .map(|at| view.topology.group(request.arg(*at as usize), node));
        let first = groups.next();
        if groups.any(|group| Some(group) != first) {
            return None;
        }
        let mut pending = Pending::new(Some(&self.mailbox), self.mailbox.expect(tally), 0);
        pending.again = view.topology.is_cluster().then(|| request.bytes.into());
        conn.send(request.bytes, pending);
        self.mirror(request, command);
        Some(Flow::Done)
    }

    fn index_of(&self, view: &View, conn: &Conn) -> u16 {
        let found = view.nodes.iter().position(|node| Rc::ptr_eq(node, &conn.node));
        found.map_or(NOBODY, |at| at as u16)
    }

    /// The transaction's connection, which must lead to this server, or a new one.
    fn conn_at(&self, view: &View, node: u16) -> Result<Rc<Conn>, String> {
        let node = view
            .nodes
            .get(usize::from(node))
            .ok_or("ERR no server is available for this key")?;
        match self.txn.conn() {
            Some(conn) if conn.is_dead() => Err(EXPIRED.into()),
            Some(conn) if !Rc::ptr_eq(&conn.node, node) => {
                Err("CROSSSLOT the keys of a transaction don't belong to one server; use a hash tag to keep them together".into())
            }
            Some(conn) => Ok(Rc::clone(conn)),
            None => node.private(&self.pool, self.purpose()),
        }
    }

    /// A request was refused: if a transaction is open it must fail.
    pub(super) fn spoil_txn(&mut self) {
        if let Txn::Open(open) = &mut self.txn {
            open.is_spoilt = true;
        }
    }

    /// A command that waits at its server.
    pub(super) fn block(&mut self, view: &Rc<View>, request: Request<'_>, tally: Tally) -> Flow {
        if self.mailbox.waiting() > 0 {
            return Flow::Wait;
        }
        let node = match self.one_node(view, request) {
            Ok(node) => node.unwrap_or(NOBODY),
            Err(text) => return self.error(text),
        };
        if matches!(self.txn, Txn::Watching { .. }) {
            return self.error("ERR blocking commands are not supported while keys are watched");
        }
        let conn = match self.conn_at(view, node) {
            Ok(conn) => conn,
            Err(text) => return self.error(&text),
        };
        let number = self.mailbox.expect(tally);
        let mut pending = Pending::new(Some(&self.mailbox), number, 0);
        pending.is_patient = true;
        conn.send(request.bytes, pending);
        self.blocking = Some(conn);
        Flow::Done
    }

    /// Whether requests must wait: the last one was on a connection of its own and is not answered.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocking.is_some() && self.mailbox.waiting() > 0
    }

    /// Whether what it waits for may take for ever.
    pub(crate) fn may_wait_for_ever(&self) -> bool {
        self.is_blocked() && self.blocking.as_ref().is_some_and(|conn| conn.is_patient())
    }

    /// The reply came: the connection is clean.
    pub(super) fn end_blocking(&mut self) {
        if let Some(conn) = self.blocking.take() {
            self.hand_back(conn);
        }
        let requests = std::mem::take(&mut self.committing);
        if self.mailbox.has_committed.take() {
            self.mirror_all(&requests);
        }
    }

    fn hand_back(&self, conn: Rc<Conn>) {
        let node = Rc::clone(&conn.node);
        node.give_back(conn);
    }

    /// The server that all subscriptions of a pool are at, and all messages go to: the same for all threads.
    pub(super) fn subscriptions_node(&self, view: &View) -> u16 {
        view.topology.subscriptions_node(&view.config)
    }

    /// `SUBSCRIBE` and its like.
    pub(super) fn subscribe(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command) -> Flow {
        if self.mailbox.waiting() > 0 {
            return Flow::Wait;
        }
        let node = if self.keys.is_empty() {
            Ok(None)
        } else {
            // Sharded channels are at the server of their slot.
            self.one_node(view, request)
        };
        let node = match node {
            Ok(node) => node.unwrap_or_else(|| self.subscriptions_node(view)),
            Err(text) => return self.error(text),
        };
        let Some(node) = view.nodes.get(usize::from(node)) else {
            return self.error("ERR no server is available for subscriptions");
        };
        if self.listening.as_ref().is_some_and(|conn| !Rc::ptr_eq(&conn.node, node)) {
            self.end_listening();
        }
        // In a cluster every server has all messages but those of sharded channels. Who leaves without naming a sharded one does so where it is.
        let is_anywhere = self.keys.is_empty() && (view.topology.is_cluster() || command.name.ends_with("unsubscribe"));
        let is_elsewhere = |conn: &Rc<Conn>| !conn.is_dead() && !Rc::ptr_eq(&conn.node, node);
        if !is_anywhere && self.listening.as_ref().is_some_and(is_elsewhere) {
            return self.error(
                "CROSSSLOT the channels of a client don't belong to one server; use a hash tag to keep sharded channels together",
            );
        }
        self.listen_to(node, request, command)
    }

    /// Gives up the connection for subscriptions if there are none: others want one.
    pub(super) fn end_listening(&mut self) {
        if let Some(conn) = self.listening.take_if(|conn| !conn.has_subscriptions()) {
            conn.ignore();
            conn.kill();
        }
    }

    /// Sends this request on the connection on which the server speaks unasked; if there is none, on a new one.
    fn listen_to(&mut self, node: &Rc<Node>, request: Request<'_>, command: &Command) -> Flow {
        let conn = match self.listening.take_if(|conn| !conn.is_dead()) {
            Some(conn) => conn,
            None => match node.private(&self.pool, self.purpose()) {
                Ok(conn) => conn,
                Err(text) => return self.error(&text),
            },
        };
        conn.listen(&self.mailbox);
        conn.tell(request.bytes, &command.name, request.args.len() - 1);
        self.listening = Some(conn);
        Flow::Done
    }

    /// `MONITOR`: all requests of the one server.
    pub(super) fn monitor(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command) -> Flow {
        if !view.config.admin {
            return self.error("ERR MONITOR shows the requests of all clients: set admin = true in the pool's configuration");
        }
        if self.mailbox.waiting() > 0 {
            return Flow::Wait;
        }
        let [node] = view.nodes.as_slice() else {
            return self.error("ERR MONITOR works with pools of one server; send it to a server");
        };
        self.listen_to(node, request, command)
    }

    /// Whether this command cannot be served since the client, which speaks version 2, is subscribed.
    pub(super) fn is_deaf(&self, command: &Command) -> bool {
        let is_allowed =
            || matches!(command.handling, Handling::PubSub) || matches!(command.name.as_str(), "ping" | "quit" | "reset");
        self.version == Version::Resp2 && self.is_subscribed() && !is_allowed()
    }

    /// Whether it has, or had lately, a connection of its own.
    pub(super) fn has_private_state(&self) -> bool {
        self.blocking.is_some() || self.listening.is_some() || !matches!(self.txn, Txn::None)
    }

    /// Whether confirmations of subscriptions are on their way, which come before replies to what was asked later.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.listening.as_ref().is_some_and(|conn| conn.owes_confirmations())
    }

    /// Whether it is subscribed to something, or follows `MONITOR`.
    pub(crate) fn is_subscribed(&self) -> bool {
        self.listening.as_ref().is_some_and(|conn| conn.has_subscriptions())
    }

    /// Gives up every connection of its own; what state they have goes with them.
    pub(super) fn leave_private(&mut self) {
        let txn = std::mem::take(&mut self.txn);
        let conns = [txn.conn().cloned(), self.blocking.take(), self.listening.take()];
        for conn in conns.into_iter().flatten() {
            conn.ignore();
            conn.kill();
        }
    }
}
