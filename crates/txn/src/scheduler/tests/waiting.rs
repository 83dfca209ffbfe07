use super::*;

/// A request with fair locking, which is granted the lock when it is woken.
fn fair(start_ts: u64, keys: &[&str]) -> PessimisticLock {
    PessimisticLock {
        allow_conflict: true,
        ..lock(start_ts, keys)
    }
}

#[test]
fn pessimistic_locks_stay_in_memory_until_they_are_prewritten() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a", "b"])));
    assert_eq!(in_memory(&driver), [key("a"), key("b")]);
    assert_eq!(lock_of(&driver, "a"), None);
    driver.must(prewrite_locked(10, 10, &["a"]));
    assert_eq!(in_memory(&driver), [key("b")]);
    assert_eq!(lock_of(&driver, "a").expect("stored").start_ts, Ts(10));
    driver.must(unlock(10, &["b"]));
    assert!(in_memory(&driver).is_empty());
}

#[test]
fn prewrite_tolerates_a_lost_lock_unless_the_key_was_written() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a", "b"])));
    driver.term += 1;
    driver.must(Command::Prewrite(prewrite(20, &["b"])));
    driver.must(commit(20, 21, &["b"]));
    driver.must(prewrite_locked(10, 10, &["a"]));
    assert!(in_memory(&driver).is_empty());
    let lost = driver.try_run(prewrite_locked(10, 10, &["b"]));
    assert!(lost.is_err(), "{lost:?}");
}

/// Locks are persisted before a planned leader change, so their holders are not affected.
#[test]
fn persisted_locks_survive_a_leader_change() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a", "b"])));
    driver.must(Command::PersistLocks { keys: Vec::new() });
    assert!(in_memory(&driver).is_empty());
    assert_eq!(lock_of(&driver, "a").expect("stored").start_ts, Ts(10));
    driver.must(pessimistic(lock(10, &["c"])));
    assert!(in_memory(&driver).is_empty(), "none are kept any more");
    driver.term += 1;
    let other = driver.must(Command::Prewrite(prewrite(20, &["b"])));
    assert!(matches!(other, Output::Prewritten(Prewritten { locked, .. }) if locked.len() == 1));
    driver.must(prewrite_locked(10, 10, &["a", "b", "c"]));
    driver.must(commit(10, 30, &["a", "b", "c"]));
}

#[test]
fn a_prewrite_of_unknown_outcome_takes_the_lock_out_of_memory() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    driver.hold_writes = true;
    driver.submit(prewrite_locked(10, 10, &["a"]));
    driver.fail_write(kv::Error::StaleCommand, true);
    assert!(in_memory(&driver).is_empty());
    driver.hold_writes = false;
    driver.must(commit(10, 11, &["a"]));
    assert_eq!(driver.read("a", 20).expect("free"), Some("v10".into()));
}

#[test]
fn locks_are_persisted_if_in_memory_locks_are_disabled() {
    let mut driver = Driver::new(Config {
        in_memory_pessimistic: false,
        ..Config::default()
    });
    driver.must(pessimistic(lock(10, &["a"])));
    assert!(lock_of(&driver, "a").is_some() && in_memory(&driver).is_empty());
}

#[test]
fn a_waiter_gets_the_lock_when_it_is_released() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    let waiting = driver.submit(pessimistic(fair(20, &["a"])));
    driver.advance(500);
    assert!(driver.is_pending(waiting));
    assert_eq!(driver.scheduler.waits().len(), 1);
    driver.must(unlock(10, &["a"]));
    assert_eq!(granted(driver.response(waiting)).conflict_ts, Ts(0));
    assert!(driver.scheduler.is_idle());
    assert_eq!(driver.detector.waits().count(), 0);
}

/// The client has abandoned the request, so it would never release the lock.
#[test]
fn a_pessimistic_rollback_cancels_its_waiting_request() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    let cancelled = driver.submit(pessimistic(lock(20, &["a"])));
    let later = driver.submit(pessimistic(PessimisticLock {
        for_update_ts: Ts(25),
        ..fair(20, &["a"])
    }));
    driver.must(unlock(20, &["a"]));
    assert_eq!(holder(driver.response(cancelled)), Ts(10));
    assert!(driver.is_pending(later), "of a later statement");
    driver.must(unlock(10, &["a"]));
    granted(driver.response(later));
}

