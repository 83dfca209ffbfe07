//! Compatibility with releases 0.1.0 (commit c9b6826), 0.2.0 (commit 5c103c48) and 0.3.0 (commit 616ad68f): their data,
//! configuration files, servers and clients.
//!
//! The ignored tests need the `ferrite` binary of a release in `FERRITE_RELEASED`.

mod data;
mod formats;
mod level;
mod load;
mod rollback;
mod upgrade;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use base::MonoTime;
use client::{Api, ClientOptions, RawClient, TxnClient};
use test_cluster::{Cluster, Host, Part, TIMEOUT};

const CURRENT: &str = env!("CARGO_BIN_EXE_ferrite");
const RELEASES: [&str; 3] = ["0.1.0", "0.2.0", "0.3.0"];

fn released() -> String {
    std::env::var("FERRITE_RELEASED").expect("FERRITE_RELEASED names the ferrite binary of a release")
}

fn fixture(path: &str) -> PathBuf {
    test_cluster::releases().join(path)
}

/// Packs (`-czSf`) or unpacks (`-xzf`) a fixture.
fn tar(flags: &str, release: &str, name: &str, dir: &Path) {
    std::fs::create_dir_all(dir).unwrap();
    let mut tar = Command::new("tar");
    tar.arg(flags)
        .arg(fixture(&format!("{release}/{name}.tar.gz")))
        .arg("-C")
        .arg(dir)
        .arg(".");
    assert!(tar.status().unwrap().success());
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

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = MonoTime::now() + TIMEOUT;
    while !holds() {
        assert!(MonoTime::now() < deadline, "timed out waiting until {what}");
        std::thread::park_timeout(Duration::from_millis(200));
    }
}

/// `config` names a fixture. Each has small memtables and Raft logs, so that SSTs and Raft snapshots occur.
fn stopped_cluster(parts: &[Part], api_version: &str, config: &str) -> Cluster {
    let config = fixture(config);
    let args = ["--api-version", api_version, "--config", config.to_str().unwrap()];
    Cluster::stopped(Host::on_loopback(parts.len()), parts, &args)
}

/// Starts a cluster of the released binary.
fn released_cluster(parts: &[Part], api_version: &str, config: &str) -> Cluster {
    let mut cluster = stopped_cluster(parts, api_version, config);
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

/// Runs `ctl` of this version, which must exit with `code` and print `message` to standard error.
fn must_exit(cluster: &Cluster, args: &[&str], code: i32, message: &str) {
    let output = cluster.ctl(&[&["--timeout", "30s"], args].concat());
    let has_message = String::from_utf8_lossy(&output.stderr).contains(message);
    assert!(output.status.code() == Some(code) && has_message, "ctl {args:?}: {output:?}");
}

/// Returns the cluster level, after checking that the exit code of `ctl upgrade` agrees with its output.
fn level(cluster: &Cluster) -> u64 {
    let output = cluster.ctl(&["upgrade", "--json", "--timeout", "30s"]);
    let state = test_cluster::rows(&output).pop().unwrap_or_else(|| panic!("{output:?}"));
    assert_eq!(output.status.success(), state["state"] == "finished", "{output:?}");
    state["level"].as_u64().unwrap()
}

fn must_finish_upgrade(cluster: &Cluster) {
    let output = ctl(
        CURRENT,
        cluster,
        &["upgrade", "finish", "--yes", "--wait", "30s", "--json"],
        "",
    );
    let state: serde_json::Value = serde_json::from_str(&output).unwrap();
    let nodes = state["nodes"].as_array().unwrap();
    assert!(!nodes.is_empty() && nodes.iter().all(|node| node["recorded"] == 4), "{state}");
}

/// Each fixture is a release's `--print-config`, which sets every key.
#[test]
fn every_released_configuration_key_keeps_its_value() {
    for release in RELEASES {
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
