//! Pessimistic lock waits.

use super::txn::{Client, clients};
use super::*;
use net::limits::STREAM_COMMANDS_MAX;

/// A waiter is listed while it waits, and is woken when the lock is released. A wait that would form a cycle reports a deadlock.
#[tokio::test]
async fn lock_waits_and_deadlocks() {
    for api in [V1, V2] {
        let client = Arc::new(Client {
            store: Fixture::new(api),
            batched: false,
        });
        let wait = |name: &str, ts: u64| PessimisticLockRequest {
            wait_timeout: 60_000,
            ..client.locks_of(name, ts, ts)
        };
        assert_eq!(client.lock(wait("a", 10)).await, Default::default());
        assert_eq!(client.lock(wait("b", 20)).await, Default::default());
        let (first, request) = (client.clone(), wait("b", 10));
        let waiter = tokio::spawn(async move { first.lock(request).await });
        let entries = loop {
            let request = GetLockWaitInfoRequest {
                context: client.store.context(),
            };
            let asked = client.store.service.get_lock_wait_info(tonic::Request::new(request)).await;
            let entries = asked.expect("ends well").into_inner().entries;
            if !entries.is_empty() {
                break entries;
            }
            tokio::task::yield_now().await;
        };
        assert_eq!(
            (entries[0].txn, entries[0].wait_for_txn, &entries[0].key),
            (10, 20, &client.key("b"))
        );
        let closed = client.lock(wait("a", 20)).await;
        let deadlock = closed.errors[0].deadlock.as_ref().expect("a circle");
        assert_eq!((deadlock.lock_ts, &deadlock.lock_key), (10, &client.key("a")));
        assert_eq!(deadlock.deadlock_key, client.key("b"));
        assert_eq!(deadlock.deadlock_key_hash, farmhash::fingerprint64(&client.key("b")));
        let chain: Vec<(u64, u64)> = deadlock.wait_chain.iter().map(|wait| (wait.txn, wait.wait_for_txn)).collect();
        assert_eq!(chain, [(10, 20), (20, 10)]);
        let release = PessimisticRollbackRequest {
            start_version: 20,
            for_update_ts: 20,
            keys: client.keys(&["b"]),
            ..Default::default()
        };
        assert_eq!(client.unlock(release).await, Default::default());
        // Without fair locking, a waiter is woken with a conflict and retries.
        assert!(waiter.await.expect("answers").errors[0].conflict.is_some());
        assert_eq!(client.lock(wait("b", 10)).await, Default::default());
    }
}

/// Lock waiters on a stream must not block the release that is queued behind them, however many there are.
#[tokio::test]
async fn many_waiters_do_not_block_the_release_of_a_lock() {
    let client = Client {
        store: Fixture::new(V1),
        batched: false,
    };
    assert_eq!(client.lock(client.locks_of("a", 10, 10)).await, Default::default());
    let context = client.store.context();
    let wait = |ts: u64| PessimisticLockRequest {
        context: context.clone(),
        wait_timeout: 60_000,
        ..client.locks_of("a", ts, ts)
    };
    let waiters = (11..)
        .take(2 * STREAM_COMMANDS_MAX)
        .map(|ts| (ts, Request::PessimisticLock(wait(ts))));
    let release = PessimisticRollbackRequest {
        context: context.clone(),
        start_version: 10,
        for_update_ts: 10,
        keys: client.keys(&["a"]),
    };
    let commands = waiters.chain([(0, Request::PessimisticRollback(release))]).collect();
    let stream = futures::stream::iter([Ok(message(commands))]).chain(futures::stream::pending());
    let mut answers = batch_stream(client.store.service.handlers.clone(), stream);
    let mut is_released = false;
    while !is_released {
        let message = answers.next().await.expect("an answer").expect("ends well");
        is_released = message.request_ids.contains(&0);
        for answer in message.responses {
            let gave_up = matches!(&answer.cmd, Some(Answer::PessimisticLock(lock)) if !lock.errors.is_empty());
            assert!(!gave_up, "a waiter timed out before the release was read");
        }
    }
}

#[tokio::test]
async fn a_wait_that_times_out_reports_the_lock() {
    let waits = clients().into_iter().map(|client| async move {
        let wait = |name, ts, wait_timeout| PessimisticLockRequest {
            wait_timeout,
            ..client.locks_of(name, ts, ts)
        };
        assert_eq!(client.lock(wait("a", 10, -1)).await.errors, []);
        // Zero selects the store's default timeout.
        for (wait_timeout, millis) in [(30, 30), (0, 1000)] {
            let begun = base::MonoTime::now();
            let errors = client.lock(wait("a", 20, wait_timeout)).await.errors;
            assert_eq!(errors[0].locked.as_ref().expect("is still there").lock_version, 10);
            assert!(base::MonoTime::now().since(begun).as_millis() >= millis);
        }
    });
    futures::future::join_all(waits).await;
}

#[test]
fn lock_age_is_zero_only_if_unknown() {
    let lock = ::txn::Lock::new(::txn::LockKind::Pessimistic, text("a"), base::Ts(10), 3000);
    let mut locked = ::txn::lock::Locked::new(::txn::Key::from_user(b"a"), lock);
    for (micros, reported) in [(None, 0), (Some(0), 1), (Some(250_900), 250)] {
        locked.age = micros.map(std::time::Duration::from_micros);
        let info = storage::txn::wire::lock_info(&locked).expect("its key is well formed");
        assert_eq!(info.duration_to_last_update_ms, reported);
    }
}
