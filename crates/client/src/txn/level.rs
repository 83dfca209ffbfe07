//! Keeps new requests and fields from stores that do not know them. TiKV and release 0.3.0 ignore an unknown field, so they would
//! store a value with a TTL permanently.

use base::ClusterLevel;

use super::Core;
use crate::Error;
use crate::call::Call;

impl Core {
    /// Returns a level that the cluster has reached. The level never falls, so PD is asked only while it is below `wanted`.
    pub(super) async fn level(&self, call: &mut Call, wanted: ClusterLevel) -> Result<ClusterLevel, Error> {
        if self.known_level.get() < wanted {
            self.known_level
                .raise(Box::pin(self.router.pd.cluster_level_within(call)).await?);
        }
        Ok(self.known_level.get())
    }

    /// Fails unless the stores support a TTL on transactional keys.
    pub(super) async fn require_ttl(&self, call: &mut Call) -> Result<(), Error> {
        let level = self.level(call, ClusterLevel::V0_4).await?;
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
