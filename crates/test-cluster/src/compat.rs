//! Support for the tests of released data and of rolling upgrades: fixtures, released binaries, and `ferrite ctl upgrade`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Cluster, Ctl, Host, Part, TIMEOUT, ferrite, must};

/// Returns the binary of a release, which `FERRITE_RELEASED` must name.
pub fn released() -> String {
    std::env::var("FERRITE_RELEASED").expect("FERRITE_RELEASED names the ferrite binary of a release")
}

/// Returns the path of a file in `tests/releases`.
pub fn fixture(path: &str) -> PathBuf {
    crate::releases().join(path)
}

/// Packs (`-czSf`) or unpacks (`-xzf`) a fixture. Unpacked files belong to the caller, as `ctl offline` requires.
pub fn tar(flags: &str, release: &str, name: &str, dir: &Path) {
    std::fs::create_dir_all(dir).expect("create the directory");
    let mut tar = Command::new("tar");
    tar.arg(flags)
        .arg(fixture(&format!("{release}/{name}.tar.gz")))
        .args(["--no-same-owner", "-C"])
        .arg(dir)
        .arg(".");
    assert!(tar.status().expect("tar runs").success());
}

/// The contents of all files below `dir`.
pub fn read_all(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir)
        .expect("list the directory")
        .map(|entry| entry.expect("list the directory").path());
    let read = |path: PathBuf| {
        if path.is_dir() {
            read_all(&path)
        } else {
            [(path.clone(), std::fs::read(path).expect("read the file"))].into()
        }
    };
    paths.flat_map(read).collect()
}

/// Polls until `holds` returns true, and panics after [`TIMEOUT`].
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    must(testkit::wait_until(what, TIMEOUT, || Ok(holds().then_some(()))));
}

/// `config` names a fixture. Each has small memtables and Raft logs, so that SSTs and Raft snapshots occur.
pub fn stopped_cluster(parts: &[Part], api_version: &str, config: &str) -> Cluster {
    let config = fixture(config);
    let args = [
        "--api-version",
        api_version,
        "--config",
        config.to_str().expect("the path is UTF-8"),
    ];
    Cluster::stopped(Host::on_loopback(parts.len()), parts, &args)
}

/// Starts a cluster of the released binary.
pub fn released_cluster(parts: &[Part], api_version: &str, config: &str) -> Cluster {
    let mut cluster = stopped_cluster(parts, api_version, config);
    cluster.nodes.iter_mut().for_each(|node| node.set_binary(&released()));
    cluster.start_all();
    cluster
}

/// Runs `ctl` of `binary`, which must succeed, and returns its output.
pub fn ctl(binary: &str, cluster: &Cluster, args: &[&str], input: &str) -> String {
    let ctl = Ctl::of_binary(binary, &cluster.endpoints().join(","));
    ctl.timeout("30s").args(args).input(input).must_succeed()
}

/// Runs `ctl` of this version, which must exit with `code` and print `message` to standard error.
pub fn must_exit(cluster: &Cluster, args: &[&str], code: i32, message: &str) {
    let output = cluster.ctl(&[&["--timeout", "30s"], args].concat());
    let has_message = String::from_utf8_lossy(&output.stderr).contains(message);
    assert!(output.status.code() == Some(code) && has_message, "ctl {args:?}: {output:?}");
}

/// Returns the cluster level, after checking that the exit code of `ctl upgrade` agrees with its output.
pub fn level(cluster: &Cluster) -> u32 {
    let output = cluster.ctl(&["upgrade", "--json", "--timeout", "30s"]);
    let state = crate::rows(&output).pop().unwrap_or_else(|| panic!("{output:?}"));
    assert_eq!(output.status.success(), state["state"] == "finished", "{output:?}");
    state["level"].as_u64().expect("a number") as u32
}

/// Finishes the upgrade, and checks that every node has recorded the newest level.
pub fn must_finish_upgrade(cluster: &Cluster) {
    let output = ctl(
        ferrite(),
        cluster,
        &["upgrade", "finish", "--yes", "--wait", "30s", "--json"],
        "",
    );
    let state: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    let nodes = state["nodes"].as_array().expect("a list");
    assert!(
        !nodes.is_empty() && nodes.iter().all(|node| node["recorded"] == state["newest"]),
        "{state}"
    );
}

/// Returns the version of [`released`]. Release 0.2.0 calls itself 0.1.0, so `FERRITE_RELEASE` overrides it.
pub fn released_version() -> String {
    std::env::var("FERRITE_RELEASE").unwrap_or_else(|_| {
        let output = Command::new(released()).arg("--version").output().expect("the binary runs");
        let text = String::from_utf8_lossy(&output.stdout);
        text.split_whitespace().nth(1).expect("a version").to_owned()
    })
}

/// Returns the level that `release` has introduced, which is its minor version.
pub fn level_of(release: &str) -> u32 {
    let minor = release.split('.').nth(1).and_then(|minor| minor.parse().ok());
    minor.unwrap_or_else(|| panic!("{release} is not a release"))
}
