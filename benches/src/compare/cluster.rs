//! The servers under test, and the resources that they use.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{ByteSize, MonoTime};
use bytes::Bytes;
use proto::metapb::PeerRole;
use rustix::fs::{Advice, fadvise};
use tempfile::TempDir;

use super::security::{ADMIN, Access, CLIENT, Certificates};
use crate::process::{self, Server, free_ports, wait_for};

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
    /// The status address of the first server, or an empty string.
    pub status: String,
    external_pids: Vec<u32>,
    /// Dropping it ends the eviction thread.
    eviction: Option<SyncSender<()>>,
    /// Dropped before their directories.
    servers: Vec<Server>,
    nodes: Vec<Node>,
    binary: PathBuf,
    certificates: Option<Certificates>,
    written_before_restart: u64,
}

struct Node {
    command: Command,
    address: String,
    dir: TempDir,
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
        let ports = free_ports(1 + 2 * stores as usize)?;
        let addresses: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let mut cluster = Cluster {
            pd: addresses[0].clone(),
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
        for pair in addresses[1..].chunks(2) {
            let (dir, address) = (tempfile::tempdir_in(parent)?, pair[0].clone());
            let status = if setup.has_status_port { pair[1].as_str() } else { "" };
            let config = dir.path().join("config.toml");
            let cache = ByteSize(CACHE_BYTES);
            fs::write(
                &config,
                format!("[engine]\nkind = \"{engine}\"\ncache-size = \"{cache}\"\n{security}"),
            )?;
            let mut words = setup.wrapper.iter().map(OsStr::new).chain([binary.as_os_str()]);
            let mut command = Command::new(words.next().expect("the binary is a word"));
            command.args(words);
            command.args(["server", "--log-level", "warn", "--status-addr", status, "--addr", &address]);
            command.arg("--config").arg(config);
            command.args(setup.has_keyspaces.then_some("--api-version=v2"));
            command.arg("--data-dir").arg(dir.path().join("data"));
            if cluster.nodes.is_empty() {
                cluster.status = status.to_owned();
                command.args(["--pd-addr", &cluster.pd])
            } else {
                command.args(["--role", "store", "--join", &cluster.pd])
            };
            cluster.nodes.push(Node { command, address, dir });
        }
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
        for node in &mut self.nodes {
            let mut server = Server::start("ferrite", &mut node.command, node.dir.path())?;
            wait_for("the store's port", TIMEOUT, async || {
                let alive = server.check_alive();
                if alive.is_ok() {
                    std::net::TcpStream::connect(&node.address)?;
                }
                Ok(alive)
            })
            .await??;
            self.servers.push(server);
        }
        Ok(())
    }

    pub fn kill(&mut self) -> Result<()> {
        self.written_before_restart = self.written_bytes()?;
        self.servers.clear();
        Ok(())
    }

    /// Fails with the end of the log of a server that has exited.
    pub fn check_alive(&mut self) -> Result<()> {
        self.servers.iter_mut().try_for_each(Server::check_alive)
    }

    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.servers.iter().map(Server::pid).chain(self.external_pids.iter().copied())
    }

    pub fn is_local(&self) -> bool {
        !self.nodes.is_empty()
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
        let bytes: u64 = self.servers.iter().map(Server::rss_bytes).sum::<Result<_>>()?;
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
        for server in &self.servers {
            let io = fs::read_to_string(format!("/proc/{}/io", server.pid())).context("read I/O counters")?;
            let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
            bytes += written.context("no write_bytes counter")?.parse::<u64>()?;
        }
        Ok(bytes)
    }

    fn dirs(&self, part: &str) -> Vec<PathBuf> {
        self.nodes
            .iter()
            .map(|node| node.dir.path().join("data").join(part))
            .collect()
    }
}

/// Lists a tree in which files can be deleted at any time.
fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
        .collect()
}
