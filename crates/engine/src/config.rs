//! The engine's configuration.

use base::{ByteSize, section};
use serde::{Deserialize, Serialize};

section! { "engine",
    /// How a store keeps data on disk.
    pub struct EngineConfig {
        /// `lsm`, or `rocksdb` in a build with `--features rocksdb`. `fjall` is an alias of `lsm`. Applies only to new data
        /// directories.
        pub kind: Kind = Kind::Lsm,
        /// Size of the block cache, an eighth of which caches single rows. At least 1MiB.
        pub cache_size: ByteSize = ByteSize::mib(256),
        /// Size at which memtables are flushed to SSTs. Larger values reduce write amplification and lengthen restarts. Memtables
        /// use up to four times this under heavy writes. From 1MiB to 1GiB.
        pub memtable_size: ByteSize = ByteSize::mib(16),
        /// Compression of new SSTs: `lz4`, or `none` for data that is already compressed.
        pub compression: Compression = Compression::Lz4,
        /// Bytes of SSTs per second that are read in the background to detect corruption. `0` disables the scrub. At most 1GiB.
        pub scrub_rate: ByteSize = ByteSize::mib(4),
    }
}

/// The implementation of the on-disk engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Lsm,
    /// The former name of `Lsm`. It is a separate variant so that a loaded configuration is printed as it was written.
    Fjall,
    RocksDb,
}

impl Kind {
    /// The error for selecting RocksDB in a build without it.
    pub(crate) const NO_ROCKSDB: &str = "this build has no RocksDB: build `ferrite` with `--features rocksdb`";

    fn is_built(self) -> bool {
        self != Kind::RocksDb || cfg!(feature = "rocksdb")
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Compression {
    None,
    #[default]
    Lz4,
}

impl EngineConfig {
    /// Returns all validation errors, each with the option's name.
    pub fn validate(&self) -> Vec<String> {
        let mut faults = Vec::new();
        if !self.kind.is_built() {
            faults.push(format!("engine.kind = \"rocksdb\": {}", Kind::NO_ROCKSDB));
        }
        if self.cache_size < ByteSize::mib(1) {
            faults.push(format!("engine.cache-size = {}: expected at least 1MiB", self.cache_size));
        }
        if !(ByteSize::mib(1)..=ByteSize::gib(1)).contains(&self.memtable_size) {
            faults.push(format!(
                "engine.memtable-size = {}: expected 1MiB to 1GiB",
                self.memtable_size
            ));
        }
        if self.scrub_rate > ByteSize::gib(1) {
            faults.push(format!("engine.scrub-rate = {}: expected at most 1GiB", self.scrub_rate));
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_all_errors_are_reported() {
        assert_eq!(EngineConfig::default().validate(), [] as [String; 0]);
        let bad = EngineConfig {
            cache_size: ByteSize(0),
            memtable_size: ByteSize::gib(2),
            compression: Compression::None,
            ..EngineConfig::default()
        };
        assert_eq!(bad.validate().len(), 2);
    }
}
