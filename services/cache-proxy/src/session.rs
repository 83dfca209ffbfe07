//! A client's connection: reads, gives requests to the protocol's session, writes replies; one task each.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Once};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base::MonoTime;
use tokio::time::{Instant, Sleep};

use crate::clock;
use crate::insight::Card;
use crate::mailbox::{MESSAGES_MAX, Mailbox};
use crate::net::{In, Round, Step, Stream};
use crate::pool::Pool;
use crate::worker::scratch;
use crate::{memcached, redis};

/// Bytes of unread replies at which a client's further requests are buffered instead of processed.
const BACKLOG_MAX: usize = 1024 * 1024;
/// Bytes of requests that are read while a blocking one is in the way.
const AHEAD_MAX: usize = 64 * 1024;
/// Bytes of requests that are read before all earlier ones are answered.
const REQUESTS_MAX: usize = 16 * 1024 * 1024;
/// A partial batch of replies of this size is written without looking for the rest.
const COALESCE_MAX: usize = 64 * 1024;
/// How long a client whose request buffer is full may read nothing before it gets an error.
const STALL_MAX: Duration = Duration::from_secs(5);
/// How long the input of a rejected client is discarded after the error is written. Closing a socket that has unread input resets the
/// connection, and the client would lose the error.
const LINGER: Duration = Duration::from_secs(10);

/// Why a session ends early.
#[derive(Debug, thiserror::Error)]
pub enum End {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The client was told why; it is closed once that is written.
    #[error("malformed request")]
    Malformed,
    #[error("the client quit")]
    Quit,
    /// Nobody is there to have what a blocking command would take.
    #[error("the client disconnected during a blocking command")]
    Left,
    #[error("too many unread replies")]
    Unread,
}

/// Whether an unknown command begins a request by HTTP. What follows in it is not to be run: a web page can send it to
/// whatever listens on the machine that shows it.
pub fn is_http(command: &[u8]) -> bool {
    static TOLD: Once = Once::new();
    let is_http = [&b"POST"[..], b"Host:"].iter().any(|word| command.eq_ignore_ascii_case(word));
    if is_http {
        TOLD.call_once(|| tracing::warn!("disconnected a client that sent an HTTP request to a pool; this is logged only once"));
    }
    is_http
}

enum Speaker {
    Redis(Box<redis::Session>),
    Memcached(Box<memcached::Session>),
}

impl Speaker {
    fn step(&mut self, bytes: &[u8], requests_max: usize) -> Result<Step, End> {
        match self {
            Speaker::Redis(session) => session.step(bytes, requests_max),
            Speaker::Memcached(session) => session.step(bytes),
        }
    }

    /// Whether it waits for a command that may take for ever.
    fn is_blocked(&self) -> bool {
        match self {
            Speaker::Redis(session) => session.may_wait_for_ever(),
            Speaker::Memcached(_) => false,
        }
    }

    /// Whether its next request waits for something else than replies, which will wake the task.
    fn is_held(&self) -> bool {
        match self {
            Speaker::Redis(session) => session.is_held(),
            Speaker::Memcached(_) => false,
        }
    }

    /// Whether it is sent what it did not ask for.
    fn is_listening(&self) -> bool {
        match self {
            Speaker::Redis(session) => session.is_subscribed(),
            Speaker::Memcached(_) => false,
        }
    }

    /// The most bytes of unprocessed requests that the client may have in the proxy.
    fn buffer_max(&self, configured: usize) -> usize {
        match self {
            Speaker::Redis(session) => session.buffer_max(configured),
            Speaker::Memcached(_) => configured,
        }
    }

    /// Answers the request at the front of `bytes` with an error.
    fn reject(&self, bytes: &[u8], reason: &str) {
        let text = format!("ERR {reason}");
        match self {
            Speaker::Redis(session) => _ = session.error(&text),
            Speaker::Memcached(session) => session.reject(bytes, &text),
        }
    }

    /// At the beginning of each turn.
    fn turn(&mut self) {
        match self {
            Speaker::Redis(session) => session.turn(),
            Speaker::Memcached(session) => session.turn(),
        }
    }
}

/// Serves until the client leaves.
pub async fn run(stream: Stream, pool: &Rc<Pool>, card: &Arc<Card>, mailbox: &Rc<Mailbox>) {
    let speaker = if pool.is_memcached() {
        Speaker::Memcached(Box::new(memcached::Session::new(pool, mailbox)))
    } else {
        Speaker::Redis(Box::new(redis::Session::new(pool, card, mailbox)))
    };
    let mut client = Client {
        stream,
        speaker,
        inbox: In::default(),
        has_yielded: false,
        reading: Reading::Open,
        ahead: 0,
        is_active: false,
        last: MonoTime::now(),
        alarm: None,
        deadline: None,
    };
    let ended = poll_fn(|cx| client.turn(pool, mailbox, cx)).await;
    if let Err(error) = ended {
        tracing::debug!(client = card.id, %error, "client connection closed");
    }
}