#[test]
fn a_pessimistic_rollback_cancels_its_woken_request() {
    let mut driver = Driver::new(Config {
        lock_wait_max: std::time::Duration::from_secs(10),
        in_memory_pessimistic: false,
        ..Config::default()
    });
    driver.must(pessimistic(lock(10, &["a"])));
    driver.must(pessimistic(lock(20, &["b"])));
    let cancelled = driver.submit(pessimistic(lock(20, &["a"])));
    driver.hold_writes = true;
    driver.submit(unlock(20, &["a", "b"]));
    driver.advance(1000);
    assert!(driver.is_pending(cancelled));
    driver.release_write();
    assert_eq!(holder(driver.response(cancelled)), Ts(10));
    assert!(driver.scheduler.is_idle());
}

#[test]
fn after_a_commit_only_a_fair_waiter_gets_the_lock() {
    let mut driver = driver();
    driver.must(Command::Prewrite(prewrite(10, &["a"])));
    let legacy = driver.submit(pessimistic(lock(20, &["a"])));
    let force = PessimisticLock {
        allow_conflict: true,
        ..lock(30, &["a"])
    };
    let force = driver.submit(pessimistic(force));
    driver.must(commit(10, 100, &["a"]));
    let rejected = driver.response(legacy).expect("woken");
    assert!(
        matches!(
            rejected,
            Err(Error::WriteConflict {
                conflict_start_ts: Ts(10),
                conflict_commit_ts: Ts(100),
                ..
            })
        ),
        "{rejected:?}"
    );
    driver.advance(9);
    assert!(driver.is_pending(force), "the waiter that got a conflict may retry first");
    driver.advance(1);
    let result = granted(driver.response(force));
    assert_eq!((result.conflict_ts, result.value), (Ts(100), Some("v10".into())));
    assert!(driver.scheduler.is_idle());
}

#[test]
fn a_waiter_that_retries_after_a_conflict_is_not_overtaken() {
    let mut driver = driver();
    driver.must(Command::Prewrite(prewrite(10, &["a"])));
    let old = driver.submit(pessimistic(lock(20, &["a"])));
    let young = driver.submit(pessimistic(lock(30, &["a"])));
    driver.must(commit(10, 100, &["a"]));
    assert!(matches!(driver.response(old), Some(Err(Error::WriteConflict { .. }))));
    driver.advance(5);
    let again = PessimisticLock {
        for_update_ts: Ts(110),
        ..lock(20, &["a"])
    };
    driver.must(pessimistic(again));
    driver.advance(500);
    assert!(driver.is_pending(young), "it waits for the old one now");
    assert_eq!(driver.scheduler.waits()[0].holder, Ts(20));
    driver.advance(500);
    assert_eq!(holder(driver.response(young)), Ts(20));
}

#[test]
fn the_first_waiter_retries_while_the_commit_is_replicated() {
    let mut driver = driver();
    driver.must(Command::Prewrite(prewrite(10, &["a"])));
    let [old, young] = [20, 30].map(|start_ts| driver.submit(pessimistic(lock(start_ts, &["a"]))));
    driver.hold_writes = true;
    driver.submit(commit(10, 100, &["a"]));
    assert!(matches!(driver.response(old), Some(Err(Error::WriteConflict { .. }))));
    let after_commit = |start_ts| {
        pessimistic(PessimisticLock {
            for_update_ts: Ts(110),
            ..lock(start_ts, &["a"])
        })
    };
    let [newcomer, retry] = [105, 20].map(|start_ts| driver.submit(after_commit(start_ts)));
    driver.advance(50);
    assert!(
        driver.is_pending(retry) && driver.is_pending(young),
        "the key is still locked"
    );
    driver.release_write();
    granted(driver.response(retry));
    assert!(driver.is_pending(young) && driver.is_pending(newcomer));
    let waits: Vec<_> = driver
        .scheduler
        .waits()
        .iter()
        .map(|wait| (wait.waiter.0, wait.holder.0))
        .collect();
    assert_eq!(waits, [(30, 20), (105, 20)]);
}

#[test]
fn a_new_request_gets_its_turn_if_the_older_waiters_never_retry() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    for start_ts in [20, 30] {
        driver.submit(pessimistic(lock(start_ts, &["a"])));
    }
    driver.must(unlock(10, &["a"]));
    let newcomer = driver.submit(pessimistic(fair(40, &["a"])));
    assert!(driver.is_pending(newcomer));
    driver.advance(20);
    granted(driver.response(newcomer));
}

