//! Reads commit records for scans, without an allocation for the ordinary ones. The format is [`Write::encode`]'s.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;

use crate::error::Result;
use crate::fields::{EXPIRES_AT, EXPIRES_AT_MS};
use crate::write::{Write, WriteKind};

/// The fields of a [`Write`] that scans use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peeked<'a> {
    pub kind: WriteKind,
    pub start_ts: Ts,
    pub expires_at: Expiry,
    pub short_value: Option<&'a [u8]>,
}

impl<'a> Peeked<'a> {
    pub fn of(write: &'a Write) -> Peeked<'a> {
        Peeked {
            kind: write.kind,
            start_ts: write.start_ts,
            expires_at: write.expires_at,
            short_value: write.short_value.as_deref(),
        }
    }
}

/// Reads a put or a delete whose only optional fields are an expiry, a source of up to three bytes and a short value or the
/// sweep's mark, which nearly all are.
#[inline]
pub fn peek(record: &[u8]) -> Option<Peeked<'_>> {
    let (kind, rest) = match record {
        [b'P', rest @ ..] => (WriteKind::Put, rest),
        [b'D', rest @ ..] => (WriteKind::Delete, rest),
        _ => return None,
    };
    let (start_ts, fields) = rest.split_first_chunk()?;
    let (expires_at, fields) = match fields {
        [EXPIRES_AT, rest @ ..] => {
            let (seconds, rest) = rest.split_first_chunk()?;
            (Expiry::from_seconds(u64::from_be_bytes(*seconds)), rest)
        }
        [EXPIRES_AT_MS, rest @ ..] => {
            let (ms, rest) = rest.split_first_chunk()?;
            (Expiry::from_ms(u64::from_be_bytes(*ms)), rest)
        }
        _ => (Expiry::NEVER, fields),
    };
    let fields = match fields {
        [b't', 0..0x80, rest @ ..]
        | [b't', 0x80..=0xFF, 1..0x80, rest @ ..]
        | [b't', 0x80..=0xFF, 0x80..=0xFF, 1..0x80, rest @ ..] => rest,
        _ => fields,
    };
    let short_value = match fields {
        [] | [b'x'] => None,
        [b'v', len @ 0..0x80, value @ ..] if value.len() == usize::from(*len) => Some(value),
        [b'v', low @ 0x80..=0xFF, 1, value @ ..] if value.len() == usize::from(*low) => Some(value),
        _ => return None,
    };
    Some(Peeked {
        kind,
        start_ts: Ts(u64::from_be_bytes(*start_ts)),
        expires_at,
        short_value,
    })
}

/// Returns the kind, the `start_ts` and the expiry of any record.
#[inline]
pub fn header(record: &[u8]) -> Result<(WriteKind, Ts, Expiry)> {
    match peek(record) {
        Some(peeked) => Ok((peeked.kind, peeked.start_ts, peeked.expires_at)),
        None => decode(record).map(|write| (write.kind, write.start_ts, write.expires_at)),
    }
}

pub fn decode(record: &[u8]) -> Result<Write> {
    Write::decode(&Bytes::copy_from_slice(record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_records_take_the_path_without_allocation() {
        let put = |len| Write::new(WriteKind::Put, Ts(5), Some(vec![7; len].into()));
        let with_source = [1, 1 << 8, 1 << 16].map(|txn_source| Write { txn_source, ..put(1) });
        let without_value = [WriteKind::Put, WriteKind::Delete].map(|kind| Write::new(kind, Ts(5), None));
        for write in (0..=255).map(put).chain(with_source).chain(without_value) {
            for expires_at in [0, 7_000, 7_001].map(Expiry::from_ms) {
                let write = Write {
                    expires_at,
                    ..write.clone()
                };
                assert_eq!(peek(&write.encode()), Some(Peeked::of(&write)));
            }
        }
    }
}
