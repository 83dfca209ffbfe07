//! A process on a completely full disk serves reads, restarts, and resumes writing when there is space.

use std::time::Duration;

use client::{ClientOptions, RawClient, TxnClient, TxnOptions};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use test_cluster::{self, Cluster, Host, Part, SmallDisk};

use crate::process::must;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_stops_only_writes() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let config = dir.path().join("ferrite.toml");
    std::fs::write(&config, "[server]\ndisk-reserve = \"32MiB\"\n").expect("write the configuration");
    let args = ["--config", config.to_str().expect("a plain path")];
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &args);
    let Some(disk) = SmallDisk::under(cluster.nodes[0].data_dir(), 96) else {
        return;
    };
    cluster.start_all();
    let options = |deadline| ClientOptions {
        deadline,
        ..ClientOptions::default()
    };
    let endpoints = cluster.endpoints();
    let raw = RawClient::connect(&endpoints, options(test_cluster::TIMEOUT))
        .await
        .expect("connect");
    let txn = TxnClient::connect(&endpoints, options(test_cluster::TIMEOUT))
        .await
        .expect("connect");
    raw.put("before", "1").await.expect("put");
    let change = ("before".into(), Some("2".into()));
    txn.write(vec![change], TxnOptions::default()).await.expect("commit");
    let must_read = async || {
        assert_eq!(raw.get("before").await.expect("get"), Some("1".into()));
        let snapshot = txn.snapshot(txn.timestamp().await.expect("a timestamp"));
        assert_eq!(snapshot.get("before").await.expect("get"), Some("2".into()));
    };
    must_read().await;

    disk.fill(0);
    // The store may accept this before it notices. It needs more space than the Raft log has allocated.
    let mut large = vec![0; 3 << 20];
    StdRng::seed_from_u64(7).fill_bytes(&mut large);
    let impatient = RawClient::connect(&endpoints, options(Duration::from_secs(2)))
        .await
        .expect("connect");
    let is_acknowledged = impatient.put("racing", large.clone()).await.is_ok();
    for restart in [
        None,
        Some(test_cluster::Node::kill as fn(&mut test_cluster::Node)),
        Some(test_cluster::Node::stop),
    ] {
        if let Some(stop) = restart {
            stop(&mut cluster.nodes[0]);
            disk.fill(0);
            cluster.start_all();
        }
        let is_full = || cluster.nodes[0].metric("ferrite_server_disk_full") > 0.0;
        must("the store notices the full disk", || is_full().then_some(()));
        must_read().await;
    }
    impatient.put("rejected", "1").await.expect_err("the disk is full");

    disk.free();
    must("the store notices the space", || {
        (cluster.nodes[0].metric("ferrite_server_disk_full") == 0.0).then_some(())
    });
    raw.put("after", "1").await.expect("put");
    assert!(!is_acknowledged || raw.get("racing").await.expect("get") == Some(large.into()));
    cluster.nodes[0].stop();
}
