//! All features at once, on real processes, checked against a model.
//!
//! [`workloads`] run transactions, raw writes, imports, backups and restores, while GC, compactions, splits, merges and moves
//! rearrange the data. [`counters`] and [`leases`] use `run`, `apply` and TTLs, and [`documents`] covers compression.
//! A campaign adds [`entry_clients`].
//!
//! [`faults`] injects the overlapping faults of a seeded [`plan`]. Each read must match the model, no process may exit, and
//! [`probes`] must find the [`availability`] that Ferrite promises. In the end the cluster must be healthy, with equal replicas
//! and no corrupt file. On API V2, the nodes are encrypted and rotate their data keys every few seconds.
//!
//! To cover a new feature, implement [`Workload`] for it on a key prefix of its own, and start it in [`start_workloads`].

mod availability;
mod balancer;
mod continuous_backup;
mod counters;
mod damage;
mod documents;
mod entry_clients;
mod faults;
mod flood;
mod go_client;
mod http_client;
mod leases;
mod links;
mod many_regions;
mod plan;
mod probes;
mod settle;
pub mod sync_delays;
mod table;
mod testbed;
mod watch_progress;
mod workloads;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use availability::Availability;
use base::MonoTime;
use client::{Api, ClientOptions, Keyspace, RawClient, TxnClient};
use continuous_backup::ContinuousBackup;
use counters::Counters;
use documents::Documents;
use entry_clients::EntryClients;
use faults::Faults;
use go_client::GoClient;
use leases::Leases;
use many_regions::ManyRegions;
use parking_lot::Mutex;
use plan::Shape;
use probes::Probes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use table::Table;
use test_cluster::Cluster;
use testbed::Testbed;
use tokio::task::JoinSet;
use watch_progress::WatchProgress;
use workloads::{Expiry, Imports, Maintenance, Restores, Writes};

use crate::chaos::bank::Bank;
use crate::chaos::model::Kind;
use crate::chaos::watch::Mirrors;
use crate::chaos::{count, namespaces, runtime};

/// The duration of a campaign. Without it, the run has one short round of faults.
const SECONDS: &str = "FERRITE_CHAOS_EVERYTHING_SECONDS";
/// The first lasting faults of a campaign, such as `Firewall,LongOutage`.
const FIRST_FAULTS: &str = "FERRITE_CHAOS_EVERYTHING_FIRST";
/// Set for the process that runs in private namespaces.
const IN_NAMESPACES: &str = "FERRITE_CHAOS_IN_NAMESPACES";
/// One store is spare, so that a replica has somewhere to move.
const SMALL: Shape = Shape {
    stores: 4,
    replicas: 3,
    members: 3,
};
/// A short run saves the processes of two PD members.
const SHORT: Shape = Shape { members: 1, ..SMALL };
/// Survives two sick stores at once. The campaign on API V1 uses it.
const LARGE: Shape = Shape {
    stores: 6,
    replicas: 5,
    members: 3,
};
/// Makes flushes, GC, merges and Raft snapshots happen within seconds, on the threads of a large machine.
/// Only the budget of the whole Raft log limits its bytes. `pd.replicas` is appended.
const CONFIG: &str = r#"
[server]
disk-reserve = "64MiB"
expired-sweep = "3s"
[engine]
memtable-size = "1MiB"
cache-size = "1MiB"
blob-threshold = "512B"
[raft]
log-entries-max = 200
log-bytes-max = "1GiB"
flush-interval = "1s"
hibernate-after = "4s"
raft-threads = 4
apply-threads = 4
[pd]
gc-life-time = "8s"
merge-after = "6s"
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
const REQUIRED_EVENTS: [&str; 15] = [
    "raw write",
    "transaction",
    "run",
    "batch",
    "watch progress",
    "failed check",
    "expiry",
    "import",
    "backup",
    "restore",
    "compaction",
    "split",
    "move",
    "GC",
    "dictionary",
];

