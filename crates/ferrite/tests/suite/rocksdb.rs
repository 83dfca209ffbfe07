//! Stores that a release has kept in RocksDB: every build rejects them, and a build with the feature `rocksdb` converts them.
//!
//! Each fixture is one node of a killed cluster. The first node also runs PD, and the last one has missed the latest writes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bytes::Bytes;
use client::{ClientOptions, RawClient, TxnClient, TxnOptions};
use test_cluster::compat::{ctl, fixture, read_all, released, released_version, tar};
use test_cluster::{Cluster, Host, Part, TIMEOUT, ferrite};

const RELEASES: [&str; 2] = ["0.1.0", "0.6.0"];
const PARTS: [Part; 3] = [Part::Both, Part::Store, Part::Store];
const KEYS: usize = 120;
/// The last node misses this round of changes.
const LAST_ROUND: usize = 2;

/// The first round overflows a memtable. The others overwrite and delete keys, and stay in RocksDB's WAL.
fn changes(kind: &str, round: usize) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
    (0..KEYS).step_by([1, 5, 7][round]).map(move |n| {
        let value = format!("{kind} {round} {n};").repeat(if round == 0 { [1, 50, 4000][n % 3] } else { 30 });
        (format!("key-{n:03}").into(), (round == 0 || n % 2 == 0).then(|| value.into()))
    })
}

async fn connect(cluster: &Cluster) -> (RawClient, TxnClient) {
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let raw = RawClient::connect(&cluster.endpoints(), options.clone()).await.unwrap();
    (raw, TxnClient::connect(&cluster.endpoints(), options).await.unwrap())
}

fn offline(binary: &str, args: &[&str], data_dir: &Path) -> Output {
    let mut command = Command::new(binary);
    command.args(["ctl", "offline"]).args(args).arg(data_dir);
    command.env_remove("FERRITE_CONFIG").output().unwrap()
}

/// Returns the applied index and a digest of each region.
fn digests(binary: &str, data_dir: &Path) -> String {
    let output = offline(binary, &["digest", "--json"], data_dir);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn unpack(release: &str) -> Cluster {
    let cluster = Cluster::stopped(Host::on_loopback(PARTS.len()), &PARTS, &[]);
    for (node, number) in cluster.nodes.iter().zip(1..) {
        tar("-xzf", release, &format!("rocksdb-{number}"), node.data_dir());
    }
    cluster
}

/// The files below `dir`, by their relative paths. A data directory's `LOCK` names the process that held it last.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = read_all(dir).into_iter().filter(|(path, _)| *path != dir.join("LOCK"));
    BTreeMap::from_iter(files.map(|(path, bytes)| (path.strip_prefix(dir).unwrap().to_owned(), bytes)))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "rewrites the fixtures with a released binary that was built with `--features rocksdb`"]
async fn write_stores() {
    let (release, config) = (released_version(), tempfile::NamedTempFile::new().unwrap());
    let text = "[engine]\nkind = 'rocksdb'\nmemtable-size = '1MiB'\n[raft-log]\nfile-size = '1MiB'\n";
    std::fs::write(&config, text).unwrap();
    let args = ["--config", config.path().to_str().unwrap()];
    let mut cluster = Cluster::stopped(Host::on_loopback(PARTS.len()), &PARTS, &args);
    cluster.nodes.iter_mut().for_each(|node| node.set_binary(&released()));
    cluster.start_all();
    ctl(&released(), &cluster, &["region", "--split-at", "key-060"], "");
    let is_replicated = || {
        let regions = ctl(&released(), &cluster, &["region", "--json"], "");
        let voters = |line: &str| {
            serde_json::from_str::<serde_json::Value>(line).unwrap()["voters"]
                .as_array()
                .map(Vec::len)
        };
        regions.lines().map(voters).eq([Some(3); 2])
    };
    cluster.wait_until("both regions have three voters", is_replicated).unwrap();

    let (raw, txn) = connect(&cluster).await;
    // Enough keys for a range tombstone.
    raw.batch_put((0..300).map(|n| (format!("key-range-{n}"), "deleted")))
        .await
        .unwrap();
    for round in 0..=LAST_ROUND {
        if round == LAST_ROUND {
            raw.delete_range("key-range".."key-rangf").await.unwrap();
            cluster.nodes[2].kill();
        }
        for (key, value) in changes("raw", round) {
            match value {
                Some(value) => raw.put(key, value).await.unwrap(),
                None => raw.delete(key).await.unwrap(),
            }
        }
        for change in changes("txn", round) {
            txn.write(vec![change], TxnOptions::default()).await.unwrap();
        }
    }
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let mut expected = String::new();
    for (node, number) in cluster.nodes.iter().zip(1..) {
        tar("-czSf", &release, &format!("rocksdb-{number}"), node.data_dir());
        // This recovers the directory, so it comes last.
        expected += &digests(&released(), node.data_dir());
    }
    // The migration of 0.1.0's raw pairs changes the digests.
    if release != "0.1.0" {
        std::fs::write(fixture(&format!("{release}/rocksdb-digests.txt")), expected).unwrap();
    }
}

