//! A cluster of PD and three stores in separate processes, with fault injection.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base::MonoTime;
use bytes::Bytes;
use client::{Api, ClientOptions, Keyspace, RawClient, TxnClient};
use proto::pdpb::Region;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// Allows for a busy machine. A healthy cluster is much faster.
const TIMEOUT: Duration = Duration::from_secs(60);
const STORES: usize = 3;

/// The processes of a cluster. They are killed on drop.
pub struct Cluster {
    /// PD, followed by the stores.
    nodes: Vec<Node>,
    pub endpoint: String,
    runtime: Runtime,
    client: RawClient,
    txns: TxnClient,
    _dir: TempDir,
}

struct Node {
    args: Vec<String>,
    binary: PathBuf,
    address: String,
    status: SocketAddr,
    log: PathBuf,
    child: Option<Child>,
    frozen: bool,
}

impl Cluster {
    /// Starts a cluster whose regions are split at `split_keys`, and waits until every store has every region.
    pub fn start(binary: &Path, split_keys: &[String]) -> Result<Cluster> {
        let dir = tempfile::Builder::new().prefix("ferrite-conformance").tempdir()?;
        let ports = free_ports(2 * (STORES + 1))?;
        let config = dir.path().join("ferrite.toml");
        // API V2 encodes all region boundaries like transactional ones. Raw keys start with `r`, and transactional keys with `x`.
        let boundary = |mode: char, key: &String| format!("{mode}\0\0\0{key}");
        let boundaries: Vec<String> = ['r', 'x']
            .iter()
            .flat_map(|mode| split_keys.iter().map(|key| boundary(*mode, key)))
            .collect();
        std::fs::write(
            &config,
            format!("[pd]\nsplit-txn-keys = {}\n", serde_json::to_string(&boundaries)?),
        )?;
        let endpoint = ports[0].to_string();
        let mut nodes: Vec<Node> = (0..=STORES)
            .map(|number| {
                let [address, status] = [ports[2 * number], ports[2 * number + 1]];
                let mut args = vec!["server".to_owned(), "--config".into(), config.display().to_string()];
                let data = dir.path().join(number.to_string()).display().to_string();
                args.extend(["--data-dir".into(), data, "--status-addr".into(), status.to_string()]);
                args.extend(["--log-level".into(), "warn".into()]);
                match number {
                    0 => args.extend(["--role", "pd", "--pd-addr", &endpoint].map(str::to_owned)),
                    _ => args.extend(["--addr", &address.to_string(), "--join", &endpoint].map(str::to_owned)),
                }
                // Only API V2 supports both TTLs and transactions.
                args.extend(["--api-version".into(), "v2".into()]);
                Node {
                    args,
                    binary: binary.to_owned(),
                    address: address.to_string(),
                    status,
                    log: dir.path().join(format!("{number}.log")),
                    child: None,
                    frozen: false,
                }
            })
            .collect();
        for node in &mut nodes {
            node.start()?;
        }
        for node in &mut nodes {
            node.wait_ready()?;
        }
        let runtime = Runtime::new()?;
        let options = ClientOptions {
            api: Api::V2(Keyspace::Id(0)),
            deadline: Duration::from_secs(2),
            ..Default::default()
        };
        let endpoints = std::slice::from_ref(&endpoint);
        let client = runtime.block_on(RawClient::connect(endpoints, options.clone()))?;
        let txns = runtime.block_on(TxnClient::connect(endpoints, options))?;
        let cluster = Cluster {
            nodes,
            endpoint,
            runtime,
            client,
            txns,
            _dir: dir,
        };
        cluster.wait_until("every region is on all stores", || cluster.is_replicated())?;
        Ok(cluster)
    }

    /// Disables leader balancing. It would move leaders after each fault, and a client cannot discover a new store while PD is
    /// down.
    pub fn keep_leaders(&self) -> Result<()> {
        self.ctl(&["scheduler", "remove", "balance-leader"])
    }

    /// Lets clients watch the raw keys that start with `prefix`.
    pub fn enable_raw_feed(&self, prefix: &[u8]) -> Result<()> {
        let prefix = crate::protocol::hex(prefix);
        self.ctl(&["--keyspace", "DEFAULT", "--hex", "feed", "enable", "--prefix", &prefix])
    }

