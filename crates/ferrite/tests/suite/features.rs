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

use test_cluster::Cluster;

fn timestamp(cluster: &Cluster) -> u64 {
    let row = test_cluster::row(&cluster.must_run("debug tso --json"));
    row["ts"].as_u64().unwrap()
}
