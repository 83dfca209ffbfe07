//! Divides a store's memory limit among its caches and budgets.
//!
//! Together they take at most three quarters of the limit. The rest is for what no budget counts: the program, connections,
//! regions, and the one request or response that may exceed its budget.

use base::ByteSize;
use engine::Resources;
use net::limits::{RESPONSE_BUDGET_BYTES, RESPONSE_BYTES_MAX};

use super::{Config, ReadPoolConfig};

/// Every store can return a few values of the largest size.
const RESPONSE_LIMIT_MIN: ByteSize = ByteSize::mib(64);

/// The smallest explicit `server.memory-limit`.
pub(super) const LIMIT_MIN: ByteSize = ByteSize::mib(256);
/// Under heavy writes, the engine holds this many times `engine.memtable-size`.
const MEMTABLES_MAX: u64 = 4;

/// The most memory that each part of a store may hold.
#[derive(Clone, Debug)]
pub struct MemoryBudgets {
    pub limit: ByteSize,
    /// The block cache and the memtables.
    engine: ByteSize,
    pub read_pool: ReadPoolConfig,
    /// Requests that are being received or have not finished.
    pub requests: ByteSize,
    /// The Raft entries of all regions, and the writes that will become entries.
    pub entries: ByteSize,
    /// Raft messages that wait to be sent.
    pub transport: ByteSize,
    /// Responses that clients have not read.
    pub responses: ByteSize,
    /// The limit of one response. It is built and then encoded, so it takes twice its size.
    pub response_max: ByteSize,
    /// Each of the two queues of change feeds: applied batches, and unsent events.
    pub feeds: ByteSize,
    /// The keys and values of running transactional commands.
    pub commands: ByteSize,
    /// In-memory pessimistic locks.
    pub locks: ByteSize,
    /// The files that a restore has downloaded.
    pub downloads: ByteSize,
}

impl MemoryBudgets {
    pub fn total(&self) -> ByteSize {
        let feeds = ByteSize(2 * self.feeds.0);
        let reads = [self.engine, self.read_pool.memory, self.responses, feeds];
        let writes = [self.requests, self.entries, self.transport, self.commands, self.locks];
        let all = reads.into_iter().chain(writes).chain([self.downloads]);
        ByteSize(all.map(|size| size.0).fold(0, u64::saturating_add))
    }

    /// Returns false if the budgets leave less than a quarter of the limit, which explicit settings can cause.
    fn fits(&self) -> bool {
        self.total().0 <= self.limit.0 / 4 * 3
    }
}

impl Config {
    /// Returns the store's budgets. Explicit settings are kept, and the other budgets shrink to fit them, down to a quarter.
    pub fn memory_budgets(&self) -> MemoryBudgets {
        self.memory_budgets_for(Resources::get())
    }

    pub(super) fn memory_budgets_for(&self, machine: Resources) -> MemoryBudgets {
        let resources = self.within_memory_limit(machine);
        let of_sixteenths = |sixteenths: u64| self.divide(resources, resources.memory_bytes / 16 * sixteenths);
        let largest = (5..=16).rev().map(of_sixteenths).find(MemoryBudgets::fits);
        largest.unwrap_or_else(|| of_sixteenths(4))
    }

    /// Returns a warning if the budgets with which the store would start do not fit its memory limit.
    pub(super) fn memory_warning(&self) -> Option<String> {
        let budgets = self.sized().memory_budgets();
        let [total, limit] = [budgets.total(), budgets.limit].map(|size| ByteSize::mib(size.0 >> 20));
        (!budgets.fits()).then(|| {
            format!(
                "the caches and budgets take {total}, over three quarters of the memory limit ({limit}): \
                 the store may run out of memory; lower the sizes in [engine] and [read-pool]"
            )
        })
    }

    /// Applies `server.memory-limit`.
    pub(super) fn within_memory_limit(&self, machine: Resources) -> Resources {
        match self.server.memory_limit.0 {
            0 => machine,
            memory_bytes => Resources { memory_bytes, ..machine },
        }
    }

    /// Sizes the engine for `resources`, and the other budgets as shares of `bytes`.
    fn divide(&self, resources: Resources, bytes: u64) -> MemoryBudgets {
        let share = |parts: u64, max: ByteSize| ByteSize(bytes / parts).min(max);
        let engine = self.engine.sized_for(resources);
        let memtables = engine.memtable_size.0.saturating_mul(MEMTABLES_MAX);
        // The events of the largest write must fit.
        let feeds_min = ByteSize(self.raft.entry_max.0.saturating_mul(2));
        MemoryBudgets {
            limit: ByteSize(resources.memory_bytes),
            engine: ByteSize(engine.cache_size.0.saturating_add(memtables)),
            read_pool: self.read_pool.sized_for(ByteSize(bytes / 7)),
            requests: ByteSize(bytes / 32),
            entries: ByteSize(bytes / 16),
            transport: ByteSize(bytes / 32),
            response_max: ByteSize((resources.memory_bytes / 4).clamp(RESPONSE_LIMIT_MIN.0, RESPONSE_BYTES_MAX as u64)),
            responses: share(8, ByteSize(RESPONSE_BUDGET_BYTES as u64)),
            feeds: share(32, ByteSize::mib(512)).max(feeds_min),
            commands: share(32, ByteSize::mib(128)),
            locks: share(64, ByteSize::mib(64)),
            downloads: share(64, ByteSize::mib(256)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budgets(toml: &str, cores: usize, memory_mib: u64) -> MemoryBudgets {
        let config = Config::parse("test", toml, None).expect("valid");
        let memory_bytes = memory_mib << 20;
        let budgets = config.memory_budgets_for(Resources { cores, memory_bytes });
        assert_eq!(budgets.read_pool.validate(), Vec::<String>::new());
        budgets
    }

    #[test]
    fn the_budgets_fit_every_limit() {
        let limits = std::iter::successors(Some(LIMIT_MIN.0 >> 20), |mib| Some(mib + mib / 16));
        for memory_mib in limits.take_while(|mib| *mib < 4 << 20) {
            for cores in [1, 4, 5, 32, 512] {
                let budgets = budgets("", cores, memory_mib);
                assert!(budgets.total().0 * 4 <= (memory_mib << 20) * 3, "{cores} cores: {budgets:?}");
                assert!(budgets.feeds > Config::default().raft.entry_max, "{budgets:?}");
            }
        }
    }

    #[test]
    fn a_store_of_one_gib_can_answer_with_a_whole_region() {
        let (budgets, region) = (budgets("", 2, 1024), Config::default().raft.region_max_size);
        assert_eq!(budgets.responses, ByteSize::mib(128));
        assert!(budgets.read_pool.request_memory > region && budgets.response_max > region);
        // The response is built and then encoded.
        assert!(budgets.total().0 + 2 * region.0 < budgets.limit.0);
    }

    #[test]
    fn automatic_budgets_give_way_to_explicit_settings() {
        let (default, cached) = (budgets("", 2, 2048), budgets("engine.cache-size = '1GiB'", 2, 2048));
        assert!(cached.fits() && cached.engine > ByteSize::gib(1) && cached.responses < default.responses);
        let excessive = budgets("read-pool.request-memory = '2GiB'", 2, 2048);
        assert!(!excessive.fits() && excessive.read_pool.memory == ByteSize::gib(2));
        assert_eq!(excessive.responses.0, default.responses.0 / 4);
        assert_eq!(budgets("server.memory-limit = '2GiB'", 2, 65_536).total(), default.total());
    }
}
