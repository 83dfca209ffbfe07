//! Keeps region boundaries decodable for TiKV's transactional clients on API V1.
//!
//! Those clients decode both boundaries of a region as memcomparable keys and fail if they cannot. A split among raw keys may need a
//! boundary that is not such a key: none exists between `user:00001` and `user:00002`. When a transactional client looks up a region
//! with such a boundary, PD first splits the region at a *fence*, an encoded key as close to the raw boundary as possible. The
//! transactional keys then have a region with decodable boundaries, and the raw keys next to the boundary have their own.
//!
//! Ferrite's clients handle every boundary and cause no fences.

use base::codec;
use bytes::Bytes;
use pd::{ClusterRequest, Lookup, Reply};
use proto::metapb::Region;
use proto::pdpb::RequestHeader;

use super::{PdService, ask};

/// Transactional keys fall between a fence and the raw boundary above it only if they contain this many `0xff` bytes in a row.
const FILLER_LEN: usize = 8;

impl PdService {
    /// Fences the regions that `lookups` find, and waits a few seconds at most. The lookup that follows reports any error.
    pub(super) async fn fence(&self, header: Option<&RequestHeader>, lookups: &[Lookup]) {
        if header.is_none_or(|header| header.caller_component == proto::CLIENT_COMPONENT) {
            return;
        }
        let is_transactional = |lookup: &&Lookup| match lookup {
            Lookup::Key(key) | Lookup::Previous(key) => codec::is_encoded(key),
            Lookup::Id(_) => false,
        };
        let lookups: Vec<Lookup> = lookups.iter().filter(is_transactional).cloned().collect();
        if lookups.is_empty() {
            return;
        }
        let Ok(Reply::Regions(found)) = ask(&self.handle, ClusterRequest::Regions(lookups)).await else {
            return;
        };
        let keys: Vec<Bytes> = found.iter().flatten().flat_map(|info| fences(&info.region)).collect();
        if !keys.is_empty() && self.split_at(&keys).await.is_ok() {
            tracing::debug!(count = keys.len(), "split regions between raw and transactional keys");
        }
    }
}

/// The fences that `region` lacks.
fn fences(region: &Region) -> impl Iterator<Item = Bytes> {
    let is_raw = |boundary: &[u8]| !codec::is_decodable_boundary(boundary);
    let lower = is_raw(&region.start_key).then(|| codec::first_key_from(&region.start_key));
    let upper = is_raw(&region.end_key).then(|| key_just_below(codec::first_key_from(&region.end_key)));
    let encoded = lower.into_iter().chain(upper.flatten()).map(|key| codec::encode_bytes(&key));
    let is_inside = |key: &Bytes| *key > region.start_key && (region.end_key.is_empty() || *key < region.end_key);
    encoded.map(Bytes::from).filter(is_inside)
}

/// A key below `key` that few other keys separate from it. Byte strings have no immediate predecessor.
fn key_just_below(mut key: Vec<u8>) -> Option<Vec<u8>> {
    let last = key.iter().rposition(|&byte| byte != 0)?;
    key.truncate(last + 1);
    key[last] -= 1;
    key.extend([0xff; FILLER_LEN]);
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fences_of(start: &[u8], end: &[u8]) -> Vec<Bytes> {
        let region = Region {
            start_key: Bytes::copy_from_slice(start),
            end_key: Bytes::copy_from_slice(end),
            ..Region::default()
        };
        fences(&region).collect()
    }

    #[test]
    fn fences_enclose_raw_boundaries_and_need_no_fences_themselves() {
        let below = codec::encode_bytes(b"user:00/\xff\xff\xff\xff\xff\xff\xff\xff");
        let above = codec::encode_bytes(b"user:000");
        assert_eq!(fences_of(b"", b"user:00001"), std::slice::from_ref(&below));
        assert_eq!(fences_of(b"user:00002", b""), std::slice::from_ref(&above));
        let fenced: [&[u8]; 6] = [b"", &below, b"user:00001", b"user:00002", &above, b""];
        for pair in fenced.windows(2) {
            assert!(fences_of(pair[0], pair[1]).is_empty(), "{pair:?}");
        }
        assert_eq!(fences_of(b"c", b"m").len(), 2);
    }
}
