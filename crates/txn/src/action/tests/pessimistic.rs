//! Pessimistic locks.

use super::*;

#[test]
fn a_pessimistic_lock_blocks_writers_but_not_readers() {
    for in_memory_pessimistic in [false, true] {
        let mut store = Store::new();
        store.in_memory_pessimistic = in_memory_pessimistic;
        store.must_put("k", "1", 5, 6);
        assert_eq!(store.must_lock(&["k"], 10, 12), [LockResult::default()]);
        assert!(store.concurrency.max_ts() >= Ts(12), "it read at this timestamp");
        assert_eq!(store.must_get("k", 20), Some("1".into()));
        assert_eq!(blocking(store.lock(pessimistic_lock(&["k"], 20, 20))), 10);
        let blocking = store.prewrite(prewrite(20, vec![put("k", "2")])).unwrap().locked;
        assert_eq!(blocking[0].lock.start_ts, Ts(10));
        assert_eq!(blocking[0].lock.for_update_ts, Ts(12));
    }
}

#[test]
fn a_pessimistic_lock_conflicts_with_a_record_above_for_update_ts() {
    let mut store = Store::new();
    store.must_put("k", "1", 10, 20);
    assert_eq!(
        conflict(store.lock(pessimistic_lock(&["k"], 5, 15))),
        ConflictReason::PessimisticRetry
    );
    store.must_lock(&["k"], 5, 20);
    assert_eq!(store.must_be_locked("k", 5).for_update_ts, Ts(20));
}

#[test]
fn relocking_only_raises_for_update_ts() {
    for in_memory_pessimistic in [false, true] {
        let mut store = Store::new();
        store.in_memory_pessimistic = in_memory_pessimistic;
        for (for_update_ts, holds) in [(10, 10), (10, 10), (15, 15), (12, 15)] {
            store.must_lock(&["k"], 10, for_update_ts);
            assert_eq!(store.must_be_locked("k", 10).for_update_ts, Ts(holds));
        }
        assert_eq!(store.memory.len(), usize::from(in_memory_pessimistic));
    }
    let mut store = Store::new();
    store.must_prewrite(10, vec![put("k", "1")]);
    let prewritten = store.lock(pessimistic_lock(&["k"], 10, 10));
    assert!(matches!(prewritten, Err(Error::LockKindMismatch { .. })), "{prewritten:?}");
}

#[test]
fn a_persisted_lock_does_not_move_to_memory() {
    let mut store = Store::new();
    store.must_lock(&["k"], 10, 10);
    store.in_memory_pessimistic = true;
    store.must_lock(&["k"], 10, 15);
    assert!(store.memory.is_empty(), "never in both places");
    assert_eq!(store.must_be_locked("k", 10).for_update_ts, Ts(15));
}

#[test]
fn no_pessimistic_lock_after_the_rollback() {
    let mut store = Store::new();
    store.must_rollback(&["k"], 10);
    let late = store.lock(pessimistic_lock(&["k"], 10, 10));
    assert!(matches!(late, Err(Error::PessimisticLockRolledBack { .. })), "{late:?}");
    store.must_put("k", "1", 20, 30);
    let later = store.lock(pessimistic_lock(&["k"], 10, 40));
    assert!(matches!(later, Err(Error::PessimisticLockRolledBack { .. })), "{later:?}");
}

#[test]
fn no_pessimistic_lock_after_the_commit() {
    let mut store = Store::new();
    store.must_lock(&["k"], 10, 10);
    let request = Prewrite {
        one_phase: true,
        for_update_ts: Ts(10),
        ..prewrite(10, vec![locked(put("k", "1"))])
    };
    let commit_ts = store.prewrite(request.clone()).unwrap().one_phase_commit_ts;
    store.must_put("k", "2", 20, 30);
    // Late duplicates of both requests arrive. Neither may restore the old value.
    let late = PessimisticLock {
        allow_conflict: true,
        ..pessimistic_lock(&["k"], 10, 10)
    };
    let late = store.lock(late);
    assert!(matches!(late, Err(Error::Committed { .. })), "{late:?}");
    assert_eq!(store.prewrite(request).unwrap().one_phase_commit_ts, commit_ts);
    assert_eq!(store.must_get("k", 40), Some("2".into()));
}

