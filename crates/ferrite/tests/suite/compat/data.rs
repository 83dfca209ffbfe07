//! Data directories that the releases wrote open with every value intact.

use base::Ts;
use bytes::Bytes;
use client::{Keyspace, ScanOptions, Ttl, TxnOptions, WatchError, WatchOptions};
use futures::TryStreamExt;

use super::*;

const KEYS: usize = 120;
const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
/// The V1 server was killed once it had acknowledged this many writes of a continuous stream.
const ACKNOWLEDGED: usize = 50;

pub fn api(version: &str) -> Api {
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "rewrites the fixtures with the released binary"]
async fn write_fixtures() {
    let release = released_version();
    for version in ["v1", "v1ttl", "v2"] {
        let mut cluster = released_cluster(&[Part::Both], version, "small.toml");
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
    for release in RELEASES {
        check_fixture(release, version).await;
    }
}

async fn check_fixture(release: &str, version: &str) {
    let mut cluster = stopped_cluster(&[Part::Both], version, "small.toml");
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
        if version != "v1ttl" && matches!(release, "0.1.0" | "0.2.0") {
            check_watches(&txn).await;
        }
        // On API V2, PD adds a boundary after the raw keys.
        let regions = if version == "v2" { 3 } else { 2 };
        let has_all_regions = || cluster.nodes[0].regions() == regions;
        cluster.wait_until("the store has all regions", has_all_regions).unwrap();
        assert_eq!(level(&cluster), oldest_level());
        cluster.nodes[0].kill();
    }
}

/// The releases before 0.3.0 record no range deletions, so a watch can start only after the upgrade.
async fn check_watches(client: &TxnClient) {
    let first_batch = async |after: base::Ts| {
        let options = WatchOptions {
            after: Some(after.into()),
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

#[test]
fn an_upgrade_that_was_killed_between_its_renames_starts_again() {
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &[]);
    let dir = cluster.nodes[0].data_dir().to_owned();
    tar("-xzf", "0.1.0", "v1", &dir);
    std::fs::rename(dir.join("store/engine"), dir.join("store/engine.replaced")).unwrap();
    std::fs::create_dir(dir.join("store/engine.upgrading")).unwrap();
    cluster.start_all();
    assert_eq!(cluster.nodes[0].regions(), 2);
    assert!(!dir.join("store/engine.replaced").exists() && !dir.join("store/engine.upgrading").exists());
}
