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

use super::encode_to;

/// Messages that are ready together share a data frame until it has this size.
const FRAME_BYTES: usize = 32 << 10;

pub enum StreamBody<M> {
    Messages { stream: BoxStream<M>, bytes_max: usize },
    Trailers(Status),
    Ended,
}

impl<M: Message> Body for StreamBody<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut data = Vec::new();
        while data.len() < FRAME_BYTES
            && let StreamBody::Messages { stream, bytes_max } = &mut *self
            && let Poll::Ready(next) = stream.as_mut().poll_next(cx)
        {
            match next.map(|message| encode_to(&message?, *bytes_max, &mut data)) {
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
