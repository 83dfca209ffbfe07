//! Logs and counts the [`Transition`]s of peers. A store can have many thousands of regions, so the log is rate-limited.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, RegionId};
use parking_lot::Mutex;
use tracing::info;

use crate::metrics;
use crate::peer::Transition;

/// Each kind of transition logs at most this many lines per window.
const LINES_PER_WINDOW: u64 = 50;
const WINDOW: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct TransitionLog(Mutex<BTreeMap<&'static str, Window>>);

#[derive(Default)]
struct Window {
    start: MonoTime,
    count: u64,
}

impl Window {
    /// Counts an event, and returns its number within the current window.
    fn count(&mut self, now: MonoTime) -> u64 {
        if self.count == 0 || now.since(self.start) >= WINDOW {
            *self = Window { start: now, count: 0 };
        }
        self.count += 1;
        self.count
    }
}

impl TransitionLog {
    pub fn record(&self, region: RegionId, transition: Transition) {
        let kind = kind(&transition);
        metrics::TRANSITIONS.with_label_values(&[kind]).inc();
        let number = self.0.lock().entry(kind).or_default().count(MonoTime::now());
        if number <= LINES_PER_WINDOW {
            log(region.0, transition);
        } else if number == LINES_PER_WINDOW + 1 {
            info!(
                kind,
                "too many region events: omitting further lines of this kind for up to {WINDOW:?}"
            );
        }
    }
}

/// The metric's label.
fn kind(transition: &Transition) -> &'static str {
    match transition {
        Transition::PreVote { .. } => "pre_vote",
        Transition::Election { .. } => "election",
        Transition::Elected { .. } => "elected",
        Transition::SteppedDown { .. } => "stepped_down",
        Transition::NewLeader { .. } => "new_leader",
        Transition::LeaderTransfer { .. } => "leader_transfer",
        Transition::Membership(_) => "membership",
        Transition::Split { .. } => "split",
        Transition::MergePrepared { .. } => "merge_prepared",
        Transition::MergeCommitted => "merge_committed",
        Transition::MergeRolledBack => "merge_rolled_back",
        Transition::SnapshotSent { ok: true, .. } => "snapshot_sent",
        Transition::SnapshotSent { ok: false, .. } => "snapshot_failed",
        Transition::SnapshotInstalled { .. } => "snapshot_installed",
    }
}

fn log(region_id: u64, transition: Transition) {
    match transition {
        Transition::PreVote { term, last_leader_store } => {
            info!(
                region_id,
                term, last_leader_store, "no leader is reachable: requesting pre-votes"
            );
        }
        Transition::Election { term } => info!(region_id, term, "started an election"),
        Transition::Elected { term } => info!(region_id, term, "became the leader"),
        Transition::SteppedDown { term, new_term } if term == new_term => {
            info!(
                region_id,
                term, "stepped down: lost contact with a majority, or is no longer a voter"
            );
        }
        Transition::SteppedDown { term, new_term } => info!(region_id, term, new_term, "stepped down: a newer term has started"),
        Transition::NewLeader { term, store } => info!(region_id, term, leader_store = store, "following a new leader"),
        Transition::LeaderTransfer { to_store } => info!(region_id, to_store, "transferring leadership"),
        Transition::Membership(region) => {
            let conf_ver = crate::region::epoch(&region).conf_ver;
            let replicas: Vec<_> = region.peers.iter().map(|peer| (peer.store_id, peer.role())).collect();
            info!(region_id, conf_ver, ?replicas, "membership changed");
        }
        Transition::Split { new_regions } => info!(region_id, ?new_regions, "region split"),
        Transition::MergePrepared { target } => info!(region_id, target, "paused to merge into a neighbor"),
        Transition::MergeCommitted => info!(region_id, "merged a neighbor into this region"),
        Transition::MergeRolledBack => info!(region_id, "merge rolled back"),
        Transition::SnapshotSent { to_store, ok: true } => info!(region_id, to_store, "sent a Raft snapshot"),
        Transition::SnapshotSent { to_store, ok: false } => info!(region_id, to_store, "failed to send a Raft snapshot"),
        Transition::SnapshotInstalled { index } => info!(region_id, index, "installed a Raft snapshot"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_restarts_with_each_window() {
        let (mut window, start) = (Window::default(), MonoTime(5));
        let counts = [Duration::ZERO, WINDOW / 2, WINDOW, WINDOW + WINDOW / 2].map(|time| window.count(start + time));
        assert_eq!(counts, [1, 2, 1, 2]);
    }
}
