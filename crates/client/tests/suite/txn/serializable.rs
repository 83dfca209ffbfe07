//! The validation of a large read set.

use client::Isolation;

use super::*;

/// A conflict in the first page needs no response from the store of the last, because the pages are read one after another.
#[tokio::test(crate = "crate::virtual_time")]
async fn keys_are_validated_in_pages() {
    for (changed, hung_store) in [("a/0", 3), ("z", 0)] {
        let (fake, client) = start_v1().await;
        let mut txn = client.with_isolation(Isolation::Serializable).begin(TxnOptions::default());
        let keys = (0..1500).map(|number| format!("a/{number}")).chain(["z".to_owned()]);
        assert!(txn.batch_get(keys).await.expect("read").is_empty());
        txn.put("h", "none").await.expect("put");
        client
            .run(async |other| other.put(changed, "new").await)
            .await
            .expect("write");
        fake.hung_store.store(hung_store, Ordering::SeqCst);
        let error = txn.commit().await.expect_err("a read has changed");
        assert!(
            matches!(&error, Error::WriteConflict { key, .. } if key == changed),
            "{error:?}"
        );
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn the_client_validates_if_the_store_ignores_the_reads() {
    for (changed, commits) in [("a", false), ("b", true)] {
        let (fake, client) = start_v1().await;
        let mut txn = client.with_isolation(Isolation::Serializable).begin(TxnOptions::default());
        assert_eq!(txn.get("a").await.expect("read"), None);
        txn.put("c", "none").await.expect("put");
        must_write(&client, TxnOptions::default(), &[(changed, "new")]).await;
        assert_eq!(txn.commit().await.is_ok(), commits);
        client.settled().await;
        assert!(fake.mvcc().locks().is_empty());
        assert_eq!(must_get(&client, "c").await.is_some(), commits);
    }
}

/// The retry falls back to 2PC, whose validation finds the transaction's own writes.
#[tokio::test(crate = "crate::virtual_time")]
async fn a_split_after_a_lost_one_step_commit_does_not_repeat_the_function() {
    let (fake, client) = start_v1().await;
    fake.mvcc().accepts_reads = true;
    *fake.split_at_break.lock() = Some(b"b");
    fake.break_after_write.store(1, Ordering::SeqCst);
    let client = client.with_isolation(Isolation::Serializable);
    let run = client.run(async |txn| {
        let found: Vec<Pair> = txn.scan("a".."d", ScanOptions::default()).try_collect().await?;
        txn.batch_put([("a", "1"), ("c", "1")]).await.map(|()| found)
    });
    assert_eq!(run.await.expect("settled"), []);
    assert_eq!(*fake.split_at_break.lock(), None, "it was split");
}
