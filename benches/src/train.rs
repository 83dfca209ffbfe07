//! `ferrite-bench train`: sends every common kind of request, so that profile-guided optimization sees its code. It measures nothing.
//!
//! One cluster has the defaults. The other has TLS, a tenant with a keyspace, and encryption at rest. Each gets its requests
//! directly and through an entry port, in batches and as unary calls. The training fails if a request does, or if the stores have
//! an RPC that it neither sent nor lists as rare.

mod http;
mod key_value;
mod queries;
mod wire;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::{Api, ClientOptions, Keyspace};
use test_cluster::{Cluster, Launch, Node, Part, free_ports};

use self::key_value::Clients;
use crate::cluster::{STORES, launch};
use crate::compare::cluster::FIXED_REGIONS;
use crate::compare::security::{CLIENT, Certificates, NODE};

/// An instrumented server is slow.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Small sizes make little data pass through flushes, compactions and the disk.
const SETTINGS: &str = "[engine]\nmemtable-size = '4MiB'\ncache-size = '8MiB'\n";
/// The RPCs that no application sends at a high rate, as the metrics name them.
const RARE_RPCS: &[&str] = &[
    "broadcast_txn_status",
    "get_health_feedback",
    "get_lock_wait_info",
    "get_store_safe_ts",
    "kv_cleanup",
    "kv_delete_range",
    "kv_flashback_to_version",
    "kv_prepare_flashback_to_version",
    // It is sent, but its waits are not in the metric.
    "kv_wait_lease",
    "mvcc_get_by_key",
    "mvcc_get_by_start_ts",
    "physical_scan_lock",
    "read_index",
    "safe_ts",
    "split_region",
    "unsafe_destroy_range",
];

#[derive(clap::Args)]
pub struct Args {
    /// The `ferrite` binary to train.
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: PathBuf,
    /// The directory for the temporary data.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
    /// How often each caller repeats its requests.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    rounds: u64,
}

/// The number of requests that the stores have served, by RPC.
#[derive(Default)]
struct Served(BTreeMap<String, u64>);

pub async fn run(args: &Args) -> Result<()> {
    fs::create_dir_all(&args.out)?;
    let certificates = Certificates::create(&args.ferrite, &args.out).await?;
    let mut served = Served::default();
    for (name, certificates) in [("default", None), ("secure", Some(&certificates))] {
        eprintln!("training the {name} cluster");
        let dir = tempfile::tempdir_in(&args.out)?;
        let (mut cluster, entry) = start(&args.ferrite, dir.path(), certificates)?;
        let sent = send_requests(&cluster, &entry, certificates, args.rounds).await;
        sent.and_then(|()| maintain(&cluster, dir.path(), certificates.is_some()))
            .inspect_err(|_| eprintln!("{}", cluster.logs()))?;
        for node in &cluster.nodes {
            served.add(&node.page("/metrics")?);
        }
        // A server writes its profile when it exits. PD goes last.
        cluster.nodes.iter_mut().rev().for_each(Node::stop);
    }
    served.0.iter().for_each(|(rpc, count)| println!("{count:>9} {rpc}"));
    served.check()
}

impl Served {
    fn add(&mut self, metrics: &str) {
        let series = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("ferrite_server_request_seconds_count{rpc=\""));
        for (rpc, count) in series.filter_map(|rest| rest.split_once("\"} ")) {
            *self.0.entry(rpc.to_owned()).or_default() += count.parse().unwrap_or(0);
        }
    }

    fn check(&self) -> Result<()> {
        ensure!(!self.0.is_empty(), "the stores' metrics list no RPC");
        let unsent = self.0.iter().filter(|(_, count)| **count == 0).map(|(rpc, _)| rpc.as_str());
        let unsent: Vec<_> = unsent.filter(|rpc| !RARE_RPCS.contains(rpc)).collect();
        ensure!(
            unsent.is_empty(),
            "the training never sent {}; send it, or list it as rare in {}",
            unsent.join(", "),
            file!()
        );
        Ok(())
    }
}

