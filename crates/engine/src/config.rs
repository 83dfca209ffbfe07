//! The engine's configuration.

use base::{ByteSize, section};
use serde::{Deserialize, Serialize};

use crate::Resources;

const COMPACTION_THREADS_MAX: usize = 32;

section! { "engine",
    /// How a store keeps data on disk.
    pub struct EngineConfig {
        /// Size of the block cache, an eighth of which caches single rows. At least 1MiB. `0` chooses an eighth of the
        /// memory up to 256MiB, or a quarter of it if the process may use more than 4 cores and 8GiB.
        pub cache_size: ByteSize = ByteSize(0),
        /// Size at which memtables are flushed to SSTs. Larger values reduce write amplification and lengthen restarts. Memtables
        /// use up to four times this under heavy writes. From 1MiB to 1GiB. `0` chooses a 64th of the memory up to 16MiB,
        /// and up to 128MiB if the process may use more than 4 cores and 8GiB.
        pub memtable_size: ByteSize = ByteSize(0),
        /// Compactions that may run at the same time. Half as many threads share a flush. At most 32. `0` chooses one for every
        /// three cores, from 2 to 16.
        pub compaction_threads: usize = 0,
        /// Compression of new SSTs: `lz4`, or `none` for data that is already compressed.
        pub compression: Compression = Compression::Lz4,
        /// Compression of the bottom level, which holds most of the data. `inherit` follows `compression`. `auto` takes about half
        /// of LZ4's space, with zstd and a dictionary in each SST. It acts as `inherit` if `compression` is `none`. `zstd` uses
        /// larger blocks instead of dictionaries.
        pub bottom_compression: BottomCompression = BottomCompression::Auto,
        /// Values of at least this size are stored in blob files, so that compactions move only their keys. A lower
        /// threshold saves writes and slows down reads. `0` keeps all values in the SSTs.
        pub blob_threshold: ByteSize = ByteSize::kib(8),
        /// Bytes of SSTs and blob files per second that are read in the background to detect corruption. `0` disables the scrub.
        /// At most 1GiB.
        pub scrub_rate: ByteSize = ByteSize::mib(4),
        /// Read the blocks that requests miss in memory with io_uring, if the system allows it. Otherwise threads read them,
        /// which takes more CPU. `false` makes no io_uring system call.
        pub io_uring: bool = true,
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Compression {
    None,
    #[default]
    Lz4,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BottomCompression {
    Auto,
    Inherit,
    Zstd,
}

impl EngineConfig {
    /// Returns the configuration with each `0` that asks for a default replaced by the value for `resources`.
    pub fn sized_for(&self, resources: Resources) -> EngineConfig {
        let Resources { cores, memory_bytes } = resources;
        let memory_mib = memory_bytes >> 20;
        let (cache_mib, memtable_mib) = if resources.is_small() {
            ((memory_mib / 8).clamp(1, 256), (memory_mib / 64).clamp(1, 16))
        } else {
            (memory_mib / 4, (4 * cores as u64).min(memory_mib / 256).clamp(16, 128))
        };
        let size = |set: ByteSize, mib| if set.0 == 0 { ByteSize::mib(mib) } else { set };
        EngineConfig {
            cache_size: size(self.cache_size, cache_mib),
            memtable_size: size(self.memtable_size, memtable_mib),
            compaction_threads: match self.compaction_threads {
                0 => (cores / 3).clamp(2, 16),
                set => set,
            },
            ..self.clone()
        }
    }

    /// Returns all validation errors, each with the option's name.
    pub fn validate(&self) -> Vec<String> {
        let mut faults = Vec::new();
        if self.cache_size.0 != 0 && self.cache_size < ByteSize::mib(1) {
            faults.push(format!(
                "engine.cache-size = {}: expected at least 1MiB, or 0",
                self.cache_size
            ));
        }
        if self.memtable_size.0 != 0 && !(ByteSize::mib(1)..=ByteSize::gib(1)).contains(&self.memtable_size) {
            faults.push(format!(
                "engine.memtable-size = {}: expected 1MiB to 1GiB, or 0",
                self.memtable_size
            ));
        }
        if self.compaction_threads > COMPACTION_THREADS_MAX {
            faults.push(format!(
                "engine.compaction-threads = {}: expected at most {COMPACTION_THREADS_MAX}",
                self.compaction_threads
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
            cache_size: ByteSize(1),
            memtable_size: ByteSize::gib(2),
            compaction_threads: 33,
            compression: Compression::None,
            ..EngineConfig::default()
        };
        assert_eq!(bad.validate().len(), 3);
    }

    #[test]
    fn defaults_follow_the_machine_and_settings_win() {
        let sizes = |config: &EngineConfig, cores, gib: u64| {
            let memory_bytes = gib << 30;
            let sized = config.sized_for(Resources { cores, memory_bytes });
            assert_eq!(sized.validate(), [] as [String; 0]);
            (
                sized.cache_size.0 >> 20,
                sized.memtable_size.0 >> 20,
                sized.compaction_threads,
            )
        };
        let default = EngineConfig::default();
        assert_eq!(sizes(&default, 2, 1), (128, 16, 2));
        assert_eq!(sizes(&default, 2, 64), (256, 16, 2));
        assert_eq!(sizes(&default, 32, 2), (256, 16, 10));
        assert_eq!(sizes(&default, 8, 32), (8192, 32, 2));
        assert_eq!(sizes(&default, 96, 128), (32_768, 128, 16));
        let set = EngineConfig {
            cache_size: ByteSize::mib(5),
            memtable_size: ByteSize::mib(6),
            compaction_threads: 7,
            ..default
        };
        assert_eq!(sizes(&set, 96, 128), (5, 6, 7));
    }
}
