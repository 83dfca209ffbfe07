//! A connection to a server: requests of many clients go out together, replies come back in their order.
//!
//! Shared connections carry only requests that leave no state behind. A private one belongs to one client until it is clean again.
//! Invariant: every request that was taken gets one reply, the server's or an error.

mod connect;
mod gets;
mod subscriptions;

pub use connect::{dial, pause};

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use base::MonoTime;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};

use crate::ahead::{AHEAD, prefetch};
use crate::clock;
use crate::mailbox::{Bell, Mailbox};
use crate::memcached::gets::Gets;
use crate::memcached::scan::{Expected, Form};
use crate::meter::is_error;
use crate::net::{In, Round, Step, Stream};
use crate::out::Out;
use crate::pool::{Node, Pool};
use crate::redis::retry;
use crate::resp::reply::{self, Found, ReplyScanner};
use crate::resp::write::Version;
use crate::worker::scratch;
use subscriptions::Subscriptions;

/// Places for requests in flight that are kept while there are none.
const PENDING_KEPT: usize = 1024;

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Purpose {
    pub version: Version,
    pub db: u32,
}

/// A request that waits for its reply.
pub struct Pending {
    /// Whose it is; nobody's reply is dropped.
    pub to: Option<Rc<Mailbox>>,
    pub number: u64,
    pub part: u16,
    /// Memcached: the form of the reply and what becomes of it.
    pub expected: Expected,
    /// Whether it may take as long as it likes.
    pub is_patient: bool,
    /// Whether another server may be asked as well, if this one is slow.
    pub is_read: bool,
    /// Asked as well: only an answer counts, no error.
    pub is_hedge: bool,
    pub sent: MonoTime,
    /// The request itself, where it may have to be sent again elsewhere, or its reply is cut up by it.
    pub again: Option<Rc<[u8]>>,
    /// How often it was sent on.
    pub hops: u8,
}

impl Pending {
    /// For a request of `to`.
    #[inline(always)] // as [`Conn::send_with`]
    pub fn new(to: Option<&Rc<Mailbox>>, number: u64, part: u16) -> Pending {
        Pending {
            to: to.cloned(),
            number,
            part,
            expected: Expected::default(),
            is_patient: false,
            is_read: false,
            is_hedge: false,
            sent: clock::now(),
            again: None,
            hops: 0,
        }
    }

    fn deliver(&self, reply: &[u8]) {
        if let Some(to) = &self.to {
            self.expected.deliver(to, self.number, self.part, reply);
        }
    }

    /// Hands over an error in place of a reply, or a miss for one key of a memcached multi-get.
    #[cold]
    pub fn fail(self, text: &str) {
        if let Some(to) = self.to.as_ref().filter(|_| !self.is_hedge) {
            let reply = if self.expected.is_quiet_get() {
                Vec::new()
            } else {
                self.expected.error(text)
            };
            to.deliver(self.number, self.part, &reply);
        }
    }
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("closed by the server")]
    Closed,
    #[error("no reply within {}ms", .0.as_millis())]
    Timeout(Duration),
    #[error("malformed reply: {0}")]
    Malformed(#[from] crate::resp::Malformed),
    #[error("unexpected reply")]
    Unasked,
    #[error("{0}")]
    Refused(String),
    #[error("no longer needed")]
    Dropped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Connecting,
    Up,
    Dead,
}

/// A connection, as those who send on it see it; its task does the rest.
pub struct Conn {
    pub node: Rc<Node>,
    pub purpose: Purpose,
    inner: RefCell<Inner>,
    bell: Bell,
    state: Cell<State>,
    /// Asked to end at once.
    is_killed: Cell<bool>,
    /// Asked to end when nothing is in flight.
    is_retired: Cell<bool>,
    /// Every frame goes to this client: subscriptions, `MONITOR`.
    listener: RefCell<Option<Rc<Mailbox>>>,
    /// What the listener is subscribed to.
    subscriptions: Cell<Subscriptions>,
    is_private: bool,
    /// The server's epoch when the connection was opened.
    epoch: u64,
    /// Notifies the connection that replaces this one.
    ended: Notify,
}

#[derive(Default)]
struct Inner {
    out: Out,
    /// Comes after `out`.
    gets: Gets,
    pending: VecDeque<Pending>,
}

