//! Encodes responses and scanned pairs as they arise.
//!
//! prost computes the length of a message again at each level that contains it, and needs all of its parts as values first.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len, message};

use crate::kvrpcpb::{HealthFeedback, KvPair, ScanResponse};
use crate::rpc::PREFIX;
use crate::rpc::stream::Framed;
use crate::tikvpb::batch_commands_response::response::Cmd;

/// The tag of the pairs in `ScanResponse` and `RawScanResponse`.
const PAIRS: u32 = 2;
/// A chunk has capacity for this many pairs of the size of its first one, within [`CHUNK_BYTES`].
const CHUNK_PAIRS: usize = 64;
const CHUNK_BYTES: usize = 32 << 10;

/// Covers the key and the length of the IDs, and one more ID.
const IDS_OVERHEAD: usize = 16;
/// A message reserves at most this much for responses that it only expects.
const RESERVED_BYTES_MAX: usize = 1 << 20;
/// The unused capacity that any finished message may keep.
const SPARE_BYTES: usize = 4 << 10;

/// The pairs of a scan, encoded as in its response.
#[derive(Debug, Default)]
pub struct Pairs {
    /// Each has whole pairs and never grows, so a long scan does not copy its earlier pairs.
    chunks: Vec<Vec<u8>>,
    len: usize,
}

/// A `BatchCommandsResponse` that is being built.
#[derive(Default)]
pub struct Responses {
    /// Empty, or space for the gRPC prefix followed by the responses.
    framed: Vec<u8>,
    packed_ids: Vec<u8>,
    len: usize,
    health_feedback: Option<HealthFeedback>,
}

impl Pairs {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn encoded_len(&self) -> usize {
        self.chunks.iter().map(Vec::len).sum()
    }

    /// Appends a `KvPair` without an error. The last argument has the two fields of its expiry. Zero is absent.
    #[inline]
    pub fn push(&mut self, key: &[u8], value: &[u8], commit_ts: u64, (seconds, ms): (u64, u64)) {
        let bytes_len = |tag, bytes: &[u8]| if bytes.is_empty() { 0 } else { field_len(tag, bytes.len()) };
        let number_len = |tag, number: u64| match number {
            0 => 0,
            _ => key_len(tag) + encoded_len_varint(number),
        };
        let numbers_len = number_len(4, commit_ts) + number_len(1000, seconds) + number_len(1001, ms);
        let length = bytes_len(2, key) + bytes_len(3, value) + numbers_len;
        let chunk = self.chunk_for_pair(field_len(PAIRS, length));
        begin_field(PAIRS, length, chunk);
        for (tag, bytes) in [(2, key), (3, value)] {
            if !bytes.is_empty() {
                begin_field(tag, bytes.len(), chunk);
                chunk.extend_from_slice(bytes);
            }
        }
        for (tag, number) in [(4, commit_ts), (1000, seconds), (1001, ms)] {
            if number != 0 {
                encode_key(tag, WireType::Varint, chunk);
                encode_varint(number, chunk);
            }
        }
    }

    /// Appends any pair, more slowly.
    pub fn push_pair(&mut self, pair: &KvPair) {
        message::encode(PAIRS, pair, self.chunk_for_pair(message::encoded_len(PAIRS, pair)));
    }

    /// Returns the pairs as values, which share the encoded bytes.
    pub fn decode(self) -> Vec<KvPair> {
        let mut response = ScanResponse::default();
        response.pairs.reserve_exact(self.len);
        for chunk in self.chunks {
            response.merge(Bytes::from(chunk)).expect("a chunk has whole pairs");
        }
        response.pairs
    }

    /// Counts a pair of `bytes` bytes, and returns the chunk for it.
    #[inline]
    fn chunk_for_pair(&mut self, bytes: usize) -> &mut Vec<u8> {
        if self.chunks.last().is_none_or(|last| last.capacity() - last.len() < bytes) {
            let pairs = (CHUNK_BYTES / bytes).clamp(1, CHUNK_PAIRS);
            self.chunks.push(Vec::with_capacity(pairs * bytes));
        }
        self.len += 1;
        self.chunks.last_mut().expect("there is a chunk")
    }
}

impl Responses {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns about the size of the message so far.
    pub fn bytes(&self) -> usize {
        self.framed.len()
    }

    /// Appends the response to the command `id`. Only a scan or a raw scan may have `pairs`, which follow those in `response`.
    /// `following` estimates how many more responses the message will get.
    pub fn push(&mut self, id: u64, response: Option<&Cmd>, pairs: &Pairs, following: usize) {
        let is_scan = matches!(response, Some(Cmd::Scan(_) | Cmd::RawScan(_)));
        assert!(is_scan || pairs.is_empty(), "only the response to a scan has encoded pairs");
        match response {
            Some(Cmd::Get(get)) => self.push_command(1, get, pairs, following),
            Some(Cmd::Scan(scan)) => self.push_command(2, scan, pairs, following),
            Some(Cmd::Prewrite(prewrite)) => self.push_command(3, prewrite, pairs, following),
            Some(Cmd::RawGet(get)) => self.push_command(13, get, pairs, following),
            Some(Cmd::RawScan(scan)) => self.push_command(19, scan, pairs, following),
            Some(other) => {
                self.begin_response(other.encoded_len(), following);
                other.encode(&mut self.framed);
            }
            None => self.begin_response(0, following),
        }
        // client-go reads the feedback from the enclosing message.
        if let Some(Cmd::GetHealthFeedback(health)) = response {
            self.health_feedback = health.health_feedback;
        }
        encode_varint(id, &mut self.packed_ids);
        self.len += 1;
    }

    /// Returns the message, unless it has no response, and starts the next one.
    pub fn finish(&mut self) -> Option<Framed> {
        if std::mem::take(&mut self.len) == 0 {
            return None;
        }
        let mut framed = std::mem::take(&mut self.framed);
        begin_field(2, self.packed_ids.len(), &mut framed);
        framed.append(&mut self.packed_ids);
        if let Some(feedback) = self.health_feedback.take() {
            message::encode(4, &feedback, &mut framed);
        }
        // The memory budget of responses counts only the length.
        if framed.capacity() > 2 * framed.len() + SPARE_BYTES {
            framed.shrink_to_fit();
        }
        Some(Framed(framed))
    }

    fn push_command(&mut self, tag: u32, command: &impl Message, pairs: &Pairs, following: usize) {
        let length = command.encoded_len() + pairs.encoded_len();
        self.begin_response(field_len(tag, length), following);
        begin_field(tag, length, &mut self.framed);
        command.encode_raw(&mut self.framed);
        for chunk in &pairs.chunks {
            self.framed.extend_from_slice(chunk);
        }
    }

    /// Begins an entry of `responses`. It also reserves space for the IDs, so that they do not make a large message grow.
    fn begin_response(&mut self, length: usize, following: usize) {
        let bytes = field_len(1, length) + IDS_OVERHEAD;
        if self.framed.is_empty() {
            let expected = bytes.saturating_mul(following).min(RESERVED_BYTES_MAX);
            self.framed.reserve(PREFIX + bytes + expected);
            self.framed.extend_from_slice(&[0; PREFIX]);
        }
        self.framed.reserve(bytes + self.packed_ids.len());
        begin_field(1, length, &mut self.framed);
    }
}

/// Returns the encoded size of a field whose value has `length` bytes and a length prefix.
#[inline]
fn field_len(tag: u32, length: usize) -> usize {
    key_len(tag) + encoded_len_varint(length as u64) + length
}

#[inline]
fn begin_field(tag: u32, length: usize, out: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}