    fn ctl(&self, args: &[&str]) -> Result<()> {
        let mut ctl = Command::new(&self.nodes[0].binary);
        ctl.args(["ctl", "--pd-addr", self.endpoint.as_str(), "--timeout", "30s"]);
        let output = ctl.args(args).output().context("start ferrite ctl")?;
        let message = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "ctl {}: {message}", args.join(" "));
        Ok(())
    }

    /// Injects or heals a fault. Faults that affect a leader choose the region of `key`.
    pub fn fault(&mut self, fault: &str, key: &[u8]) -> Result<()> {
        match fault {
            "kill-leader" => {
                let leader = self.leader(key)?;
                self.nodes[leader].kill();
                Ok(())
            }
            "move-leader" => self.move_leader(key),
            "freeze-stores" => self.nodes[1..].iter_mut().try_for_each(|node| node.signal("STOP")),
            "thaw-stores" => self.nodes[1..].iter_mut().try_for_each(|node| node.signal("CONT")),
            "kill-pd" => {
                self.nodes[0].kill();
                Ok(())
            }
            "start-pd" => {
                self.nodes[0].start()?;
                self.nodes[0].wait_ready()
            }
            "heal" => self.heal(),
            other => bail!("there is no fault `{other}`"),
        }
    }

    /// Splits regions at these keys, both in the raw and in the transactional key space.
    pub fn split_at(&self, keys: &[Vec<u8>]) -> Result<()> {
        let both = |key: &Vec<u8>| [self.client.border(key.clone()), self.txns.border(key.clone())];
        let boundaries: Vec<Bytes> = keys.iter().flat_map(both).collect();
        self.wait_until("regions begin at the keys", || {
            let split = self.runtime.block_on(self.client.pd().split_regions(boundaries.clone()));
            split.is_ok_and(|(hundredths, _)| hundredths == 100)
        })
    }

    /// Leaves a prewrite lock on `key`. `is_committed` is the state of the transaction's primary.
    pub fn leave_prewrite(&self, key: &[u8], is_committed: bool) -> Result<()> {
        let start_ts = self.runtime.block_on(self.txns.pd().timestamp())?;
        self.wait_until("a transaction is half done", || {
            let died = crate::victim::die_in_commit(&self.txns, key, start_ts, is_committed);
            self.runtime.block_on(died).is_ok()
        })
    }

    /// Heals all faults, and waits until every region serves reads.
    pub fn heal(&mut self) -> Result<()> {
        let mut healed = false;
        for node in &mut self.nodes {
            if node.frozen {
                node.signal("CONT")?;
                healed = true;
            }
            if node.child.is_none() {
                node.start()?;
                healed = true;
            }
        }
        if !healed {
            return Ok(());
        }
        for node in &mut self.nodes {
            node.wait_ready()?;
        }
        self.wait_until("all keys can be read", || {
            self.runtime.block_on(self.client.checksum(..)).is_ok()
        })
    }

    /// Kills a store, restarts it after `downtime`, and waits until every region serves reads.
    pub fn restart_store(&mut self, number: usize, downtime: Duration) -> Result<()> {
        self.nodes[1 + number % STORES].kill();
        std::thread::park_timeout(downtime);
        self.heal()
    }

    /// Returns the last lines of each process's log.
    pub fn logs(&self) -> String {
        let tails = self.nodes.iter().map(|node| {
            let log = std::fs::read_to_string(&node.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(10)..].join("\n");
            format!("---- {}\n{tail}", node.args.join(" "))
        });
        tails.collect::<Vec<_>>().join("\n")
    }

    /// Returns the index of the process that leads the region of `key`.
    fn leader(&self, key: &[u8]) -> Result<usize> {
        let address = self.runtime.block_on(async {
            let pd = self.client.pd();
            let region = pd.region(self.client.border(key.to_vec())).await?;
            let leader = region.leader.unwrap_or_default().store_id;
            Ok::<_, client::Error>(pd.store(base::StoreId(leader)).await?.0.address)
        })?;
        let at = self.nodes.iter().position(|node| node.address == address);
        at.with_context(|| format!("no process serves {address}"))
    }

    /// Pauses the leader until another one is elected.
    fn move_leader(&mut self, key: &[u8]) -> Result<()> {
        let old = self.leader(key)?;
        self.nodes[old].signal("STOP")?;
        let moved = self.wait_until("another leader is elected", || {
            // A request wakes the region if it hibernates.
            drop(self.runtime.block_on(self.client.get(key.to_vec())));
            self.leader(key).is_ok_and(|leader| leader != old)
        });
        self.nodes[old].signal("CONT")?;
        moved
    }

    fn is_replicated(&self) -> bool {
        let regions = self.runtime.block_on(async {
            let pd = self.client.pd();
            pd.scan_regions(Default::default(), Default::default(), 0).await
        });
        let voters = |region: &Region| region.region.as_ref().map_or(0, |meta| meta.peers.len());
        regions.is_ok_and(|regions| !regions.is_empty() && regions.iter().all(|region| voters(region) == STORES))
    }

    fn wait_until(&self, what: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
        let mut timeout = Timeout::new();
        while !condition() {
            if !timeout.wait(Duration::from_millis(50)) {
                bail!("waited {TIMEOUT:?} until {what}:\n{}", self.logs());
            }
        }
        Ok(())
    }
}

