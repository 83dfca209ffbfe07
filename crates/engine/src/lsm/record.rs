//! The WAL's record format: a 48-byte header followed by a body. See `docs/reference/formats.md`.
//!
//! Each record has its own checksums, so a reader can find valid records after a corrupt one. The records also form a chain, in
//! which `prev` names the previous batch. Only an unbroken chain is applied. Header checksums are seeded with the directory's
//! random key, so a user's value cannot be mistaken for a header.
//!
//! A large batch may be compressed into a [frame]. In an encrypted record, the body is the byte [`SEALED`], and
//! then the sealed batch or frame. The checksums cover the stored bytes, so recovery finds the end of the chain without a key.

use std::ops::Range;

use bytes::Bytes;
use crypto::{Key, KeyId, Keyring, Purpose};

use crate::{Cf, Op, frame};

const MAGIC: [u8; 4] = *b"FLR1";
pub const RECORD_HEADER_BYTES: usize = 48;

/// Starts an encrypted body. No change has this tag.
const SEALED: u8 = 0x7f;

/// The maximum size of a body, which is one batch.
const BODY_BYTES_MAX: usize = 1 << 30;

/// A record header. The numbers are batch sequence numbers, and 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// This batch. In a mark, which has an empty body, it is the previous batch.
    pub seqno: u64,
    /// The previous batch. In a mark, it equals `seqno`.
    pub prev: u64,
    /// Every batch up to this one was durable when the record was written.
    pub synced: u64,
    /// Every batch up to this one was in SSTs when the record was written.
    pub flushed: u64,
    body_len: u32,
    body_crc: u32,
}

impl Header {
    pub fn new(seqno: u64, prev: u64, synced: u64, flushed: u64) -> Header {
        Header {
            seqno,
            prev,
            synced,
            flushed,
            body_len: 0,
            body_crc: 0,
        }
    }
}

fn header_crc(key: u32, header: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(key);
    hasher.update(&header[8..RECORD_HEADER_BYTES]);
    hasher.finalize()
}

/// An encoded batch. It does not depend on the sequence number, so a writer prepares it before it takes the writer lock.
#[derive(Default)]
pub struct Body {
    pub bytes: Bytes,
    /// What the WAL stores instead of `bytes`, if it is compressed or encrypted.
    stored: Option<Vec<u8>>,
    /// Of the stored bytes.
    crc: u32,
    pub key: Key,
}

impl Body {
    pub fn encode(ops: &[Op]) -> Body {
        Body::seal(ops, None, Key::default())
    }

    pub fn seal(ops: &[Op], compressor: Option<&frame::Compressor>, key: Key) -> Body {
        let mut bytes = Vec::with_capacity(ops.iter().map(encoded_len).sum());
        ops.iter().for_each(|op| encode_op(op, &mut bytes));
        let compressed = compressor.and_then(|compressor| compressor.compress(&bytes));
        let sealed = key.seal_after(&[SEALED], Purpose::Wal, &[], &[compressed.as_ref().unwrap_or(&bytes)]);
        let stored = sealed.or(compressed);
        Body {
            crc: crc32fast::hash(stored.as_ref().unwrap_or(&bytes)),
            bytes: bytes.into(),
            stored,
            key,
        }
    }

    /// The bytes that follow the record's header.
    pub fn stored(&self) -> &[u8] {
        self.stored.as_deref().unwrap_or(&self.bytes)
    }

    /// Returns where the key and the value of each of the encoded `ops` are. The memtables keep the body instead of copies. They
    /// cannot keep the originals, which are often slices of much larger messages.
    pub fn changes(ops: &[Op]) -> impl Iterator<Item = Change> {
        let mut end = 0;
        ops.iter().map(move |op| {
            end += encoded_len(op);
            let value_at = end - op.value().map_or(0, Bytes::len);
            Change {
                cf: op.cf(),
                key: value_at - op.key().len()..value_at,
                value: op.value().map(|_| value_at..end),
            }
        })
    }
}

/// The place of one change in a [`Body`].
pub struct Change {
    pub cf: Cf,
    pub key: Range<usize>,
    /// `None` for a delete.
    pub value: Option<Range<usize>>,
}

