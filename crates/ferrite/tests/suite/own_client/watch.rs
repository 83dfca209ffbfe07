//! Watches and `ferrite ctl watch` against one server.

use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use client::{Api, Change, ChangeKind, ClientOptions, KeyRange, Keyspace, TxnClient, Watch, WatchError, WatchOptions};
use futures::TryStreamExt;
use serde_json::{Value, json};
use test_cluster::{Cluster, TIMEOUT};

async fn connect(cluster: &Cluster, api: Api) -> TxnClient {
    let options = ClientOptions {
        api,
        deadline: TIMEOUT,
        ..Default::default()
    };
    TxnClient::connect(&cluster.endpoints(), options).await.expect("connect")
}

async fn write(client: &TxnClient, keys: impl IntoIterator<Item = impl Into<Bytes>>, value: impl Into<Bytes>) {
    let value = Some(value.into());
    let changes = keys.into_iter().map(|key| (key.into(), value.clone()));
    client.write(changes.collect(), Default::default()).await.expect("write");
}

async fn read(watch: &mut Watch, count: usize) -> Vec<Change> {
    let mut changes = Vec::new();
    let read = async {
        while changes.len() < count {
            changes.extend(watch.try_next().await.expect("a batch").expect("the watch is open").changes);
        }
    };
    tokio::time::timeout(4 * TIMEOUT, read).await.expect("all changes arrive");
    changes
}

#[tokio::test]
async fn backlog_and_large_transaction_pass_through_a_small_buffer() {
    let cluster = Cluster::one(&[]);
    let client = connect(&cluster, Api::V1).await;
    let after = Some(client.timestamp().await.expect("a timestamp"));
    let key = |number: usize| format!("key{number:03}");
    // Descending keys make the store's scan send the newest changes first.
    for number in (0..100).rev() {
        write(&client, [key(number)], vec![b'v'; 1000]).await;
    }
    write(&client, (0..40).map(key), vec![b'v'; 1000]).await;
    let options = |split_transactions| WatchOptions {
        after: after.map(Into::into),
        buffer_bytes_max: 16 << 10,
        split_transactions,
        ..Default::default()
    };

    let follower = connect(&cluster, Api::V1).await;
    follower.watch_as(proto::cdcpb::Follower::Backup);
    let without_file = WatchOptions {
        spill: false,
        ..options(true)
    };
    for (client, options, scans_once) in [
        (&follower, options(true), true),
        (&client, options(true), true),
        (&client, without_file, false),
    ] {
        let scanned = || cluster.nodes[0].metric("ferrite_feed_scanned_records_total");
        let before = scanned();
        let mut watch = client.watch(.., options).await.expect("watch");
        let keys = Vec::from_iter(read(&mut watch, 140).await.into_iter().map(|change| change.key));
        assert_eq!(keys, Vec::from_iter((0..100).rev().chain(0..40).map(key)));
        let records = scanned() - before;
        assert_eq!(records < 2.0 * 140.0, scans_once, "{records} records were scanned");
    }

    let mut watch = client.watch(.., options(false)).await.expect("watch");
    assert_eq!(read(&mut watch, 100).await.len(), 100);
    let rest: Result<Vec<_>, _> = watch.try_collect().await;
    assert!(matches!(rest, Err(WatchError::TransactionTooLarge { .. })), "{rest:?}");
}

#[tokio::test]
async fn an_expiry_arrives_as_a_delete_also_after_a_split_and_a_restart() {
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(config.path(), "[server]\nexpired-sweep = \"1s\"\n").expect("write");
    let mut cluster = Cluster::one(&["--config", &config.path().display().to_string()]);
    let client = connect(&cluster, Api::V1).await;
    let options = WatchOptions {
        old_values: true,
        ..Default::default()
    };
    let mut watch = client.watch(.., options).await.expect("watch");
    for (key, ttl_ms, restarts) in [("a", 1, false), ("z", 2_000, true)] {
        let put = client.run(async |txn| txn.put_with_ttl(key, "v", Duration::from_millis(ttl_ms)).await);
        put.await.expect("put");
        if restarts {
            client.pd().split_regions(vec![client.border("m")]).await.expect("split");
            cluster.restart_with(0, &[]);
        }
        let changes = read(&mut watch, 2).await;
        let [put, delete] = &changes[..] else { panic!("{changes:?}") };
        assert_eq!((put.kind, delete.kind), (ChangeKind::Put, ChangeKind::Delete));
        assert!(delete.key == key && delete.old_value == Some("v".into()), "{delete:?}");
        let expires_at = put.expires_at_ms().expect("the put has an expiry");
        assert!(delete.commit_ts.physical_ms() >= expires_at, "{changes:?}");
        assert!(delete.is_expiry);
    }
    client
        .write(vec![("a".into(), None)], Default::default())
        .await
        .expect("delete");
    assert!(!read(&mut watch, 1).await[0].is_expiry);

    let put = client.run(async |txn| txn.put_with_ttl("b", "v", Duration::from_millis(600_001)).await);
    put.await.expect("put");
    let exact = client.get_entry("b").await.expect("get").expect("it exists");
    let options = WatchOptions {
        snapshot: true,
        ..Default::default()
    };
    let mut initial = client.watch(.., options).await.expect("watch");
    let (first, live) = (read(&mut initial, 1).await.remove(0), read(&mut watch, 1).await.remove(0));
    assert_eq!((first.commit_ts, live.commit_ts), (initial.checkpoint().ts, exact.commit_ts));
    for change in [first, live] {
        assert_eq!((change.value_ts, change.expires_at), (exact.commit_ts, exact.expires_at));
    }
}

