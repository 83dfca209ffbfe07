//! The row cache, which holds the results of point lookups in the SSTs.
//!
//! Even with all blocks cached, a lookup probes a Bloom filter, an index and a data block, which dominates the cost of a get.
//! Writes do not invalidate the cache. Readers check the memtables first, and a row is valid only for the generation of SSTs that
//! it came from.

use std::hash::{BuildHasher, Hasher};

use bytes::{Buf as _, Bytes};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::SHARE_FROM;
use crate::Cf;

/// The memory overhead of a row, in addition to its key and value.
const ROW_BYTES: u64 = 128;

pub struct Rows {
    /// A random hash seed, so that clients cannot choose keys that evict each other.
    seed: u64,
    by_hash: Cache<u64, Row, ByBytes>,
}

#[derive(Clone)]
struct Row {
    /// The generation of the column family that it was read from.
    generation: u64,
    cf: Cf,
    key_len: u16,
    /// The key, then the value.
    pair: Bytes,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<u64, Row> for ByBytes {
    fn weight(&self, _: &u64, row: &Row) -> u64 {
        row.pair.len() as u64 + ROW_BYTES
    }
}

impl Rows {
    pub fn bytes(&self) -> u64 {
        self.by_hash.weight()
    }

    /// Creates a cache that grows up to `bytes`.
    pub fn new(bytes: u64) -> Rows {
        Rows {
            // The standard library seeds its hashers from the system's random source.
            seed: std::hash::RandomState::new().build_hasher().finish(),
            by_hash: Cache::with_weighter((bytes / (2 * ROW_BYTES)) as usize, bytes, ByBytes),
        }
    }

    /// The value of `key` in this generation of the SSTs, if it is known.
    pub fn get(&self, generation: u64, cf: Cf, key: &[u8]) -> Option<Bytes> {
        let mut row = self.by_hash.get(&self.hash(cf, key))?;
        if (row.generation, row.cf) != (generation, cf) || row.pair[..row.key_len.into()] != *key {
            return None;
        }
        row.pair.advance(key.len());
        Some(row.pair)
    }

    /// Caches a lookup result. Long pairs are skipped, because the lookup is a small part of their cost.
    pub fn keep(&self, generation: u64, cf: Cf, key: &[u8], value: &[u8]) {
        if key.len() + value.len() < SHARE_FROM {
            let (key_len, pair) = (key.len() as u16, [key, value].concat().into());
            let row = Row {
                generation,
                cf,
                key_len,
                pair,
            };
            self.by_hash.insert(self.hash(cf, key), row);
        }
    }

    pub fn clear(&self) {
        self.by_hash.clear();
    }

    fn hash(&self, cf: Cf, key: &[u8]) -> u64 {
        xxh3_64_with_seed(key, self.seed ^ cf as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_matches_only_its_generation_family_and_key() {
        let [cf, other, ..] = Cf::ALL;
        let rows = Rows::new(1 << 20);
        rows.keep(7, cf, b"ab", b"c");
        assert_eq!(rows.get(7, cf, b"ab").as_deref(), Some(&b"c"[..]));
        for (tables, cf, key) in [(6, cf, "ab"), (8, cf, "ab"), (7, other, "ab"), (7, cf, "a"), (7, cf, "abc")] {
            assert_eq!(rows.get(tables, cf, key.as_bytes()), None);
        }
    }

    #[test]
    fn cache_stays_within_its_size() {
        let (cf, rows) = (Cf::ALL[0], Rows::new(1 << 20));
        let keys = (0..100_000_u32).map(u32::to_be_bytes);
        keys.clone().for_each(|key| rows.keep(1, cf, &key, &[7; 124]));
        let kept = keys.filter(|key| rows.get(1, cf, key).is_some()).count();
        assert!((2048..=4096).contains(&kept), "{kept}");
    }
}
