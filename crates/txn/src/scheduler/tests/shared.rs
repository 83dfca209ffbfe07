//! Shared locks.

use std::collections::BTreeMap;

use super::*;
use crate::mvcc::Locks;

fn share(start_ts: u64) -> Command {
    let mut request = lock(start_ts, &["k"]);
    request.keys[0].is_shared = true;
    pessimistic(request)
}

fn prewrite_shared(start_ts: u64) -> Prewrite {
    let mut request = prewrite(start_ts, &["k"]);
    request.for_update_ts = Ts(start_ts);
    (request.mutations[0].op, request.mutations[0].check) = (Op::Lock, PessimisticCheck::Locked);
    request
}

fn shared_by(holders: impl IntoIterator<Item = u64>) -> Driver {
    let mut driver = driver();
    for start_ts in holders {
        driver.must(share(start_ts));
    }
    driver
}

fn holders(driver: &Driver) -> Vec<u64> {
    let memory = BTreeMap::new();
    let mut locks = Locks::open(&*driver.view(), &memory, b"", b"").unwrap();
    std::iter::from_fn(|| locks.next().unwrap())
        .map(|locked| locked.lock.start_ts.0)
        .collect()
}

fn exclusive(start_ts: u64) -> Command {
    pessimistic(PessimisticLock {
        allow_conflict: true,
        ..lock(start_ts, &["k"])
    })
}

#[test]
fn a_writer_waits_for_the_last_holder() {
    let mut driver = shared_by([20, 10, 30, 20]);
    driver.term += 1;
    assert_eq!(holders(&driver), [10, 20, 30]);
    let optimistic = driver.must(Command::Prewrite(prewrite(35, &["k"])));
    assert!(matches!(optimistic, Output::Prewritten(done) if done.locked[0].lock.holders().count() == 3));
    let writer = driver.submit(exclusive(40));
    driver.must(Command::Prewrite(prewrite_shared(20)));
    assert_eq!(driver.read("k", 45).unwrap(), None);
    driver.must(commit(20, 50, &["k"]));
    driver.must(unlock(10, &["k"]));
    assert!(driver.is_pending(writer));
    assert_eq!(holders(&driver), [30]);
    let (keys, start_ts) = (vec![key("k")], Ts(30));
    driver.must(Command::Rollback { keys, start_ts });
    granted(driver.response(writer));
    assert_eq!(driver.detector.waits().count(), 0);
}

#[test]
fn only_writes_conflict_with_a_shared_lock() {
    let mut driver = shared_by([10]);
    driver.must(Command::Prewrite(prewrite_shared(10)));
    driver.must(commit(10, 50, &["k"]));
    assert!(matches!(driver.try_run(share(10)), Err(Error::Committed { .. })));
    driver.must(share(20));
    driver.must(unlock(20, &["k"]));
    driver.must(Command::Prewrite(prewrite(60, &["k"])));
    driver.must(commit(60, 70, &["k"]));
    assert!(matches!(driver.try_run(share(65)), Err(Error::WriteConflict { .. })));
}

#[test]
fn one_request_resolves_several_holders() {
    let mut driver = shared_by([10, 20, 30]);
    driver.must(Command::Prewrite(prewrite_shared(30)));
    driver.must(Command::ResolveLock(ResolveLock::Region {
        txns: vec![(Ts(10), Ts(0)), (Ts(30), Ts(40))],
        found: Vec::new(),
        scan: Some(Default::default()),
    }));
    assert_eq!(holders(&driver), [20]);
    assert!(driver.try_run(Command::Prewrite(prewrite_shared(10))).is_err());
    driver.must(commit(30, 40, &["k"]));
}

#[test]
fn a_deadlock_through_any_holder_is_detected() {
    for holder in [10, 20] {
        let mut driver = shared_by([10, 20]);
        driver.must(pessimistic(lock(30, &["other"])));
        driver.submit(exclusive(30));
        let closing = driver.try_run(pessimistic(lock(holder, &["other"])));
        assert!(matches!(closing, Err(Error::Deadlock { .. })), "{closing:?}");
    }
}

#[test]
fn younger_transactions_do_not_starve_a_writer() {
    let mut driver = shared_by([10]);
    let writer = driver.submit(exclusive(20));
    let [first, second] = [30, 40].map(|start_ts| driver.submit(share(start_ts)));
    driver.must(share(10));
    assert_eq!(holders(&driver), [10]);
    driver.must(unlock(10, &["k"]));
    granted(driver.response(writer));
    driver.must(unlock(20, &["k"]));
    driver.advance(1);
    granted(driver.response(first));
    granted(driver.response(second));
}

#[test]
fn a_holder_cannot_write_or_commit_in_one_phase() {
    let mut driver = shared_by([10, 20]);
    for upgrade in [exclusive(20), prewrite_locked(20, 20, &["k"])] {
        assert!(matches!(driver.try_run(upgrade), Err(Error::Invalid { .. })));
    }
    let one_phase = Prewrite {
        one_phase: true,
        ..prewrite_shared(20)
    };
    assert_eq!(
        driver.must(Command::Prewrite(one_phase)),
        Output::Prewritten(Prewritten::default())
    );
    assert_eq!(holders(&driver), [10, 20]);
}

#[test]
fn holders_beyond_the_limit_wait() {
    let mut driver = shared_by(1..=256);
    let next = driver.submit(share(300));
    assert!(driver.is_pending(next));
    driver.must(unlock(7, &["k"]));
    driver.advance(1);
    granted(driver.response(next));
}