/// How far a client's requests are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// As far as they came.
    Open,
    /// Earlier ones, or replies that were not written yet, are in the way.
    Blocked,
    /// To the end. It is disconnected once all replies are written.
    Closing,
    /// As `Closing`, after an error. The client may still be sending.
    Rejected,
}

struct Client {
    stream: Stream,
    speaker: Speaker,
    inbox: In,
    /// The last write was postponed by one poll of the event loop.
    has_yielded: bool,
    reading: Reading,
    /// Bytes of requests that were processed since nothing was awaited.
    ahead: usize,
    /// It said something or took replies since that was last looked at.
    is_active: bool,
    /// When it last was.
    last: MonoTime,
    alarm: Option<Pin<Box<Sleep>>>,
    /// The end of [`STALL_MAX`] or, once the client is rejected, of [`LINGER`].
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Client {
    fn turn(&mut self, pool: &Rc<Pool>, mailbox: &Mailbox, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        mailbox.bell().answer(cx);
        clock::tick();
        self.speaker.turn();
        let view = pool.view();
        let pipeline_max = view.config.pipeline_max;
        if mailbox.is_finishing() && self.reading != Reading::Closing {
            if self.speaker.is_blocked() {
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
            if self.leaves_much(mailbox, view.config.reply_max.as_usize()) {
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
                // What was in the way may be over now: a reply made at once, output that went out. Also where nothing lies here it reads on: who
                // did not read must ask to be woken by what comes.
                Reading::Blocked
                    if may_process(mailbox, pipeline_max, self.ahead)
                        && (mailbox.waiting() < waited || mailbox.waiting() == 0) => {}
                Reading::Open | Reading::Blocked => return self.poll_idle(view.config.timeout_client.0, mailbox, cx),
            }
        }
    }

    /// Takes requests until no more are there or something is in the way.
    fn read_all(&mut self, pool: &Pool, mailbox: &Mailbox, pipeline_max: usize, cx: &mut Context<'_>) -> Result<(), End> {
        if mailbox.waiting() == 0 {
            self.ahead = 0;
        }
        if self.reading == Reading::Blocked {
            self.reading = Reading::Open;
        }
        while self.reading == Reading::Open {
            if !may_process(mailbox, pipeline_max, self.ahead) {
                self.reading = Reading::Blocked;
                break;
            }
            match self.read(mailbox, pipeline_max, cx) {
                Poll::Ready(Ok((round, bytes))) => {
                    pool.meter.sheet.bytes_in.add(bytes as u64);
                    self.is_active = true;
                    match round {
                        Round::Again => {}
                        Round::Paused if self.speaker.is_held() => break,
                        Round::Paused => self.reading = Reading::Blocked,
                        Round::End if self.speaker.is_blocked() => return Err(End::Left),
                        Round::End => self.reading = Reading::Closing,
                    }
                }
                Poll::Ready(Err(End::Malformed)) => {
                    pool.meter.sheet.malformed.add(1);
                    (self.reading, self.deadline) = (Reading::Rejected, None);
                }
                Poll::Ready(Err(End::Quit)) => self.reading = Reading::Closing,
                Poll::Ready(Err(end)) => return Err(end),
                Poll::Pending => break,
            }
        }
        // Requests behind a blocking one must not hide that the client left.
        if self.reading == Reading::Blocked
            && self.speaker.is_blocked()
            && let Poll::Ready(ended) = scratch(|scratch| self.inbox.poll_end(cx, &mut self.stream, scratch, AHEAD_MAX))
        {
            return Err(ended.map_or_else(End::Io, |()| End::Left));
        }
        Ok(())
    }

    /// Writes replies. If a pipeline is only partly answered, the event loop first polls its sockets once, without sleeping, so that replies that
    /// other servers have already sent share the write.
    fn write_out(&mut self, pool: &Pool, mailbox: &Mailbox, cx: &mut Context<'_>) -> Result<(), End> {
        self.has_yielded = !self.has_yielded && mailbox.waiting() > 0 && (1..COALESCE_MAX).contains(&mailbox.backlog());
        if self.has_yielded {
            // The first poll only schedules this task behind the next poll of the sockets.
            let yielded = std::pin::pin!(tokio::task::yield_now()).poll(cx);
            debug_assert!(yielded.is_pending());
        } else if let Poll::Ready(written) = mailbox.with_out(|out| self.stream.poll_drain(cx, out)) {
            let written = written?;
            pool.meter.sheet.bytes_out.add(written as u64);
            self.is_active |= written > 0;
            if written > 0 {
                self.deadline = None;
            }
        }
        Ok(())
    }

    /// Whether it leaves too much unread: messages, or replies while more are on their way. One reply may be of any size: many servers may have a
    /// part in it.
    fn leaves_much(&self, mailbox: &Mailbox, reply_max: usize) -> bool {
        let held = mailbox.held();
        held > MESSAGES_MAX && (self.speaker.is_listening() || (mailbox.waiting() > 1 && held / 2 > reply_max))
    }

    /// Buffers the requests of a client that is not reading its replies. Most libraries write a whole pipeline before they read, so
    /// backpressure alone would deadlock. A full buffer does apply backpressure, and becomes an error if the client stays stalled.
    fn buffer_requests(&mut self, pool: &Pool, mailbox: &Mailbox, cx: &mut Context<'_>) -> Result<(), End> {
        let limit = self.speaker.buffer_max(pool.view().config.client_buffer_max.as_usize());
        let before = self.inbox.buffered().len();
        // The end of the input is seen again when the buffered requests have been processed.
        let _ended = scratch(|scratch| self.inbox.poll_end(cx, &mut self.stream, scratch, limit))?;
        let buffered = self.inbox.buffered().len();
        pool.meter.sheet.bytes_in.add((buffered - before) as u64);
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
            self.speaker.reject(self.inbox.buffered(), &reason);
            (self.reading, self.deadline) = (Reading::Rejected, None);
        }
        Ok(())
    }

    /// Ready when the connection can be closed. Input is discarded meanwhile, because a client may not read before it has finished writing.
    fn poll_close(&mut self, mailbox: &Mailbox, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        self.inbox = In::default();
        let has_ended = scratch(|scratch| self.stream.poll_discard(cx, scratch)).is_ready();
        if mailbox.waiting() > 0 || mailbox.backlog() > 0 {
            return Poll::Pending;
        }
        ready!(self.stream.poll_flush(cx))?;
        if has_ended || self.reading != Reading::Rejected {
            return Poll::Ready(Ok(()));
        }
        if self.deadline.is_none() {
            ready!(self.stream.poll_shutdown(cx))?;
        }
        self.poll_deadline(LINGER, cx).map(Ok)
    }

    /// Starts the deadline unless it is running. Ready when it has passed.
    fn poll_deadline(&mut self, after: Duration, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(after)));
        deadline.as_mut().poll(cx)
    }

    fn read(&mut self, mailbox: &Mailbox, pipeline_max: usize, cx: &mut Context<'_>) -> Poll<Result<(Round, usize), End>> {
        let (speaker, ahead) = (&mut self.speaker, &mut self.ahead);
        scratch(|scratch| {
            self.inbox.poll_round(cx, &mut self.stream, scratch, |bytes| {
                if !may_process(mailbox, pipeline_max, *ahead) {
                    return Ok(Step::Pause);
                }
                let step = speaker.step(bytes, pipeline_max - mailbox.waiting())?;
                if let Step::Took(bytes) = step {
                    *ahead += bytes;
                }
                Ok(step)
            })
        })
    }

    /// Ends a client that waits for nothing, listens to nothing and was not active for too long.
    fn poll_idle(&mut self, limit: Duration, mailbox: &Mailbox, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        if limit.is_zero() {
            self.alarm = None;
            return Poll::Pending;
        }
        if std::mem::take(&mut self.is_active) || self.alarm.is_none() {
            self.last = clock::now();
        }
        loop {
            let mut left = (self.last + limit).since(clock::now());
            if left.is_zero() {
                if mailbox.waiting() == 0 && !self.speaker.is_listening() {
                    return Poll::Ready(Ok(()));
                }
                (self.last, left) = (clock::now(), limit);
            }
            let alarm = self.alarm.get_or_insert_with(|| Box::pin(tokio::time::sleep(left)));
            if alarm.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            alarm.as_mut().reset(Instant::now() + left);
        }
    }
}

/// Returns true if the client's next request can be processed. `ahead`: as in [`Client`].
fn may_process(mailbox: &Mailbox, pipeline_max: usize, ahead: usize) -> bool {
    !mailbox.is_full(pipeline_max, BACKLOG_MAX) && (ahead < REQUESTS_MAX || mailbox.waiting() == 0)
}
