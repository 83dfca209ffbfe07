//! What a backup contains, and what a restore changes.

use client::Ttl;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_restore_replaces_only_its_range_and_requires_yes() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, url) = (Clients::of(&cluster).await, backups.at("range"));
    for key in ["a", "b1", "b2", "c"] {
        clients.put_both(key, "old").await;
    }
    assert_eq!(
        must_succeed(&cluster, &["backup", "create", "--to", &url, "--prefix", "b"])["pairs"],
        4
    );
    for key in ["a", "b1", "b3", "c"] {
        clients.put_both(key, "new").await;
    }
    clients.split("b2").await;
    must_fail(&cluster, &["restore", "--from", &url], 2, "--yes");
    must_succeed(&cluster, &["restore", "--from", &url, "--yes"]);
    let expected = [("a", "new"), ("b1", "old"), ("b2", "old"), ("c", "new")];
    clients.must_both_be(&expected).await;

    // A deleted key is not data, and its delete must not hide the restored version.
    clients.commit(&[("b2", None)]).await;
    clients.raw.delete("b2").await.unwrap();
    must_succeed(&cluster, &["restore", "--from", &url, "--start", "b2"]);
    clients.must_both_be(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_region_larger_than_a_file_is_written_in_several() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, url) = (Clients::of(&cluster).await, backups.at("large"));
    for n in 10..44 {
        clients.put_both(&n.to_string(), &n.to_string().repeat(1 << 19)).await;
    }
    let summary = must_succeed(&cluster, &["backup", "create", "--to", &url, "--rate-limit", "0"]);
    assert!(summary["files"].as_u64() >= Some(4) && summary["pairs"] == 68, "{summary}");
    must_succeed(&cluster, &["backup", "verify", &url]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_keyspace_keeps_its_name_and_ttls_and_the_tso_is_raised() {
    let v2 = ["--api-version", "v2"];
    let (source, mut target, backups) = (Cluster::one(&v2), Cluster::one(&v2), Backups::new());
    let hour = Duration::from_secs(3600);
    let now = Clients::of(&source).await.txn.timestamp().await.unwrap();
    let next_week = Ts::compose(now.physical_ms() + 7 * 24 * 3_600_000, 0);
    let attempts = [
        (now, false),
        (next_week, false),
        (Ts::MAX, true),
        (next_week, true),
        (now, true),
    ];
    assert_eq!(
        attempts.map(|(ts, force)| reset_ts(&source, ts, force)),
        [403, 403, 400, 200, 200]
    );
    for name in ["other", "shop"] {
        must_succeed(&source, &["keyspace", "create", name]);
        let clients = Clients::of_keyspace(&source, name).await;
        clients.commit(&[("key", Some(name))]).await;
        clients.raw.put_with_ttl("key", name, hour).await.unwrap();
    }
    let (shop, all) = (backups.at("shop"), backups.at("all"));
    assert_eq!(
        must_succeed(&source, &["backup", "create", "--to", &shop, "--keyspace", "shop"])["pairs"],
        2
    );
    must_succeed(&target, &["restore", "--from", &shop]);
    target.restart_with(0, &[]);
    let restored = Clients::of_keyspace(&target, "shop").await;
    assert!(restored.txn.timestamp().await.unwrap() > next_week);
    restored.must_both_be(&[("key", "shop")]).await;
    assert!(matches!(restored.raw.ttl("key").await.unwrap(), Some(Ttl::Left(left)) if left <= hour));

    must_succeed(&target, &["keyspace", "create", "other", "--id", "7"]);
    must_succeed(&source, &["backup", "create", "--to", &all]);
    must_fail(&target, &["restore", "--from", &all, "--yes"], 2, "conflicts");
}

/// Returns the HTTP status.
fn reset_ts(cluster: &Cluster, ts: Ts, force: bool) -> u16 {
    let body = format!(r#"{{"tso": "{}", "force-use-larger": {force}}}"#, ts.0);
    let request = test_cluster::Request::new("POST", cluster.nodes[0].pd_addr, "/pd/api/v1/admin/reset-ts");
    request.send(body).unwrap().status
}
