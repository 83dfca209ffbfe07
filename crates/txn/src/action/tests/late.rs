//! Commands that arrive late or twice.

use super::*;

/// A prewrite of `row`, which transaction 10 has locked, and of `index`, which it has not.
fn with_index(users: &[&str]) -> Prewrite {
    let mutation = |user: &&str| match *user {
        "row" => locked(put(user, long(1))),
        _ => put(user, long(1)),
    };
    Prewrite {
        primary: "row".into(),
        for_update_ts: Ts(10),
        ..prewrite(10, users.iter().map(mutation).collect())
    }
}

/// Every command that transaction 10 or its resolvers can send, given how it ends: `commit_ts` is zero for a rollback.
fn all_commands(commit_ts: u64) -> Vec<Command> {
    let (start_ts, mut commands) = (Ts(10), Vec::new());
    for user in ["row", "index"] {
        let optimistic = prewrite(10, vec![put(user, long(1))]);
        for variant in 0..32 {
            let is = |bit: u32| variant >> bit & 1 == 1;
            commands.push(Command::Prewrite(Prewrite {
                secondaries: is(0).then(Vec::new),
                one_phase: is(1),
                is_retry: is(2),
                skip_constraint_check: is(3),
                ..if is(4) { with_index(&[user]) } else { optimistic.clone() }
            }));
        }
        commands.push(Command::Prewrite(Prewrite {
            generation: 2,
            ..optimistic
        }));
        for (allow_conflict, is_shared) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut request = pessimistic_lock(&[user], 10, 10);
            (request.allow_conflict, request.keys[0].is_shared) = (allow_conflict, is_shared);
            commands.push(Command::PessimisticLock(request));
        }
        let (key, keys) = (key(user), keys(&[user]));
        commands.extend([
            commit(&[user], 10, 15),
            rollback(&[user], 10),
            Command::Cleanup {
                key: key.clone(),
                start_ts,
                current_ts: Ts(0),
            },
            Command::PessimisticRollback {
                keys: keys.clone(),
                start_ts,
                for_update_ts: Ts::MAX,
                scan: None,
            },
            Command::HeartBeat {
                primary: key,
                start_ts,
                advise_ttl_ms: 9000,
                min_commit_ts: Ts(12),
                stops_pushes: false,
            },
            Command::CheckTxnStatus(CheckTxnStatus {
                rollback_if_not_exist: true,
                ..check_status(user, 10, Ts::MAX)
            }),
            Command::CheckSecondaryLocks {
                keys: keys.clone(),
                start_ts,
                conflicts_after: Ts(0),
            },
            Command::ResolveLock(ResolveLock::Lite {
                start_ts,
                commit_ts: Ts(commit_ts),
                keys,
            }),
        ]);
    }
    commands.push(Command::ResolveLock(ResolveLock::Region {
        txns: vec![(start_ts, Ts(commit_ts))],
        found: Vec::new(),
        scan: None,
    }));
    commands
}

/// Actions keep no state besides the stored data, so this holds on a new leader too.
#[test]
fn no_command_changes_anything_after_its_transaction_has_ended() {
    let both = ["row", "index"];
    let follow_ups: [fn(&mut Store); 5] = [
        |_| {},
        |store| store.must_prewrite(20, vec![put("row", "2"), put("index", "2")]),
        |store| store.must_rollback(&["row", "index"], 20),
        |store| {
            ["row", "index"]
                .into_iter()
                .for_each(|user| store.must_put(user, "2", 20, 21))
        },
        |store| {
            store.must_prewrite(20, vec![mutation("row", Op::Delete), mutation("index", Op::Delete)]);
            store.must_commit(&["row", "index"], 20, 21);
            let collect = Command::Gc {
                safe_point: Ts(30).into(),
                keys: keys(&["index", "row"]),
            };
            store.run(collect).unwrap();
        },
    ];
    for commit_ts in [15, 0] {
        for (number, sequel) in follow_ups.iter().enumerate() {
            let mut store = Store::new();
            store.must_lock(&["row"], 10, 10);
            store.prewrite(with_index(&both)).unwrap();
            match commit_ts {
                0 => store.must_rollback(&both, 10),
                _ => store.must_commit(&both, 10, commit_ts),
            }
            sequel(&mut store);
            let before = both.map(|user| store.history(user));
            for command in all_commands(commit_ts) {
                let outcome = store.run(command.clone());
                let after = both.map(|user| store.history(user));
                assert_eq!(
                    after, before,
                    "commit at {commit_ts}, sequel {number}: {command:?} gave {outcome:?}"
                );
            }
        }
    }
}

#[test]
fn a_late_prewrite_of_an_unlocked_key_reports_the_outcome_of_its_transaction() {
    let mut store = Store::new();
    store.prewrite(with_index(&["index"])).unwrap();
    store.must_commit(&["index"], 10, 15);
    assert_eq!(store.prewrite(with_index(&["index"])).unwrap(), Prewritten::default());
    store.must_rollback(&["other"], 10);
    assert_eq!(
        conflict(store.prewrite(with_index(&["other"]))),
        ConflictReason::SelfRolledBack
    );
}

#[test]
fn a_duplicate_cannot_commit_a_transaction_that_failed_on_a_lost_lock() {
    for (one_phase, secondaries) in [(true, None), (false, Some(Vec::new()))] {
        let request = Prewrite {
            one_phase,
            secondaries,
            ..with_index(&["row"])
        };
        let mut store = Store::new();
        store.must_lock(&["row"], 5, 5);
        let lost = store.prewrite(request.clone());
        assert!(matches!(lost, Err(Error::PessimisticLockNotFound { .. })), "{lost:?}");
        store.must_be_locked("row", 5);
        store.must_rollback(&["row"], 5);
        assert!(store.lock(pessimistic_lock(&["row"], 10, 10)).is_err());
        assert!(store.prewrite(request).is_err());
        assert_eq!(store.must_get("row", 50), None);
    }
}

#[test]
fn the_rollback_record_of_a_primary_survives_later_rollbacks() {
    let mut store = Store::new();
    for start_ts in [10, 20] {
        store.must_prewrite(start_ts, vec![put("primary", "1"), put("secondary", "1")]);
        store.must_rollback(&["primary", "secondary"], start_ts);
    }
    assert_eq!(
        store.status(check_status("primary", 10, Ts(30))).unwrap(),
        TxnStatus::RolledBack
    );
    assert_eq!(store.records("secondary").len(), 1);
}
