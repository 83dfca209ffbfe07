//! The task of one client connection. It reads requests, passes them to the protocol's session, and writes replies.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Once};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base::MonoTime;
use tokio::time::{Instant, Sleep};

use crate::clock;
use crate::mailbox::{MESSAGES_MAX, Mailbox};
use crate::net::{InBuffer, Round, Step, Stream};
use crate::pool::Pool;
use crate::registry::ClientInfo;
use crate::worker::scratch;
use crate::{memcached, redis};

/// Bytes of unread replies at which a client's further requests are buffered instead of processed.
const BACKLOG_MAX: usize = 1024 * 1024;
/// The bytes of requests that are buffered behind a blocking command.
const AHEAD_MAX: usize = 64 * 1024;
/// The most bytes of requests that are processed before all earlier ones must be answered.
const REQUESTS_MAX: usize = 16 * 1024 * 1024;
/// A partial batch of replies of this size is written without waiting for the rest.
const COALESCE_MAX: usize = 64 * 1024;
/// How long a client whose request buffer is full may read nothing before it gets an error.
const STALL_MAX: Duration = Duration::from_secs(5);
/// How long the input of a rejected client is discarded after the error is written. Closing a socket that has unread input resets
/// the connection, and the client would lose the error.
const LINGER: Duration = Duration::from_secs(10);

/// Why a session ends early.
#[derive(Debug, thiserror::Error)]
pub enum End {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The error reply is queued, and the connection closes once it is written.
    #[error("malformed request")]
    Malformed,
    #[error("the client quit")]
    Quit,
    /// The blocking command must be cancelled, or it would pop an element that no client receives.
    #[error("the client disconnected during a blocking command")]
    Disconnected,
    #[error("too many unread replies")]
    Unread,
}

/// Returns true if an unknown command is the start of an HTTP request. The rest of it must not run, because a web page can make a
/// browser send it to any local port.
pub fn is_http(command: &[u8]) -> bool {
    static LOGGED: Once = Once::new();
    let is_http = [&b"POST"[..], b"Host:"].iter().any(|word| command.eq_ignore_ascii_case(word));
    if is_http {
        LOGGED
            .call_once(|| tracing::warn!("disconnected a client that sent an HTTP request to a pool; this is logged only once"));
    }
    is_http
}

enum ProtocolSession {
    Redis(Box<redis::Session>),
    Memcached(Box<memcached::Session>),
}

impl ProtocolSession {
    fn step(&mut self, bytes: &[u8], requests_max: usize) -> Result<Step, End> {
        match self {
            ProtocolSession::Redis(session) => session.step(bytes, requests_max),
            ProtocolSession::Memcached(session) => session.step(bytes),
        }
    }

    /// Returns true if the client waits for a blocking command.
    fn is_blocked(&self) -> bool {
        match self {
            ProtocolSession::Redis(session) => session.is_in_blocking_command(),
            ProtocolSession::Memcached(_) => false,
        }
    }

    /// Returns true if the next request waits for something other than replies. That event will wake the task.
    fn is_held(&self) -> bool {
        match self {
            ProtocolSession::Redis(session) => session.is_held(),
            ProtocolSession::Memcached(_) => false,
        }
    }

    /// Returns true if the client is subscribed or has sent `MONITOR`.
    fn is_listening(&self) -> bool {
        match self {
            ProtocolSession::Redis(session) => session.is_subscribed(),
            ProtocolSession::Memcached(_) => false,
        }
    }

    /// The most bytes of unprocessed requests that the client may have in the proxy.
    fn buffer_max(&self, configured: usize) -> usize {
        match self {
            ProtocolSession::Redis(session) => session.buffer_max(configured),
            ProtocolSession::Memcached(_) => configured,
        }
    }

    /// Answers the request at the front of `bytes` with an error.
    fn reject(&self, bytes: &[u8], reason: &str) {
        let text = format!("ERR {reason}");
        match self {
            ProtocolSession::Redis(session) => _ = session.error(&text),
            ProtocolSession::Memcached(session) => session.reject(bytes, &text),
        }
    }

