//! Keeps new requests and fields from stores that do not know them. TiKV and release 0.3.0 ignore an unknown field, so they would
//! store a value with a TTL permanently.

use base::ClusterLevel;

use super::Core;
use crate::call::Call;
use crate::{Error, ErrorCode};

impl Core {
    /// Returns a level that the cluster has reached. The level never falls, so PD is asked only while it is below `wanted`.
    pub(super) async fn level(&self, call: &mut Call, wanted: ClusterLevel) -> Result<ClusterLevel, Error> {
        if self.known_level.get() < wanted {
            self.known_level
                .raise(Box::pin(self.router.pd.cluster_level_within(call)).await?);
        }
        Ok(self.known_level.get())
    }

    /// Fails unless the cluster has the level that `feature` needs.
    pub(super) async fn require(&self, call: &mut Call, (level, feature): (ClusterLevel, &'static str)) -> Result<(), Error> {
        let required = self.level(call, level).await?.require(level, feature);
        required.map_err(|error| Error::Refused {
            message: if self.router.pd.is_ferrite() {
                ErrorCode::LevelTooLow.attach(error)
            } else {
                format!("only Ferrite supports {feature}")
            },
        })
    }
}
