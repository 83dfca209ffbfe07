//! A cluster of PD and three stores in separate processes, with fault injection.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use client::{Api, ClientOptions, KeyRange, Keyspace, Mutation, RawClient, TxnClient};
use proto::kvrpcpb::GetLockWaitInfoRequest;
use proto::pdpb::Region;
use proto::tikvpb::tikv_client::TikvClient;
use tempfile::TempDir;
use test_cluster::{Launch, Node, Part};
use testkit::Process;
use tokio::runtime::Runtime;

/// Allows for a busy machine. A healthy cluster is much faster.
const TIMEOUT: Duration = Duration::from_secs(60);
const STORES: usize = 3;

/// The processes of a cluster. They are killed on drop.
pub struct Cluster {
    /// PD, followed by the stores.
    processes: test_cluster::Cluster,
    binary: PathBuf,
    has_standby: bool,
    pub endpoint: String,
    /// The addresses of the stores' entry ports.
    pub entry_ports: Vec<String>,
    runtime: Runtime,
    client: RawClient,
    txns: TxnClient,
    dir: TempDir,
}

impl Cluster {
    /// Starts a cluster whose regions are split at `split_keys`, and waits until every store has every region.
    pub fn start(binary: &Path, split_keys: &[String]) -> Result<Cluster> {
        Cluster::start_with(binary, split_keys, false)
    }

    /// Like [`Cluster::start`], optionally with an entry port on each store.
    pub fn start_with(binary: &Path, split_keys: &[String], has_entry_ports: bool) -> Result<Cluster> {
        let dir = tempfile::Builder::new().prefix("ferrite-conformance").tempdir()?;
        let config = dir.path().join("ferrite.toml");
        // API V2 encodes all region boundaries like transactional ones. Raw keys start with `r`, and transactional keys with `x`.
        let boundary = |mode: char, key: &String| format!("{mode}\0\0\0{key}");
        let boundaries: Vec<String> = ['r', 'x']
            .iter()
            .flat_map(|mode| split_keys.iter().map(|key| boundary(*mode, key)))
            .collect();
        std::fs::write(
            &config,
            format!(
                "[server]\nexpired-sweep = \"1s\"\n[pd]\nsplit-txn-keys = {}\n",
                serde_json::to_string(&boundaries)?
            ),
        )?;
        let config = config.display().to_string();
        // Only API V2 supports both TTLs and transactions.
        let args = ["--config", &config, "--log-level", "warn", "--api-version", "v2"];
        let launch = Launch {
            args: args.map(str::to_owned).into(),
            dir: Some(dir.path().to_owned()),
            timeout: TIMEOUT,
            ..Launch::new(binary)
        };
        let mut processes = launch.stopped(&[&[Part::Pd][..], &[Part::Store; STORES]].concat())?;
        let ports = test_cluster::free_ports(if has_entry_ports { STORES } else { 0 });
        let entry_ports = Vec::from_iter(ports.iter().map(ToString::to_string));
        for (store, address) in processes.nodes[1..].iter_mut().zip(&entry_ports) {
            store.add_args(&["--entry-addr", address]);
        }
        processes.nodes.iter_mut().try_for_each(Node::try_start)?;
        processes.wait_until_ready()?;
        let endpoint = processes.endpoints().remove(0);
        let runtime = Runtime::new()?;
        let options = client_options(Duration::from_secs(2));
        let endpoints = std::slice::from_ref(&endpoint);
        let client = runtime.block_on(RawClient::connect(endpoints, options.clone()))?;
        let txns = runtime.block_on(TxnClient::connect(endpoints, options))?;
        let cluster = Cluster {
            processes,
            binary: binary.to_owned(),
            has_standby: false,
            endpoint,
            entry_ports,
            runtime,
            client,
            txns,
            dir,
        };
        cluster.wait_until("every region is on all stores", || cluster.is_replicated())?;
        Ok(cluster)
    }

    /// Disables leader balancing. It would move leaders after each fault, and a client cannot discover a new store while PD is
    /// down.
    pub fn keep_leaders(&self) -> Result<()> {
        self.ctl(&["placement", "scheduler", "remove", "balance-leader"])
    }

    /// Lets clients watch the raw keys that start with `prefix`.
    pub fn enable_raw_feed(&self, prefix: &[u8]) -> Result<()> {
        let prefix = crate::protocol::hex(prefix);
        self.ctl(&["--keyspace", "DEFAULT", "--hex", "feed", "enable", "--prefix", &prefix])
    }

