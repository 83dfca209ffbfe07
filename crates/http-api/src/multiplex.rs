//! Serves many operations on one connection, with MessagePack instead of JSON (RFC 54).
//!
//! The connection is one request, whose body and response both consist of [`frames`] and last as long as the caller likes. The
//! listener therefore treats it like any other, and each operation is checked as a request of its own would be.
//!
//! Operations run in the connection's task, which reads only while it can also write. So a caller that does not read its responses
//! makes the node buffer nothing more. A stream sends only while it has *credit*, so a slow one delays no other.

mod frames;

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::{self, AbortHandle, Abortable, BoxStream, FuturesUnordered};
use futures::{FutureExt as _, Stream, StreamExt as _};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use self::frames::{Frame, Kind, Reader};
use crate::call::UNCOUNTED_BYTES;
use crate::failure::Failure;
use crate::operations::{self, Shared};
use crate::response::{Event, Format, Reply};
use crate::sessions::Session;

pub const NAME: &str = "multiplex";
pub const CONTENT_TYPE: &str = "application/vnd.ferrite.frames";
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The connection writes once it has this much.
const CHUNK_BYTES: usize = 64 << 10;
/// The frames that it reads before it turns to the responses.
const READS_MAX: usize = 256;

type Events = BoxStream<'static, Event>;

/// What an operation has produced.
enum Step {
    Replied(Reply, Option<String>),
    Next(Option<Event>, Events),
}

struct Connection {
    shared: Arc<Shared>,
    session: Arc<Session>,
    /// `None` once the caller has closed its side or has broken the protocol.
    frames: Option<BoxStream<'static, Frame>>,
    /// `None` once the node is stopping.
    stopped: Option<BoxFuture<'static, ()>>,
    /// By their IDs. The budgets of the session bound them.
    open: HashMap<u32, Open>,
    running: FuturesUnordered<Abortable<BoxFuture<'static, (u32, Step)>>>,
    /// Whole chunks, which precede `chunk`.
    ready: VecDeque<Bytes>,
    chunk: BytesMut,
    keep_alive: Interval,
}

struct Open {
    credit: i64,
    state: State,
}

enum State {
    Running(AbortHandle),
    /// A stream without credit.
    Paused(Events),
}

pub fn serve(shared: Arc<Shared>, session: Arc<Session>, body: Body) -> Response {
    let reader = (Reader::new(body.into_data_stream()), session.shares.clone());
    let frames = stream::unfold(reader, |(mut reader, shares)| async move {
        Some((reader.next(&shares.bodies).await?, (reader, shares)))
    });
    let mut keep_alive = tokio::time::interval_at(Instant::now() + KEEP_ALIVE, KEEP_ALIVE);
    keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let connection = Connection {
        stopped: Some(shared.stop.clone().cancelled_owned().boxed()),
        shared,
        session,
        frames: Some(frames.boxed()),
        open: HashMap::new(),
        running: FuturesUnordered::new(),
        ready: VecDeque::new(),
        chunk: BytesMut::new(),
        keep_alive,
    };
    let headers = [(header::CONTENT_TYPE, CONTENT_TYPE), (header::CACHE_CONTROL, "no-store")];
    (headers, Body::from_stream(connection)).into_response()
}

