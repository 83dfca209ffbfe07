//! The value of a lease's key, which clients write and stores recognize.
//!
//! The *record* is `lease:ID:VALUE`, where the ID is a timestamp that only one acquisition has. A *renewal* writes the same record
//! with a later expiry. It is no change for a transaction that has read the key, and no new data for a quota (RFC 46).

use bytes::Bytes;

use crate::Ts;

/// Each renewal and each guard carries the value.
pub const VALUE_BYTES_MAX: usize = 4096;
const PREFIX: &str = "lease:";
const ID_DIGITS_MAX: usize = 20;

pub fn encode_record(id: Ts, value: &[u8]) -> Bytes {
    [format!("{PREFIX}{}:", id.0).as_bytes(), value].concat().into()
}

/// Returns the ID and the value, or `None` for other data.
pub fn decode_record(record: &[u8]) -> Option<(Ts, &[u8])> {
    let rest = record.strip_prefix(PREFIX.as_bytes())?;
    let digits = rest.iter().take(ID_DIGITS_MAX + 1).position(|byte| *byte == b':')?;
    let id = std::str::from_utf8(&rest[..digits]).ok()?.parse().ok()?;
    Some((Ts(id), &rest[digits + 1..]))
}

/// Returns true if replacing the value `before` with `after` only renews a lease.
pub fn is_renewal(before: &[u8], after: &[u8]) -> bool {
    decode_record(after).is_some_and(|(_, value)| value.len() <= VALUE_BYTES_MAX) && before == after
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_keep_their_format_and_any_value() {
        assert_eq!(encode_record(Ts(7), b"db-1:80"), "lease:7:db-1:80");
        for value in [&b""[..], b":", b"\xff\0:a"] {
            assert_eq!(decode_record(&encode_record(Ts::MAX, value)), Some((Ts::MAX, value)));
        }
        for other in ["", "ada", "lease:", "lease:7", "lease:x:a"] {
            assert_eq!(decode_record(other.as_bytes()), None, "{other}");
        }
    }

    #[test]
    fn only_the_same_record_of_limited_size_is_a_renewal() {
        let large = encode_record(Ts(7), &[0; VALUE_BYTES_MAX + 1]);
        assert!(is_renewal(b"lease:7:a", b"lease:7:a"));
        assert!(!is_renewal(b"lease:7:a", b"lease:8:a") && !is_renewal(b"a", b"a") && !is_renewal(&large, &large));
    }
}
