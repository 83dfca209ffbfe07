//! Transactions under contention, where the client switches to fair locking.

use client::{ClientOptions, Error, Hint, TxnClient, TxnOptions};
use test_cluster::{self, Cluster};

/// Increments counters that are stored as the length of their value.
async fn increment(client: &TxnClient, keys: [&'static str; 2], commits: bool) -> Result<(), Error> {
    let mut txn = client.begin(TxnOptions::pessimistic());
    let found = txn.batch_get_for_update(keys).await?;
    for key in keys {
        let value = found.iter().find(|pair| pair.0 == key).map(|pair| pair.1.clone());
        assert_eq!(txn.get_for_update(key).await?, value, "a locked key does not change");
        txn.put(key, vec![0; value.map_or(0, |value| value.len()) + 1]).await?;
    }
    if commits {
        txn.commit().await.map(drop)
    } else {
        txn.rollback().await
    }
}

#[tokio::test]
async fn contended_increments_in_two_regions_are_not_lost() {
    let cluster = Cluster::one(&[]);
    let options = ClientOptions {
        deadline: test_cluster::TIMEOUT,
        ..Default::default()
    };
    let client = &TxnClient::connect(&cluster.endpoints(), options).await.expect("connect");
    let read = async |key: &'static str| client.begin(TxnOptions::default()).get(key).await.expect("get");
    assert_eq!(read("a0").await, None);
    client.pd().split_regions(vec![client.border("b")]).await.expect("split");
    let worker = |number: usize| async move {
        for round in 0..12 {
            let keys = [["a0", "a1"][number % 2], ["b0", "b1"][round % 2]];
            while let Err(error) = increment(client, keys, round % 3 > 0).await {
                assert_eq!(error.hint(), Hint::RetryTransaction, "{error}");
            }
        }
    };
    futures::future::join_all((0..8).map(worker)).await;
    for key in ["a0", "a1", "b0", "b1"] {
        assert_eq!(read(key).await.map(|value| value.len()), Some(32), "{key}");
    }
}

#[tokio::test]
async fn contended_blind_writes_queue_for_locks_and_stay_atomic() {
    let cluster = Cluster::one(&[]);
    let options = ClientOptions {
        deadline: test_cluster::TIMEOUT,
        ..Default::default()
    };
    let client = &TxnClient::connect(&cluster.endpoints(), options).await.unwrap();
    let write = async |number: u8| {
        let value = (!number.is_multiple_of(5)).then(|| vec![number].into());
        let mut changes = vec![("a".into(), value.clone()), ("b".into(), value.clone())];
        changes.rotate_left(usize::from(number % 2));
        let commit_ts = client.write(changes, TxnOptions::default()).await.unwrap().unwrap();
        (commit_ts, value)
    };
    for (commit_ts, value) in futures::future::join_all((0..40).map(write)).await {
        for key in ["a", "b"] {
            assert_eq!(client.snapshot(commit_ts).get(key).await.unwrap(), value);
        }
    }
    let metrics = client.metrics();
    assert!(
        metrics.command("kv_pessimistic_lock").is_some_and(|locks| locks.total() > 0),
        "{metrics:?}"
    );
}
