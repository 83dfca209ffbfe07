//! Checks that the less common fields of transactional requests take effect, and that their results reach the client.

use super::txn::{Client, clients};
use super::*;
use prewrite_request::{ForUpdateTsConstraint, PessimisticAction};
use write_conflict::Reason;

/// A timestamp at which all locks in these tests have expired.
const LATE: u64 = 10_000 << 18;

fn reason(error: &KeyError) -> Reason {
    error.conflict.as_ref().expect("is a conflict").reason()
}

/// Returns a pessimistic transaction's prewrite of one key.
fn pessimistic(client: &Client, name: &str, start_ts: u64, action: PessimisticAction) -> PrewriteRequest {
    PrewriteRequest {
        for_update_ts: start_ts,
        pessimistic_actions: vec![action.into()],
        ..client.puts(&[(name, "new")], start_ts)
    }
}

#[tokio::test]
async fn rc_check_ts_reports_newer_writes_and_locks() {
    for client in clients() {
        client.must_put(&[("a", "1")], 10, 20).await;
        client.must_prewrite(client.puts(&[("b", "2")], 40)).await;
        let context = Context {
            isolation_level: IsolationLevel::RcCheckTs.into(),
            ..client.store.context_of(1)
        };
        let get = |name, ts| GetRequest {
            context: Some(context.clone().into()),
            ..client.get_of(name, ts)
        };
        assert_eq!(client.get(get("a", 30)).await.value, text("1"));
        for newer in [get("a", 15), get("b", 30)] {
            assert_eq!(reason(&client.get(newer).await.error.expect("refused")), Reason::RcCheckTs);
        }
    }
}

#[tokio::test]
async fn readers_see_through_locks_that_they_know_to_be_committed() {
    for client in clients() {
        client.must_prewrite(client.puts(&[("a", "1")], 10)).await;
        let context = Context {
            committed_locks: vec![10],
            ..client.store.context_of(1)
        };
        let request = GetRequest {
            context: Some(context.into()),
            ..client.get_of("a", 30)
        };
        assert_eq!(client.get(request).await.value, text("1"));
    }
}

#[tokio::test]
async fn conflicts_report_their_reason() {
    for client in clients() {
        client.must_put(&[("a", "1")], 10, 20).await;
        let rollback = BatchRollbackRequest {
            start_version: 30,
            keys: client.keys(&["b"]),
            ..Default::default()
        };
        assert_eq!(client.rollback(rollback).await.error, None);
        let unlocked = |action| pessimistic(&client, "a", 15, action);
        // A key without a pessimistic lock is checked for conflicts only in a retry.
        let again = Context {
            is_retry_request: true,
            ..client.store.context_of(1)
        };
        let retried = PrewriteRequest {
            context: Some(again.into()),
            ..unlocked(PessimisticAction::SkipPessimisticCheck)
        };
        for (request, wanted) in [
            (retried, Reason::NotLockedKeyConflict),
            (client.puts(&[("b", "2")], 30), Reason::SelfRolledBack),
            (unlocked(PessimisticAction::DoConstraintCheck), Reason::LazyUniquenessCheck),
        ] {
            assert_eq!(reason(&client.prewrite(request).await.errors[0]), wanted);
        }
    }
}

#[tokio::test]
async fn cleanup_removes_a_lock_only_after_it_expires() {
    for client in clients() {
        client.must_prewrite(client.puts(&[("a", "1")], 10)).await;
        let at = |current_ts| CleanupRequest {
            key: client.key("a"),
            start_version: 10,
            current_ts,
            ..Default::default()
        };
        assert!(client.cleanup(at(11)).await.error.expect("it lives").locked.is_some());
        assert_eq!(client.cleanup(at(LATE)).await, CleanupResponse::default());
        assert_eq!(client.must_get("a", LATE).await, None);
    }
}

#[tokio::test]
async fn lock_only_if_exists_skips_missing_keys() {
    for client in clients() {
        let request = PessimisticLockRequest {
            lock_only_if_exists: true,
            return_values: true,
            ..client.locks_of("a", 10, 10)
        };
        let answer = client.lock(request).await;
        assert_eq!((answer.errors, answer.not_founds), (vec![], vec![true]));
        assert_eq!(client.lock(client.locks_of("a", 11, 11)).await.errors, []);
    }
}

#[tokio::test]
async fn prewrite_checks_for_update_ts_constraints() {
    for client in clients() {
        assert_eq!(client.lock(client.locks_of("a", 10, 12)).await.errors, []);
        let expecting = |expected_for_update_ts| PrewriteRequest {
            for_update_ts: 12,
            for_update_ts_constraints: vec![ForUpdateTsConstraint {
                index: 0,
                expected_for_update_ts,
            }],
            ..pessimistic(&client, "a", 10, PessimisticAction::DoPessimisticCheck)
        };
        let rejected = client.prewrite(expecting(11)).await.errors;
        assert!(rejected[0].abort.contains("PessimisticLockNotFound"), "{rejected:?}");
        client.must_prewrite(expecting(12)).await;
    }
}

