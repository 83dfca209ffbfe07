//! One short test for each feature in the README's table, written as an operator would try it.
//!
//! Other modules cover the remaining rows: `own_client` the raw API, transactions, watches and moving data, and
//! `wire::coprocessor` the push-down of SQL. Deployment needs other programs.

mod availability;
mod certificates;
mod locks;
mod monitoring;
mod recovery;
mod security;

use std::process::Output;

use serde_json::Value;
use test_cluster::Cluster;

/// Runs `ferrite ctl` with the words of `line`, and a timeout that suits a busy machine.
fn try_ctl(cluster: &Cluster, line: &str) -> Output {
    cluster.ctl(&Vec::from_iter(["--timeout", "60s"].into_iter().chain(line.split(' '))))
}

/// Returns what a successful command has printed.
#[track_caller]
fn ctl(cluster: &Cluster, line: &str) -> String {
    let output = try_ctl(cluster, line);
    assert!(output.status.success(), "`{line}`: {output:?}\n{}", cluster.logs());
    String::from_utf8(output.stdout).unwrap()
}

fn timestamp(cluster: &Cluster) -> u64 {
    let row: Value = serde_json::from_str(&ctl(cluster, "tso --json")).unwrap();
    row["ts"].as_u64().unwrap()
}