#[test]
fn an_unconverted_store_is_rejected_with_instructions_and_stays_unchanged() {
    for release in RELEASES {
        let mut cluster = unpack(release);
        // One node with PD, and one without.
        for node in &mut cluster.nodes[..2] {
            let dir = node.data_dir().to_owned();
            let before = files(&dir);
            let must_instruct = |code: Option<i32>, text: &str| {
                let command = format!("`ferrite ctl offline convert-rocksdb {}`", dir.display());
                assert!(text.contains("--features rocksdb") && text.contains(&command), "{text}");
                assert!(code == Some(2) && files(&dir) == before, "{release}: {code:?}, {text}");
            };
            node.start();
            must_instruct(node.must_exit().code(), &node.log());
            for command in ["regions"]
                .into_iter()
                .chain((!cfg!(feature = "rocksdb")).then_some("convert-rocksdb"))
            {
                let output = offline(ferrite(), &[command], &dir);
                must_instruct(output.status.code(), &String::from_utf8_lossy(&output.stderr));
            }
        }
    }
}

#[cfg(feature = "rocksdb")]
mod conversion {
    use client::ScanOptions;
    use futures::TryStreamExt;
    use kv_server::disk::data_dir::DataDir;

    use super::*;

    fn expected(kind: &str) -> Vec<(Bytes, Bytes)> {
        let latest = BTreeMap::from_iter((0..=LAST_ROUND).flat_map(|round| changes(kind, round)));
        latest.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
    }

    fn must_convert(data_dir: &Path, code: i32, message: &str) {
        let output = offline(ferrite(), &["convert-rocksdb"], data_dir);
        let has_message = String::from_utf8_lossy(&output.stderr).contains(message);
        assert!(output.status.code() == Some(code) && has_message, "{output:?}");
    }

    fn converted(release: &str) -> Cluster {
        let cluster = unpack(release);
        for dir in cluster.nodes.iter().map(|node| node.data_dir()) {
            let original = files(&dir.join("store/engine"));
            must_convert(dir, 0, "copied and compared");
            must_convert(dir, 0, "the store does not use RocksDB");
            assert!(files(&dir.join("store/engine.rocksdb")) == original);
        }
        cluster
    }

    /// A start would hide a lost WAL, because it applies the Raft log again.
    #[test]
    fn a_converted_store_has_what_the_release_read_from_its_ssts_and_its_wal() {
        let cluster = converted("0.6.0");
        let found = String::from_iter(cluster.nodes.iter().map(|node| digests(ferrite(), node.data_dir())));
        assert_eq!(found, std::fs::read_to_string(fixture("0.6.0/rocksdb-digests.txt")).unwrap());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn converted_stores_rejoin_with_their_raft_logs_and_serve_all_data() {
        for release in RELEASES {
            let mut cluster = converted(release);
            cluster.start_all();
            let (raw, txn) = connect(&cluster).await;
            let write_to_both_regions = async || {
                let keys = ["a", "z"].map(|key| (key.into(), Some("written".into())));
                txn.write(keys.into(), TxnOptions::default()).await.unwrap();
            };
            // The first write makes the first store current. The second needs the store that lagged.
            write_to_both_regions().await;
            cluster.nodes[1].kill();
            write_to_both_regions().await;

            let all = || ScanOptions {
                limit: 10 * KEYS,
                ..ScanOptions::default()
            };
            let pairs: Vec<_> = raw.scan("k".."l", all()).try_collect().await.unwrap();
            assert!(pairs == expected("raw"), "{release}: {} raw pairs differ", pairs.len());
            let snapshot = txn.snapshot(txn.timestamp().await.unwrap());
            let pairs: Vec<_> = snapshot.scan("k".."l", all()).try_collect().await.unwrap();
            assert!(
                pairs == expected("txn"),
                "{release}: {} transactional pairs differ",
                pairs.len()
            );
            for node in [&cluster.nodes[0], &cluster.nodes[2]] {
                let metrics = node.page("/metrics").unwrap();
                let mut snapshots = metrics
                    .lines()
                    .filter(|line| line.starts_with("ferrite_server_raft_snapshots_total"));
                assert!(snapshots.all(|line| line.ends_with(" 0")), "{release}: {}", node.log());
            }
        }
    }

    #[test]
    fn a_store_that_is_running_or_corrupt_is_not_converted() {
        let cluster = unpack("0.6.0");
        let dir = cluster.nodes[0].data_dir();
        let must_fail = |message| {
            let before = files(dir);
            must_convert(dir, 2, message);
            assert!(files(dir) == before && !dir.join("store/engine.converting").exists());
        };
        let running = DataDir::open(dir, base::ByteSize(0)).unwrap();
        must_fail("the server is running");
        drop(running);

        let ssts = read_all(&dir.join("store/engine")).into_iter();
        let ssts = ssts.filter(|(path, _)| path.extension().is_some_and(|extension| extension == "sst"));
        let (path, mut bytes) = ssts.max_by_key(|(_, bytes)| bytes.len()).unwrap();
        bytes[100] ^= 1;
        std::fs::write(path, bytes).unwrap();
        must_fail("checksum mismatch");
    }
}
