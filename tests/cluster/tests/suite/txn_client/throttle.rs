//! A store whose engine is behind slows down the leaders on other stores, and no write is lost.

use std::io::Write;

use client::{Api, TxnOptions};
use futures::future::join_all;

use super::{Setup, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_flushes_are_behind_limits_the_leader() {
    // The other stores never flush, so they have no limit of their own.
    let mut setup = Setup::start_with(Api::V1, "[engine]\nmemtable-size = \"1GiB\"");
    let stores = setup.spread_leaders().await;
    let (leader, slow) = (setup.node_of(stores[0]), setup.node_of(stores[1]));
    let config = std::fs::read_to_string(setup.config.path()).expect("read the configuration");
    let mut file = std::fs::File::create(setup.config.path()).expect("replace the configuration");
    write!(file, "{}", config.replace("1GiB", "1MiB")).expect("write");
    setup.cluster.restart_with(slow, &[]);
    setup.must_lead(stores[0], 0).await;

    // Each value fills a memtable, and the next ones arrive during its flush.
    let (client, keys) = (setup.own().await, ["a", "b", "c", "d"]);
    let value = |round: u8| vec![round; 2 << 20];
    let metric = |name: &str| setup.cluster.nodes[leader].metric(name);
    let mut round = 0u8;
    wait_until("the leader has throttled a write", async || {
        round = round.wrapping_add(1);
        let put = async |key| {
            let mut txn = client.begin(TxnOptions::default());
            txn.put(key, value(round)).await.expect("put");
            txn.commit().await.expect("commit");
        };
        join_all(keys.map(put)).await;
        metric("ferrite_storage_throttle_seconds_count") > 0.0
    })
    .await;
    assert_eq!(metric("ferrite_raftstore_write_limit_bytes"), 0.0);
    wait_until("the limit ends", async || metric("ferrite_raftstore_limiting_stores") == 0.0).await;

    setup.must_lead(stores[1], 0).await;
    let snapshot = client.snapshot(client.timestamp().await.expect("timestamp"));
    for key in keys {
        assert!(
            snapshot.get(key).await.expect("get") == Some(value(round).into()),
            "{key} is stale"
        );
    }
}