    fn ctl(&self, args: &[&str]) -> Result<()> {
        let output = self.processes.ctl(&[&["--timeout", "30s"], args].concat());
        let message = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "ctl {}: {message}", args.join(" "));
        Ok(())
    }

    /// Makes the keys that share the first path segment of `keys` a standby, whose source is then lost. In its recovery point,
    /// each of `keys` has the value `copied`. [`Cluster::heal`] promotes it.
    pub fn become_standby(&mut self, keys: &[Vec<u8>]) -> Result<()> {
        let prefix = keys[0]
            .split_inclusive(|byte| *byte == b'/')
            .next()
            .context("a key has a prefix")?;
        let launch = Launch {
            args: ["--api-version", "v2"].map(str::to_owned).into(),
            timeout: TIMEOUT,
            ..Launch::new(&self.binary)
        };
        let mut source = launch.spawn(&[Part::Both])?;
        source.wait_until_ready()?;
        self.runtime.block_on(async {
            let client = TxnClient::connect(&source.endpoints(), client_options(TIMEOUT)).await?;
            let puts = keys.iter().map(|key| Mutation::put(key.clone(), "copied"));
            client.apply(Vec::new(), puts.collect()).await.map(drop)
        })?;
        let (from, hex) = (source.endpoints().remove(0), crate::protocol::hex(prefix));
        let mut follower = Command::new(&self.binary);
        follower.args(["ctl", "--pd-addr", &self.endpoint, "--keyspace", "DEFAULT", "--hex"]);
        follower.args(["standby", "follow", "--txn", "--prefix", &hex, "--from", &from]);
        follower.args(["--from-keyspace", "DEFAULT"]);
        let _follower = Process::start("standby", &mut follower, self.dir.path())?;
        self.has_standby = true;
        let is_copied = async || {
            let snapshot = self.txns.recovery_point(KeyRange::prefix(prefix.to_vec())).await?;
            anyhow::Ok(snapshot.batch_get(keys.to_vec()).await?.len() == keys.len())
        };
        self.wait_until("the standby has a recovery point", || {
            self.runtime.block_on(is_copied()).unwrap_or(false)
        })
    }

    /// Injects or heals a fault. Faults that affect a leader choose the region of `key`.
    pub fn fault(&mut self, fault: &str, key: &[u8]) -> Result<()> {
        match fault {
            "kill-leader" => {
                let leader = self.leader(key)?;
                self.processes.nodes[leader].kill();
                Ok(())
            }
            "move-leader" => self.move_leader(key),
            "freeze-stores" => self.processes.nodes[1..]
                .iter()
                .flat_map(Node::process)
                .try_for_each(|store| store.pause()),
            "thaw-stores" => self.processes.nodes[1..]
                .iter()
                .flat_map(Node::process)
                .try_for_each(|store| store.resume()),
            "kill-pd" => {
                self.processes.nodes[0].kill();
                Ok(())
            }
            "start-pd" => {
                self.processes.nodes[0].try_start()?;
                self.processes.nodes[0].wait_until_ready()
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
            let died = crate::victim::die_in_commit(&self.txns, &self.endpoint, key, start_ts, is_committed);
            self.runtime.block_on(died).is_ok()
        })
    }

    /// Waits until the stores have queued `count` lock requests for `key`.
    pub fn wait_for_waiters(&self, key: &[u8], count: usize) -> Result<()> {
        let waiters = async || {
            let mut found = 0;
            for node in &self.processes.nodes[1..] {
                let mut store = TikvClient::connect(format!("http://{}", node.addr)).await?;
                let waits = store
                    .get_lock_wait_info(GetLockWaitInfoRequest::default())
                    .await?
                    .into_inner();
                found += waits.entries.iter().filter(|entry| entry.key.ends_with(key)).count();
            }
            anyhow::Ok(found)
        };
        self.wait_until(&format!("{count} requests wait for a lock"), || {
            self.runtime.block_on(waiters()).is_ok_and(|found| found >= count)
        })
    }

    /// Heals all faults, and waits until every region serves reads.
    pub fn heal(&mut self) -> Result<()> {
        if std::mem::take(&mut self.has_standby) {
            self.ctl(&["standby", "promote", "--force", "--yes"])?;
        }
        let mut healed = false;
        for node in &mut self.processes.nodes {
            match node.process() {
                Ok(process) if process.is_paused() => process.resume()?,
                Ok(_) => continue,
                Err(_) => node.try_start()?,
            }
            healed = true;
        }
        if !healed {
            return Ok(());
        }
        self.processes.wait_until_ready()?;
        self.wait_until("all keys can be read", || {
            self.runtime.block_on(self.client.checksum(..)).is_ok()
        })
    }

    /// Kills a store, restarts it after `downtime`, and waits until every region serves reads.
    pub fn restart_store(&mut self, number: usize, downtime: Duration) -> Result<()> {
        self.processes.nodes[1 + number % STORES].kill();
        std::thread::park_timeout(downtime);
        self.heal()
    }

    /// Returns the last lines of each process's log.
    pub fn logs(&self) -> String {
        self.processes.logs()
    }

    /// Returns the index of the process that leads the region of `key`.
    fn leader(&self, key: &[u8]) -> Result<usize> {
        let address = self.runtime.block_on(async {
            let pd = self.client.pd();
            let region = pd.region(self.client.border(key.to_vec())).await?;
            let leader = region.leader.unwrap_or_default().store_id;
            Ok::<_, client::Error>(pd.store(base::StoreId(leader)).await?.0.address)
        })?;
        let at = self.processes.nodes.iter().position(|node| node.addr.to_string() == address);
        at.with_context(|| format!("no process serves {address}"))
    }

    /// Pauses the leader until another one is elected.
    fn move_leader(&mut self, key: &[u8]) -> Result<()> {
        let old = self.leader(key)?;
        self.processes.nodes[old].process()?.pause()?;
        let moved = self.wait_until("another leader is elected", || {
            // A request wakes the region if it hibernates.
            drop(self.runtime.block_on(self.client.get(key.to_vec())));
            self.leader(key).is_ok_and(|leader| leader != old)
        });
        self.processes.nodes[old].process()?.resume()?;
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

    fn wait_until(&self, what: &str, condition: impl FnMut() -> bool) -> Result<()> {
        self.processes.wait_until(what, condition)
    }
}

fn client_options(deadline: Duration) -> ClientOptions {
    ClientOptions {
        api: Api::V2(Keyspace::Id(0)),
        deadline,
        ..Default::default()
    }
}
