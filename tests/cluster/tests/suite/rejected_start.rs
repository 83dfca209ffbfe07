//! A start that is rejected leaves the data directory as it was.
//!
//! The tests compare the names, permissions and contents of everything below the directory. Only the file `LOCK` at its top is
//! left out: a process creates it, and writes its ID there, before it reads any data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use engine::{Batch, Cf, keys};
use prost::Message;
use proto::ferrite_raft::StoreIdent;
use tempfile::NamedTempFile;
use test_cluster::{Cluster, Host, Node, Part, TIMEOUT, Wait};

const V2: [&str; 2] = ["--api-version", "v2"];
/// Timings that conflict with the default ones of another store.
const LONG_LEASE: &str = "[raft]\nelection-ticks = 50\nlease = '4s'";

/// The mode and the contents of each file and directory.
type Tree = BTreeMap<PathBuf, (u32, Vec<u8>)>;

fn tree(dir: &Path) -> Tree {
    let (mut found, mut unread) = (Tree::new(), vec![dir.to_owned()]);
    while let Some(parent) = unread.pop() {
        for entry in fs::read_dir(parent).unwrap() {
            let path = entry.unwrap().path();
            let contents = if path.is_dir() {
                unread.push(path.clone());
                Vec::new()
            } else {
                fs::read(&path).unwrap()
            };
            let mode = path.metadata().unwrap().permissions().mode();
            found.insert(path, (mode, contents));
        }
    }
    found.remove(&dir.join("LOCK"));
    found
}

#[track_caller]
fn must_be_unchanged(dir: &Path, before: &Tree, case: &str) {
    let after = tree(dir);
    let paths = before.keys().chain(after.keys());
    let changed: BTreeSet<_> = paths.filter(|path| before.get(*path) != after.get(*path)).collect();
    assert!(changed.is_empty(), "{case} changed {changed:#?}");
}

/// Starts `node` with its usual command, which must fail with `reason` and change nothing.
#[track_caller]
pub fn must_reject(node: &mut Node, reason: &str) {
    fs::create_dir_all(node.data_dir()).unwrap();
    let before = tree(node.data_dir());
    node.start();
    assert_eq!(node.must_exit().code(), Some(2), "{reason}");
    let log = node.log();
    assert!(
        log.lines().last().is_some_and(|line| line.contains(reason)),
        "expected {reason:?}"
    );
    must_be_unchanged(node.data_dir(), &before, reason);
}

/// Sets the flags of `node` and its configuration, which lasts as long as the result. Ports that `flags` omits are free ones.
fn configure(node: &mut Node, flags: &str, toml: &str) -> NamedTempFile {
    let config = config_file(toml);
    let mut line = format!(
        "server --config {} --status-addr {} {flags}",
        config.path().display(),
        node.status
    );
    for (flag, address) in [("--addr", "127.0.0.1:0".to_owned()), ("--pd-addr", node.pd_addr.to_string())] {
        if !flags.contains(flag) {
            line = format!("{} {flag} {address}", line.trim_end());
        }
    }
    node.set_command(test_cluster::ferrite(), &line);
    config
}

#[track_caller]
fn must_reject_with(node: &mut Node, flags: &str, toml: &str, reason: &str) {
    let _config = configure(node, flags, toml);
    must_reject(node, reason);
}

fn config_file(toml: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, toml).unwrap();
    file
}

/// The setting `option` for a master key that consists of `digit`.
fn key(option: &str, digit: &str) -> String {
    let key = digit.repeat(64);
    format!("security.encryption.{option} = {{ type = 'command', command = ['echo', '{key}'] }}\n")
}

/// The data of each release on API V2, as a stopped single-node database.
fn releases() -> Vec<Cluster> {
    let fixtures = fs::read_dir(test_cluster::releases()).unwrap();
    let archives = fixtures.map(|entry| entry.unwrap().path().join("v2.tar.gz"));
    let archives: BTreeSet<_> = archives.filter(|archive| archive.exists()).collect();
    assert!(archives.len() >= 2, "{archives:?}");
    let unpack = |archive: PathBuf| {
        let cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &V2);
        let dir = cluster.nodes[0].data_dir();
        fs::create_dir_all(dir).unwrap();
        must_run(
            Command::new("tar")
                .args(["--no-same-owner", "-xzf"])
                .arg(archive)
                .arg("-C")
                .arg(dir),
        );
        cluster
    };
    archives.into_iter().map(unpack).collect()
}

fn must_run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

