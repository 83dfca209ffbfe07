//! Lock requests that arrive after their rollback, and locks that have expired.

use super::*;

fn lock_at(start_ts: u64, for_update_ts: u64, users: &[&str]) -> Command {
    pessimistic(PessimisticLock {
        for_update_ts: Ts(for_update_ts),
        ..lock(start_ts, users)
    })
}

fn release(users: &[&str], for_update_ts: Ts) -> Command {
    Command::PessimisticRollback {
        keys: users.iter().map(|user| key(user)).collect(),
        start_ts: Ts(10),
        for_update_ts,
        scan: None,
    }
}

#[test]
fn a_lock_that_arrives_after_its_rollback_is_rejected_in_any_term() {
    for released in [&["a"][..], &[]] {
        let mut driver = driver();
        driver.must(release(released, Ts(20)));
        driver.term += 2;
        for for_update_ts in [10, 20] {
            let late = driver.try_run(lock_at(10, for_update_ts, &["b", "a"]));
            assert!(matches!(late, Err(Error::WriteConflict { .. })), "{late:?}");
        }
        assert!(in_memory(&driver).is_empty());
        driver.must(lock_at(10, 21, &["a"]));
    }
}

#[test]
fn a_rollback_covers_only_its_own_keys_and_transaction() {
    let mut driver = driver();
    driver.must(release(&["a"], Ts(20)));
    driver.must(lock_at(10, 10, &["b"]));
    driver.must(lock_at(11, 11, &["a"]));
}

#[test]
fn a_lock_of_an_ended_transaction_is_not_retried() {
    let rollback = |start_ts| Command::Rollback {
        keys: vec![key("a")],
        start_ts: Ts(start_ts),
    };
    for end in [release(&["a"], Ts::MAX), rollback(10)] {
        let mut driver = driver();
        driver.must(end);
        // Replaces the rollback record.
        driver.must(rollback(20));
        let late = driver.try_run(lock_at(10, 30, &["a"]));
        assert!(matches!(late, Err(Error::PessimisticLockRolledBack { .. })), "{late:?}");
    }
}

/// After the TTL of the locks that [`lock`] takes.
fn after_expiry() -> u64 {
    Ts::compose(3001, 0).0
}

#[test]
fn an_expired_primary_lock_is_reported_without_a_wait() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["primary"])));
    for _ in 0..2 {
        let call = driver.submit(pessimistic(lock(after_expiry(), &["primary"])));
        assert_eq!(holder(driver.response(call)), Ts(10));
    }
}

#[test]
fn an_expired_secondary_lock_is_reported_once_and_then_awaited() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["primary", "secondary"])));
    let request = pessimistic(lock(after_expiry(), &["secondary"]));
    let first = driver.submit(request.clone());
    assert_eq!(holder(driver.response(first)), Ts(10));
    let second = driver.submit(request);
    assert!(driver.is_pending(second), "its client has found the primary lock alive");
}

#[test]
fn waiters_stop_when_a_delayed_request_takes_a_lock_that_has_already_expired() {
    let mut driver = driver();
    driver.must(pessimistic(lock(after_expiry(), &["a"])));
    driver.submit(pessimistic(PessimisticLock {
        allow_conflict: true,
        ..lock(10, &["a"])
    }));
    let waiter = driver.submit(pessimistic(lock(after_expiry() + 1, &["a"])));
    driver.must(unlock(after_expiry(), &["a"]));
    match driver.response(waiter) {
        Some(Err(Error::Locked(locked))) => assert_eq!((locked.lock.start_ts, locked.age), (Ts(10), None)),
        other => panic!("{other:?}"),
    }
}
