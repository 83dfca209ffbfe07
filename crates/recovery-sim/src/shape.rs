//! [`Shape`]: what all clusters of a run have in common. It is pure.

use base::ClusterLevel;
use bytes::Bytes;
use storage::ApiVersion;

/// The longest key that fits into a keyspace.
const KEY_BYTES_MAX: usize = limits::KEY_BYTES_MAX - 4;

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub api: ApiVersion,
    pub stores: usize,
    pub agents: usize,
    /// The level at which the clusters start: the floor, or the newest one.
    pub level: ClusterLevel,
    pub has_long_keys: bool,
    /// The bucket lists only a few objects with each request.
    pub has_short_pages: bool,
}

impl Shape {
    /// The moduli are coprime, so consecutive seeds reach every combination. Seeds 0 and 1 have the simplest shapes.
    pub fn of(seed: u64) -> Shape {
        Shape {
            api: [ApiVersion::V1, ApiVersion::V2][(seed % 2) as usize],
            stores: [1, 1, 2][(seed % 3) as usize],
            agents: [1, 1, 1, 2, 3][(seed % 5) as usize],
            level: if seed % 7 == 6 {
                ClusterLevel::OLDEST
            } else {
                ClusterLevel::NEWEST
            },
            has_long_keys: seed % 11 == 10,
            has_short_pages: seed % 13 >= 10,
        }
    }

    /// Returns the key that the model knows by this name. A long one is padded with spaces.
    pub fn key(self, name: &str) -> Bytes {
        let mut key = name.as_bytes().to_vec();
        if self.has_long_keys && !name.ends_with('0') {
            key.resize(KEY_BYTES_MAX, b' ');
        }
        key.into()
    }
}