impl Node {
    fn start(&mut self) -> Result<()> {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.binary);
        command
            .args(&self.args)
            .env_remove("FERRITE_CONFIG")
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let child = command.stderr(log).spawn();
        self.child = Some(child.with_context(|| format!("start {}", self.binary.display()))?);
        Ok(())
    }

    fn wait_ready(&mut self) -> Result<()> {
        let mut timeout = Timeout::new();
        while !is_ready(self.status) {
            let child = self.child.as_mut().context("the process was started")?;
            let log = || std::fs::read_to_string(&self.log).unwrap_or_default();
            if let Some(ended) = child.try_wait()? {
                bail!(
                    "ended with {ended} instead of being ready: {}\n{}",
                    self.args.join(" "),
                    log()
                );
            }
            if !timeout.wait(Duration::from_millis(10)) {
                bail!("is not ready: {}\n{}", self.args.join(" "), log());
            }
        }
        Ok(())
    }

    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.kill());
            drop(child.wait());
        }
        self.frozen = false;
    }

    fn signal(&mut self, name: &str) -> Result<()> {
        let Some(child) = &self.child else { return Ok(()) };
        let pid = child.id().to_string();
        let status = Command::new("kill").args(["-s", name, &pid]).status().context("start kill")?;
        self.frozen = name == "STOP";
        anyhow::ensure!(status.success(), "signal {name} to process {pid} failed");
        // Threads that were running when the signal arrived may still serve a request.
        let mut timeout = Timeout::new();
        while self.frozen && !is_stopped(&pid)? {
            anyhow::ensure!(timeout.wait(Duration::from_millis(1)), "process {pid} does not stop");
        }
        Ok(())
    }
}

/// Returns whether SIGSTOP has stopped every thread of a process.
fn is_stopped(pid: &str) -> Result<bool> {
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let stat = std::fs::read_to_string(thread?.path().join("stat"))?;
        if !stat.rsplit(')').next().is_some_and(|rest| rest.starts_with(" T")) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Expires after [`TIMEOUT`]. Time during which the whole machine is suspended does not count.
struct Timeout {
    left: Duration,
    seen: MonoTime,
}

impl Timeout {
    fn new() -> Timeout {
        Timeout {
            left: TIMEOUT,
            seen: MonoTime::now(),
        }
    }

    /// Sleeps for `pause`, and returns false once the timeout has expired.
    fn wait(&mut self, pause: Duration) -> bool {
        /// A longer interval between two calls means that the machine was suspended.
        const STEP_MAX: Duration = Duration::from_secs(5);
        std::thread::park_timeout(pause);
        let now = MonoTime::now();
        self.left = self.left.saturating_sub(now.since(self.seen).min(STEP_MAX));
        self.seen = now;
        !self.left.is_zero()
    }
}

/// Returns free loopback addresses. They are below the ephemeral port range, so that a restarted process can bind them again.
fn free_ports(count: usize) -> Result<Vec<SocketAddr>> {
    let mut random = SmallRng::from_os_rng();
    let free = std::iter::repeat_with(|| TcpListener::bind(("127.0.0.1", random.random_range(10_000..32_000))).ok());
    let held: Vec<TcpListener> = free.take(10_000).flatten().take(count).collect();
    if held.len() < count {
        bail!("no free ports");
    }
    held.iter().map(|listener| Ok(listener.local_addr()?)).collect()
}

fn is_ready(status: SocketAddr) -> bool {
    let request = || -> std::io::Result<String> {
        let mut socket = TcpStream::connect_timeout(&status, Duration::from_millis(200))?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        write!(socket, "GET /ready HTTP/1.1\r\nHost: {status}\r\nConnection: close\r\n\r\n")?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer)?;
        Ok(answer)
    };
    request().is_ok_and(|answer| answer.split(' ').nth(1) == Some("200"))
}
