//! The head record of a Redis key: its type, its expiry, and its content or the ID under which that is stored.

use std::sync::Arc;

use bytes::Bytes;

use crate::codec::{Decoder, put_bytes, put_number};
use crate::gaps::Gaps;
use crate::layout::{FOLD_BYTES, Span, Stamp};
use crate::storage::Pair;

/// The first byte of a head. Version 1 is a [raw record](crate::Item::encode).
const VERSION: u8 = 2;

/// The type of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A missing key that a client watches. Only `WATCH` sees it.
    Placeholder = 0,
    String = 1,
    Hash = 2,
    Set = 3,
    List = 4,
    SortedSet = 5,
    Stream = 6,
}

impl Kind {
    const ALL: [Kind; 7] = [
        Kind::Placeholder,
        Kind::String,
        Kind::Hash,
        Kind::Set,
        Kind::List,
        Kind::SortedSet,
        Kind::Stream,
    ];

    /// Returns the reply of `TYPE`.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Placeholder => "none",
            Kind::String => "string",
            Kind::Hash => "hash",
            Kind::Set => "set",
            Kind::List => "list",
            Kind::SortedSet => "zset",
            Kind::Stream => "stream",
        }
    }
}

/// Where the content of a key is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Body {
    /// A short string.
    Bytes(Bytes),
    /// The elements of a small collection, in the order of their insertion.
    Inline(Arc<Vec<Pair>>),
    External(External),
}

/// A collection or a long string whose elements are records of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct External {
    pub id: Stamp,
    /// The number of elements that were removed under this ID. Each leaves a tombstone in the cluster.
    pub removed: u64,
    pub gaps: Gaps,
}

/// The content of a head. `collection` has the methods that read and write elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Value {
    pub kind: Kind,
    /// Changes with every write to the key, including its elements.
    pub stamp: Stamp,
    /// Unix milliseconds, or 0 if the key does not expire.
    pub expires: u64,
    /// The number of bytes, fields, members, items or entries.
    pub len: u64,
    /// What else the type keeps: memcached's flags, a list's first index, the state of a sorted set's rank index and
    /// pages, or a stream's IDs and counter.
    pub numbers: [u64; 5],
    pub body: Body,
}

/// A decoded head record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub value: Value,
    /// The time of the key's entry in the expiry index, or 0. It is never later than the expiry.
    pub indexed: u64,
    /// The whole name if it is folded in the record's key, and otherwise empty.
    pub long_name: Bytes,
}

impl Value {
    /// Creates an empty value.
    pub fn new(kind: Kind) -> Value {
        Value {
            kind,
            stamp: Stamp::default(),
            expires: 0,
            len: 0,
            numbers: [0; 5],
            body: match kind {
                Kind::Placeholder | Kind::String => Body::Bytes(Bytes::new()),
                Kind::Hash | Kind::Set | Kind::List | Kind::SortedSet | Kind::Stream => Body::Inline(Arc::default()),
            },
        }
    }

    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires != 0 && self.expires <= now_ms
    }

    /// Returns true if commands see the key.
    pub fn is_visible(&self, now_ms: u64) -> bool {
        self.kind != Kind::Placeholder && !self.is_expired(now_ms)
    }

    /// Returns the ID of the element records, if there are any.
    pub fn external_id(&self) -> Option<Stamp> {
        match &self.body {
            Body::External(external) => Some(external.id),
            Body::Bytes(_) | Body::Inline(_) => None,
        }
    }

    /// Returns the size of the content that is stored in the head.
    pub fn inline_len(&self) -> usize {
        match &self.body {
            Body::Bytes(bytes) => bytes.len(),
            Body::Inline(pairs) => pairs.iter().map(|(subkey, value)| subkey.len() + value.len() + 2).sum(),
            Body::External(_) => 0,
        }
    }

    /// Returns the head record of the key `name`.
    pub fn encode(&self, name: &[u8], indexed: u64) -> Bytes {
        let form = match &self.body {
            Body::Bytes(_) => 0,
            Body::Inline(_) => 1,
            Body::External(_) => 2,
        };
        let mut out = Vec::with_capacity(64 + self.inline_len());
        out.extend([VERSION, self.kind as u8, form]);
        out.extend(self.stamp.0);
        let used = self
            .numbers
            .iter()
            .rposition(|number| *number != 0)
            .map_or(0, |last| last + 1);
        for number in [self.expires, indexed, self.len, used as u64]
            .iter()
            .chain(&self.numbers[..used])
        {
            put_number(&mut out, *number);
        }
        put_bytes(&mut out, if name.len() > FOLD_BYTES { name } else { &[] });
        match &self.body {
            Body::Bytes(bytes) => out.extend_from_slice(bytes),
            Body::Inline(pairs) => {
                for (subkey, value) in pairs.iter() {
                    put_bytes(&mut out, subkey);
                    put_bytes(&mut out, value);
                }
            }
            Body::External(external) => {
                out.extend(external.id.0);
                put_number(&mut out, external.removed);
                for gap in external.gaps.spans() {
                    put_bytes(&mut out, &gap.start);
                    put_bytes(&mut out, &gap.end);
                }
            }
        }
        out.into()
    }
}

