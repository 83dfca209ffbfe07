//! The keys of a pool's records. `docs/reference/formats.md` specifies them.
//!
//! Every key starts with the pool's prefix, a zero byte and a tag:
//!
//! | Tag | Rest of the key | Value |
//! |---|---|---|
//! | `k` | database, name | A [`Value`](crate::value::Value): the *head* of a Redis key |
//! | `e` | collection ID, subkey | An element of a large collection |
//! | `t` | time, database, name | Nothing: the expiry index |
//! | `g` | time, collection ID | Where the deletion of a dropped collection's elements continues |
//! | `s` | database | Nothing: locked by transactions that list keys and then write |
//! | `m` | | Reserved: a pool can have such records, which nothing reads |

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

/// Longer names and subkeys are folded, because the cluster limits a key to 8 KiB.
pub(crate) const FOLD_BYTES: usize = 4096;

/// A value that never repeats: a transaction's start timestamp and a counter. It identifies a collection, or one state of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp(pub [u8; 12]);

impl Stamp {
    pub fn new(start_ts: u64, counter: u32) -> Stamp {
        let mut bytes = [0; 12];
        bytes[..8].copy_from_slice(&start_ts.to_be_bytes());
        bytes[8..].copy_from_slice(&counter.to_be_bytes());
        Stamp(bytes)
    }
}

/// A half-open range of keys or subkeys. Both ends are bounded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub start: Bytes,
    pub end: Bytes,
}

impl Span {
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Span {
        Span {
            start: start.into(),
            end: end.into(),
        }
    }

    /// Returns the keys that start with `prefix`, which must contain a byte below 255.
    pub fn prefix(prefix: impl Into<Bytes>) -> Span {
        let start = prefix.into();
        let end = base::codec::prefix_end(&start).expect("the prefix contains a tag");
        Span::new(start, end)
    }

    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && *key < self.end[..]
    }

    pub fn intersect(&self, other: &Span) -> Span {
        Span::new((&self.start).max(&other.start).clone(), (&self.end).min(&other.end).clone())
    }

    /// Removes `key` and everything that a scan visits before it.
    pub fn advance(&mut self, key: &Bytes, direction: Direction) {
        match direction {
            Direction::Forward => self.start = successor(key),
            Direction::Backward => self.end = key.clone(),
        }
    }
}

/// The order of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

impl Direction {
    pub fn reversed(self) -> Direction {
        match self {
            Direction::Forward => Direction::Backward,
            Direction::Backward => Direction::Forward,
        }
    }
}

/// The lists of records that the sweeper must visit. Their keys start with the time at which they are due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Index {
    Expiry = b't',
    Garbage = b'g',
}

/// Returns the smallest key after `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Shortens a long name to its first [`FOLD_BYTES`] and its SHA-256. Folding keeps the order of names that differ before the cut.
pub(crate) fn fold(name: &[u8]) -> Cow<'_, [u8]> {
    if name.len() > FOLD_BYTES {
        [&name[..FOLD_BYTES], &Sha256::digest(name)[..]].concat().into()
    } else {
        name.into()
    }
}

/// Returns the hash in a member's subkey: FNV-1a, and a multiplication that carries the last bytes into the high bits.
pub(crate) fn hash(name: &[u8]) -> u32 {
    let hash = name.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    });
    ((hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}

/// Builds the record keys of one pool.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    prefix: Bytes,
}

impl Layout {
    pub fn new(prefix: Bytes) -> Layout {
        Layout { prefix }
    }

    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    pub fn head(&self, db: u8, name: &[u8]) -> Bytes {
        self.key(b'k', &[db], &fold(name))
    }

    /// Returns the heads whose names start with `prefix`, and possibly more if `prefix` is long.
    pub fn heads(&self, db: u8, prefix: &[u8]) -> Span {
        Span::prefix(self.key(b'k', &[db], &prefix[..prefix.len().min(FOLD_BYTES)]))
    }

    pub fn database(&self, head: &[u8]) -> u8 {
        head[self.root_len()]
    }

