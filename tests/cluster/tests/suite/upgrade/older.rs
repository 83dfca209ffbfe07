//! A cluster below the oldest level that this build supports cannot be upgraded node by node, but only as a whole.
//!
//! Such a cluster runs a release before the previous one, or the previous one with an unfinished upgrade. This build's `ctl` and
//! client do not support it, so the release's own `ctl` makes all requests to it.

use base::level::TooOld;
use serde_json::Value;

use super::*;
use crate::rejected_start::must_reject;

const COMBINED: [Part; 3] = [Part::Both; 3];
const SEPARATE: [Part; 4] = [Part::Pd, Part::Store, Part::Store, Part::Store];

/// Starts a cluster of the release with two regions, and writes round 0.
fn older_cluster(parts: &[Part]) -> Cluster {
    let mut launch = Launch::for_tests(&["--config", fixture("small.toml").to_str().unwrap()]);
    if released_version() == PREVIOUS {
        launch.wrapper.extend(["env".into(), AT_PREVIOUS_LEVEL.into()]);
    }
    let mut cluster = launch.stopped(parts).unwrap();
    cluster.nodes.iter_mut().for_each(|node| node.set_binary(&released()));
    cluster.start_all();
    wait_until("the region has three voters", || {
        let regions = ctl(&released(), &cluster, &["region", "--json"], "");
        let has_three = |line| serde_json::from_str::<Value>(line).unwrap()["voters"][2].is_number();
        !regions.is_empty() && regions.lines().all(has_three)
    });
    ctl(&released(), &cluster, &["region", "--txn", "--split-at", "m"], "");
    write(&released(), &cluster, 0);
    cluster
}

/// A key in each region, with its raw and its transactional value.
fn records(round: usize) -> [[String; 3]; 2] {
    ["a", "z"].map(|prefix| [prefix, "raw", &"txn".repeat(100)].map(|text| format!("{text}{round}")))
}

/// Earlier releases use raw keys by default.
fn raw_flag(binary: &str) -> &'static [&'static str] {
    if binary == ferrite() { &["--raw"] } else { &[] }
}

fn write(binary: &str, cluster: &Cluster, round: usize) {
    let mut script = "begin\n".to_owned();
    for [key, raw, txn] in records(round) {
        ctl(binary, cluster, &[&["put", &key, &raw], raw_flag(binary)].concat(), "");
        script += &format!("put {key} {txn}\n");
    }
    ctl(binary, cluster, &["txn"], &(script + "commit\n"));
}

/// Writes round 1, reads both rounds, and compares the replicas.
fn must_work(binary: &str, cluster: &Cluster) {
    write(binary, cluster, 1);
    for [key, raw, txn] in (0..2).flat_map(records) {
        assert_eq!(
            ctl(binary, cluster, &[&["get", &key], raw_flag(binary)].concat(), "").trim(),
            raw
        );
        assert!(ctl(binary, cluster, &["txn"], &format!("begin\nget {key}\nrollback\n")).contains(&txn));
    }
    ctl(binary, cluster, &["region", "--compare"], "");
}

fn check_one_new_node(parts: &[Part], node: usize) {
    let mut cluster = older_cluster(parts);
    let node = &mut cluster.nodes[node];
    node.stop();
    node.set_binary(ferrite());
    must_reject(node, &TooOld { subject: String::new() }.to_string());
    node.set_binary(&released());
    node.start();
    node.must_be_ready();
    must_work(&released(), &cluster);
    cluster.check_alive().unwrap();
}

#[test]
#[ignore = "requires the binary of a release; `cargo xtask cluster upgrade` runs it"]
fn one_new_combined_node_exits_and_changes_nothing() {
    check_one_new_node(&COMBINED, 2);
}

#[test]
#[ignore = "requires the binary of a release; `cargo xtask cluster upgrade` runs it"]
fn one_new_store_exits_and_changes_nothing() {
    check_one_new_node(&SEPARATE, 3);
}

#[test]
#[ignore = "requires the binary of a release; `cargo xtask cluster upgrade` runs it"]
fn one_new_pd_member_without_peers_exits_and_changes_nothing() {
    check_one_new_node(&SEPARATE, 0);
}

#[test]
#[ignore = "requires the binary of a release; `cargo xtask cluster upgrade` runs it"]
fn a_stopped_cluster_continues_with_this_build() {
    for parts in [&COMBINED[..], &SEPARATE] {
        let mut cluster = older_cluster(parts);
        for node in cluster.nodes.iter_mut().rev() {
            node.stop();
            node.set_binary(ferrite());
        }
        cluster.start_all();
        must_work(ferrite(), &cluster);
        assert_eq!(level(&cluster), old_level());
        must_finish_upgrade(&cluster);
        must_work(ferrite(), &cluster);
    }
}