fn replace_dir(target: &Path, source: &Path) {
    fs::remove_dir_all(target).unwrap();
    must_run(Command::new("cp").arg("-a").args([source, target]));
}

#[test]
fn wrong_cluster() {
    let mut other = Cluster::one(&V2);
    let join = format!("--api-version v2 --join {}", other.endpoints()[0]);
    let mut releases = releases();
    for release in &mut releases {
        let node = &mut release.nodes[0];
        must_reject_with(node, &join, "", "belongs to cluster");
        must_reject_with(node, &join, &key("master-key", "7"), "belongs to cluster");
        fs::remove_dir_all(node.data_dir().join("pd")).unwrap();
        must_reject_with(node, "--api-version v2", "", "but no PD data");
        must_reject_with(node, "--role pd", &key("master-key", "7"), "but no PD data");
        must_reject_with(node, &format!("{join} --role all"), "", "but no PD data");
    }
    other.nodes[0].stop();
    for release in &mut releases {
        let node = &mut release.nodes[0];
        fs::create_dir(node.data_dir().join("pd")).unwrap();
        replace_dir(&node.data_dir().join("pd"), &other.nodes[0].data_dir().join("pd"));
        must_reject_with(node, "--api-version v2", "", "belongs to cluster");
    }
}

#[test]
#[ignore = "slow: repeats a start on the data of each release"]
fn wrong_api_version() {
    for mut release in releases() {
        let node = &mut release.nodes[0];
        must_reject_with(node, "--api-version v1", "", "store holds data of API version v2");
    }
    let mut cluster = Cluster::one(&V2);
    cluster.must_ctl(&["--keyspace", "DEFAULT", "put", "key", "value"]);
    let mut new = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &[]);
    let (join, reason) = (
        format!("--join {}", cluster.endpoints()[0]),
        "the cluster holds data of API version v2",
    );
    must_reject_with(&mut new.nodes[0], &join, "", reason);
    must_reject_with(&mut new.nodes[0], &format!("{join} --role all"), "", reason);
    assert_eq!(cluster.ctl_json(&["member"]).len(), 1, "the rejected node has not joined PD");

    let node = &mut cluster.nodes[0];
    node.stop();
    fs::remove_dir_all(node.data_dir().join("store")).unwrap();
    must_reject_with(node, "--api-version v1", "", reason);
}

#[test]
#[ignore = "slow: repeats a start on the data of each release"]
fn port_in_use_or_invalid_configuration() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    for mut release in releases() {
        let node = &mut release.nodes[0];
        for flag in ["--addr", "--pd-addr"] {
            must_reject_with(node, &format!("--api-version v2 {flag} {taken}"), "", "is in use");
        }
        must_reject_with(node, "--api-version v2", &format!("pd.peer-addr = '{taken}'"), "is in use");
        must_reject_with(node, "--api-version v2", "pd.replicas = 2", "pd.replicas = 2");
    }
}

#[test]
#[ignore = "slow: repeats a start on the data of each release"]
fn newer_format_of_the_engine_or_of_pd() {
    let crc32 = |bytes: &[u8]| {
        let shift = |crc: u32, _| (crc >> 1) ^ (0xedb8_8320 * (crc & 1));
        !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
    };
    for mut release in releases() {
        let node = &mut release.nodes[0];
        let path = node.data_dir().join("store/engine/FORMAT");
        let format = fs::read(&path).unwrap();
        fs::write(&path, "ferrite engine 99\n").unwrap();
        must_reject_with(node, "--api-version v2", "", "ferrite engine 99");
        fs::write(&path, format).unwrap();

        let path = node.data_dir().join("pd/log");
        let mut log = fs::read(&path).unwrap();
        log[8..12].copy_from_slice(&99_u32.to_le_bytes());
        let checksum = crc32(&log[..12]);
        log[12..16].copy_from_slice(&checksum.to_le_bytes());
        fs::write(&path, log).unwrap();
        must_reject_with(node, "--api-version v2", "", "has format 99");
    }
}

#[test]
fn newer_format_of_the_store() {
    let mut cluster = Cluster::one(&[]);
    let node = &mut cluster.nodes[0];
    node.stop();
    let engine = engine::open(&node.data_dir().join("store/engine"), &Default::default()).unwrap();
    let ident = StoreIdent::decode(engine.get(Cf::Local, keys::STORE_IDENT).unwrap().unwrap()).unwrap();
    let mut batch = Batch::new();
    batch.put(
        Cf::Local,
        keys::STORE_IDENT,
        StoreIdent { format: 99, ..ident }.encode_to_vec(),
    );
    engine.write(batch).and_then(|()| engine.sync()).unwrap();
    drop(engine);
    must_reject(node, "has format 99");
}

