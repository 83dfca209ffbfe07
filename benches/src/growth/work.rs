//! The work that every cluster does. Each kind but the last can be repeated, and prepares itself before it is measured.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use client::{Isolation, KeyRange, Mutation, Pair, ScanOptions, TxnClient, TxnOptions, Watch, WatchOptions};
use futures::TryStreamExt;
use rustix::process::{Pid, Signal, kill_process};

use super::coordinator::Coordinator;
use super::counts::{Count, Counts, Meter};
use super::jobs;
use super::setup::{BUSY_REGIONS, Dimension, FACTOR, HOT_KEY, Subject, idle_key, raw_key, row_key};
use crate::database::{KEYSPACE, TIMEOUT, options, poll};

/// How often a request is repeated.
const REQUESTS: u64 = 40;
/// The keys of a batch or a scan.
const ROWS: u64 = 20;
/// The rows of each busy region that are overwritten while a store is away.
const MISSED_ROWS: u64 = 1000;
/// The 100 rows on which jobs work.
const JOB_PREFIX: &str = "busy/1/row/000000";
const SAFE_POINT_METRIC: &str = "ferrite_txn_gc_safe_point_timestamp_seconds";
/// The time in which stores start the background work that follows a restart or a new safe point.
const AFTERMATH: Duration = Duration::from_secs(3);

/// In the order of a run. The idle rate comes first, because the others need it. GC follows the work that uses the hot
/// key's versions. Restarts follow all small work, because followers check their membership more often for a while after one. The
/// [`jobs`] on all data come last, because they change the cluster.
#[derive(Clone, Copy, PartialEq, PartialOrd, clap::ValueEnum)]
pub enum Work {
    Idle,
    HibernatedGets,
    RawReads,
    RawWrites,
    TxnReads,
    Commits,
    LockingCommits,
    AtomicBatches,
    NewClient,
    Watch,
    WatchCatchUp,
    Expiry,
    Backup,
    IncrementalBackup,
    Gc,
    LogBackup,
    Restore,
    ExportImport,
    Migrate,
    Flashback,
    Failover,
    Restart,
    PdRestart,
    CatchUp,
    FullBackup,
    ListBackups,
    Prune,
    Schedule,
    FullRestore,
    LogReplay,
    StandbyCopy,
    Standby,
    UnsafeRecovery,
}

impl Work {
    pub fn is_on_all_data(self) -> bool {
        self >= Work::FullBackup
    }

    /// Returns how many times as much of this work the larger cluster has to do, as far as `count` is concerned.
    pub fn factor(self, dimension: Dimension, count: Count) -> u64 {
        let counts_feed_rounds = dimension == Dimension::Stores && matches!(count, Count::Written | Count::Messages | Count::Cpu);
        match self {
            // A feed's rounds run on each store that leads one of its regions.
            Work::Watch | Work::Expiry if counts_feed_rounds => FACTOR,
            // The restores have scattered all regions, so each of those stores asks every other one.
            Work::Standby if counts_feed_rounds => FACTOR * FACTOR,
            _ if self.grows_with(dimension, count) => FACTOR,
            _ => 1,
        }
    }

    fn grows_with(self, dimension: Dimension, count: Count) -> bool {
        match dimension {
            _ if count == Count::JobMemory || matches!(self, Work::ListBackups | Work::Standby) => false,
            // A job calls each region and each store, and a backup has a file for each region and a record of each tenant.
            Dimension::Regions | Dimension::Stores | Dimension::Tenants if self.is_on_all_data() => true,
            Dimension::Data if self.is_on_all_data() => match self {
                Work::Prune | Work::UnsafeRecovery => false,
                // Only a standby's rows pass through the job.
                _ => count != Count::JobCpu || self == Work::StandbyCopy,
            },
            // A hibernated follower checks its membership now and then, and its leader reports to PD.
            Dimension::Regions if self == Work::Idle => matches!(count, Count::Messages | Count::Cpu),
            // Each region elects a leader, reports to PD, or starts.
            Dimension::Regions => matches!(self, Work::Failover | Work::Restart | Work::PdRestart | Work::CatchUp),
            // Each store sends heartbeats, records the safe point, starts, or reconnects.
            Dimension::Stores => matches!(self, Work::Idle | Work::Gc | Work::Restart | Work::PdRestart),
            // A process loads each tenant's quota when it starts.
            Dimension::Tenants => matches!(self, Work::Restart | Work::PdRestart | Work::CatchUp),
            Dimension::Data | Dimension::Versions => false,
        }
    }

