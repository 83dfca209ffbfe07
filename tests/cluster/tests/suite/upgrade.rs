//! Rolling upgrades and rollbacks.
//!
//! The old nodes run the binary in `FERRITE_RELEASED`, which `cargo xtask cluster upgrade` sets. Without it, they run this build
//! at the previous cluster level. This build would accept its own new formats, so [`forms`] compares what the nodes write and
//! send with what the previous release knows.

mod architectures;
mod forms;
mod full_disk;
mod gates;
mod load;
mod rollback;
mod rolling;
mod tap;

use std::process::Command;

use base::ClusterLevel;
use client::{Api, ClientOptions, RawClient, TxnClient};
use test_cluster::compat::*;
use test_cluster::{Cluster, Host, Launch, Node, Part, TIMEOUT, ferrite};

/// The releases whose forms are recorded, in ascending order.
const RECORDED: [&str; 2] = ["0.4.0", "0.5.0"];
const PREVIOUS: &str = RECORDED[RECORDED.len() - 1];

/// Returns the argument of `env` with which this build creates a cluster at the level of `release`.
fn at_level_of(release: &str) -> String {
    let levels_back = u32::from(ClusterLevel::NEWEST) - level_of(release);
    format!("FERRITE_TEST_PREVIOUS_LEVEL={levels_back}")
}

fn has_release() -> bool {
    std::env::var_os("FERRITE_RELEASED").is_some()
}

fn old_binary() -> String {
    if has_release() { released() } else { ferrite().to_owned() }
}

fn old_level() -> u32 {
    if has_release() {
        level_of(&released_version())
    } else {
        ClusterLevel::PREVIOUS.into()
    }
}

/// Starts a cluster of [`old_binary`] at [`old_level`]. `config` names a fixture.
fn old_cluster(parts: &[Part], config: &str) -> Cluster {
    if has_release() {
        return released_cluster(parts, "v1", config);
    }
    let mut launch = Launch::for_tests(&["--config", fixture(config).to_str().unwrap()]);
    launch.wrapper.extend(["env".into(), at_level_of(PREVIOUS)]);
    let mut cluster = launch.stopped(parts).unwrap();
    cluster.start_all();
    cluster
}

/// Checks that the old release could open the directory of a stopped node.
fn must_have_old_formats(node: &Node) {
    if let Some(release) = RECORDED.into_iter().find(|release| level_of(release) == old_level()) {
        let mut forms = forms::Forms::default();
        forms.add_directory(node.data_dir());
        forms.must_be_known_to(release);
    }
}

/// Checks that a node of a real release prevents the end of the upgrade.
fn must_wait_for_release(cluster: &Cluster) {
    if has_release() {
        must_exit(cluster, &["upgrade", "finish", "--yes"], 2, "runs an older release");
    }
}

async fn connect(cluster: &Cluster) -> (RawClient, TxnClient) {
    let options = ClientOptions {
        api: Api::V1,
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let raw = RawClient::connect(&cluster.endpoints(), options.clone()).await.unwrap();
    (raw, TxnClient::connect(&cluster.endpoints(), options).await.unwrap())
}
