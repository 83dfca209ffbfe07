//! Named event counters, and the coverage sites that a campaign must reach.

use std::collections::BTreeMap;
use std::fmt;

use crate::fail;
use crate::options::Workload;

/// Counters by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts(BTreeMap<&'static str, u64>);

/// Returns the number of seeds at which a campaign must reach all of its [`sites`].
pub fn seeds_for_coverage(workload: Workload) -> u64 {
    match workload {
        Workload::Combined | Workload::Overload | Workload::Absence => 16,
        // Fewer than 1% of its seeds reach the rarest sites.
        Workload::Txn => 1000,
        _ => 100,
    }
}

/// Returns a workload's coverage sites: situations in which a bug would show. A campaign proves nothing about a site that it
/// never reached.
pub fn sites(workload: Workload) -> Vec<&'static str> {
    let points = fail::POINTS.map(|point| point.name);
    let all = FAULTS.iter().chain(&points).chain(&PLACEMENT);
    match workload {
        Workload::Members => MEMBERS.to_vec(),
        Workload::Combined => COMBINED.to_vec(),
        Workload::Overload => OVERLOAD.to_vec(),
        Workload::Absence => ABSENCE.to_vec(),
        Workload::Elastic => all.chain(&ELASTIC).copied().collect(),
        Workload::Txn => all.chain(&TRANSACTIONS).copied().collect(),
        Workload::Progress => PROGRESS.to_vec(),
        Workload::Rollback => ROLLBACK.to_vec(),
        Workload::Leases => LEASES.to_vec(),
        Workload::Links => LINKS.to_vec(),
        Workload::Races => RACES.to_vec(),
        Workload::Feeds => FEEDS.to_vec(),
        Workload::Apps => APPS.to_vec(),
        Workload::Flashback => FLASHBACK.to_vec(),
        Workload::Register | Workload::All => all.chain(&OPERATIONS).chain(&["compressed_entry_written"]).copied().collect(),
        _ if workload.is_transactional() => all.copied().collect(),
        _ => all.chain(&OPERATIONS).copied().collect(),
    }
}

const LINKS: &[&str] = &[
    "links_served",
    "pd_response_relayed",
    "log_limited_by_budget",
    "links_without_majority",
    "lasting_idleness",
];

const LEASES: &[&str] = &[
    "read_under_lease",
    "read_of_hibernated_region",
    "pause_of_leader_over_lease",
    "peer_stuck",
    "partition_one_way",
    "restart",
    "hibernates",
];

const RACES: &[&str] = &[
    "merge_ok",
    "split_ok",
    "ingested",
    "ingest_overtaken_by_epoch",
    "crash_of_all",
    "crash_ahead_of_log",
    "crash_at_vote",
    "failed_snapshot_remove",
    "transfer_began",
];

const ROLLBACK: &[&str] = &[
    "replica_forked",
    "fork_chosen",
    "fork_without_loss",
    "fork_beyond_lineages",
    "split_applied",
    "crash_while_merging",
    "crash_at_vote",
    "partition",
    "pause",
    "disk_slow",
    "message_lost",
];

const FEEDS: [&str; 16] = [
    "feed_checked",
    "feed_commit_live",
    "feed_commit_scanned",
    "feed_raw_write_live",
    "feed_raw_write_scanned",
    "feed_range_deleted",
    "feed_ingested",
    "feed_range_event_replayed",
    "feed_region_error",
    "feed_congested",
    "feed_pushed_transaction",
    "feed_resolved_hibernated_region",
    "feed_awaited_writes",
    "feed_stayed_in_idle_set",
    "feed_left_idle_set",
    "feed_leader_replaced_unnoticed",
];

/// The paths of the real client, and of the stores' batches.
const APPS: &[&str] = &[
    "app_request_unanswered",
    "app_crashed",
    "app_batch_committed",
    "app_check_failed",
    "app_value_with_ttl",
    "expired_key_swept",
    "run_retried",
    "run_locked_in_advance",
    "turn_awaited",
    "settled_as_committed",
    "settled_as_rolled_back",
    "settled_as_too_old",
    "settled_by_secondaries",
    "batch_in_transaction",
    "batch_settled",
    "token_claimed",
    "token_already_claimed",
    "batch_with_hot_counter",
    "commit_missed_expiry",
    "guard_failed",
    "read_invalidated",
    "pushes_stopped",
    "committed_in_one_step",
    "revalidated_by_changes",
    "batches_grouped",
    "store_took_read_ts",
    "spare_outdated",
    "lease_waiter_woken",
];