/// Returns the bytes that precede `body` in its record.
pub fn encode_header(key: u32, header: Header, body: &Body) -> [u8; RECORD_HEADER_BYTES] {
    let (body_len, body_crc) = (body.stored().len() as u32, body.crc);
    let mut bytes = [0; RECORD_HEADER_BYTES];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&body_len.to_le_bytes());
    bytes[12..16].copy_from_slice(&body_crc.to_le_bytes());
    for (field, number) in [header.seqno, header.prev, header.synced, header.flushed]
        .into_iter()
        .enumerate()
    {
        bytes[16 + field * 8..24 + field * 8].copy_from_slice(&number.to_le_bytes());
    }
    let crc = header_crc(key, &bytes);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn encoded_len(op: &Op) -> usize {
    let field = |bytes: &Bytes| prost::encoding::encoded_len_varint(bytes.len() as u64) + bytes.len();
    1 + field(op.key()) + op.value().map_or(0, field)
}

fn encode_op(op: &Op, out: &mut Vec<u8>) {
    match op {
        Op::Put { cf, key, value } => {
            out.push(*cf as u8);
            put_len(key.len(), out);
            put_len(value.len(), out);
            out.extend_from_slice(key);
            out.extend_from_slice(value);
        }
        Op::Delete { cf, key } => {
            out.push(DELETE | *cf as u8);
            put_len(key.len(), out);
            out.extend_from_slice(key);
        }
    }
}

const DELETE: u8 = 0x80;

/// Appends a varint: seven bits per byte, lowest first, with the high bit set if more follow.
fn put_len(mut len: usize, out: &mut Vec<u8>) {
    while len >= 0x80 {
        out.push(len as u8 | 0x80);
        len >>= 7;
    }
    out.push(len as u8);
}

fn take_len(bytes: &mut &[u8]) -> Option<usize> {
    let mut len = 0usize;
    for shift in (0..35).step_by(7) {
        let byte = *bytes.split_off_first()?;
        len |= ((byte & 0x7f) as usize) << shift;
        if byte < 0x80 {
            return Some(len);
        }
    }
    None
}

/// A complete record with valid checksums.
pub struct Record<'a> {
    pub header: Header,
    body: &'a [u8],
    /// The size of the header and the body.
    pub len: usize,
}

impl Record<'_> {
    /// Returns true for a mark, which is a header without a batch.
    pub fn is_mark(&self) -> bool {
        self.body.is_empty()
    }

    pub fn key(&self) -> KeyId {
        let header = (self.body.strip_prefix(&[SEALED])).and_then(|record| crypto::Header::split(record).ok());
        header.map_or(KeyId::PLAIN, |(header, _)| header.key)
    }

    /// Decodes the batch. The checksum was valid, so `None` indicates a bug rather than corruption.
    pub fn ops(&self, keyring: &Keyring) -> crypto::Result<Option<Vec<Op>>> {
        match self.body.strip_prefix(&[SEALED]) {
            Some(record) => Ok(decode_batch(&keyring.open_record(Purpose::Wal, &[], record)?)),
            None => keyring.get(KeyId::PLAIN).map(|_| decode_batch(self.body)),
        }
    }
}

fn decode_batch(batch: &[u8]) -> Option<Vec<Op>> {
    if frame::is_frame(batch) {
        decode_ops(&frame::decompress(batch)?)
    } else {
        decode_ops(batch)
    }
}

fn decode_ops(mut rest: &[u8]) -> Option<Vec<Op>> {
    let mut ops = Vec::new();
    while !rest.is_empty() {
        ops.push(decode_op(&mut rest)?);
    }
    Some(ops)
}

fn decode_op(rest: &mut &[u8]) -> Option<Op> {
    let tag = *rest.split_off_first()?;
    let cf = *Cf::ALL.get((tag & !DELETE) as usize)?;
    let key_len = take_len(rest)?;
    if tag & DELETE != 0 {
        return Some(Op::Delete {
            cf,
            key: Bytes::copy_from_slice(rest.split_off(..key_len)?),
        });
    }
    let value_len = take_len(rest)?;
    let key = Bytes::copy_from_slice(rest.split_off(..key_len)?);
    Some(Op::Put {
        cf,
        key,
        value: Bytes::copy_from_slice(rest.split_off(..value_len)?),
    })
}

