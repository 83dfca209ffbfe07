//! Corrupt replicas are rebuilt from good ones, and the last copy of a region is kept.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Bytes;
use client::{ClientOptions, RawClient, ScanOptions};
use futures::TryStreamExt;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use test_cluster::{self, Cluster, Node};

use crate::process::must;

const KEYS: usize = 1000;
const CORRUPT_REPLICAS: &str = "ferrite_raftstore_corrupt_replicas";

fn pairs() -> Vec<(Bytes, Bytes)> {
    let mut random = StdRng::seed_from_u64(1);
    let pair = |number| {
        let mut value = vec![0; 200];
        random.fill_bytes(&mut value);
        (format!("key-{number:04}").into(), value.into())
    };
    (0..KEYS).map(pair).collect()
}

/// Three stores whose replicas are all in SSTs.
async fn loaded_cluster() -> (Cluster, RawClient) {
    let cluster = Cluster::three_short(&[]);
    cluster.must_be_replicated();
    let options = ClientOptions {
        deadline: test_cluster::TIMEOUT,
        ..ClientOptions::default()
    };
    let client = RawClient::connect(&cluster.endpoints(), options).await.expect("connect");
    client.batch_put(pairs()).await.expect("batch put");
    must_be_equal(&cluster);
    assert!(cluster.ctl(&["data", "compact"]).status.success());
    (cluster, client)
}

fn must_be_equal(cluster: &Cluster) {
    must("the replicas are equal", || {
        cluster.ctl(&["region", "--compare"]).status.success().then_some(())
    });
}

/// Stops the store, flips a bit in its largest SST, and returns that file. A restart then starts a scrub with empty caches.
fn corrupt(node: &mut Node) -> PathBuf {
    node.stop();
    let files = std::fs::read_dir(node.data_dir().join("store/engine/raw-default/tables")).expect("a directory");
    let size = |path: &PathBuf| path.metadata().expect("a file").len();
    let path = files
        .map(|file| file.expect("an entry").path())
        .max_by_key(size)
        .expect("an SST");
    let file = std::fs::File::options().read(true).write(true).open(&path).expect("open");
    let (mut byte, offset) = ([0], size(&path) / 2);
    file.read_exact_at(&mut byte, offset).expect("read");
    file.write_all_at(&[byte[0] ^ 4], offset).expect("write");
    path
}

fn start(node: &mut Node) {
    node.start();
    node.must_be_ready();
}

fn must_report(cluster: &Cluster, code: &str) {
    let reports = || String::from_utf8_lossy(&cluster.ctl(&["status", "--json"]).stdout).contains(code);
    must(code, || reports().then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_corrupt_replicas_wait_for_the_good_one_and_are_rebuilt_from_it() {
    let (mut cluster, client) = loaded_cluster().await;
    cluster.nodes[3].stop();
    let files = [1, 2].map(|node| corrupt(&mut cluster.nodes[node]));
    for node in &mut cluster.nodes[1..3] {
        start(node);
    }
    let is_found = |node: &Node| node.metric(CORRUPT_REPLICAS) > 0.0;
    must("both scrubs find the corruption", || {
        cluster.nodes[1..3].iter().all(is_found).then_some(())
    });
    let [first, second] = [1, 2].map(|node| cluster.nodes[node].store_id());
    must("the comparison reports the corrupt replicas", || {
        let row = cluster.ctl_json(&["region", "--compare"]).pop()?;
        let corrupt = row["corrupt"].as_array()?;
        (corrupt.contains(&first.into()) && corrupt.contains(&second.into())).then_some(())
    });
    must_report(&cluster, "corrupt_replicas");
    client
        .put("written", "meanwhile")
        .await
        .expect("corrupt replicas form a quorum");
    assert!(files.iter().all(|file| file.exists()), "no good copy has been available");

    start(&mut cluster.nodes[3]);
    must("the corrupt files are dropped", || {
        files.iter().all(|file| !file.exists()).then_some(())
    });
    must_be_equal(&cluster);
    must_report(&cluster, "corruption_repaired");

    cluster.nodes[3].kill();
    let options = ScanOptions {
        limit: 2 * KEYS,
        ..ScanOptions::default()
    };
    let found: Vec<_> = client.scan("k".."l", options).try_collect().await.expect("scan");
    assert!(found == pairs(), "{} pairs differ", found.len());
    assert_eq!(client.get("written").await.expect("get"), Some("meanwhile".into()));
}
