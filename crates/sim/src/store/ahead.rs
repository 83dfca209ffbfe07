//! Notices when a leader applies entries ahead of its Raft log, and when a restart has to continue such a log.

use std::collections::BTreeMap;

use base::RegionId;
use raftstore::apply::ApplyTask;
use raftstore::log::{INITIAL, RaftLog};

use super::{Data, Store};

/// Only a slow disk falls this many entries behind.
const FAR_ENTRIES: u64 = 3;

/// Returns the last index of each region's log.
pub(super) fn log_ends(data: &Data) -> BTreeMap<RegionId, u64> {
    let end = |region: RegionId| Some((region, data.log.peek(region)?.1));
    data.log.regions().into_iter().filter_map(end).collect()
}

impl Store {
    /// Counts the peers that have applied more than their logs had before recovery.
    pub(super) fn note_short_logs(&mut self, ends: &BTreeMap<RegionId, u64>) {
        let short = self.peers().filter(|peer| {
            let end = ends.get(&peer.region_id());
            end.is_some_and(|end| (INITIAL.index..peer.applied().index).contains(end))
        });
        let count = short.count() as u64;
        self.counts.add_many("log_continued_after_applied", count);
    }

    /// Returns whether a leader has applied an unsynced entry since the last call.
    pub fn take_applied_ahead(&mut self) -> bool {
        let lead = std::mem::take(&mut self.applied_ahead);
        if lead >= FAR_ENTRIES {
            self.counts.add("applied_far_ahead_of_log");
        }
        lead > 0
    }
}

/// Returns the number of entries by which a task is ahead of the synced log.
pub(super) fn lead_of(task: &ApplyTask) -> u64 {
    let ApplyTask::Entries(entries) = task else { return 0 };
    entries.last().and_then(|last| Some(last.index - last.synced?)).unwrap_or(0)
}
