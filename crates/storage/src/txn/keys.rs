//! The keys that a transaction may use, by the API versions of the store and the request. Keys include their prefix, as clients
//! send them.
//!
//! | store | request | keys |
//! |---|---|---|
//! | V1 | V1 | any |
//! | V1TTL | any | none, because all values carry an expiry |
//! | V2 | V2 | `x`, keyspace (3 bytes), user key |
//! | V2 | V1 | TiDB's keys, which begin with `m` or `t` |

use bytes::Bytes;
use limits::check_key;
use proto::kvrpcpb::ApiVersion as WireVersion;
use txn::Key;

use super::{Error, Result};
use crate::ApiVersion;
use crate::injected_bugs::{self, Bug};

/// The first byte of every transactional key in V2.
const TXN_MODE: u8 = b'x';
/// The length of the mode and keyspace that precede a user key in V2.
const PREFIX_LEN: usize = 4;

/// The set of keys that a request may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    All,
    Keyspace,
    Tidb,
}

impl Keys {
    /// `request` is the API version that the client marked its request with.
    pub fn of(store: ApiVersion, request: i32) -> Result<Keys> {
        match (store, WireVersion::try_from(request)) {
            (ApiVersion::V1Ttl, _) => Err(Error::NoTransactions),
            (ApiVersion::V1, Ok(WireVersion::V1)) => Ok(Keys::All),
            (ApiVersion::V2, Ok(WireVersion::V2)) => Ok(Keys::Keyspace),
            (ApiVersion::V2, Ok(WireVersion::V1)) => Ok(Keys::Tidb),
            (ApiVersion::V1 | ApiVersion::V2, Ok(_) | Err(_)) => Err(Error::ApiVersion {
                store: store.display_name(),
                request,
            }),
        }
    }

    /// The set that `key` would belong to, for requests that carry no API version.
    pub(crate) fn containing(store: ApiVersion, key: &[u8]) -> Result<Keys> {
        let is_in_keyspace = store == ApiVersion::V2 && key.first() == Some(&TXN_MODE);
        Keys::of(store, if is_in_keyspace { WireVersion::V2 } else { WireVersion::V1 }.into())
    }

    /// Checks and encodes one key.
    pub fn key(self, key: &[u8]) -> Result<Key> {
        self.check(key).map(|()| Key::from_user(key))
    }

    pub(crate) fn check(self, key: &[u8]) -> Result<()> {
        crate::trace::record_key(key);
        check_key(key)?;
        let long_enough = self != Keys::Keyspace || key.len() >= PREFIX_LEN;
        if self.matches_mode(key.first()) && long_enough {
            Ok(())
        } else {
            Err(Error::KeyMode)
        }
    }

    /// Returns true if [`Keys::key`] can produce this encoded key. The encoding preserves a key's first byte.
    pub fn contains(self, key: &Key) -> bool {
        self.matches_mode(key.encoded().first())
    }

    fn matches_mode(self, first: Option<&u8>) -> bool {
        match self {
            Keys::All => true,
            Keys::Keyspace => first == Some(&TXN_MODE),
            Keys::Tidb => matches!(first, Some(b'm' | b't')),
        }
    }

    pub fn keys(self, keys: &[Bytes]) -> Result<Vec<Key>> {
        keys.iter().map(|key| self.key(key)).collect()
    }

