//! Resolves the options whose defaults depend on the cores, the memory and the disk.

use std::path::Path;

use base::ByteSize;
use engine::Resources;

use super::memory::LIMIT_MIN;
use super::{Config, ServerConfig};

/// Compactions need this many memtables of free space, so `server.disk-reserve` must cover them.
const RESERVE_MEMTABLES: u64 = 13;
/// The default reserve grows to at most one part in this many of the disk.
const RESERVE_SHARE: u64 = 100;

impl Config {
    /// Returns the configuration with its automatic values resolved.
    pub fn sized(&self) -> Config {
        self.shared_by(1, &self.server.data_dir)
    }

    /// As [`Config::sized`], for each of `stores` stores that share this process and have their data under `dir`.
    pub fn shared_by(&self, stores: usize, dir: &Path) -> Config {
        let Resources { cores, memory_bytes } = self.within_memory_limit(Resources::get());
        let share = Resources {
            cores: cores.div_ceil(stores),
            memory_bytes: (memory_bytes / stores as u64).max(LIMIT_MIN.0),
        };
        self.sized_for(share, disk_bytes(dir))
    }

    /// Returns the number of network threads. A setting of 0 is derived from the number of cores.
    pub fn grpc_threads(&self) -> usize {
        match self.server.grpc_threads {
            0 => grpc_threads(Resources::get().cores),
            threads => threads,
        }
    }

    fn sized_for(&self, resources: Resources, disk_bytes: u64) -> Config {
        let mut sized = Config {
            engine: self.engine.sized_for(resources),
            raft: self.raft.sized_for(resources),
            ..self.clone()
        };
        sized.server.memory_limit = ByteSize(resources.memory_bytes);
        sized.read_pool = sized.memory_budgets_for(resources).read_pool;
        let (reserve, capacity) = (self.server.disk_reserve, self.server.capacity.0);
        if self.engine.memtable_size.0 > 0 || reserve.0 == 0 {
            return sized;
        }
        // An automatic memtable size and the reserve must fit each other. Only the default reserve gives way.
        let usable_bytes = if capacity > 0 { capacity.min(disk_bytes) } else { disk_bytes };
        let may_grow = reserve == ServerConfig::default().disk_reserve;
        let reserve_max = reserve.0.max(if may_grow { usable_bytes / RESERVE_SHARE } else { 0 });
        let smallest = self.engine.sized_for(Resources::SMALL).memtable_size;
        let largest = ByteSize::mib((reserve_max / RESERVE_MEMTABLES) >> 20).max(smallest);
        sized.engine.memtable_size = sized.engine.memtable_size.min(largest);
        if may_grow {
            sized.server.disk_reserve = reserve.max(ByteSize(RESERVE_MEMTABLES * sized.engine.memtable_size.0));
        }
        sized
    }
}

/// The network threads also run cached reads and transaction commands, so they get most of a large machine.
fn grpc_threads(cores: usize) -> usize {
    cores.clamp(2, 8).max(cores * 3 / 4).min(256)
}

/// Returns the size of the disk that holds `dir`, which need not exist yet, or 0 if it is unknown.
fn disk_bytes(dir: &Path) -> u64 {
    let dir = std::path::absolute(dir).unwrap_or_default();
    let disk = dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok());
    disk.map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the Raft threads, the apply threads, and the MiB of the cache, the memtables and the disk reserve.
    fn sizes(toml: &str, cores: usize, memory_gib: u64, disk_gib: u64) -> (u32, u32, [u64; 3]) {
        let config = Config::parse("test", toml, None).expect("valid");
        let memory_bytes = memory_gib << 30;
        let sized = config.sized_for(Resources { cores, memory_bytes }, disk_gib << 30);
        assert_eq!(sized.validate(), Vec::<String>::new());
        let Config {
            server, engine, raft, ..
        } = sized;
        let mib = [engine.cache_size, engine.memtable_size, server.disk_reserve].map(|size| size.0 >> 20);
        (raft.raft_threads, raft.apply_threads, mib)
    }

    #[test]
    fn a_small_machine_keeps_the_memory_sizes_of_earlier_releases() {
        for (cores, memory_gib, raft_threads) in [(1, 2, 1), (2, 8, 1), (4, 512, 3), (64, 8, 48)] {
            assert_eq!(sizes("", cores, memory_gib, 4000), (raft_threads, 1, [256, 16, 256]));
        }
        assert_eq!([1, 2, 4, 8].map(grpc_threads), [2, 2, 4, 8]);
    }

    #[test]
    fn a_large_machine_gets_more_of_everything() {
        assert_eq!(sizes("", 8, 32, 4000), (6, 2, [8192, 32, 416]));
        assert_eq!(sizes("", 32, 128, 4000), (24, 8, [32_768, 128, 1664]));
        assert_eq!(sizes("", 512, 4096, 4000), (64, 16, [1 << 20, 128, 1664]));
        assert_eq!([10, 16, 32, 512].map(grpc_threads), [8, 12, 24, 256]);
    }

    #[test]
    fn memtables_fit_the_reserve_that_the_disk_or_the_operator_allows() {
        let memtable_and_reserve = |toml, disk_gib| sizes(toml, 32, 128, disk_gib).2[1..].to_vec();
        assert_eq!(memtable_and_reserve("", 50), [39, 507]);
        assert_eq!(memtable_and_reserve("", 0), [19, 256]);
        assert_eq!(memtable_and_reserve("server.capacity = '1GiB'", 4000), [19, 256]);
        assert_eq!(memtable_and_reserve("server.disk-reserve = '8MiB'", 4000), [16, 8]);
        assert_eq!(memtable_and_reserve("server.disk-reserve = '5GiB'", 4000), [128, 5120]);
        assert!(disk_bytes(Path::new("does/not/exist")) > 0);
    }

    #[test]
    fn explicit_settings_win() {
        let toml = "raft = { raft-threads = 1, apply-threads = 30 }\nengine = { cache-size = '1MiB', memtable-size = '1GiB' }";
        for (cores, memory_gib) in [(2, 4), (32, 128)] {
            assert_eq!(sizes(toml, cores, memory_gib, 4000), (1, 30, [1, 1024, 256]));
        }
    }
}