    pub async fn measure(self, subject: &mut Subject) -> Result<Counts> {
        subject.run += 1;
        match self {
            Work::Idle => idle(subject).await,
            Work::HibernatedGets => hibernated_gets(subject).await,
            Work::RawReads => repeat(subject, raw_reads).await,
            Work::RawWrites => repeat(subject, raw_writes).await,
            Work::TxnReads => repeat(subject, txn_reads).await,
            Work::Commits => repeat(subject, commits).await,
            Work::LockingCommits => repeat(subject, locking_commits).await,
            Work::AtomicBatches => repeat(subject, atomic_batch).await,
            Work::NewClient => repeat(subject, new_client).await,
            Work::Watch => watch(subject).await,
            Work::WatchCatchUp => watch_catch_up(subject).await,
            Work::Expiry => expiry(subject).await,
            Work::Backup => job(subject, "backup create --to FILE").await,
            Work::IncrementalBackup => incremental_backup(subject).await,
            Work::LogBackup => log_backup(subject).await,
            Work::Restore => {
                job(subject, "backup create --to FILE").await?;
                job(subject, "restore --from FILE --yes").await
            }
            Work::ExportImport => export_import(subject).await,
            Work::Migrate => migrate(subject).await,
            Work::Flashback => {
                let ts = subject.database.txn.timestamp().await?;
                subject.commit([row_key(1, 0)], subject.run, TxnOptions::default()).await?;
                job(subject, &format!("flashback --to-time {} --yes", ts.0)).await
            }
            Work::Failover => failover(subject).await,
            Work::Restart => restart(subject, 1..=subject.size.stores as usize).await,
            Work::PdRestart => restart(subject, 0..=0).await,
            Work::CatchUp => catch_up(subject).await,
            Work::Gc => gc(subject).await,
            Work::FullBackup => jobs::backup(subject, "full").await,
            Work::ListBackups => jobs::list(subject).await,
            Work::Prune => jobs::prune(subject).await,
            Work::Schedule => jobs::schedule(subject).await,
            Work::FullRestore => jobs::restore(subject).await,
            Work::LogReplay => jobs::replay_log(subject).await,
            Work::StandbyCopy => jobs::standby(subject).await.map(|[copy, _]| copy),
            Work::Standby => jobs::standby(subject).await.map(|[_, follow]| follow),
            Work::UnsafeRecovery => jobs::recover_regions(subject).await,
        }
    }
}

async fn measured(subject: &Subject, work: impl Future<Output = Result<()>>) -> Result<Counts> {
    let meter = Meter::start(&subject.database)?;
    work.await?;
    subject.database.txn.settled().await;
    meter.finish(&subject.database)
}

async fn repeat(subject: &Subject, request: impl AsyncFn(&Subject, u64) -> Result<()>) -> Result<Counts> {
    measured(subject, async {
        for at in 0..REQUESTS {
            request(subject, at).await?;
        }
        Ok(())
    })
    .await
}

/// Inserts a new key into each busy region, among its other rows.
async fn insert_into_each_region(subject: &Subject) -> Result<()> {
    for region in 0..BUSY_REGIONS {
        let key = format!("{}/{}", row_key(region, 500), subject.run);
        subject.commit([key], region, TxnOptions::default()).await?;
    }
    Ok(())
}

async fn idle(subject: &Subject) -> Result<Counts> {
    subject.wait_until_hibernated().await?;
    subject.wait_until_quiet().await?;
    let meter = Meter::start(&subject.database)?;
    tokio::time::sleep(subject.size.idle).await;
    meter.finish(&subject.database)
}

/// With more regions, more of the gets find one that nothing has used for a while.
async fn hibernated_gets(subject: &Subject) -> Result<Counts> {
    let client = &subject.database.txn;
    let snapshot = client.snapshot(client.timestamp().await?);
    subject.wait_until_hibernated().await?;
    measured(subject, async {
        for at in 0..subject.size.gets {
            snapshot
                .get(idle_key(at % subject.size.idle_regions))
                .await?
                .context("a key is missing")?;
        }
        Ok(())
    })
    .await
}