#[tokio::test]
async fn keyspaces_are_watched_apart_or_together_until_gc_passes() {
    let cluster = Cluster::one(&["--api-version", "v2"]);
    cluster.ctl_json(&["keyspace", "create", "other"]);
    let default = connect(&cluster, Api::V2(Keyspace::Id(0))).await;
    let other = connect(&cluster, Api::V2(Keyspace::Name("other".into()))).await;
    let all_keyspaces = WatchOptions {
        all_keyspaces: true,
        ..Default::default()
    };
    let mut all = default.watch(.., all_keyspaces).await.expect("watch");
    let mut own = other.watch(.., WatchOptions::default()).await.expect("watch");
    let after = Some(own.checkpoint());
    write(&default, ["a"], "1").await;
    write(&other, ["b"], "2").await;
    let changes = read(&mut own, 1).await;
    assert_eq!((changes[0].kind, &changes[0].key[..]), (ChangeKind::Put, &b"b"[..]));
    let keys = Vec::from_iter(read(&mut all, 2).await.into_iter().map(|change| change.key));
    assert!(
        keys[0] == b"x\0\0\0a"[..] && keys[1].len() == 5 && keys[1].ends_with(b"b"),
        "{keys:?}"
    );

    // The store learns of the safe point after a moment, and can serve the watch until then.
    other.gc(other.timestamp().await.expect("a timestamp")).await.expect("GC");
    let deadline = MonoTime::now() + 4 * TIMEOUT;
    for snapshot in [false, true] {
        let options = WatchOptions {
            after,
            snapshot,
            ..Default::default()
        };
        loop {
            let mut watch = other.watch(KeyRange::key("b"), options.clone()).await.expect("watch");
            match watch.try_next().await {
                Err(WatchError::CheckpointTooOld { .. }) => break,
                next => assert!(next.is_ok() && MonoTime::now() < deadline, "{next:?}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[test]
fn ctl_prints_changes_and_resumes() {
    let cluster = Cluster::one(&[]);
    let run = |line: &str| cluster.ctl_json(&Vec::from_iter(line.split(' ')));
    let summary = |rows: &[Value]| Value::from_iter(rows.iter().map(|row| json!([row["kind"], row["key"], row["value"]])));
    let rejected = cluster.ctl(&["watch", "--raw", "--prefix", "a"]);
    assert_eq!(rejected.status.code(), Some(2));
    assert!(
        String::from_utf8_lossy(&rejected.stderr).contains("feed enable"),
        "{rejected:?}"
    );

    let tls = ["--ca-path", "missing", "--cert-path", "missing", "--key-path", "missing"];
    let message = String::from_utf8(cluster.ctl(&[&tls[..], &["watch"]].concat()).stderr).expect("UTF-8");
    assert_eq!(message.matches("check --ca-path").count(), 1, "{message}");

    run("feed enable --prefix a");
    run("put --raw a1 first");
    let snapshot = run("watch --raw --prefix a --snapshot --limit 1");
    assert_eq!(summary(&snapshot), json!([["put", "a1", "first"]]));
    for line in [
        "put b other",
        r"put --escaped a2 \xff",
        "del a1",
        "del --start a --end a5 --yes",
    ] {
        run(&format!("{line} --raw"));
    }
    let resume = |row: &Value, limit| {
        let checkpoint = row["checkpoint_ts"].as_str().expect("a timestamp as text");
        run(&format!("watch --raw --prefix a --after {checkpoint} --limit {limit}"))
    };
    run("put t first");
    assert_eq!(
        summary(&run("watch --key t --after 1 --limit 1")),
        json!([["put", "t", "first"]])
    );
    let first = resume(&snapshot[0], 1);
    assert_eq!(summary(&first), json!([["put", "a2", {"hex": "ff"}]]));
    let rest = resume(&first[0], 2);
    assert_eq!(summary(&rest), json!([["delete", "a1", null], ["delete_range", "a", null]]));
    assert_eq!(rest[1]["end_key"], "a5");
}
