//! What one atomic batch does, and what its duplicates get.

use base::apply::{Condition, CounterError, CounterOp};
use base::expiry::{Expiry, Ttl};
use engine::kv::{FeedState, Range, breaks};
use proto::ferrite_raft::Cause;

use super::*;
use crate::apply::{Apply, Batch, Check, Current, Update, UpdateOp, Verdict};

pub(super) fn add(user: &str, operand: i64) -> Update {
    update(user, UpdateOp::Counter(CounterOp::Add(operand)))
}

pub(super) fn put(user: &str, value: &str) -> Update {
    update(user, UpdateOp::Put(value.to_owned().into()))
}

fn update(user: &str, op: UpdateOp) -> Update {
    let (key, ttl, keeps_ttl) = (key(user), Ttl::Never, false);
    Update { key, op, ttl, keeps_ttl }
}

pub(super) fn batch(start_ts: u64, checks: &[(&str, Condition)], updates: &[Update]) -> Command {
    let check = |(user, condition): &(&str, Condition)| Check {
        key: key(user),
        condition: condition.clone(),
    };
    let batch = Batch {
        start_ts: Ts(start_ts),
        checks: checks.iter().map(check).collect(),
        updates: updates.to_vec(),
        txn_source: 0,
        commit_ts_range: Ts(0)..=Ts::MAX,
        is_spare: false,
        spare_count: 0,
    };
    Command::Apply(Apply::new(batch).expect("the batch is valid"))
}

pub(super) fn committed(commit_ts: u64, counters: &[i64]) -> Verdict {
    let (commit_ts, counters) = (Ts(commit_ts), counters.to_vec());
    Verdict::Committed { commit_ts, counters }
}

pub(super) fn failed(index: usize, error: Option<CounterError>, current: Option<(&str, u64)>) -> Verdict {
    let current = current.map(|(value, commit_ts)| Current {
        value: value.to_owned().into(),
        commit_ts: Ts(commit_ts),
        expires_at: Expiry::NEVER,
    });
    Verdict::Failed { index, error, current }
}

pub(super) fn verdict(result: Option<Result<Output>>) -> Verdict {
    match result.expect("the batch has a response") {
        Ok(Output::Applied { verdict, .. }) => verdict,
        other => panic!("expected a verdict, got {other:?}"),
    }
}

fn attempt(driver: &mut Driver, command: &Command, commit_ts: u64) -> Option<Result<Output>> {
    let call = driver.submit(command.clone());
    assert_eq!(driver.issue(commit_ts), 1);
    driver.response(call)
}

pub(super) fn run(driver: &mut Driver, command: &Command, commit_ts: u64) -> Verdict {
    verdict(attempt(driver, command, commit_ts))
}

fn settle(driver: &mut Driver, primary: &str, start_ts: u64) -> Output {
    driver.must(Command::CheckTxnStatus(CheckTxnStatus {
        primary: key(primary),
        start_ts: Ts(start_ts),
        caller_start_ts: Ts(0),
        current_ts: Ts::MAX,
        rollback_if_not_exist: true,
        force_sync_commit: false,
        resolving_pessimistic_lock: false,
        verify_is_primary: true,
        conflicts_after: Ts(0),
    }))
}

#[test]
fn a_batch_applies_all_of_its_updates_or_none() {
    let (mut driver, long) = (driver(), "x".repeat(1000));
    let first = batch(10, &[("a", Condition::Absent)], &[put("a", &long), add("n", 5), put("d", "")]);
    assert_eq!(run(&mut driver, &first, 11), committed(11, &[5]));

    let checks = [("a", Condition::CommitTs(Ts(11))), ("a", Condition::Value("y".into()))];
    let mismatch = batch(12, &checks, &[add("n", 1)]);
    assert_eq!(run(&mut driver, &mismatch, 13), failed(1, None, Some((long.as_str(), 11))));
    let text = batch(14, &[], &[add("n", 1), add("a", 1)]);
    let not_numeric = failed(1, Some(CounterError::NotNumeric), Some((long.as_str(), 11)));
    assert_eq!(run(&mut driver, &text, 15), not_numeric);
    let overflow = batch(16, &[], &[update("d", UpdateOp::Delete), add("n", i64::MAX)]);
    let overflowed = failed(1, Some(CounterError::Overflow), Some(("5", 11)));
    assert_eq!(run(&mut driver, &overflow, 17), overflowed);

    let checks = [("a", Condition::Value(long.clone().into())), ("d", Condition::Exists)];
    let last = batch(18, &checks, &[update("d", UpdateOp::Delete), add("n", -7)]);
    assert_eq!(run(&mut driver, &last, 19), committed(19, &[-2]));
    let read = |user: &str, ts| driver.read(user, ts).expect("no lock is left");
    assert_eq!((read("n", 18), read("d", 18)), (Some("5".into()), Some("".into())));
    assert_eq!((read("n", 19), read("d", 19)), (Some("-2".into()), None));
}

