//! [`Site`]: one cluster and its clients. It has a single node, except before an unsafe recovery.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::apply::decode_counter;
use base::{Ts, codec};
use bytes::Bytes;
use client::{Api, ClientOptions, ExactEntry, KeyRange, Keyspace, Pair, RawClient, ScanOptions, TxnClient, TxnOptions};
use futures::TryStreamExt;
use proto::jobs::Jobs;
use proto::kvrpcpb::{self, DeleteRangeRequest, UnsafeDestroyRangeRequest};
use proto::tikvpb::tikv_client::TikvClient;
use recovery::{Connections, lease};
use serde_json::Value;
use test_cluster::{Cluster, Launch, Node, Part};
use tls::authority::Files;
use tonic::transport::Channel;

use super::command::{Call, Follower, Outcome};
use super::step::COUNTER;
use super::{TIMEOUT, retry, wait};
use crate::chaos::model::Kind;
use crate::chaos::value;
use history::timeline::State;

/// Halves the election timeout. The leases of jobs and the timeout of stores have no options.
const CONFIG: &str = r#"
[server]
disk-reserve = "64MiB"
[raft]
tick = "50ms"
lease = "400ms"
"#;
/// The names of the certificates of a cluster with tenants.
pub const NODE: &str = "db";
pub const ADMIN: &str = "ops";
/// Transactions and selections span regions, and the quiet zone is inside a region that has other data.
pub const SPLIT_KEYS: [&str; 2] = ["a3", "c3"];
/// Longer than a restart, so that a client rarely gives up on a write that is still in flight.
pub const DEADLINE: Duration = Duration::from_secs(15);

/// New values by key. `None` deletes the key.
pub type Values = BTreeMap<String, Option<Bytes>>;

#[derive(Clone)]
pub struct Clients {
    pub raw: RawClient,
    pub txn: TxnClient,
}

pub struct Site {
    pub name: &'static str,
    pub cluster: Cluster,
    pub clients: Clients,
    pub endpoint: String,
    dir: PathBuf,
    config: PathBuf,
    /// The directory of the certificates, if the cluster has TLS and API V2.
    certificates: Option<PathBuf>,
}

impl Clients {
    /// `tenant` is a certificate and the id of a keyspace.
    fn connect(endpoints: &[String], tenant: Option<(Files, u32)>) -> Result<Clients> {
        let options = ClientOptions {
            deadline: DEADLINE,
            api: tenant.as_ref().map_or(Api::V1, |(_, id)| Api::V2(Keyspace::Id(*id))),
            tls: tenant.map(|(files, _)| files.client_options()),
            ..ClientOptions::default()
        };
        Ok(Clients {
            raw: wait(RawClient::connect(endpoints, options.clone()))?,
            txn: wait(TxnClient::connect(endpoints, options))?,
        })
    }

    pub fn with_deadline(&self, deadline: Duration) -> Clients {
        Clients {
            raw: self.raw.with_deadline(deadline),
            txn: self.txn.with_deadline(deadline),
        }
    }

    /// Reads transactional keys at `ts`, and raw keys as they are now.
    pub fn scan(&self, kind: Kind, range: KeyRange, ts: Ts) -> Result<State> {
        let options = ScanOptions::default();
        if kind == Kind::Raw {
            let pairs: Vec<Pair> = wait(self.raw.scan(range, options).try_collect())?;
            return Ok(pairs.iter().map(|(key, value)| named(key, value, None)).collect());
        }
        let entries: Vec<ExactEntry> = wait(self.txn.snapshot(ts).scan_exact_entries(range, options).try_collect())?;
        let name = |found: &ExactEntry| named(&found.entry.key, &found.entry.value, found.expires_at_ms);
        Ok(entries.iter().map(name).collect())
    }

    pub fn write(&self, kind: Kind, values: &Values, options: &TxnOptions) -> Result<(), client::Error> {
        let changes = Vec::from_iter(values.iter().map(|(key, value)| (Bytes::from(key.clone()), value.clone())));
        if kind == Kind::Txn {
            return wait(self.txn.write(changes, options.clone())).map(drop);
        }
        changes.into_iter().try_for_each(|(key, value)| match value {
            Some(value) => wait(self.raw.put(key, value)),
            None => wait(self.raw.delete(key)),
        })
    }
}

