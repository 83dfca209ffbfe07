//! Automatic GC removes old versions and resolves the locks that block it, unless a client manages the safe point itself.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use base::Ts;
use client::{Api, ClientOptions, Keyspace, TxnClient, TxnOptions};
use proto::pdpb::pd_client::PdClient;
use proto::{kvrpcpb, pdpb};

use super::replica::{ReadMode, Replicas};
use super::{Setup, TIMEOUT, wait_until};

async fn put(client: &TxnClient, value: &'static str) -> Ts {
    let mut txn = client.begin(TxnOptions::default());
    txn.put("k", value).await.expect("put");
    txn.commit().await.expect("commit").expect("something was written")
}

fn header(client: &TxnClient) -> Option<pdpb::RequestHeader> {
    Some(pdpb::RequestHeader {
        cluster_id: client.pd().cluster_id(),
        ..Default::default()
    })
}

/// Waits until a read at `snapshot` is rejected as older than the safe point.
async fn must_be_too_old(client: &TxnClient, snapshot: Ts) {
    wait_until("the old version is collected", async || {
        let read = client.snapshot(snapshot).get("k").await;
        matches!(read, Err(error) if error.to_string().contains("older than"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn automatic_gc_removes_old_versions_in_api_v1() {
    // The GC life time is long enough for transactions to commit, even if the machine stalls.
    let setup = Setup::start_with(Api::V1, "gc-life-time = \"4s\"");
    let client = setup.own().await;
    let old = put(&client, "old").await;
    let mut late = client.begin(TxnOptions::default());
    late.start_ts().await.expect("it begins now");
    late.put("k", "late").await.expect("put");
    let mut txn = client.begin(TxnOptions::default());
    txn.delete("k").await.expect("delete");
    let deleted = txn.commit().await.expect("commit").expect("something was deleted");
    must_be_too_old(&client, old).await;
    // The delete that the late transaction conflicts with may also have been collected.
    must_be_too_old(&client, deleted).await;
    let refused = late.commit().await.expect_err("it began before the safe point").to_string();
    assert!(refused.contains("older than"), "{refused}");
    assert_eq!(client.snapshot(Ts::MAX).get("k").await.expect("get"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn automatic_gc_removes_old_versions_in_api_v2() {
    let setup = Setup::start_with(Api::V2(Keyspace::Id(0)), "gc-life-time = \"4s\"");
    let client = setup.own().await;
    // TiDB's keys are outside all keyspaces, and their locks must be resolved too.
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..Default::default()
    };
    let tidb = TxnClient::connect(&setup.cluster.endpoints(), options)
        .await
        .expect("connect");
    for (client, key) in [(&client, "left"), (&tidb, "t_left")] {
        let mut left = client.begin(TxnOptions::pessimistic());
        left.get_for_update(key).await.expect("lock");
        // The leaked transaction keeps its locks and its heartbeat, so only GC can end it.
        std::mem::forget(left);
    }
    let old = put(&client, "old").await;
    let new = put(&client, "new").await;
    must_be_too_old(&client, old).await;
    assert_eq!(client.snapshot(Ts::MAX).get("k").await.expect("get"), Some("new".into()));
    for (client, range) in [(&client, ""..""), (&tidb, "t".."u")] {
        assert_eq!(
            client.resolve_locks(range, new).await.expect("look for locks"),
            0,
            "a lock was left"
        );
    }

    let endpoint = format!("http://{}", setup.cluster.endpoints()[0]);
    let mut pd = PdClient::connect(endpoint).await.expect("connect");
    let gc_worker = pdpb::UpdateServiceGcSafePointRequest {
        header: header(&client),
        service_id: "gc_worker".into(),
        ttl: i64::MAX,
        // Automatic GC pauses for the client's retention period, which must be longer than the rest of this test.
        safe_point: Ts::compose(new.physical_ms() - 3_600_000, 0).0,
    };
    pd.update_service_gc_safe_point(gc_worker)
        .await
        .expect("the placement driver answers");
    let snapshot = put(&client, "newer").await;
    put(&client, "newest").await;
    // Automatic GC would pass the snapshot within this time.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert_eq!(client.snapshot(snapshot).get("k").await.expect("get"), Some("newer".into()));
}

/// Commits {delete `a`, put `z`} in keyspace 1 like a client that dies once the primary, `a`, is committed.
async fn commit_half(setup: &Setup, client: &TxnClient) {
    let key = |name: &str| format!("x\0\0\x01{name}");
    let mut replicas = Replicas::of(setup, &key("a")).await;
    let context = replicas.context(0, ReadMode::Leader).map(|context| {
        Box::new(kvrpcpb::Context {
            api_version: kvrpcpb::ApiVersion::V2.into(),
            ..*context
        })
    });
    let mutation = |op: kvrpcpb::Op, name: &str, value: &'static str| kvrpcpb::Mutation {
        op: op.into(),
        key: key(name).into(),
        value: value.into(),
        ..Default::default()
    };
    let start_ts = client.timestamp().await.expect("timestamp");
    let prewrite = kvrpcpb::PrewriteRequest {
        context: context.clone(),
        mutations: vec![mutation(kvrpcpb::Op::Del, "a", ""), mutation(kvrpcpb::Op::Put, "z", "kept")],
        primary_lock: key("a").into(),
        start_version: start_ts.0,
        lock_ttl: 1,
        ..Default::default()
    };
    let (_, leader) = &mut replicas.peers[0];
    let answer = leader.kv_prewrite(prewrite).await.expect("answers").into_inner();
    assert!(answer.region_error.is_none() && answer.errors.is_empty(), "{answer:?}");
    let commit = kvrpcpb::CommitRequest {
        context,
        start_version: start_ts.0,
        keys: vec![key("a").into()],
        commit_version: client.timestamp().await.expect("timestamp").0,
        ..Default::default()
    };
    let answer = leader.kv_commit(commit).await.expect("answers").into_inner();
    assert!(answer.region_error.is_none() && answer.error.is_none(), "{answer:?}");
}

/// `tikv-client` resolves only the locks of its own keyspace, but then advances the safe point of all keyspaces.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn partial_commit_survives_gc_by_another_keyspace() {
    let setup = Setup::v2();
    // Pin the leaders: the partial commit is sent without retries, and GC skips a region that moves during a round.
    setup.spread_leaders().await;
    let options = ClientOptions {
        api: Api::V2(Keyspace::Id(1)),
        deadline: TIMEOUT,
        ..Default::default()
    };
    let client = TxnClient::connect(&setup.cluster.endpoints(), options)
        .await
        .expect("connect");
    commit_half(&setup, &client).await;
    let endpoint = format!("http://{}", setup.cluster.endpoints()[0]);
    let mut pd = PdClient::connect(endpoint).await.expect("connect");
    let request = pdpb::UpdateGcSafePointRequest {
        header: header(&client),
        safe_point: client.timestamp().await.expect("timestamp").0,
    };
    pd.update_gc_safe_point(request).await.expect("advance the safe point");
    wait_until("the record of the delete is collected", async || {
        let collected = |store: usize| setup.cluster.nodes[store].metric("ferrite_txn_gc_records_total");
        setup.cluster.stores().into_iter().any(|store| collected(store) > 0.0)
    })
    .await;
    assert_eq!(client.snapshot(Ts::MAX).get("z").await.expect("get"), Some("kept".into()));
}

/// Puts or deletes keys of the first region, in one transaction.
async fn write_all(client: &TxnClient, keys: impl Iterator<Item = String>, value: Option<&str>) -> Ts {
    let mut txn = client.begin(TxnOptions::default());
    for key in keys {
        match value {
            Some(value) => txn.put(key, value.to_owned()).await.expect("put"),
            None => txn.delete(key).await.expect("delete"),
        }
    }
    txn.commit().await.expect("commit").expect("something was written")
}

async fn must_collect(client: &TxnClient, up_to: Ts) {
    client.gc(up_to).await.expect("gc");
    must_be_too_old(client, Ts(up_to.0 - 1)).await;
}

fn must_be_equal(setup: &Setup) {
    let compared = setup.cluster.ctl(&["region", "--compare"]);
    assert!(compared.status.success(), "{}", String::from_utf8_lossy(&compared.stdout));
}

/// Only one store compacts, so the replicas end up with different garbage.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn compactions_drop_old_versions_and_replicas_stay_equal() {
    let mut setup = Setup::v1();
    // Do not pick the current leader of the first region, because PD would still report it as the leader after its restart.
    let leader = setup.spread_leaders().await[1];
    let node = setup.node_of(leader);
    writeln!(setup.config, "[engine]\nmemtable-size = \"1MiB\"").expect("write");
    setup.cluster.restart_with(node, &[]);
    setup.must_lead(leader, 0).await;
    let (client, value) = (setup.own().await, "v".repeat(200));
    let key = |n: usize| format!("a{n:04}");
    let overwritten = || (0..2000).step_by(10).map(key);
    write_all(&client, (0..2000).map(key), Some(&value)).await;
    must_collect(&client, write_all(&client, overwritten(), Some("new")).await).await;

    let metric = |name: &str| setup.cluster.nodes[node].metric(name);
    let mut round = 0;
    wait_until("compactions dropped the old versions", async || {
        round += 1;
        write_all(&client, (0..2000).map(|n| format!("{}-{round}", key(n))), Some(&value)).await;
        metric("ferrite_engine_filtered_pairs_total") >= 200.0
    })
    .await;
    assert_eq!(metric("ferrite_txn_gc_records_total"), 0.0, "so few are not worth a write");
    must_be_equal(&setup);

    // Only the leader collects deletes, and the heavy writes may have caused an election.
    setup.must_lead(leader, 0).await;
    must_collect(&client, write_all(&client, overwritten(), None).await).await;
    wait_until("the deletes are collected", async || {
        metric("ferrite_txn_gc_records_total") >= 200.0
    })
    .await;
    must_be_equal(&setup);
    let other = setup
        .cluster
        .stores()
        .into_iter()
        .find(|other| *other != node)
        .expect("three stores");
    setup.must_lead(setup.cluster.nodes[other].store_id(), 0).await;
    let found = client.snapshot(Ts::MAX).batch_get(overwritten()).await.expect("get");
    assert!(found.is_empty(), "{} deleted keys came back", found.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn gc_scans_a_hibernated_region_only_if_it_has_locks() {
    let setup = Setup::start_with_raft(Api::V1, "hibernate-after = \"300ms\"", "gc-life-time = \"4s\"");
    let client = setup.own().await;
    let scans = || -> f64 {
        let of = |node: usize| setup.cluster.nodes[node].metric("ferrite_server_request_seconds_count{rpc=\"kv_scan_lock\"}");
        setup.cluster.stores().into_iter().map(of).sum()
    };
    let mut replicas = Replicas::of(&setup, "h").await;
    let prewrite = kvrpcpb::PrewriteRequest {
        context: replicas.context(0, ReadMode::Leader),
        mutations: vec![kvrpcpb::Mutation {
            key: "h".into(),
            ..Default::default()
        }],
        primary_lock: "h".into(),
        start_version: client.timestamp().await.expect("timestamp").0,
        lock_ttl: 3_600_000,
        ..Default::default()
    };
    let response = replicas.peers[0]
        .1
        .kv_prewrite(prewrite)
        .await
        .expect("a response")
        .into_inner();
    assert!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");

    let locked_at = client.timestamp().await.expect("timestamp");
    let endpoint = format!("http://{}", setup.cluster.endpoints()[0]);
    let mut pd = PdClient::connect(endpoint).await.expect("connect");
    // Three safe points enclose a whole round.
    let (mut last_scans, mut safe_points) = (0.0, BTreeSet::new());
    wait_until("a round of GC after the lock scans no region", async || {
        let request = pdpb::GetGcSafePointRequest { header: header(&client) };
        let safe_point = pd
            .get_gc_safe_point(request)
            .await
            .expect("a response")
            .into_inner()
            .safe_point;
        safe_points.extend((safe_point > locked_at.0).then_some(safe_point));
        if std::mem::replace(&mut last_scans, scans()) != last_scans {
            safe_points.clear();
        }
        safe_points.len() == 3
    })
    .await;
    assert!(last_scans > 0.0);
    assert_eq!(
        client.resolve_locks(.., Ts::MAX).await.expect("look for locks"),
        0,
        "GC missed the lock"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn gc_advance_asks_first_and_stops_at_barriers_and_running_transactions() {
    let cluster = test_cluster::Cluster::one(&[]);
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let client = TxnClient::connect(&cluster.endpoints(), options).await.expect("connect");
    let advance = |flags: &[&str]| {
        let output = cluster.ctl(&[&["--json", "gc", "advance", "--keep", "0s"], flags].concat());
        let step = test_cluster::rows(&output).pop().unwrap_or_else(|| panic!("{output:?}"));
        (output.status.code(), step["held_by"].as_str().map(str::to_owned))
    };
    let safe_point = async || client.pd().gc_safe_point().await.expect("PD responds");
    let old = put(&client, "old").await;
    let hold = |seconds| {
        client
            .pd()
            .update_service_safe_point("backup", None, old, Duration::from_secs(seconds))
    };
    hold(3600).await.expect("a barrier");
    let mut running = client.begin(TxnOptions::pessimistic());
    running.put("k", "new").await.expect("lock");
    let start_ts = running.start_ts().await.expect("it has begun");

    assert_eq!(advance(&[]), (Some(2), Some("barrier backup".into())));
    assert!(safe_point().await < old);
    assert_eq!(advance(&["--yes"]), (Some(1), Some("barrier backup".into())));
    assert_eq!(safe_point().await, old);
    hold(0).await.expect("its removal");
    assert_eq!(advance(&["--yes"]), (Some(1), Some(format!("transaction {start_ts}"))));
    running.commit().await.expect("GC has left its lock alone");
    client.settled().await;
    assert_eq!(advance(&["--yes"]), (Some(0), None));
    must_be_too_old(&client, old).await;

    let _watch = client.watch("k".., client::WatchOptions::default()).await.expect("watch");
    wait_until("the watch holds GC back", async || {
        advance(&[]).1.is_some_and(|hold| hold.starts_with("feed"))
    })
    .await;
}