    /// Returns the database and the folded name of a head.
    pub fn parse_head(&self, head: &Bytes) -> (u8, Bytes) {
        (self.database(head), head.slice(self.root_len() + 1..))
    }

    /// Returns the key of an element. `subkey` must be folded.
    pub fn element(&self, id: Stamp, subkey: &[u8]) -> Bytes {
        self.key(b'e', &id.0, subkey)
    }

    pub fn elements(&self, id: Stamp) -> Span {
        Span::prefix(self.element(id, &[]))
    }

    /// Returns the keys of the elements with these folded subkeys.
    pub fn element_span(&self, id: Stamp, subkeys: &Span) -> Span {
        Span::new(self.element(id, &subkeys.start), self.element(id, &subkeys.end))
    }

    /// Returns the collection of an element, or `None` for any other record.
    pub fn collection_of(&self, key: &[u8]) -> Option<Stamp> {
        let rest = key.strip_prefix(&self.prefix[..])?.strip_prefix(b"\0e")?;
        rest.first_chunk().copied().map(Stamp)
    }

    /// Returns the folded subkey of an element.
    pub fn parse_element(&self, key: &Bytes) -> Bytes {
        key.slice(self.root_len() + size_of::<Stamp>()..)
    }

    pub fn expiry(&self, time_ms: u64, head: &[u8]) -> Bytes {
        self.key(Index::Expiry as u8, &time_ms.to_be_bytes(), &head[self.root_len()..])
    }

    /// Returns the entries of an index that are due in a range of Unix milliseconds.
    pub fn due(&self, index: Index, times_ms: Range<u64>) -> Span {
        let bound = |time_ms: u64| self.key(index as u8, &time_ms.to_be_bytes(), &[]);
        Span::new(bound(times_ms.start), bound(times_ms.end))
    }

    /// Returns the time and the head of an index entry.
    pub fn parse_expiry(&self, key: &[u8]) -> Option<(u64, Bytes)> {
        let (time, rest) = key.get(self.root_len()..)?.split_first_chunk()?;
        (!rest.is_empty()).then(|| (u64::from_be_bytes(*time), self.key(b'k', rest, &[])))
    }

    pub fn garbage(&self, time_ms: u64, id: Stamp) -> Bytes {
        self.key(Index::Garbage as u8, &time_ms.to_be_bytes(), &id.0)
    }

    pub fn parse_garbage(&self, key: &[u8]) -> Option<Stamp> {
        key.get(self.root_len() + size_of::<u64>()..)?.try_into().ok().map(Stamp)
    }

    pub fn listing_guard(&self, db: u8) -> Bytes {
        self.key(b's', &[db], &[])
    }

    fn root_len(&self) -> usize {
        self.prefix.len() + 2
    }

    fn key(&self, tag: u8, first: &[u8], second: &[u8]) -> Bytes {
        [&self.prefix[..], &[0, tag], first, second].concat().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_documented_form() {
        let layout = Layout::new("p:".into());
        let (head, id) = (layout.head(3, b"key"), Stamp::new(0x0102, 7));
        assert_eq!(head, &b"p:\0k\x03key"[..]);
        assert_eq!(layout.element(id, b"sub"), &b"p:\0e\0\0\0\0\0\0\x01\x02\0\0\0\x07sub"[..]);
        assert_eq!(layout.expiry(0x0405, &head), &b"p:\0t\0\0\0\0\0\0\x04\x05\x03key"[..]);
        assert_eq!(
            layout.garbage(9, id),
            &b"p:\0g\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\x01\x02\0\0\0\x07"[..]
        );
        assert_eq!(layout.parse_expiry(&layout.expiry(9, &head)), Some((9, head)));
        assert_eq!(layout.parse_garbage(&layout.garbage(9, id)), Some(id));
    }

    #[test]
    fn long_names_stay_distinct() {
        let name = |last| [&[b'x'; 9000][..], &[last]].concat();
        assert_ne!(fold(&name(1)), fold(&name(2)));
        assert_eq!(fold(&name(1)).len(), FOLD_BYTES + 32);
        assert_eq!(fold(&[b'x'; FOLD_BYTES]).len(), FOLD_BYTES);
    }
}
