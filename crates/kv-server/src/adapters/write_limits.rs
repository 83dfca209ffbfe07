//! Connects the write limits that Raft collects to the throttle of the storage layer.

use base::{RegionId, StoreId};
use raftstore::shell::RaftStore;
use storage::throttle::WriteLimits;

pub struct RaftWriteLimits(pub RaftStore);

impl WriteLimits for RaftWriteLimits {
    fn limiting_stores(&self, region: RegionId) -> Vec<StoreId> {
        self.0.limiting_stores(region)
    }

    fn rate(&self, store: StoreId) -> Option<u64> {
        self.0.write_limit(store)
    }
}
