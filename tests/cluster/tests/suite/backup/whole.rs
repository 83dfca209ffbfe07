//! A backup is one snapshot of all kinds of keys, also beside a restore. A restore that cannot finish deletes nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use client::{KeyRange, WatchOptions};
use futures::StreamExt;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest};
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{ExportRequest, Piece};
use recovery::{Connections, Selection};

use super::follower::{CONTINUOUS_BACKUP, follow_log, must_catch_up, must_stop};
use super::point_in_time::restore;
use super::*;

/// At this rate, a backup reads one value of [`ballast`] in a second.
const SLOWLY: [&str; 2] = ["--rate-limit", "64KiB"];

struct Etcd(Connections);

impl Etcd {
    async fn of(cluster: &Cluster) -> Etcd {
        Etcd(Connections::new(Clients::of(cluster).await.txn.pd()))
    }

    async fn put(&self, key: &str, value: impl Into<Bytes>, is_leased: bool) {
        let grant = async |channel| {
            LeaseClient::new(channel)
                .lease_grant(LeaseGrantRequest { ttl: 3600, id: 0 })
                .await
        };
        let request = PutRequest {
            key: bytes(key),
            value: value.into(),
            lease: if is_leased {
                self.0.call_pd(grant).await.unwrap().id
            } else {
                0
            },
            ..PutRequest::default()
        };
        let put = async |channel| KvClient::new(channel).put(request.clone()).await;
        self.0.call_pd(put).await.unwrap();
    }

    async fn delete(&self, key: &str) {
        let request = DeleteRangeRequest {
            key: bytes(key),
            ..DeleteRangeRequest::default()
        };
        let delete = async |channel| KvClient::new(channel).delete_range(request.clone()).await;
        self.0.call_pd(delete).await.unwrap();
    }

    /// Leaves out those that PD and the jobs write.
    async fn pairs(&self) -> Vec<Pair> {
        let request = RangeRequest {
            key: "/g".into(),
            range_end: "\0".into(),
            ..RangeRequest::default()
        };
        let range = async |channel| KvClient::new(channel).range(request.clone()).await;
        let found = self.0.call_pd(range).await.unwrap().kvs;
        let of_clients = found.into_iter().filter(|pair| !pair.key.starts_with(b"/tidb/store/"));
        of_clients.map(|pair| (pair.key, pair.value)).collect()
    }
}

fn ballast(prefix: &str, count: usize) -> Vec<(String, Vec<u8>)> {
    Vec::from_iter((0..count).map(|number| (format!("{prefix}{number:03}"), vec![b'v'; 64 << 10])))
}

async fn commit_ballast(clients: &Clients, count: usize) {
    let values = ballast("m", count)
        .into_iter()
        .map(|(key, value)| (key.into(), Some(value.into())));
    clients.txn.write(values.collect(), TxnOptions::default()).await.unwrap();
}

/// Returns true if the stores journal the raw key, which they do if they can replay it.
async fn is_journaled(clients: &Clients, key: &'static str) -> bool {
    let (connections, after) = (Connections::new(clients.txn.pd()), clients.now().await);
    let span = Selection::client_span(None, &KeyRange::prefix(key), false);
    let replayed = connections.walk(span.clone(), async |route| {
        let request = ExportRequest {
            source: Some(connections.region_span(&route)),
            snapshot_ts: after.0,
            copy: Some(Piece {
                span: Some(route.span.clone()),
                copied_after_ts: after.0,
                ..Piece::default()
            }),
            ..ExportRequest::default()
        };
        let export = async |channel| BackupStoreClient::new(channel).export(request).await;
        connections.call_store(route.leader.store_id, export).await?;
        Ok(route.span.end)
    });
    let dropped = |error: backup::Error| assert!(error.to_string().contains("was dropped"), "{error}");
    replayed.await.map_err(dropped).is_ok()
}

/// Writes each number to the raw key `a`, then to the transactional key `t`, and then to the raw key `z`.
async fn count(clients: Clients, reached: Arc<AtomicU64>) {
    for number in 1.. {
        let text = u64::to_string(&number);
        clients.raw.put("a", bytes(&text)).await.unwrap();
        clients.commit(&[("t", Some(&text))]).await;
        clients.raw.put("z", bytes(&text)).await.unwrap();
        reached.store(number, SeqCst);
    }
}