fn scan_options(at: u64) -> ScanOptions {
    ScanOptions {
        limit: ROWS as usize,
        reverse: at % 2 == 1,
        keys_only: false,
    }
}

async fn raw_reads(subject: &Subject, at: u64) -> Result<()> {
    let client = &subject.database.raw;
    ensure!(
        client.get(raw_key(at)).await? == Some(subject.values.get(at)),
        "a wrong value"
    );
    let batch = client.batch_get((at..at + ROWS).map(raw_key)).await?;
    let scanned: Vec<Pair> = client.scan(KeyRange::prefix("raw/0"), scan_options(at)).try_collect().await?;
    ensure!(batch.len() + scanned.len() == 2 * ROWS as usize, "rows are missing");
    client.checksum(KeyRange::prefix("raw/000000")).await?;
    Ok(())
}

async fn raw_writes(subject: &Subject, at: u64) -> Result<()> {
    let (client, value) = (&subject.database.raw, subject.values.get(at));
    let prefix = format!("{}/", raw_key(500 + at));
    let key = |row| format!("{prefix}{row}");
    client.batch_put((0..ROWS).map(|row| (key(row), value.clone()))).await?;
    client.put(key(0), value.clone()).await?;
    client
        .compare_and_swap(key(0), Some(value), Some(Bytes::from("swapped")))
        .await?;
    client.delete(key(0)).await?;
    Ok(client.delete_range(KeyRange::prefix(prefix)).await?)
}

async fn txn_reads(subject: &Subject, at: u64) -> Result<()> {
    let txn = subject.database.txn.begin(TxnOptions::default());
    txn.get(HOT_KEY).await?.context("a key is missing")?;
    let batch = txn
        .batch_get((0..ROWS).map(|row| row_key(row % BUSY_REGIONS, at + row)))
        .await?;
    // Both directions pass the versions of the hot key.
    let range = KeyRange {
        start: "busy/0".into(),
        end: row_key(0, ROWS - 1).into(),
    };
    let scanned: Vec<Pair> = txn.scan(range, scan_options(at)).try_collect().await?;
    ensure!(batch.len() + scanned.len() == 2 * ROWS as usize, "rows are missing");
    Ok(())
}

/// Commits in one phase, asynchronously, and in two phases.
async fn commits(subject: &Subject, at: u64) -> Result<()> {
    subject.commit([HOT_KEY.to_owned()], at, TxnOptions::default()).await?;
    subject
        .commit([row_key(2, at), row_key(3, at)], at, TxnOptions::default())
        .await?;
    subject
        .commit([row_key(4, at), row_key(5, at)], at, TxnOptions::two_phase())
        .await
}

/// Commits a pessimistic and a serializable transaction.
async fn locking_commits(subject: &Subject, at: u64) -> Result<()> {
    let client = &subject.database.txn;
    let mut txn = client.begin(TxnOptions::pessimistic());
    txn.get_for_update(HOT_KEY).await?;
    txn.put(HOT_KEY, subject.values.get(at)).await?;
    txn.commit().await?;
    let mut txn = client.with_isolation(Isolation::Serializable).begin(TxnOptions::default());
    let value = txn.get(HOT_KEY).await?.context("a key is missing")?;
    txn.put(row_key(6, at), value).await?;
    Ok(txn.commit().await.map(drop)?)
}

async fn atomic_batch(subject: &Subject, at: u64) -> Result<()> {
    let mutations = vec![Mutation::put(HOT_KEY, subject.values.get(at)), Mutation::add("busy/0/sum", 1)];
    Ok(subject.database.txn.try_apply(Vec::new(), mutations).await.map(drop)?)
}

async fn new_client(subject: &Subject, at: u64) -> Result<()> {
    let client = TxnClient::connect(&[subject.database.pd_address()], options(KEYSPACE)).await?;
    let keys = (0..BUSY_REGIONS).map(|region| row_key(region, at));
    let pairs = client.begin(TxnOptions::default()).batch_get(keys).await?;
    ensure!(pairs.len() == BUSY_REGIONS as usize, "rows are missing");
    Ok(())
}

