//! A restore while a store is killed.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_restore_continues_when_a_killed_store_returns() {
    let (source, backups) = (Cluster::one(&[]), Backups::new());
    let (original, backup) = (Clients::of(&source).await, backups.at("full"));
    for region in 10..30 {
        original.split(&region.to_string()).await;
        original.put_both(&format!("{region}key"), &"value".repeat(250_000)).await;
    }
    must_succeed(&source, &["backup", "create", "--to", &backup]);

    let mut target = Cluster::three(&[]);
    target.must_be_replicated();
    let restored = Clients::of(&target).await;
    let restore = Background::ctl(&target, &["restore", "--from", &backup]);
    // A scan fails if an ingestion overtakes it.
    let has_pairs = async || {
        let snapshot = restored.txn.snapshot(restored.txn.timestamp().await.unwrap());
        let first = std::pin::pin!(snapshot.scan(.., ScanOptions::default())).try_next().await;
        matches!(first, Ok(Some(_)))
    };
    wait_until("the first ingestion", has_pairs).await;
    let victim = target.stores()[0];
    target.nodes[victim].kill();
    target.nodes[victim].start();
    target.nodes[victim].must_be_ready();
    restore.must_succeed();
    assert!(restored.raw_pairs().await == original.raw_pairs().await);
    assert!(restored.txn_pairs().await == original.txn_pairs().await);
}
