//! Logs the instructions of TiKV's PD, or of a newer Ferrite, that this store does not execute.

use std::collections::BTreeMap;
use std::time::Duration;

use base::MonoTime;
use parking_lot::Mutex;
use proto::pdpb::{RegionHeartbeatResponse, StoreHeartbeatResponse};
use tracing::warn;

/// PD repeats an instruction with every heartbeat, so each kind is logged at most once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

static LAST_LOGGED: Mutex<BTreeMap<&str, MonoTime>> = Mutex::new(BTreeMap::new());

/// Logs a response that is addressed to a region's leader, but has no operator that the store supports.
pub(super) fn log_for_region(response: &RegionHeartbeatResponse) {
    let instruction = of_region(response);
    if is_due(instruction, MonoTime::now()) {
        let region_id = response.region_id;
        warn!(
            region_id,
            instruction, "ignoring an instruction from PD that this store does not support"
        );
    }
}

pub(super) fn log_for_store(response: &StoreHeartbeatResponse) {
    for instruction in of_store(response).filter(|instruction| is_due(instruction, MonoTime::now())) {
        warn!(
            instruction,
            "ignoring an instruction from PD that this store does not support"
        );
    }
}

fn of_region(response: &RegionHeartbeatResponse) -> &'static str {
    match response {
        _ if response.switch_witnesses.is_some() => "switch_witnesses",
        _ if response.change_split.is_some() => "change_split",
        _ if response.change_peer.is_some() || response.change_peer_v2.is_some() => "change_peer",
        _ => "unknown",
    }
}

fn of_store(response: &StoreHeartbeatResponse) -> impl Iterator<Item = &'static str> {
    let replicates_to_standby = response.replication_status.as_ref().is_some_and(|status| status.mode != 0);
    let instructions = [
        ("require_detailed_report", response.require_detailed_report),
        ("recovery_plan", response.recovery_plan.is_some()),
        ("awaken_regions", response.awaken_regions.is_some()),
        ("control_grpc", response.control_grpc.is_some()),
        ("dr_auto_sync", replicates_to_standby),
    ];
    instructions.into_iter().filter_map(|(name, is_set)| is_set.then_some(name))
}

fn is_due(instruction: &'static str, now: MonoTime) -> bool {
    let mut logged = LAST_LOGGED.lock();
    let is_due = logged.get(instruction).is_none_or(|at| now.since(*at) >= LOG_INTERVAL);
    if is_due {
        logged.insert(instruction, now);
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_are_named_and_repeats_are_suppressed() {
        let mut response = StoreHeartbeatResponse {
            replication_status: Some(Default::default()),
            ..StoreHeartbeatResponse::default()
        };
        assert_eq!(of_store(&response).count(), 0);
        response.recovery_plan = Some(Default::default());
        assert_eq!(of_store(&response).collect::<Vec<_>>(), ["recovery_plan"]);
        assert_eq!(of_region(&RegionHeartbeatResponse::default()), "unknown");

        let at = |seconds| MonoTime::default() + Duration::from_secs(seconds);
        assert_eq!([0, 59, 60].map(|seconds| is_due("test", at(seconds))), [true, false, true]);
    }
}
