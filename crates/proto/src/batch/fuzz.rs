//! The entry point of the fuzz target `batch_commands`.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message;

use super::{Command, Decoder};
use crate::tikvpb::BatchCommandsRequest;
use crate::tikvpb::batch_commands_request::Request;

/// Panics if [`Decoder`] reads `data` itself, with another result than prost. Returns false if it leaves `data` to prost.
pub fn decode(data: &[u8]) -> bool {
    let (message, mut commands) = (Bytes::copy_from_slice(data), VecDeque::new());
    if Decoder::default().try_decode(&message, &mut commands).is_none() {
        return false;
    }
    let request = |command: Command| Request {
        cmd: command.into_request(),
    };
    let decoded = BatchCommandsRequest {
        request_ids: commands.iter().map(|command| command.id).collect(),
        requests: commands.into_iter().map(request).collect(),
    };
    match BatchCommandsRequest::decode(message) {
        // Compare the encodings, because a float may be NaN.
        Ok(expected) => assert!(
            decoded.encode_to_vec() == expected.encode_to_vec(),
            "decoded {decoded:?}, expected {expected:?}"
        ),
        // prost counts its 100 levels from the field that it is given, so unknown groups can be nested a few levels deeper.
        Err(error) => assert!(error.to_string().contains("recursion limit"), "{error}: {decoded:?}"),
    }
    true
}