impl Inner {
    /// Asks for the memory that the reply to the request at this place will need.
    #[inline]
    fn prepare(&self, at: usize) {
        if let Some(pending @ Pending { to: Some(to), .. }) = self.pending.get(at) {
            prefetch(pending, AHEAD);
            to.prepare(pending.number);
        }
    }

    /// The request that waits longest.
    fn next(&mut self) -> Option<Pending> {
        let first = self.pending.pop_front();
        self.shrink();
        first
    }

    /// What a burst of requests took is given back when the last one is answered.
    fn shrink(&mut self) {
        if self.pending.is_empty() && self.pending.capacity() > PENDING_KEPT {
            self.pending = VecDeque::new();
        }
    }
}

impl Conn {
    /// Starts to connect; requests may be sent at once. They are written after `replaced` has ended, so that they do not overtake its requests.
    pub fn open(pool: &Rc<Pool>, node: &Rc<Node>, purpose: Purpose, is_private: bool, replaced: Option<Rc<Conn>>) -> Rc<Conn> {
        let conn = Rc::new(Conn {
            node: Rc::clone(node),
            purpose,
            inner: RefCell::default(),
            bell: Bell::default(),
            state: Cell::new(State::Connecting),
            is_killed: Cell::new(false),
            is_retired: Cell::new(false),
            listener: RefCell::default(),
            subscriptions: Cell::default(),
            is_private,
            epoch: node.health.epoch(),
            ended: Notify::new(),
        });
        node.sheet.connections.add(1);
        node.sheet.connects.add(1);
        if is_private {
            pool.meter.sheet.private.add(1);
        }
        tokio::task::spawn_local(run(Rc::clone(&conn), Rc::clone(pool), replaced));
        conn
    }

    /// Whether nothing can be sent any more.
    pub fn is_dead(&self) -> bool {
        self.state.get() == State::Dead || self.is_killed.get() || self.is_retired.get()
    }

    /// Returns true if it can take the requests of any client: it is alive, and the server's address has not failed over since it was opened.
    #[inline]
    pub fn is_current(&self) -> bool {
        !self.is_dead() && self.epoch == self.node.health.epoch()
    }

    /// Whether nothing is in flight.
    pub fn is_quiet(&self) -> bool {
        self.inner.borrow().pending.is_empty()
    }

    /// Whether the request at the front may take as long as it likes.
    pub fn is_patient(&self) -> bool {
        self.inner.borrow().pending.front().is_some_and(|first| first.is_patient)
    }

    /// Whether a reply of this form is awaited.
    fn expects(&self, form: Form) -> bool {
        self.inner
            .borrow()
            .pending
            .iter()
            .any(|pending| pending.expected.form == form)
    }

    /// Ends it at once; what is in flight fails.
    pub fn kill(&self) {
        self.is_killed.set(true);
        self.bell.ring();
    }

    /// Ends it once nothing is in flight.
    pub fn retire(&self) {
        self.is_retired.set(true);
        self.bell.ring();
    }

    /// Sends a request. If there are too many in flight it fails at once.
    pub fn send(&self, request: &[u8], pending: Pending) {
        self.send_with(|| pending, |out| out.push(request));
    }

    /// Sends what `write` writes. `pending` is called when there is room for it, so that what it makes is written once, where it stays: a copy
    /// of what was just written in pieces stalls the processor.
    #[inline(always)]
    pub fn send_with(&self, pending: impl FnOnce() -> Pending, write: impl FnOnce(&mut Out)) {
        self.inner.borrow_mut().end_gets();
        self.admit(pending, |inner| write(&mut inner.out));
    }

    #[inline(always)]
    fn admit(&self, pending: impl FnOnce() -> Pending, write: impl FnOnce(&mut Inner)) {
        let node = &self.node;
        if self.is_dead() {
            return pending().fail(&node.down_text());
        }
        let mut inner = self.inner.borrow_mut();
        // A client's own connection bears only what it asks itself, and a part of a transaction would be worse than none.
        if inner.pending.len() >= node.in_flight_max.get() && !self.is_private {
            drop(inner);
            node.sheet.refused.add(1);
            return pending().fail(&format!("ERR server {} has too many requests in flight", node.addr));
        }
        node.sheet.requests.add(1);
        node.sheet.in_flight.add(1);
        inner.pending.extend(std::iter::once_with(pending));
        inner.pending.back().inspect(|last| prefetch(*last, AHEAD));
        write(&mut inner);
        drop(inner);
        self.bell.ring();
    }