#[test]
fn values_and_existence() {
    let mut store = Store::new();
    store.must_put("long", long(1), 5, 6);
    store.must_put("short", "1", 5, 6);
    store.must_put("gone", "1", 5, 6);
    store.must_prewrite(7, vec![mutation("gone", Op::Delete), mutation("short", Op::Lock)]);
    store.must_commit(&["gone", "short"], 7, 8);
    let users = ["long", "short", "gone", "never"];
    let found = [Some(long(1)), Some("1".into()), None, None];
    // In the second iteration, the keys are already locked.
    for _ in 0..2 {
        let request = PessimisticLock {
            return_values: true,
            ..pessimistic_lock(&users, 10, 10)
        };
        for ((result, found), user) in store.lock(request).unwrap().into_iter().zip(&found).zip(users) {
            assert_eq!((&result.value, result.exists), (found, found.is_some()), "{user}");
        }
        let request = PessimisticLock {
            check_existence: true,
            ..pessimistic_lock(&users, 10, 10)
        };
        for ((result, found), user) in store.lock(request).unwrap().into_iter().zip(&found).zip(users) {
            assert_eq!((result.value, result.exists), (None, found.is_some()), "{user}");
        }
    }
}

#[test]
fn lock_only_if_exists_and_should_not_exist() {
    let mut store = Store::new();
    store.must_put("there", "1", 5, 6);
    let request = PessimisticLock {
        lock_only_if_exists: true,
        return_values: true,
        ..pessimistic_lock(&["there", "none"], 10, 10)
    };
    let exists: Vec<bool> = store.lock(request).unwrap().iter().map(|result| result.exists).collect();
    assert_eq!(exists, [true, false]);
    store.must_be_locked("there", 10);
    assert_eq!(store.lock_of("none"), None);
    for (user, start_ts, free) in [("there", 10, false), ("none", 10, true), ("none", 10, true)] {
        let mut request = pessimistic_lock(&[user], start_ts, start_ts);
        request.keys[0].should_not_exist = true;
        match store.lock(request) {
            Ok(_) => assert!(free, "{user}"),
            Err(Error::AlreadyExists { .. }) => assert!(!free, "{user}"),
            Err(other) => panic!("{other}"),
        }
    }
}

#[test]
fn a_fair_lock_reports_the_conflicting_version() {
    for in_memory_pessimistic in [false, true] {
        let mut store = Store::new();
        store.in_memory_pessimistic = in_memory_pessimistic;
        store.must_put("k", "1", 10, 20);
        let request = PessimisticLock {
            allow_conflict: true,
            ..pessimistic_lock(&["k"], 5, 15)
        };
        let reported = LockResult {
            has_expiry: false,
            value: Some("1".into()),
            exists: true,
            conflict_ts: Ts(20),
        };
        // A retry returns the same result.
        for _ in 0..2 {
            assert_eq!(store.lock(request.clone()).unwrap(), vec![reported.clone()]);
            let lock = store.must_be_locked("k", 5);
            assert!(lock.locked_with_conflict && lock.for_update_ts == Ts(20), "{lock:?}");
        }
        // Locking again at a newer timestamp clears the conflict flag.
        store.must_lock(&["k"], 5, 25);
        assert!(!store.must_be_locked("k", 5).locked_with_conflict);
        // Without a newer record, a fair lock behaves like any other.
        let request = PessimisticLock {
            allow_conflict: true,
            ..pessimistic_lock(&["l"], 5, 15)
        };
        assert_eq!(store.lock(request).unwrap(), [LockResult::default()]);
    }
}

#[test]
fn an_async_commit_goes_above_the_conflict_of_a_fair_lock() {
    let mut store = Store::new();
    store.must_put("k", "1", 10, 20);
    let request = PessimisticLock {
        allow_conflict: true,
        ..pessimistic_lock(&["k"], 5, 15)
    };
    store.lock(request).unwrap();
    let request = Prewrite {
        secondaries: Some(vec![]),
        for_update_ts: Ts(15),
        ..prewrite(5, vec![locked(put("k", "2"))])
    };
    assert_eq!(store.prewrite(request).unwrap().min_commit_ts, Ts(21));
}

fn release(users: &[&str], start_ts: u64, for_update_ts: u64) -> Command {
    Command::PessimisticRollback {
        keys: keys(users),
        start_ts: Ts(start_ts),
        for_update_ts: Ts(for_update_ts),
        scan: None,
    }
}

#[test]
fn only_own_pessimistic_locks_up_to_a_timestamp_are_released() {
    for in_memory_pessimistic in [false, true] {
        let mut store = Store::new();
        store.in_memory_pessimistic = in_memory_pessimistic;
        store.must_lock(&["old", "other"], 10, 10);
        store.must_lock(&["new"], 10, 30);
        store.must_prewrite(10, vec![put("prewritten", "1")]);
        store.run(release(&["other"], 20, 20)).unwrap();
        store.must_be_locked("other", 10);
        store.run(release(&["old", "new", "prewritten", "none"], 10, 20)).unwrap();
        assert_eq!(store.lock_of("old"), None);
        assert!(store.records("old").is_empty(), "the transaction goes on");
        store.must_be_locked("new", 10);
        store.must_be_locked("prewritten", 10);
        assert_eq!(store.released.len(), 1);
        // Without keys, the command covers the whole region.
        store.run(release(&[], 10, 40)).unwrap();
        assert!(store.lock_of("other").is_none() && store.lock_of("new").is_none());
        store.must_be_locked("prewritten", 10);
    }
}

