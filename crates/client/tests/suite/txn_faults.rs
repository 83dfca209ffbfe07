//! Tests transactions with rejected requests, lock timeouts and cancelled calls.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::{ClientOptions, Error, Hint, TxnClient, TxnOptions};

use crate::fake::Fake;

async fn start() -> (Arc<Fake>, TxnClient) {
    let fake = Fake::start(true).await;
    let client = TxnClient::connect(&[fake.endpoint()], ClientOptions::default())
        .await
        .expect("connect");
    (fake, client)
}

#[tokio::test(crate = "crate::virtual_time")]
async fn invalid_write_is_not_retried() {
    let (fake, client) = start().await;
    let changes = vec![("refused".into(), Some("v".into()))];
    let error = client.write(changes, TxnOptions::default()).await.expect_err("rejected");
    assert!(
        matches!(&error, Error::Refused { message, .. } if message == "key refused"),
        "{error:?}"
    );
    assert_eq!(error.hint(), Hint::Refused);
    client.settled().await;
    let requests = fake.requests.load(Ordering::SeqCst);
    assert_eq!(requests, 2, "a prewrite, and its end");
}

#[tokio::test(crate = "crate::virtual_time")]
async fn lost_lock_requires_a_new_transaction() {
    let (fake, client) = start().await;
    let mut txn = client.begin(TxnOptions::pessimistic());
    txn.put("a", "v").await.expect("put");
    let lost = fake.mvcc().lock_requests[0].clone();
    fake.mvcc()
        .roll_back_pessimistic(&proto::kvrpcpb::PessimisticRollbackRequest {
            keys: vec!["a".into()],
            start_version: lost.start_version,
            for_update_ts: lost.for_update_ts,
            ..Default::default()
        });
    let error = txn.commit().await.expect_err("its lock is gone");
    assert_eq!(error.hint(), Hint::RetryTransaction, "{error:?}");
}

/// Otherwise, a store that is waiting for a lock would appear unreachable.
#[tokio::test(crate = "crate::virtual_time")]
async fn lock_wait_ends_before_the_deadline() {
    let (fake, client) = start().await;
    let mut holder = client.begin(TxnOptions::pessimistic());
    holder.put("a", "held").await.expect("put");
    let deadline = Duration::from_millis(400);
    let mut other = client.with_deadline(deadline).begin(TxnOptions::pessimistic());
    let error = other.put("a", "other").await.expect_err("is locked");
    assert!(matches!(error, Error::DeadlineExceeded { .. }), "{error:?}");
    let waits: Vec<i64> = fake.mvcc().lock_requests[1..]
        .iter()
        .map(|request| request.wait_timeout)
        .collect();
    assert!(waits[0] > 0 && waits.iter().all(|wait| *wait <= 350), "{waits:?}");
}

/// The cancelled request may have acquired its lock, so the next one can deadlock.
#[tokio::test(crate = "crate::virtual_time")]
async fn a_lock_after_one_that_was_given_up_is_not_the_first() {
    let (fake, client) = start().await;
    let mut holder = client.begin(TxnOptions::pessimistic());
    holder.put("a", "held").await.expect("put");
    let mut txn = client.begin(TxnOptions::pessimistic());
    let has_asked = async {
        while fake.mvcc().lock_requests.len() < 2 {
            base::runtime::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        ended = txn.put("a", "v") => panic!("it ended with {ended:?}"),
        () = has_asked => {}
    }
    txn.put("b", "v").await.expect("put");
    let asked = fake.mvcc().lock_requests.clone();
    assert!(asked[1].is_first_lock, "{asked:?}");
    assert!(!asked[asked.len() - 1].is_first_lock, "{asked:?}");
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_deadline_of_its_own_holds_for_timestamps_and_collection() {
    let (fake, client) = start().await;
    let safe_point = client.timestamp().await.expect("a timestamp");
    let hurried = client.with_deadline(Duration::from_millis(50));
    // Discovering the new leader takes longer than the deadline.
    fake.pd_leads.store(1, Ordering::SeqCst);
    for outcome in [hurried.timestamp().await, hurried.gc(safe_point).await] {
        assert!(matches!(outcome, Err(Error::DeadlineExceeded { .. })), "{outcome:?}");
    }
}

/// Locking again would replace a lost lock, and hide other transactions' writes in between.
#[tokio::test(crate = "crate::virtual_time")]
async fn locked_key_is_not_locked_again() {
    let (fake, client) = start().await;
    let mut txn = client.begin(TxnOptions::pessimistic());
    assert_eq!(txn.get_for_update("a").await.expect("lock"), None);
    let requests = fake.mvcc().lock_requests.len();
    assert_eq!(txn.get_for_update("a").await.expect("read"), None);
    txn.insert("a", "1").await.expect("insert");
    assert_eq!(txn.get_for_update("a").await.expect("read"), Some("1".into()));
    assert_eq!(fake.mvcc().lock_requests.len(), requests);
    txn.commit().await.expect("commit");
    let mut txn = client.begin(TxnOptions::pessimistic());
    txn.lock_keys(["a"]).await.expect("lock");
    let there = txn.insert("a", "2").await.expect_err("it is there");
    assert!(matches!(&there, Error::AlreadyExists { key } if key == "a"), "{there:?}");
}
