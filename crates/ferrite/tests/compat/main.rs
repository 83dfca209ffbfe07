//! Compatibility with releases 0.1.0 (commit c9b6826) and 0.2.0 (commit 5c103c48): their data, configuration files, servers and
//! clients.
//!
//! The ignored tests need the `ferrite` binary of a release in `FERRITE_RELEASED`.

#[path = "../common/mod.rs"]
mod common;
mod data;
#[path = "../common/small_disk.rs"]
mod small_disk;
mod upgrade;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use client::{Api, ClientOptions, RawClient, TxnClient};
use common::{Cluster, Host, Part, TIMEOUT};

const CURRENT: &str = env!("CARGO_BIN_EXE_ferrite");

fn released() -> String {
    std::env::var("FERRITE_RELEASED").expect("FERRITE_RELEASED names the ferrite binary of a release")
}

fn fixture(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat").join(path)
}

/// Starts a cluster of the released binary, with small memtables and Raft logs, so that SSTs and Raft snapshots occur.
fn released_cluster(nodes: usize, api_version: &str) -> Cluster {
    let config = fixture("small.toml");
    let args = ["--api-version", api_version, "--config", config.to_str().unwrap()];
    let mut cluster = Cluster::stopped(Host::on_loopback(nodes), &vec![Part::Both; nodes], &args);
    cluster.nodes.iter_mut().for_each(|node| node.set_binary(&released()));
    cluster.start_all();
    cluster
}

async fn connect(cluster: &Cluster, api: Api) -> (RawClient, TxnClient) {
    let options = ClientOptions {
        api,
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let raw = RawClient::connect(&cluster.endpoints(), options.clone()).await.unwrap();
    (raw, TxnClient::connect(&cluster.endpoints(), options).await.unwrap())
}

/// Runs `ctl` of `binary`, which must succeed, and returns its output.
fn ctl(binary: &str, cluster: &Cluster, args: &[&str], input: &str) -> String {
    let mut command = Command::new(binary);
    command
        .args(["ctl", "--timeout", "30s", "--pd-addr", &cluster.endpoints().join(",")])
        .args(args);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "ctl {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Each fixture is a release's `--print-config`, which sets every key.
#[test]
fn every_released_configuration_key_keeps_its_value() {
    for release in ["0.1.0", "0.2.0"] {
        check_configuration(fixture(&format!("{release}/all-keys.toml")));
    }
}

fn check_configuration(path: PathBuf) {
    let config = server::config::Config::load(&path, None).unwrap();
    assert_eq!(config.validate(), [""; 0]);
    let released: toml::Table = std::fs::read_to_string(path).unwrap().parse().unwrap();
    let loaded: toml::Table = config.to_toml().parse().unwrap();
    assert!(released.len() >= 8);
    for (section, keys) in &released {
        for (key, value) in keys.as_table().unwrap() {
            assert_eq!(&loaded[section][key], value, "{section}.{key}");
        }
    }
}