impl Site {
    /// Keeps the data and the logs in the directory `name` below `parent`.
    pub fn start(name: &'static str, parent: &Path) -> Result<Site> {
        let site = Site::start_empty(name, parent, None)?;
        retry("the regions are split", || split(&site.clients.txn))?;
        site.run_until_success("feed enable --prefix=")?;
        Ok(site)
    }

    /// With `certificates`, the cluster has TLS, roles and API V2, and its own clients use the keyspace `DEFAULT`.
    pub fn start_empty(name: &'static str, parent: &Path, certificates: Option<&Path>) -> Result<Site> {
        let dir = parent.join(name);
        std::fs::create_dir_all(&dir)?;
        let (config, of_all_tests) = (dir.join("config.toml"), Launch::for_tests(&[]));
        let common = of_all_tests.config.as_ref().map(std::fs::read_to_string).transpose()?;
        let (mut settings, mut args) = (common.unwrap_or_default() + CONFIG, Vec::new());
        if let Some(certificates) = certificates {
            settings += &format!("[security]\npeer-allowed-cn = ['{NODE}']\nadmin-allowed-cn = ['{ADMIN}']\n");
            args.extend(tls_flags("--", &Files::new(certificates, NODE)));
            args.push("--api-version=v2".to_owned());
        }
        std::fs::write(&config, settings)?;
        let launch = Launch {
            args,
            has_short_timings: certificates.is_some(),
            config: Some(config.clone().into_os_string()),
            has_status_port: |_| false,
            dir: Some(dir.clone()),
            timeout: TIMEOUT,
            ..of_all_tests
        };
        let mut cluster = launch.spawn(&[Part::Both])?;
        cluster.wait_until_ready()?;
        let endpoints = cluster.endpoints();
        let admin = || certificates.map(|dir| (Files::new(dir, ADMIN), 0));
        Ok(Site {
            name,
            cluster,
            clients: retry("the clients connect", || Clients::connect(&endpoints, admin()))?,
            endpoint: endpoints.join(","),
            dir,
            config,
            certificates: certificates.map(Path::to_owned),
        })
    }

    pub fn connect_as(&self, certificate: &str, keyspace: u32) -> Result<Clients> {
        Clients::connect(
            &self.cluster.endpoints(),
            self.files(certificate).map(|files| (files, keyspace)),
        )
    }

    /// The flags that make this cluster the source of a command.
    pub fn as_source(&self) -> String {
        let flags = self.files(ADMIN).map(|files| tls_flags(" --from-", &files).concat());
        format!("--from {}{}", self.endpoint, flags.unwrap_or_default())
    }

    /// The lines of an agent's configuration that name the admin's certificate.
    pub fn tls_options(&self) -> String {
        let lines = |Files { ca, cert, key }| format!("ca-path = {ca:?}\ncert-path = {cert:?}\nkey-path = {key:?}\n");
        self.files(ADMIN).map(lines).unwrap_or_default()
    }

    /// The node that runs PD.
    pub fn node(&mut self) -> &mut Node {
        &mut self.cluster.nodes[0]
    }

    pub fn is_running(&self) -> bool {
        self.cluster.nodes[0].process().is_ok()
    }

    /// Starts the stopped node, and waits for its PD. Its regions may be unavailable.
    pub fn restart(&mut self) -> Result<()> {
        self.node().try_start()?;
        self.node().wait_until_ready()?;
        retry("PD issues timestamps", || Ok(wait(self.clients.txn.timestamp())?)).map(drop)
    }

    /// Starts `ferrite ctl` with the arguments in `line`, which is split at spaces.
    pub fn call(&self, line: &str) -> Result<Call> {
        Call::start(self.command(line))
    }

    pub fn follower(&self, name: &str, line: &str) -> Follower {
        Follower::new(name, self.command(line), &self.dir)
    }

    pub fn run(&self, line: &str) -> Result<Outcome> {
        self.call(line)?.finish().with_context(|| format!("ctl {line}"))
    }

    pub fn run_until_success(&self, line: &str) -> Result<()> {
        retry(&format!("`ctl {line}` succeeds"), || {
            let outcome = self.run(line)?;
            ensure!(outcome.status.success(), "{outcome}");
            Ok(())
        })
    }

    /// Returns what a command lists. Exit code 1 means that there are no rows.
    pub fn rows(&self, line: &str) -> Result<Vec<Value>> {
        retry(&format!("`ctl {line}` gets a response"), || {
            let outcome = self.run(line)?;
            ensure!(outcome.status.code() != Some(2), "{outcome}");
            Ok(outcome.rows)
        })
    }