    /// Picks up the pool's current view. Called at the start of each poll.
    fn refresh_view(&mut self) {
        match self {
            ProtocolSession::Redis(session) => session.refresh_view(),
            ProtocolSession::Memcached(session) => session.refresh_view(),
        }
    }
}

/// Serves a client until it disconnects.
pub async fn run(stream: Stream, pool: &Rc<Pool>, client_info: &Arc<ClientInfo>, mailbox: &Rc<Mailbox>) {
    let session = if pool.is_memcached() {
        ProtocolSession::Memcached(Box::new(memcached::Session::new(pool, mailbox)))
    } else {
        ProtocolSession::Redis(Box::new(redis::Session::new(pool, client_info, mailbox)))
    };
    let stream = Rc::new(RefCell::new(stream));
    mailbox.with_out(|out| out.attach(&stream));
    let mut client = Client {
        stream,
        session,
        inbox: InBuffer::default(),
        has_yielded: false,
        reading: Reading::Open,
        bytes_in_flight: 0,
        is_active: false,
        last_active: MonoTime::now(),
        idle_timer: None,
        deadline: None,
    };
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    client_info.invalidations.register(waker);
    let ended = poll_fn(|cx| client.poll(pool, mailbox, cx)).await;
    if let Err(error) = ended {
        tracing::debug!(client = client_info.id, %error, "client connection closed");
    }
}

/// The state of a client's input.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// Requests are processed as they arrive.
    Open,
    /// Processing waits for earlier requests, or for replies to be written.
    Blocked,
    /// No more requests are read. The connection closes once all replies are written.
    Closing,
    /// Like `Closing`, but after an error. The client may still be sending.
    Rejected,
}

