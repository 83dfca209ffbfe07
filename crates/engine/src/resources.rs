//! The cores and the memory that the process may use. Default thread counts and cache sizes derive from them.

use std::sync::OnceLock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resources {
    /// The cores in the affinity mask, limited by the CPU quota of the cgroup. At least 1.
    pub cores: usize,
    /// The physical memory, limited by the cgroup and its ancestors.
    pub memory_bytes: u64,
}

impl Resources {
    /// The largest machine that gets the minimal defaults.
    pub const SMALL: Resources = Resources {
        cores: 4,
        memory_bytes: 8 << 30,
    };

    /// Returns true unless there are both more cores and more memory than in [`Resources::SMALL`].
    pub fn is_small(self) -> bool {
        self.cores <= Resources::SMALL.cores || self.memory_bytes <= Resources::SMALL.memory_bytes
    }

    /// Returns the resources of this process. They are read once.
    pub fn get() -> Resources {
        static RESOURCES: OnceLock<Resources> = OnceLock::new();
        *RESOURCES.get_or_init(|| Resources {
            // The standard library applies the quotas of cgroup v1 and v2.
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: platform::system::memory_bytes(),
        })
    }
}
