//! Reads the messages of a request in steps, so that a server can reserve memory for each before it arrives.
//!
//! tonic's reader does not show the length of a message, and keeps the buffer of its largest one until the stream ends.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use http_body::Frame;
use http_body_util::BodyExt;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{CompressionEncoding, Streaming};

use super::fields::{Check, Checked};
use super::{PREFIX, Undecoded, Whole, check_length};

/// A longer message has a buffer of its own, which is freed with it.
const SHARED_BYTES_MAX: usize = 64 << 10;
/// The largest data frame that our servers accept. The last frame of a message may begin the next one.
const FRAME_BYTES: usize = 16 << 10;

/// Reserves memory for the unary requests of a service.
#[derive(Clone, Copy, Debug)]
pub struct Meter {
    /// Uncompressed messages up to this length are not counted.
    pub uncounted_bytes: usize,
    /// Takes or skips the next message, which has the given length, and skips the rest of the body.
    pub read: fn(&mut Messages, usize) -> Reading<'_>,
}

/// The result of [`Meter::read`].
pub type Reading<'a> = Pin<Box<dyn Future<Output = Result<(Bytes, Memory), Status>> + Send + 'a>>;

/// The extension of a request that a [`Meter`] has counted.
#[derive(Clone)]
pub enum Memory {
    /// The method must keep this until it returns.
    Reserved(Arc<dyn Any + Send + Sync>),
    /// The message was discarded, and the method gets an empty one, which it must reject.
    Denied,
}

/// The argument of a method whose messages are batches of requests.
pub struct Batches<Q> {
    messages: Messages,
    check: Check,
    kind: PhantomData<fn() -> Q>,
}

impl<Q: Message + Default + 'static> Batches<Q> {
    pub(super) fn new(messages: Messages, check: Check) -> Batches<Q> {
        let kind = PhantomData;
        Batches { messages, check, kind }
    }

    /// Returns the encoded batches, for a [`Decoder`](crate::batch::Decoder).
    pub fn into_messages(self) -> Messages {
        self.messages
    }

    /// Returns the decoded batches, for a server that does not count memory.
    pub(crate) fn into_stream(self) -> Streaming<Q> {
        let (messages, decoder) = (self.messages, Checked::<Q>::new(self.check));
        Streaming::new_request(decoder, messages.body, messages.encoding, Some(messages.bytes_max))
    }
}

/// Reassembles the messages of a body, which data frames may split anywhere.
pub struct Messages {
    body: Body,
    encoding: Option<CompressionEncoding>,
    bytes_max: usize,
    /// Received bytes that were not consumed yet. They start with the prefix of the next message.
    buffer: BytesMut,
}

impl Messages {
    /// `bytes_max` limits each message, before and after decompression.
    pub fn new(body: Body, encoding: Option<CompressionEncoding>, bytes_max: usize) -> Messages {
        Messages {
            body,
            encoding,
            bytes_max,
            buffer: BytesMut::new(),
        }
    }

    /// Waits for the next message's length on the wire. Returns `None` at the end of the body.
    pub async fn next_length(&mut self) -> Result<Option<usize>, Status> {
        if !self.wait_for(PREFIX).await? && self.buffer.is_empty() {
            return Ok(None);
        }
        self.length().map(Some)
    }

    /// Returns true if the message that [`Messages::next_length`] has announced is compressed.
    pub fn is_compressed(&self) -> bool {
        self.buffer.first() == Some(&1)
    }

    /// Waits until the first `bytes` of the announced message have arrived, or all of it.
    pub async fn fill(&mut self, bytes: usize) -> Result<(), Status> {
        let length = self.length()?;
        if self.buffer.len() < PREFIX + length {
            // Allocate once for a long message, which arrives in many frames.
            let spare = if length > SHARED_BYTES_MAX { FRAME_BYTES } else { 0 };
            self.buffer.reserve(PREFIX + length + spare - self.buffer.len());
        }
        let has_arrived = self.wait_for(PREFIX + bytes.min(length)).await?;
        has_arrived.then_some(()).ok_or_else(cut_short)
    }

    /// Waits for the announced message, and returns it decompressed.
    pub async fn take(&mut self) -> Result<Bytes, Status> {
        let (length, is_compressed) = (self.length()?, self.is_compressed());
        self.fill(length).await?;
        let mut framed = self.buffer.split_to(PREFIX + length).freeze();
        if length > SHARED_BYTES_MAX {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        if is_compressed {
            return Box::pin(decompress(framed, self.encoding, self.bytes_max)).await;
        }
        framed.advance(PREFIX);
        Ok(framed)
    }

    /// Reads and discards the announced message, without memory for it.
    pub async fn skip(&mut self) -> Result<(), Status> {
        let mut left = PREFIX + self.length()?;
        while left > self.buffer.len() {
            left -= self.buffer.len();
            self.buffer.clear();
            if !self.wait_for(1).await? {
                return Err(cut_short());
            }
        }
        self.buffer.advance(left);
        Ok(())
    }

    /// Waits for the end of a request that has only one message.
    pub async fn finish(&mut self) -> Result<(), Status> {
        match self.next_length().await? {
            Some(_) => Err(Status::internal("the request has more than one message")),
            None => Ok(()),
        }
    }

    /// Reads until `bytes` bytes are buffered. Returns false if the body ends first.
    async fn wait_for(&mut self, bytes: usize) -> Result<bool, Status> {
        while self.buffer.len() < bytes {
            match self.body.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => self.buffer.extend_from_slice(&data),
                // Trailers are ignored, because they would replace headers that have been checked.
                Some(Err(_)) | None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Parses the next message's prefix.
    fn length(&self) -> Result<usize, Status> {
        let mut prefix = self.buffer.get(..PREFIX).ok_or_else(cut_short)?;
        let flag = prefix.get_u8();
        if flag > u8::from(self.encoding.is_some()) {
            return Err(Status::internal(format!(
                "the message has compression flag {flag}, expected 0, or 1 with the header grpc-encoding"
            )));
        }
        let length = prefix.get_u32() as usize;
        check_length(length, self.bytes_max)?;
        Ok(length)
    }
}

async fn decompress(framed: Bytes, encoding: Option<CompressionEncoding>, bytes_max: usize) -> Result<Bytes, Status> {
    let body = Whole {
        framed: Some(framed),
        trailers: None,
    };
    let mut messages = Streaming::new_request(Undecoded, body, encoding, Some(bytes_max));
    messages.message().await?.ok_or_else(cut_short)
}

fn cut_short() -> Status {
    Status::internal("the request ended in the middle of a message")
}
