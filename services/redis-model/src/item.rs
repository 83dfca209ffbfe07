//! A string as memcached sees it, and the record in which a pool without transactions stores one.

use bytes::Bytes;

use crate::context::Context;
use crate::error::Outcome;
use crate::pubsub::keyspace::Event;
use crate::value::{Body, Kind, Value};

const RAW_VERSION: u8 = 1;

/// A string with its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Item {
    /// memcached's flags.
    pub flags: u32,
    /// Unix milliseconds, or 0 if the item does not expire.
    pub expires: u64,
    pub data: Bytes,
}

/// The effect of a command on one item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    None,
    Put(Item),
    Delete,
}

impl Item {
    /// Creates an item that does not expire.
    pub fn new(data: impl Into<Bytes>) -> Item {
        Item {
            data: data.into(),
            ..Item::default()
        }
    }

    /// Returns an item with the same flags and expiry, and new data.
    pub fn with(&self, data: impl Into<Bytes>) -> Item {
        Item {
            data: data.into(),
            ..self.clone()
        }
    }

    /// Returns true unless the item has expired at `now_ms`.
    pub fn is_live(&self, now_ms: u64) -> bool {
        self.expires == 0 || self.expires > now_ms
    }

    /// Returns the raw record: the byte 1, the flags (4 bytes), the expiry (8 bytes) and the data. Numbers are big-endian.
    pub fn encode(&self) -> Bytes {
        let (flags, expires) = (self.flags.to_be_bytes(), self.expires.to_be_bytes());
        [&[RAW_VERSION][..], &flags, &expires, &self.data].concat().into()
    }

    /// Parses a raw record. Returns `None` for a value that no proxy wrote.
    pub fn decode(record: &Bytes) -> Option<Item> {
        let (flags, rest) = record.strip_prefix(&[RAW_VERSION])?.split_first_chunk()?;
        let (expires, data) = rest.split_first_chunk()?;
        Some(Item {
            flags: u32::from_be_bytes(*flags),
            expires: u64::from_be_bytes(*expires),
            data: record.slice(record.len() - data.len()..),
        })
    }

    /// Converts the item to a value that holds its data, however long that is.
    pub(crate) fn into_value(self) -> Value {
        Value {
            expires: self.expires,
            len: self.data.len() as u64,
            numbers: [self.flags.into(), 0, 0, 0, 0],
            body: Body::Bytes(self.data),
            ..Value::new(Kind::String)
        }
    }
}

impl Context<'_> {
    /// Returns the string at `name`. A key of another type counts as missing.
    pub fn item(&mut self, name: &Bytes) -> Outcome<Option<Item>> {
        let Some(value) = self.get(name)?.filter(|value| value.kind == Kind::String) else {
            return Ok(None);
        };
        Ok(Some(Item {
            flags: value.numbers[0] as u32,
            expires: value.expires,
            data: value.string(self)?,
        }))
    }

    pub fn change_item(&mut self, name: &Bytes, change: Change) -> Outcome<()> {
        match change {
            Change::None => Ok(()),
            Change::Put(item) => self.save_as(name, item.into_value(), Some(Event::SET)),
            Change::Delete => self.delete(name).map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_format_round_trips() {
        let item = Item {
            flags: 7,
            expires: 1000,
            data: Bytes::from_static(b"abc"),
        };
        let record = item.encode();
        assert_eq!(&*record, b"\x01\0\0\0\x07\0\0\0\0\0\0\x03\xe8abc");
        assert!(item.is_live(999) && !item.is_live(1000));
        assert_eq!(Item::decode(&record), Some(item));
        assert_eq!(Item::decode(&Bytes::from_static(b"\x02aaaaaaaaaaaaaaaa")), None);
        assert_eq!(Item::decode(&Bytes::from_static(b"\x01")), None);
    }
}