#[test]
fn wrong_master_key_or_a_change_of_the_key_in_the_wrong_cluster() {
    let config = config_file(&key("master-key", "7"));
    let mut cluster = Cluster::one(&["--config", config.path().to_str().unwrap()]);
    let node = &mut cluster.nodes[0];
    node.kill();
    must_reject_with(node, "", "", "master key");
    must_reject_with(node, "", &key("master-key", "8"), "master key");

    let other = Cluster::one(&[]);
    let change = key("master-key", "8") + &key("previous-master-key", "7");
    must_reject_with(
        node,
        &format!("--join {}", other.endpoints()[0]),
        &change,
        "belongs to cluster",
    );
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn copy_of_a_running_store() {
    for (mut original, mut copy) in releases().into_iter().zip(releases()) {
        original.start_all();
        let join = format!("--api-version v2 --join {}", original.endpoints()[0]);
        must_reject_with(&mut copy.nodes[0], &join, "", "is a copy of a node that is still running");
    }
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn rolled_back_pd() {
    let mut cluster = Cluster::start(&[Part::Pd], &[]);
    let (pd_dir, old) = (cluster.nodes[0].data_dir().join("pd"), tempfile::tempdir().unwrap());
    cluster.nodes[0].stop();
    replace_dir(old.path(), &pd_dir);
    let _config = configure(&mut cluster.nodes[0], "", "");
    cluster.start_all();
    cluster.nodes[0].stop();
    replace_dir(&pd_dir, old.path());
    must_reject(&mut cluster.nodes[0], "PD's data is older than this store's");
}

#[test]
fn removed_store_or_conflict_with_another_store() {
    let config = config_file("pd.replicas = 1");
    let mut cluster = Cluster::one(&["--config", config.path().to_str().unwrap()]);
    let join = format!("--join {}", cluster.endpoints()[0]);
    let address = cluster.nodes[0].report()["stores"][0]["address"].as_str().unwrap().to_owned();
    let mut new = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &[]);
    let taken = format!("{join} --advertise-addr {address}");
    must_reject_with(&mut new.nodes[0], &taken, "", "belongs to store");
    must_reject_with(&mut new.nodes[0], &join, LONG_LEASE, "raft.lease = 4000ms");

    cluster.add_store().must_be_ready();
    let id = cluster.nodes[0].store_id().to_string();
    cluster.nodes[0].stop();
    let flags = format!("--addr {address}");
    must_reject_with(&mut cluster.nodes[0], &flags, LONG_LEASE, "raft.lease = 4000ms");
    let _config = configure(&mut cluster.nodes[0], &flags, "");
    cluster.nodes[0].start();
    cluster.nodes[0].must_be_ready();

    cluster.must_ctl(&["store", "drain", &id]);
    let is_removed = || cluster.ctl_json(&["store"]).iter().any(|store| store["state"] == "removed");
    Wait::up_to(4 * TIMEOUT)
        .every_ms(100)
        .must_hold("the store is removed", is_removed);
    // With its PD member, the process runs without the store.
    cluster.nodes[0].kill();
    let dir = cluster.nodes[0].data_dir().join("store");
    let before = tree(&dir);
    cluster.nodes[0].start();
    cluster.nodes[0].must_be_ready();
    must_be_unchanged(&dir, &before, "the start of PD");
    replace_dir(new.nodes[0].data_dir(), cluster.nodes[0].data_dir());
    must_reject_with(&mut new.nodes[0], &join, "", "store was removed from the cluster");
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn one_of_three_combined_nodes() {
    let mut cluster = Cluster::start(&[Part::Both; 3], &[]);
    let mut copy = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &[]);
    cluster.nodes[2].stop();
    cluster.must_ctl(&["debug", "tso"]);
    must_reject_with(&mut cluster.nodes[2], "", LONG_LEASE, "raft.lease = 4000ms");

    fs::create_dir_all(copy.nodes[0].data_dir()).unwrap();
    replace_dir(copy.nodes[0].data_dir(), cluster.nodes[2].data_dir());
    let _config = configure(&mut cluster.nodes[2], "", "");
    cluster.nodes[2].start();
    cluster.nodes[2].must_be_ready();
    must_reject_with(&mut copy.nodes[0], "", "", "pd is a copy of a node that is still running");
}
