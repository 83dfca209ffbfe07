//! The servers under test, and the resources that they use.

mod counters;
mod memory_limit;
mod page_cache;
mod regions;
mod serial;

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{ByteSize, MonoTime};
use bytes::Bytes;
use proto::metapb::PeerRole;
use rustix::process::Signal;
use tempfile::TempDir;
use test_cluster::{Launch, Node, Part};
use testkit::Process;

pub use self::counters::Sleeps;
pub use self::memory_limit::MemoryLimit;
use super::security::{ADMIN, Access, CLIENT, Certificates};
use crate::cluster::launch;
use crate::process::wait_for;

pub const ENGINE_DIR: &str = "store/engine";
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// Every system without a memory limit gets the same block cache, whatever it would choose for this machine.
pub const CACHE_BYTES: u64 = 256 << 20;
const POLL: Duration = Duration::from_millis(250);
/// Turns off the splits by load and by size.
pub const FIXED_REGIONS: &str = "[server]\nsplit-qps = 0\nsplit-cpu = 0\nsplit-byte-rate = '0B'\n\
                             [raft]\nregion-max-size = '1TiB'\nregion-max-keys = 1000000000\n";

/// How to start a cluster.
#[derive(Clone)]
pub struct Setup {
    pub stores: u64,
    /// Whether each store has a replica of every region. Otherwise a region has only one.
    pub is_replicated: bool,
    /// The data directory of the first server, if it is on another disk.
    pub first_data_dir: Option<PathBuf>,
    pub access: Access,
    /// Whether the servers have a master key.
    pub is_encrypted: bool,
    /// Whether the stores use API V2.
    pub has_keyspaces: bool,
    /// The status port serves metrics, and samples the process for the dashboard.
    pub has_status_port: bool,
    /// Whether regions split only on request.
    pub has_fixed_regions: bool,
    /// The memory of the only store, including its page cache. The store derives its block cache from it.
    pub memory_limit: Option<ByteSize>,
    /// A program and its arguments, which replaces itself with each server.
    pub wrapper: Vec<String>,
}

/// The first server is also PD. An external cluster has only an address and, optionally, process IDs.
#[derive(Default)]
pub struct Cluster {
    pub pd: String,
    /// The status address of the first server, if it has one.
    pub status: Option<SocketAddr>,
    external_pids: Vec<u32>,
    /// Dropping it ends the eviction thread.
    eviction: Option<SyncSender<()>>,
    /// The servers and their directory, unless the cluster is external.
    local: Option<(test_cluster::Cluster, TempDir)>,
    /// Dropped after the servers.
    memory_limit: Option<MemoryLimit>,
    binary: PathBuf,
    certificates: Option<Certificates>,
    written_before_restart: u64,
}

impl Setup {
    pub fn stores(stores: u64) -> Setup {
        Setup {
            stores,
            is_replicated: true,
            first_data_dir: None,
            access: Access::Plaintext,
            is_encrypted: false,
            has_keyspaces: false,
            has_status_port: true,
            has_fixed_regions: false,
            memory_limit: None,
            wrapper: Vec::new(),
        }
    }
}

impl Cluster {
    /// Checks that a running cluster responds and that its processes exist.
    pub async fn connect(pd: &str, pids: &[u32]) -> Result<Cluster> {
        for pid in pids {
            counters::cpu(*pid).with_context(|| format!("--pids: there is no process {pid}"))?;
        }
        let connected = client::Pd::connect(&[pd], Duration::from_secs(10)).await;
        connected.with_context(|| format!("connect to PD at {pd}"))?;
        Ok(Cluster {
            pd: pd.to_owned(),
            external_pids: pids.to_vec(),
            ..Cluster::default()
        })
    }

