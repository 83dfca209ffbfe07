//! Commands that leave state on a server: transactions and blocking commands. They use a dedicated connection.
//!
//! Requests on different connections can overtake each other. A client therefore switches to a dedicated connection, and back,
//! only once all of its earlier requests are answered. In the pipeline `SET a 1; MULTI; GET a; EXEC`, `MULTI` waits for the reply
//! to `SET`, so `GET` sees the write.

use std::rc::Rc;

use super::{Flow, Request, Session, cross_server_error};
use crate::command::{Command, Handling};
use crate::conn::{Conn, Pending};
use crate::memcached::scan::Form;
use crate::meter::RequestRecord;
use crate::pool::View;
use crate::resp::write;
use crate::topology::NO_NODE;

/// The transaction state of a client.
#[derive(Default)]
pub(super) enum Txn {
    #[default]
    None,
    /// Keys are watched on this connection.
    Watching { conn: Rc<Conn> },
    /// The client has sent `MULTI`.
    Open(Open),
}

/// The state between `MULTI` and `EXEC`.
#[derive(Default)]
pub(super) struct Open {
    /// Set by the first key, which determines the server.
    conn: Option<Rc<Conn>>,
    /// The requests without keys that came before the first key, and their number. They are sent once the server is known.
    deferred: (Vec<u8>, usize),
    /// A request was rejected, so `EXEC` will fail.
    has_failed: bool,
    /// The requests so far, for the mirror pool. `None` if there is no mirror or they are too large.
    queued: Option<Vec<u8>>,
}

impl Txn {
    /// Returns true between `MULTI` and `EXEC`.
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
    pub(super) fn txn(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, record: RequestRecord) -> Flow {
        if self.must_wait_for_txn(view) && (self.txn.conn().is_none() || command.name == "multi") {
            return Flow::Wait;
        }
        match command.name.as_str() {
            "multi" if self.txn.is_open() => self.error("ERR MULTI calls can not be nested"),
            "multi" => self.multi(record),
            "exec" => self.exec(view, request, record),
            "discard" => self.discard(request, record),
            "watch" => self.watch(view, request, record),
            _ => self.unwatch(view, request, record),
        }
    }

    /// Returns true if a transaction could overtake earlier requests on other connections.
    fn must_wait_for_txn(&self, view: &View) -> bool {
        self.mailbox.waiting() > 0 && !self.can_pipeline_txns(view)
    }

    /// Returns true if transactions need not wait for other requests, because the client has one connection to each server. In a
    /// cluster a redirected request could land inside a transaction, and a mirror needs the outcome of each.
    fn can_pipeline_txns(&self, view: &View) -> bool {
        self.active_tracker().is_some() && !view.topology.is_cluster() && self.pool.mirror().is_none()
    }

    fn multi(&mut self, record: RequestRecord) -> Flow {
        let conn = self.txn.conn().cloned();
        if let Some(conn) = &conn {
            self.send_caching(conn);
            conn.send(b"*1\r\n$5\r\nMULTI\r\n", Pending::new(None, 0, 0));
        }
        self.txn = Txn::Open(Open {
            conn,
            queued: self.pool.mirror().map(|_mirror| Vec::new()),
            ..Open::default()
        });
        self.mailbox.reply_now(record, |out| write::simple(out, "OK"));
        Flow::Done
    }

