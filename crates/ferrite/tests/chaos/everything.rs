//! All features at once, on real processes, checked against a model.
//!
//! [`workloads`] run transactions, raw writes, imports, backups and restores, while GC, compactions, splits, merges and moves
//! rearrange the data. [`faults`] kills and pauses processes, fills disks and flips bits. Each read must match the model, and
//! no process may exit. In the end the cluster must be healthy, with equal replicas and no corrupt file. The nodes of the run on
//! API V2 are encrypted, and rotate their data keys every few seconds.
//!
//! To cover a new feature, implement [`Workload`] for it on a key prefix of its own, and start it in [`start_workloads`].

mod continuous_backup;
mod faults;
mod table;
mod workloads;

use std::collections::BTreeMap;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::MonoTime;
use client::{Api, ClientOptions, Keyspace, RawClient, TxnClient};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;

use crate::bank::Bank;
use crate::common::{Cluster, Host, Part};
use crate::model::Kind;
use crate::watch::Mirrors;
use crate::{count, runtime};
use continuous_backup::ContinuousBackup;
use faults::Faults;
use table::Table;
use workloads::{Expiry, Imports, Maintenance, Restores, Writes};

/// Four stores, so that a replica has somewhere to move.
const PARTS: [Part; 5] = [Part::Pd, Part::Store, Part::Store, Part::Store, Part::Store];
/// Makes flushes, GC, merges and Raft snapshots happen within seconds, on the threads of a large machine.
const CONFIG: &str = r#"
[server]
disk-reserve = "64MiB"
expired-sweep = "3s"
[pd]
gc-life-time = "8s"
merge-after = "6s"
[engine]
memtable-size = "1MiB"
cache-size = "1MiB"
[raft]
log-entries-max = 200
flush-interval = "1s"
hibernate-after = "4s"
raft-threads = 4
apply-threads = 4
"#;
const ENCRYPTION: &str = r#"
[security.encryption]
master-key = { type = "command", command = ["printf", "%064d", "7"] }
data-key-rotation-period = "5s"
"#;
/// The limit for anything that must succeed eventually.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// A run continues until each of these events has happened, so that even a short one covers them.
const REQUIRED_EVENTS: [&str; 9] = [
    "raw write",
    "transaction",
    "import",
    "backup",
    "restore",
    "compaction",
    "split",
    "move",
    "GC",
];

/// A client of one feature.
trait Workload: Send + 'static {
    /// The longest pause between two steps.
    const PAUSE: Duration;

    /// Performs one random operation. An error means that the cluster misbehaved, not merely that it was unavailable.
    fn step(&mut self, run: &Run, random: &mut StdRng) -> impl Future<Output = Result<()>> + Send;

    /// Checks all of the workload's data, after the last fault.
    fn verify(&mut self, run: &Run) -> impl Future<Output = Result<()>> + Send;
}

/// The state that workloads and faults share.
struct Run {
    raw: RawClient,
    txn: TxnClient,
    endpoints: String,
    api: Api,
    /// Holds backups and import files.
    dir: tempfile::TempDir,
    events: Mutex<BTreeMap<&'static str, u64>>,
    is_over: AtomicBool,
}

impl Run {
    fn record(&self, event: &'static str) {
        *self.events.lock().entry(event).or_default() += 1;
    }

    fn missing_events(&self) -> Vec<&'static str> {
        let events = self.events.lock();
        REQUIRED_EVENTS
            .into_iter()
            .filter(|event| !events.contains_key(event))
            .collect()
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Runs `ferrite ctl`. Dropping the future kills the command.
    async fn ctl(&self, args: &[&str]) -> Result<Output> {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_ferrite"));
        command.args(["ctl", "--json", "--pd-addr", &self.endpoints]).args(args);
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
        let output = tokio::time::timeout(RECOVERY_TIMEOUT, output).await;
        let output = output.with_context(|| format!("ctl {args:?} hangs"))??;
        ensure!(
            matches!(output.status.code(), Some(0..=2)),
            "ctl {args:?} crashed: {output:?}"
        );
        Ok(output)
    }