    /// Starts servers with default settings except for the cache and `setup`, and waits until the first region has its replicas.
    pub async fn start(binary: &Path, setup: &Setup, parent: &Path) -> Result<Cluster> {
        let stores = setup.stores;
        let mut cluster = Cluster {
            binary: binary.to_owned(),
            memory_limit: setup.memory_limit.map(MemoryLimit::create).transpose()?,
            ..Cluster::default()
        };
        if setup.access != Access::Plaintext {
            cluster.certificates = Some(Certificates::create(binary, parent).await?);
        }
        let mut security = cluster.certificates.as_ref().map(Certificates::settings).unwrap_or_default();
        if setup.is_encrypted {
            // The data is made up, so the key need not be secret.
            let key = "5".repeat(64);
            security += &format!("[security.encryption]\nmaster-key = {{ type = 'command', command = ['echo', '{key}'] }}\n");
        }
        let dir = tempfile::tempdir_in(parent)?;
        let config = dir.path().join("config.toml");
        let cache = ByteSize(if setup.memory_limit.is_some() { 0 } else { CACHE_BYTES });
        let regions = if setup.has_fixed_regions { FIXED_REGIONS } else { "" };
        let (replicas, placement) = if setup.is_replicated {
            (stores, "")
        } else {
            (1, "[pd]\nreplicas = 1\n")
        };
        fs::write(
            &config,
            format!("[engine]\ncache-size = \"{cache}\"\n{regions}{placement}{security}"),
        )?;
        let mut args = vec![format!("--config={}", config.display())];
        args.extend(setup.has_keyspaces.then(|| "--api-version=v2".to_owned()));
        let limit = cluster.memory_limit.iter().flat_map(|limit| &limit.wrapper);
        let launch = Launch {
            wrapper: limit.chain(&setup.wrapper).cloned().collect(),
            has_status_port: if setup.has_status_port { |_| true } else { |_| false },
            ..launch(binary, dir.path(), &args)
        };
        let mut parts = vec![Part::Store; stores as usize];
        parts[0] = Part::Both;
        let mut servers = launch.stopped(&parts)?;
        if let Some(dir) = &setup.first_data_dir {
            servers.nodes[0].set_data_dir(dir);
        }
        cluster.pd = servers.endpoints().remove(0);
        cluster.status = setup.has_status_port.then_some(servers.nodes[0].status);
        cluster.local = Some((servers, dir));
        cluster.spawn().await?;
        let pd = cluster.connect_to_pd().await?;
        wait_for("all replicas", TIMEOUT, async || {
            let region = pd.region(Bytes::new()).await?.region.context("no region")?;
            let voters = region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter).count();
            ensure!(voters as u64 == replicas, "{voters} voters");
            Ok(())
        })
        .await?;
        if setup.access == Access::Grants {
            cluster
                .ctl(&["grants", "add", CLIENT, "write", "--prefix", super::generator::PREFIX])
                .await?;
        }
        Ok(cluster)
    }

    /// Runs `ferrite ctl` as an admin.
    pub async fn ctl(&self, args: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::new(&self.binary);
        super::output(
            command
                .args(["ctl", "--pd-addr", &self.pd])
                .args(self.tls_flags(ADMIN))
                .args(args),
        )
        .await
    }

    /// The flags with which `ferrite ctl` and the load generator use the certificate `name`. There are none without TLS.
    pub fn tls_flags(&self, name: &str) -> Vec<String> {
        self.certificates
            .iter()
            .flat_map(|certificates| certificates.flags(name))
            .collect()
    }

    pub fn tls_options(&self, name: &str) -> Option<client::TlsOptions> {
        Some(self.certificates.as_ref()?.options(name))
    }

    /// Starts the processes, and waits until they listen.
    pub async fn spawn(&mut self) -> Result<()> {
        for node in self.nodes_mut() {
            node.try_start()?;
            wait_for("the store's port", TIMEOUT, async || {
                let alive = node.check_alive();
                ensure!(alive.is_err() || node.is_listening(), "{} rejects connections", node.addr);
                Ok(alive)
            })
            .await??;
        }
        Ok(())
    }

    pub fn kill(&mut self) -> Result<()> {
        self.written_before_restart = self.written_bytes()?;
        self.nodes_mut().for_each(Node::kill);
        Ok(())
    }

    /// Shuts the servers down gracefully, and PD last. Fails unless each exits with code 0.
    pub async fn stop(&mut self) -> Result<()> {
        let nodes: Vec<_> = self.nodes_mut().collect();
        for node in nodes.into_iter().rev() {
            node.process()?.signal(Signal::TERM)?;
            let status = wait_for("a server's exit", TIMEOUT, async || node.try_wait()?.context("it is running")).await?;
            ensure!(
                status.success(),
                "a server exited ({status}); its log ends with:\n{}",
                node.log()
            );
        }
        Ok(())
    }

    /// Fails with the end of the log of a server that has exited.
    pub fn check_alive(&mut self) -> Result<()> {
        self.nodes_mut().try_for_each(Node::check_alive)
    }

    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.processes().map(Process::id).chain(self.external_pids.iter().copied())
    }

    pub fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// Waits until the servers have used under a sixth of a core for `idle` in total.
    pub async fn wait_until_idle(&self, idle: Duration, timeout: Duration) {
        let (end, poll, mut idled) = (MonoTime::now() + timeout, idle.min(POLL), Duration::ZERO);
        while idled < idle && MonoTime::now() < end {
            let before = self.cpu();
            tokio::time::sleep(poll).await;
            if self.cpu().saturating_sub(before) <= poll / 6 {
                idled += poll;
            }
        }
    }

    /// The allocated size of a part of all data directories.
    pub fn disk_bytes(&self, part: &str) -> u64 {
        let files = self.dirs(part).into_iter().flat_map(|dir| files(&dir));
        files.filter_map(|path| Some(path.metadata().ok()?.blocks() * 512)).sum()
    }

    async fn connect_to_pd(&self) -> Result<client::Pd> {
        Ok(match self.tls_options(ADMIN) {
            Some(tls) => client::Pd::connect_secure(&[&self.pd], TIMEOUT, &tls).await?,
            None => client::Pd::connect(&[&self.pd], TIMEOUT).await?,
        })
    }

    fn dirs(&self, part: &str) -> Vec<PathBuf> {
        self.nodes().map(|node| node.data_dir().join(part)).collect()
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.local.iter().flat_map(|(servers, _)| &servers.nodes)
    }

    fn nodes_mut(&mut self) -> impl Iterator<Item = &mut Node> {
        self.local.iter_mut().flat_map(|(servers, _)| &mut servers.nodes)
    }

    fn processes(&self) -> impl Iterator<Item = &Process> {
        self.nodes().flat_map(Node::process)
    }
}

/// Lists a tree in which files can be deleted at any time.
fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
        .collect()
}
