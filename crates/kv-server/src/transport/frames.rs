//! How raft messages lie on their connection: [`PREFACE`], then frames of four bytes of length (big-endian) and a `RaftBatch`. A receiver that
//! refuses one says why, in a frame of text, and closes. HTTP/2 would do the same for several times the work.

use bytes::{BufMut as _, BytesMut};
use prost::Message as _;
use proto::ferrite_raft::RaftBatch;
use tokio_util::codec::LengthDelimitedCodec;

use super::MESSAGE_MAX;

/// What a connection begins with; no request of HTTP begins with a small letter.
pub const PREFACE: &[u8; 8] = b"ferraft1";

/// Reads frames.
pub fn codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(MESSAGE_MAX).new_codec()
}

/// Appends a frame.
pub fn put(batch: &RaftBatch, into: &mut BytesMut) {
    let len = batch.encoded_len();
    into.reserve(size_of::<u32>() + len);
    into.put_u32(len as u32);
    batch.encode(into).expect("there is room");
}