struct Client {
    /// Shared with the mailbox, which writes large replies itself.
    stream: Rc<RefCell<Stream>>,
    session: ProtocolSession,
    inbox: InBuffer,
    /// The last write was postponed by one poll of the event loop.
    has_yielded: bool,
    reading: Reading,
    /// The bytes of requests that were processed since no reply was last outstanding.
    bytes_in_flight: usize,
    /// The client sent or received data since the last idle check.
    is_active: bool,
    /// When the client was last active.
    last_active: MonoTime,
    idle_timer: Option<Pin<Box<Sleep>>>,
    /// The end of [`STALL_MAX`] or, once the client is rejected, of [`LINGER`].
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Client {
    fn poll(&mut self, pool: &Rc<Pool>, mailbox: &Mailbox, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        mailbox.signal().register(cx);
        clock::tick();
        self.session.refresh_view();
        let view = pool.view();
        let pipeline_max = view.config.pipeline_max;
        if mailbox.is_finishing() && self.reading != Reading::Closing {
            if self.session.is_blocked() {
                return Poll::Ready(Ok(()));
            }
            self.reading = Reading::Closing;
        }
        loop {
            if mailbox.is_aborted() {
                return Poll::Ready(Ok(()));
            }
            let waited = mailbox.waiting();
            self.read_all(pool, mailbox, pipeline_max, cx)?;
            self.write_out(pool, mailbox, cx)?;
            if has_too_much_unread(mailbox, view.config.reply_max.as_usize()) {
                tracing::warn!(
                    client = mailbox.id,
                    bytes = mailbox.held(),
                    "disconnecting a client that does not read its replies"
                );
                return Poll::Ready(Err(End::Unread));
            }
            if self.reading == Reading::Blocked && mailbox.backlog() >= BACKLOG_MAX {
                self.buffer_requests(pool, mailbox, cx)?;
            }
            match self.reading {
                Reading::Closing | Reading::Rejected => {
                    return match self.poll_close(mailbox, cx) {
                        Poll::Pending => self.poll_idle(view.config.timeout_client.0, mailbox, cx),
                        closed => closed,
                    };
                }
                // A local reply or a write may have unblocked the client. Read again even if nothing is buffered, because only a
                // read registers the waker for new input.
                Reading::Blocked
                    if may_process(mailbox, pipeline_max, self.bytes_in_flight)
                        && (mailbox.waiting() < waited || mailbox.waiting() == 0) => {}
                Reading::Open | Reading::Blocked => return self.poll_idle(view.config.timeout_client.0, mailbox, cx),
            }
        }
    }

    /// Processes requests until the input is exhausted or processing is blocked.
    fn read_all(&mut self, pool: &Pool, mailbox: &Mailbox, pipeline_max: usize, cx: &mut Context<'_>) -> Result<(), End> {
        if mailbox.waiting() == 0 {
            self.bytes_in_flight = 0;
        }
        if self.reading == Reading::Blocked {
            self.reading = Reading::Open;
        }
        while self.reading == Reading::Open {
            if !may_process(mailbox, pipeline_max, self.bytes_in_flight) {
                self.reading = Reading::Blocked;
                break;
            }
            match self.read(mailbox, pipeline_max, cx) {
                Poll::Ready(Ok((round, bytes))) => {
                    pool.meter.stats.bytes_in.add(bytes as u64);
                    self.is_active = true;
                    match round {
                        Round::Again => {}
                        Round::Paused if self.session.is_held() => break,
                        Round::Paused => self.reading = Reading::Blocked,
                        Round::End if self.session.is_blocked() => return Err(End::Disconnected),
                        Round::End => self.reading = Reading::Closing,
                    }
                }
                Poll::Ready(Err(End::Malformed)) => {
                    pool.meter.stats.malformed.add(1);
                    (self.reading, self.deadline) = (Reading::Rejected, None);
                }
                Poll::Ready(Err(End::Quit)) => self.reading = Reading::Closing,
                Poll::Ready(Err(end)) => return Err(end),
                Poll::Pending => break,
            }
        }
        // Keep reading behind a blocking command, to notice if the client disconnects.
        if self.reading == Reading::Blocked
            && self.session.is_blocked()
            && let Poll::Ready(ended) =
                scratch(|scratch| self.inbox.poll_end(cx, &mut self.stream.borrow_mut(), scratch, AHEAD_MAX))
        {
            return Err(ended.map_or_else(End::Io, |()| End::Disconnected));
        }
        Ok(())
    }

    /// Writes replies. If a pipeline is only partly answered, the event loop first polls its sockets once, without sleeping, so
    /// that replies that other servers have already sent share the write.
    fn write_out(&mut self, pool: &Pool, mailbox: &Mailbox, cx: &mut Context<'_>) -> Result<(), End> {
        self.has_yielded = !self.has_yielded && mailbox.waiting() > 0 && (1..COALESCE_MAX).contains(&mailbox.backlog());
        if self.has_yielded {
            // The first poll only schedules this task behind the next poll of the sockets.
            let yielded = std::pin::pin!(tokio::task::yield_now()).poll(cx);
            debug_assert!(yielded.is_pending());
        } else if let Poll::Ready(written) = mailbox.with_out(|out| self.stream.borrow_mut().poll_drain(cx, out)) {
            let written = written?;
            pool.meter.stats.bytes_out.add(written as u64);
            self.is_active |= written > 0;
            if written > 0 {
                self.deadline = None;
            }
        }
        Ok(())
    }

    /// Buffers the requests of a client that is not reading its replies. Most libraries write a whole pipeline before they read,
    /// so backpressure alone would deadlock. A full buffer does apply backpressure, and becomes an error if the client stays
    /// stalled.
    fn buffer_requests(&mut self, pool: &Pool, mailbox: &Mailbox, cx: &mut Context<'_>) -> Result<(), End> {
        let limit = self.session.buffer_max(pool.view().config.client_buffer_max.as_usize());
        let before = self.inbox.buffered().len();
        // The end of the input is seen again when the buffered requests have been processed.
        let _ended = scratch(|scratch| self.inbox.poll_end(cx, &mut self.stream.borrow_mut(), scratch, limit))?;
        let buffered = self.inbox.buffered().len();
        pool.meter.stats.bytes_in.add((buffered - before) as u64);
        self.is_active |= buffered > before;
        if buffered >= limit && self.poll_deadline(STALL_MAX, cx).is_ready() {
            tracing::warn!(
                client = mailbox.id,
                limit,
                "rejecting a pipeline that exceeds client-buffer-max"
            );
            let reason = format!(
                "pipeline exceeds client-buffer-max ({limit} bytes): this and all later requests were not run; read replies while sending"
            );
            self.session.reject(self.inbox.buffered(), &reason);
            (self.reading, self.deadline) = (Reading::Rejected, None);
        }
        Ok(())
    }

    /// Ready when the connection can be closed. Input is discarded until then, because a client may not read before it has
    /// finished writing.
    fn poll_close(&mut self, mailbox: &Mailbox, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        self.inbox = InBuffer::default();
        let has_ended = scratch(|scratch| self.stream.borrow_mut().poll_discard(cx, scratch)).is_ready();
        if mailbox.waiting() > 0 || mailbox.backlog() > 0 {
            return Poll::Pending;
        }
        ready!(self.stream.borrow_mut().poll_flush(cx))?;
        if has_ended || self.reading != Reading::Rejected {
            return Poll::Ready(Ok(()));
        }
        if self.deadline.is_none() {
            ready!(self.stream.borrow_mut().poll_shutdown(cx))?;
        }
        self.poll_deadline(LINGER, cx).map(Ok)
    }

    /// Starts the deadline unless it is running. Ready when it has passed.
    fn poll_deadline(&mut self, after: Duration, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(after)));
        deadline.as_mut().poll(cx)
    }

    fn read(&mut self, mailbox: &Mailbox, pipeline_max: usize, cx: &mut Context<'_>) -> Poll<Result<(Round, usize), End>> {
        let (session, bytes_in_flight) = (&mut self.session, &mut self.bytes_in_flight);
        scratch(|scratch| {
            self.inbox.poll_round(cx, &mut self.stream.borrow_mut(), scratch, |bytes| {
                if !may_process(mailbox, pipeline_max, *bytes_in_flight) {
                    return Ok(Step::Pause);
                }
                let step = session.step(bytes, pipeline_max - mailbox.waiting())?;
                if let Step::Consumed(bytes) = step {
                    *bytes_in_flight += bytes;
                }
                Ok(step)
            })
        })
    }

    /// Ready when the client has been idle for `limit`, unless it is subscribed or waiting for a reply.
    fn poll_idle(&mut self, limit: Duration, mailbox: &Mailbox, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        if limit.is_zero() {
            self.idle_timer = None;
            return Poll::Pending;
        }
        if std::mem::take(&mut self.is_active) || self.idle_timer.is_none() {
            self.last_active = clock::now();
        }
        loop {
            let mut left = (self.last_active + limit).since(clock::now());
            if left.is_zero() {
                if mailbox.waiting() == 0 && !self.session.is_listening() {
                    return Poll::Ready(Ok(()));
                }
                (self.last_active, left) = (clock::now(), limit);
            }
            let idle_timer = self.idle_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(left)));
            if idle_timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            idle_timer.as_mut().reset(Instant::now() + left);
        }
    }
}

/// Returns true if the client's next request can be processed. `bytes_in_flight` is the field of [`Client`].
fn may_process(mailbox: &Mailbox, pipeline_max: usize, bytes_in_flight: usize) -> bool {
    !mailbox.is_full(pipeline_max, BACKLOG_MAX) && (bytes_in_flight < REQUESTS_MAX || mailbox.waiting() == 0)
}

/// Returns true if the client has too many unread messages, or too many unread replies while more are outstanding. A single
/// reply may have any size, because it can combine the replies of many servers.
fn has_too_much_unread(mailbox: &Mailbox, reply_max: usize) -> bool {
    let held = mailbox.held();
    mailbox.has_too_many_messages() || (held > MESSAGES_MAX && mailbox.waiting() > 1 && held / 2 > reply_max)
}
