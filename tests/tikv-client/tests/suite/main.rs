//! Tests the unmodified `tikv-client` crate against real processes.

mod connections;
mod killed_clients;
mod raw;
mod txn;

use client::Api;
use cluster_tests::{Setup, connect_ferrite, wait_until};

async fn connect_tikv(endpoints: &[String], api: &Api) -> tikv_client::TransactionClient {
    let config = tikv_client::Config::default().with_timeout(std::time::Duration::from_secs(10));
    let config = match api {
        Api::V1 => config,
        Api::V2(_) => config.with_default_keyspace(),
    };
    tikv_client::TransactionClient::new_with_config(endpoints.to_vec(), config)
        .await
        .expect("the client connects")
}