fn number_of(pairs: &[Pair], key: &str) -> Option<u64> {
    let (_, value) = pairs.iter().find(|(own, _)| own == key)?;
    Some(std::str::from_utf8(value).unwrap().parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_keys_are_from_the_snapshot_also_after_a_kill() {
    let (source, target, backups) = (Cluster::one(&[]), Cluster::one(&[]), Backups::new());
    let (clients, restored) = (Clients::of(&source).await, Clients::of(&target).await);
    for key in ["c", "m", "y"] {
        clients.split(key).await;
    }
    clients.raw.batch_put(ballast("m", 8)).await.unwrap();
    let small = ["b-gone", "b-kept", "b-range", "y-feed"];
    clients.raw.batch_put(small.map(|key| (key, "1"))).await.unwrap();
    must_succeed(&source, &["feed", "enable", "--prefix", "y-"]);
    let reached = Arc::new(AtomicU64::new(0));
    let counter = tokio::spawn(count(clients.clone(), reached.clone()));
    wait_until("a number", async || reached.load(SeqCst) > 0).await;

    for (name, format) in [("ferrite", &[][..]), ("tikv", &["--format", "tikv", "--raw"])] {
        let (url, kept) = (backups.at(name), format!("b-{name}"));
        let create = [&["backup", "create", "--to", &url], format].concat();
        let backup = Background::ctl(&source, &[&create[..], &SLOWLY].concat());
        wait_until("a copy", async || !files(&url, ".copies").is_empty()).await;
        drop(backup);
        assert!(is_journaled(&clients, "a").await);
        let watch = async {
            clients
                .raw
                .watch("a".."b", WatchOptions::default())
                .await?
                .next()
                .await
                .unwrap()
        };
        let error = watch.await.map(drop).unwrap_err();
        assert!(base::log::chain(&error).to_string().contains("feed enable"), "{error:?}");

        clients.raw.delete("b-gone").await.unwrap();
        clients.raw.delete_range("b-r".."b-u").await.unwrap();
        clients.raw.put(bytes(&kept), "1").await.unwrap();
        clients.split(&kept).await;
        let summary = must_succeed(&source, &create);
        assert!(summary["resumed_files"].as_u64() > Some(0), "{summary}");
        assert_eq!(
            [is_journaled(&clients, "a").await, is_journaled(&clients, "y-").await],
            [false, true]
        );
        assert!(files(&url, ".copies").is_empty() && files(&url, "_SNAPSHOT").is_empty());

        must_succeed(&target, &["restore", "--from", &url, "--yes"]);
        let (raw, txn) = (restored.raw_pairs().await, clients.txn_pairs_at(snapshot_ts(&summary)).await);
        let [a, t, z] = [number_of(&raw, "a"), number_of(&txn, "t"), number_of(&raw, "z")].map(Option::unwrap);
        assert!(a >= t && t >= z && z + 1 >= a, "a = {a}, t = {t}, z = {z}");
        let others = |pairs: Vec<Pair>| Vec::from_iter(pairs.into_iter().filter(|(key, _)| key.len() > 1));
        assert!(others(raw) == others(clients.raw_pairs().await));
        assert!(name == "tikv" || restored.txn_pairs().await == txn);
    }
    assert!(!counter.is_finished());
    counter.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backup_without_raw_keys_starts_no_journal() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, url) = (Clients::of(&cluster).await, backups.at("one"));
    commit_ballast(&clients, 60).await;
    let create = ["backup", "create", "--to", &url];
    let backup = Background::ctl(&cluster, &[&create[..], &SLOWLY].concat());
    wait_until("the export", async || column(&cluster, &["job"], "phase") == ["backup"]).await;
    drop(backup);
    assert!(!is_journaled(&clients, "later").await);
    clients.put_both("later", "1").await;
    assert_eq!(must_succeed(&cluster, &create)["pairs"], 60);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_restore_of_the_whole_cluster_brings_back_the_etcd_keys_of_its_time() {
    let (source, target, backups) = (Cluster::one_short(&[]), Cluster::one(&[]), Backups::new());
    let (clients, old, new) = (Clients::of(&source).await, Etcd::of(&source).await, Etcd::of(&target).await);
    let (one, log) = (backups.at("one"), backups.at("log"));
    clients.commit(&[("order", Some("paid"))]).await;
    for (key, is_leased) in [("flag", false), ("gone", false), ("lock", true), ("/tidb/ddl/version", false)] {
        old.put(key, "old", is_leased).await;
    }
    must_succeed(&source, &["backup", "create", "--to", &one]);
    must_succeed(&target, &["restore", "--from", &one, "--into-prefix", "trial/"]);
    assert_eq!(new.pairs().await, []);

    // Without space in PD, the restore deletes nothing.
    for number in 0..15 {
        new.put(&format!("/tidb/{number}"), vec![0; (1 << 20) - 500], false).await;
    }
    old.put("large", vec![0; 1 << 20], false).await;
    must_succeed(&source, &["backup", "create", "--to", &backups.at("large")]);
    must_fail(
        &target,
        &["restore", "--from", &backups.at("large"), "--yes"],
        2,
        "PD would hold",
    );
    assert_eq!(
        Clients::of(&target).await.txn_pairs().await,
        pairs(&[("trial/order", "paid")])
    );
    old.delete("large").await;
    for number in 0..15 {
        new.delete(&format!("/tidb/{number}")).await;
    }

    must_succeed(&target, &["del", "--txn", "trial/order"]);
    new.put("extra", "new", false).await;
    new.put("session", "new", true).await;
    must_fail(&target, &["restore", "--from", &one], 2, "1 etcd keys that differ");
    must_succeed(&target, &["restore", "--from", &one, "--yes"]);
    let first = pairs(&[("flag", "old"), ("gone", "old"), ("session", "new")]);
    assert_eq!(new.pairs().await, first);

    let follower = follow_log(&source, &log, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    let before = must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await.to_string();
    old.delete("gone").await;
    old.put("flag", "logged", false).await;
    let is_recorded = |path: &PathBuf| std::fs::read(path).unwrap().windows(6).any(|part| part == b"logged");
    wait_until("a record", async || {
        files(format!("{log}/log/etcd"), ".keys").iter().any(is_recorded)
    })
    .await;
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    must_stop(follower);
    for (time, expected) in [("latest", pairs(&[("flag", "logged"), ("session", "new")])), (&before, first)] {
        must_succeed(&target, &restore(&log, time, &["--yes"]));
        assert_eq!(new.pairs().await, expected, "{time}");
    }
    run(&target, &["backup", "verify", &log], 0);
    let lost = files(format!("{log}/log/etcd"), ".keys").into_iter().filter(is_recorded);
    lost.for_each(|path| std::fs::remove_file(path).unwrap());
    must_fail(&target, &["backup", "verify", &log], 1, ".keys");
    must_fail(&target, &restore(&log, "latest", &["--yes"]), 2, ".keys");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_pair_that_is_too_long_for_its_new_prefix_stops_a_restore_before_it_deletes() {
    let (cluster, backups) = (Cluster::one_short(&[]), Backups::new());
    let (clients, log, long) = (Clients::of(&cluster).await, backups.at("log"), "k".repeat(8190));
    clients.put_both("live/key", "1").await;
    let write = async |txn_prefix: &str, raw_prefix: &str| {
        clients.commit(&[(&format!("{txn_prefix}{long}"), Some("1"))]).await;
        clients.raw.put(format!("{raw_prefix}{long}"), "1").await.unwrap();
    };
    write("a/", "b/").await;
    let follower = follow_log(&cluster, &log, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    write("c/", "d/").await;
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    must_stop(follower);
    let before = (clients.raw_pairs().await, clients.txn_pairs().await);
    for prefix in ["a/", "b/", "c/", "d/"] {
        let args = restore(&log, "latest", &["--prefix", prefix, "--into-prefix", "live/", "--yes"]);
        let message = must_fail(&cluster, &args, 2, "nothing was changed");
        assert!(message.contains("key of 8195 bytes exceeds the limit"), "{message}");
    }
    assert!((clients.raw_pairs().await, clients.txn_pairs().await) == before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_backup_leaves_out_only_the_tenant_that_is_restored_after_its_snapshot() {
    let (cluster, backups) = (Cluster::one(&["--api-version", "v2"]), Backups::new());
    let (small, all) = (backups.at("small"), backups.at("all"));
    let mut tenants = Vec::new();
    for name in ["large", "small", "last"] {
        must_succeed(&cluster, &["keyspace", "create", name]);
        tenants.push((name, Clients::of_keyspace(&cluster, name).await));
        tenants.last().unwrap().1.put_both("key", name).await;
    }
    must_succeed(&cluster, &["backup", "create", "--to", &small, "--keyspace", "small"]);
    // The keyspaces share a region, so the backup reads the small one after this.
    commit_ballast(&tenants[0].1, 40).await;
    let mut backup = Background::ctl(&cluster, &[&["backup", "create", "--to", &all][..], &SLOWLY].concat());
    wait_until("the snapshot", async || !files(&all, "_SNAPSHOT").is_empty()).await;
    must_succeed(&cluster, &["restore", "--from", &small, "--yes"]);

    assert_eq!(backup.0.wait().unwrap().code(), Some(1));
    let summary = backup.summary();
    assert_eq!(summary["incomplete_keyspaces"], serde_json::json!(["small"]));
    for (name, tenant) in tenants {
        let args = ["restore", "--from", &all, "--keyspace", name, "--yes"];
        let before = (tenant.raw_pairs().await, tenant.txn_pairs().await);
        if name == "small" {
            must_fail(&cluster, &args, 2, "incomplete");
        } else {
            tenant.put_both("later", "1").await;
            must_succeed(&cluster, &args);
        }
        assert!((tenant.raw_pairs().await, tenant.txn_pairs().await) == before, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backup_copies_the_raw_keys_again_that_are_restored_before_its_snapshot() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, small, all) = (Clients::of(&cluster).await, backups.at("small"), backups.at("all"));
    clients.put_both("a/key", "old").await;
    must_succeed(&cluster, &["backup", "create", "--to", &small, "--prefix", "a/"]);
    clients.put_both("a/key", "wrong").await;
    clients.split("m").await;
    clients.raw.batch_put(ballast("m", 100)).await.unwrap();
    let backup = Background::ctl(&cluster, &[&["backup", "create", "--to", &all][..], &SLOWLY].concat());
    wait_until("a copy", async || !files(&all, ".copies").is_empty()).await;
    must_succeed(&cluster, &["restore", "--from", &small, "--yes"]);
    // The backup is fast from its next file on.
    clients.raw.delete_range("m".."n").await.unwrap();
    backup.must_succeed();
    must_succeed(&cluster, &["restore", "--from", &all, "--yes"]);
    clients.must_both_be(&[("a/key", "old")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_unfinished_backup_of_an_earlier_release_starts_over_if_it_has_raw_keys() {
    use backup::directory::Directory;
    use backup::summary::{MANIFEST, STARTED};

    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let clients = Clients::of(&cluster).await;
    clients.commit(&[("key", Some("1"))]).await;
    for has_raw_keys in [false, true] {
        let url = backups.at(&has_raw_keys.to_string());
        let create = ["backup", "create", "--to", &url];
        if has_raw_keys {
            clients.raw.put("key", "1").await.unwrap();
        }
        let first = snapshot_ts(&must_succeed(&cluster, &create));
        let directory = Directory::open(backup::Location::parse(&url).unwrap()).unwrap();
        let started = proto::ferrite_backup::Manifest {
            pieces: Vec::new(),
            raw: None,
            etcd: None,
            ..directory.read_message(MANIFEST).await.unwrap().0
        };
        directory.discard(MANIFEST).await;
        directory.create_message(STARTED, &started).await.unwrap();
        assert_eq!(snapshot_ts(&must_succeed(&cluster, &create)) > first, has_raw_keys);
    }
}