const FLASHBACK: [&str; 4] = [
    "flashback_state_applied",
    "flashback_met_lock",
    "flashback_repeated",
    "rejected_in_flashback",
];

const FAULTS: [&str; 58] = [
    "crash",
    "crash_of_all",
    "crash_lost_log_writes",
    "crash_lost_engine_batches",
    "crash_cut_log_of_real_engine",
    "failed_start",
    "crash_at_vote",
    "crash_at_append_response",
    "crash_ahead_of_log",
    "log_continued_after_applied",
    "restart",
    "pause",
    "pause_of_leader_over_lease",
    "partition",
    "partition_one_way",
    "partition_ring",
    "message_lost",
    "message_duplicated",
    "clock_jump",
    "disk_slow",
    "transfer_began",
    "conf_change_applied",
    "split_applied",
    "split_applied_by_leader",
    "split_rejected",
    "split_during_snapshot",
    "crash_after_split",
    "merge_prepared",
    "merge_committed",
    "merge_applied_where_source_led",
    "merge_rolled_back",
    "merge_waited_for_source",
    "merge_rejected",
    "crash_in_merge",
    "crash_while_merging",
    "leader_elected_while_merging",
    "leader_elected_in_joint_state",
    "hibernates",
    "hibernates_on_quorum",
    "leader_queued",
    "follower_queued",
    "hibernation_ended",
    "tick_skipped",
    "peer_stuck",
    "store_unreachable_while_hibernating",
    "crash_of_hibernating_leader",
    "split_peer_created",
    "message_before_split",
    "message_came_early",
    "peer_destroyed",
    "raft_snapshot_installed",
    "log_compacted",
    "request_with_stale_route",
    "rejected_wrong_peer",
    "rejected_epoch",
    "read_under_lease",
    "admin_rejected",
    "pd_request_rejected",
];

/// Sites of PD in a full cluster: its leader fails while work is in flight, and stores execute its operators.
const PLACEMENT: [&str; 22] = [
    "pd_crash",
    "pd_restart",
    "pd_pause",
    "pd_partition",
    "pd_cut_off_from_stores",
    "pd_leader_elected",
    "pd_lost_leader",
    "pd_lost_leader_reserving_timestamps",
    "pd_lost_leader_reserving_ids",
    "pd_lost_leader_with_operators",
    "pd_lost_leader_while_splitting",
    "pd_lost_leader_while_merging",
    "operator_add",
    "operator_pushed",
    "operator_promote",
    "operator_replace",
    "operator_remove",
    "operator_transfer",
    "operator_split",
    "operator_merge",
    "operator_done",
    "admin_scatter",
];

/// Sites of concurrent splits, merges and replica moves.
const ELASTIC: [&str; 7] = [
    "ingested",
    "ingest_unpinned",
    "ingest_overtaken_by_epoch",
    "ingest_file_swept",
    "crash_in_joint_state",
    "crash_during_snapshot",
    "rejected_stale_command",
];

/// The features that `combined` combines. Its seeds are slow, so the rare faults are left to the other workloads.
const COMBINED: &[&str] = &[
    "data_key_retired",
    "crash_cut_log_of_real_engine",
    "partition",
    "split_applied",
    "merge_committed",
    "peer_created",
    "peer_destroyed",
    "raft_snapshot_installed",
    "met_lock",
    "version_collected",
    "txn_data_in_three_levels",
    "raw_data_in_three_levels",
    "raw_values_in_blob_files",
    "raft_snapshot_bulk_loaded",
    "range_compacted",
    "compaction_pieces_overlapped",
    "raw_file_ingested",
    "txn_file_ingested",
    "ingest_abandoned",
    "ingest_without_replica",
    "pin_rejected_until_rebuilt",
    "raw_range_deleted",
    "txn_range_deleted",
    "restored_older_version_during_gc",
    "raw_scan",
    "raw_reverse_scan",
    "txn_scan",
    "txn_reverse_scan",
    "scan_crossed_regions",
    "read_of_old_snapshot",
    "large_value_read",
    "expired_value_hidden",
    "expired_value_removed",
    "raw_sweep_skipped_slices",
    "gc_looked_up_newer_keys",
    "corruption_found_by_scrub",
    "leader_corrupt",
    "follower_corrupt",
    "replica_repaired",
    "write_rejected_on_full_disk",
    "entries_withheld_from_full_store",
    "snapshot_rejected_on_full_disk",
    "sync_met_full_disk",
    "crash_while_waiting_for_space",
];

