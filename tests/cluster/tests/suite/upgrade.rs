//! Upgrades of running clusters: rolling ones from the previous release, the way back to it, and those from [`older`] releases.
//!
//! The old nodes run the binary in `FERRITE_RELEASED`, which `cargo xtask cluster upgrade` sets. Without it, they run this build
//! at the previous cluster level. This build would accept its own new formats, so [`forms`] compares what the nodes write and
//! send with what the previous release knows.

mod architectures;
mod forms;
mod full_disk;
mod gates;
mod load;
mod older;
mod rollback;
mod rolling;
mod tap;

use base::ClusterLevel;
use client::{Api, ClientOptions, RawClient, TxnClient};
use test_cluster::compat::*;
use test_cluster::{Cluster, Host, Launch, Node, Part, TIMEOUT, ferrite};

/// The previous release, whose forms are recorded.
const PREVIOUS: &str = "0.6.0";
/// The argument of `env` with which a debug build creates a cluster one level below its own.
pub const AT_PREVIOUS_LEVEL: &str = "FERRITE_TEST_PREVIOUS_LEVEL=1";

fn has_release() -> bool {
    std::env::var_os("FERRITE_RELEASED").is_some()
}

fn old_binary() -> String {
    if has_release() { released() } else { ferrite().to_owned() }
}

fn old_level() -> u32 {
    ClusterLevel::OLDEST.into()
}

/// Starts a cluster of [`old_binary`] at the previous level. `config` names a fixture.
fn old_cluster(parts: &[Part], config: &str) -> Cluster {
    if has_release() {
        return released_cluster(parts, "v1", config);
    }
    let mut launch = Launch::for_tests(&["--config", fixture(config).to_str().unwrap()]);
    launch.wrapper.extend(["env".into(), AT_PREVIOUS_LEVEL.into()]);
    let mut cluster = launch.stopped(parts).unwrap();
    cluster.start_all();
    cluster
}

/// Checks that the previous release could open the directory of a stopped node.
fn must_have_old_formats(node: &Node) {
    let mut forms = forms::Forms::default();
    forms.add_directory(node.data_dir());
    forms.must_be_released();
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
        // Each key has one writer, which must outlast the restarts.
        retry_undetermined: true,
        ..ClientOptions::default()
    };
    let raw = RawClient::connect(&cluster.endpoints(), options.clone()).await.unwrap();
    (raw, TxnClient::connect(&cluster.endpoints(), options).await.unwrap())
}
