use super::*;

fn prewritten(result: Option<Result<Output>>) -> Prewritten {
    match result.expect("answered").expect("done") {
        Output::Prewritten(done) => done,
        other => panic!("{other:?}"),
    }
}

fn async_commit(start_ts: u64, users: &[&str]) -> Command {
    Command::Prewrite(Prewrite {
        secondaries: Some(Vec::new()),
        ..prewrite(start_ts, users)
    })
}

fn busy() -> kv::Error {
    kv::Error::Busy { reason: "full" }
}

#[test]
fn commands_on_one_key_wait_for_each_other_and_others_do_not() {
    let mut driver = driver();
    driver.hold_writes = true;
    let first = driver.submit(Command::Prewrite(prewrite(10, &["a", "b"])));
    let second = driver.submit(Command::Prewrite(prewrite(20, &["b", "c"])));
    let third = driver.submit(Command::Prewrite(prewrite(30, &["d"])));
    assert_eq!(driver.held.len(), 2, "the second has no latch");
    driver.release_write();
    assert!(prewritten(driver.response(first)).locked.is_empty());
    let blocking = prewritten(driver.response(second)).locked;
    assert_eq!(blocking[0].lock.start_ts, Ts(10), "it saw what the first wrote");
    assert!(driver.is_pending(third));
    driver.release_write();
    assert!(driver.response(third).is_some() && driver.scheduler.is_idle());
}

#[test]
fn a_latch_is_held_past_the_deadline_while_its_write_is_in_flight() {
    let mut driver = driver();
    driver.hold_writes = true;
    let first = driver.submit(Command::Prewrite(prewrite(10, &["a"])));
    driver.advance(10_000);
    let second = driver.submit(Command::Prewrite(prewrite(20, &["a"])));
    driver.advance(11_000);
    let late = driver.response(first).expect("answered at its deadline");
    let unknown = Error::Region {
        proposed: true,
        source: kv::Error::Deadline,
    };
    assert_eq!(format!("{late:?}"), format!("{:?}", Err::<Output, _>(unknown)));
    assert!(driver.is_pending(second), "the write may still be applied");
    driver.release_write();
    assert_eq!(prewritten(driver.response(second)).locked[0].lock.start_ts, Ts(10));
    assert!(driver.scheduler.is_idle());
}

#[test]
fn a_timeout_at_a_latch_is_reported_as_not_proposed() {
    let mut driver = driver();
    driver.hold_writes = true;
    driver.submit(Command::Prewrite(prewrite(10, &["a"])));
    let second = driver.submit(Command::Prewrite(prewrite(20, &["a"])));
    driver.advance(21_000);
    assert!(matches!(
        driver.response(second),
        Some(Err(Error::Region { proposed: false, .. }))
    ));
    driver.release_writes();
    assert!(driver.scheduler.is_idle());
}

#[test]
fn busy_errors_are_retried_for_a_limited_time() {
    let mut driver = driver();
    driver.kv.fail_next([busy(), busy()]);
    let call = driver.submit(Command::Prewrite(prewrite(10, &["a"])));
    driver.advance(2);
    assert!(driver.is_pending(call), "the second pause is longer");
    driver.advance(4);
    assert!(prewritten(driver.response(call)).locked.is_empty());

    driver.hold_writes = true;
    let call = driver.submit(commit(10, 11, &["a"]));
    driver.fail_write(busy(), false);
    driver.advance(2);
    driver.release_write();
    driver.response(call).expect("answered").expect("done at the second try");
    driver.hold_writes = false;

    driver.kv.fail_next(std::iter::repeat_n(busy(), 100));
    let call = driver.submit(Command::Prewrite(prewrite(20, &["b"])));
    driver.advance(499);
    let rejected = driver.response(call).expect("given up").expect_err("refused");
    assert!(
        matches!(
            rejected,
            Error::Region {
                source: kv::Error::Busy { .. },
                ..
            }
        ),
        "{rejected:?}"
    );
    assert!(driver.scheduler.is_idle());
}

#[test]
fn errors_of_a_write_say_that_it_was_proposed() {
    let mut driver = driver();
    driver.hold_writes = true;
    let call = driver.submit(Command::Prewrite(prewrite(10, &["a"])));
    driver.fail_write(kv::Error::StaleCommand, true);
    assert!(matches!(
        driver.response(call),
        Some(Err(Error::Region {
            proposed: true,
            source: kv::Error::StaleCommand
        }))
    ));
    driver.hold_writes = false;
    driver.kv.fail_next([kv::Error::StaleCommand]);
    let read = driver
        .try_run(Command::Prewrite(prewrite(10, &["a"])))
        .expect_err("no snapshot");
    assert!(matches!(read, Error::Region { proposed: false, .. }));
}

