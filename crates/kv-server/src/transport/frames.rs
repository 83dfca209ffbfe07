//! The framing of Raft messages. A connection starts with [`PREFACE`]. Each frame is a 4-byte big-endian length and a
//! `RaftBatch`. A receiver that rejects a frame sends the reason in a text frame and closes the connection. HTTP/2 would cost
//! several times as much CPU time.

use bytes::{BufMut as _, BytesMut};
use prost::Message as _;
use proto::ferrite_raft::RaftBatch;
use tokio_util::codec::LengthDelimitedCodec;

use super::MESSAGE_MAX;

/// The first bytes of a connection. They distinguish it from HTTP, whose requests never start with a lowercase letter.
pub const PREFACE: &[u8; 8] = b"ferraft1";
/// The buffer of a larger frame is freed, or each connection would keep one of the largest size that it has ever carried.
pub const REUSED_BYTES_MAX: usize = 2 << 20;

/// Returns the codec that reads frames.
pub fn codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(MESSAGE_MAX).new_codec()
}

/// Appends a frame.
pub fn put(batch: &RaftBatch, into: &mut BytesMut) {
    let len = batch.encoded_len();
    into.reserve(size_of::<u32>() + len);
    into.put_u32(len as u32);
    batch.encode(into).expect("the capacity was reserved");
}
