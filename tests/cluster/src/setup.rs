//! [`Setup`]: the cluster of the transaction tests, with three stores and three regions.

use std::io::Write;

use client::{Api, ClientOptions, Keyspace, TxnClient};
use test_cluster::{Cluster, TIMEOUT};

use crate::wait_until;

/// The keys at which the initial regions are split. The tests use keys in all three regions.
const SPLIT_KEYS: [&str; 2] = ["g", "p"];

/// A test cluster and its settings.
pub struct Setup {
    pub cluster: Cluster,
    pub api: Api,
    /// Read by each process when it starts.
    pub config: tempfile::NamedTempFile,
}

impl Setup {
    pub fn v1() -> Setup {
        Setup::start(Api::V1)
    }

    pub fn v2() -> Setup {
        Setup::start(Api::V2(Keyspace::Id(0)))
    }

    /// Starts three stores and three regions, each replicated on every store.
    pub fn start(api: Api) -> Setup {
        Setup::start_with(api, "")
    }

    /// `more` is appended to the configuration file, starting inside its `[pd]` section.
    pub fn start_with(api: Api, more: &str) -> Setup {
        Setup::start_with_raft(api, "", more)
    }

    /// `raft` holds additional options for the `[raft]` section.
    pub fn start_with_raft(api: Api, raft: &str, more: &str) -> Setup {
        // Half of the clusters have the Raft and apply threads of a small machine, and half those of a large one.
        let (version, prefix, threads) = match api {
            Api::V1 => ("v1", "", 1),
            Api::V2(_) => ("v2", r"x\u0000\u0000\u0000", 6),
        };
        let mut config = tempfile::NamedTempFile::new().expect("a temporary file");
        let split_keys = SPLIT_KEYS.map(|key| format!("\"{prefix}{key}\"")).join(", ");
        // Many tests send requests to a leader without retries, so a one-second stall must not cause an election.
        writeln!(config, "[raft]\nelection-ticks = 40\n{raft}").expect("write");
        writeln!(config, "raft-threads = {threads}\napply-threads = {threads}").expect("write");
        writeln!(config, "[pd]\nsplit-txn-keys = [{split_keys}]\n{more}").expect("write");
        let path = config.path().display().to_string();
        let cluster = Cluster::three(&["--api-version", version, "--config", &path]);
        cluster.must_be_replicated();
        Setup { cluster, api, config }
    }

    /// Returns the index of the node that runs this store.
    pub fn node_of(&self, store: u64) -> usize {
        let runs = |node: &usize| self.cluster.nodes[*node].store_id() == store;
        self.cluster
            .stores()
            .into_iter()
            .find(runs)
            .expect("the store is one of these")
    }

    /// Disables leader balancing and makes each store lead one region. Returns the store IDs in region order.
    pub async fn spread_leaders(&self) -> Vec<u64> {
        let output = self.cluster.ctl(&["placement", "scheduler", "remove", "balance-leader"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let stores = self.cluster.stores().into_iter();
        let stores: Vec<u64> = stores.map(|node| self.cluster.nodes[node].store_id()).collect();
        for (region, store) in stores.iter().enumerate() {
            self.must_lead(*store, region).await;
        }
        stores
    }

    /// Makes `store` the leader of a region, given by its index in key order.
    pub async fn must_lead(&self, store: u64, region: usize) {
        wait_until("the leader is on the target store", async || {
            let region = &self.cluster.ctl_json(&["region"])[region];
            let is_there = region["leader"] == store;
            if !is_there {
                let (region, store) = (region["id"].to_string(), store.to_string());
                let _under_way = self
                    .cluster
                    .ctl(&["placement", "operator", "add", "transfer-leader", &region, &store]);
            }
            is_there
        })
        .await;
    }

    /// Returns the number of prewrites that all stores executed with this commit protocol.
    pub fn prewrites(&self, mode: &str) -> f64 {
        let name = format!("ferrite_txn_prewrites_total{{way=\"{mode}\"}}");
        let of = |store: usize| self.cluster.nodes[store].metric(&name);
        self.cluster.stores().into_iter().map(of).sum()
    }

    pub async fn own(&self) -> TxnClient {
        connect_ferrite(&self.cluster.endpoints(), &self.api).await
    }
}

pub async fn connect_ferrite(endpoints: &[String], api: &Api) -> TxnClient {
    let options = ClientOptions {
        api: api.clone(),
        deadline: TIMEOUT,
        ..Default::default()
    };
    TxnClient::connect(endpoints, options).await.expect("connect")
}
