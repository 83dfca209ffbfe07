//! gRPC for our services and their clients: all that is the same for every RPC, and therefore compiled once, here.
//!
//! `build.rs` writes a [`server::service!`] and a [`client::client!`] for each service of `proto/*.proto`. Connections and stream
//! decoding are tonic's. On the wire each message stands behind five bytes (whether it is compressed, and its length), and the outcome
//! comes last, in the trailers. Messages may come compressed by gzip, with which clients save traffic between zones; ours go as they
//! are. Invariant: but for the words of errors, both sides hear what tonic's own code would say
//! (`tests/rpc.rs` has it beside ours).

pub mod client;
mod fields;
pub mod server;
mod stream;

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};
use http::HeaderMap;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http_body::{Body, Frame};
use prost::Message;
use tonic::Status;
use tonic::codec::{CompressionEncoding, DecodeBuf, Decoder};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap, MetadataValue};

/// Bytes in front of a message: whether it is compressed, and its length, big-endian.
const PREFIX: usize = 5;

/// Names that are the protocol's: metadata may not set them.
const RESERVED: [HeaderName; 5] = [
    HeaderName::from_static("te"),
    CONTENT_TYPE,
    HeaderName::from_static("grpc-message"),
    HeaderName::from_static("grpc-message-type"),
    HeaderName::from_static("grpc-status"),
];

/// How long one message may be, also once it is inflated.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub received_bytes: usize,
    /// As received, but on a stream, if its messages join requests.
    pub joined_bytes: Option<usize>,
    pub sent_bytes: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            received_bytes: 4 << 20,
            joined_bytes: None,
            sent_bytes: usize::MAX,
        }
    }
}

/// A body that is there as a whole: one message with its prefix, and trailers if it is an answer.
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

/// `message` behind its prefix, in a buffer of exactly their length.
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
    check_length(length, bytes_max)?;
    let too_long = |_| Status::resource_exhausted(format!("a message of {length} bytes is too long: at most 4 GiB can be sent"));
    let announced = u32::try_from(length).map_err(too_long)?;
    framed.reserve(PREFIX + length);
    framed.put_u8(0);
    framed.put_u32(announced);
    Ok(())
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

fn check_length(length: usize, bytes_max: usize) -> Result<(), Status> {
    match length <= bytes_max {
        true => Ok(()),
        false => Err(Status::out_of_range(format!(
            "a message of {length} bytes is too long: at most {bytes_max} are allowed"
        ))),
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

/// How the other side compresses messages: by gzip or not at all. One that has another way hears of these.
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

/// Takes messages as they came, but inflated.
struct Undecoded;

impl Decoder for Undecoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