/// The reasons of the status that outlast the kills of nodes and commands. They describe neither the stores nor the requests.
const AFTEREFFECTS: [&str; 4] = ["recovery_point_old", "crash_loop", "gc_stalled", "job_unfinished"];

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
    /// Holds logs, backups and import files.
    dir: PathBuf,
    availability: Mutex<Availability>,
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
        self.dir.join(name).display().to_string()
    }

    /// Runs `ferrite ctl`. Dropping the future kills the command.
    async fn ctl(&self, args: &[&str]) -> Result<Output> {
        let mut command = tokio::process::Command::new(test_cluster::ferrite());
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

    async fn wait_until_healthy(&self, ignored: &[&str]) -> Result<()> {
        let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
        loop {
            let output = self.ctl(&["status"]).await?;
            if is_healthy(&output, ignored) {
                return Ok(());
            }
            ensure!(MonoTime::now() < deadline, "the cluster stays unhealthy: {output:?}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn wait_for_required_events(&self) -> Result<()> {
        let deadline = MonoTime::now() + 2 * RECOVERY_TIMEOUT;
        while !self.missing_events().is_empty() {
            ensure!(
                MonoTime::now() < deadline,
                "these never happened: {:?}",
                self.missing_events()
            );
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Adds the flag that selects the workloads' keyspace.
    fn in_keyspace<'a>(&self, args: &[&'a str]) -> Vec<&'a str> {
        match self.api {
            Api::V1 => args.to_vec(),
            Api::V2(_) => [args, &["--keyspace", "0"]].concat(),
        }
    }

    /// Adds the key of backups, if the cluster is encrypted.
    fn with_key<'a>(&self, args: &[&'a str]) -> Vec<&'a str> {
        match self.api {
            Api::V1 => args.to_vec(),
            Api::V2(_) => [args, &["--encryption-key-command", "printf %064d 9"]].concat(),
        }
    }
}

/// Everything that uses and checks the cluster during the faults.
struct Clients {
    bank: Bank,
    mirrors: Mirrors,
    workloads: JoinSet<Result<()>>,
    probes: Probes,
    go: Option<GoClient>,
    entry: Option<EntryClients>,
}

impl Clients {
    /// Returns only if a client finds a violation.
    async fn supervise(&mut self) -> Result<()> {
        loop {
            self.bank.check()?;
            self.mirrors.check()?;
            self.probes.check()?;
            if let Some(entry) = &mut self.entry {
                entry.check()?;
            }
            if let Some(go) = &mut self.go {
                go.check()?;
            }
            if let Some(ended) = self.workloads.try_join_next() {
                ended??;
                bail!("a workload ended early");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Stops the clients after the last fault, and verifies their data.
    async fn finish(mut self, cluster: &Cluster, run: &Run) -> Result<()> {
        // The probes end first, because a workload restores a range in which they write.
        self.probes.finish().await?;
        if let Some(entry) = self.entry {
            entry.finish().await?;
        }
        run.is_over.store(true, Relaxed);
        while let Some(ended) = self.workloads.join_next().await {
            ended??;
        }
        self.bank.close(cluster).await?;
        self.mirrors.finish().await?;
        match self.go {
            Some(go) => go.finish().await,
            None => Ok(()),
        }
    }
}

#[test]
#[ignore = "slow: a campaign that occupies the machine"]
fn api_v1() {
    must_pass(Api::V1, "v1");
}

#[test]
fn api_v2() {
    must_pass(Api::V2(Keyspace::Id(0)), "v2");
}

fn must_pass(api: Api, api_version: &str) {
    let seed = count("FERRITE_CHAOS_SEED", 1);
    let outcome = if std::env::var_os(IN_NAMESPACES).is_some() {
        namespaces::end_with_parent();
        start_and_run(api, api_version, seed, true)
    } else if !testkit::has_or_skip(testkit::Capability::BridgeFilters) {
        start_and_run(api, api_version, seed, false)
    } else {
        namespaces::rerun(&format!("chaos::everything::api_{api_version}"), &[(IN_NAMESPACES, "1")])
    };
    if let Err(error) = outcome {
        panic!("everything on {api_version} (FERRITE_CHAOS_SEED={seed}): {error:?}");
    }
}

/// Prints the timeline of faults and keeps the logs if the run fails.
fn start_and_run(api: Api, api_version: &str, seed: u64, has_namespaces: bool) -> Result<()> {
    let campaign = std::env::var_os(SECONDS).map(|_| Duration::from_secs(count(SECONDS, 0)));
    let is_v1 = api == Api::V1;
    let (shape, raft_log) = match campaign {
        Some(_) => (if is_v1 { LARGE } else { SMALL }, flood::CONFIG),
        None => (SHORT, ""),
    };
    let dir = tempfile::TempDir::with_prefix("ferrite-everything-")?.keep().canonicalize()?;
    let kept = format!("the logs are kept in {}", dir.display());
    eprintln!("everything on {api_version}: seed {seed}, {shape:?}; if it fails, {kept}");

    let config = dir.join("ferrite.toml");
    let encryption = if is_v1 { "" } else { ENCRYPTION };
    let (replicas, backups) = (shape.replicas, dir.display());
    let tables = format!("{CONFIG}replicas = {replicas}\n[backup]\nlocal-dir = \"{backups}\"\n{raft_log}{encryption}");
    std::fs::write(&config, tables)?;
    let args = ["--config", &config.display().to_string(), "--api-version", api_version];
    let testbed = Testbed::start(shape, &args, &dir, has_namespaces, campaign.is_some()).context(kept.clone())?;
    // The two APIs get different faults.
    let mut faults = Faults::new(testbed, (seed << 1) | u64::from(is_v1));
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        runtime().block_on(run(&mut faults, api, &dir, campaign, seed))
    }));
    if let Err(error) = outcome.unwrap_or_else(|_| Err(anyhow!("see the panic above"))) {
        let (timeline, now) = (faults.timeline.join("\n"), jiff::Timestamp::now());
        eprintln!("the timeline on {api_version}:\n{timeline}\n{now:.3} the run failed");
        return Err(error.context(kept));
    }
    drop(faults);
    Ok(std::fs::remove_dir_all(dir)?)
}

