//! Reports the store's [`Quarantine`] and its forked replicas.

use base::RegionId;
use proto::metapb::Region;

use super::RaftStore;
use crate::region::quarantine::Quarantine;

impl RaftStore {
    pub fn quarantine(&self) -> Quarantine {
        self.shared.registry.quarantine()
    }

    /// Returns the number of replicas that do not vote, because the store's disk was rolled back.
    pub fn quarantined_replicas(&self) -> usize {
        self.shared.registry.count_quarantined()
    }

    pub fn forked_replicas(&self) -> usize {
        self.shared.registry.count_forked()
    }

    pub fn is_forked(&self, region: RegionId) -> bool {
        self.shared.registry.is_forked(region)
    }

    /// Returns a region as this store's replica knows it, unless the replica has no data or is being destroyed.
    pub fn replica(&self, region: RegionId) -> Option<Region> {
        let registry = &self.shared.registry;
        registry.held(region)?.1.filter(|_| !registry.is_destroying(region))
    }
}