    /// Unlike `ferrite ctl job`, this has the exact recovery points.
    pub fn jobs(&self) -> Result<Jobs> {
        let connections = Connections::new(self.clients.txn.pd());
        retry("PD lists the jobs", || Ok(wait(lease::list(&connections))?))
    }

    /// Sends `KvDeleteRange` to each region of a bounded range, as TiKV's clients do.
    pub fn delete_txn_range(&self, range: &KeyRange) -> Result<()> {
        let mut start = range.start.clone();
        while start < range.end {
            let delete = || wait(self.delete_in_region(start.clone(), &range.end));
            start = retry("KvDeleteRange succeeds", delete)?;
        }
        Ok(())
    }

    pub fn destroy_txn_range(&self, range: &KeyRange) -> Result<()> {
        retry("UnsafeDestroyRange succeeds", || wait(self.destroy_in_store(range)))
    }

    /// Returns the binary without arguments. Its environment names this cluster and the admin's certificate.
    fn ferrite(&self) -> Command {
        let mut command = Command::new(test_cluster::ferrite());
        command
            .env("FERRITE_PD_ADDR", &self.endpoint)
            .envs(self.cluster.timings_env());
        if let Some(Files { ca, cert, key }) = self.files(ADMIN) {
            command.envs([
                ("FERRITE_CA_PATH", ca),
                ("FERRITE_CERT_PATH", cert),
                ("FERRITE_KEY_PATH", key),
            ]);
        }
        command
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.ferrite();
        command.args(["ctl", "--json", "--timeout", "30s"]);
        command.args(line.split(' ')).env("FERRITE_CONFIG", &self.config);
        command
    }

    fn files(&self, certificate: &str) -> Option<Files> {
        Some(Files::new(self.certificates.as_ref()?, certificate))
    }

    /// Returns the key up to which it has deleted.
    async fn delete_in_region(&self, start_key: Bytes, end: &Bytes) -> Result<Bytes> {
        let txn = &self.clients.txn;
        let found = txn.pd().region(txn.border(start_key.clone())).await?;
        let region = found.region.context("PD returned no region")?;
        let end_key = if region.end_key.is_empty() {
            end.clone()
        } else {
            Ord::min(Bytes::from(codec::first_key_from(&region.end_key)), end.clone())
        };
        let context = kvrpcpb::Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: found.leader,
            ..kvrpcpb::Context::default()
        };
        let request = DeleteRangeRequest {
            context: Some(Box::new(context)),
            start_key,
            end_key: end_key.clone(),
            notify_only: false,
        };
        let response = self.store().await?.kv_delete_range(request).await?.into_inner();
        ensure!(response.region_error.is_none() && response.error.is_empty(), "{response:?}");
        Ok(end_key)
    }

    async fn destroy_in_store(&self, range: &KeyRange) -> Result<()> {
        let request = UnsafeDestroyRangeRequest {
            context: None,
            start_key: range.start.clone(),
            end_key: range.end.clone(),
        };
        let response = self.store().await?.unsafe_destroy_range(request).await?.into_inner();
        ensure!(response.region_error.is_none() && response.error.is_empty(), "{response:?}");
        Ok(())
    }

    async fn store(&self) -> Result<TikvClient<Channel>> {
        Ok(TikvClient::connect(format!("http://{}", self.cluster.nodes[0].addr)).await?)
    }
}

/// Returns a pair as the model names it. The name of a value includes its expiry.
pub fn named(key: &[u8], value: &Bytes, expires_at_ms: Option<u64>) -> (String, String) {
    let key = String::from_utf8_lossy(key).into_owned();
    let mut name = match decode_counter(value) {
        Ok(count) if key == COUNTER => format!("count {count}"),
        _ => value::name_of(&key, Some(value)).unwrap_or_default(),
    };
    name.extend(expires_at_ms.map(|ms| format!(" until {ms}")));
    (key, name)
}

pub fn split(txn: &TxnClient) -> Result<()> {
    let boundaries = Vec::from(SPLIT_KEYS.map(|key| txn.border(key)));
    let (percent, _) = wait(txn.pd().split_regions(boundaries))?;
    ensure!(percent == 100, "only {percent}% of the splits are done");
    Ok(())
}

fn tls_flags(prefix: &str, Files { ca, cert, key }: &Files) -> [String; 3] {
    [("ca", ca), ("cert", cert), ("key", key)].map(|(name, path)| format!("{prefix}{name}-path={}", path.display()))
}
