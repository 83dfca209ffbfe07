//! The value of a lease's key, which clients write and stores recognize.
//!
//! The *record* is `lease:ID:VALUE`, where the ID is a timestamp that only one acquisition has. A *renewal* writes the same record
//! with a later expiry. It is no change for a transaction that has read the key, and no new data for a quota (RFC 46).
//!
//! A holder's guard is the record itself, so whatever writes an old record again would return the lock to that holder. A flashback
//! therefore leaves leases alone, and a restore or a copy writes them [without a holder](disown) (RFC 48).

use bytes::Bytes;

use crate::Ts;
use crate::expiry::Expiry;

/// Each renewal and each guard carries the value.
pub const VALUE_BYTES_MAX: usize = 4096;
const PREFIX: &str = "lease:";
const ID_DIGITS_MAX: usize = 20;
/// A timestamp of 1982. PD issues no lower one, so an application's value such as `lease:42:flat` is no lease.
const ID_MIN: Ts = Ts(100_000_000_000_000_000);
/// The ID of a record that no holder has.
const NOBODY: Ts = Ts(0);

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

/// Returns true if a transactional key with this value and expiry is a lease.
pub fn is_lease(value: &[u8], expires_at: Expiry) -> bool {
    let is_valid = |(id, value): (Ts, &[u8])| (id == NOBODY || id >= ID_MIN) && value.len() <= VALUE_BYTES_MAX;
    expires_at.is_some() && decode_record(value).is_some_and(is_valid)
}

/// Returns the record for a copy of a lease, or `None` for other data. It matches no guard, and keeps the lock taken until it
/// expires, because the holder may still be working.
pub fn disown(value: &[u8], expires_at: Expiry) -> Option<Bytes> {
    let (_, value) = is_lease(value, expires_at).then(|| decode_record(value))??;
    Some(encode_record(NOBODY, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_a_lease_has_no_holder_and_other_data_is_kept() {
        let (record, expiry) = (encode_record(Ts::compose(1_700_000_000_000, 1), b"db-1"), Expiry::from_ms(5));
        for lease in [&record[..], b"lease:0:db-1"] {
            assert_eq!(disown(lease, expiry), Some("lease:0:db-1".into()));
        }
        assert_eq!(disown(&record, Expiry::NEVER), None);
        for other in ["lease:42:flat", "ada"] {
            assert_eq!(disown(other.as_bytes(), expiry), None, "{other}");
        }
    }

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