    /// Repeats a command until it succeeds.
    async fn ctl_until_success(&self, args: &[&str]) -> Result<()> {
        let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
        loop {
            let output = self.ctl(args).await?;
            if output.status.success() {
                return Ok(());
            }
            ensure!(MonoTime::now() < deadline, "ctl {args:?} keeps failing: {output:?}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Ignores `crash_loop`, which outlasts the kills that have caused it.
    async fn wait_until_healthy(&self) -> Result<()> {
        let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
        loop {
            let output = self.ctl(&["status"]).await?;
            let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let is_harmless = |reason: &serde_json::Value| reason["severity"] == "notice" || reason["code"] == "crash_loop";
            if status["reasons"].as_array().is_some_and(|all| all.iter().all(is_harmless)) {
                return Ok(());
            }
            ensure!(MonoTime::now() < deadline, "the cluster stays unhealthy: {output:?}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Adds the flag that selects the workloads' keyspace.
    fn in_keyspace<'a>(&self, args: &[&'a str]) -> Vec<&'a str> {
        match self.api {
            Api::V1 => args.to_vec(),
            Api::V2(_) => [args, &["--keyspace", "0"]].concat(),
        }
    }
}

#[test]
fn api_v1() {
    must_pass(Api::V1, "v1");
}

#[test]
fn api_v2() {
    must_pass(Api::V2(Keyspace::Id(0)), "v2");
}

fn must_pass(api: Api, api_version: &str) {
    let seed = count("FERRITE_CHAOS_SEED", 1);
    let duration = Duration::from_secs(count("FERRITE_CHAOS_EVERYTHING_SECONDS", 20));
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    let encryption = if api == Api::V1 { "" } else { ENCRYPTION };
    std::fs::write(&config, [CONFIG, encryption].concat()).expect("the configuration is written");
    let args = ["--config", &config.path().display().to_string(), "--api-version", api_version];
    let cluster = Cluster::stopped(Host::on_loopback(PARTS.len()), &PARTS, &args);
    let mut faults = Faults::new(&cluster, seed).expect("the stores have data directories");
    // Declared after `faults`, so that the processes end before their disks are unmounted.
    let mut cluster = cluster;
    cluster.start_all();
    if let Err(error) = runtime().block_on(run(&mut cluster, &mut faults, api, duration, seed)) {
        panic!("everything on {api_version} (FERRITE_CHAOS_SEED={seed}): {error:?}");
    }
}

async fn run(cluster: &mut Cluster, faults: &mut Faults, api: Api, duration: Duration, seed: u64) -> Result<()> {
    let endpoints = cluster.endpoints();
    let options = ClientOptions {
        api: api.clone(),
        deadline: Duration::from_secs(10),
        retry_undetermined: false,
        ..ClientOptions::default()
    };
    let run = Arc::new(Run {
        raw: RawClient::connect(&endpoints, options.clone()).await?,
        txn: TxnClient::connect(&endpoints, options.clone()).await?,
        endpoints: endpoints.join(","),
        api,
        dir: tempfile::tempdir()?,
        events: Mutex::default(),
        is_over: AtomicBool::new(false),
    });
    run.ctl_until_success(&["rule", "check", "--strict"]).await?;
    let mut bank = Bank::open(&endpoints, &options, seed, 2).await?;
    let mut mirrors = Mirrors::start(&run.txn);
    let mut workloads = start_workloads(&run, seed);

    let end = MonoTime::now() + duration;
    while MonoTime::now() < end || !faults.has_injected_all() || !run.missing_events().is_empty() {
        let is_overdue = MonoTime::now() > end + 2 * RECOVERY_TIMEOUT;
        ensure!(!is_overdue, "these never happened: {:?}", run.missing_events());
        faults.inject(cluster, &run).await?;
        bank.check()?;
        mirrors.check()?;
        if let Some(ended) = workloads.try_join_next() {
            ended??;
            bail!("a workload ended early");
        }
    }

    run.is_over.store(true, Relaxed);
    while let Some(ended) = workloads.join_next().await {
        ended??;
    }
    bank.close(cluster).await?;
    mirrors.finish().await?;
    check_cluster(cluster, &run).await?;
    println!("everything: {:?}", run.events.lock());
    Ok(())
}

fn start_workloads(run: &Arc<Run>, seed: u64) -> JoinSet<Result<()>> {
    let mut tasks = JoinSet::new();
    for kind in [Kind::Raw, Kind::Txn] {
        start(&mut tasks, run, seed, Writes(Table::new(kind, "write-")));
    }
    start(&mut tasks, run, seed, Imports::new("import-"));
    start(&mut tasks, run, seed, Restores::new("restore-"));
    start(&mut tasks, run, seed, ContinuousBackup::new("follow-"));
    start(
        &mut tasks,
        run,
        seed,
        Maintenance(["account-", "follow-", "import-", "restore-", "write-"]),
    );
    if run.api != Api::V1 {
        start(&mut tasks, run, seed, Expiry::new("ttl-"));
    }
    tasks
}

fn start<W: Workload>(tasks: &mut JoinSet<Result<()>>, run: &Arc<Run>, seed: u64, mut workload: W) {
    let (run, mut random) = (run.clone(), StdRng::seed_from_u64(seed << 8 | tasks.len() as u64));
    tasks.spawn(async move {
        let name = std::any::type_name::<W>();
        while !run.is_over.load(Relaxed) {
            workload.step(&run, &mut random).await.context(name)?;
            tokio::time::sleep(W::PAUSE.mul_f64(random.random())).await;
        }
        workload.verify(&run).await.context(name)
    });
}

/// Checks that the cluster has repaired everything.
async fn check_cluster(cluster: &mut Cluster, run: &Run) -> Result<()> {
    run.wait_until_healthy().await?;
    run.ctl_until_success(&["region", "--compare"]).await?;
    let config = run.path("offline.toml");
    std::fs::write(&config, ENCRYPTION)?;
    for store in cluster.stores() {
        cluster.nodes[store].stop();
        let dir = cluster.nodes[store].data_dir().display().to_string();
        let output = run.ctl(&["offline", "check", &dir, "--config", &config]).await?;
        ensure!(output.status.success(), "the offline check of {dir} failed: {output:?}");
    }
    Ok(())
}