    fn exec(&mut self, view: &View, request: Request<'_>, record: RequestRecord) -> Flow {
        // A transaction without keys can run on any server, but its messages must stay in order with others.
        if matches!(&self.txn, Txn::Open(open) if open.deferred.1 > 0 && !open.has_failed)
            && let Err(text) = self.txn_conn(view, view.publish_node())
        {
            self.txn = Txn::None;
            return self.error(&text);
        }
        let Txn::Open(open) = &mut self.txn else {
            return self.error("ERR EXEC without MULTI");
        };
        let Open {
            conn,
            has_failed,
            queued,
            ..
        } = std::mem::take(open);
        self.txn = Txn::None;
        let Some(conn) = conn else {
            if has_failed {
                return self.error("EXECABORT Transaction discarded because of previous errors.");
            }
            self.mailbox.reply_now(record, |out| write::array(out, 0));
            return Flow::Done;
        };
        if conn.is_dead() {
            return self.error(EXPIRED);
        }
        if has_failed {
            conn.send(b"*1\r\n$7\r\nDISCARD\r\n", Pending::new(None, 0, 0));
            self.release_dedicated(conn);
            return self.error("EXECABORT Transaction discarded because of previous errors.");
        }
        self.committing = queued.unwrap_or_default();
        self.finish(conn, request, record)
    }

    /// Sends the command that ends a transaction. The connection has no state afterwards.
    fn finish(&mut self, conn: Rc<Conn>, request: Request<'_>, record: RequestRecord) -> Flow {
        let mut pending = Pending::new(Some(&self.mailbox), self.mailbox.expect(record), 0);
        if self.committing.is_empty() && self.can_pipeline_txns(&self.view) {
            conn.send(request.bytes, pending);
            return Flow::Done;
        }
        pending.expected.form = Form::Exec;
        conn.send(request.bytes, pending);
        // Later requests wait for the reply, so that none overtakes it on another connection.
        self.blocking = Some(conn);
        Flow::Done
    }

    fn discard(&mut self, request: Request<'_>, record: RequestRecord) -> Flow {
        let Txn::Open(open) = &mut self.txn else {
            return self.error("ERR DISCARD without MULTI");
        };
        let conn = open.conn.take();
        self.txn = Txn::None;
        match conn {
            Some(conn) if !conn.is_dead() => self.finish(conn, request, record),
            _ => {
                self.mailbox.reply_now(record, |out| write::simple(out, "OK"));
                Flow::Done
            }
        }
    }

    fn watch(&mut self, view: &Rc<View>, request: Request<'_>, record: RequestRecord) -> Flow {
        if self.txn.is_open() {
            // As in Redis, this error does not abort the transaction.
            return self.error("ERR WATCH inside MULTI is not allowed");
        }
        let node = match self.one_node(view, request) {
            Ok(node) => node.unwrap_or(NO_NODE),
            Err(text) => return self.error(&text),
        };
        // Reads that the client caches later will use the connection that watches.
        self.tracker.iter().for_each(|tracker| tracker.activate());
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
        let number = self.mailbox.expect(record);
        conn.send(request.bytes, Pending::new(Some(&self.mailbox), number, 0));
        Flow::Done
    }

    fn unwatch(&mut self, view: &View, request: Request<'_>, record: RequestRecord) -> Flow {
        if self.txn.is_open() {
            return self.queue_anywhere(view, request, record);
        }
        match std::mem::take(&mut self.txn) {
            Txn::Watching { conn } if !conn.is_dead() => self.finish(conn, request, record),
            _ => {
                self.mailbox.reply_now(record, |out| write::simple(out, "OK"));
                Flow::Done
            }
        }
    }

    /// Handles a request between `MULTI` and `EXEC`.
    pub(super) fn in_txn(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, record: RequestRecord) -> Flow {
        use Handling::{Any, Block, Key, Publish, SplitList, SplitOk, SplitSum};
        if !matches!(command.handling, Key | Any | Block | Publish | SplitList | SplitOk | SplitSum) {
            self.fail_txn();
            return self.error(&format!(
                "ERR command '{}' is not allowed in a transaction through the proxy",
                command.name
            ));
        }
        if self.must_wait_for_txn(view) && self.txn.conn().is_none() {
            return Flow::Wait;
        }
        let node = match self.one_node(view, request) {
            Ok(Some(node)) => node,
            Ok(None) if command.handling == Publish => {
                self.keep_for_mirror(view, request);
                return self.queue_anywhere(view, request, record);
            }
            Ok(None) => match self.txn.conn() {
                Some(conn) => self.index_of(view, conn),
                None => self.pool.any(view),
            },
            Err(text) => {
                self.fail_txn();
                return self.error(&text);
            }
        };
        let conn = match self.txn_conn(view, node) {
            Ok(conn) => conn,
            Err(text) => {
                self.fail_txn();
                return self.error(&text);
            }
        };
        self.keep_for_mirror(view, request);
        let number = self.mailbox.expect(record);
        conn.send(request.bytes, Pending::new(Some(&self.mailbox), number, 0));
        Flow::Done
    }

