//! Converts between the three forms of a key: user key, wire key and region boundary (`border` in the public API).
//!
//! | | On the wire | As a region boundary |
//! |---|---|---|
//! | V1, raw | Unchanged | Unchanged |
//! | V1, transactions | Unchanged | Memcomparable encoding |
//! | V2 | `r` (raw) or `x` (transactions), 3-byte big-endian keyspace ID, user key | Memcomparable encoding of the wire key |

pub use base::KeyRange;
use base::codec;
use bytes::{Bytes, BytesMut};
use proto::kvrpcpb;

use crate::Error;

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// The API that the keys belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Raw,
    Txn,
}

/// The key codec of one API version and keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KeyForm {
    V1(Mode),
    /// The keyspace's prefix, and the first key after the keyspace.
    V2 {
        prefix: [u8; 4],
        end: [u8; 4],
    },
    /// All keyspaces of V2 whose prefix starts with this byte. User keys include their prefix.
    Prefixed(u8),
}

impl KeyForm {
    /// Returns the codec of a keyspace. The ID must fit in three bytes.
    pub fn keyspace(mode: Mode, id: u32) -> Result<KeyForm, Error> {
        let [0, a, b, c] = id.to_be_bytes() else {
            return Err(Error::BadKeyspace { id });
        };
        let mode = match mode {
            Mode::Raw => b'r',
            Mode::Txn => b'x',
        };
        let prefix = [mode, a, b, c];
        Ok(KeyForm::V2 {
            prefix,
            end: (u32::from_be_bytes(prefix) + 1).to_be_bytes(),
        })
    }

    /// Returns the wire range of all keyspaces of this API. In V1, that is every key.
    pub fn all_keyspaces(&self) -> KeyRange {
        match self {
            KeyForm::V1(_) => KeyRange::default(),
            KeyForm::V2 { prefix: [mode, ..], .. } => KeyRange::from(vec![*mode, 0, 0, 0]..vec![mode + 1, 0, 0, 0]),
            KeyForm::Prefixed(mode) => KeyRange::from(vec![*mode, 0, 0, 0]..vec![mode + 1]),
        }
    }

    /// Returns the API version for the request context.
    pub fn api_version(&self) -> kvrpcpb::ApiVersion {
        match self {
            KeyForm::V1(_) => kvrpcpb::ApiVersion::V1,
            KeyForm::V2 { .. } | KeyForm::Prefixed(_) => kvrpcpb::ApiVersion::V2,
        }
    }

    /// Keyspace id for the request's context; 0 in V1.
    pub fn keyspace_id(&self) -> u32 {
        match self {
            KeyForm::V1(_) => 0,
            KeyForm::Prefixed(_) => proto::ALL_KEYSPACES,
            KeyForm::V2 {
                prefix: [_, a, b, c], ..
            } => u32::from_be_bytes([0, *a, *b, *c]),
        }
    }

    /// Converts a user key to a wire key.
    pub fn wire(&self, key: Bytes) -> Bytes {
        match self {
            KeyForm::V1(_) | KeyForm::Prefixed(_) => key,
            KeyForm::V2 { prefix, .. } => {
                let mut wire = BytesMut::with_capacity(prefix.len() + key.len());
                wire.extend_from_slice(prefix);
                wire.extend_from_slice(&key);
                wire.freeze()
            }
        }
    }

    /// Converts a user range to a wire range. In V2, an unbounded end becomes the end of the keyspace.
    pub fn wire_range(&self, range: KeyRange) -> KeyRange {
        let end = match self {
            KeyForm::Prefixed(_) => {
                let all = self.all_keyspaces();
                return KeyRange::from(range.start.max(all.start)..min_end(&range.end, &all.end));
            }
            KeyForm::V2 { end: keyspace_end, .. } if range.end.is_empty() => Bytes::copy_from_slice(keyspace_end),
            _ if range.end.is_empty() => range.end,
            _ => self.wire(range.end),
        };
        KeyRange {
            start: self.wire(range.start),
            end,
        }
    }

    /// Converts a wire key to a user key without copying. Returns `None` if it lacks the prefix.
    pub fn user(&self, wire: &Bytes) -> Option<Bytes> {
        match self {
            KeyForm::V1(_) | KeyForm::Prefixed(_) => Some(wire.clone()),
            KeyForm::V2 { prefix, .. } => wire.starts_with(prefix).then(|| wire.slice(prefix.len()..)),
        }
    }

    /// Encodes a wire key as a region boundary.
    pub fn boundary(&self, wire: &Bytes) -> Bytes {
        match self {
            KeyForm::V1(Mode::Raw) => wire.clone(),
            KeyForm::V1(Mode::Txn) | KeyForm::V2 { .. } | KeyForm::Prefixed(_) => codec::encode_bytes(wire).into(),
        }
    }

