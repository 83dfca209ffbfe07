//! The servers under test, and the resources that they use.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use proto::metapb::PeerRole;
use rustix::fs::{Advice, fadvise};
use tempfile::TempDir;

use crate::kv::process::{Server, free_ports, wait_for};

pub const ENGINE_DIR: &str = "store/engine";
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(250);

/// The first server is also PD. An external cluster has only an address.
#[derive(Default)]
pub struct Cluster {
    pub pd: String,
    /// Dropping it ends the eviction thread.
    eviction: Option<SyncSender<()>>,
    /// Dropped before their directories.
    servers: Vec<Server>,
    nodes: Vec<Node>,
    written_before_restart: u64,
}

struct Node {
    command: Command,
    address: String,
    dir: TempDir,
}

impl Cluster {
    pub fn external(pd: &str) -> Cluster {
        Cluster {
            pd: pd.to_owned(),
            ..Cluster::default()
        }
    }

    /// Starts servers with default settings, and waits until each has a replica.
    pub async fn start(binary: &Path, engine: &str, stores: u64, parent: &Path) -> Result<Cluster> {
        let ports = free_ports(1 + stores as usize)?;
        let mut cluster = Cluster::external(&format!("127.0.0.1:{}", ports[0]));
        for port in &ports[1..] {
            let (dir, address) = (tempfile::tempdir_in(parent)?, format!("127.0.0.1:{port}"));
            let config = dir.path().join("config.toml");
            fs::write(&config, format!("[engine]\nkind = \"{engine}\"\n"))?;
            let mut command = Command::new(binary);
            command.args(["server", "--log-level", "warn", "--status-addr", "", "--addr", &address]);
            command
                .arg("--config")
                .arg(config)
                .arg("--data-dir")
                .arg(dir.path().join("data"));
            if cluster.nodes.is_empty() {
                command.args(["--pd-addr", &cluster.pd])
            } else {
                command.args(["--role", "store", "--join", &cluster.pd])
            };
            cluster.nodes.push(Node { command, address, dir });
        }
        cluster.spawn().await?;
        let pd = client::Pd::connect(&[&cluster.pd], TIMEOUT).await?;
        wait_for("a replica on every store", TIMEOUT, async || {
            let region = pd.region(Bytes::new()).await?.region.context("no region")?;
            let voters = region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter).count();
            ensure!(voters as u64 == stores, "{voters} voters");
            Ok(())
        })
        .await?;
        Ok(cluster)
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

    /// Waits until the servers have used under a sixth of a core for `idle` in total. Returns how long they were busier than
    /// that.
    pub async fn wait_until_idle(&self, idle: Duration, timeout: Duration) -> Duration {
        let start = MonoTime::now();
        let mut busy = Duration::ZERO;
        while self.is_local() && MonoTime::now() < start + (busy + idle).min(timeout) {
            let before = self.cpu();
            tokio::time::sleep(POLL).await;
            if self.cpu().saturating_sub(before) > POLL / 6 {
                busy += POLL;
            }
        }
        busy
    }

    pub fn cpu(&self) -> Duration {
        self.servers.iter().map(Server::cpu).sum()
    }

    pub fn memory_bytes(&self) -> Result<u64> {
        self.servers.iter().map(Server::rss_bytes).sum()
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