    /// Keeps a request of the open transaction, which is mirrored if it commits.
    fn keep_for_mirror(&mut self, view: &View, request: Request<'_>) {
        if let Txn::Open(open) = &mut self.txn
            && let Some(queued) = &mut open.queued
        {
            if queued.len() + request.bytes.len() <= view.config.request_max.as_usize() {
                queued.extend_from_slice(request.bytes);
            } else {
                open.queued = None;
                self.pool.meter.stats.unmirrored.add(1);
            }
        }
    }

    /// Queues a command that any server can run, such as `PING`, without tying the transaction to a server.
    pub(super) fn queue_anywhere(&mut self, view: &View, request: Request<'_>, record: RequestRecord) -> Flow {
        let Txn::Open(open) = &mut self.txn else {
            return self.error("ERR no transaction is open");
        };
        if let Some(conn) = &open.conn {
            conn.send(
                request.bytes,
                Pending::new(Some(&self.mailbox), self.mailbox.expect(record), 0),
            );
            return Flow::Done;
        }
        let (requests, count) = &mut open.deferred;
        if requests.len() + request.bytes.len() > view.config.request_max.as_usize() {
            open.has_failed = true;
            return self.error("ERR the commands before the first key of a transaction exceed request-max");
        }
        requests.extend_from_slice(request.bytes);
        *count += 1;
        self.reply_now(record, |out| write::simple(out, "QUEUED"))
    }

    /// Returns the connection of the open transaction, which must lead to this server. The first call starts the transaction
    /// there.
    fn txn_conn(&mut self, view: &View, node: u16) -> Result<Rc<Conn>, String> {
        let conn = self.conn_at(view, node)?;
        if let Txn::Open(open @ Open { conn: None, .. }) = &mut self.txn {
            conn.send(b"*1\r\n$5\r\nMULTI\r\n", Pending::new(None, 0, 0));
            // The client already has its `QUEUED` for these. Each needs a pending entry for the server's reply, but the bytes are
            // written once.
            let (mut requests, count) = std::mem::take(&mut open.deferred);
            (0..count).for_each(|_| conn.send(&std::mem::take(&mut requests), Pending::new(None, 0, 0)));
            open.conn = Some(Rc::clone(&conn));
        }
        Ok(conn)
    }

    /// Handles a request while keys are watched. Requests run one at a time. Those for the watched server use the same
    /// connection, so that reads do not go to a replica. Returns `None` if the request takes the normal path.
    pub(super) fn while_watching(
        &mut self,
        view: &View,
        request: Request<'_>,
        command: &Command,
        record: RequestRecord,
    ) -> Option<Flow> {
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
        // A cluster node accepts only keys of one slot in a request.
        let mut groups = self
            .keys
            .iter()
            .map(|at| view.topology.group(request.arg(*at as usize), node));
        let first = groups.next();
        if groups.any(|group| Some(group) != first) {
            return None;
        }
        let mut pending = Pending::new(Some(&self.mailbox), self.mailbox.expect(record), 0);
        pending.request_copy = view.topology.is_cluster().then(|| request.bytes.into());
        self.send_caching(conn);
        conn.send(request.bytes, pending);
        self.mirror(request, command);
        Some(Flow::Done)
    }

    fn index_of(&self, view: &View, conn: &Conn) -> u16 {
        let found = view.nodes.iter().position(|node| Rc::ptr_eq(node, &conn.node));
        found.map_or(NO_NODE, |at| at as u16)
    }

