//! The frames of a multiplexed connection, as `docs/internals/http-api.md` defines them.

use std::time::Duration;

use axum::body::BodyDataStream;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::StreamExt as _;
use net::limits::Reservation;
use tokio::time::{Instant, timeout_at};

use crate::body::{self, BYTES_MAX, STEP_BYTES, STEP_TIMEOUT, UNCOUNTED_BYTES};
use crate::budget::Share;
use crate::failure::Failure;
use crate::request::TIMEOUT_MS_MAX;

/// The length of the rest, the ID and the kind.
const HEAD_BYTES: usize = 9;
/// The timeout, the credit, the flags, and the length of the name.
const REQUEST_HEAD_BYTES: usize = 10;
const NEEDS_TOKEN: u8 = 1;

/// What a caller sends.
pub enum Frame {
    Request(u32, Request),
    /// A request whose body was too large to keep.
    Rejected(u32, Bytes, Failure),
    Cancel(u32),
    /// A stream may send this many more bytes.
    Credit(u32, u32),
}

pub struct Request {
    pub name: Bytes,
    pub timeout: Duration,
    pub credit: u32,
    pub needs_token: bool,
    pub body: Bytes,
    pub memory: Option<Reservation>,
}

/// What a node sends.
#[derive(Clone, Copy)]
pub enum Kind {
    /// The response, or without a body, the end of a stream.
    Last = 0,
    /// One message of a stream.
    Part = 1,
    Error = 2,
    /// It shows that the connection works.
    KeepAlive = 3,
    /// The node serves no further request on this connection.
    Leave = 4,
}

/// Splits the body of a connection into frames.
pub struct Reader {
    chunks: BodyDataStream,
    rest: Bytes,
}

impl Reader {
    pub fn new(chunks: BodyDataStream) -> Reader {
        Reader {
            chunks,
            rest: Bytes::new(),
        }
    }

    /// Returns `None` at the end of the connection, after a malformed frame, and if a large one stalls.
    pub async fn next(&mut self, bodies: &Share) -> Option<Frame> {
        let mut head = self.take(HEAD_BYTES).await?;
        let (length, id) = (head.get_u32() as usize, head.get_u32());
        match (head.get_u8(), length) {
            (0, _) => self.request(id, length, bodies).await,
            (1, 0) => Some(Frame::Cancel(id)),
            (2, 4) => Some(Frame::Credit(id, self.take(4).await?.get_u32())),
            _ => None,
        }
    }

    async fn request(&mut self, id: u32, length: usize, bodies: &Share) -> Option<Frame> {
        let length = length.checked_sub(REQUEST_HEAD_BYTES)?;
        let mut head = self.take(REQUEST_HEAD_BYTES).await?;
        let timeout = Duration::from_millis(u64::from(head.get_u32()).clamp(1, TIMEOUT_MS_MAX));
        let (credit, flags, name_bytes) = (head.get_u32(), head.get_u8(), usize::from(head.get_u8()));
        let (length, name) = (length.checked_sub(name_bytes)?, self.take(name_bytes).await?);
        let (body, memory) = if length <= UNCOUNTED_BYTES {
            (self.take(length).await?, None)
        } else {
            let reserve = async {
                body::check_length(length, BYTES_MAX)
                    .map(|()| bodies.take(length, timeout))?
                    .await
            };
            match Box::pin(reserve).await {
                Ok(reserved) => {
                    let mut whole = Vec::with_capacity(length);
                    self.read_large(length, |piece| whole.extend_from_slice(piece)).await?;
                    (whole.into(), Some(reserved))
                }
                Err(failure) => {
                    self.read_large(length, |_| {}).await?;
                    return Some(Frame::Rejected(id, name, failure));
                }
            }
        };
        let request = Request {
            name,
            timeout,
            credit,
            needs_token: flags & NEEDS_TOKEN != 0,
            body,
            memory,
        };
        Some(Frame::Request(id, request))
    }

    /// Returns a copy, because a slice would keep the connection's whole buffer allocated while its request waits.
    async fn take(&mut self, length: usize) -> Option<Bytes> {
        let mut taken = BytesMut::with_capacity(length);
        while taken.len() < length {
            if self.rest.is_empty() {
                self.rest = self.chunks.next().await?.ok()?;
            }
            taken.put_slice(&self.piece(length - taken.len()));
        }
        Some(taken.freeze())
    }

    async fn read_large(&mut self, length: usize, mut on_piece: impl FnMut(&[u8])) -> Option<()> {
        let (mut read, mut deadline) = (0, Instant::now() + STEP_TIMEOUT);
        while read < length {
            if self.rest.is_empty() {
                self.rest = Box::pin(timeout_at(deadline, self.chunks.next())).await.ok()??.ok()?;
            }
            let piece = self.piece(length - read);
            if (read + piece.len()) / STEP_BYTES > read / STEP_BYTES {
                deadline = Instant::now() + STEP_TIMEOUT;
            }
            read += piece.len();
            on_piece(&piece);
        }
        Some(())
    }

    fn piece(&mut self, bytes_max: usize) -> Bytes {
        self.rest.split_to(bytes_max.min(self.rest.len()))
    }
}

/// Appends a frame up to its body. `token` is a template, or empty.
pub fn put_head(out: &mut BytesMut, id: u32, kind: Kind, token: &str, body_bytes: usize) {
    out.put_u32((1 + token.len() + body_bytes) as u32);
    out.put_u32(id);
    out.put_u8(kind as u8);
    out.put_u8(token.len() as u8);
    out.put_slice(token.as_bytes());
}