    /// From now on every frame goes to `to`, and nothing is counted as a reply.
    pub fn listen(&self, to: &Rc<Mailbox>) {
        *self.listener.borrow_mut() = Some(Rc::clone(to));
    }

    /// Whether a client listens.
    pub fn is_listened(&self) -> bool {
        self.listener.borrow().is_some()
    }

    /// Nobody listens any more.
    pub fn ignore(&self) {
        *self.listener.borrow_mut() = None;
    }

    /// Sends `command` with so many channels, which gets no reply of its own, to a server that is listened to.
    pub fn tell(&self, request: &[u8], command: &str, channels: usize) {
        let mut subscriptions = self.subscriptions.get();
        subscriptions.ask(command, channels);
        self.subscriptions.set(subscriptions);
        self.inner.borrow_mut().out.push(request);
        self.bell.ring();
    }

    /// Whether the client is subscribed to something, or may be soon.
    pub fn has_subscriptions(&self) -> bool {
        self.subscriptions.get().is_any()
    }

    /// Whether the server has not confirmed yet what the client asked for.
    pub fn owes_confirmations(&self) -> bool {
        self.subscriptions.get().is_owed()
    }

    /// Hands over the short replies at the front of `bytes`, which nearly all are. Returns their bytes.
    fn take_short(&self, bytes: &[u8], reply_max: usize) -> usize {
        if self.listener.borrow().is_some() {
            return 0;
        }
        let mut inner = self.inner.borrow_mut();
        let sent = inner
            .pending
            .front()
            .filter(|first| !first.is_patient)
            .map(|first| first.sent);
        let (mut at, mut count) = (0, 0);
        for pending in &inner.pending {
            let Some(reply) = reply::short(bytes.get(at..).unwrap_or_default(), reply_max) else {
                break;
            };
            // Those that follow are mostly as long.
            prefetch(reply.as_ptr(), AHEAD * reply.len());
            inner.prepare(count + AHEAD);
            pending.deliver(reply);
            at += reply.len();
            count += 1;
        }
        // They are dropped where they lie: to move them would cost more than it did to read them.
        inner.pending.drain(..count);
        inner.shrink();
        let count = count as u64;
        self.node.sheet.in_flight.sub(count);
        if let Some(sent) = sent.filter(|_| count > 0) {
            self.node.sheet.answered(sent, count);
        }
        at
    }

    fn take(&self, pool: &Rc<Pool>, reply: &[u8]) -> Result<(), Fault> {
        if let Some(listener) = self.listener.borrow().as_ref() {
            let mut subscriptions = self.subscriptions.get();
            subscriptions.note(reply);
            self.subscriptions.set(subscriptions);
            listener.tell(pool.shown(reply));
            return Ok(());
        }
        if reply.first() == Some(&b'>') && !pool.is_memcached() {
            // A push on a shared connection has no one to go to; nothing that causes one is let through.
            return Ok(());
        }
        let pending = self.inner.borrow_mut().next().ok_or(Fault::Unasked)?;
        let sheet = &self.node.sheet;
        sheet.in_flight.sub(1);
        if !pending.is_patient {
            sheet.answered(pending.sent, 1);
        }
        if reply.first() != Some(&b'-') {
            sheet.errors.add(u64::from(is_error(reply)));
            pending.deliver(reply);
        } else if pool.redirects(self, &pending, reply) {
            pool.redirect(self, pending, reply);
        } else if retry::applies(&pending, reply) {
            retry::start(pool, self.purpose, pending);
        } else {
            sheet.errors.add(1);
            if !pending.is_hedge {
                pending.deliver(pool.shown(reply));
            }
        }
        Ok(())
    }

    /// Every request that waits gets the error, but for reads that another server may answer.
    fn fail(&self, pool: &Rc<Pool>, fault: &Fault) {
        self.state.set(State::Dead);
        self.ended.notify_one();
        let Inner { pending, .. } = self.inner.take();
        let sheet = &self.node.sheet;
        sheet.in_flight.sub(pending.len() as u64);
        sheet.connections.sub(1);
        if self.is_private {
            pool.meter.sheet.private.sub(1);
        }
        if let Some(listener) = self.listener.borrow_mut().take()
            && self.has_subscriptions()
        {
            listener.abort();
        }
        if !matches!(fault, Fault::Dropped) {
            sheet.failures.add(1);
            if matches!(fault, Fault::Timeout(_)) {
                sheet.timeouts.add(1);
            }
            tracing::debug!(pool = pool.name(), server = %self.node.addr, error = %fault, "server connection closed");
        }
        let may_hedge = !pool.view().config.hedge_after.0.is_zero();
        let text = match fault {
            Fault::Dropped => "UNBLOCKED the keys moved to another server; retry the command".to_owned(),
            fault => format!("ERR server {} failed: {fault}", self.node.addr),
        };
        for pending in pending {
            match pending.again.clone().filter(|_| pending.is_read && may_hedge) {
                Some(request) => pool.hedge(&self.node, self.purpose, &request, pending),
                None => pending.fail(&text),
            }
        }
    }

