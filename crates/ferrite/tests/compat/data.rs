//! Data directories that the releases wrote open with every value intact.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use client::{Keyspace, ScanOptions, Ttl, TxnOptions, WatchError, WatchOptions};
use futures::TryStreamExt;

use super::*;

const KEYS: usize = 120;
const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
/// The V1 server was killed once it had acknowledged this many writes of a continuous stream.
const ACKNOWLEDGED: usize = 50;

fn api(version: &str) -> Api {
    match version {
        "v2" => Api::V2(Keyspace::Name("shop".into())),
        _ => Api::V1,
    }
}

/// Two rounds of changes: the second overwrites or deletes half of the keys. Long values are stored apart from commit records.
fn changes(kind: &str) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
    let change = move |round: usize, n: usize| {
        let value = format!("{kind} {round} {n};").repeat([1, 50, 5000][n % 3]);
        (format!("key-{n:03}").into(), (round == 0 || n % 4 == 2).then(|| value.into()))
    };
    (0..KEYS)
        .map(move |n| change(0, n))
        .chain((0..KEYS).step_by(2).map(move |n| change(1, n)))
}

fn expected(kind: &str) -> Vec<(Bytes, Bytes)> {
    let latest: BTreeMap<_, _> = changes(kind).collect();
    latest.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

fn tar(flags: &str, release: &str, version: &str, dir: &Path) {
    let mut tar = Command::new("tar");
    tar.arg(flags)
        .arg(fixture(&format!("{release}/{version}.tar.gz")))
        .arg("-C")
        .arg(dir)
        .arg(".");
    assert!(tar.status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "rewrites the fixtures with the released binary"]
async fn write_fixtures() {
    let release = std::env::var("FERRITE_RELEASE").expect("FERRITE_RELEASE is the version of FERRITE_RELEASED, such as 0.2.0");
    for version in ["v1", "v1ttl", "v2"] {
        let mut cluster = released_cluster(1, version);
        if version == "v2" {
            ctl(&released(), &cluster, &["keyspace", "create", "shop"], "");
        }
        let (raw, txn) = connect(&cluster, api(version)).await;
        for (key, value) in changes("raw") {
            match value {
                Some(value) if version != "v1" => raw.put_with_ttl(key, value, CENTURY).await.unwrap(),
                Some(value) => raw.put(key, value).await.unwrap(),
                None => raw.delete(key).await.unwrap(),
            }
        }
        for change in changes("txn").filter(|_| version != "v1ttl") {
            txn.write(vec![change], TxnOptions::default()).await.unwrap();
        }
        let mut split = vec!["region", "--split-at", "key-060"];
        if version == "v2" {
            split.extend(["--keyspace", "shop"]);
        }
        ctl(&released(), &cluster, &split, "");
        match version {
            "v1" => kill_during_writes(&mut cluster, raw, txn).await,
            _ => cluster.nodes[0].stop(),
        }
        tar("-czSf", &release, version, cluster.nodes[0].data_dir());
    }
}

async fn kill_during_writes(cluster: &mut Cluster, raw: RawClient, txn: TxnClient) {
    let (progress, mut acknowledged) = tokio::sync::watch::channel(0);
    let writer = tokio::spawn(async move {
        for n in 1.. {
            raw.put("tail", n.to_string()).await.unwrap();
            // One key in each region.
            let both = ["a", "tail"].map(|key| (key.into(), Some(format!("{n:01000}").into())));
            txn.write(both.into(), TxnOptions::default()).await.unwrap();
            progress.send_replace(n);
        }
    });
    acknowledged.wait_for(|n| *n >= ACKNOWLEDGED).await.unwrap();
    cluster.nodes[0].kill();
    writer.abort();
}

async fn check_fixtures(version: &str) {
    for release in ["0.1.0", "0.2.0"] {
        check_fixture(release, version).await;
    }
}

async fn check_fixture(release: &str, version: &str) {
    let config = fixture("small.toml");
    let args = ["--api-version", version, "--config", config.to_str().unwrap()];
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &args);
    std::fs::create_dir(cluster.nodes[0].data_dir()).unwrap();
    tar("-xzf", release, version, cluster.nodes[0].data_dir());
    // The second start reads what the migration wrote.
    for _start in 0..2 {
        cluster.start_all();
        let (raw, txn) = connect(&cluster, api(version)).await;
        let all = || ScanOptions {
            limit: 10 * KEYS,
            ..ScanOptions::default()
        };
        let pairs: Vec<_> = raw.scan("k".."l", all()).try_collect().await.unwrap();
        assert!(pairs == expected("raw"), "{} raw pairs differ", pairs.len());
        let snapshot = txn.snapshot(txn.timestamp().await.unwrap());
        if version != "v1ttl" {
            let pairs: Vec<_> = snapshot.scan("k".."l", all()).try_collect().await.unwrap();
            // Point reads consult prefix filters, which the SSTs of 0.1.0 do not have.
            for (key, value) in &pairs {
                assert_eq!(snapshot.get(key.clone()).await.unwrap().as_ref(), Some(value), "{key:?}");
            }
            assert!(pairs == expected("txn"), "{} transactional pairs differ", pairs.len());
        }
        if version == "v1" {
            let number = |value: Option<Bytes>| str::from_utf8(&value.unwrap()).unwrap().parse::<usize>().unwrap();
            let tail = number(snapshot.get("tail").await.unwrap());
            assert_eq!(number(snapshot.get("a").await.unwrap()), tail);
            assert!(tail >= ACKNOWLEDGED && number(raw.get("tail").await.unwrap()) >= tail);
        } else {
            let ttl = raw.ttl("key-001").await.unwrap();
            assert!(matches!(ttl, Some(Ttl::Left(left)) if left > CENTURY / 2), "{ttl:?}");
        }
        if version != "v1ttl" {
            check_watches(&txn).await;
        }
        assert_eq!(cluster.nodes[0].regions(), 2);
        cluster.nodes[0].kill();
    }
}

/// The releases record no range deletions, so a watch can start only after the upgrade.
async fn check_watches(client: &TxnClient) {
    let first_batch = async |after| {
        let options = WatchOptions {
            after: Some(after),
            progress_interval: Duration::ZERO,
            ..WatchOptions::default()
        };
        let mut watch = client.watch("k".."l", options).await.unwrap();
        tokio::time::timeout(TIMEOUT, watch.try_next()).await.unwrap()
    };
    // GC keeps a day.
    let an_hour_ago = Ts::compose(client.timestamp().await.unwrap().physical_ms() - 3_600_000, 0);
    let too_old = first_batch(an_hour_ago).await;
    let Err(WatchError::CheckpointTooOld { oldest, .. }) = too_old else {
        panic!("{too_old:?}");
    };
    assert_eq!(first_batch(oldest).await.unwrap().unwrap().changes, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn v1_data_of_a_killed_server_opens() {
    check_fixtures("v1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn v1ttl_data_opens() {
    check_fixtures("v1ttl").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn v2_data_opens() {
    check_fixtures("v2").await;
}

/// The contents of all files below `dir`.
fn read_all(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| {
        if path.is_dir() {
            read_all(&path)
        } else {
            [(path.clone(), std::fs::read(path).unwrap())].into()
        }
    };
    paths.flat_map(read).collect()
}

#[test]
fn an_upgrade_without_disk_space_changes_nothing() {
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &[]);
    let dir = cluster.nodes[0].data_dir().to_owned();
    let Some(disk) = small_disk::SmallDisk::under(&dir, 64) else {
        return testkit::skip_unsupported("no disk can be mounted here");
    };
    tar("-xzf", "0.1.0", "v1", &dir);
    let data = || ["pd", "store"].map(|part| read_all(&dir.join(part)));
    let before = data();
    let wal_bytes: usize = read_all(&dir.join("store/engine/log")).values().map(Vec::len).sum();
    // The copy fails in the first case, and the migration in the second.
    for free in [0, wal_bytes + (128 << 10)] {
        disk.fill(free as u64);
        cluster.nodes[0].start();
        assert_eq!(cluster.nodes[0].must_exit().code(), Some(2));
        assert!(data() == before, "{}", cluster.logs());
        disk.free();
    }
    cluster.start_all();
}

#[test]
fn an_upgrade_that_was_killed_between_its_renames_starts_again() {
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &[]);
    let dir = cluster.nodes[0].data_dir().to_owned();
    std::fs::create_dir(&dir).unwrap();
    tar("-xzf", "0.1.0", "v1", &dir);
    std::fs::rename(dir.join("store/engine"), dir.join("store/engine.replaced")).unwrap();
    std::fs::create_dir(dir.join("store/engine.upgrading")).unwrap();
    cluster.start_all();
    assert_eq!(cluster.nodes[0].regions(), 2);
    assert!(!dir.join("store/engine.replaced").exists() && !dir.join("store/engine.upgrading").exists());
}
