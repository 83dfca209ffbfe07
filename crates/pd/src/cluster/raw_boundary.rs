//! Keeps the raw keys of API V2 out of the last region.
//!
//! TiKV's PD splits regions at keyspaces, and its clients rely on that: a raw scan of the `tikv-client` crate fails in a region
//! without an end key. Ferrite has no region per keyspace, so it keeps just one boundary after the raw keys. Any boundary will do.
//! PD splits the last region if there is none, and never merges the only one away.

use base::codec;
use bytes::Bytes;
use proto::metapb::Region;

/// Returns the boundary to add. It is the start of the transactional keys, which follow the raw keys of all keyspaces.
pub fn key() -> Bytes {
    codec::encode_bytes(b"x\0\0\0").into()
}

/// Returns true if `region` must be split at [`key`].
pub(crate) fn is_missing_in(region: &Region) -> bool {
    region.end_key.is_empty() && region.start_key < key()
}

/// Returns true if a merge of two neighbours, in either order, would remove the only boundary after the raw keys.
pub(crate) fn is_between(one: &Region, other: &Region) -> bool {
    (one.end_key.is_empty() || other.end_key.is_empty()) && (one.start_key < key()) != (other.start_key < key())
}