/// TiKV's Rust client returns the conflict to its caller, which starts a new transaction.
#[test]
fn waiters_that_start_over_after_a_conflict_do_not_keep_each_other_from_a_free_key() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    let [old, young] = [20, 30].map(|start_ts| driver.submit(pessimistic(lock(start_ts, &["a"]))));
    driver.must(unlock(10, &["a"]));
    assert!(matches!(driver.response(old), Some(Err(Error::WriteConflict { .. }))));
    let first = driver.submit(pessimistic(lock(40, &["a"])));
    driver.advance(10);
    assert!(matches!(driver.response(young), Some(Err(Error::WriteConflict { .. }))));
    let second = driver.submit(pessimistic(lock(50, &["a"])));
    driver.advance(10);
    granted(driver.response(first));

    assert!(driver.is_pending(second));
    driver.must(unlock(40, &["a"]));
    let response = driver.response(second);
    assert!(
        matches!(response, Some(Err(Error::WriteConflict { .. }))),
        "it has waited for a holder"
    );
}

#[test]
fn a_transaction_does_not_queue_behind_the_lock_that_it_has_released() {
    let mut driver = driver();
    driver.must(pessimistic(lock(40, &["a"])));
    for start_ts in [20, 30] {
        driver.submit(pessimistic(lock(start_ts, &["a"])));
    }
    driver.must(unlock(40, &["a"]));
    driver.must(pessimistic(PessimisticLock {
        for_update_ts: Ts(50),
        ..lock(40, &["a"])
    }));
}

#[test]
fn a_request_that_cannot_wait_takes_a_free_key() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    for start_ts in [20, 30] {
        driver.submit(pessimistic(lock(start_ts, &["a"])));
    }
    driver.must(unlock(10, &["a"]));
    driver.must(pessimistic(PessimisticLock {
        wait: Wait::No,
        ..lock(40, &["a"])
    }));
}

#[test]
fn all_waiters_get_the_lock_oldest_first() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    let waiting = [50, 30, 40, 20].map(|start_ts| (start_ts, driver.submit(pessimistic(fair(start_ts, &["a"])))));
    let mut holder = 10;
    for next in [20, 30, 40, 50] {
        driver.must(unlock(holder, &["a"]));
        for (start_ts, call) in waiting {
            assert_eq!(
                driver.is_pending(call),
                start_ts > next,
                "{start_ts} when it is the turn of {next}"
            );
        }
        let holders: Vec<Ts> = driver.scheduler.waits().iter().map(|wait| wait.holder).collect();
        assert!(holders.iter().all(|holder| *holder == Ts(next)), "{holders:?}");
        holder = next;
    }
    driver.must(unlock(50, &["a"]));
    assert!(driver.scheduler.is_idle() && in_memory(&driver).is_empty());
    assert_eq!(driver.detector.waits().count(), 0);
}

#[test]
fn a_new_request_does_not_overtake_a_woken_waiter() {
    let mut driver = driver();
    driver.must(Command::Prewrite(prewrite(10, &["a"])));
    let force = |start_ts| {
        pessimistic(PessimisticLock {
            allow_conflict: true,
            ..lock(start_ts, &["a"])
        })
    };
    let waiting = driver.submit(force(30));
    driver.hold_writes = true;
    driver.submit(commit(10, 100, &["a"]));
    let newcomer = driver.submit(force(20));
    driver.release_write();
    assert_eq!(granted(driver.response(waiting)).conflict_ts, Ts(100));
    assert!(driver.is_pending(newcomer));
}

#[test]
fn waits_time_out_and_report_the_lock() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    let wait = |wait| {
        pessimistic(PessimisticLock {
            wait,
            ..lock(20, &["a"])
        })
    };
    let call = driver.submit(wait(Wait::No));
    assert_eq!(holder(driver.response(call)), Ts(10));
    for (wait_for, millis) in [(Wait::Millis(300), 300), (Wait::Default, 1000), (Wait::Millis(60_000), 1000)] {
        let call = driver.submit(wait(wait_for));
        driver.advance(millis - 1);
        assert!(driver.is_pending(call), "{wait_for:?}");
        driver.advance(1);
        assert_eq!(holder(driver.response(call)), Ts(10));
    }
    assert!(driver.scheduler.is_idle());
}

