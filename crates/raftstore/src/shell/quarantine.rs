//! Reports the store's [`Quarantine`].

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
}