/// Decodes the header at the start of `bytes`, if it is valid.
pub fn decode_header(key: u32, bytes: &[u8]) -> Option<Header> {
    let header = bytes.get(..RECORD_HEADER_BYTES)?;
    let word = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("four bytes"));
    let number = |field: usize| u64::from_le_bytes(header[16 + field * 8..24 + field * 8].try_into().expect("eight bytes"));
    if header[..4] != MAGIC || word(4) != header_crc(key, header) {
        return None;
    }
    let (seqno, prev, synced, flushed) = (number(0), number(1), number(2), number(3));
    Some(Header {
        seqno,
        prev,
        synced,
        flushed,
        body_len: word(8),
        body_crc: word(12),
    })
}

/// Decodes the record at the start of `bytes`, if it is complete and valid.
pub fn decode(key: u32, bytes: &[u8]) -> Option<Record<'_>> {
    let header = decode_header(key, bytes)?;
    let body_len = header.body_len as usize;
    let body = bytes.get(RECORD_HEADER_BYTES..)?.get(..body_len)?;
    let is_valid = body_len <= BODY_BYTES_MAX && crc32fast::hash(body) == header.body_crc;
    is_valid.then_some(Record {
        header,
        body,
        len: RECORD_HEADER_BYTES + body_len,
    })
}

/// Finds the valid headers at any offset in a corrupt part of the WAL.
pub fn scan_headers(key: u32, bytes: &[u8]) -> impl Iterator<Item = Header> + '_ {
    let starts = (0..bytes.len().saturating_sub(RECORD_HEADER_BYTES - 1)).filter(|&at| bytes[at..at + 4] == MAGIC);
    starts.filter_map(move |at| decode_header(key, &bytes[at..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ops() -> Vec<Op> {
        vec![
            Op::Put {
                cf: Cf::Default,
                key: "k".into(),
                value: vec![7; 300].into(),
            },
            Op::Delete {
                cf: Cf::Local,
                key: "".into(),
            },
            Op::Put {
                cf: Cf::Write,
                key: "".into(),
                value: "".into(),
            },
        ]
    }

    fn encode(key: u32, header: Header, ops: &[Op], out: &mut Vec<u8>) {
        let body = Body::encode(ops);
        for (op, Change { key, value, .. }) in ops.iter().zip(Body::changes(ops)) {
            assert_eq!(body.bytes[key], *op.key());
            assert_eq!(value.map(|value| body.bytes.slice(value)).as_ref(), op.value());
        }
        out.extend(encode_header(key, header, &body));
        out.extend(body.bytes);
    }

    const KEY: u32 = 0xfeed;
    const GOLDEN: &str = concat!(
        "464c523107853e4008000000110779da0900000000000000070000000000000005000000000000000300000000000000",
        "0101016b7683016c",
    );

    #[test]
    fn round_trip() {
        let mut bytes = b"before".to_vec();
        encode(KEY, Header::new(9, 7, 5, 3), &ops(), &mut bytes);
        encode(KEY, Header::new(9, 9, 9, 3), &[], &mut bytes);
        let record = decode(KEY, &bytes[6..]).expect("whole");
        let header = record.header;
        assert_eq!((header.seqno, header.prev, header.synced, header.flushed), (9, 7, 5, 3));
        assert_eq!(record.ops(&Keyring::default()).expect("plain"), Some(ops()));
        assert!(!record.is_mark());
        let mark = decode(KEY, &bytes[6 + record.len..]).expect("whole");
        assert!(mark.is_mark() && mark.header.synced == 9);
        assert_eq!(scan_headers(KEY, &bytes).count(), 2);
        assert!(decode(KEY + 1, &bytes[6..]).is_none(), "another directory's record");
    }

    /// The WALs of released versions must stay readable. `docs/reference/formats.md` shows these bytes.
    #[test]
    fn golden() {
        let mut bytes = Vec::new();
        let ops = [
            Op::Put {
                cf: Cf::Lock,
                key: "k".into(),
                value: "v".into(),
            },
            Op::Delete {
                cf: Cf::Local,
                key: "l".into(),
            },
        ];
        encode(KEY, Header::new(9, 7, 5, 3), &ops, &mut bytes);
        assert_eq!(hex::encode(bytes), GOLDEN);
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_seen() {
        let mut bytes = Vec::new();
        encode(KEY, Header::new(9, 7, 5, 3), &ops(), &mut bytes);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(KEY, &flipped).is_none(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(decode(KEY, &bytes[..len]).is_none(), "cut to {len}");
        }
    }
}
