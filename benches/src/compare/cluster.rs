//! The servers under test, and the resources that they use.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{ByteSize, MonoTime};
use bytes::Bytes;
use proto::metapb::PeerRole;
use rustix::fs::{Advice, fadvise};
use tempfile::TempDir;
use test_cluster::{Launch, Node, Part};
use testkit::{Process, process};

use super::security::{ADMIN, Access, CLIENT, Certificates};
use crate::cluster::launch;
use crate::process::wait_for;

pub const ENGINE_DIR: &str = "store/engine";
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// Every system gets the same block cache, whatever it would choose for this machine.
pub const CACHE_BYTES: u64 = 256 << 20;
const POLL: Duration = Duration::from_millis(250);

/// How to start a cluster.
#[derive(Clone)]
pub struct Setup {
    pub stores: u64,
    pub access: Access,
    /// Whether the servers have a master key.
    pub is_encrypted: bool,
    /// Whether the stores use API V2.
    pub has_keyspaces: bool,
    /// The status port serves metrics, and samples the process for the dashboard.
    pub has_status_port: bool,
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
    binary: PathBuf,
    certificates: Option<Certificates>,
    written_before_restart: u64,
}

impl Setup {
    pub fn stores(stores: u64) -> Setup {
        Setup {
            stores,
            access: Access::Plaintext,
            is_encrypted: false,
            has_keyspaces: false,
            has_status_port: true,
            wrapper: Vec::new(),
        }
    }
}

impl Cluster {
    /// Checks that a running cluster responds and that its processes exist.
    pub async fn connect(pd: &str, pids: &[u32]) -> Result<Cluster> {
        for pid in pids {
            process::cpu(*pid).with_context(|| format!("--pids: there is no process {pid}"))?;
        }
        let connected = client::Pd::connect(&[pd], Duration::from_secs(10)).await;
        connected.with_context(|| format!("connect to PD at {pd}"))?;
        Ok(Cluster {
            pd: pd.to_owned(),
            external_pids: pids.to_vec(),
            ..Cluster::default()
        })
    }

    /// Starts servers with default settings except for the cache, and waits until each has a replica.
    pub async fn start(binary: &Path, engine: &str, setup: &Setup, parent: &Path) -> Result<Cluster> {
        let stores = setup.stores;
        let mut cluster = Cluster {
            binary: binary.to_owned(),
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
        let (config, cache) = (dir.path().join("config.toml"), ByteSize(CACHE_BYTES));
        fs::write(
            &config,
            format!("[engine]\nkind = \"{engine}\"\ncache-size = \"{cache}\"\n{security}"),
        )?;
        let mut args = vec![format!("--config={}", config.display())];
        args.extend(setup.has_keyspaces.then(|| "--api-version=v2".to_owned()));
        let launch = Launch {
            wrapper: setup.wrapper.clone(),
            has_status_port: if setup.has_status_port { |_| true } else { |_| false },
            ..launch(binary, dir.path(), &args)
        };
        let mut parts = vec![Part::Store; stores as usize];
        parts[0] = Part::Both;
        let servers = launch.stopped(&parts)?;
        cluster.pd = servers.endpoints().remove(0);
        cluster.status = setup.has_status_port.then_some(servers.nodes[0].status);
        cluster.local = Some((servers, dir));
        cluster.spawn().await?;
        let pd = match cluster.tls_options(ADMIN) {
            Some(tls) => client::Pd::connect_secure(&[&cluster.pd], TIMEOUT, &tls).await?,
            None => client::Pd::connect(&[&cluster.pd], TIMEOUT).await?,
        };
        wait_for("a replica on every store", TIMEOUT, async || {
            let region = pd.region(Bytes::new()).await?.region.context("no region")?;
            let voters = region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter).count();
            ensure!(voters as u64 == stores, "{voters} voters");
            Ok(())
        })
        .await?;
        if setup.access == Access::Grants {
            cluster
                .ctl(&["grant", CLIENT, "write", "--prefix", super::generator::PREFIX])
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

    pub fn is_uncached(&self) -> bool {
        self.eviction.is_some()
    }

    /// From now on, drops the engines' SSTs from the page cache four times per second. Unlike a cgroup, this needs no privileges.
    pub fn evict_from_page_cache(&mut self) {
        let (sender, stop) = mpsc::sync_channel(0);
        let dirs = self.dirs(ENGINE_DIR);
        self.eviction = Some(sender);
        let evict = move || {
            let ssts = dirs
                .iter()
                .flat_map(|dir| files(dir))
                .filter(|path| path.extension().is_none_or(|end| end == "sst"));
            for file in ssts.filter_map(|path| File::open(path).ok()) {
                fadvise(file, 0, None, Advice::DontNeed).expect("regular files take advice");
            }
        };
        evict();
        base::thread::spawn("evict", move || {
            while stop.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
                evict();
            }
        });
    }

    /// Waits until the servers have used under a sixth of a core for `idle` in total.
    pub async fn wait_until_idle(&self, idle: Duration, timeout: Duration) {
        let start = MonoTime::now();
        let mut busy = Duration::ZERO;
        while MonoTime::now() < start + (busy + idle).min(timeout) {
            let before = self.cpu();
            tokio::time::sleep(POLL).await;
            if self.cpu().saturating_sub(before) > POLL / 6 {
                busy += POLL;
            }
        }
    }

    pub fn cpu(&self) -> Duration {
        self.pids().filter_map(process::cpu).sum()
    }

    /// Returns the CPU time since an earlier result of [`Cluster::cpu`], or NaN if the processes are unknown.
    pub fn cpu_us_since(&self, before: Duration) -> f64 {
        match self.pids().next() {
            Some(_) => self.cpu().saturating_sub(before).as_secs_f64() * 1e6,
            None => f64::NAN,
        }
    }

    pub fn memory_mib(&self) -> Result<f64> {
        let bytes: u64 = self.processes().map(Process::rss_bytes).sum::<Result<_>>()?;
        Ok(bytes as f64 / f64::from(1 << 20))
    }

    /// The allocated size of a part of all data directories.
    pub fn disk_bytes(&self, part: &str) -> u64 {
        let files = self.dirs(part).into_iter().flat_map(|dir| files(&dir));
        files.filter_map(|path| Some(path.metadata().ok()?.blocks() * 512)).sum()
    }

    /// What the servers have written to all their files, as the kernel counts it.
    pub fn written_bytes(&self) -> Result<u64> {
        let mut bytes = self.written_before_restart;
        for server in self.processes() {
            let io = fs::read_to_string(format!("/proc/{}/io", server.id())).context("read I/O counters")?;
            let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
            bytes += written.context("no write_bytes counter")?.parse::<u64>()?;
        }
        Ok(bytes)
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