/// Returns the cluster and its entry port.
fn start(binary: &Path, dir: &Path, certificates: Option<&Certificates>) -> Result<(Cluster, String)> {
    let config = dir.join("config.toml");
    // The queries expect their table in one region.
    let mut settings = [SETTINGS, FIXED_REGIONS].concat();
    let mut args = vec![format!("--config={}", config.display())];
    if let Some(certificates) = certificates {
        // The data is made up, so the key need not be secret.
        let key = "5".repeat(64);
        settings += &certificates.settings();
        settings += &format!("[security.encryption]\nmaster-key = {{ type = 'command', command = ['echo', '{key}'] }}\n");
        // The launcher uses the certificate in these flags for `ctl` and the status port.
        args.extend(certificates.flags(NODE));
        args.push("--api-version=v2".to_owned());
    }
    fs::write(config, settings)?;
    let mut parts = [Part::Store; STORES];
    parts[0] = Part::Both;
    let mut cluster = Launch {
        timeout: TIMEOUT,
        ..launch(binary, dir, &args)
    }
    .stopped(&parts)?;
    let entry = free_ports(1)[0].to_string();
    cluster.nodes[0].add_args(&["--entry-addr", &entry]);
    cluster.nodes.iter_mut().try_for_each(Node::try_start)?;
    cluster.wait_until_ready()?;
    cluster.must_be_replicated();
    if certificates.is_some() {
        ctl(&cluster, &["keyspace", "create", CLIENT])?;
        ctl(&cluster, &["keyspace", "quota", CLIENT, "--rate", "1000000"])?;
        ctl(&cluster, &["grants", "add", CLIENT, "write", "--keyspace", CLIENT])?;
        ctl(
            &cluster,
            &["feed", "enable", "--prefix", key_value::SECOND_REGION, "--keyspace", CLIENT],
        )?;
    }
    let split = ["region", "--txn", "--split-at", key_value::SECOND_REGION];
    ctl(&cluster, &[&split, keyspace_flags(certificates.is_some())].concat())?;
    Ok((cluster, entry))
}

async fn send_requests(cluster: &Cluster, entry: &str, certificates: Option<&Certificates>, rounds: u64) -> Result<()> {
    let (pd, keyspace) = (&cluster.endpoints()[0][..], certificates.map(|_| CLIENT));
    let options = |batch_commands| ClientOptions {
        api: keyspace.map_or(Api::V1, |name| Api::V2(Keyspace::Name(name.to_owned()))),
        tls: certificates.map(|certificates| certificates.options(CLIENT)),
        deadline: TIMEOUT,
        batch_commands,
        ..ClientOptions::default()
    };
    for (address, is_batched) in [(pd, true), (entry, true), (pd, false), (entry, false)] {
        let clients = Clients::connect(address, options(is_batched)).await?;
        let rounds = if is_batched { rounds } else { rounds.div_ceil(4) };
        clients
            .run(rounds)
            .await
            .with_context(|| format!("send key-value requests to {address}"))?;
    }
    let client = Clients::connect(pd, options(true)).await?.txn;
    http::run(client.pd(), entry, keyspace, rounds)
        .await
        .context("send HTTP requests")?;
    // These encode their keys themselves, for API V1.
    if keyspace.is_none() {
        wire::run(&client, rounds)
            .await
            .context("send the requests of TiKV's clients")?;
        queries::run(&client, rounds).await.context("send queries")?;
    }
    Ok(())
}

/// Runs the jobs that read or write all data.
fn maintain(cluster: &Cluster, dir: &Path, has_keyspace: bool) -> Result<()> {
    let [backup, export] = ["backup", "export.jsonl"].map(|name| dir.join(name).display().to_string());
    let prefix = key_value::SECOND_REGION;
    let jobs: [&[&str]; 4] = [
        &["data", "export", "--txn", "--prefix", prefix, &export],
        &["data", "import", "--txn", &export],
        &["backup", "create", "--to", &backup],
        &["restore", "--yes", "--from", &backup],
    ];
    for job in jobs {
        ctl(cluster, &[job, keyspace_flags(has_keyspace)].concat())?;
    }
    ctl(cluster, &["data", "compact"])
}

fn keyspace_flags(has_keyspace: bool) -> &'static [&'static str] {
    if has_keyspace { &["--keyspace", CLIENT] } else { &[] }
}

fn ctl(cluster: &Cluster, args: &[&str]) -> Result<()> {
    let output = cluster.ctl(&[args, &["--timeout=120s"]].concat());
    ensure!(
        output.status.success(),
        "ctl {}: {}",
        args.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_rpc_that_no_store_served_fails_the_training_unless_it_is_rare() {
        let line = |rpc, count| format!("ferrite_server_request_seconds_count{{rpc=\"{rpc}\"}} {count}\n");
        let mut served = Served::default();
        assert!(served.check().is_err());
        served.add(&[line("raw_get", 7), line("kv_novel", 0), line("mvcc_get_by_key", 0)].concat());
        assert!(served.check().unwrap_err().to_string().contains("never sent kv_novel;"));
        served.add(&[line("raw_get", 0), line("kv_novel", 1)].concat());
        served.check().unwrap();
    }
}
