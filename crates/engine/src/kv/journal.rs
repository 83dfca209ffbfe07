//! The raw journal: a timestamped copy of each raw write in the ranges that have opted in to change feeds.
//!
//! An entry is in [`CF`] under `j`, the memcomparable region key and the inverted timestamp. That form keeps the entries of a
//! region contiguous for any boundary, and lets SSTs record their newest timestamp as they do for commit records. The value is 0
//! for a delete, or 1 and the stored value.

use base::{Ts, codec};
use bytes::Bytes;

use super::Range;
use crate::{Cf, Engine, Error, Result};

/// The column family that holds the journal.
pub const CF: Cf = Cf::Write;
/// The raw column family whose writes are journaled.
pub const SOURCE_CF: Cf = Cf::RawDefault;

const PREFIX: u8 = b'j';
const DELETE: u8 = 0;
const PUT: u8 = 1;

/// A journaled write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// A region key.
    pub key: Bytes,
    pub ts: Ts,
    /// The stored form of the value, or `None` for a delete.
    pub value: Option<Bytes>,
}

impl Entry {
    /// Returns the engine key and the value.
    pub fn encode(&self) -> (Bytes, Bytes) {
        let mut key = bound(&self.key);
        codec::encode_ts_desc(self.ts, &mut key);
        let value = self.value.as_ref().map_or(vec![DELETE], |value| [&[PUT][..], value].concat());
        (key.into(), value.into())
    }

    /// The inverse of [`Entry::encode`].
    pub fn decode(key: &[u8], value: &Bytes) -> Result<Entry> {
        let decode = || {
            let (encoded, ts) = codec::decode_ts_desc(key.strip_prefix(&[PREFIX])?).ok()?;
            let value = match *value.first()? {
                DELETE => None,
                PUT => Some(value.slice(1..)),
                _ => return None,
            };
            let key = codec::decode_bytes(encoded).ok()?.0.into();
            Some(Entry { key, ts, value })
        };
        decode().ok_or_else(|| Error::Corrupt {
            what: "entry of the raw journal".to_owned(),
        })
    }
}

/// Returns true if an engine key of [`CF`] belongs to the journal.
pub fn is_entry(key: &[u8]) -> bool {
    key.first() == Some(&PREFIX)
}

/// Returns the region key of an entry, or `None` if the engine key does not belong to the journal.
pub fn region_key(key: &[u8]) -> Option<Bytes> {
    Some(codec::decode_bytes(key.strip_prefix(&[PREFIX])?).ok()?.0.into())
}

/// Returns the engine keys that hold the entries of `range`.
pub fn engine_range(range: &Range) -> (Bytes, Bytes) {
    let end = if range.end.is_empty() {
        vec![PREFIX + 1]
    } else {
        bound(&range.end)
    };
    (bound(&range.start).into(), end.into())
}

/// Deletes the entries of `range`. Most ranges have none, and then cost no write.
pub fn clear(engine: &dyn Engine, range: &Range) -> Result<()> {
    let (start, end) = engine_range(range);
    let first = engine
        .snapshot()
        .cursor(CF, &start, &end)
        .and_then(|mut cursor| cursor.next());
    let is_corrupt = |corruption: &crate::Corruption| corruption.cf == CF && corruption.start < end && start < corruption.end;
    if matches!(first, Ok(None)) && !engine.corruptions().iter().any(is_corrupt) {
        return Ok(());
    }
    engine.delete_range(CF, &start, &end)
}

fn bound(region_key: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(codec::encoded_len(region_key.len()) + 9);
    key.push(PREFIX);
    codec::encode_bytes_to(region_key, &mut key);
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &'static str, value: Option<&'static str>) -> Entry {
        Entry {
            key: key.into(),
            ts: Ts(5),
            value: value.map(Bytes::from),
        }
    }

    #[test]
    fn entries_match_the_format_reference() {
        let key = b"jk\0\0\0\0\0\0\0\xf8\xff\xff\xff\xff\xff\xff\xff\xfa";
        for (value, stored) in [(Some("v"), "\x01v"), (Some(""), "\x01"), (None, "\0")] {
            assert_eq!(entry("k", value).encode(), (Bytes::from_static(key), stored.into()));
            assert_eq!(Entry::decode(key, &stored.into()).expect("own encoding"), entry("k", value));
        }
        for stored in ["", "\x02"] {
            assert!(matches!(Entry::decode(key, &stored.into()), Err(Error::Corrupt { .. })));
        }
    }

    #[test]
    fn an_entry_stays_with_its_key_at_a_boundary_that_extends_the_key() {
        let (key, _) = entry("user1", None).encode();
        let (start, end) = engine_range(&Range::new(&"".into(), &"user1\0".into()));
        assert!(start <= key && key < end);
    }
}
