//! Key prefixes for Bloom filters.
//!
//! Every transactional read and write seeks the versions of one key in the write column family. Its memtables and SSTs
//! therefore also record each key without its timestamp, and such a seek skips those that lack the key.
//!
//! Such a seek mostly needs only the newest version. Each SST therefore also records the lowest [`suffix`] of its keys, which is
//! its newest timestamp. A cursor opens the SST only when it reaches that suffix.

use base::codec;

use crate::Cf;
use crate::span::Span;

/// The only column family whose prefixes are recorded.
pub const CF: Cf = Cf::Write;

/// Returns the first byte and the memcomparable key after it. Every key that starts with the result has the same result.
pub fn of_key(key: &[u8]) -> Option<&[u8]> {
    Some(&key[..=codec::encoded_prefix_len(key.get(1..)?)?])
}

/// Returns the prefix of all keys in `span`, if they must share one.
pub fn of_span(span: &Span) -> Option<&[u8]> {
    of_key(&span.start).filter(|prefix| span.end.starts_with(prefix))
}

/// Returns the eight bytes of `key` after a prefix of `prefix_len`, padded with zeros. The result never decreases with the key.
pub fn suffix(key: &[u8], prefix_len: usize) -> u64 {
    let rest = &key[prefix_len..];
    let padded = || std::array::from_fn(|index| rest.get(index).copied().unwrap_or(0));
    u64::from_be_bytes(rest.first_chunk().copied().unwrap_or_else(padded))
}
