//! Scans of a range in which the transaction deletes keys.

use std::collections::BTreeSet;

use client::{Isolation, Transaction};

use super::*;

async fn first(txn: &Transaction, reverse: bool) -> Option<Bytes> {
    let options = ScanOptions {
        limit: 1,
        reverse,
        keys_only: false,
    };
    let mut scan = txn.scan("a".."z", options);
    scan.try_next().await.expect("scan").map(|pair| pair.0)
}

/// The keys are in three regions.
async fn fill(client: &TxnClient, count: usize) -> BTreeSet<Bytes> {
    let keys = BTreeSet::from_iter((0..count).map(|number| Bytes::from(format!("{}{number:03}", ["b", "h", "q"][number % 3]))));
    let pairs = Vec::from_iter(keys.iter().map(|key| (key.clone(), Bytes::from("v"))));
    client
        .run(async |txn| txn.batch_put(pairs.clone()).await)
        .await
        .expect("write");
    client.settled().await;
    keys
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_drain_reads_each_key_a_few_times() {
    for (options, reverse) in setups().into_iter().zip([false, true, true]) {
        let (fake, client) = start(options).await;
        let keys = fill(&client, 150).await;
        let mut txn = client.with_isolation(Isolation::Serializable).begin(TxnOptions::default());
        while let Some(key) = first(&txn, reverse).await {
            txn.delete(key).await.expect("delete");
        }
        let read = fake.scanned_pairs.load(Ordering::SeqCst) as usize;
        assert!(txn.len() == keys.len() && read <= 3 * keys.len(), "{read}");
        txn.commit().await.expect("commit");
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn puts_and_rollbacks_among_deleted_keys_are_seen() {
    for (options, pessimistic) in setups().into_iter().zip([false, true, false]) {
        let (_fake, client) = start(options).await;
        let mut keys = fill(&client, 60).await;
        let all = Vec::from_iter(keys.clone());
        let mut txn = client.begin(TxnOptions {
            pessimistic,
            ..TxnOptions::default()
        });
        let mut saved = (txn.savepoint(), keys.clone());
        for step in 0..200_usize {
            let reverse = step % 3 == 0;
            let head = if reverse { keys.last() } else { keys.first() }.cloned();
            assert_eq!(first(&txn, reverse).await, head, "step {step}");
            match (step % 23, head) {
                (7, _) => saved = (txn.savepoint(), keys.clone()),
                (15, _) => {
                    txn.rollback_to(&saved.0);
                    keys.clone_from(&saved.1);
                }
                (4 | 19, _) | (_, None) => {
                    let key = all[step * 13 % all.len()].clone();
                    txn.put(key.clone(), "again").await.expect("put");
                    keys.insert(key);
                }
                (_, Some(head)) => {
                    keys.remove(&head);
                    txn.delete(head).await.expect("delete");
                }
            }
        }
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_key_that_appears_among_the_deleted_ones_is_a_conflict() {
    let (_fake, client) = start_v1().await;
    fill(&client, 30).await;
    let mut txn = client.with_isolation(Isolation::Serializable).begin(TxnOptions::default());
    while let Some(key) = first(&txn, false).await {
        txn.delete(key).await.expect("delete");
    }
    must_write(&client, TxnOptions::default(), &[("h010x", "new")]).await;
    assert!(txn.commit().await.expect_err("the range has changed").is_conflict());
}