async fn receive(watch: &mut Watch, changes: u64) -> Result<()> {
    let mut received = 0;
    let all = async {
        while received < changes {
            received += watch.try_next().await?.context("the watch ended")?.changes.len() as u64;
        }
        ensure!(received == changes, "the watch has {received} changes instead of {changes}");
        Ok(())
    };
    tokio::time::timeout(TIMEOUT, all).await.context("wait for changes")?
}

/// The watch covers all regions, and one of them changes.
async fn watch(subject: &Subject) -> Result<Counts> {
    let mut watch = subject.database.txn.watch(.., WatchOptions::default()).await?;
    let mut change = async |at| {
        subject.commit([HOT_KEY.to_owned()], at, TxnOptions::default()).await?;
        receive(&mut watch, 1).await
    };
    change(0).await?;
    subject.wait_until_hibernated().await?;
    measured(subject, async {
        for at in 0..REQUESTS {
            change(at).await?;
        }
        Ok(())
    })
    .await
}

async fn watch_catch_up(subject: &Subject) -> Result<Counts> {
    let client = &subject.database.txn;
    let options = WatchOptions {
        after: Some(client.timestamp().await?.into()),
        ..WatchOptions::default()
    };
    insert_into_each_region(subject).await?;
    measured(subject, async {
        receive(&mut client.watch(KeyRange::prefix("busy/"), options).await?, BUSY_REGIONS).await
    })
    .await
}

/// One key of each busy region expires, and the sweep deletes it.
async fn expiry(subject: &Subject) -> Result<Counts> {
    let client = &subject.database.txn;
    let mut watch = client.watch(KeyRange::prefix("busy/"), WatchOptions::default()).await?;
    measured(subject, async {
        for region in 0..BUSY_REGIONS {
            let put = Mutation::put(format!("busy/{region}/ttl"), "value").with_ttl(Duration::from_secs(1));
            client.try_apply(Vec::new(), vec![put]).await.map(drop)?;
        }
        receive(&mut watch, 2 * BUSY_REGIONS).await
    })
    .await
}

/// Limits a command of `ctl` to a prefix, and replaces `FILE` with a name for this run.
fn job_line(subject: &Subject, line: &str, prefix: &str) -> String {
    let line = line.replace("FILE", &format!("./job-{}", subject.run));
    format!("{line} --keyspace {KEYSPACE} --prefix {prefix}")
}

async fn run_ctl(subject: &Subject, lines: &[String]) -> Result<Counts> {
    measured(subject, async {
        for line in lines {
            subject.database.ctl(line).await?;
        }
        Ok(())
    })
    .await
}

async fn job(subject: &Subject, line: &str) -> Result<Counts> {
    Coordinator::run(&subject.database, &job_line(subject, line, JOB_PREFIX)).await
}

async fn incremental_backup(subject: &Subject) -> Result<Counts> {
    let line = |line| job_line(subject, line, "busy/");
    subject.database.ctl(&line("backup create --to FILE")).await?;
    insert_into_each_region(subject).await?;
    Coordinator::run(&subject.database, &line("backup create --base FILE --to FILE-next")).await
}

async fn log_backup(subject: &Subject) -> Result<Counts> {
    let database = &subject.database;
    let line = job_line(
        subject,
        "backup follow --txn --interval 1s --keep-history 60s --to FILE",
        JOB_PREFIX,
    );
    let mut follower = database
        .ctl_command(&line)?
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let list = format!("backup list ./job-{}", subject.run);
    poll("the first backup", TIMEOUT, async || match follower.try_wait()? {
        None => database.ctl(&list).await.map(drop),
        Some(_) => Ok(()),
    })
    .await?;
    measured(subject, async {
        for at in 0..REQUESTS {
            subject.commit([row_key(1, at)], at, TxnOptions::default()).await?;
        }
        if let Some(pid) = follower.id().and_then(|id| Pid::from_raw(id as i32)) {
            kill_process(pid, Signal::INT)?;
        }
        let output = follower.wait_with_output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    })
    .await
}

async fn export_import(subject: &Subject) -> Result<Counts> {
    let export = job_line(subject, "data export --txn --yes rows.csv", JOB_PREFIX);
    run_ctl(
        subject,
        &[export, format!("data import --txn rows.csv --keyspace {KEYSPACE}")],
    )
    .await
}

