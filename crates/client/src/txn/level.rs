//! Keeps new requests and fields from stores that do not know them. TiKV and release 0.3.0 ignore an unknown field, so they would
//! store a value with a TTL permanently.

use std::sync::atomic::Ordering;

use base::ClusterLevel;

use super::Core;
use crate::Error;
use crate::call::Call;

impl Core {
    /// Returns the cluster level. It never falls, so PD is asked only until it is the newest.
    pub(super) async fn level(&self, call: &mut Call) -> Result<ClusterLevel, Error> {
        if self.has_newest_level.load(Ordering::Relaxed) {
            return Ok(ClusterLevel::NEWEST);
        }
        let level = Box::pin(self.router.pd.cluster_level_within(call)).await?;
        if level >= ClusterLevel::NEWEST {
            self.has_newest_level.store(true, Ordering::Relaxed);
        }
        Ok(level)
    }

    /// Fails unless the stores support a TTL on transactional keys.
    pub(super) async fn require_ttl(&self, call: &mut Call) -> Result<(), Error> {
        let level = self.level(call).await?;
        let required = level.require(ClusterLevel::V0_4, "a TTL on a transactional key");
        required.map_err(|error| Error::Refused {
            message: if self.router.pd.is_ferrite() {
                error.to_string()
            } else {
                "only Ferrite supports a TTL on a transactional key".into()
            },
        })
    }
}
