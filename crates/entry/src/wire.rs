//! Reads and writes the few protobuf fields that routing needs. The rest of a message is copied as it is.

use bytes::BufMut as _;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};
use proto::errorpb;

/// The size of a gRPC message's prefix: a compression flag and a big-endian length.
pub const PREFIX: usize = 5;

/// The fields of both `BatchCommandsRequest` and `BatchCommandsResponse`.
pub const BATCH_ENTRIES: u32 = 1;
const BATCH_IDS: u32 = 2;

/// The value of a field.
pub enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    Other,
}

/// Iterates over the fields of a message. It stops at malformed data, which then remains in the slice.
pub struct Fields<'a>(pub &'a [u8]);

/// Finds the IDs in a store's batch that passes by in pieces, starting with its prefix.
pub struct IdFinder {
    /// The fields with IDs.
    kept: Vec<u8>,
    /// The start of the next field. In a batch, that is two varints: a key, and then a number or a length.
    head: Vec<u8>,
    /// The rest of the current field's value.
    bytes_left: usize,
    is_kept: bool,
}

/// What the context of a request names. Zero is absent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Target {
    pub region: u64,
    pub store: u64,
}

/// A `BatchCommandsRequest` or `BatchCommandsResponse` that is being built.
pub struct Batch {
    framed: Vec<u8>,
    packed_ids: Vec<u8>,
}

impl<'a> Iterator for Fields<'a> {
    type Item = (u32, Value<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let mut rest = self.0;
        // prost would allocate an error.
        if rest.is_empty() {
            return None;
        }
        let (tag, kind) = decode_key(&mut rest).ok()?;
        let value = match kind {
            WireType::Varint => Value::Number(decode_varint(&mut rest).ok()?),
            WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                let (value, after) = rest.split_at_checked(length)?;
                rest = after;
                Value::Bytes(value)
            }
            _ => {
                skip_field(kind, tag, &mut rest, DecodeContext::default()).ok()?;
                Value::Other
            }
        };
        self.0 = rest;
        Some((tag, value))
    }
}

impl Default for IdFinder {
    fn default() -> IdFinder {
        IdFinder {
            kept: Vec::new(),
            head: Vec::new(),
            bytes_left: PREFIX,
            is_kept: false,
        }
    }
}

impl IdFinder {
    pub fn push(&mut self, mut piece: &[u8]) {
        loop {
            let (value, rest) = piece.split_at(self.bytes_left.min(piece.len()));
            self.bytes_left -= value.len();
            if self.is_kept {
                self.kept.extend_from_slice(value);
            }
            let Some((byte, rest)) = rest.split_first() else { return };
            piece = rest;
            self.head.push(*byte);
            self.maybe_begin_value();
        }
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> {
        batch_ids(&self.kept)
    }

    fn maybe_begin_value(&mut self) {
        let mut head = &self.head[..];
        let (Ok((tag, kind)), Ok(number)) = (decode_key(&mut head), decode_varint(&mut head)) else {
            return;
        };
        self.bytes_left = if kind == WireType::LengthDelimited {
            number as usize
        } else {
            0
        };
        self.is_kept = tag == BATCH_IDS;
        if self.is_kept {
            self.kept.extend_from_slice(&self.head);
        }
        self.head.clear();
    }
}

impl Target {
    /// Reads the `kvrpcpb.Context` in the first field of `request`. The store checks it again.
    pub fn of(request: &[u8]) -> Target {
        let context = nested(request, 1).unwrap_or_default();
        Target {
            region: number(context, 1),
            store: nested(context, 3).map_or(0, |peer| number(peer, 2)),
        }
    }
}

impl Batch {
    /// Reserves space for `entries` entries that have `bytes` bytes together.
    pub fn with_capacity(entries: usize, bytes: usize) -> Batch {
        // Covers the key, the length and the ID of an entry of ordinary size.
        const OVERHEAD: usize = 12;
        let mut framed = Vec::with_capacity(PREFIX + bytes + OVERHEAD * (entries + 1));
        framed.put_bytes(0, PREFIX);
        let packed_ids = Vec::with_capacity(entries * 4);
        Batch { framed, packed_ids }
    }

    pub fn push(&mut self, id: u64, entry: &[u8]) {
        put_field(BATCH_ENTRIES, entry, &mut self.framed);
        encode_varint(id, &mut self.packed_ids);
    }

    /// Returns the message with its prefix.
    pub fn finish(mut self) -> Vec<u8> {
        put_field(BATCH_IDS, &self.packed_ids, &mut self.framed);
        let length = (self.framed.len() - PREFIX) as u32;
        self.framed[1..PREFIX].copy_from_slice(&length.to_be_bytes());
        self.framed
    }
}

/// Returns the first message or string with this tag.
pub fn nested(message: &[u8], tag: u32) -> Option<&[u8]> {
    Fields(message).find_map(|field| match field {
        (found, Value::Bytes(value)) if found == tag => Some(value),
        _ => None,
    })
}

/// Returns the first number with this tag, or zero.
pub fn number(message: &[u8], tag: u32) -> u64 {
    let found = Fields(message).find_map(|field| match field {
        (found, Value::Number(value)) if found == tag => Some(value),
        _ => None,
    });
    found.unwrap_or(0)
}

/// Returns the request IDs of a batch, which may be packed or not.
pub fn batch_ids(batch: &[u8]) -> impl Iterator<Item = u64> {
    Fields(batch).flat_map(|field| {
        let (single, mut packed) = match field {
            (BATCH_IDS, Value::Number(id)) => (Some(id), &batch[..0]),
            (BATCH_IDS, Value::Bytes(packed)) => (None, packed),
            _ => (None, &batch[..0]),
        };
        let next = move || {
            if packed.is_empty() {
                None
            } else {
                decode_varint(&mut packed).ok()
            }
        };
        single.into_iter().chain(std::iter::from_fn(next))
    })
}

/// Returns a message whose only field is `value`.
pub fn field(tag: u32, value: &[u8]) -> Vec<u8> {
    let mut message = Vec::new();
    put_field(tag, value, &mut message);
    message
}

/// Returns a response whose only field is a region error.
pub fn region_error(tag: u32, error: &errorpb::Error) -> Vec<u8> {
    field(tag, &error.encode_to_vec())
}

/// Returns `message` with its prefix.
pub fn framed(message: &[u8]) -> Vec<u8> {
    let mut framed = Vec::with_capacity(PREFIX + message.len());
    framed.put_u8(0);
    framed.put_u32(message.len() as u32);
    framed.extend_from_slice(message);
    framed
}

fn put_field(tag: u32, value: &[u8], out: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(value.len() as u64, out);
    out.extend_from_slice(value);
}
