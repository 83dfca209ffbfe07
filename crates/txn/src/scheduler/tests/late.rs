//! Requests that arrive after their rollback, and locks that have expired.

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
        if released.is_empty() {
            driver.must(lock_at(10, 20, &["a"]));
        }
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
fn a_rollback_covers_only_the_released_keys_of_its_own_transaction() {
    for released in [&["a"][..], &[]] {
        let mut driver = driver();
        driver.must(lock_at(10, 10, &["a"]));
        driver.must(release(released, Ts(20)));
        driver.must(lock_at(10, 10, &["b"]));
        driver.must(lock_at(11, 11, &["a"]));
    }
}

#[test]
fn a_lock_of_an_ended_transaction_is_not_retried() {
    for end in [release(&["a"], Ts::MAX), rollback(10, &["a"])] {
        let mut driver = driver();
        driver.must(end);
        // Replaces the rollback record.
        driver.must(rollback(20, &["a"]));
        let late = driver.try_run(lock_at(10, 30, &["a"]));
        assert!(matches!(late, Err(Error::PessimisticLockRolledBack { .. })), "{late:?}");
    }
}

fn rollback(start_ts: u64, users: &[&str]) -> Command {
    Command::Rollback {
        keys: users.iter().map(|user| key(user)).collect(),
        start_ts: Ts(start_ts),
    }
}

fn is_prewritten(result: Result<Output>) -> bool {
    matches!(result, Ok(Output::Prewritten(done)) if done.locked.is_empty())
}

#[test]
fn a_rollback_after_a_conflict_writes_nothing_and_late_prewrites_still_fail() {
    let endings = [commit(20, 21, &["a"]), rollback(20, &["a"])];
    for (ending, ends_first) in endings.iter().flat_map(|ending| [(ending, true), (ending, false)]) {
        let mut driver = driver();
        let loser = Command::Prewrite(prewrite(10, &["a"]));
        driver.must(Command::Prewrite(prewrite(20, &["a"])));
        if ends_first {
            driver.must(ending.clone());
        }
        assert!(!is_prewritten(driver.try_run(loser.clone())));
        driver.hold_writes = true;
        driver.must(rollback(10, &["a"]));
        driver.hold_writes = false;
        assert!(!is_prewritten(driver.try_run(loser.clone())));
        driver.must(ending.clone());
        driver.must(rollback(30, &["a"]));
        assert!(matches!(driver.try_run(loser), Err(Error::WriteConflict { .. })));
    }
}

#[test]
fn a_rollback_writes_its_record_unless_a_conflict_is_certain() {
    let unchecked = Prewrite {
        skip_constraint_check: true,
        ..prewrite(10, &["a"])
    };
    let cases = [
        (Command::Prewrite(prewrite(5, &["a"])), prewrite(10, &["a"])),
        (pessimistic(lock(20, &["a"])), prewrite(10, &["a"])),
        (Command::Prewrite(prewrite(20, &["a"])), unchecked),
        (Command::Prewrite(prewrite(20, &["b"])), prewrite(10, &["a", "b"])),
    ];
    for (other, loser) in cases {
        let mut driver = driver();
        driver.must(other.clone());
        assert!(!is_prewritten(driver.try_run(Command::Prewrite(loser))));
        driver.hold_writes = true;
        driver.submit(rollback(10, &["a"]));
        assert_eq!(driver.held.len(), 1, "{other:?}");
    }
}

#[test]
fn a_prewrite_that_meets_a_lock_and_a_newer_record_reports_the_conflict() {
    let mut driver = driver();
    driver.must(Command::Prewrite(prewrite(10, &["a"])));
    driver.must(commit(10, 30, &["a"]));
    driver.must(Command::Prewrite(prewrite(40, &["a"])));
    let doomed = driver.try_run(Command::Prewrite(prewrite(20, &["a"])));
    assert!(
        matches!(
            doomed,
            Err(Error::WriteConflict {
                conflict_commit_ts: Ts(30),
                ..
            })
        ),
        "{doomed:?}"
    );
    let blocked = driver.must(Command::Prewrite(prewrite(35, &["a"])));
    assert!(matches!(blocked, Output::Prewritten(done) if done.locked.len() == 1));
}

#[test]
fn a_status_check_does_not_wait_for_a_primary_that_lost_a_conflict() {
    let mut driver = driver();
    driver.must(Command::Prewrite(prewrite(20, &["a"])));
    driver.must(commit(20, 21, &["a"]));
    assert!(!is_prewritten(driver.try_run(Command::Prewrite(prewrite(10, &["a"])))));
    driver.must(rollback(10, &["a"]));
    let status = driver.must(Command::CheckTxnStatus(CheckTxnStatus {
        primary: key("a"),
        start_ts: Ts(10),
        caller_start_ts: Ts(30),
        current_ts: Ts(30),
        rollback_if_not_exist: false,
        force_sync_commit: false,
        resolving_pessimistic_lock: false,
        verify_is_primary: true,
        conflicts_after: Ts(0),
    }));
    assert_eq!(status, Output::Status(TxnStatus::NotExistRolledBack));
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
