//! [`Key`]: a user key in the encoding that regions and column families use.

use std::fmt;
use std::ops::RangeInclusive;

use base::{Ts, codec};
use bytes::Bytes;

use crate::error::{Error, Result};

/// A user key in memcomparable form, without a timestamp. Region boundaries and the lock column family use this form. The write
/// and default column families append a timestamp that sorts newest first ([`Key::at`]).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

impl Key {
    /// Encodes a user key.
    pub fn from_user(key: &[u8]) -> Key {
        Key(codec::encode_bytes(key).into())
    }

    /// Wraps bytes that are already encoded.
    pub fn from_encoded(key: Bytes) -> Key {
        Key(key)
    }

    /// Decodes the user key.
    pub fn user(&self) -> Result<Bytes> {
        match codec::decode_bytes(&self.0) {
            Ok((key, taken)) if taken == self.0.len() => Ok(key.into()),
            Ok(_) | Err(_) => Err(Error::Corrupt { what: "key" }),
        }
    }

    pub fn encoded(&self) -> &Bytes {
        &self.0
    }

    /// Returns a hash that is the same in every process.
    pub fn fingerprint(&self) -> u64 {
        farmhash::fingerprint64(&self.0)
    }

    /// Returns the key of the version at `ts`.
    pub fn at(&self, ts: Ts) -> Bytes {
        let mut versioned = Vec::with_capacity(self.0.len() + 8);
        versioned.extend_from_slice(&self.0);
        codec::encode_ts_desc(ts, &mut versioned);
        versioned.into()
    }

    /// Returns a bound that sorts after all versions of this key and before the next key.
    pub fn versions_end(&self) -> Bytes {
        let mut end = Vec::with_capacity(self.0.len() + 9);
        end.extend_from_slice(&self.0);
        codec::encode_ts_desc(Ts(0), &mut end);
        end.push(0);
        end.into()
    }

    /// Calls `read` with the start and the end of the versions within `times`, in one allocation.
    pub(crate) fn with_versions<T>(&self, times: RangeInclusive<Ts>, read: impl FnOnce(&[u8], &[u8]) -> T) -> T {
        let mut bounds = Vec::with_capacity(2 * self.0.len() + 17);
        for ts in [*times.end(), *times.start()] {
            bounds.extend_from_slice(&self.0);
            codec::encode_ts_desc(ts, &mut bounds);
        }
        bounds.push(0);
        let (start, end) = bounds.split_at(self.0.len() + 8);
        read(start, end)
    }

    /// Returns true if this is the encoding of `user`.
    pub fn is_of(&self, user: &[u8]) -> bool {
        // Each group of eight bytes is followed by a marker. Most keys differ in a group, which saves encoding them.
        let mut groups = self.0.chunks(9).zip(user.chunks(8));
        groups.all(|(encoded, group)| encoded.starts_with(group)) && *self.0 == *codec::encode_bytes(user)
    }

    /// Splits a versioned key into key and timestamp, without copying.
    pub fn split(versioned: &Bytes) -> Result<(Key, Ts)> {
        let ts = Key::ts_of(versioned)?;
        Ok((Key(versioned.slice(..versioned.len() - 8)), ts))
    }

    /// Returns the timestamp of a versioned key.
    pub(crate) fn ts_of(versioned: &[u8]) -> Result<Ts> {
        let (_, ts) = codec::decode_ts_desc(versioned).map_err(|_| Error::Corrupt {
            what: "version of a key",
        })?;
        Ok(ts)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match codec::decode_bytes(&self.0) {
            Ok((key, _)) => write!(f, "Key({})", key.escape_ascii()),
            Err(_) => write!(f, "Key(encoded {})", self.0.escape_ascii()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versioned_keys_sort_newest_first_and_round_trip() {
        let key = Key::from_user(b"account");
        let (new, old) = (key.at(Ts(9)), key.at(Ts(8)));
        assert!(new < old && key.encoded() < &new, "{new:?} {old:?}");
        assert_eq!(Key::split(&new).expect("own encoding"), (key.clone(), Ts(9)));
        assert_eq!(key.user().expect("own encoding"), "account");
        assert!(key.at(Ts(0)) < key.versions_end() && key.versions_end() < *Key::from_user(b"account\0").encoded());
        assert!(key.with_versions(Ts(0)..=Ts(9), |start, end| *start == *new && *end == *key.versions_end()));
        assert!(key.is_of(b"account") && !key.is_of(b"accounT") && !key.is_of(b"account\0"));
    }

    /// Checks the encodings in `docs/reference/formats.md`.
    #[test]
    fn golden_bytes() {
        let (key, whole) = (Key::from_user(b"account"), Key::from_user(b"accounts"));
        let golden = crate::golden::lines(include_str!("../golden/keys.hex"));
        assert_eq!(golden, [key.encoded().clone(), key.at(Ts(9)), whole.encoded().clone()]);
    }

    #[test]
    fn corrupt_keys_are_errors() {
        assert!(Key::split(&Bytes::from_static(b"short")).is_err());
        assert!(Key::from_encoded(Bytes::from_static(b"not encoded")).user().is_err());
        let tail = [codec::encode_bytes(b"k"), b"tail".to_vec()].concat();
        assert!(Key::from_encoded(tail.into()).user().is_err());
    }
}
