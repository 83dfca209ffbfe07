//! The data, backups and configuration files of every release still work. `tests/cluster` has the rolling upgrades.
//!
//! The ignored tests write the fixtures, with the `ferrite` binary of a release in `FERRITE_RELEASED`.

mod backup;
mod data;
mod deployment;
mod formats;
mod level;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use base::ClusterLevel;
use client::{Api, ClientOptions, RawClient, TxnClient};
use test_cluster::compat::*;
use test_cluster::{Cluster, Host, Part, TIMEOUT, ferrite};

const RELEASES: [&str; 5] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"];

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
