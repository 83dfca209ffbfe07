//! The body of a streaming response.
//!
//! tonic's encoder grows its buffer while it writes a message, and calls `memcpy` for every tag and length. This one reserves
//! the message's size in a `Vec`, whose appends are inlined.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};
use prost::Message;
use tonic::Status;
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::StreamExt as _;

use super::{PREFIX, encode_to, prefix};

/// Messages that are ready together share a data frame until it has this size.
const FRAME_BYTES: usize = 32 << 10;

/// An item of a response stream.
pub trait Outgoing {
    /// Whether it is worth copying into a data frame with other items.
    const SHARES_FRAME: bool;

    /// Appends the message and its prefix. After an error, `frame` is unchanged.
    fn append_to(self, bytes_max: usize, frame: &mut Vec<u8>) -> Result<(), Status>;
}

/// An encoded message with space for its prefix. It is sent without a copy.
#[derive(Debug)]
pub struct Framed(pub(crate) Vec<u8>);

pub enum StreamBody<M> {
    Messages { stream: BoxStream<M>, bytes_max: usize },
    Trailers(Status),
    Ended,
}

impl<M: Message> Outgoing for M {
    const SHARES_FRAME: bool = true;

    fn append_to(self, bytes_max: usize, frame: &mut Vec<u8>) -> Result<(), Status> {
        encode_to(&self, bytes_max, frame)
    }
}

impl Outgoing for Framed {
    const SHARES_FRAME: bool = false;

    fn append_to(mut self, bytes_max: usize, frame: &mut Vec<u8>) -> Result<(), Status> {
        assert!(frame.is_empty(), "an encoded message has a frame of its own");
        let prefix = prefix(self.0.len() - PREFIX, bytes_max)?;
        self.0[..PREFIX].copy_from_slice(&prefix);
        *frame = self.0;
        Ok(())
    }
}

/// The message without its prefix.
impl AsRef<[u8]> for Framed {
    fn as_ref(&self) -> &[u8] {
        &self.0[PREFIX..]
    }
}

/// Encodes each message of `messages`.
pub fn framed<M: Message + 'static>(messages: BoxStream<M>) -> BoxStream<Framed> {
    let encode = |message: M| {
        let mut framed = vec![0; PREFIX];
        message.encode_raw(&mut framed);
        Framed(framed)
    };
    Box::pin(messages.map(move |message| message.map(encode)))
}

impl<M: Outgoing> Body for StreamBody<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut data = Vec::new();
        while (data.is_empty() || (M::SHARES_FRAME && data.len() < FRAME_BYTES))
            && let StreamBody::Messages { stream, bytes_max } = &mut *self
            && let Poll::Ready(next) = stream.as_mut().poll_next(cx)
        {
            match next.map(|message| message?.append_to(*bytes_max, &mut data)) {
                Some(Ok(())) => {}
                Some(Err(status)) => *self = StreamBody::Trailers(status),
                None => *self = StreamBody::Trailers(Status::ok("")),
            }
        }
        match &*self {
            _ if !data.is_empty() => Poll::Ready(Some(Ok(Frame::data(data.into())))),
            StreamBody::Messages { .. } => Poll::Pending,
            StreamBody::Trailers(status) => {
                let mut trailers = HeaderMap::new();
                let added = status.add_header(&mut trailers);
                *self = StreamBody::Ended;
                Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
            }
            StreamBody::Ended => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, StreamBody::Ended)
    }
}