/// Sites of the `overload` workload.
const OVERLOAD: [&str; 7] = [
    "overload_by_restart",
    "overload_by_power_cut",
    "overload_by_transfers",
    "overload_left_store_down",
    "hibernates_on_quorum",
    "leader_queued",
    "follower_queued",
];

/// Sites of the `absence` workload.
const ABSENCE: &[&str] = &[
    "turn_for_replay",
    "turn_for_snapshot",
    "slow_store_returned",
    "receiver_died",
    "snapshot_met_hung_disk",
    "snapshot_cancelled",
];

/// Sites of the `progress` workload.
const PROGRESS: &[&str] = &[
    "lasting_slow_majority",
    "lasting_merges",
    "lasting_idleness",
    "lasting_crash",
    "lasting_pause",
    "lasting_cut_of_incoming",
    "lasting_cut_of_outgoing",
    "lasting_cut_from_all_but_one",
    "lasting_earlier_faults",
    "range_progressed",
];

/// Sites of the `members` workload.
const MEMBERS: [&str; 15] = [
    "pd_crash",
    "pd_crash_lost_writes",
    "pd_restart",
    "pd_pause",
    "pd_partition",
    "pd_clock_jump",
    "pd_timestamps_handed_over",
    "pd_transfer_requested",
    "pd_forgot_leader",
    "pd_replaced",
    "pd_leader_elected",
    "pd_timestamp",
    "pd_ids",
    "pd_rejected",
    "pd_timed_out",
];

/// Additional sites of single-key workloads. Transactional runs end before a merge source times out on an unreachable peer.
const OPERATIONS: [&str; 2] = ["rejected_stale_command", "merge_aborted"];

/// Additional sites of the `txn` workload.
const TRANSACTIONS: [&str; 32] = [
    "imported",
    "import_awaited",
    "import_met_writer",
    "applied_far_ahead_of_log",
    "request_replayed",
    "request_replayed_to_new_leader",
    "request_withheld",
    "lock_requested_after_rollback",
    "fair_lock_over_conflict",
    "met_shared_lock",
    "key_already_exists",
    "flush_read_back",
    "read_committed_conflict",
    "client_crashed",
    "operation_unknown",
    "met_lock",
    "write_conflict",
    "write_skew",
    "deadlock",
    "commit_ts_expired",
    "txn_not_found",
    "txn_lock_not_found",
    "pessimistic_lock_not_found",
    "pessimistic_lock_rolled_back",
    "max_ts_synchronised",
    "replica_read",
    "read_waited_for_commit_index",
    "stale_read_of_a_known_time",
    "stale_read_held_back",
    "promise_met_lock_in_memory",
    "version_collected",
    "version_compacted_away",
];

impl Counts {
    pub fn add(&mut self, name: &'static str) {
        self.add_many(name, 1);
    }

    pub fn add_many(&mut self, name: &'static str, count: u64) {
        *self.0.entry(name).or_default() += count;
    }

    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or_default()
    }

    pub fn merge(&mut self, other: &Counts) {
        other.0.iter().for_each(|(name, count)| self.add_many(name, *count));
    }

    /// Returns the sites that were never reached.
    pub fn missing(&self, sites: &[&'static str]) -> Vec<&'static str> {
        sites.iter().copied().filter(|site| self.get(site) == 0).collect()
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (name, count)) in self.0.iter().enumerate() {
            let gap = if at == 0 { "" } else { " " };
            write!(f, "{gap}{name}={count}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_merge_and_report_missing_sites() {
        let mut all = Counts::default();
        let mut one = Counts::default();
        one.add("crash");
        one.add_many("operation_ok", 5);
        all.merge(&one);
        all.merge(&one);
        assert_eq!(all.to_string(), "crash=2 operation_ok=10");
        let sites = sites(Workload::All);
        assert_eq!(all.missing(&sites).len(), sites.len() - 1);
        assert!(!all.missing(&sites).contains(&"crash"));
    }
}