#[test]
fn a_duplicate_gets_the_first_result_from_a_new_leader_and_despite_a_lock() {
    let mut driver = driver();
    let (applied, rejected) = (
        batch(10, &[], &[add("n", 1), add("m", 2)]),
        batch(12, &[("m", Condition::Absent)], &[add("n", 100)]),
    );
    let results = [committed(11, &[1, 2]), failed(0, None, Some(("2", 11)))];
    assert_eq!([run(&mut driver, &applied, 11), run(&mut driver, &rejected, 13)], results);
    run(
        &mut driver,
        &batch(14, &[], &[add("n", 1), update("m", UpdateOp::Delete)]),
        15,
    );

    let kv = driver.kv.clone();
    let mut driver = Driver::new(Config::default());
    (driver.kv, driver.term) = (kv, 7);
    assert_eq!([run(&mut driver, &applied, 20), run(&mut driver, &rejected, 21)], results);
    assert_eq!(driver.read("n", 22).unwrap(), Some("2".into()));
    driver.must(Command::Prewrite(prewrite(23, &["n"])));
    assert_eq!([run(&mut driver, &applied, 30), run(&mut driver, &rejected, 31)], results);
}

#[test]
fn a_status_check_settles_a_batch() {
    let mut driver = driver();
    run(&mut driver, &batch(10, &[], &[add("n", 1)]), 11);
    let commit_ts = Ts(11);
    assert_eq!(
        settle(&mut driver, "n", 10),
        Output::Status(TxnStatus::Committed { commit_ts })
    );
    run(&mut driver, &batch(12, &[("n", Condition::Absent)], &[add("n", 1)]), 13);
    assert_eq!(settle(&mut driver, "n", 12), Output::Status(TxnStatus::RolledBack));
    // The second one equals the timestamp of a commit record, which then carries the rollback.
    for (start_ts, commit_ts) in [(14, 20), (11, 21)] {
        assert_eq!(
            settle(&mut driver, "n", start_ts),
            Output::Status(TxnStatus::NotExistRolledBack)
        );
        let late = batch(start_ts, &[], &[add("n", 1)]);
        assert_eq!(run(&mut driver, &late, commit_ts), Verdict::RolledBack);
    }
    assert_eq!(driver.read("n", 30).unwrap(), Some("1".into()));
}

#[test]
fn a_batch_from_before_the_safe_point_or_a_break_gets_no_result() {
    let mut driver = driver();
    let (mut state, mut changes) = (FeedState::default(), engine::Batch::new());
    state.record(breaks::new(Cause::RangeDeletion, false, &Range::default(), Ts(15)));
    state.write(RegionId(1), &mut changes);
    driver.kv.engine().write(changes).expect("memory accepts it");
    let old = batch(10, &[], &[add("n", 1)]);
    let call = driver.submit(old.clone());
    driver.issue(20);
    let (cause, at) = (Cause::RangeDeletion, Ts(15));
    assert_eq!(verdict(driver.response(call)), Verdict::Unknown { cause, at });

    driver.concurrency.safe_point().raise(Ts(11));
    let result = attempt(&mut driver, &old, 21);
    assert!(matches!(result, Some(Err(Error::BelowSafePoint { .. }))), "{result:?}");
    assert_eq!(driver.read("n", 30).unwrap(), None);
}