impl Head {
    /// Parses a head record. Returns `None` if it is malformed or of an unknown version.
    pub fn decode(record: Bytes) -> Option<Head> {
        let mut input = Decoder(record);
        let [VERSION, kind, form] = input.array()? else { return None };
        let kind = *Kind::ALL.get(usize::from(kind))?;
        let stamp = Stamp(input.array()?);
        let (expires, indexed, len) = (input.number()?, input.number()?, input.number()?);
        let mut numbers = [0; 5];
        for number in numbers.get_mut(..usize::try_from(input.number()?).ok()?)? {
            *number = input.number()?;
        }
        let long_name = input.bytes()?;
        let is_scalar = matches!(kind, Kind::Placeholder | Kind::String);
        let body = match form {
            0 if is_scalar && input.0.len() as u64 == len => Body::Bytes(input.0),
            1 if !is_scalar => Body::Inline(Arc::new(input.all(|input| Some((input.bytes()?, input.bytes()?)))?)),
            2 => Body::External(External {
                id: Stamp(input.array()?),
                removed: input.number()?,
                gaps: Gaps::from_spans(input.all(|input| Some(Span::new(input.bytes()?, input.bytes()?)))?),
            }),
            _ => return None,
        };
        let value = Value {
            kind,
            stamp,
            expires,
            len,
            numbers,
            body,
        };
        Some(Head {
            value,
            indexed,
            long_name,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads_have_the_documented_form() {
        let stamp = Stamp::new(1, 2);
        let external = External {
            id: Stamp::new(3, 4),
            removed: 5,
            gaps: Gaps::from_spans(vec![Span::new("a", "b")]),
        };
        let inline = Body::Inline(Arc::new(vec![("f".into(), "v".into())]));
        for (kind, body, form, tail) in [
            (Kind::String, Body::Bytes("x".into()), b"\x01\0", &b"x"[..]),
            (Kind::Hash, inline, b"\x02\x01", b"\x01f\x01v"),
            (
                Kind::List,
                Body::External(external),
                b"\x04\x02",
                b"\0\0\0\0\0\0\0\x03\0\0\0\x04\x05\x01a\x01b",
            ),
        ] {
            let value = Value {
                kind,
                stamp,
                expires: 300,
                len: 1,
                numbers: [7, 0, 0, 0, 0],
                body,
            };
            let record = value.encode(b"key", 9);
            let middle = b"\0\0\0\0\0\0\0\x01\0\0\0\x02\xac\x02\x09\x01\x01\x07\0";
            assert_eq!(record, [&b"\x02"[..], form, middle, tail].concat());
            let head = Head::decode(record.clone()).expect("decodes");
            assert_eq!((head.value, head.indexed), (value, 9));
            assert_eq!(Head::decode(record.slice(..record.len() - 1)), None);
        }
    }
}
