//! Keeps members out of the group whose release does not support the cluster level.

use super::*;

impl Group {
    /// Returns false if a member that supports the levels up to `supported` is too old to take part.
    pub(super) fn admit_level(&mut self, from: u64, supported: ClusterLevel) -> bool {
        if supported >= self.level.max(ClusterLevel::OLDEST) {
            self.too_old.remove(&from);
            return true;
        }
        if self.too_old.insert(from) {
            tracing::warn!(
                member = from,
                "ignoring a PD member that runs an older release than the cluster; upgrade it"
            );
        }
        false
    }
}
