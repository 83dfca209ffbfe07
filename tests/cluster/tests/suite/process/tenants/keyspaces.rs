//! The states and quotas of keyspaces, which apply to every client, also without TLS.

use std::time::Duration;

use base::MonoTime;
use client::{ClientOptions, LeaseOptions, Mutation, RawClient, TxnClient, TxnOptions};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use test_cluster::{Cluster, TIMEOUT};

use super::{assert_refused, keyspace, wait_until};
use crate::process::stderr;

const MIB: u64 = 1 << 20;

/// Starts a node with the keyspaces `shop` and `other`, and returns their clients.
async fn start() -> (Cluster, RawClient, TxnClient, RawClient) {
    let cluster = Cluster::one(&["--api-version", "v2"]);
    cluster.new_ctl().line("keyspace create shop").must_succeed();
    cluster.new_ctl().line("keyspace create other").must_succeed();
    let options = |id| ClientOptions {
        api: keyspace(id),
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let endpoints = cluster.endpoints();
    let raw = async |id| RawClient::connect(&endpoints, options(id)).await.expect("connect");
    let txn = TxnClient::connect(&endpoints, options(1024)).await.expect("connect");
    let (shop, other) = (raw(1024).await, raw(1025).await);
    (cluster, shop, txn, other)
}

fn usage(cluster: &Cluster) -> Value {
    cluster.ctl_json(&["keyspace", "usage"]).swap_remove(1)
}

/// Sends a request to PD's HTTP API, and returns the status and the body, without spaces.
fn http(cluster: &Cluster, method: &str, path: &str, body: &str) -> String {
    let request = test_cluster::Request::new(method, cluster.nodes[0].pd_addr, &format!("/pd/api/v2/keyspaces/{path}"));
    let response = request.send(body).expect("a response");
    format!("{}{}", response.status, response.text().replace([' ', '\n'], ""))
}

/// Writes `mib` MiB that do not compress.
async fn fill(client: &RawClient, mib: u64) {
    let mut random = SmallRng::seed_from_u64(1);
    for batch in 0..mib {
        let pair = |number| {
            let mut value = vec![0; 16 << 10];
            random.fill_bytes(&mut value);
            (format!("{batch:02}-{number:02}"), value)
        };
        client.batch_put((0..64).map(pair).collect::<Vec<_>>()).await.expect("put");
    }
}

fn sst_bytes(dir: &std::path::Path) -> u64 {
    let size = |path: std::path::PathBuf| match path.metadata() {
        Ok(metadata) if metadata.is_dir() => sst_bytes(&path),
        Ok(metadata) if dir.ends_with("tables") || path.extension().is_some_and(|end| end == "sst") => metadata.len(),
        _ => 0,
    };
    dir.read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| size(entry.path()))
        .sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keyspace_is_disabled_enabled_and_deleted() {
    let (mut cluster, shop, txn, other) = start().await;
    fill(&shop, 8).await;
    other.put("k", "kept").await.expect("put");
    txn.write(vec![("k".into(), Some("v".into()))], TxnOptions::default())
        .await
        .expect("write");
    cluster.new_ctl().line("data compact").must_succeed();
    let engine = cluster.nodes[0].data_dir().join("store/engine");
    assert!(sst_bytes(&engine) > 8 * MIB);
    assert!(stderr(&cluster.ctl(&["keyspace", "remove", "shop", "--yes"])).contains("is enabled"));

    cluster.new_ctl().line("keyspace disable shop").must_succeed();
    cluster.restart_with(0, &[]);
    assert_refused(shop.get("00-00").await, "keyspace `shop` is disabled");
    assert_refused(shop.delete_range(..).await, "is disabled");
    assert_refused(txn.begin(TxnOptions::default()).get("k").await, "is disabled");
    assert!(http(&cluster, "PUT", "shop/state", r#"{"state":"tombstone"}"#).contains("cannotchange"));
    assert!(http(&cluster, "PUT", "absent/state", r#"{"state":"enabled"}"#).starts_with("404"));
    assert!(http(&cluster, "PATCH", "shop/config", r#"{"config":{"a":"1","b":null}}"#).contains(r#""config":{"a":"1"}"#));
    assert!(http(&cluster, "PUT", "shop/state", r#"{"state":"enabled"}"#).contains(r#""state":"ENABLED""#));
    wait_until("the keyspace is served", async || {
        shop.get("00-00").await.is_ok_and(|value| value.is_some())
    })
    .await;

    cluster.new_ctl().line("keyspace disable shop").must_succeed();
    cluster
        .new_ctl()
        .line("keyspace remove shop --yes --erase-now")
        .must_succeed();
    wait_until("the disk is freed", async || sst_bytes(&engine) < MIB).await;
    assert_refused(shop.put("k", "v").await, "keyspace `shop` was deleted");
    assert_eq!(other.get("k").await.expect("get").as_deref(), Some(&b"kept"[..]));
    assert!(!cluster.ctl(&["keyspace", "create", "again", "--id", "1024"]).status.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_deleted_keyspace_leaves_the_raft_log_of_a_hibernated_region() {
    const VALUE: &str = "a value of the deleted keyspace";
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(config.path(), "[raft]\nflush-interval = '200ms'\nhibernate-after = '200ms'\n").expect("write");
    let cluster = Cluster::one(&["--api-version", "v2", "--config", &config.path().display().to_string()]);
    cluster.new_ctl().line("keyspace create shop").must_succeed();
    let options = ClientOptions {
        api: keyspace(1024),
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let shop = RawClient::connect(&cluster.endpoints(), options).await.expect("connect");
    shop.put("k", VALUE).await.expect("put");
    let is_in_log = || {
        let files = cluster.nodes[0].data_dir().join("store/raft-log").read_dir().expect("list");
        let mut contents = files.flatten().filter_map(|file| std::fs::read(file.path()).ok());
        contents.any(|bytes| bytes.windows(VALUE.len()).any(|window| window == VALUE.as_bytes()))
    };
    assert!(is_in_log());

    cluster.new_ctl().line("keyspace disable shop").must_succeed();
    cluster
        .new_ctl()
        .line("keyspace remove shop --yes --erase-now")
        .must_succeed();
    wait_until("the log is erased", async || {
        cluster.logs().contains("erased deleted keyspaces from the Raft log")
    })
    .await;
    assert!(!is_in_log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_full_keyspace_accepts_deletes_and_then_writes_again() {
    let (cluster, shop, txn, other) = start().await;
    fill(&shop, 3).await;
    let lease = txn.lock("leader", LeaseOptions::new(10 * TIMEOUT)).await.expect("lock");
    assert!(stderr(&cluster.ctl(&["keyspace", "quota", "shop", "--space", "2"])).contains("add a unit"));
    cluster.new_ctl().line("keyspace quota shop --space 2MiB").must_succeed();
    wait_until("the quota applies", async || shop.put("k", "v").await.is_err()).await;
    assert_refused(shop.put("k", "v").await, "space quota");
    assert_refused(
        txn.write(vec![("k".into(), Some("v".into()))], TxnOptions::default()).await,
        "space quota",
    );
    let put_record = |key: &'static str| {
        txn.apply(
            vec![lease.guard()],
            vec![Mutation::put(key, lease.record().clone()).with_ttl(TIMEOUT)],
        )
    };
    assert!(put_record("leader").await.is_ok(), "a renewal adds no data");
    assert_refused(put_record("copy").await, "space quota");
    let space = usage(&cluster)["space"].as_u64().expect("a number");
    assert!((2 * MIB..4 * MIB).contains(&space), "{space}");
    other.put("k", "v").await.expect("another keyspace is not affected");
    assert!(shop.get("00-00").await.expect("get").is_some());

    txn.write(vec![("k".into(), None)], TxnOptions::default())
        .await
        .expect("delete");
    let keys = (0..2).flat_map(|batch| (0..64).map(move |number| format!("{batch:02}-{number:02}")));
    shop.batch_delete(keys).await.expect("delete");
    wait_until("the deletes free the space", async || shop.put("k", "v").await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_quota_paces_only_its_keyspace() {
    let (cluster, shop, _, other) = start().await;
    cluster.new_ctl().line("keyspace quota shop --rate 20").must_succeed();
    let throttled = || usage(&cluster)["throttled"].as_u64() > Some(0);
    let send = async |client: &RawClient, count| {
        futures::future::try_join_all((0..count).map(|_| client.get("k")))
            .await
            .expect("get");
    };
    wait_until("the quota applies", async || {
        send(&shop, 10).await;
        throttled()
    })
    .await;
    // A slow machine only makes this take longer.
    let start = MonoTime::now();
    send(&shop, 50).await;
    assert!(MonoTime::now().since(start) >= Duration::from_secs(2));
    // Requests that would expire in the queue must not take the places of others. The burst accounts for fewer than 20.
    let (impatient, mut served) = (shop.with_deadline(Duration::from_millis(400)), 0);
    wait_until("an overloading client is served", async || {
        let outcomes = futures::future::join_all((0..50).map(|_| impatient.get("k"))).await;
        served += outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        served >= 30
    })
    .await;
    // At 20 per second, these would exceed their deadline.
    send(&other, 1000).await;
    cluster.new_ctl().line("keyspace quota shop --rate 0").must_succeed();
    send(&shop, 1000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_life_time_collects_only_its_keyspace_despite_the_backup_of_another() {
    let ((cluster, _, shop, other), dir) = (start().await, tempfile::tempdir().expect("a directory"));
    let options = ClientOptions {
        api: keyspace(0),
        ..ClientOptions::default()
    };
    let default = TxnClient::connect(&cluster.endpoints(), options).await.expect("connect");
    other.put("k", "v").await.expect("put");
    let to = dir.path().display();
    cluster
        .new_ctl()
        .line(&format!("--keyspace other backup create --to {to}/one --keep-history 1h"))
        .must_succeed();
    let old = shop.pd().timestamp().await.expect("a timestamp");

    cluster
        .new_ctl()
        .line("keyspace quota shop --gc-life-time 1s --priority low")
        .must_succeed();
    let shown = usage(&cluster);
    assert_eq!([&shown["gc_life_time"], &shown["priority"]], ["1s", "low"]);
    wait_until("GC has passed the backup of the other keyspace", async || {
        let read = shop.snapshot(old).get("k").await;
        read.is_err_and(|error| error.to_string().contains("older than"))
    })
    .await;
    default
        .snapshot(old)
        .get("k")
        .await
        .expect("other keyspaces keep their history");
}