async fn migrate(subject: &Subject) -> Result<Counts> {
    let source = format!("--from {} --from-keyspace {KEYSPACE}", subject.database.pd_address());
    run_ctl(
        subject,
        &[format!(
            "data migrate --txn --yes {source} --prefix {JOB_PREFIX} --keyspace t0"
        )],
    )
    .await
}

/// Kills the store that leads the idle regions.
async fn failover(subject: &mut Subject) -> Result<Counts> {
    subject.wait_until_hibernated().await?;
    let client = &subject.database.txn;
    let leader = client
        .pd()
        .region(client.border(idle_key(0)))
        .await?
        .leader
        .context("no leader")?;
    let mut stores = subject.database.processes.nodes[1..].iter_mut();
    stores
        .find(|store| store.store_id() == leader.store_id)
        .context("no such store")?
        .kill();
    let counts = measured(subject, serve_again(subject)).await?;
    subject.database.start_stopped().await?;
    Ok(counts)
}

async fn restart(subject: &mut Subject, nodes: std::ops::RangeInclusive<usize>) -> Result<Counts> {
    subject.wait_until_hibernated().await?;
    subject.database.processes.nodes[nodes]
        .iter_mut()
        .for_each(test_cluster::Node::kill);
    let meter = Meter::start(&subject.database)?;
    subject.database.start_stopped().await?;
    serve_again(subject).await?;
    meter.finish(&subject.database)
}

/// A follower of the first busy region misses some writes, and returns during further ones.
async fn catch_up(subject: &mut Subject) -> Result<Counts> {
    let overwrite = async |subject: &Subject, rows: u64| {
        for (region, batch) in (0..rows / ROWS).flat_map(|batch| (0..BUSY_REGIONS).map(move |region| (region, batch))) {
            let keys = (batch * ROWS..(batch + 1) * ROWS).map(|row| row_key(region, row));
            subject.commit(keys, subject.run + batch, TxnOptions::default()).await?;
        }
        anyhow::Ok(())
    };
    let client = &subject.database.txn;
    let found = client.pd().region(client.border(row_key(0, 0))).await?;
    let peers = found.region.context("no region")?.peers;
    let follower = peers
        .iter()
        .find(|peer| Some(**peer) != found.leader)
        .context("no follower")?;
    let is_follower = |store: &test_cluster::Node| store.store_id() == follower.store_id;
    let position = subject.database.running_stores().position(is_follower);
    subject.database.stop(1 + position.context("no such store")?).await?;
    overwrite(subject, MISSED_ROWS).await?;

    let meter = Meter::start(&subject.database)?;
    subject.database.start_stopped().await?;
    overwrite(subject, MISSED_ROWS / 10).await?;
    subject.database.wait_until_replicated(None, TIMEOUT).await?;
    subject.wait_until_hibernated().await?;
    subject.wait_until_quiet().await?;
    meter.finish(&subject.database)
}

async fn serve_again(subject: &Subject) -> Result<()> {
    // A read can be repeated on another store, while a write to a killed one has an unknown outcome.
    let keys = (0..BUSY_REGIONS).map(|region| row_key(region, 0)).chain([idle_key(0)]);
    subject.database.txn.begin(TxnOptions::default()).batch_get(keys).await?;
    insert_into_each_region(subject).await?;
    tokio::time::sleep(AFTERMATH).await;
    subject.wait_until_hibernated().await?;
    subject.wait_until_quiet().await
}

/// The first round removes the garbage of the other work. The measured one finds only new keys.
async fn gc(subject: &Subject) -> Result<Counts> {
    let safe_points = || {
        subject
            .database
            .running_stores()
            .map(|store| store.metric(&format!("{SAFE_POINT_METRIC}{{store=\"{}\"}}", store.store_id())))
    };
    let round = async || {
        let seconds = (subject.database.txn.timestamp().await?.physical_ms() / 1000) as f64;
        poll("GC", TIMEOUT, async || {
            subject.database.ctl("gc advance --keep 0s --yes").await
        })
        .await?;
        poll("the stores' safe points", TIMEOUT, async || {
            tokio::time::sleep(AFTERMATH).await;
            ensure!(safe_points().all(|safe_point| safe_point >= seconds), "one is behind");
            Ok(())
        })
        .await?;
        subject.wait_until_quiet().await
    };
    round().await?;
    insert_into_each_region(subject).await?;
    subject.wait_until_hibernated().await?;
    measured(subject, round()).await
}