impl Stream for Connection {
    type Item = Result<Bytes, Infallible>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.ready.is_empty() {
            this.progress(cx);
        }
        match this.ready.pop_front() {
            Some(chunk) => Poll::Ready(Some(Ok(chunk))),
            None if !this.chunk.is_empty() => Poll::Ready(Some(Ok(this.chunk.split().freeze()))),
            None if this.frames.is_none() || (this.stopped.is_none() && this.open.is_empty()) => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

impl Connection {
    fn progress(&mut self, cx: &mut Context<'_>) {
        if self.stopped.take_if(|stopped| stopped.poll_unpin(cx).is_ready()).is_some() {
            self.leave();
        }
        self.read(cx);
        while self.ready.is_empty()
            && self.chunk.len() < CHUNK_BYTES
            && let Poll::Ready(Some(step)) = self.running.poll_next_unpin(cx)
        {
            if let Ok((id, step)) = step {
                self.on_step(id, step);
            }
        }
        while self.keep_alive.poll_tick(cx).is_ready() {
            self.send(0, Kind::KeepAlive, "", Bytes::new());
        }
    }

    fn read(&mut self, cx: &mut Context<'_>) {
        for _ in 0..READS_MAX {
            match self.frames.as_mut().map(|frames| frames.poll_next_unpin(cx)) {
                Some(Poll::Ready(Some(frame))) => self.on_frame(frame),
                Some(Poll::Ready(None)) => self.frames = None,
                Some(Poll::Pending) | None => return,
            }
        }
        Waker::wake_by_ref(cx.waker());
    }

    /// The streams that run end by themselves.
    fn leave(&mut self) {
        self.send(0, Kind::Leave, "", Bytes::new());
        let paused = self.open.extract_if(|_, open| matches!(open.state, State::Paused(_)));
        for id in Vec::from_iter(paused.map(|(id, _)| id)) {
            self.send_error(id, operations::stopping());
        }
    }

    fn on_frame(&mut self, frame: Frame) {
        match frame {
            Frame::Request(id, _) if self.open.contains_key(&id) => self.frames = None,
            Frame::Request(id, _) if self.stopped.is_none() => self.send_error(id, operations::stopping()),
            Frame::Request(id, request) => {
                let (credit, state) = (request.credit.into(), State::Running(self.start(id, self.operation(request))));
                self.open.insert(id, Open { credit, state });
            }
            Frame::Rejected(id, name, failure) => {
                let reply = operations::finish(operations::find(&name).0, Format::MessagePack, Err(failure));
                self.on_step(id, Step::Replied(reply, None));
            }
            Frame::Cancel(id) => {
                if let Some(State::Running(handle)) = self.open.remove(&id).map(|open| open.state) {
                    handle.abort();
                }
            }
            Frame::Credit(id, bytes) => match self.open.remove(&id) {
                Some(Open {
                    credit,
                    state: State::Paused(events),
                }) => self.resume(id, credit.saturating_add(bytes.into()), events),
                Some(Open { credit, state }) => {
                    let credit = credit.saturating_add(bytes.into());
                    self.open.insert(id, Open { credit, state });
                }
                None => {}
            },
        }
    }

    fn operation(&self, frame: frames::Request) -> impl Future<Output = Step> + Send + use<> {
        let (shared, session, (name, parser)) = (self.shared.clone(), self.session.clone(), operations::find(&frame.name));
        async move {
            let request = parser.map(|parser| operations::Request {
                session,
                format: Format::MessagePack,
                parser,
                body: frame.body,
                memory: frame.memory,
                timeout: frame.timeout,
                needs_token: frame.needs_token,
                is_sent_once: true,
                resumes_after: None,
            });
            let (outcome, token) = match async { shared.run(request?).await }.await {
                Ok((reply, token)) => (Ok(reply), token),
                Err(failure) => (Err(failure), None),
            };
            Step::Replied(operations::finish(name, Format::MessagePack, outcome), token)
        }
    }

    fn start(&self, id: u32, work: impl Future<Output = Step> + Send + 'static) -> AbortHandle {
        let (work, handle) = futures::future::abortable(work.map(move |step| (id, step)).boxed());
        self.running.push(work);
        handle
    }

    fn on_step(&mut self, id: u32, step: Step) {
        let credit = self.open.remove(&id).map_or(0, |open| open.credit);
        match step {
            Step::Replied(Reply::Whole(status, body), token) => {
                let kind = if status.is_success() { Kind::Last } else { Kind::Error };
                self.send(id, kind, &token.unwrap_or_default(), body);
            }
            Step::Replied(Reply::Stream(events), token) => {
                // An empty part says that the stream has begun.
                self.send(id, Kind::Part, &token.unwrap_or_default(), Bytes::new());
                self.resume(id, credit, events);
            }
            Step::Next(Some(Event::Changes(_, body) | Event::Page(body)), events) => {
                let credit = credit - body.len() as i64;
                self.send(id, Kind::Part, "", body);
                self.resume(id, credit, events);
            }
            Step::Next(Some(Event::Error(body)), _) => self.send(id, Kind::Error, "", body),
            Step::Next(None, _) => self.send(id, Kind::Last, "", Bytes::new()),
        }
    }

    fn resume(&mut self, id: u32, credit: i64, events: Events) {
        // A stream that has nothing more to send needs no credit to say so.
        let state = if credit > 0 || events.size_hint().1 == Some(0) {
            State::Running(self.start(id, events.into_future().map(|(event, rest)| Step::Next(event, rest))))
        } else if self.stopped.is_none() {
            return self.send_error(id, operations::stopping());
        } else {
            State::Paused(events)
        };
        self.open.insert(id, Open { credit, state });
    }

    fn send_error(&mut self, id: u32, failure: Failure) {
        self.send(id, Kind::Error, "", failure.encode(Format::MessagePack).into());
    }

    /// A large body is a chunk of its own, which keeps its part of the budget until it is written.
    fn send(&mut self, id: u32, kind: Kind, token: &str, body: Bytes) {
        frames::put_head(&mut self.chunk, id, kind, token, body.len());
        if body.len() <= UNCOUNTED_BYTES {
            self.chunk.extend_from_slice(&body);
        } else {
            self.ready.extend([self.chunk.split().freeze(), body]);
        }
    }
}
