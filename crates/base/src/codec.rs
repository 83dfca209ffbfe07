//! Memcomparable encoding: encoded keys sort like the original keys, and none is a prefix of another.
//!
//! A key is split into groups of eight bytes, each followed by the marker `255 - padding`. A full group has marker 255 and is
//! followed by another group. The last group has 0 to 7 data bytes and is padded with zeros, so a key whose length is a multiple
//! of eight ends with an all-zero group and marker 247. Timestamps are appended big-endian and inverted, so that newer versions
//! sort first. `docs/reference/formats.md` has a diagram.

use crate::Ts;

const GROUP: usize = 8;
const MARKER_FULL: u8 = 255;
/// The encoding of the empty key, which is the smallest encoded key.
pub const MIN_ENCODED: [u8; GROUP + 1] = [0, 0, 0, 0, 0, 0, 0, 0, 247];

/// Why bytes are not an encoded key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The bytes end before the last group's marker.
    #[error("encoded key is truncated: {len} bytes")]
    Short { len: usize },
    /// A marker outside 247..=255, or padding that is not zero.
    #[error("encoded key has a bad group at byte {at}")]
    BadGroup { at: usize },
}

/// Returns the encoded length of a key of `key_len` bytes.
pub fn encoded_len(key_len: usize) -> usize {
    (key_len / GROUP + 1) * (GROUP + 1)
}

/// Encodes `key`, appending to `out`.
pub fn encode_bytes_to(key: &[u8], out: &mut Vec<u8>) {
    out.reserve(encoded_len(key.len()));
    let (groups, rest) = key.as_chunks::<GROUP>();
    for group in groups {
        out.extend_from_slice(group);
        out.push(MARKER_FULL);
    }
    out.extend_from_slice(rest);
    out.resize(out.len() + GROUP - rest.len(), 0);
    out.push(MARKER_FULL - (GROUP - rest.len()) as u8);
}

pub fn encode_bytes(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded_len(key.len()));
    encode_bytes_to(key, &mut out);
    out
}

/// Decodes the key at the start of `bytes`, and returns it with its encoded length.
pub fn decode_bytes(bytes: &[u8]) -> Result<(Vec<u8>, usize), Error> {
    let mut key = Vec::with_capacity(bytes.len() / (GROUP + 1) * GROUP);
    for (number, group) in bytes.chunks(GROUP + 1).enumerate() {
        let at = number * (GROUP + 1);
        let Some((&marker, data)) = group.split_last().filter(|_| group.len() == GROUP + 1) else {
            break;
        };
        if marker == MARKER_FULL {
            key.extend_from_slice(data);
            continue;
        }
        let pad = (MARKER_FULL - marker) as usize;
        if pad > GROUP || data[GROUP - pad..].iter().any(|&b| b != 0) {
            return Err(Error::BadGroup { at });
        }
        key.extend_from_slice(&data[..GROUP - pad]);
        return Ok((key, at + GROUP + 1));
    }
    Err(Error::Short { len: bytes.len() })
}

/// The length of the encoded key at the front of `bytes`, if there is one.
pub fn encoded_prefix_len(bytes: &[u8]) -> Option<usize> {
    let mut groups = bytes.as_chunks::<{ GROUP + 1 }>().0.iter().enumerate();
    let (number, last) = groups.find(|(_, group)| group[GROUP] != MARKER_FULL)?;
    let data_len = GROUP.checked_sub((MARKER_FULL - last[GROUP]) as usize)?;
    let is_padded = last[data_len..GROUP].iter().all(|&byte| byte == 0);
    is_padded.then_some((number + 1) * (GROUP + 1))
}

/// Returns true if `bytes` is exactly one encoded key.
pub fn is_encoded(bytes: &[u8]) -> bool {
    encoded_prefix_len(bytes) == Some(bytes.len())
}

/// Rounds a region boundary up to the next encoded key, which leaves every encoded key on the same side of it. Returns `None` if
/// the boundary is empty or encoded already. Other boundaries come from splits among raw keys on API V1.
pub fn round_up_boundary(boundary: &[u8]) -> Option<Vec<u8>> {
    (!boundary.is_empty() && !is_encoded(boundary)).then(|| encode_bytes(&first_key_from(boundary)))
}

/// The smallest key whose encoding is at or above `boundary`, which may be any bytes. For an encoded key, this decodes it.
pub fn first_key_from(boundary: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(boundary.len());
    let mut rest = boundary;
    loop {
        let (data, tail) = rest.split_at(rest.len().min(GROUP));
        if let [MARKER_FULL, tail @ ..] = tail {
            key.extend_from_slice(data);
            rest = tail;
            continue;
        }
        // The key ends in this group. Its length decides the marker, which must not sort below the rest of the boundary.
        let shortest = data.iter().rposition(|&byte| byte != 0).map_or(0, |at| at + 1);
        let len = (shortest..GROUP).find(|len| [MARKER_FULL - (GROUP - len) as u8].as_slice() >= tail);
        key.extend_from_slice(&data[..len.unwrap_or(GROUP)]);
        return key;
    }
}