#[tokio::test]
async fn exceeding_max_commit_ts_falls_back_to_two_phase_commit() {
    for client in clients() {
        client.must_get("a", 50).await;
        let request = PrewriteRequest {
            use_async_commit: true,
            try_one_pc: true,
            max_commit_ts: 20,
            ..client.puts(&[("a", "1")], 10)
        };
        let answer = client.must_prewrite(request).await;
        assert_eq!((answer.min_commit_ts, answer.one_pc_commit_ts), (0, 0));
        client.must_commit(&["a"], 10, 60).await;
    }
}

#[tokio::test]
async fn an_expired_pessimistic_lock_is_removed_without_a_rollback_record() {
    for client in clients() {
        assert_eq!(client.lock(client.locks_of("a", 10, 10)).await.errors, []);
        let check = CheckTxnStatusRequest {
            primary_key: client.key("a"),
            lock_ts: 10,
            current_ts: LATE,
            rollback_if_not_exist: true,
            resolving_pessimistic_lock: true,
            ..Default::default()
        };
        for wanted in [Action::TtlExpirePessimisticRollback, Action::LockNotExistDoNothing] {
            assert_eq!(client.status(check.clone()).await.action(), wanted);
        }
    }
}

#[tokio::test]
async fn a_pessimistic_rollback_without_keys_scans_for_locks() {
    for client in clients() {
        for (name, ts) in [("a", 10), ("b", 10), ("c", 11)] {
            assert_eq!(client.lock(client.locks_of(name, ts, ts)).await.errors, []);
        }
        let release = PessimisticRollbackRequest {
            start_version: 10,
            for_update_ts: 10,
            ..Default::default()
        };
        assert_eq!(client.unlock(release).await, Default::default());
        for (name, is_free) in [("a", true), ("b", true), ("c", false)] {
            let errors = client.lock(client.locks_of(name, 20, 20)).await.errors;
            assert_eq!(errors.is_empty(), is_free, "{name}");
        }
    }
}

#[tokio::test]
async fn an_expired_async_commit_primary_is_rolled_back_only_with_force_sync_commit() {
    for client in clients() {
        let request = PrewriteRequest {
            use_async_commit: true,
            ..client.puts(&[("a", "1")], 10)
        };
        client.must_prewrite(request).await;
        for (force_sync_commit, wanted) in [(false, Action::NoAction), (true, Action::TtlExpireRollback)] {
            let check = CheckTxnStatusRequest {
                primary_key: client.key("a"),
                lock_ts: 10,
                current_ts: LATE,
                force_sync_commit,
                ..Default::default()
            };
            assert_eq!(client.status(check).await.action(), wanted);
        }
    }
}

#[tokio::test]
async fn a_heartbeat_pushes_min_commit_ts_and_batch_get_returns_the_commit_ts() {
    for client in clients() {
        client.must_prewrite(client.puts(&[("a", "1")], 10)).await;
        let beat = TxnHeartBeatRequest {
            primary_lock: client.key("a"),
            start_version: 10,
            min_commit_ts: 40,
            ..Default::default()
        };
        assert_eq!(client.heart_beat(beat).await.error, None);
        let early = client.commit(client.commit_of(&["a"], 10, 39)).await.error;
        let expired = early.and_then(|error| error.commit_ts_expired).expect("is too early");
        assert_eq!(expired.min_commit_ts, 40);
        client.must_commit(&["a"], 10, 40).await;
        for (need_commit_ts, wanted) in [(false, 0), (true, 40)] {
            let request = BatchGetRequest {
                keys: client.keys(&["a"]),
                version: 50,
                need_commit_ts,
                ..Default::default()
            };
            assert_eq!(client.batch_get(request).await.pairs[0].commit_ts, wanted);
        }
    }
}

#[tokio::test]
async fn a_read_that_needs_the_commit_ts_reports_a_committed_lock() {
    for client in clients() {
        client.must_prewrite(client.puts(&[("a", "1"), ("b", "1")], 10)).await;
        client.must_commit(&["a"], 10, 20).await;
        let mut context = client.store.context();
        context.as_mut().expect("the fixture has a context").committed_locks = vec![10];
        for need_commit_ts in [false, true] {
            let get = GetRequest {
                context: context.clone(),
                need_commit_ts,
                ..client.get_of("b", 30)
            };
            let batch_get = BatchGetRequest {
                context: context.clone(),
                keys: client.keys(&["b"]),
                version: 30,
                need_commit_ts,
            };
            for error in [
                client.get(get).await.error,
                client.batch_get(batch_get).await.pairs.remove(0).error,
            ] {
                assert_eq!(error.and_then(|error| error.locked).is_some(), need_commit_ts);
            }
        }
    }
}

#[tokio::test]
async fn a_scan_that_starts_after_its_end_is_empty() {
    for client in clients() {
        client.must_put(&[("a", "1"), ("b", "1"), ("c", "1")], 10, 20).await;
        for (from, to, reverse) in [("c", "a", false), ("a", "c", true), ("b", "b", false), ("b", "b", true)] {
            let request = ScanRequest {
                reverse,
                ..client.scan_of(from, to, 30)
            };
            let response = client.scan(request).await;
            assert_eq!(
                (response.region_error, response.error, response.pairs),
                (None, None, Vec::new())
            );
        }
    }
}