    /// When the reply to the request that waits longest, or what confirms a subscription, is overdue; `None` if nothing is awaited or `timeout` is zero.
    fn deadline(&self, timeout: Duration) -> Option<MonoTime> {
        let since = match self.inner.borrow().pending.front() {
            Some(first) => (!first.is_patient).then_some(first.sent),
            None => self.subscriptions.get().silent_since(),
        };
        since.filter(|_| !timeout.is_zero()).map(|since| since + timeout)
    }

    /// When the first read is due to be asked of another server as well.
    fn hedge_deadline(&self, after: Duration) -> Option<MonoTime> {
        let inner = self.inner.borrow();
        let first = inner.pending.iter().find(|pending| pending.is_read)?;
        Some(first.sent + after)
    }

    /// The reads that have waited for so long, each once, with the request itself.
    fn take_overdue(&self, after: Duration) -> Vec<(Pending, Rc<[u8]>)> {
        let now = clock::now();
        let mut inner = self.inner.borrow_mut();
        let overdue = inner.pending.iter_mut().take_while(|pending| pending.sent + after <= now);
        overdue
            .filter_map(|pending| {
                let is_due = std::mem::take(&mut pending.is_read);
                let request = pending.again.clone().filter(|_| is_due)?;
                let mut hedge = Pending::new(pending.to.as_ref(), pending.number, pending.part);
                hedge.is_hedge = true;
                Some((hedge, request))
            })
            .collect()
    }
}

async fn run(conn: Rc<Conn>, pool: Rc<Pool>, replaced: Option<Rc<Conn>>) {
    let mut hedge = Alarm::default();
    let mut connecting = std::pin::pin!(async {
        if let Some(replaced) = replaced {
            replaced.ended.notified().await;
        }
        connect::connect(&conn, &pool).await
    });
    let connected = poll_fn(|cx| {
        conn.bell.answer(cx);
        let polled = connecting.as_mut().poll(cx);
        poll_hedge(&conn, &pool, &mut hedge, cx);
        polled
    });
    let fault = match connected.await {
        Ok(stream) => {
            conn.state.set(State::Up);
            conn.node.came_up();
            serve(&conn, &pool, stream).await
        }
        Err(fault) => {
            if !matches!(fault, Fault::Dropped) {
                conn.node.went_down();
            }
            fault
        }
    };
    // A server may close a quiet connection as it likes.
    let is_harmless = matches!(fault, Fault::Dropped) || (matches!(fault, Fault::Closed) && conn.is_quiet());
    if !is_harmless {
        conn.node.health.failed();
        pool.suspect();
    }
    clock::refresh();
    conn.fail(&pool, &fault);
}

/// How replies are told apart.
enum Scanner {
    Resp(ReplyScanner),
    Memcached(crate::memcached::scan::Scanner),
}

async fn serve(conn: &Rc<Conn>, pool: &Rc<Pool>, mut stream: Stream) -> Fault {
    let mut inbox = In::default();
    let mut scanner = if pool.is_memcached() {
        Scanner::Memcached(Default::default())
    } else {
        Scanner::Resp(ReplyScanner::default())
    };
    let (mut alarm, mut hedge) = (Alarm::default(), Alarm::default());
    poll_fn(|cx| {
        conn.bell.answer(cx);
        clock::tick();
        conn.inner.borrow_mut().end_gets();
        let ended = poll_replies(conn, pool, &mut stream, &mut inbox, &mut scanner, cx);
        // What came before that was for whoever asked. What comes of it now is nobody's fault.
        if conn.is_killed.get() {
            return Poll::Ready(Fault::Dropped);
        }
        if let Poll::Ready(fault) = ended {
            return Poll::Ready(fault);
        }
        // Requests leave at once. Those that arrived in the same turn of the event loop share a write, because this task runs after their sessions.
        match stream.poll_drain(cx, &mut conn.inner.borrow_mut().out) {
            Poll::Ready(Ok(bytes)) => conn.node.sheet.bytes_out.add(bytes as u64),
            Poll::Ready(Err(error)) => return Poll::Ready(Fault::Io(error)),
            Poll::Pending => {}
        }
        if conn.is_retired.get() && conn.is_quiet() && conn.listener.borrow().is_none() {
            return Poll::Ready(Fault::Dropped);
        }
        poll_hedge(conn, pool, &mut hedge, cx);
        let timeout = pool.view().config.timeout_request.0;
        alarm.poll(cx, || conn.deadline(timeout)).map(|()| Fault::Timeout(timeout))
    })
    .await
}

