//! Transactions against real processes: the registry's `tikv-client` as it is, and our own client, on three stores with regions
//! between the keys, in API V1 and V2.

mod collect;
#[path = "../common/mod.rs"]
mod common;
mod dead;
mod forward;
mod ingest;
mod large;
mod own;
mod registry;
mod replica;
mod secure;
mod tidb;

use std::io::Write;

use client::{Api, ClientOptions, Keyspace, TxnClient};
use common::{Cluster, PATIENCE};

/// Keys at which the first regions are split; the tests' keys lie on all sides.
const BORDERS: [&str; 2] = ["g", "p"];

/// A cluster with what a test has to know of it.
struct Setup {
    cluster: Cluster,
    api: Api,
    /// Read by each process when it starts.
    config: tempfile::NamedTempFile,
}

impl Setup {
    fn v1() -> Setup {
        Setup::start(Api::V1)
    }

    fn v2() -> Setup {
        Setup::start(Api::V2(Keyspace::Id(0)))
    }

    /// Three stores, three regions with a copy on each.
    fn start(api: Api) -> Setup {
        Setup::start_with(api, "")
    }

    /// `more`: of the configuration, from within the section of the placement driver on.
    fn start_with(api: Api, more: &str) -> Setup {
        Setup::start_with_raft(api, "", more)
    }

    /// `raft`: further options of that section.
    fn start_with_raft(api: Api, raft: &str, more: &str) -> Setup {
        let (version, prefix) = match api {
            Api::V1 => ("v1", ""),
            Api::V2(_) => ("v2", r"x\u0000\u0000\u0000"),
        };
        let mut config = tempfile::NamedTempFile::new().expect("a temporary file");
        let borders = BORDERS.map(|key| format!("\"{prefix}{key}\"")).join(", ");
        // Many tests ask a leader without a second try: a process that stalls for a second must not bring an election.
        writeln!(config, "[raft]\nelection-ticks = 40\n{raft}").expect("write");
        writeln!(config, "[pd]\nsplit-txn-keys = [{borders}]\n{more}").expect("write");
        let path = config.path().display().to_string();
        let cluster = Cluster::three(&["--api-version", version, "--config", &path]);
        cluster.must_be_replicated();
        Setup { cluster, api, config }
    }

    /// The process that runs this store.
    fn node_of(&self, store: u64) -> usize {
        let runs = |node: &usize| self.cluster.nodes[*node].store_id() == store;
        self.cluster
            .stores()
            .into_iter()
            .find(runs)
            .expect("the store is one of these")
    }

    /// Each store leads a region from now on, in the order that is returned, until the test wants it otherwise.
    async fn spread_leaders(&self) -> Vec<u64> {
        let output = self.cluster.ctl(&["scheduler", "remove", "balance-leader"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let stores = self.cluster.stores().into_iter();
        let stores: Vec<u64> = stores.map(|node| self.cluster.nodes[node].store_id()).collect();
        for (region, store) in stores.iter().enumerate() {
            self.must_lead(*store, region).await;
        }
        stores
    }

    /// Has this store lead a region, counted in order of keys.
    async fn must_lead(&self, store: u64, region: usize) {
        must_become("a leader is where it is wanted", async || {
            let region = &self.cluster.told(&["region"])[region];
            let is_there = region["leader"] == store;
            if !is_there {
                let (region, store) = (region["id"].to_string(), store.to_string());
                let _under_way = self.cluster.ctl(&["operator", "add", "transfer-leader", &region, &store]);
            }
            is_there
        })
        .await;
    }

    /// Prewrites that the stores did in this way.
    fn prewrites(&self, way: &str) -> f64 {
        let name = format!("ferrite_txn_prewrites_total{{way=\"{way}\"}}");
        let of = |store: usize| self.cluster.nodes[store].metric(&name);
        self.cluster.stores().into_iter().map(of).sum()
    }

    async fn own(&self) -> TxnClient {
        connect_own(&self.cluster.endpoints(), &self.api).await
    }

    async fn registry(&self) -> tikv_client::TransactionClient {
        connect_registry(&self.cluster.endpoints(), &self.api).await
    }
}

async fn connect_own(endpoints: &[String], api: &Api) -> TxnClient {
    let options = ClientOptions {
        api: api.clone(),
        deadline: PATIENCE,
        ..Default::default()
    };
    TxnClient::connect(endpoints, options).await.expect("connect")
}

async fn connect_registry(endpoints: &[String], api: &Api) -> tikv_client::TransactionClient {
    let config = tikv_client::Config::default().with_timeout(std::time::Duration::from_secs(10));
    let config = match api {
        Api::V1 => config,
        Api::V2(_) => config.with_default_keyspace(),
    };
    tikv_client::TransactionClient::new_with_config(endpoints.to_vec(), config)
        .await
        .expect("the client connects")
}

/// Waits until `done`, looking again and again.
async fn must_become(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let deadline = base::MonoTime::now() + PATIENCE;
    while !done().await {
        assert!(base::MonoTime::now() < deadline, "not in time: {what}");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}
