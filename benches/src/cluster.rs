//! `ferrite` processes on loopback: PD and three stores, or one server that is both.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use proto::metapb;
use proto::pdpb::SplitRegionsRequest;
use test_cluster::{Launch, Node, Part};

use crate::process::wait_for;
use crate::route::{find_region, leader_address, pd};

pub const STORES: usize = 3;

pub struct Cluster {
    /// PD, followed by the stores.
    processes: test_cluster::Cluster,
    pub pd_address: String,
}

impl Cluster {
    /// Starts the cluster, and waits until its only region has a replica on every store.
    pub async fn start(binary: &Path, dir: &Path) -> Result<Self> {
        Self::start_with(binary, dir, &[]).await
    }

    /// Like [`Cluster::start`], with additional arguments for every process.
    pub async fn start_with(binary: &Path, dir: &Path, args: &[String]) -> Result<Self> {
        let launch = Launch {
            has_status_port: |part| part == Part::Store,
            ..launch(binary, dir, args)
        };
        let processes = launch.spawn(&[&[Part::Pd][..], &[Part::Store; STORES]].concat())?;
        let pd_address = processes.endpoints().remove(0);
        let mut cluster = Self { processes, pd_address };
        cluster.wait_for_replicas(Duration::from_secs(60)).await?;
        Ok(cluster)
    }

    /// Waits until the region has a voter on every store, and none is down or lagging.
    pub async fn wait_for_replicas(&mut self, timeout: Duration) -> Result<()> {
        let pd_address = self.pd_address.clone();
        wait_for("a replica of the region on every store", timeout, async || {
            self.processes.check_alive()?;
            let found = find_region(&pd_address).await?;
            let peers = &found.region.as_ref().context("no region")?.peers;
            let voters = peers.iter().filter(|peer| peer.role() == metapb::PeerRole::Voter).count();
            ensure!(voters == STORES, "{voters} voters");
            ensure!(
                found.down_peers.is_empty() && found.pending_peers.is_empty(),
                "peers are down or behind"
            );
            ensure!(found.leader.is_some_and(|leader| leader.id != 0), "no leader");
            Ok(())
        })
        .await
    }

    pub async fn leader_address(&self) -> Result<String> {
        leader_address(&self.pd_address).await
    }

    pub fn stores(&self) -> &[Node] {
        &self.processes.nodes[1..]
    }

    pub fn stores_mut(&mut self) -> &mut [Node] {
        &mut self.processes.nodes[1..]
    }

    pub fn store_at(&mut self, address: &str) -> Result<&mut Node> {
        let store = self.stores_mut().iter_mut().find(|store| store.addr.to_string() == address);
        store.with_context(|| format!("no store listens on {address}"))
    }

    /// Asks PD to split regions at `keys`, and fails unless that is done within its few seconds.
    pub async fn split_at(&self, keys: &[Bytes]) -> Result<()> {
        let (mut client, header) = pd(&self.pd_address).await?;
        let request = SplitRegionsRequest {
            header: Some(header),
            split_keys: keys.to_vec(),
            ..SplitRegionsRequest::default()
        };
        let done = client.split_regions(request).await?.into_inner().finished_percentage;
        ensure!(done == 100, "{done}% of the splits are done");
        Ok(())
    }

    /// Returns the CPU time of all stores and PD.
    pub fn cpu(&self) -> Duration {
        self.processes.cpu()
    }

    /// Returns the number of requests that all stores have served, and their total duration.
    pub fn served(&self) -> Result<Served> {
        let mut served = Served::default();
        for store in self.stores() {
            let page = store.page("/metrics")?;
            let sum = |family: &str| -> f64 {
                let lines = page.lines().filter_map(|line| line.strip_prefix(family)?.rsplit(' ').next());
                lines.filter_map(|value| value.parse::<f64>().ok()).sum()
            };
            served.requests += sum("ferrite_server_request_seconds_count");
            served.seconds += sum("ferrite_server_request_seconds_sum");
        }
        Ok(served)
    }
}

#[derive(Clone, Copy, Default)]
pub struct Served {
    pub requests: f64,
    pub seconds: f64,
}

/// Returns the launch that all benchmarks start from: few log lines, and the data and the logs in `dir`.
pub fn launch(binary: &Path, dir: &Path, args: &[String]) -> Launch {
    Launch {
        args: [&["--log-level=warn".to_owned()], args].concat(),
        config: std::env::var_os("FERRITE_CONFIG"),
        dir: Some(dir.to_owned()),
        ..Launch::new(binary)
    }
}

/// Starts a single-process database without a status port, and returns it with its PD address. It is not ready yet.
pub fn start_single(binary: &Path, dir: &Path) -> Result<(test_cluster::Cluster, String)> {
    let launch = Launch {
        has_status_port: |_| false,
        ..launch(binary, dir, &[])
    };
    let server = launch.spawn(&[Part::Both])?;
    let pd_address = server.endpoints().remove(0);
    Ok((server, pd_address))
}
