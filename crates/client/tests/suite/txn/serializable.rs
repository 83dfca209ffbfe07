//! The validation of a large read set.

use client::Isolation;

use super::*;

/// A conflict in the first page needs no response from the store of the last, because the pages are read one after another.
#[tokio::test]
async fn keys_are_validated_in_pages() {
    for (changed, hung_store) in [("a/0", 3), ("z", 0)] {
        let (fake, client) = start_v1().await;
        fake.pd_level.store(5, Ordering::SeqCst);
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