    /// Returns the transaction's connection, which must lead to this server, or a new dedicated one.
    fn conn_at(&self, view: &View, node: u16) -> Result<Rc<Conn>, String> {
        let node = view
            .nodes
            .get(usize::from(node))
            .ok_or("ERR no server is available for this key")?;
        match self.txn.conn() {
            Some(conn) if conn.is_dead() => Err(EXPIRED.into()),
            Some(conn) if !Rc::ptr_eq(&conn.node, node) => Err(cross_server_error(view, "the keys of a transaction")),
            Some(conn) => Ok(Rc::clone(conn)),
            None => match self.active_tracker() {
                Some(tracker) => tracker.conn(node),
                None => node.dedicated(&self.pool, self.settings()),
            },
        }
    }

    /// Makes an open transaction fail at `EXEC`, because one of its requests was rejected.
    pub(super) fn fail_txn(&mut self) {
        if let Txn::Open(open) = &mut self.txn {
            open.has_failed = true;
        }
        self.ferrite.fail_multi();
    }

    /// Returns true between `MULTI` and `EXEC`, in any kind of pool.
    pub(super) fn is_in_txn(&self) -> bool {
        self.txn.is_open() || self.ferrite.is_in_multi()
    }

    /// Sends a blocking command on a dedicated connection.
    pub(super) fn block(&mut self, view: &Rc<View>, request: Request<'_>, record: RequestRecord) -> Flow {
        if self.mailbox.waiting() > 0 {
            return Flow::Wait;
        }
        let node = match self.one_node(view, request) {
            Ok(node) => node.unwrap_or(NO_NODE),
            Err(text) => return self.error(&text),
        };
        if matches!(self.txn, Txn::Watching { .. }) {
            return self.error("ERR blocking commands are not supported while keys are watched");
        }
        let conn = match self.conn_at(view, node) {
            Ok(conn) => conn,
            Err(text) => return self.error(&text),
        };
        let number = self.mailbox.expect(record);
        let mut pending = Pending::new(Some(&self.mailbox), number, 0);
        pending.is_blocking = true;
        conn.send(request.bytes, pending);
        (self.blocking, self.wait) = (Some(conn), Some(self.client_info.blocked.begin()));
        Flow::Done
    }

    /// Returns true if requests must wait for the reply to an earlier one.
    pub(crate) fn is_blocked(&self) -> bool {
        (self.blocking.is_some() || self.ferrite.has_barrier()) && self.mailbox.waiting() > 0
    }

    /// Returns true if the client waits for a blocking command, which may never return.
    pub(crate) fn is_in_blocking_command(&self) -> bool {
        self.is_blocked() && (self.ferrite.is_blocking() || self.blocking.as_ref().is_some_and(|conn| conn.is_blocking()))
    }

    /// Releases the dedicated connection after its reply has arrived, and mirrors a committed transaction.
    pub(super) fn end_blocking(&mut self) {
        self.wait = None;
        if let Some(conn) = self.blocking.take() {
            self.release_dedicated(conn);
        }
        let requests = std::mem::take(&mut self.committing);
        if self.mailbox.has_committed.take() {
            self.mirror_all(&requests);
        }
    }

    fn release_dedicated(&self, conn: Rc<Conn>) {
        let node = Rc::clone(&conn.node);
        node.release(conn);
    }

    /// Returns true if the client is in a transaction or still holds a dedicated connection.
    pub(super) fn has_dedicated_state(&self) -> bool {
        self.blocking.is_some() || self.subscriber.is_some() || self.active_tracker().is_some() || !matches!(self.txn, Txn::None)
    }

    /// Closes all dedicated connections of the client, which discards their state on the servers.
    pub(super) fn close_dedicated(&mut self) {
        let txn = std::mem::take(&mut self.txn);
        let conns = [txn.conn().cloned(), self.blocking.take()];
        conns.iter().flatten().for_each(|conn| conn.abandon());
        (self.subscriber, self.tracker, self.wait) = (None, None, None);
        self.ferrite.reset();
    }
}
