//! Split and scatter requests, and the wire form of operator kinds and statuses.

use base::{RegionId, runtime};
use pd::{ClusterRequest, Lookup, OperatorKind, Progress, Reply};
use proto::pdpb::OperatorStatus;

use super::{PdService, ask};

/// The number of polls for a split, and the pause between them.
const SPLIT_POLLS: u32 = 50;
const SPLIT_PAUSE: std::time::Duration = std::time::Duration::from_millis(100);

impl PdService {
    /// Requests splits at the keys, and waits a few seconds at most. Returns the ids of the regions that start at one of the
    /// keys.
    pub(super) async fn split_at(&self, keys: &[bytes::Bytes]) -> Result<Vec<u64>, pd::Error> {
        let mut begins = Vec::new();
        for poll in 0..SPLIT_POLLS {
            let lookups = keys.iter().cloned().map(Lookup::Key).collect();
            let found = match ask(&self.handle, ClusterRequest::Regions(lookups)).await? {
                Reply::Regions(found) => found,
                other => unreachable!("unexpected reply type: {other:?}"),
            };
            let mut missing = Vec::new();
            begins.clear();
            for (info, key) in found.iter().zip(keys) {
                match info.as_ref().filter(|info| info.region.start_key == *key) {
                    Some(info) => begins.push(info.region.id),
                    None => missing.push(key.clone()),
                }
            }
            if missing.is_empty() {
                break;
            }
            // A repeat only replaces a lost operator, and it costs a heartbeat of each region. So the pauses between them double.
            if (poll + 1).is_power_of_two() {
                ask(&self.handle, ClusterRequest::SplitAt(missing)).await?;
            }
            runtime::sleep(SPLIT_PAUSE).await;
        }
        Ok(begins)
    }

    /// Scatters regions, and returns how many were accepted.
    pub(super) async fn scatter(&self, regions: &[u64], group: String) -> Result<usize, pd::Error> {
        let ids = regions.iter().copied().map(RegionId).collect();
        match ask(&self.handle, ClusterRequest::Scatter { regions: ids, group }).await? {
            Reply::Scattered { failed } => Ok(regions.len() - failed.len()),
            other => unreachable!("unexpected reply type: {other:?}"),
        }
    }
}

/// Returns `done` as a percentage of `all`, or 100 if `all` is zero.
pub(super) fn percentage(done: usize, all: usize) -> u64 {
    (100 * done as u64).checked_div(all as u64).unwrap_or(100)
}

pub(crate) fn operator_status(progress: Progress) -> OperatorStatus {
    match progress {
        Progress::Running => OperatorStatus::Running,
        Progress::Done => OperatorStatus::Success,
        Progress::TimedOut => OperatorStatus::Timeout,
        Progress::Cancelled => OperatorStatus::Cancel,
        Progress::Replaced => OperatorStatus::Replace,
    }
}

/// Returns the operator kind as TiKV's PD names it.
pub(crate) fn operator_kind(kind: OperatorKind) -> &'static str {
    match kind {
        OperatorKind::LeaderRule
        | OperatorKind::EvictLeader
        | OperatorKind::GrantLeader
        | OperatorKind::BalanceLeader
        | OperatorKind::ShuffleLeader => "leader",
        OperatorKind::HotLeader => "hot-region,leader",
        OperatorKind::HotPeer => "hot-region,region",
        OperatorKind::Repair | OperatorKind::Promote | OperatorKind::Remove | OperatorKind::Spread => "replica,region",
        OperatorKind::BalanceRegion | OperatorKind::ShuffleRegion | OperatorKind::Scatter => "region",
        OperatorKind::Manual => "admin",
        OperatorKind::Merge => "merge",
    }
}