async fn run(faults: &mut Faults, api: Api, dir: &Path, campaign: Option<Duration>, seed: u64) -> Result<()> {
    let endpoints = faults.testbed.cluster.endpoints();
    let options = ClientOptions {
        api: api.clone(),
        deadline: Duration::from_secs(10),
        ..ClientOptions::default()
    };
    let run = Arc::new(Run {
        raw: RawClient::connect(&endpoints, options.clone()).await?,
        txn: TxnClient::connect(&endpoints, options.clone()).await?,
        endpoints: endpoints.join(","),
        api,
        dir: dir.to_owned(),
        availability: Mutex::default(),
        events: Mutex::default(),
        is_over: AtomicBool::new(false),
    });
    run.ctl_until_success(&["placement", "rule", "check", "--strict"]).await?;
    let documents = Documents::create("json-", &faults.testbed.cluster, &run, seed).await?;
    let many_regions = ManyRegions::create(&faults.testbed.cluster, &run).await?;
    let mut clients = Clients {
        bank: Bank::open(&endpoints, &options, seed, 2).await?,
        mirrors: Mirrors::start(&run.txn),
        workloads: start_workloads(&run, seed),
        probes: Probes::start(&run),
        go: GoClient::start(&run, seed)?,
        entry: match &faults.testbed.entries[..] {
            [] => None,
            entries => Some(EntryClients::start(&run, entries, &options, seed).await?),
        },
    };
    start(&mut clients.workloads, &run, seed, documents);
    if let Some(workload) = many_regions {
        start(&mut clients.workloads, &run, seed, workload);
    }
    let inject = async {
        faults.inject(&run, campaign).await?;
        run.wait_for_required_events().await
    };
    tokio::select! {
        ended = inject => ended?,
        violation = clients.supervise() => violation?,
    }
    clients.finish(&faults.testbed.cluster, &run).await?;
    check_cluster(&mut faults.testbed.cluster, &run).await?;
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
        Maintenance([
            "account-", "count-", "follow-", "import-", "json-", "lease-", "restore-", "write-",
        ]),
    );
    if run.api != Api::V1 {
        start(&mut tasks, run, seed, Expiry::new("ttl-"));
    }
    start(&mut tasks, run, seed, Counters::new("count-"));
    start(&mut tasks, run, seed, Leases::new("lease-"));
    for prefix in ["count-", "write-"] {
        start(&mut tasks, run, seed, WatchProgress::new(prefix));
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

/// Returns the codes of the warnings and critical reasons in the output of `ctl status`, or `None` if the command has failed.
fn problems(output: &Output) -> Option<Vec<String>> {
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
    let mut codes = Vec::new();
    for reason in status["reasons"].as_array()? {
        if reason["severity"] != "notice" {
            codes.push(reason["code"].as_str()?.to_owned());
        }
    }
    Some(codes)
}

fn is_healthy(output: &Output, ignored: &[&str]) -> bool {
    problems(output).is_some_and(|codes| codes.iter().all(|code| ignored.contains(&code.as_str())))
}

/// Checks that the cluster has repaired everything.
async fn check_cluster(cluster: &mut Cluster, run: &Run) -> Result<()> {
    run.wait_until_healthy(&["crash_loop"]).await?;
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