    /// Encodes both ends of a wire range as region boundaries.
    pub fn boundaries(&self, wire: &KeyRange) -> KeyRange {
        let end = (!wire.end.is_empty()).then(|| self.boundary(&wire.end));
        KeyRange {
            start: self.boundary(&wire.start),
            end: end.unwrap_or_default(),
        }
    }

    /// Decodes a region boundary to a wire key. An empty boundary stays empty.
    ///
    /// In API V1, a split among raw keys leaves a boundary that is not encoded. Transactions then use the first key at or above
    /// it. In API V2 such a boundary returns `None`, and means that the cluster runs another API version.
    pub fn wire_of_boundary(&self, boundary: &Bytes) -> Option<Bytes> {
        match self {
            KeyForm::V1(Mode::Raw) => Some(boundary.clone()),
            _ if boundary.is_empty() => Some(Bytes::new()),
            KeyForm::V1(Mode::Txn) => Some(codec::first_key_from(boundary).into()),
            KeyForm::V2 { .. } | KeyForm::Prefixed(_) => codec::decode_bytes(boundary).ok().map(|(key, _)| key.into()),
        }
    }
}

/// Returns the lower of two end keys. An empty one is unbounded.
pub(crate) fn min_end(a: &Bytes, b: &Bytes) -> Bytes {
    match (a.is_empty(), b.is_empty()) {
        (true, _) => b.clone(),
        (_, true) => a.clone(),
        _ => a.min(b).clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(key: &'static [u8]) -> Bytes {
        Bytes::from_static(key)
    }

    #[test]
    fn v1_leaves_keys_alone() {
        let form = KeyForm::V1(Mode::Raw);
        assert_eq!(form.wire(bytes(b"k")), "k");
        assert_eq!(form.boundary(&bytes(b"k")), "k");
        assert_eq!(form.wire_range(("a"..).into()), KeyRange::from("a"..));
        assert_eq!(form.keyspace_id(), 0);
    }

    #[test]
    fn v2_prefixes_on_the_wire_and_encodes_borders() {
        let form = KeyForm::keyspace(Mode::Raw, 0x010203).expect("fits");
        assert_eq!(form.keyspace_id(), 0x010203);
        let wire = form.wire(bytes(b"key"));
        assert_eq!(wire, b"r\x01\x02\x03key"[..]);
        assert_eq!(form.user(&wire), Some(bytes(b"key")));
        assert_eq!(form.user(&bytes(b"r\x01\x02\x04key")), None);
        assert_eq!(form.boundary(&wire), b"r\x01\x02\x03key\0\xfe"[..]);
        assert_eq!(form.wire_of_boundary(&form.boundary(&wire)), Some(wire));
        assert_eq!(form.wire_of_boundary(&bytes(b"")), Some(bytes(b"")));
        assert_eq!(form.wire_of_boundary(&bytes(b"plain")), None);
    }

    #[test]
    fn transactions_have_encoded_borders_and_a_prefix_of_their_own() {
        let form = KeyForm::V1(Mode::Txn);
        assert_eq!(form.wire(bytes(b"key")), "key");
        assert_eq!(form.boundary(&bytes(b"key")), b"key\0\0\0\0\0\xfa"[..]);
        assert_eq!(form.wire_of_boundary(&form.boundary(&bytes(b"key"))), Some(bytes(b"key")));
        assert_eq!(form.wire_of_boundary(&bytes(b"plain")), Some(bytes(b"plain")));
        let form = KeyForm::keyspace(Mode::Txn, 7).expect("fits");
        assert_eq!(form.wire(bytes(b"key")), b"x\0\0\x07key"[..]);
        assert_eq!(form.user(&bytes(b"r\0\0\x07key")), None);
    }

    #[test]
    fn v2_ends_at_the_next_keyspace() {
        let range = |id| KeyForm::keyspace(Mode::Raw, id).expect("fits").wire_range((..).into());
        assert_eq!(range(0), (&b"r\0\0\0"[..]..&b"r\0\0\x01"[..]).into());
        assert_eq!(range(0xff_ffff), (&b"r\xff\xff\xff"[..]..&b"s\0\0\0"[..]).into());
        assert!(matches!(
            KeyForm::keyspace(Mode::Raw, 1 << 24),
            Err(Error::BadKeyspace { id: 0x100_0000 })
        ));
    }

    #[test]
    fn ends_compare_with_the_unbounded_one_last() {
        for (a, b, min) in [("a", "b", "a"), ("", "b", "b"), ("a", "", "a"), ("", "", "")] {
            assert_eq!(min_end(&a.into(), &b.into()), min);
        }
    }
}
