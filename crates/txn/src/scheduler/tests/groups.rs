//! Atomic batches that wait for one key and share an entry.

use base::apply::Condition;
use engine::kv::memory;

use super::apply::{add, batch, committed, failed, put, run, verdict};
use super::*;
use crate::apply::Verdict;

/// Returns a driver in which `commands` have formed a group that waits for its timestamps. `n` is 1, as of timestamp 5.
fn grouped<const N: usize>(commands: [Command; N]) -> (Driver, [Call; N]) {
    let mut driver = driver();
    driver.submit(batch(4, &[], &[add("n", 1)]));
    let calls = commands.map(|command| driver.submit(command));
    driver.issue(5);
    (driver, calls)
}

fn adds<const N: usize>(start_timestamps: [u64; N]) -> (Driver, [Call; N]) {
    grouped(start_timestamps.map(|start_ts| batch(start_ts, &[], &[add("n", 1)])))
}

fn region_error(result: Option<Result<Output>>) -> (bool, kv::Error) {
    match result {
        Some(Err(Error::Region { proposed, source })) => (proposed, source),
        other => panic!("expected a region error, got {other:?}"),
    }
}

#[test]
fn waiting_batches_share_one_entry_and_get_no_result_before_it() {
    let long = "x".repeat(1000);
    let (mut driver, calls) = grouped([
        batch(10, &[], &[add("n", 1), put("z", &long)]),
        batch(12, &[("n", Condition::Value("1".into()))], &[put("a", "no")]),
        batch(
            11,
            &[("z", Condition::Value(long.clone().into()))],
            &[add("n", 1), put("y", "")],
        ),
        batch(10, &[], &[add("n", 1), put("z", &long)]),
    ]);
    driver.hold_writes = true;
    assert_eq!((driver.issue(20), driver.held.len()), (4, 1));
    assert!(calls.iter().all(|call| driver.is_pending(*call)));
    driver.release_writes();
    let expected = [
        committed(20, &[2]),
        failed(0, None, Some(("2", 20))),
        committed(22, &[3]),
        committed(20, &[2]),
    ];
    assert_eq!(calls.map(|call| verdict(driver.response(call))), expected);
    let values = [19, 21, 22].map(|ts| driver.read("n", ts).unwrap().unwrap());
    assert_eq!(values, ["1", "2", "3"]);
    assert!(driver.scheduler.is_idle());
}

#[test]
fn locks_are_published_before_the_timestamps_are_requested() {
    let (mut driver, _) = grouped([batch(10, &[], &[add("n", 1)]), batch(11, &[], &[add("n", 1), put("z", "")])]);
    assert_eq!(driver.commit_timestamps.len(), 1);
    for user in ["n", "z"] {
        assert!(matches!(driver.read(user, 30), Err(Error::Locked(_))), "{user}");
    }
    driver.issue(20);
    assert_eq!(driver.read("n", 30).unwrap(), Some("3".into()));
}

#[test]
fn a_group_waits_until_pd_has_passed_earlier_reads_and_records() {
    let mut driver = driver();
    driver.read("n", 30).unwrap();
    let call = driver.submit(batch(10, &[], &[add("n", 1)]));
    driver.issue(30);
    assert!(driver.is_pending(call));
    driver.advance(2);
    driver.issue(31);
    assert_eq!(verdict(driver.response(call)), committed(31, &[1]));

    driver.must(Command::Prewrite(prewrite(32, &["k"])));
    driver.must(commit(32, 40, &["k"]));
    let call = driver.submit(batch(33, &[], &[put("k", "")]));
    driver.issue(40);
    driver.advance(2);
    driver.issue(41);
    assert_eq!(verdict(driver.response(call)), committed(41, &[]));
}

#[test]
fn a_locked_batch_does_not_stop_its_group() {
    let mut driver = driver();
    driver.must(pessimistic(lock(2, &["z"])));
    driver.submit(batch(4, &[], &[add("n", 1)]));
    let locked = driver.submit(batch(10, &[], &[add("n", 1), add("z", 1)]));
    let free = driver.submit(batch(11, &[], &[add("n", 1)]));
    assert_eq!((driver.issue(5), driver.issue(20)), (1, 2));
    assert_eq!(holder(driver.response(locked)), Ts(2));
    assert_eq!(verdict(driver.response(free)), committed(21, &[2]));
}

