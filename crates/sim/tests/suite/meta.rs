//! Tests of the simulator itself: runs are deterministic, and injected bugs are caught.

use sim::campaign::{Plan, campaign};
use sim::injected_bugs::Bug;
use sim::options::Workload;

/// The number of seeds within which each injected bug must be caught. `cargo xtask sim --inject` also allows 500.
const INJECTED_SEEDS: u64 = 500;

/// Far from the seeds of the longer simulations in `cargo xtask test`, which start at 0.
pub const FIRST_SEED: u64 = 0x1_0000;

fn plan(workload: Workload, seeds: u64) -> Plan {
    testkit::reserve_core();
    Plan {
        start: FIRST_SEED,
        seeds,
        time_limit: None,
        jobs: 1,
        workload,
        injected: None,
        twice: false,
    }
}

fn must_be_deterministic(workload: Workload) {
    let seeds = match workload {
        Workload::Overload => 1,
        Workload::Combined | Workload::Progress => 4,
        Workload::Flashback => 10,
        Workload::Feeds => 7,
        Workload::Apps => 5,
        _ => 20,
    };
    let summary = campaign(
        Plan {
            twice: true,
            ..plan(workload, seeds)
        },
        |_| {},
    );
    assert_eq!(summary.runs, seeds);
    assert_eq!(summary.differing, Vec::<u64>::new(), "seeds whose second run differed");
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
fn raw_seeds_are_deterministic() {
    must_be_deterministic(Workload::All);
}

#[test]
fn txn_seeds_are_deterministic() {
    must_be_deterministic(Workload::Txn);
}

#[test]
fn elastic_seeds_are_deterministic() {
    must_be_deterministic(Workload::Elastic);
}

#[test]
fn flashback_seeds_are_deterministic() {
    must_be_deterministic(Workload::Flashback);
}

#[test]
fn members_seeds_are_deterministic() {
    must_be_deterministic(Workload::Members);
}

#[test]
fn combined_seeds_are_deterministic() {
    must_be_deterministic(Workload::Combined);
}

#[test]
fn feeds_seeds_are_deterministic() {
    must_be_deterministic(Workload::Feeds);
}

#[test]
fn apps_seeds_are_deterministic() {
    must_be_deterministic(Workload::Apps);
}

#[test]
fn overload_seeds_are_deterministic() {
    must_be_deterministic(Workload::Overload);
}

#[test]
fn progress_seeds_are_deterministic() {
    must_be_deterministic(Workload::Progress);
}

/// Checks that a seed fails with the bug, and that the same seed passes without it.
fn must_catch(name: &str) {
    let bug = Bug::named(name).expect("a bug of this name");
    let summary = campaign(
        Plan {
            injected: Some(bug),
            start: bug.first_seed(),
            ..plan(bug.workload(), INJECTED_SEEDS)
        },
        |_| {},
    );
    let caught = summary
        .failures
        .first()
        .unwrap_or_else(|| panic!("{bug:?} was not caught within {INJECTED_SEEDS} seeds"));
    let clean = campaign(
        Plan {
            start: caught.seed,
            ..plan(bug.workload(), 1)
        },
        |_| {},
    );
    assert!(
        clean.failures.is_empty(),
        "seed {:x} fails without {bug:?} too: {:?}",
        caught.seed,
        clean.failures
    );
}

#[test]
fn ack_before_fsync_is_caught() {
    must_catch("ack-before-fsync");
}

#[test]
fn leader_counts_unsynced_is_caught() {
    must_catch("leader-counts-unsynced");
}

#[test]
fn vote_before_persist_is_caught() {
    must_catch("vote-before-persist");
}

#[test]
fn lease_over_pause_is_caught() {
    must_catch("lease-over-pause");
}

#[test]
fn lease_from_echo_arrival_is_caught() {
    must_catch("lease-from-echo-arrival");
}

#[test]
fn lease_until_wake_is_caught() {
    must_catch("lease-until-wake");
}

#[test]
fn lease_from_minority_is_caught() {
    must_catch("lease-from-minority");
}

#[test]
fn no_epoch_check_is_caught() {
    must_catch("no-epoch-check");
}

#[test]
fn apply_twice_after_snapshot_is_caught() {
    must_catch("apply-twice-after-snapshot");
}

#[test]
fn read_index_without_quorum_is_caught() {
    must_catch("read-index-without-quorum");
}

#[test]
fn snapshot_removed_before_sync_is_caught() {
    must_catch("snapshot-removed-before-sync");
}

#[test]
fn write_over_split_is_caught() {
    must_catch("write-over-split");
}

#[test]
fn lease_over_split_is_caught() {
    must_catch("lease-over-split");
}

#[test]
fn filter_sees_deleted_pairs_is_caught() {
    must_catch("filter-sees-deleted-pairs");
}

#[test]
fn blob_freed_under_snapshot_is_caught() {
    must_catch("blob-freed-under-snapshot");
}

#[test]
fn sst_durable_before_blob_is_caught() {
    must_catch("sst-durable-before-blob");
}

#[test]
fn dead_range_survives_write_is_caught() {
    must_catch("dead-range-survives-write");
}

#[test]
fn no_write_conflict_check_is_caught() {
    must_catch("no-write-conflict-check");
}

#[test]
fn no_lock_check_is_caught() {
    must_catch("no-lock-check");
}

#[test]
fn lost_rollback_record_is_caught() {
    must_catch("lost-rollback-record");
}

#[test]
fn min_commit_ts_ignored_is_caught() {
    must_catch("min-commit-ts-ignored");
}

#[test]
fn max_ts_forgotten_is_caught() {
    must_catch("max-ts-forgotten");
}

#[test]
fn safe_ts_past_locks_is_caught() {
    must_catch("safe-ts-past-locks");
}

#[test]
fn newest_version_collected_is_caught() {
    must_catch("newest-version-collected");
}

#[test]
fn delete_collected_alone_is_caught() {
    must_catch("delete-collected-alone");
}

#[test]
fn swap_without_latch_is_caught() {
    must_catch("swap-without-latch");
}

#[test]
fn read_during_flashback_is_caught() {
    must_catch("read-during-flashback");
}

#[test]
fn split_reopens_region_is_caught() {
    must_catch("split-reopens-region");
}

#[test]
fn read_not_recorded_is_caught() {
    must_catch("read-not-recorded");
}

#[test]
fn follower_read_before_apply_is_caught() {
    must_catch("follower-read-before-apply");
}

#[test]
fn stale_read_before_apply_is_caught() {
    must_catch("stale-read-before-apply");
}

#[test]
fn tso_bound_not_persisted_is_caught() {
    must_catch("tso-bound-not-persisted");
}

#[test]
fn merge_without_all_is_caught() {
    must_catch("merge-without-all");
}

#[test]
fn merge_over_epoch_is_caught() {
    must_catch("merge-over-epoch");
}

#[test]
fn secondary_before_primary_is_caught() {
    must_catch("secondary-before-primary");
}

#[test]
fn pd_lease_ignored_is_caught() {
    must_catch("pd-lease-ignored");
}

#[test]
fn pd_vote_after_restart_is_caught() {
    must_catch("pd-vote-after-restart");
}

#[test]
fn pd_removal_not_confirmed_is_caught() {
    must_catch("pd-removal-not-confirmed");
}

#[test]
fn pd_ids_not_reserved_is_caught() {
    must_catch("pd-ids-not-reserved");
}

#[test]
fn pd_ids_not_batched_is_caught() {
    must_catch("pd-ids-not-batched");
}

#[test]
fn elections_not_paced_is_caught() {
    must_catch("elections-not-paced");
}

#[test]
fn heartbeat_waits_for_sync_is_caught() {
    must_catch("heartbeat-waits-for-sync");
}

#[test]
fn election_ignores_sync_time_is_caught() {
    must_catch("election-ignores-sync-time");
}

#[test]
fn hibernation_needs_all_is_caught() {
    must_catch("hibernation-needs-all");
}

#[test]
fn ingest_over_epoch_is_caught() {
    must_catch("ingest-over-epoch");
}

#[test]
fn ingested_file_removed_before_sync_is_caught() {
    must_catch("ingested-file-removed-before-sync");
}

#[test]
fn late_prewrite_locks_again_is_caught() {
    must_catch("late-prewrite-locks-again");
}

#[test]
fn lock_granted_after_rollback_is_caught() {
    must_catch("lock-granted-after-rollback");
}

#[test]
fn fair_insert_unchecked_is_caught() {
    must_catch("fair-insert-unchecked");
}

#[test]
fn fair_lock_not_taken_is_caught() {
    must_catch("fair-lock-not-taken");
}

#[test]
fn commit_ts_missing_is_caught() {
    must_catch("commit-ts-missing");
}

#[test]
fn primary_rollback_erased_is_caught() {
    must_catch("primary-rollback-erased");
}

#[test]
fn lost_lock_fails_assertion_is_caught() {
    must_catch("lost-lock-fails-assertion");
}

#[test]
fn expired_lock_awaited_is_caught() {
    must_catch("expired-lock-awaited");
}

#[test]
fn inverted_scan_fails_is_caught() {
    must_catch("inverted-scan-fails");
}

#[test]
fn feed_scan_skips_versions_is_caught() {
    must_catch("feed-scan-skips-versions");
}

#[test]
fn feed_resolves_past_locks_is_caught() {
    must_catch("feed-resolves-past-locks");
}

#[test]
fn feed_ignores_wakes_is_caught() {
    must_catch("feed-ignores-wakes");
}

#[test]
fn unknown_commit_retried_is_caught() {
    must_catch("unknown-commit-retried");
}

#[test]
fn commit_after_expiry_is_caught() {
    must_catch("commit-after-expiry");
}

#[test]
fn one_step_misses_writes_in_flight_is_caught() {
    must_catch("one-step-misses-writes-in-flight");
}

#[test]
fn pushed_commit_not_validated_is_caught() {
    must_catch("pushed-commit-not-validated");
}

#[test]
fn unsettled_batch_released_is_caught() {
    must_catch("unsettled-batch-released");
}

#[test]
fn token_claimed_twice_is_caught() {
    must_catch("token-claimed-twice");
}

#[test]
fn batch_applied_twice_is_caught() {
    must_catch("batch-applied-twice");
}

#[test]
fn failed_batch_forgotten_is_caught() {
    must_catch("failed-batch-forgotten");
}

#[test]
fn expiry_uncovers_older_value_is_caught() {
    must_catch("expiry-uncovers-older-value");
}
