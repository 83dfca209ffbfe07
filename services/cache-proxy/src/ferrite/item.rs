//! The stored form of a value: a version byte (1), memcached's flags (4 bytes), the expiry in Unix milliseconds (8 bytes, 0 for
//! none), and the data. Numbers are big-endian. Keeping the expiry in the value works with every API version of the cluster.

use bytes::{BufMut as _, Bytes, BytesMut};

const VERSION: u8 = 1;
const HEAD: usize = 13;

/// A value with its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Item {
    pub flags: u32,
    /// Unix milliseconds, or 0 if the item does not expire.
    pub expires: u64,
    pub data: Bytes,
}

impl Item {
    /// Creates an item that does not expire.
    pub fn new(data: impl Into<Bytes>) -> Item {
        Item {
            data: data.into(),
            ..Item::default()
        }
    }

    /// Returns the stored form.
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEAD + self.data.len());
        bytes.put_u8(VERSION);
        bytes.put_u32(self.flags);
        bytes.put_u64(self.expires);
        bytes.extend_from_slice(&self.data);
        bytes.freeze()
    }

    /// Parses the stored form. Returns `None` for a value that the proxy did not write.
    pub fn decode(bytes: &Bytes) -> Option<Item> {
        let head = bytes.first_chunk::<HEAD>()?;
        let [version, f0, f1, f2, f3, e0, e1, e2, e3, e4, e5, e6, e7] = *head;
        let expires = u64::from_be_bytes([e0, e1, e2, e3, e4, e5, e6, e7]);
        if version != VERSION {
            return None;
        }
        Some(Item {
            flags: u32::from_be_bytes([f0, f1, f2, f3]),
            expires,
            data: bytes.slice(HEAD..),
        })
    }

    /// Returns true unless the item has expired at `now`.
    pub fn is_live(&self, now: u64) -> bool {
        self.expires == 0 || self.expires > now
    }

    /// Returns an item with the same flags and expiry, and new data.
    pub fn with(&self, data: impl Into<Bytes>) -> Item {
        Item {
            data: data.into(),
            ..self.clone()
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
        let bytes = item.encode();
        assert_eq!(&*bytes, b"\x01\0\0\0\x07\0\0\0\0\0\0\x03\xe8abc");
        assert!(item.is_live(999) && !item.is_live(1000));
        assert_eq!(Item::decode(&bytes), Some(item));
        assert_eq!(Item::decode(&Bytes::from_static(b"\x02aaaaaaaaaaaaaaaa")), None);
        assert_eq!(Item::decode(&Bytes::from_static(b"\x01")), None);
    }
}
