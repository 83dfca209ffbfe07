//! Logs and counts the [`Transition`]s of peers. A store can have many thousands of regions, so the log is rate-limited.

use base::RegionId;
use base::log::Throttle;
use tracing::{error, info};

use crate::metrics;
use crate::peer::Transition;

pub(super) struct TransitionLog(Throttle);

impl Default for TransitionLog {
    fn default() -> TransitionLog {
        TransitionLog(Throttle::new(50))
    }
}

impl TransitionLog {
    pub fn record(&self, region: RegionId, transition: Transition) {
        let kind = kind(&transition);
        metrics::TRANSITIONS.with_label_values(&[kind]).inc();
        if self.0.admit(kind) {
            log(region.0, transition);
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
        Transition::FlashbackStarted { .. } => "flashback_started",
        Transition::FlashbackEnded => "flashback_ended",
        Transition::Forked(true) => "forked",
        Transition::Forked(false) => "fork_ended",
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
        Transition::FlashbackStarted { start_ts } => info!(region_id, start_ts, "closed for a flashback"),
        Transition::Forked(true) => error!(
            region_id,
            "the region has forked, so this replica stops; see `ferrite ctl status`"
        ),
        Transition::Forked(false) => info!(region_id, "the region continues from this replica's side of a fork"),
        Transition::FlashbackEnded => info!(region_id, "reopened after a flashback"),
        Transition::SnapshotSent { to_store, ok: true } => info!(region_id, to_store, "sent a Raft snapshot"),
        Transition::SnapshotSent { to_store, ok: false } => info!(region_id, to_store, "failed to send a Raft snapshot"),
        Transition::SnapshotInstalled { index } => info!(region_id, index, "installed a Raft snapshot"),
    }
}
