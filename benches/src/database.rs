//! [`Database`]: a cluster of API V2 with its clients, and what an operator does to it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::{Api, ClientOptions, Keyspace, RawClient, TxnClient};
use proto::metapb::PeerRole;
use proto::pdpb;
use rustix::process::Signal;
use tempfile::TempDir;
use test_cluster::{Cluster, Launch, Node, Part};
use tokio::process::Command;

use crate::process::wait_for;
use crate::{cluster, compare};

/// The keyspace of the clients.
pub const KEYSPACE: &str = "DEFAULT";
pub const REPLICAS: usize = 3;
/// The limit on a request or a wait. It is generous, because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_PAUSE: Duration = Duration::from_millis(200);

pub struct Database {
    /// PD, followed by the stores. Dropped before the directory.
    pub processes: Cluster,
    pub raw: RawClient,
    pub txn: TxnClient,
    binary: PathBuf,
    dir: TempDir,
}

impl Database {
    /// Starts each process through `wrapper` and with the TOML text `config`, and waits until all regions are replicated.
    pub async fn start(binary: &Path, parent: &Path, stores: usize, config: &str, wrapper: &[String]) -> Result<Database> {
        fs::create_dir_all(parent)?;
        let dir = tempfile::tempdir_in(parent.canonicalize()?)?;
        let file = dir.path().join("ferrite.toml");
        fs::write(&file, config)?;
        let launch = Launch {
            wrapper: wrapper.to_vec(),
            config: Some(file.into()),
            ..cluster::launch(binary, dir.path(), &["--api-version=v2".to_owned()])
        };
        let mut processes = launch.spawn(&[vec![Part::Pd], vec![Part::Store; stores]].concat())?;
        for node in &mut processes.nodes {
            wait_until_ready(node).await?;
        }
        let database = Database {
            raw: RawClient::connect(&processes.endpoints(), options(KEYSPACE)).await?,
            txn: TxnClient::connect(&processes.endpoints(), options(KEYSPACE))
                .await?
                .with_isolation(client::Isolation::Snapshot),
            processes,
            binary: binary.to_owned(),
            dir,
        };
        database.wait_until_replicated(None, TIMEOUT).await?;
        Ok(database)
    }

    pub fn pd_address(&self) -> String {
        self.processes.endpoints().remove(0)
    }

    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.processes.nodes.iter().filter(|node| node.process().is_ok())
    }

    pub fn running_stores(&self) -> impl Iterator<Item = &Node> {
        self.running().filter(|node| node.part == Part::Store)
    }

    /// Returns `ferrite ctl` with the words of `line`. Relative paths are in the cluster's directory.
    pub fn ctl_command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(self.binary.canonicalize()?);
        let timeout = format!("--timeout={}s", TIMEOUT.as_secs());
        command.args(["ctl", &timeout, "--pd-addr", &self.pd_address()]);
        command.args(line.split(' ')).current_dir(&self.dir).kill_on_drop(true);
        Ok(command)
    }

    /// Returns `ferrite agent`, with one destination of this name in the cluster's directory.
    pub fn agent_command(&self, destination: &str) -> Result<Command> {
        let (file, url, pd) = (
            self.dir.path().join("agent.toml"),
            self.dir.path().join(destination),
            self.pd_address(),
        );
        fs::create_dir_all(&url)?;
        let agent = format!("[agent]\nname = \"bench\"\npd-addr = [{pd:?}]\n");
        fs::write(
            &file,
            format!("{agent}[[destinations]]\nname = {destination:?}\nurl = {url:?}\n"),
        )?;
        let mut command = Command::new(&self.binary);
        command.args(["agent", "--config"]).arg(file).kill_on_drop(true);
        Ok(command)
    }

    /// Runs [`Database::ctl_command`], which must succeed, and returns its output.
    pub async fn ctl(&self, line: &str) -> Result<String> {
        let output = compare::output(&mut self.ctl_command(line)?).await;
        output.with_context(|| format!("ctl {line}"))
    }

    pub async fn regions(&self) -> Result<Vec<pdpb::Region>> {
        let (mut regions, mut start) = (Vec::new(), bytes::Bytes::new());
        loop {
            let page = self.txn.pd().scan_regions(start, bytes::Bytes::new(), 1000).await?;
            let last = page.last().and_then(|found| found.region.as_ref());
            start = last.context("PD lacks a region")?.end_key.clone();
            regions.extend(page);
            if start.is_empty() {
                return Ok(regions);
            }
        }
    }

    /// Waits until every region has exactly its voters, none of which lags or is on the store `lost`.
    pub async fn wait_until_replicated(&self, lost: Option<u64>, timeout: Duration) -> Result<()> {
        let is_complete = |found: &&pdpb::Region| {
            let peers = found.region.as_ref().map_or(&[][..], |region| &region.peers);
            let are_voters = peers
                .iter()
                .all(|peer| peer.role() == PeerRole::Voter && Some(peer.store_id) != lost);
            are_voters && peers.len() == REPLICAS && found.pending_peers.is_empty()
        };
        poll("all replicas", timeout, async || {
            let regions = self.regions().await?;
            let complete = regions.iter().filter(is_complete).count();
            ensure!(complete == regions.len(), "{complete} of {} regions have them", regions.len());
            Ok(())
        })
        .await
    }

    /// Stops a process gracefully.
    pub async fn stop(&mut self, node: usize) -> Result<()> {
        let node = &mut self.processes.nodes[node];
        node.process()?.signal(Signal::TERM)?;
        let status = poll("a shutdown", TIMEOUT, async || {
            node.try_wait()?.context("it is still running")
        })
        .await?;
        ensure!(status.success(), "a process exited ({status}):\n{}", node.log());
        Ok(())
    }

    /// Starts every process that is stopped, and waits until all serve.
    pub async fn start_stopped(&mut self) -> Result<()> {
        let nodes = &mut self.processes.nodes;
        nodes
            .iter_mut()
            .filter(|node| node.process().is_err())
            .try_for_each(Node::try_start)?;
        for node in nodes {
            wait_until_ready(node).await?;
        }
        Ok(())
    }
}

pub fn options(keyspace: &str) -> ClientOptions {
    ClientOptions {
        api: Api::V2(Keyspace::Name(keyspace.to_owned())),
        deadline: TIMEOUT,
        ..ClientOptions::default()
    }
}

/// As [`wait_for`], but rarely enough that the checks add little to the cluster's work.
pub async fn poll<T>(what: &str, timeout: Duration, mut check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    wait_for(what, timeout, async || {
        let outcome = check().await;
        if outcome.is_err() {
            tokio::time::sleep(POLL_PAUSE).await;
        }
        outcome
    })
    .await
}

pub async fn wait_until_ready(node: &mut Node) -> Result<()> {
    poll("a start", TIMEOUT, async || match node.check_alive() {
        Ok(()) => node.page("/ready").map(|_| Ok(())),
        exited => Ok(exited),
    })
    .await?
}