/// Appends `ts` so that larger timestamps sort first.
pub fn encode_ts_desc(ts: Ts, out: &mut Vec<u8>) {
    out.extend_from_slice(&(!ts.0).to_be_bytes());
}

/// Splits off the timestamp that [`encode_ts_desc`] appended.
pub fn decode_ts_desc(bytes: &[u8]) -> Result<(&[u8], Ts), Error> {
    let (rest, ts) = bytes.split_last_chunk::<8>().ok_or(Error::Short { len: bytes.len() })?;
    Ok((rest, Ts(!u64::from_be_bytes(*ts))))
}

/// Returns the first key after all keys that start with `prefix`, or `None` if `prefix` consists of 255s.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|&b| b != 255)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_answers() {
        assert_eq!(encode_bytes(b""), [0, 0, 0, 0, 0, 0, 0, 0, 247]);
        assert_eq!(encode_bytes(b"abc"), *b"abc\0\0\0\0\0\xfa");
        assert_eq!(encode_bytes(b"12345678"), *b"12345678\xff\0\0\0\0\0\0\0\0\xf7");
    }

    #[test]
    fn round_trip_and_order() {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        for len in 0..20 {
            for byte in [0u8, 1, 127, 255] {
                keys.push(vec![byte; len]);
                keys.push([vec![7; len], vec![byte]].concat());
            }
        }
        keys.sort();
        keys.dedup();
        let encoded: Vec<_> = keys.iter().map(|k| encode_bytes(k)).collect();
        assert!(
            encoded.windows(2).all(|w| w[0] < w[1]),
            "encoded order differs from plain order"
        );
        for (key, enc) in keys.iter().zip(&encoded) {
            let mut with_tail = enc.clone();
            encode_ts_desc(Ts(42), &mut with_tail);
            assert_eq!(decode_bytes(&with_tail), Ok((key.clone(), enc.len())));
            assert_eq!(decode_ts_desc(&with_tail), Ok((enc.as_slice(), Ts(42))));
        }
    }

    #[test]
    fn bad_bytes_are_errors() {
        assert_eq!(decode_bytes(b""), Err(Error::Short { len: 0 }));
        assert_eq!(decode_bytes(b"12345678\xff"), Err(Error::Short { len: 9 }));
        assert_eq!(decode_bytes(b"12345678\x01"), Err(Error::BadGroup { at: 0 }));
        assert_eq!(decode_bytes(b"1234567x\xfe"), Err(Error::BadGroup { at: 0 }));
        assert_eq!(decode_ts_desc(b"123"), Err(Error::Short { len: 3 }));
    }

    #[test]
    fn prefix_end_steps_over_255() {
        assert_eq!(prefix_end(b"a\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"\xff\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }

    /// Compares with a search over all short keys of a few bytes that matter to the encoding.
    #[test]
    fn first_key_from_finds_the_smallest_key_at_or_above_any_boundary() {
        let mut keys: Vec<Vec<u8>> = vec![Vec::new()];
        for len in 0..9 {
            let longest = keys.iter().filter(|key| key.len() == len);
            let longer: Vec<_> = longest
                .flat_map(|key| [0, 1].map(|byte| [&key[..], &[byte]].concat()))
                .collect();
            keys.extend(longer);
        }
        keys.sort();
        let encoded: Vec<Vec<u8>> = keys.iter().map(|key| encode_bytes(key)).collect();
        for data in keys.iter().filter(|key| key.len() <= GROUP) {
            let tails: &[&[u8]] = match data.len() {
                GROUP => &[
                    b"",
                    b"a",
                    b"\xf7",
                    b"\xfa",
                    b"\xfa\0",
                    b"\xfe",
                    b"\xfe\0",
                    b"\xff",
                    b"\xff\x01",
                ],
                _ => &[b""],
            };
            for boundary in tails.iter().map(|tail| [&data[..], tail].concat()) {
                let first = encoded.partition_point(|key| *key < boundary);
                assert_eq!(first_key_from(&boundary), keys[first], "{boundary:x?}");
                assert_eq!(is_encoded(&boundary), encoded[first] == boundary, "{boundary:x?}");
                assert_eq!(
                    encoded_prefix_len(&boundary),
                    decode_bytes(&boundary).ok().map(|(_, len)| len)
                );
            }
        }
    }
}
