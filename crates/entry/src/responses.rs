//! Reads the responses of nodes message by message, and builds the responses for clients.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::http::{HeaderMap, Response, header};
use bytes::{Buf as _, Bytes};
use futures::stream::{self, BoxStream, StreamExt as _};
use http_body_util::StreamBody;
use hyper::body::{Body as _, Frame, Incoming};
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

use crate::budget::{Memory, Share, UNCOUNTED_BYTES};
use crate::node::Node;
use crate::wire::{self, PREFIX};

/// The messages of a gRPC response. Ferrite's servers never compress them.
pub struct Messages {
    body: Body,
    unread: Bytes,
    share: Share,
}

/// An item of [`Messages::without_waiting`].
pub enum Message {
    /// With its prefix.
    Whole(Bytes),
    /// It is the last item, because it takes the rest of the response along.
    Unbuffered(Box<Unbuffered>),
}

/// A message for which there is no memory. It stays on its node, and is read as fast as the client takes it.
pub struct Unbuffered {
    messages: Messages,
    bytes_left: usize,
}

/// The body of a gRPC response from another process. A broken connection ends it with `UNAVAILABLE`.
pub struct Relayed {
    /// `None` after that.
    body: Option<Incoming>,
    node: Arc<Node>,
}

struct Counted {
    framed: Vec<u8>,
    _memory: Memory,
}

impl Messages {
    /// Fails if the response has an error instead of messages.
    pub fn new(response: Response<Body>, share: Share) -> Result<Messages, Status> {
        if let Some(status) = Status::from_header_map(response.headers()) {
            check(&status)?;
        }
        Ok(Messages {
            body: response.into_body(),
            unread: Bytes::new(),
            share,
        })
    }

    /// Returns the next message with its prefix, once there is memory for it.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(length) = self.next_length().await? else {
            return Ok(None);
        };
        if let Some(framed) = self.take_arrived(length) {
            return Ok(Some(framed));
        }
        let memory = self.share.reserve(length).await;
        self.buffer(length, memory).await.map(Some)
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
            let framed = messages.next().await?.ok_or_else(ended)?;
            Ok::<_, Status>(Some((framed, messages)))
        });
        messages.boxed()
    }

    /// Like [`Messages::until_end`], but never waits for memory.
    pub fn without_waiting(self) -> BoxStream<'static, Result<Message, Status>> {
        let messages = stream::try_unfold(Some(self), |messages| async move {
            let Some(mut messages) = messages else {
                return Ok::<_, Status>(None);
            };
            let length = messages.next_length().await?.ok_or_else(ended)?;
            let framed = if let Some(framed) = messages.take_arrived(length) {
                framed
            } else if let Some(memory) = messages.share.try_reserve(length) {
                messages.buffer(length, memory).await?
            } else {
                let unbuffered = Unbuffered {
                    messages,
                    bytes_left: length,
                };
                return Ok(Some((Message::Unbuffered(Box::new(unbuffered)), None)));
            };
            Ok(Some((Message::Whole(framed), Some(messages))))
        });
        messages.boxed()
    }

    /// Returns the length of the next message with its prefix, and leaves both unread.
    async fn next_length(&mut self) -> Result<Option<usize>, Status> {
        while self.unread.len() < PREFIX {
            match self.next_data().await? {
                Some(data) if self.unread.is_empty() => self.unread = data,
                Some(data) => self.unread = [&self.unread[..], &data[..]].concat().into(),
                None if self.unread.is_empty() => return Ok(None),
                None => return Err(cut_short()),
            }
        }
        Ok(Some(PREFIX + (&self.unread[1..]).get_u32() as usize))
    }

    fn take_arrived(&mut self, length: usize) -> Option<Bytes> {
        let framed = (self.unread.len() >= length).then(|| self.unread.split_to(length))?;
        // Only the local store returns a large message at once. It counts against that store's budget, as on its own port.
        Some(if length > UNCOUNTED_BYTES {
            net::limits::counted(framed)
        } else {
            framed
        })
    }

    async fn buffer(&mut self, length: usize, _memory: Memory) -> Result<Bytes, Status> {
        let mut framed = Vec::with_capacity(length);
        while framed.len() < length {
            let piece = poll_fn(|cx| self.poll_piece(cx, length - framed.len())).await?;
            framed.extend_from_slice(&piece);
        }
        Ok(Bytes::from_owner(Counted { framed, _memory }))
    }

    fn poll_piece(&mut self, cx: &mut Context<'_>, bytes_max: usize) -> Poll<Result<Bytes, Status>> {
        while self.unread.is_empty() {
            self.unread = ready!(self.poll_data(cx))?.ok_or_else(cut_short)?;
        }
        Poll::Ready(Ok(self.unread.split_to(bytes_max.min(self.unread.len()))))
    }

    async fn next_data(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_data(cx)).await
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?;
        Poll::Ready(match frame.map(Frame::into_data) {
            Some(Ok(data)) => Ok(Some(data)),
            Some(Err(last)) => {
                let status = last.trailers_ref().and_then(Status::from_header_map);
                check(&status.ok_or_else(cut_short)?).map(|()| None)
            }
            None => Ok(None),
        })
    }
}

impl Unbuffered {
    /// Returns the next piece of the message. The first one starts with its prefix.
    pub fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        let piece = ready!(self.messages.poll_piece(cx, self.bytes_left))?;
        self.bytes_left -= piece.len();
        Poll::Ready(Ok(piece))
    }

    pub fn is_complete(&self) -> bool {
        self.bytes_left == 0
    }

    /// Returns the messages that follow it.
    pub fn into_rest(self) -> Messages {
        assert!(self.is_complete(), "the next message starts after this one");
        self.messages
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

fn ended() -> Status {
    Status::unavailable("the store ended the stream")
}

fn cut_short() -> Status {
    Status::unavailable("a node's response to the entry port ended early")
}