#[test]
fn failures_share_a_large_value_and_a_group_holds_few_of_them() {
    let (mut driver, large) = (driver(), "x".repeat(1 << 20));
    run(&mut driver, &batch(1, &[], &[put("a", &large), put("b", &large)]), 2);
    driver.submit(batch(4, &[], &[add("n", 1)]));
    let if_absent = |start_ts: u64, user: &str| batch(start_ts, &[(user, Condition::Absent)], &[add("n", 1)]);
    let commands = [if_absent(10, "a"), if_absent(11, "b"), if_absent(12, "a")];
    let [first, other, second] = commands.map(|command| driver.submit(command));
    let passing = driver.submit(if_absent(13, "c"));
    assert_eq!((driver.issue(5), driver.issue(20)), (1, 4));

    let [first, second] = [first, second].map(|call| match verdict(driver.response(call)) {
        Verdict::Failed { current, .. } => current.expect("the key exists").value,
        other => panic!("expected a failure, got {other:?}"),
    });
    assert!(first == large && first.as_ptr() == second.as_ptr());
    assert!(matches!(
        region_error(driver.response(other)),
        (false, kv::Error::Busy { .. })
    ));
    assert!(matches!(verdict(driver.response(passing)), Verdict::Committed { counters, .. } if counters == [2]));
    assert!(run(&mut driver, &if_absent(11, "b"), 30) == failed(0, None, Some((large.as_str(), 2))));
}

#[test]
fn an_unknown_outcome_reaches_every_batch_and_their_retries_count_once() {
    for is_applied in [false, true] {
        let (mut driver, calls) = adds([10, 11]);
        driver.hold_writes = true;
        driver.issue(20);
        driver.fail_write(kv::Error::Shutdown, is_applied);
        driver.release_writes();
        for call in calls {
            assert_eq!(region_error(driver.response(call)), (true, kv::Error::Shutdown));
        }
        run(&mut driver, &batch(11, &[], &[add("n", 1)]), 30);
        run(&mut driver, &batch(10, &[], &[add("n", 1)]), 31);
        assert_eq!(driver.read("n", 40).unwrap(), Some("3".into()));
    }
}

#[test]
fn after_a_failure_that_one_batch_may_have_caused_each_runs_alone() {
    let (mut driver, [first, fenced, last]) = adds([10, 11, 12]);
    driver.hold_writes = true;
    driver.issue(20);
    driver.fail_write(kv::Error::Closed(Box::default()), false);
    assert_eq!(driver.issue(30), 1);
    driver.release_write();
    assert_eq!(driver.issue(31), 1);
    driver.fail_write(kv::Error::Closed(Box::default()), false);
    assert_eq!(driver.issue(32), 1);
    driver.release_write();
    assert_eq!(verdict(driver.response(first)), committed(30, &[2]));
    assert_eq!(region_error(driver.response(fenced)).1, kv::Error::Closed(Box::default()));
    assert_eq!(verdict(driver.response(last)), committed(32, &[3]));
    assert!(driver.scheduler.is_idle());
}

#[test]
fn followers_outlive_a_leader_that_times_out() {
    let mut driver = driver();
    driver.submit(batch(4, &[], &[add("n", 1)]));
    driver.advance(1000);
    let leader = driver.submit(batch(10, &[], &[add("n", 1)]));
    let late = driver.submit(batch(11, &[], &[add("n", 1)]));
    driver.advance(1000);
    let follower = driver.submit(batch(12, &[], &[add("n", 1)]));
    driver.issue(5);
    driver.advance(DEADLINE.as_millis() as u64 - 1000);
    assert_eq!(region_error(driver.response(leader)), (false, kv::Error::Deadline));
    assert_eq!(region_error(driver.response(late)), (true, kv::Error::Deadline));
    assert_eq!((driver.issue(20), driver.issue(30)), (3, 1));
    assert_eq!(verdict(driver.response(follower)), committed(30, &[2]));
    assert!(driver.scheduler.is_idle());
}

#[test]
fn a_group_whose_region_splits_writes_nothing() {
    let (mut driver, calls) = adds([10, 11]);
    let mut left = memory::region(1, b"", key("x").encoded());
    left.region_epoch.as_mut().expect("a region has an epoch").version += 1;
    let whole = driver.view().region().clone();
    driver.kv.set_regions(vec![left]);
    driver.issue(20);
    for call in calls {
        let (_, error) = region_error(driver.response(call));
        assert!(matches!(error, kv::Error::EpochNotMatch { .. }), "{error:?}");
    }
    driver.kv.set_regions(vec![whole]);
    assert_eq!(driver.read("n", 30).unwrap(), Some("1".into()));
}
