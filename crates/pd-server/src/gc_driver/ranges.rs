//! Narrows a round of GC to some keyspaces.

use bytes::Bytes;
use client::KeyRange;

/// Returns the parts of the ascending `ranges` that have transactional keys of these keyspaces.
pub(super) fn within_keyspaces(ranges: &[KeyRange], ids: &[u32]) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    for id in ids {
        let [_, keys] = net::tenants::keyspace_ranges(*id);
        let [start, end] = [keys.start, keys.end].map(|bound| Bytes::from(base::codec::encode_bytes(&bound)));
        let first = ranges.partition_point(|range| !range.end.is_empty() && range.end <= start);
        let keys = KeyRange { start, end };
        parts.extend(ranges[first..].iter().map_while(|range| range.intersection(&keys)));
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_for_keyspaces_scans_only_their_keys() {
        let key = |id, rest: &[u8]| Bytes::from(base::codec::encode_bytes(&[&[b'x', 0, 0, id], rest].concat()));
        let range = |start, end| KeyRange { start, end };
        let awake = [
            range(Bytes::new(), key(1, b"a")),
            range(key(1, b"c"), key(2, b"")),
            range(key(3, b"a"), Bytes::new()),
        ];
        let expected = [
            range(key(1, b""), key(1, b"a")),
            awake[1].clone(),
            range(key(4, b""), key(5, b"")),
        ];
        assert_eq!(within_keyspaces(&awake, &[1, 2, 4]), expected);
    }
}
