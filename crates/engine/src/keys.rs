//! The layout of engine keys. See `docs/reference/formats.md`.
//!
//! - In the data column families, a key is `z` followed by the *region key*, the form in which region boundaries are expressed.
//!   For raw V1 that is the user key. Otherwise it is the memcomparable encoding, followed by a timestamp if the key is
//!   versioned.
//! - In the local column family, `s` holds the store identity. `r`, a big-endian region ID, and `m` or `a` hold the region state
//!   or the apply state. `f` and a region ID hold the [feed state](crate::kv::FeedState), and `u` is [`FEED_UPGRADE`].
//!   `c` and `g` are [`CLOCK_MAP`] and [`GC_SAFE_POINTS`], and `q` is [`QUARANTINE`].
//!   `b` and a region ID are a [`merged_branch`].
//! - The [raw journal](crate::kv::journal) has the prefix `j`.

use base::RegionId;
use bytes::Bytes;

const DATA: u8 = b'z';

/// Engine key of a region key.
pub fn data_key(region_key: &[u8]) -> Bytes {
    let mut key = Vec::new();
    data_key_to(region_key, &mut key);
    key.into()
}

/// Appends the engine key of a region key to `out`.
pub fn data_key_to(region_key: &[u8], out: &mut Vec<u8>) {
    out.reserve(region_key.len() + 1);
    out.push(DATA);
    out.extend_from_slice(region_key);
}

/// Calls `f` with the engine key of a region key, without allocating when it is short. For reads.
pub fn with_data_key<T>(region_key: &[u8], f: impl FnOnce(&[u8]) -> T) -> T {
    let mut short = [DATA; 128];
    match short.get_mut(1..=region_key.len()) {
        Some(rest) => {
            rest.copy_from_slice(region_key);
            f(&short[..=region_key.len()])
        }
        None => f(&data_key(region_key)),
    }
}

/// Engine key of a region's exclusive end, where an empty end means "no end".
pub fn data_end_key(region_end: &[u8]) -> Bytes {
    if region_end.is_empty() {
        Bytes::from_static(&[DATA + 1])
    } else {
        data_key(region_end)
    }
}

/// Region key of an engine key in a data family; shares the bytes.
pub fn region_key(data_key: &Bytes) -> Bytes {
    assert_eq!(data_key.first(), Some(&DATA), "not a data key");
    data_key.slice(1..)
}

/// Key of the store's identity in the local family.
pub const STORE_IDENT: &[u8] = b"s";

/// Key in the local family that exists while the cluster may have a store that records no range events. Its value is empty.
pub const FEED_UPGRADE: &[u8] = b"u";

/// Key in the local family of the store's copy of PD's jumps.
pub const CLOCK_MAP: &[u8] = b"c";

/// Key in the local family of the highest GC safe points that the store has learned.
pub const GC_SAFE_POINTS: &[u8] = b"g";

/// Key in the local family that says which peers must not vote, because the store's disk was rolled back.
pub const QUARANTINE: &[u8] = b"q";

/// The store's copy of the states and quotas of keyspaces.
pub const KEYSPACES: &[u8] = b"k";

fn region_local(region: RegionId, what: u8) -> Bytes {
    let mut key = [0u8; 10];
    key[0] = b'r';
    key[1..9].copy_from_slice(&region.0.to_be_bytes());
    key[9] = what;
    Bytes::copy_from_slice(&key)
}

/// Key of a region's state (its range, epoch, peers, and whether this store still holds it).
pub fn region_state(region: RegionId) -> Bytes {
    region_local(region, b'm')
}

/// Key of a region's apply state (last applied index and term).
pub fn apply_state(region: RegionId) -> Bytes {
    region_local(region, b'a')
}

/// Key of a region's feed state.
pub fn feed_state(region: RegionId) -> Bytes {
    [&b"f"[..], &region.0.to_be_bytes()].concat().into()
}

/// Key of the history that a region had when it was merged away.
pub fn merged_branch(region: RegionId) -> Bytes {
    [&b"b"[..], &region.0.to_be_bytes()].concat().into()
}

/// Range of all region keys in the local family.
pub const REGION_LOCAL: (&[u8], &[u8]) = (b"r", b"s");

/// Which region a key of [`REGION_LOCAL`] belongs to, and which of its two records it is (`m` or `a`).
pub fn parse_region_local(key: &[u8]) -> Option<(RegionId, u8)> {
    match key {
        [b'r', id @ .., what] => Some((RegionId(u64::from_be_bytes(id.try_into().ok()?)), *what)),
        _ => None,
    }
}