#[test]
fn pessimistic_rollback_of_a_region_runs_in_batches() {
    for in_memory_pessimistic in [false, true] {
        let mut store = Store::new();
        store.in_memory_pessimistic = in_memory_pessimistic;
        let users: Vec<String> = (0..600).map(|n| format!("k{n:03}")).collect();
        let users: Vec<&str> = users.iter().map(String::as_str).collect();
        store.must_lock(&users, 10, 10);
        store.must_lock(&["z"], 11, 11);
        store.steps = 0;
        store.run(release(&[], 10, 10)).unwrap();
        assert_eq!(store.steps, 6, "three pairs of a scan step and a write step");
        assert!(users.iter().all(|user| store.lock_of(user).is_none()));
        store.must_be_locked("z", 11);
    }
}

#[test]
fn relocking_updates_the_primary() {
    for in_memory in [false, true] {
        let mut store = Store::new();
        store.in_memory_pessimistic = in_memory;
        store.must_lock(&["k"], 5, 5);
        let again = PessimisticLock {
            primary: "p".into(),
            ..pessimistic_lock(&["k"], 5, 9)
        };
        store.lock(again).unwrap();
        assert_eq!(store.must_be_locked("k", 5).primary, "p");
    }
}

#[test]
fn a_pessimistic_prewrite_does_not_wait_for_a_key_that_it_never_locked() {
    let mut store = Store::new();
    store.must_prewrite(4, vec![put("k", "1")]);
    for (for_update_ts, ttl_ms) in [(0, 1000), (9, 0)] {
        let request = Prewrite {
            for_update_ts: Ts(for_update_ts),
            ..prewrite(5, vec![put("k", "2")])
        };
        let locked = store.prewrite(request).unwrap().locked;
        assert_eq!((locked.len(), locked[0].lock.ttl_ms), (1, ttl_ms));
    }
    assert_eq!(store.must_be_locked("k", 4).ttl_ms, 1000, "only the answer says so");
}

#[test]
fn a_fair_lock_for_an_insert_fails_on_a_newer_row() {
    let mut store = Store::new();
    store.must_put("k", "1", 10, 20);
    let mut insert = PessimisticLock {
        allow_conflict: true,
        ..pessimistic_lock(&["k"], 5, 15)
    };
    let update = insert.clone();
    insert.keys[0].should_not_exist = true;
    assert_eq!(conflict(store.lock(insert.clone())), ConflictReason::PessimisticRetry);
    assert_eq!(store.lock_of("k"), None);
    store.lock(update).unwrap();
    assert_eq!(
        conflict(store.lock(insert.clone())),
        ConflictReason::PessimisticRetry,
        "also if it holds the lock"
    );
    insert.for_update_ts = Ts(25);
    assert!(matches!(store.lock(insert), Err(Error::AlreadyExists { .. })));
}

#[test]
fn a_fair_lock_on_a_deleted_row_is_reported_only_if_it_is_taken() {
    let mut store = Store::new();
    store.must_prewrite(10, vec![mutation("k", Op::Delete)]);
    store.must_commit(&["k"], 10, 20);
    let request = |lock_only_if_exists| PessimisticLock {
        allow_conflict: true,
        lock_only_if_exists,
        ..pessimistic_lock(&["k"], 5, 15)
    };
    assert_eq!(conflict(store.lock(request(true))), ConflictReason::PessimisticRetry);
    assert_eq!(store.lock_of("k"), None);
    assert_eq!(store.lock(request(false)).unwrap()[0].conflict_ts, Ts(20));
    store.must_be_locked("k", 5);
}

#[test]
fn a_concurrent_write_to_an_unlocked_key_is_a_conflict_and_not_a_failed_assertion() {
    for secondaries in [None, Some(Vec::new())] {
        let outcome = |start_ts, for_update_ts, assertion_level| {
            let mut store = Store::new();
            store.must_put("index", "1", 10, 20);
            let absent = Mutation {
                assertion: Assertion::NotExists,
                ..put("index", "2")
            };
            store.prewrite(Prewrite {
                for_update_ts: Ts(for_update_ts),
                assertion_level,
                secondaries: secondaries.clone(),
                ..prewrite(start_ts, vec![absent])
            })
        };
        for for_update_ts in [15, 25] {
            let reason = conflict(outcome(15, for_update_ts, AssertionLevel::Strict));
            assert_eq!(reason, ConflictReason::NotLockedKeyConflict);
        }
        assert!(outcome(15, 15, AssertionLevel::Fast).is_ok());
        let corrupt = outcome(25, 25, AssertionLevel::Strict);
        assert!(matches!(corrupt, Err(Error::AssertionFailed { .. })), "{corrupt:?}");
    }
}
