//! A commit has all the writes that were started, or fails.

use client::Transaction;
use futures::FutureExt;

use super::*;

/// Returns a transaction that holds the lock of `h`, and another that has written `a`.
async fn holder_and_writer(client: &TxnClient, lock_wait: LockWait) -> (Transaction, Transaction) {
    let mut holder = client.begin(TxnOptions::pessimistic());
    holder.lock_keys(["h"]).await.expect("lock");
    let mut writer = client.begin(TxnOptions {
        lock_wait,
        deadline: Some(Duration::from_secs(1)),
        ..TxnOptions::pessimistic()
    });
    writer.put("a", "debit").await.expect("put");
    (holder, writer)
}

async fn must_abort(client: &TxnClient, txn: Transaction) {
    let error = txn.commit().await.expect_err("a write was lost");
    assert!(matches!(error, Error::Aborted { .. }), "{error:?}");
    client.settled().await;
    assert_eq!(must_get(client, "a").await, None);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn commit_fails_after_a_write_timed_out_and_releases_its_locks() {
    let (fake, client) = start_v1().await;
    let (holder, mut writer) = holder_and_writer(&client, LockWait::Deadline).await;
    writer.put("h", "credit").await.expect_err("is locked");
    holder.rollback().await.expect("rollback");
    must_abort(&client, writer).await;
    assert!(fake.mvcc().locks().is_empty());
}

#[tokio::test(crate = "crate::virtual_time")]
async fn commit_fails_after_a_lock_was_cancelled() {
    let (_fake, client) = start_v1().await;
    let (_holder, mut writer) = holder_and_writer(&client, LockWait::Deadline).await;
    assert!(writer.get_for_update("h").now_or_never().is_none());
    must_abort(&client, writer).await;
}

#[tokio::test(crate = "crate::virtual_time")]
async fn commit_fails_after_a_write_was_dropped_unpolled() {
    let (_fake, client) = start_v1().await;
    for has_other_write in [false, true] {
        let mut txn = client.begin(TxnOptions::default());
        if has_other_write {
            txn.put("a", "debit").await.expect("put");
        }
        drop(txn.put("h", "credit"));
        must_abort(&client, txn).await;
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_savepoint_repairs_a_lost_write() {
    let (_fake, client) = start_v1().await;
    let (holder, mut writer) = holder_and_writer(&client, LockWait::Deadline).await;
    let savepoint = writer.savepoint();
    assert!(writer.delete("h").now_or_never().is_none());
    writer.rollback_to(&savepoint);
    holder.rollback().await.expect("rollback");
    writer.put("h", "credit").await.expect("put");
    writer.commit().await.expect("commit");
    client.settled().await;
    assert_eq!(must_get(&client, "h").await, Some("credit".into()));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn commit_fails_after_a_rejection_that_no_savepoint_undid() {
    let (_fake, client) = start_v1().await;
    for is_undone in [false, true] {
        let (holder, mut writer) = holder_and_writer(&client, LockWait::No).await;
        let savepoint = writer.savepoint();
        assert!(writer.put("h", "credit").await.is_err_and(|error| error.is_rejection()));
        assert!(writer.insert("a", "again").await.is_err_and(|error| error.is_rejection()));
        holder.rollback().await.expect("rollback");
        if is_undone {
            writer.rollback_to(&savepoint);
            writer.commit().await.expect("commit");
        } else {
            must_abort(&client, writer).await;
        }
    }
    client.settled().await;
    assert_eq!(must_get(&client, "a").await, Some("debit".into()));
}
