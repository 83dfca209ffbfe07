//! Removes old entries from the files of the Raft log on request, because they hold data that must leave the disk.
//!
//! This covers all regions: after a split, a log has entries for keys that its region no longer owns.

use base::RegionId;
use engine::{Cf, keys};
use prost::Message as _;
use proto::ferrite_raft::ApplyState;

use super::RaftStore;
use crate::log;
use crate::peer::Event;
use crate::space::DiskSpace;

impl RaftStore {
    /// Returns the last index of each region's log, for [`RaftStore::erase_logs`].
    pub fn log_ends(&self) -> Vec<(RegionId, u64)> {
        let log = &self.shared.log;
        let end_of = |region: RegionId| Some((region, self.log_end(region, log.peek(region)?.1)));
        log.regions().into_iter().filter_map(end_of).collect()
    }

    /// Returns the end of a log that is written up to `last`. A leader can apply entries that it has yet to write.
    fn log_end(&self, region: RegionId, last: u64) -> u64 {
        // The engine has the applied index before the applier reports it.
        let stored = self.shared.engine.get(Cf::Local, &keys::apply_state(region)).ok().flatten();
        let state = stored.and_then(|bytes| ApplyState::decode(bytes).ok());
        last.max(state.map_or_else(|| self.applied(region), |state| state.applied_index))
    }

    /// Takes one step towards erasing the entries up to `ends`, from which it removes the logs that are compacted. Call it
    /// until it returns true. It blocks on the disk.
    ///
    /// A log is compacted once its entries are applied and synced, and on a leader once every replica has them.
    pub fn erase_logs(&self, ends: &mut Vec<(RegionId, u64)>) -> log::Result<bool> {
        let (log, space) = (&self.shared.log, self.shared.disk_space());
        if ends.is_empty() && space == DiskSpace::Enough {
            return log.erase_compacted().map(|()| true);
        }
        ends.retain(|(region, end)| {
            // A new leader may have shortened the log.
            let found = log.peek(*region);
            found.is_some_and(|(state, last)| state.truncated_index < self.log_end(*region, last).min(*end))
        });
        // A compaction writes to the log.
        if space != DiskSpace::Full {
            for (region, _) in ends.iter() {
                let _gone = self.shared.peers.send(*region, Event::TrimLog);
            }
        }
        Ok(false)
    }
}
