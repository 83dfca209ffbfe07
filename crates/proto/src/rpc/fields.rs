//! Limits the number of fields in a message before it is decoded. An empty list entry takes two bytes on the wire, but up to 200
//! in memory.

use bytes::Buf;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;
use tonic::codec::{DecodeBuf, Decoder};
use tonic_prost::ProstDecoder;

/// The number of fields, including list entries, that any message may have. Messages too short to exceed it are not scanned.
const FIELDS_MAX: usize = 1 << 18;
/// Each this many bytes allow one more field, so the number of keys of ordinary size is unlimited.
const FIELD_BYTES: usize = 16;
/// The limit of requests and request IDs in one batch.
const JOINED_MAX: usize = 1 << 16;

pub type Check = fn(&[u8]) -> Result<(), Status>;

/// Decodes the messages of a stream that pass a check.
pub struct Checked<Q> {
    check: Check,
    decoder: ProstDecoder<Q>,
}

impl<Q: Message + Default> Checked<Q> {
    pub fn new(check: Check) -> Checked<Q> {
        let decoder = ProstDecoder::default();
        Checked { check, decoder }
    }
}

impl<Q: Message + Default> Decoder for Checked<Q> {
    type Item = Q;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Q>, Status> {
        // The buffer is contiguous.
        (self.check)(message.chunk())?;
        self.decoder.decode(message)
    }
}

/// Rejects a request that would take far more memory than its encoded size.
pub fn check(message: &[u8]) -> Result<(), Status> {
    check_depth(message, 1)
}

/// Like [`check`] for a batch, in which each request is nested two levels deep.
pub fn check_joined(message: &[u8]) -> Result<(), Status> {
    if message.len() / 2 > JOINED_MAX && Fields(message).nth(JOINED_MAX).is_some() {
        return Err(too_many(JOINED_MAX, message));
    }
    check_depth(message, 3)
}

fn check_depth(message: &[u8], depth: usize) -> Result<(), Status> {
    let fields_max = FIELDS_MAX + message.len() / FIELD_BYTES;
    if message.len() / 2 > fields_max && count(message, depth) > fields_max {
        Err(too_many(fields_max, message))
    } else {
        Ok(())
    }
}

fn too_many(fields_max: usize, message: &[u8]) -> Status {
    let bytes = message.len();
    Status::out_of_range(format!(
        "a message of {bytes} bytes has too many fields: at most {fields_max} are allowed"
    ))
}

/// Counts fields down to `depth` levels of nested messages. A string that parses as a message counts as one.
fn count(message: &[u8], depth: usize) -> usize {
    match depth {
        1 => Fields(message).count(),
        _ => Fields(message).map(|field| 1 + count(field, depth - 1)).sum(),
    }
}

/// Iterates over the contents of a message's fields, which are empty for numbers. It stops at malformed data, as decoding does.
struct Fields<'a>(&'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (tag, kind) = decode_key(&mut self.0).ok()?;
        if kind != WireType::LengthDelimited {
            skip_field(kind, tag, &mut self.0, DecodeContext::default()).ok()?;
            return Some(&[]);
        }
        let length = decode_varint(&mut self.0).ok()?;
        let (field, rest) = self.0.split_at_checked(usize::try_from(length).ok()?)?;
        self.0 = rest;
        Some(field)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use tonic::Code;

    use super::*;
    use crate::kvrpcpb::{KvPair, RawBatchPutRequest};
    use crate::tikvpb::BatchCommandsRequest;
    use crate::tikvpb::batch_commands_request::{Request, request::Cmd};

    fn put(pairs: usize, value: &'static [u8]) -> RawBatchPutRequest {
        let pair = KvPair {
            value: value.into(),
            ..Default::default()
        };
        RawBatchPutRequest {
            pairs: vec![pair; pairs],
            ..Default::default()
        }
    }

    fn joined(requests: Vec<Option<Cmd>>) -> Vec<u8> {
        let request_ids = (0..requests.len() as u64).collect();
        let requests = requests.into_iter().map(|cmd| Request { cmd }).collect();
        BatchCommandsRequest { requests, request_ids }.encode_to_vec()
    }

    #[test]
    fn messages_with_too_many_fields_are_rejected() {
        let code = |checked: Result<(), Status>| checked.map_err(|status| status.code());
        let (tiny, usual) = (put(FIELDS_MAX * 2, b""), put(FIELDS_MAX * 2, b"a value of a usual length"));
        assert_eq!(code(check(&tiny.encode_to_vec())), Err(Code::OutOfRange));
        assert_eq!(code(check(&usual.encode_to_vec())), Ok(()));

        let few = put(FIELDS_MAX / 2, b"");
        let [few, usual] = [few, usual].map(|put| Some(Cmd::RawBatchPut(put)));
        assert_eq!(code(check_joined(&joined(vec![few.clone(); 4]))), Err(Code::OutOfRange));
        assert_eq!(code(check_joined(&joined(vec![few, usual]))), Ok(()));
        assert_eq!(code(check_joined(&joined(vec![None; JOINED_MAX]))), Err(Code::OutOfRange));
        assert_eq!(code(check_joined(&joined(vec![None; 1024]))), Ok(()));
    }

    #[test]
    fn a_broken_message_is_left_to_the_decoder() {
        for broken in [&b"\xff\xff"[..], b"\x0a\x05abc", b"\x0b\x0a\x01a", b"\x08"] {
            assert_eq!(Fields(broken).count(), 0, "{broken:?}");
            assert!(check_joined(broken).is_ok());
        }
    }
}