#[test]
fn locks_block_updates_and_only_locks_with_data_block_checks() {
    let mut driver = driver();
    driver.must(pessimistic(lock(5, &["p"])));
    driver.must(Command::Prewrite(prewrite(6, &["w"])));
    assert_eq!(holder(attempt(&mut driver, &batch(10, &[], &[add("p", 1)]), 11)), Ts(5));
    let checks_w = batch(12, &[("w", Condition::Exists)], &[add("n", 1)]);
    assert_eq!(holder(attempt(&mut driver, &checks_w, 13)), Ts(6));
    let checks_p = batch(14, &[("p", Condition::Absent)], &[add("n", 1)]);
    assert_eq!(run(&mut driver, &checks_p, 15), committed(15, &[1]));
    driver.must(commit(6, 16, &["w"]));
    assert_eq!(run(&mut driver, &checks_w, 17), committed(17, &[2]));
}

#[test]
fn a_later_one_phase_commit_goes_above_a_check() {
    let mut driver = driver();
    run(&mut driver, &batch(10, &[("c", Condition::Absent)], &[put("a", "")]), 50);
    let one_phase = Prewrite {
        one_phase: true,
        ..prewrite(5, &["c"])
    };
    let output = driver.must(Command::Prewrite(one_phase));
    assert!(
        matches!(&output, Output::Prewritten(done) if done.one_phase_commit_ts == Ts(51)),
        "{output:?}"
    );
}

#[test]
fn a_counter_keeps_its_expiry_and_starts_again_after_it() {
    let mut driver = driver();
    let ttl = Ttl::For(10_000);
    for (second, expected) in [(1, 1), (10, 2), (11, 1), (20, 2), (21, 1)] {
        let start_ts = Ts::compose(second * 1000, 0).0;
        let limited = batch(start_ts, &[], &[Update { ttl, ..add("n", 1) }]);
        assert_eq!(run(&mut driver, &limited, start_ts + 1), committed(start_ts + 1, &[expected]));
    }
    let start_ts = Ts::compose(31_000, 0).0;
    let create = batch(start_ts, &[("n", Condition::Absent)], &[put("n", "v")]);
    assert_eq!(run(&mut driver, &create, start_ts + 1), committed(start_ts + 1, &[]));
}

#[test]
fn only_one_of_the_batches_that_a_stall_has_delayed_wins_a_lock() {
    let (mut driver, late) = (driver(), Ts::compose(3_500, 0).0);
    let lock = [Update {
        ttl: Ttl::For(2_000),
        ..put("lock", "mine")
    }];
    let wins = [1, 2].map(|worker| {
        let verdict = run(
            &mut driver,
            &batch(worker, &[("lock", Condition::Absent)], &lock),
            late + 10 * worker,
        );
        matches!(verdict, Verdict::Committed { .. })
    });
    assert_eq!(wins, [true, false]);
}

#[test]
fn a_batch_that_misses_its_timestamps_is_rolled_back_permanently() {
    let bounded = Batch {
        start_ts: Ts(10),
        checks: Vec::new(),
        updates: vec![add("n", 1)],
        txn_source: 0,
        commit_ts_range: Ts(20)..=Ts(30),
        is_spare: false,
        spare_count: 0,
    };
    let command = Command::Apply(Apply::new(bounded).expect("the batch is valid"));
    for (commit_ts, expected) in [
        (19, Verdict::RolledBack),
        (30, committed(30, &[1])),
        (31, Verdict::RolledBack),
    ] {
        let mut driver = driver();
        assert_eq!(run(&mut driver, &command, commit_ts), expected);
        assert_eq!(run(&mut driver, &command, commit_ts + 5), expected);
    }
}

#[test]
fn a_contended_secondary_does_not_end_a_batch_whose_counter_has_newer_records() {
    let mut driver = driver();
    driver.must(Command::Prewrite(prewrite(5, &["far"])));
    driver.must(Command::Prewrite(Prewrite {
        primary: "n".into(),
        ..prewrite(10, &["far"])
    }));
    run(&mut driver, &batch(11, &[], &[add("n", 1)]), 20);
    let status = driver.try_run(Command::CheckTxnStatus(crate::command::CheckTxnStatus {
        primary: key("n"),
        start_ts: Ts(10),
        caller_start_ts: Ts(0),
        current_ts: Ts(21),
        rollback_if_not_exist: false,
        force_sync_commit: false,
        resolving_pessimistic_lock: false,
        verify_is_primary: true,
        conflicts_after: Ts(0),
    }));
    assert!(matches!(status, Err(Error::TxnNotFound { .. })), "{status:?}");
}