#[test]
fn a_timed_out_wait_reports_the_age_of_a_new_lock() {
    let mut driver = driver();
    let age = |driver: &mut Driver, call| match driver.response(call) {
        Some(Err(Error::Locked(locked))) => (locked.lock.start_ts.0, locked.age.map(|age| age.as_millis())),
        other => panic!("{other:?}"),
    };
    driver.must(pessimistic(lock(10, &["a"])));
    let [_, late] = [20, 30].map(|ts| driver.submit(pessimistic(fair(ts, &["a"]))));
    driver.advance(400);
    driver.must(unlock(10, &["a"]));
    driver.advance(600);
    assert_eq!(age(&mut driver, late), (20, Some(600)));
    let again = driver.submit(pessimistic(lock(30, &["a"])));
    driver.advance(1000);
    assert_eq!(
        age(&mut driver, again),
        (20, None),
        "the client must check whether the holder is alive"
    );
}

#[test]
fn waits_are_bounded_in_number() {
    let mut driver = Driver::new(Config {
        lock_waiters_max: 1,
        ..Config::default()
    });
    driver.must(pessimistic(lock(10, &["a"])));
    let first = driver.submit(pessimistic(lock(20, &["a"])));
    let second = driver.submit(pessimistic(lock(30, &["a"])));
    assert_eq!(holder(driver.response(second)), Ts(10));
    assert!(driver.is_pending(first));
}

#[test]
fn waiters_hold_no_admission_quota() {
    let mut driver = Driver::new(Config {
        commands_max: 1,
        ..Config::default()
    });
    driver.must(pessimistic(lock(10, &["a"])));
    let waiting = driver.submit(pessimistic(fair(20, &["a"])));
    driver.must(unlock(10, &["a"]));
    granted(driver.response(waiting));
    driver.must(Command::Prewrite(prewrite(30, &["z"])));
}

#[test]
fn a_waiter_without_fair_locking_retries_after_each_release() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    driver.must(pessimistic(lock(11, &["b"])));
    for (holder, key) in [(10, "a"), (11, "b")] {
        let both = driver.submit(pessimistic(lock(20, &["a", "b"])));
        assert!(driver.is_pending(both), "{key} is locked");
        driver.must(unlock(holder, &[key]));
        assert!(matches!(driver.response(both), Some(Err(Error::WriteConflict { .. }))));
    }
    driver.must(pessimistic(lock(20, &["a", "b"])));
    assert_eq!(in_memory(&driver), [key("a"), key("b")]);
}

#[test]
fn waiters_notice_locks_lost_in_a_leader_change() {
    let mut driver = Driver::new(Config {
        lock_wait_max: std::time::Duration::from_secs(10),
        ..Config::default()
    });
    driver.must(pessimistic(lock(10, &["a"])));
    let waiting = driver.submit(pessimistic(lock(20, &["a"])));
    driver.term += 1;
    driver.advance(1000);
    granted(driver.response(waiting));
}

/// The sweep takes its snapshot while the lock is in memory, and continues after the lock is persisted.
#[test]
fn a_sweep_finds_a_lock_that_is_persisted_concurrently() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    let sweep = Event::Submit {
        ctx: Driver::ctx(),
        command: Command::ResolveLock(ResolveLock::Region {
            txns: vec![(Ts(10), Ts(0))],
            found: Vec::new(),
            scan: None,
        })
        .into(),
        deadline: driver.now + DEADLINE,
        reply: Box::new(|result, _| assert_eq!(result.expect("sweeps"), Output::Done)),
    };
    let (task, _) = driver.scheduler.step(driver.now, sweep).snapshots.remove(0);
    let result = Ok(driver.view());
    driver.must(prewrite_locked(10, 10, &["a"]));
    driver.step(Event::Snapshot { task, result });
    assert_eq!(lock_of(&driver, "a"), None);
}

#[test]
fn the_request_that_closes_a_cycle_gets_the_deadlock_error() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    driver.must(pessimistic(lock(20, &["b"])));
    let first = driver.submit(pessimistic(fair(10, &["b"])));
    let second = driver.submit(pessimistic(lock(20, &["a"])));
    let Some(Err(Error::Deadlock {
        start_ts,
        holder,
        deadlock_key,
        chain,
        ..
    })) = driver.response(second)
    else {
        panic!("no deadlock");
    };
    assert_eq!((start_ts, holder, deadlock_key), (Ts(20), Ts(10), Bytes::from_static(b"b")));
    let edges: Vec<_> = chain.into_iter().map(|edge| (edge.waiter, edge.holder, edge.key)).collect();
    assert_eq!(
        edges,
        [
            (Ts(10), Ts(20), Bytes::from_static(b"b")),
            (Ts(20), Ts(10), Bytes::from_static(b"a"))
        ]
    );
    assert!(driver.is_pending(first));
    driver.must(unlock(20, &["b"]));
    granted(driver.response(first));
    assert_eq!(driver.detector.waits().count(), 0);
}

