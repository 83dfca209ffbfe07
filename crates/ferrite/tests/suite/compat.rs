//! The data, backups and configuration files of every release still work. `tests/cluster` has the rolling upgrades.
//!
//! The ignored tests `write_fixtures` run the `ferrite` binary of a release, which `FERRITE_RELEASED` names. `cargo xtask cluster
//! fixtures` runs them all.

mod backup;
mod cluster;
mod configuration;
mod data;
mod deployment;
mod formats;
mod large;
mod level;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use base::ClusterLevel;
use client::{Api, ClientOptions, RawClient, TxnClient};
use test_cluster::compat::*;
use test_cluster::{Cluster, Host, Part, TIMEOUT, ferrite};

const RELEASES: [&str; 6] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0"];

/// The level of any release's cluster once this build has started it.
fn oldest_level() -> u32 {
    ClusterLevel::OLDEST.into()
}

fn newest_level() -> u32 {
    ClusterLevel::NEWEST.into()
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

/// The upgrade tests compare this build's protobuf forms with those of the previous release.
#[test]
#[ignore = "rewrites the fixtures, and must run on the commit of the release"]
fn write_fixtures() {
    std::fs::write(fixture(&released_version()).join("descriptors.bin"), proto::DESCRIPTORS).unwrap();
}
