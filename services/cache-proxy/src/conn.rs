//! A connection to a server. Requests from many clients share writes, and replies come back in request order.
//!
//! A shared connection carries only requests that leave no state on the server. A dedicated connection belongs to one client
//! until it has no state again.
//!
//! Invariant: every accepted request gets exactly one reply, either the server's or an error.

mod connect;
mod gets;

pub use connect::{dial, next_backoff};

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use base::MonoTime;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};

use crate::clock;
use crate::mailbox::{Mailbox, WakeSignal};
use crate::memcached::gets::Gets;
use crate::memcached::scan::{Expected, Form};
use crate::meter::is_error;
use crate::net::{InBuffer, Round, Step, Stream};
use crate::out::OutBuffer;
use crate::pool::{Node, Pool};
use crate::prefetch::{AHEAD, prefetch};
use crate::redis::retry;
use crate::resp::reply::{self, Found, ReplyScanner};
use crate::resp::write::Version;
use crate::subscriber::Subscriber;
use crate::tracker::Tracker;
use crate::worker::scratch;

/// The largest capacity that the queue of pending requests keeps while it is empty.
const PENDING_KEPT: usize = 1024;
/// The bytes of replies after which a connection lets the sessions write them, while they are still in the CPU's cache. It also
/// keeps a burst of messages from counting as unread.
const TURN_BYTES_MAX: usize = 256 * 1024;

/// The state that a request needs its connection to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnSettings {
    pub version: Version,
    pub db: u32,
    /// The connection belongs to the client's [`Tracker`].
    pub is_tracked: bool,
}

/// A request that waits for its reply.
pub struct Pending {
    /// The client's mailbox. If it is `None`, the reply is dropped.
    pub to: Option<Rc<Mailbox>>,
    pub number: u64,
    pub part: u16,
    /// The format of the reply, and whether the client receives it.
    pub expected: Expected,
    /// True for a blocking command, which has no timeout.
    pub is_blocking: bool,
    /// True if the request may be hedged to another server when this one is slow.
    pub is_read: bool,
    /// True for the hedged copy of a request. Its errors are not delivered.
    pub is_hedge: bool,
    pub sent: MonoTime,
    /// A copy of the request, kept if it may be sent again or is needed to split the reply.
    pub request_copy: Option<Rc<[u8]>>,
    /// The number of redirections so far.
    pub hops: u8,
}

impl Pending {
    /// Creates the entry for part `part` of request `number` of the client `to`.
    #[inline(always)] // see `Conn::send_with`
    pub fn new(to: Option<&Rc<Mailbox>>, number: u64, part: u16) -> Pending {
        Pending {
            to: to.cloned(),
            number,
            part,
            expected: Expected::default(),
            is_blocking: false,
            is_read: false,
            is_hedge: false,
            sent: clock::now(),
            request_copy: None,
            hops: 0,
        }
    }

    fn deliver(&self, reply: &[u8]) {
        if let Some(to) = &self.to {
            self.expected.deliver(to, self.number, self.part, reply);
        }
    }

    /// Delivers an error instead of a reply, or a miss for one key of a memcached multi-get.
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
pub enum ConnError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("closed by the server")]
    Closed,
    #[error("no reply within {}ms", .0.as_millis())]
    Timeout(Duration),
    #[error("malformed reply: {0}")]
    Malformed(#[from] crate::resp::Malformed),
    #[error("unexpected reply")]
    UnexpectedReply,
    #[error("{0}")]
    Rejected(String),
    /// The server works, but not for this client.
    #[error("CLIENT TRACKING was rejected: {0}")]
    TrackingRejected(String),
    #[error("no longer needed")]
    Dropped,
}