    /// Like [`Keys::range`], but returns `None` for an empty or inverted range. Clients send those when they page past the end.
    pub fn scan_range(self, lower: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>> {
        let is_empty = !upper.is_empty() && lower >= upper && !injected_bugs::on(Bug::InvertedScanFails);
        (!is_empty).then(|| self.range(lower, upper)).transpose()
    }

    /// Checks and encodes the range `[lower, upper)`. An empty `upper` is unbounded, which only [`Keys::All`] allows.
    pub fn range(self, lower: &[u8], upper: &[u8]) -> Result<(Bytes, Bytes)> {
        if !upper.is_empty() && lower > upper {
            return Err(Error::InvertedRange);
        }
        let begins = |key: &[u8], modes: &[u8]| key.first().is_some_and(|mode| modes.contains(mode));
        let fits = match self {
            Keys::All => true,
            // The last keyspace ends where the next would begin.
            Keys::Keyspace => begins(lower, b"x") && (begins(upper, b"x") || upper == b"y" || upper == b"y\0\0\0"),
            Keys::Tidb => begins(lower, b"mt") && (begins(upper, b"mt") || upper == b"n" || upper == b"u"),
        };
        if fits {
            Ok((encode_boundary(lower), encode_boundary(upper)))
        } else {
            Err(Error::KeyMode)
        }
    }
}

/// Encodes a range boundary. An empty one stays empty, which means unbounded.
pub fn encode_boundary(key: &[u8]) -> Bytes {
    if key.is_empty() {
        Bytes::new()
    } else {
        Key::from_user(key).encoded().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ApiVersion::{V1, V1Ttl, V2};
    use limits::{KEY_BYTES_MAX, LimitExceeded};

    #[test]
    fn versions_of_stores_and_requests() {
        let cases = [
            (V1, 0, Some(Keys::All)),
            (V1, 1, None),
            (V1, 2, None),
            (V1Ttl, 0, None),
            (V1Ttl, 1, None),
            (V2, 0, Some(Keys::Tidb)),
            (V2, 1, None),
            (V2, 2, Some(Keys::Keyspace)),
            (V2, 9, None),
        ];
        for (store, request, keys) in cases {
            assert_eq!(Keys::of(store, request).ok(), keys, "{store:?} {request}");
        }
    }

    #[test]
    fn keys_by_mode() {
        let cases: [(Keys, &[u8], bool); 9] = [
            (Keys::All, b"", true),
            (Keys::All, b"r", true),
            (Keys::Keyspace, b"x\0\0\x01", true),
            (Keys::Keyspace, b"x\0\0\x01key", true),
            (Keys::Keyspace, b"x\0\0", false),
            (Keys::Keyspace, b"r\0\0\x01key", false),
            (Keys::Tidb, b"mDDL", true),
            (Keys::Tidb, b"t\x80", true),
            (Keys::Tidb, b"x\0\0\x01", false),
        ];
        for (keys, key, fits) in cases {
            let read = keys.key(key);
            assert_eq!(read.is_ok(), fits, "{keys:?} {key:?}");
            if let Ok(key_read) = read {
                assert_eq!(key_read.user().expect("own encoding"), key);
            }
        }
        assert!(matches!(
            Keys::All.key(&vec![b'k'; KEY_BYTES_MAX + 1]),
            Err(Error::LimitExceeded(LimitExceeded::Key(_)))
        ));
    }

    #[test]
    fn ranges_by_mode() {
        let cases: [(Keys, &[u8], &[u8], bool); 11] = [
            (Keys::All, b"", b"", true),
            (Keys::All, b"b", b"a", false),
            (Keys::All, b"a", b"a", true),
            (Keys::Keyspace, b"x\0\0\x01", b"x\0\0\x02", true),
            (Keys::Keyspace, b"x\xff\xff\xff", b"y", true),
            (Keys::Keyspace, b"x\0\0\x01", b"", false),
            (Keys::Keyspace, b"x\xff\xff\xff", b"y\0\0\0", true),
            (Keys::Keyspace, b"", b"y", false),
            (Keys::Keyspace, b"r\0\0\x01", b"x\0\0\x02", false),
            (Keys::Tidb, b"m", b"n", true),
            (Keys::Tidb, b"t\x80", b"", false),
        ];
        for (keys, lower, upper, fits) in cases {
            assert_eq!(keys.range(lower, upper).is_ok(), fits, "{keys:?} {lower:?} {upper:?}");
        }
        let open = Keys::All.range(b"", b"").expect("fits");
        assert_eq!(open, (Bytes::new(), Bytes::new()));
    }
}
