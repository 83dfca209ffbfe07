//! Repairs the Raft logs that a crash left shorter than the applied data. `peer::ahead` explains how that happens.

use base::RegionId;
use proto::ferrite_raft::{RegionState, region_state};
use tracing::info;

use super::Store;
use crate::log::{RaftWrite, continued_log};
use crate::space::Need;
use crate::{Error, Result};

impl Store {
    /// Makes each log that lacks its applied entry continue after it, unless the log has lost synced data. All share one sync.
    /// The next start repeats this if it is interrupted.
    pub(super) fn continue_short_logs(&self, states: &[RegionState]) -> Result<()> {
        let mut writes = Vec::new();
        let live = states.iter().filter(|state| state.state() != region_state::State::Tombstone);
        for region in live.filter_map(|state| state.region.as_ref()) {
            writes.extend(self.continuation_of(RegionId(region.id))?);
        }
        if writes.is_empty() {
            return Ok(());
        }
        // From here on, the engine has the only local copy of the applied entries.
        let synced = self.space.retry(Need::Urgent, || self.engine.sync());
        synced.map_err(|source| Error::Engine { act: "sync", source })?;
        let written = self.log.write(&writes, true);
        written.map_err(|source| Error::Log { act: "write", source })
    }

    fn continuation_of(&self, region: RegionId) -> Result<Option<RaftWrite>> {
        let apply = self.apply_state(region)?;
        if apply.synced_index == 0 {
            return Ok(None);
        }
        let found = self.log.find(region).map_err(|source| Error::Log { act: "read", source })?;
        let found = found.unwrap_or_default();
        let Some(continued) = continued_log(&found, &apply) else {
            return Ok(None);
        };
        info!(
            region_id = region.0,
            last_index = found.last_index,
            applied_index = apply.applied_index,
            "continue the raft log after the applied index"
        );
        Ok(Some(RaftWrite {
            region,
            reset: true,
            state: Some(continued.state),
            lineage: Some(self.log.lineage(region)),
            sync: true,
            ..RaftWrite::default()
        }))
    }
}

#[cfg(test)]
mod tests;
