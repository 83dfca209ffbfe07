//! Reads the responses of nodes message by message, and builds the responses for clients.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::http::{HeaderMap, Response, header};
use bytes::{Buf as _, Bytes};
use futures::stream::{self, BoxStream, StreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

use crate::node::Node;
use crate::wire::{self, PREFIX};

/// A message up to this size is limited only by the number of streams.
pub const UNCOUNTED_BYTES: usize = 256 << 10;

/// The memory of large messages, from their prefix until the client's connection has taken them.
///
/// It is separate from the store's budget for responses. Two entry nodes could otherwise each wait for memory that their store's
/// responses to the other one hold.
#[derive(Clone)]
pub struct Budget {
    /// One permit per KiB.
    permits: Arc<Semaphore>,
    permits_max: usize,
}

/// The messages of a gRPC response. Ferrite's servers never compress them.
pub struct Messages {
    body: Body,
    unread: Bytes,
    budget: Budget,
}

/// The body of a gRPC response from another process. A broken connection ends it with `UNAVAILABLE`.
pub struct Relayed {
    /// `None` after that.
    body: Option<Incoming>,
    node: Arc<Node>,
}

struct Counted {
    framed: Vec<u8>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Budget {
    pub fn new(bytes: usize) -> Budget {
        let permits_max = (bytes >> 10).clamp(1, u32::MAX as usize);
        Budget {
            permits: Arc::new(Semaphore::new(permits_max)),
            permits_max,
        }
    }

    /// Returns true if a message waits, or the next one would. The first in line holds all permits that are free.
    pub fn is_used_up(&self) -> bool {
        self.permits.available_permits() == 0
    }

    /// A message that exceeds the whole budget waits until it is alone.
    async fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        if bytes <= UNCOUNTED_BYTES {
            return None;
        }
        let permits = (bytes >> 10).min(self.permits_max) as u32;
        self.permits.clone().acquire_many_owned(permits).await.ok()
    }
}

impl Messages {
    /// Fails if the response has an error instead of messages.
    pub fn new(response: Response<Body>, budget: &Budget) -> Result<Messages, Status> {
        if let Some(status) = Status::from_header_map(response.headers()) {
            check(&status)?;
        }
        Ok(Messages {
            body: response.into_body(),
            unread: Bytes::new(),
            budget: budget.clone(),
        })
    }

    /// Returns the next message with its prefix.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        while self.unread.len() < PREFIX {
            match self.next_data().await? {
                Some(data) if self.unread.is_empty() => self.unread = data,
                Some(data) => self.unread = [&self.unread[..], &data[..]].concat().into(),
                None if self.unread.is_empty() => return Ok(None),
                None => return Err(cut_short()),
            }
        }
        let length = PREFIX + (&self.unread[1..]).get_u32() as usize;
        if self.unread.len() >= length {
            return Ok(Some(self.unread.split_to(length)));
        }
        let _permit = self.budget.reserve(length).await;
        let mut framed = Vec::with_capacity(length);
        loop {
            let missing = length - framed.len();
            framed.extend_from_slice(&self.unread.split_to(missing.min(self.unread.len())));
            if framed.len() == length {
                return Ok(Some(Bytes::from_owner(Counted { framed, _permit })));
            }
            self.unread = self.next_data().await?.ok_or_else(cut_short)?;
        }
    }

    /// Returns the message of a unary response, without its prefix.
    pub async fn only(mut self) -> Result<Bytes, Status> {
        let framed = self.next().await?.ok_or_else(cut_short)?;
        while self.next_data().await?.is_some() {}
        Ok(framed.slice(PREFIX..))
    }

    /// Returns the messages with their prefixes. The stream ends with an error even if the response succeeds.
    pub fn until_end(self) -> BoxStream<'static, Result<Bytes, Status>> {
        let messages = stream::try_unfold(self, |mut messages| async move {
            let framed = messages.next().await?;
            let framed = framed.ok_or_else(|| Status::unavailable("the store ended the stream"))?;
            Ok::<_, Status>(Some((framed, messages)))
        });
        messages.boxed()
    }

    async fn next_data(&mut self) -> Result<Option<Bytes>, Status> {
        match self.body.frame().await.transpose()?.map(Frame::into_data) {
            Some(Ok(data)) => Ok(Some(data)),
            Some(Err(last)) => {
                let status = last.trailers_ref().and_then(Status::from_header_map);
                check(&status.ok_or_else(cut_short)?).map(|()| None)
            }
            None => Ok(None),
        }
    }
}

impl Relayed {
    pub fn wrap(body: Incoming, node: &Arc<Node>) -> Body {
        let (body, node) = (Some(body), node.clone());
        Body::new(Relayed { body, node })
    }
}

impl hyper::body::Body for Relayed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(body).poll_frame(cx)).map(|frame| {
            frame.unwrap_or_else(|error| {
                self.body = None;
                trailers(&Status::unavailable(self.node.on_error(&error)))
            })
        });
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(hyper::body::Body::is_end_stream)
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.framed
    }
}

/// Returns a successful response with one message.
pub fn unary(message: &[u8]) -> Response<Body> {
    streaming(stream::iter([Ok(Bytes::from(wire::framed(message)))]).boxed())
}

/// Returns a response with these messages, which have their prefixes. The first error ends it.
pub fn streaming(messages: BoxStream<'static, Result<Bytes, Status>>) -> Response<Body> {
    let mut messages = Some(messages);
    let frames = stream::poll_fn(move |cx| {
        let Some(open) = &mut messages else { return Poll::Ready(None) };
        let status = match ready!(open.poll_next_unpin(cx)) {
            Some(Ok(framed)) => return Poll::Ready(Some(Ok::<_, Status>(Frame::data(framed)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        messages = None;
        Poll::Ready(Some(Ok(trailers(&status))))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    status
        .add_header(&mut trailers)
        .expect("a status without details has valid headers");
    Frame::trailers(trailers)
}

/// Keeps only the code and the message of an error, because its metadata are the headers of another response.
fn check(status: &Status) -> Result<(), Status> {
    match status.code() {
        Code::Ok => Ok(()),
        code => Err(Status::new(code, status.message())),
    }
}

fn cut_short() -> Status {
    Status::unavailable("a node's response to the entry port ended early")
}
