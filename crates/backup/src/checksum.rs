//! Arithmetic on [`Checksum`]s, with which a restore compares its target with the backup.

use base::expiry::Expiry;
use proto::ferrite_backup::Checksum;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Adds a region key, its stored value, and the expiry of a transactional pair.
#[inline]
pub fn add_pair(sum: &mut Checksum, key: &[u8], value: &[u8], expires_at: Expiry) {
    // Hashing both hashes binds the value to its key, so that swapped values change the sum.
    let hashes = u128::from(xxh3_64(key)) << 64 | u128::from(xxh3_64(value));
    // A time in seconds and one in milliseconds never give the same seed. A pair without an expiry has the seed zero.
    let seed = match expires_at.to_wire() {
        (seconds, 0) => seconds,
        (_, ms) => !ms,
    };
    let hash = xxh3_64_with_seed(&hashes.to_le_bytes(), seed);
    add(
        sum,
        Checksum {
            pairs: 1,
            hash,
            ..Checksum::default()
        },
    );
}

#[inline]
pub fn add(sum: &mut Checksum, other: Checksum) {
    sum.pairs += other.pairs;
    sum.expired_pairs += other.expired_pairs;
    sum.omitted_pairs += other.omitted_pairs;
    sum.hash = sum.hash.wrapping_add(other.hash);
}

/// Returns true if both are sums of the same pairs, however many of those had expired.
pub fn is_equal(sum: &Checksum, other: &Checksum) -> bool {
    (sum.pairs, sum.hash) == (other.pairs, other.hash)
}

/// Reduces a sum to what [`is_equal`] compares, in 8 bytes.
pub fn fingerprint(sum: &Checksum) -> u64 {
    sum.hash ^ xxh3_64(&sum.pairs.to_le_bytes())
}

/// The number of pairs that a client can read.
pub fn live_pairs(sum: &Checksum) -> u64 {
    sum.pairs.saturating_sub(sum.expired_pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(pairs: &[(&str, &str)]) -> Checksum {
        let mut sum = Checksum::default();
        for (key, value) in pairs {
            add_pair(&mut sum, key.as_bytes(), value.as_bytes(), Expiry::NEVER);
        }
        sum
    }

    #[test]
    fn only_the_order_of_pairs_is_ignored() {
        let sum = of(&[("a", "1"), ("b", "2")]);
        assert_eq!(sum, of(&[("b", "2"), ("a", "1")]));
        assert_ne!(sum, of(&[("a", "2"), ("b", "1")]));
        assert_ne!(sum, of(&[("a1", ""), ("b", "2")]));
        let mut expiring = of(&[("a", "1")]);
        add_pair(&mut expiring, b"b", b"2", Expiry::from_seconds(9));
        assert_ne!(sum, expiring);
    }
}