impl ConnError {
    /// Returns true if the error says nothing about the server's health.
    fn is_harmless(&self) -> bool {
        matches!(self, ConnError::Dropped | ConnError::TrackingRejected(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Connecting,
    Up,
    Dead,
}

/// The senders' handle to a connection. A separate task does the I/O.
pub struct Conn {
    pub node: Rc<Node>,
    pub settings: ConnSettings,
    inner: RefCell<Inner>,
    signal: WakeSignal,
    state: Cell<State>,
    /// The connection must close immediately.
    is_killed: Cell<bool>,
    /// The connection must close once nothing is in flight.
    is_retired: Cell<bool>,
    /// The recipient of every frame, for subscriptions and `MONITOR`.
    subscriber: RefCell<Option<Weak<Subscriber>>>,
    /// Since when the subscriber has waited for a confirmation without receiving a frame.
    unconfirmed_since: Cell<Option<MonoTime>>,
    /// The recipient of invalidations.
    tracker: RefCell<Weak<Tracker>>,
    is_dedicated: bool,
    /// The server's epoch when the connection was opened.
    epoch: u64,
    /// Notifies the connection that replaces this one.
    ended: Notify,
}

#[derive(Default)]
struct Inner {
    out: OutBuffer,
    /// Batched memcached `get`s. They are sent after the contents of `out`.
    gets: Gets,
    pending: VecDeque<Pending>,
}

impl Inner {
    /// Prefetches the memory that delivering the reply to pending request `at` will touch.
    #[inline]
    fn prepare(&self, at: usize) {
        if let Some(pending @ Pending { to: Some(to), .. }) = self.pending.get(at) {
            prefetch(pending, AHEAD);
            to.prepare(pending.number);
        }
    }

    /// Removes the oldest pending request.
    fn next(&mut self) -> Option<Pending> {
        let first = self.pending.pop_front();
        self.shrink();
        first
    }

    /// Frees the capacity that a burst allocated, once its last request is answered.
    fn shrink(&mut self) {
        if self.pending.is_empty() && self.pending.capacity() > PENDING_KEPT {
            self.pending = VecDeque::new();
        }
    }
}

impl Conn {
    /// Starts connecting. Requests can be queued immediately. They are written only after `replaced` has ended, so that they do
    /// not overtake its requests.
    pub fn open(
        pool: &Rc<Pool>,
        node: &Rc<Node>,
        settings: ConnSettings,
        is_dedicated: bool,
        replaced: Option<Rc<Conn>>,
    ) -> Rc<Conn> {
        let conn = Rc::new(Conn {
            node: Rc::clone(node),
            settings,
            inner: RefCell::default(),
            signal: WakeSignal::default(),
            state: Cell::new(State::Connecting),
            is_killed: Cell::new(false),
            is_retired: Cell::new(false),
            subscriber: RefCell::default(),
            unconfirmed_since: Cell::default(),
            tracker: RefCell::default(),
            is_dedicated,
            epoch: node.health.epoch(),
            ended: Notify::new(),
        });
        node.stats.connections.add(1);
        node.stats.connects.add(1);
        if is_dedicated {
            pool.meter.stats.dedicated.add(1);
        }
        tokio::task::spawn_local(run(Rc::clone(&conn), Rc::clone(pool), replaced));
        conn
    }

    /// Returns true if the connection accepts no more requests.
    pub fn is_dead(&self) -> bool {
        self.state.get() == State::Dead || self.is_killed.get() || self.is_retired.get()
    }

    /// Returns true if any client can use the connection: it is alive, and the server's address has not failed over since it was
    /// opened.
    #[inline]
    pub fn is_current(&self) -> bool {
        !self.is_dead() && self.epoch == self.node.health.epoch()
    }

    /// Returns true if no request is in flight.
    pub fn is_idle(&self) -> bool {
        self.inner.borrow().pending.is_empty()
    }

    /// Returns true if the oldest request is a blocking command.
    pub fn is_blocking(&self) -> bool {
        self.inner.borrow().pending.front().is_some_and(|first| first.is_blocking)
    }

    /// Returns true if a pending request expects a reply of this form.
    fn expects(&self, form: Form) -> bool {
        self.inner
            .borrow()
            .pending
            .iter()
            .any(|pending| pending.expected.form == form)
    }

    /// Closes the connection immediately. Requests in flight fail.
    pub fn kill(&self) {
        self.is_killed.set(true);
        self.signal.wake();
    }

    /// Closes the connection once nothing is in flight.
    pub fn retire(&self) {
        self.is_retired.set(true);
        self.signal.wake();
    }

    /// Queues a request. It fails immediately if too many are in flight.
    pub fn send(&self, request: &[u8], pending: Pending) {
        self.send_with(|| pending, |out| out.forward(request));
    }

    /// Queues the request that `write` produces. `pending` is a closure so that its result is built directly in the queue.
    /// Copying a struct that was just written field by field stalls the CPU's store forwarding.
    #[inline(always)]
    pub fn send_with(&self, pending: impl FnOnce() -> Pending, write: impl FnOnce(&mut OutBuffer)) {
        self.inner.borrow_mut().end_gets();
        self.admit(pending, |inner| write(&mut inner.out));
    }

    #[inline(always)]
    fn admit(&self, pending: impl FnOnce() -> Pending, write: impl FnOnce(&mut Inner)) {
        let node = &self.node;
        if self.is_dead() {
            return pending().fail(&node.unreachable_error());
        }
        let mut inner = self.inner.borrow_mut();
        // Dedicated connections are exempt. They carry only one client's requests, and sending part of a transaction is worse
        // than sending none of it.
        if inner.pending.len() >= node.in_flight_max.get() && !self.is_dedicated {
            drop(inner);
            node.stats.rejected.add(1);
            return pending().fail(&format!("ERR server {} has too many requests in flight", node.addr));
        }
        node.stats.requests.add(1);
        node.stats.in_flight.add(1);
        inner.pending.extend(std::iter::once_with(pending));
        inner.pending.back().inspect(|last| prefetch(*last, AHEAD));
        write(&mut inner);
        drop(inner);
        self.signal.wake();
    }

    /// Passes every frame to `subscriber` from now on, without matching frames to requests.
    pub fn set_subscriber(&self, subscriber: Weak<Subscriber>) {
        *self.subscriber.borrow_mut() = Some(subscriber);
    }

    /// Returns true if frames go to a subscriber.
    pub fn has_subscriber(&self) -> bool {
        self.subscriber.borrow().is_some()
    }

    /// Turns on tracking with the options of `tracker`, which gets the invalidations. Must directly follow [`Conn::open`].
    pub fn set_tracker(&self, tracker: Weak<Tracker>) {
        *self.tracker.borrow_mut() = tracker;
    }

    fn tracker(&self) -> Option<Rc<Tracker>> {
        self.tracker.borrow().upgrade()
    }

    /// Closes the connection immediately, without notifying its owner.
    pub fn abandon(&self) {
        self.subscriber.take();
        self.tracker.take();
        self.kill();
    }

    /// Sends a request of the subscriber. The request timeout applies until [`Conn::on_confirmed`].
    pub fn send_subscription(&self, request: &[u8]) {
        self.unconfirmed_since.update(|since| since.or(Some(clock::now())));
        self.inner.borrow_mut().out.push(request);
        self.signal.wake();
    }

    /// Records that the server has confirmed all requests of the subscriber.
    pub fn on_confirmed(&self) {
        self.unconfirmed_since.set(None);
    }

    /// The fast path for replies: delivers the short replies at the start of `bytes`, and returns their total length.
    fn take_short(&self, bytes: &[u8], reply_max: usize) -> usize {
        if self.has_subscriber() {
            return 0;
        }
        let mut inner = self.inner.borrow_mut();
        let sent = inner
            .pending
            .front()
            .filter(|first| !first.is_blocking)
            .map(|first| first.sent);
        let (mut at, mut count) = (0, 0);
        for pending in &inner.pending {
            let Some(reply) = reply::short(bytes.get(at..).unwrap_or_default(), reply_max) else {
                break;
            };
            // The following replies usually have the same length.
            prefetch(reply.as_ptr(), AHEAD * reply.len());
            inner.prepare(count + AHEAD);
            pending.deliver(reply);
            at += reply.len();
            count += 1;
        }
        // Drop the entries in place. Moving them out would cost more than reading them did.
        inner.pending.drain(..count);
        inner.shrink();
        let count = count as u64;
        self.node.stats.in_flight.sub(count);
        if let Some(sent) = sent.filter(|_| count > 0) {
            self.node.stats.answered(sent, count);
        }
        at
    }

    fn deliver_reply(&self, pool: &Rc<Pool>, reply: &[u8]) -> Result<(), ConnError> {
        let subscriber = self.subscriber.borrow().as_ref().and_then(Weak::upgrade);
        if let Some(subscriber) = subscriber {
            self.unconfirmed_since.update(|since| since.map(|_| clock::now()));
            subscriber.on_frame(self, reply);
            return Ok(());
        }
        if reply.first() == Some(&b'>') && !pool.is_memcached() {
            // Only tracking causes pushes.
            self.tracker().inspect(|tracker| tracker.on_push(reply));
            return Ok(());
        }
        let pending = self.inner.borrow_mut().next().ok_or(ConnError::UnexpectedReply)?;
        let stats = &self.node.stats;
        stats.in_flight.sub(1);
        if !pending.is_blocking {
            stats.answered(pending.sent, 1);
        }
        if reply.first() != Some(&b'-') {
            stats.errors.add(u64::from(is_error(reply)));
            pending.deliver(reply);
        } else if pool.redirects(self, &pending, reply) {
            pool.redirect(self, pending, reply);
        } else if retry::applies(&pending, reply) {
            retry::start(pool, self.settings, pending);
        } else {
            stats.errors.add(1);
            if !pending.is_hedge {
                pending.deliver(pool.error_for_client(reply));
            }
        }
        Ok(())
    }

    /// Fails every pending request, except for reads that can be hedged to another server.
    fn fail(&self, pool: &Rc<Pool>, error: &ConnError) {
        let was_established = self.state.replace(State::Dead) == State::Up;
        self.ended.notify_one();
        let Inner { pending, .. } = self.inner.take();
        let stats = &self.node.stats;
        stats.in_flight.sub(pending.len() as u64);
        stats.connections.sub(1);
        if self.is_dedicated {
            pool.meter.stats.dedicated.sub(1);
        }
        if let Some(subscriber) = self.subscriber.take().as_ref().and_then(Weak::upgrade) {
            subscriber.on_closed(self, error);
        }
        self.tracker()
            .inspect(|tracker| tracker.on_closed(self, was_established, error));
        if !matches!(error, ConnError::Dropped) {
            stats.failures.add(1);
            if matches!(error, ConnError::Timeout(_)) {
                stats.timeouts.add(1);
            }
            tracing::debug!(pool = pool.name(), server = %self.node.addr, error = %error, "server connection closed");
        }
        let may_hedge = !pool.view().config.hedge_after.0.is_zero();
        let text = match error {
            ConnError::Dropped => "UNBLOCKED the keys moved to another server; retry the command".to_owned(),
            error => format!("ERR server {} failed: {error}", self.node.addr),
        };
        for pending in pending {
            match pending.request_copy.clone().filter(|_| pending.is_read && may_hedge) {
                Some(request) => pool.hedge(&self.node, self.settings, &request, pending),
                None => pending.fail(&text),
            }
        }
    }

    /// Returns when the oldest request, or a subscription confirmation, times out. Returns `None` if nothing is awaited or
    /// `timeout` is zero.
    fn deadline(&self, timeout: Duration) -> Option<MonoTime> {
        let since = match self.inner.borrow().pending.front() {
            Some(first) => (!first.is_blocking).then_some(first.sent),
            None => self.unconfirmed_since.get(),
        };
        since.filter(|_| !timeout.is_zero()).map(|since| since + timeout)
    }

    /// Returns when the oldest read is due to be hedged.
    fn hedge_deadline(&self, after: Duration) -> Option<MonoTime> {
        let inner = self.inner.borrow();
        let first = inner.pending.iter().find(|pending| pending.is_read)?;
        Some(first.sent + after)
    }

    /// Returns a hedge and a copy of the request for each read that has waited for `after`. Each read is returned only once.
    fn take_overdue(&self, after: Duration) -> Vec<(Pending, Rc<[u8]>)> {
        let now = clock::now();
        let mut inner = self.inner.borrow_mut();
        let overdue = inner.pending.iter_mut().take_while(|pending| pending.sent + after <= now);
        overdue
            .filter_map(|pending| {
                let is_due = std::mem::take(&mut pending.is_read);
                let request = pending.request_copy.clone().filter(|_| is_due)?;
                let mut hedge = Pending::new(pending.to.as_ref(), pending.number, pending.part);
                hedge.is_hedge = true;
                Some((hedge, request))
            })
            .collect()
    }
}

async fn run(conn: Rc<Conn>, pool: Rc<Pool>, replaced: Option<Rc<Conn>>) {
    let mut hedge = DeadlineTimer::default();
    let mut connecting = std::pin::pin!(async {
        if let Some(replaced) = replaced {
            replaced.ended.notified().await;
        }
        connect::connect(&conn, &pool).await
    });
    let connected = poll_fn(|cx| {
        conn.signal.register(cx);
        let polled = connecting.as_mut().poll(cx);
        poll_hedge(&conn, &pool, &mut hedge, cx);
        polled
    });
    let error = match connected.await {
        Ok(stream) => {
            conn.state.set(State::Up);
            conn.node.on_connected();
            serve(&conn, &pool, stream).await
        }
        Err(error) => {
            if !error.is_harmless() {
                conn.node.on_connect_failed();
            }
            error
        }
    };
    // A server may close an idle connection at any time.
    let is_harmless = error.is_harmless() || (matches!(error, ConnError::Closed) && conn.is_idle());
    if !is_harmless {
        conn.node.health.failed();
        pool.request_refresh();
    }
    clock::refresh();
    conn.fail(&pool, &error);
}

/// Finds the boundaries between replies.
enum Scanner {
    Resp(ReplyScanner),
    Memcached(crate::memcached::scan::Scanner),
}

async fn serve(conn: &Rc<Conn>, pool: &Rc<Pool>, stream: Stream) -> ConnError {
    let stream = Rc::new(RefCell::new(stream));
    conn.inner.borrow_mut().out.attach(&stream);
    let mut inbox = InBuffer::default();
    let mut scanner = if pool.is_memcached() {
        Scanner::Memcached(Default::default())
    } else {
        Scanner::Resp(ReplyScanner::default())
    };
    let (mut timer, mut hedge) = (DeadlineTimer::default(), DeadlineTimer::default());
    poll_fn(|cx| {
        conn.signal.register(cx);
        clock::tick();
        let mut stream = stream.borrow_mut();
        conn.inner.borrow_mut().end_gets();
        let ended = poll_replies(conn, pool, &mut stream, &mut inbox, &mut scanner, cx);
        // Replies that arrived before the kill have been delivered. An error after it does not count against the server.
        if conn.is_killed.get() {
            return Poll::Ready(ConnError::Dropped);
        }
        if let Poll::Ready(error) = ended {
            return Poll::Ready(error);
        }
        // Requests are written without delay. Those from the same iteration of the event loop share a write, because this task
        // runs after their sessions.
        match stream.poll_drain(cx, &mut conn.inner.borrow_mut().out) {
            Poll::Ready(Ok(bytes)) => conn.node.stats.bytes_out.add(bytes as u64),
            Poll::Ready(Err(error)) => return Poll::Ready(ConnError::Io(error)),
            Poll::Pending => {}
        }
        if conn.is_retired.get() && conn.is_idle() && !conn.has_subscriber() {
            return Poll::Ready(ConnError::Dropped);
        }
        poll_hedge(conn, pool, &mut hedge, cx);
        let timeout = pool.view().config.timeout_request.0;
        timer
            .poll(cx, || conn.deadline(timeout))
            .map(|()| ConnError::Timeout(timeout))
    })
    .await
}

/// Hedges overdue reads if the pool has `hedge-after` set.
fn poll_hedge(conn: &Rc<Conn>, pool: &Rc<Pool>, hedge: &mut DeadlineTimer, cx: &mut Context<'_>) {
    let after = pool.view().config.hedge_after.0;
    while !after.is_zero() && hedge.poll(cx, || conn.hedge_deadline(after)).is_ready() {
        let overdue = conn.take_overdue(after);
        for (pending, request) in overdue {
            pool.hedge(&conn.node, conn.settings, &request, pending);
        }
    }
}

fn poll_replies(
    conn: &Rc<Conn>,
    pool: &Rc<Pool>,
    stream: &mut Stream,
    inbox: &mut InBuffer,
    scanner: &mut Scanner,
    cx: &mut Context<'_>,
) -> Poll<ConnError> {
    let reply_max = pool.view().config.reply_max.as_usize();
    let mut received = 0;
    scratch(|scratch| {
        while received < TURN_BYTES_MAX {
            let round = inbox.poll_round::<ConnError>(cx, stream, scratch, |bytes| {
                let mut gets = None;
                let found = match scanner {
                    Scanner::Resp(scanner) => {
                        if scanner.is_between()
                            && let taken @ 1.. = conn.take_short(bytes, reply_max)
                        {
                            return Ok(Step::Consumed(taken));
                        }
                        scanner.scan(bytes, reply_max)?
                    }
                    Scanner::Memcached(scanner) => {
                        let inner = conn.inner.borrow();
                        let pending = inner.pending.front().ok_or(ConnError::UnexpectedReply)?;
                        if let Form::Gets(_) = pending.expected.form {
                            gets.clone_from(&pending.request_copy);
                        }
                        scanner.scan(bytes, &pending.expected, reply_max)?
                    }
                };
                match found {
                    Found::Reply(len) => {
                        let reply = bytes.get(..len).unwrap_or_default();
                        match gets {
                            Some(command) => conn.take_gets(pool, &command, reply)?,
                            None => conn.deliver_reply(pool, reply)?,
                        }
                        Ok(Step::Consumed(len))
                    }
                    Found::More { needed } => Ok(Step::More(needed)),
                }
            });
            match round {
                Poll::Ready(Ok((Round::End, _))) => return Poll::Ready(ConnError::Closed),
                Poll::Ready(Ok((_, bytes))) => {
                    conn.node.stats.bytes_in.add(bytes as u64);
                    conn.node.health.succeeded();
                    received += bytes;
                }
                Poll::Ready(Err(error)) => return Poll::Ready(error),
                Poll::Pending => return Poll::Pending,
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

/// The timer for the oldest request. It is set once per timeout period and not for each request, because later requests have
/// later deadlines.
#[derive(Default)]
struct DeadlineTimer {
    sleep: Option<Pin<Box<Sleep>>>,
    is_set: bool,
}

impl DeadlineTimer {
    /// Ready when `deadline` has passed. Calls `deadline` only when the timer fires or is not set.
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