#[test]
fn keys_of_other_regions_are_rejected_before_they_are_read() {
    let mut driver = driver();
    let region = kv::memory::region(1, key("b").encoded(), key("d").encoded());
    driver.kv.set_regions(vec![region]);
    driver.must(Command::Prewrite(prewrite(10, &["b", "c"])));
    let rejected = driver
        .try_run(Command::Prewrite(prewrite(10, &["c", "d"])))
        .expect_err("d lies behind");
    assert!(matches!(
        rejected,
        Error::Region {
            proposed: false,
            source: kv::Error::KeyNotInRegion { .. }
        }
    ));
}

#[test]
fn commands_over_the_quota_are_queued_and_then_rejected() {
    let mut driver = Driver::new(Config {
        commands_max: 1,
        queue_max: 2,
        ..Config::default()
    });
    driver.hold_writes = true;
    let names = ["a", "b", "c", "d"];
    let calls = names.map(|name| driver.submit(Command::Prewrite(prewrite(10, &[name]))));
    assert!(
        matches!(driver.response(calls[3]), Some(Err(Error::Region { .. }))),
        "the queue is full"
    );
    assert_eq!(driver.held.len(), 1);
    driver.release_write();
    assert!(driver.response(calls[0]).is_some() && driver.held.len() == 1);
    driver.advance(499);
    assert!(driver.is_pending(calls[2]));
    driver.advance(1);
    assert!(
        matches!(driver.response(calls[2]), Some(Err(Error::Region { .. }))),
        "it waited too long"
    );
    driver.release_write();
    assert!(driver.response(calls[1]).is_some() && driver.scheduler.is_idle());
}

#[test]
fn a_command_over_the_byte_limit_runs_alone() {
    let mut driver = Driver::new(Config {
        bytes_max: 10_000,
        ..Config::default()
    });
    driver.hold_writes = true;
    let mut large = prewrite(10, &["large"]);
    large.mutations[0].op = Op::Put(vec![1; 100_000].into());
    driver.submit(Command::Prewrite(prewrite(10, &["a"])));
    driver.submit(Command::Prewrite(prewrite(10, &["b"])));
    driver.submit(Command::Prewrite(large));
    driver.submit(Command::Prewrite(prewrite(10, &["c"])));
    assert_eq!(driver.held.len(), 2, "c does not overtake the large one");
    driver.release_write();
    driver.release_write();
    assert_eq!(driver.held.len(), 1, "the large one goes alone");
    driver.release_write();
    driver.release_write();
    assert!(driver.scheduler.is_idle());
}

#[test]
fn a_new_leader_asks_for_a_timestamp_before_its_first_async_commit() {
    let mut driver = driver();
    driver.tso = None;
    let first = driver.submit(async_commit(10, &["a"]));
    let one_phase = Command::Prewrite(Prewrite {
        one_phase: true,
        ..prewrite(10, &["b"])
    });
    let second = driver.submit(one_phase);
    driver.must(Command::Prewrite(prewrite(10, &["c"])));
    assert_eq!(
        driver.tso_requests.len(),
        1,
        "one TSO request serves all, and a 2PC prewrite needs none"
    );
    let task = driver.tso_requests.remove(0);
    driver.step(Event::Timestamp { task, ts: Some(Ts(500)) });
    assert_eq!(
        prewritten(driver.response(first)).min_commit_ts,
        Ts(501),
        "others may have read at 500"
    );
    assert_eq!(prewritten(driver.response(second)).one_phase_commit_ts, Ts(501));
    let third = driver.submit(async_commit(20, &["d"]));
    assert!(
        driver.response(third).is_some() && driver.tso_requests.is_empty(),
        "still the same leadership"
    );
    driver.term += 1;
    let fourth = driver.submit(async_commit(20, &["e"]));
    assert!(driver.is_pending(fourth) && driver.tso_requests.len() == 1);
    let task = driver.tso_requests.remove(0);
    driver.step(Event::Timestamp { task, ts: None });
    driver.advance(1);
    assert!(driver.is_pending(fourth), "it tries again");
    driver.tso = Some(Ts(600));
    driver.advance(1);
    assert_eq!(prewritten(driver.response(fourth)).min_commit_ts, Ts(601));
    assert!(driver.scheduler.is_idle());
}