#[test]
fn a_first_lock_skips_deadlock_detection() {
    let mut driver = driver();
    driver.must(pessimistic(lock(10, &["a"])));
    let first = PessimisticLock {
        is_first_lock: true,
        ..lock(20, &["a"])
    };
    driver.submit(pessimistic(first));
    assert!(driver.detector_messages.is_empty());
}

#[test]
fn waits_are_resent_after_the_detector_loses_them() {
    let mut driver = Driver::new(Config {
        lock_wait_max: std::time::Duration::from_secs(10),
        ..Config::default()
    });
    driver.must(pessimistic(lock(10, &["a"])));
    driver.must(pessimistic(lock(20, &["b"])));
    let first = driver.submit(pessimistic(lock(10, &["b"])));
    driver.detector.clear();
    let second = driver.submit(pessimistic(lock(20, &["a"])));
    assert!(driver.is_pending(first) && driver.is_pending(second));
    driver.advance(1000);
    let broken = [first, second].map(|call| driver.response(call));
    let deadlocks = broken
        .iter()
        .filter(|answer| matches!(answer, Some(Err(Error::Deadlock { .. }))));
    assert_eq!(deadlocks.count(), 1);
}

/// Runs random commands on a few keys, with leader changes and with writes that are delayed, fail, or apply despite an error.
/// Every command must get exactly one response and leave no state behind.
#[test]
fn every_command_gets_a_response_and_leaks_no_state() {
    for seed in 0..200u64 {
        let mut draw = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut random = move |below: u64| {
            draw ^= draw << 13;
            draw ^= draw >> 7;
            draw ^= draw << 17;
            (draw >> 11) % below
        };
        let mut driver = Driver::new(Config {
            commands_max: 6,
            lock_waiters_max: 5,
            ..Config::default()
        });
        driver.hold_writes = true;
        let mut calls = Vec::new();
        for _ in 0..150 {
            let (start_ts, later) = (10 + random(8), 30 + random(100));
            let name = ["a", "b", "c"][random(3) as usize];
            let users = if random(3) == 0 { vec!["a", "c"] } else { vec![name] };
            let command = match random(8) {
                0 => Command::Prewrite(prewrite(start_ts, &users)),
                1 => commit(start_ts, later, &users),
                2 => prewrite_locked(start_ts, start_ts, &users),
                3 => unlock(start_ts, &users),
                4 => Command::Rollback {
                    keys: users.iter().map(|user| key(user)).collect(),
                    start_ts: Ts(start_ts),
                },
                _ => pessimistic(PessimisticLock {
                    for_update_ts: Ts(later),
                    allow_conflict: users.len() == 1 && random(2) == 0,
                    ..lock(start_ts, &users)
                }),
            };
            calls.push(driver.submit(command));
            if random(3) > 0 && !driver.held.is_empty() {
                match random(10) {
                    0 => driver.fail_write(kv::Error::StaleCommand, true),
                    1 => driver.fail_write(kv::Error::StaleCommand, false),
                    2 => driver.fail_write(kv::Error::Busy { reason: "full" }, false),
                    _ => driver.release_write(),
                }
            }
            if random(4) == 0 {
                driver.advance(random(40));
            }
            driver.term += u64::from(random(40) == 0);
        }
        while !driver.scheduler.is_idle() {
            driver.release_writes();
            driver.advance(1000);
        }
        let open = calls.iter().filter(|call| driver.response(**call).is_none()).count();
        assert_eq!(open, 0, "seed {seed}");
        let scheduler = &driver.scheduler;
        assert_eq!((scheduler.quota.commands, scheduler.quota.bytes), (0, 0), "seed {seed}");
        assert!(scheduler.shared.admission.is_idle(), "seed {seed}");
        let left = (scheduler.timers.len(), scheduler.queued, scheduler.waits.len());
        assert_eq!(left, (0, 0, 0), "seed {seed}");
        assert_eq!(driver.detector.waits().count(), 0, "seed {seed}");
    }
}
