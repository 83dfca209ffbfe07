//! The gRPC code that all RPCs share, so that it is compiled once instead of per method.
//!
//! `build.rs` invokes [`server::service!`] and [`client::client!`] for each service. tonic provides connections and stream
//! decoding. On the wire, each message has a five-byte prefix, and the status follows in the trailers. Incoming messages may be
//! compressed with gzip, which clients use between zones. Outgoing ones are never compressed.
//!
//! Apart from error texts and pages, the behavior equals that of tonic's generated code. `tests/rpc.rs` compares them.

pub mod client;
pub mod fields;
pub mod incoming;
pub mod paged;
pub mod server;
pub mod stream;

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http::HeaderMap;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http_body::{Body, Frame};
use prost::Message;
use tonic::Status;
use tonic::codec::{CompressionEncoding, DecodeBuf, Decoder};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap, MetadataValue};

/// The size of a message's prefix: a compression flag and a big-endian length.
pub const PREFIX: usize = 5;

/// Headers of the protocol itself, which metadata must not set.
const RESERVED: [HeaderName; 5] = [
    HeaderName::from_static("te"),
    CONTENT_TYPE,
    HeaderName::from_static("grpc-message"),
    HeaderName::from_static("grpc-message-type"),
    HeaderName::from_static("grpc-status"),
];

/// Size limits for one message, after decompression.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub received_bytes: usize,
    /// Replaces `received_bytes` on streams whose messages are batches of requests.
    pub joined_bytes: Option<usize>,
    pub sent_bytes: usize,
    /// The client accepts the response in pages.
    pub is_paged: bool,
    /// Counts the memory of unary requests.
    pub meter: Option<incoming::Meter>,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            received_bytes: 4 << 20,
            joined_bytes: None,
            sent_bytes: usize::MAX,
            is_paged: false,
            meter: None,
        }
    }
}

/// A complete body: one prefixed message, followed by trailers in a response.
struct Whole {
    framed: Option<Bytes>,
    trailers: Option<HeaderMap>,
}

impl Body for Whole {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let data = self.framed.take().map(Frame::data);
        let frame = data.or_else(|| self.trailers.take().map(Frame::trailers));
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.framed.is_none() && self.trailers.is_none()
    }
}

/// Encodes `message` and its prefix into a buffer of exactly that size.
fn encode(message: &impl Message, bytes_max: usize) -> Result<Bytes, Status> {
    let mut framed = Vec::new();
    encode_to(message, bytes_max, &mut framed)?;
    Ok(framed.into())
}

/// Appends `message` and its prefix. After an error, `framed` is unchanged.
fn encode_to(message: &impl Message, bytes_max: usize, framed: &mut Vec<u8>) -> Result<(), Status> {
    begin(message.encoded_len(), bytes_max, framed)?;
    message.encode_raw(framed);
    Ok(())
}

/// Reserves space for a message of `length` bytes, and appends its prefix.
fn begin(length: usize, bytes_max: usize, framed: &mut Vec<u8>) -> Result<(), Status> {
    let prefix = prefix(length, bytes_max)?;
    framed.reserve(PREFIX + length);
    framed.extend_from_slice(&prefix);
    Ok(())
}

/// Returns the prefix of an uncompressed message of `length` bytes.
fn prefix(length: usize, bytes_max: usize) -> Result<[u8; PREFIX], Status> {
    check_length(length, bytes_max)?;
    let too_long = |_| Status::resource_exhausted(format!("a message of {length} bytes is too long: at most 4 GiB can be sent"));
    let [a, b, c, d] = u32::try_from(length).map_err(too_long)?.to_be_bytes();
    Ok([0, a, b, c, d])
}

pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

fn check_length(length: usize, bytes_max: usize) -> Result<(), Status> {
    if length <= bytes_max {
        Ok(())
    } else {
        Err(Status::out_of_range(format!(
            "a message of {length} bytes is too long: at most {bytes_max} are allowed"
        )))
    }
}

fn headers(metadata: MetadataMap) -> HeaderMap {
    let mut headers = metadata.into_headers();
    for name in &RESERVED {
        headers.remove(name);
    }
    headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    headers
}

/// Returns the peer's compression, which must be gzip or none. The error for any other lists the accepted ones.
fn encoding(headers: &HeaderMap) -> Result<Option<CompressionEncoding>, Status> {
    match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(None),
        Some(b"gzip") => Ok(Some(CompressionEncoding::Gzip)),
        Some(other) => {
            let mut status = Status::unimplemented(format!(
                "compression \"{}\" is not supported: use gzip or no compression",
                other.escape_ascii()
            ));
            status
                .metadata_mut()
                .insert("grpc-accept-encoding", MetadataValue::from_static("gzip,identity"));
            Err(status)
        }
    }
}

/// Decompresses messages without decoding them.
struct Undecoded;

impl Decoder for Undecoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