#[cfg(debug_assertions)]
#[test]
fn the_injected_bug_skips_the_max_ts_sync() {
    use base::injected_bugs::inject;

    use crate::injected_bugs::Bug;
    inject(Some(Bug::MaxTsForgotten.name()));
    let mut driver = driver();
    driver.tso = None;
    let call = driver.submit(async_commit(10, &["a"]));
    inject(None);
    assert_eq!(prewritten(driver.response(call)).min_commit_ts, Ts(11));
}

#[test]
fn readers_meet_the_locks_of_an_async_commit_until_snapshots_show_them() {
    let mut driver = driver();
    driver.hold_writes = true;
    let call = driver.submit(async_commit(10, &["a"]));
    assert!(matches!(driver.read("a", 50), Err(Error::Locked(_))), "in memory");
    driver.release_write();
    let min_commit_ts = prewritten(driver.response(call)).min_commit_ts;
    assert!(matches!(driver.read("a", 50), Err(Error::Locked(_))), "stored");
    driver.hold_writes = false;
    driver.must(commit(10, min_commit_ts.0, &["a"]));
    assert_eq!(driver.read("a", 50).expect("free"), Some("v10".into()));

    driver.hold_writes = true;
    let call = driver.submit(async_commit(60, &["b"]));
    driver.fail_write(kv::Error::StaleCommand, false);
    assert!(matches!(driver.response(call), Some(Err(_))));
    assert_eq!(driver.read("b", 90).expect("free"), None, "nothing stays in memory");
}

#[test]
fn a_region_sweep_runs_in_batches_under_latches() {
    let mut driver = driver();
    let names: Vec<String> = (0..600).map(|at| format!("k{at:03}")).collect();
    let users: Vec<&str> = names.iter().map(String::as_str).collect();
    driver.must(Command::Prewrite(prewrite(10, &users)));
    driver.must(Command::Prewrite(prewrite(20, &["other"])));
    driver.hold_writes = true;
    let walk = driver.submit(Command::ResolveLock(ResolveLock::Region {
        txns: vec![(Ts(10), Ts(15))],
        found: Vec::new(),
        scan: None,
    }));
    let mut writes = 0;
    while !driver.held.is_empty() {
        writes += 1;
        driver.release_write();
    }
    assert_eq!(writes, 3);
    assert!(driver.response(walk).expect("answered").is_ok());
    assert!(
        users
            .iter()
            .all(|user| driver.read(user, 30).expect("free") == Some("v10".into()))
    );
    assert!(lock_of(&driver, "other").is_some());
}

#[test]
fn a_range_delete_waits_for_commits_in_flight() {
    let mut driver = driver();
    driver.must(Command::Prewrite(prewrite(10, &["a"])));
    driver.hold_writes = true;
    driver.submit(commit(10, 11, &["a"]));
    let range = driver.submit(Command::DeleteRange {
        start: Bytes::new(),
        end: Bytes::new(),
        notify_only: false,
    });
    let late = driver.submit(Command::Prewrite(prewrite(20, &["b"])));
    assert_eq!(driver.held.len(), 1);
    driver.release_writes();
    assert!(driver.response(range).is_some() && driver.response(late).is_some());
    assert_eq!(driver.read("a", 30).expect("free"), None);
    assert!(lock_of(&driver, "b").is_some());
}

#[test]
fn a_read_of_the_latest_version_waits_for_a_1pc_in_flight() {
    let mut driver = driver();
    driver.hold_writes = true;
    driver.submit(Command::Prewrite(Prewrite {
        one_phase: true,
        ..prewrite(10, &["a"])
    }));
    assert!(matches!(driver.read("a", u64::MAX), Err(Error::Locked(_))));
    driver.release_writes();
    assert!(driver.read("a", u64::MAX).unwrap().is_some());
}

#[test]
fn only_new_values_are_subject_to_the_disk_reserve() {
    let mut driver = driver();
    driver.hold_writes = true;
    let mut deletes = prewrite(20, &["b"]);
    deletes.mutations[0].op = Op::Delete;
    let heartbeat = Command::HeartBeat {
        primary: key("a"),
        start_ts: Ts(10),
        advise_ttl_ms: 1 << 30,
        min_commit_ts: Ts(0),
        stops_pushes: false,
    };
    let rollback = Command::Rollback {
        keys: vec![key("c")],
        start_ts: Ts(30),
    };
    for (command, is_allowed) in [
        (Command::Prewrite(prewrite(10, &["a"])), false),
        (Command::Prewrite(deletes), true),
        (heartbeat, true),
        (rollback, true),
    ] {
        driver.submit(command.clone());
        assert_eq!(driver.held[0].ctx.allow_almost_full, is_allowed, "{command:?}");
        driver.release_write();
    }
}