/// Asks others for reads that have waited for too long, if the pool wants that.
fn poll_hedge(conn: &Rc<Conn>, pool: &Rc<Pool>, hedge: &mut Alarm, cx: &mut Context<'_>) {
    let after = pool.view().config.hedge_after.0;
    while !after.is_zero() && hedge.poll(cx, || conn.hedge_deadline(after)).is_ready() {
        let overdue = conn.take_overdue(after);
        for (pending, request) in overdue {
            pool.hedge(&conn.node, conn.purpose, &request, pending);
        }
    }
}

fn poll_replies(
    conn: &Rc<Conn>,
    pool: &Rc<Pool>,
    stream: &mut Stream,
    inbox: &mut In,
    scanner: &mut Scanner,
    cx: &mut Context<'_>,
) -> Poll<Fault> {
    let reply_max = pool.view().config.reply_max.as_usize();
    scratch(|scratch| {
        loop {
            let round = inbox.poll_round::<Fault>(cx, stream, scratch, |bytes| {
                let mut gets = None;
                let found = match scanner {
                    Scanner::Resp(scanner) => {
                        if scanner.is_between()
                            && let taken @ 1.. = conn.take_short(bytes, reply_max)
                        {
                            return Ok(Step::Took(taken));
                        }
                        scanner.scan(bytes, reply_max)?
                    }
                    Scanner::Memcached(scanner) => {
                        let inner = conn.inner.borrow();
                        let pending = inner.pending.front().ok_or(Fault::Unasked)?;
                        if let Form::Gets(_) = pending.expected.form {
                            gets.clone_from(&pending.again);
                        }
                        scanner.scan(bytes, &pending.expected, reply_max)?
                    }
                };
                match found {
                    Found::Reply(len) => {
                        let reply = bytes.get(..len).unwrap_or_default();
                        match gets {
                            Some(command) => conn.take_gets(pool, &command, reply)?,
                            None => conn.take(pool, reply)?,
                        }
                        Ok(Step::Took(len))
                    }
                    Found::More { wanted } => Ok(Step::More(wanted)),
                }
            });
            match round {
                Poll::Ready(Ok((Round::End, _))) => return Poll::Ready(Fault::Closed),
                Poll::Ready(Ok((_, bytes))) => {
                    conn.node.sheet.bytes_in.add(bytes as u64);
                    conn.node.health.succeeded();
                }
                Poll::Ready(Err(fault)) => return Poll::Ready(fault),
                Poll::Pending => return Poll::Pending,
            }
        }
    })
}

/// Looks after the oldest request. It is set once per span, not once per request: a later request is due later.
#[derive(Default)]
struct Alarm {
    sleep: Option<Pin<Box<Sleep>>>,
    is_set: bool,
}

impl Alarm {
    /// Ready when `deadline` is past. It is asked when the alarm goes off, and when it is not set.
    fn poll(&mut self, cx: &mut Context<'_>, deadline: impl Fn() -> Option<MonoTime>) -> Poll<()> {
        loop {
            if !self.is_set {
                let Some(deadline) = deadline() else {
                    return Poll::Pending;
                };
                let left = deadline.since(clock::now());
                if left.is_zero() {
                    return Poll::Ready(());
                }
                let at = Instant::now() + left;
                match &mut self.sleep {
                    Some(sleep) => sleep.as_mut().reset(at),
                    None => self.sleep = Some(Box::pin(tokio::time::sleep_until(at))),
                }
                self.is_set = true;
            }
            let is_over = self.sleep.as_mut().is_none_or(|sleep| sleep.as_mut().poll(cx).is_ready());
            if !is_over {
                return Poll::Pending;
            }
            self.is_set = false;
        }
    }
}
