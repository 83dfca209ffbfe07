//! The demo: loads real data into three stores, kills one, and verifies every record.

mod records;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use client::{ClientOptions, RawClient};
use futures::StreamExt;

use crate::cluster::{Cluster, STORES};
use crate::process::disk_bytes;
use records::Record;

/// Records written by one request.
const BATCH: usize = 64;
/// Concurrent requests.
const WRITES_AT_ONCE: usize = 16;
const READS_AT_ONCE: usize = 64;
/// The deadline of a request. It is far longer than an election.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Directories that have files on every Linux machine.
const ROOTS: [&str; 2] = ["/etc", "/usr"];
/// The store is killed after one part in this many of the records has been read.
const KILL_AFTER: usize = 4;

/// Load records into three stores, verify them, kill a store, and verify them again.
#[derive(clap::Args)]
pub struct Args {
    /// How many records to load.
    #[arg(long, default_value_t = 100_000)]
    records: usize,
    /// The `ferrite` binary to run.
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: PathBuf,
}

pub fn run(args: &Args) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    runtime.block_on(show(args))
}

async fn show(args: &Args) -> Result<()> {
    let begin = MonoTime::now();
    let records = Arc::new(collect(args.records)?);
    let dir = tempfile::Builder::new()
        .prefix("ferrite-demo-")
        .tempdir()
        .context("make a directory for the data")?;
    let mut cluster = start(&args.ferrite, dir.path()).await?;
    if let Err(error) = drive(&mut cluster, dir.path(), &records).await {
        drop(cluster);
        return Err(error.context(format!("data and logs are kept in {}", dir.keep().display())));
    }
    drop(cluster);
    dir.close().context("remove the data")?;
    println!(
        "done in {:.1} s; stopped the processes and removed the data",
        MonoTime::now().since(begin).as_secs_f64()
    );
    Ok(())
}

async fn drive(cluster: &mut Cluster, dir: &Path, records: &Arc<Vec<Record>>) -> Result<()> {
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let client = RawClient::connect(&[&cluster.pd_address], options)
        .await
        .context("connect to the placement driver")?;

    let wrote = write_all(&client, records).await.context("load the records")?;
    println!(
        "wrote  {}; each was synced on a majority of stores before it was acknowledged",
        wrote.line(records.len(), BATCH)
    );
    println!(
        "       {:.1} MiB of records, {:.1} MiB on disk over {STORES} stores",
        mib(bytes_of(records)),
        mib(disk_bytes(dir)?)
    );

    let read = read_all(&client, records, || Ok(())).await.context("read the records back")?;
    println!("read   {}; all values verified", read.line(records.len(), 1));

    let victim = leader(cluster).await?;
    read_while_one_dies(cluster, &client, records, &victim).await?;

    let fresh = Arc::new(changed(records));
    let wrote = write_all(&client, &fresh).await.context("write with two stores")?;
    println!("wrote  {} on the two remaining stores", wrote.line(fresh.len(), BATCH));
    let read = read_all(&client, &fresh, || Ok(())).await.context("read with two stores")?;
    println!("read   {}; all values verified", read.line(fresh.len(), 1));

    // The next kill leaves no majority without the restarted store, so it must have caught up.
    cluster.store_at(&victim)?.try_start()?;
    println!("restarted the killed store with its existing data");
    let other = leader(cluster).await?;
    ensure!(other != victim, "PD still reports the killed store as the leader");
    read_while_one_dies(cluster, &client, &fresh, &other).await
}

/// Reads and compares every record while the store on `victim` is killed.
async fn read_while_one_dies(cluster: &mut Cluster, client: &RawClient, records: &Arc<Vec<Record>>, victim: &str) -> Result<()> {
    let read = read_all(client, records, || {
        cluster.store_at(victim)?.kill();
        println!("killed the leader's store, {victim}, with SIGKILL during reads");
        Ok(())
    });
    let read = read.await.with_context(|| format!("read while the store on {victim} dies"))?;
    println!("read   {}; all values verified", read.line(records.len(), 1));
    println!(
        "       the slowest read took {:.2} s, waiting for the remaining stores to elect a leader",
        read.longest().as_secs_f64()
    );
    Ok(())
}

/// Returns the address of the leader's store.
async fn leader(cluster: &Cluster) -> Result<String> {
    cluster.leader_address().await
}

fn collect(count: usize) -> Result<Vec<Record>> {
    let roots = ROOTS.map(Path::new);
    let begin = MonoTime::now();
    let records = records::collect(&roots, count);
    ensure!(
        records.len() >= count,
        "the files below {ROOTS:?} yield only {} records, expected {count}",
        records.len()
    );
    let took = MonoTime::now().since(begin).as_secs_f64();
    println!(
        "made   {} records ({:.1} MiB) from this machine's files in {took:.1} s",
        records.len(),
        mib(bytes_of(&records))
    );
    Ok(records)
}

async fn start(binary: &Path, dir: &Path) -> Result<Cluster> {
    let begin = MonoTime::now();
    let cluster = Cluster::start(binary, dir).await?;
    let took = MonoTime::now().since(begin).as_secs_f64();
    println!("started PD and {STORES} stores in {took:.2} s; each store holds a replica of all data");
    Ok(cluster)
}

/// The timing of one pass over all records.
struct Pass {
    took: Duration,
    /// Request latencies, in ascending order.
    latencies: Vec<Duration>,
}

impl Pass {
    fn new(begin: MonoTime, mut latencies: Vec<Duration>) -> Pass {
        latencies.sort_unstable();
        Pass {
            took: MonoTime::now().since(begin),
            latencies,
        }
    }

    fn longest(&self) -> Duration {
        self.latencies.last().copied().unwrap_or_default()
    }

    fn line(&self, records: usize, batch: usize) -> String {
        let rate = records as f64 / self.took.as_secs_f64();
        let millis = |percent| {
            self.latencies
                .get(self.latencies.len() * percent / 100)
                .map_or(0.0, |latency: &Duration| latency.as_secs_f64() * 1000.0)
        };
        let unit = if batch == 1 {
            "a get".to_owned()
        } else {
            format!("a batch of {batch}")
        };
        format!(
            "{records} records in {:.1} s, {rate:.0} per second, {unit} took {:.1} ms (p50), {:.1} ms (p99)",
            self.took.as_secs_f64(),
            millis(50),
            millis(99)
        )
    }
}

async fn write_all(client: &RawClient, records: &Arc<Vec<Record>>) -> Result<Pass> {
    let begin = MonoTime::now();
    let batches = futures::stream::iter((0..records.len()).step_by(BATCH)).map(|first| {
        let (client, records) = (client.clone(), records.clone());
        async move {
            let sent = MonoTime::now();
            let batch = &records[first..records.len().min(first + BATCH)];
            client
                .batch_put(batch.iter().map(|record| (record.key.clone(), record.value.clone())))
                .await?;
            anyhow::Ok(MonoTime::now().since(sent))
        }
    });
    let mut results = batches.buffer_unordered(WRITES_AT_ONCE);
    let mut latencies = Vec::new();
    while let Some(latency) = results.next().await {
        latencies.push(latency?);
    }
    Ok(Pass::new(begin, latencies))
}

/// Reads and verifies every record. Calls `midway` once, part of the way through.
async fn read_all(client: &RawClient, records: &Arc<Vec<Record>>, midway: impl FnOnce() -> Result<()>) -> Result<Pass> {
    let begin = MonoTime::now();
    let reads = futures::stream::iter(0..records.len()).map(|index| {
        let (client, records) = (client.clone(), records.clone());
        async move {
            let sent = MonoTime::now();
            let record = &records[index];
            let found = client.get(record.key.clone()).await?;
            let name = String::from_utf8_lossy(&record.key);
            ensure!(
                found.as_ref() == Some(&record.value),
                "{name}: the value read differs from the value written"
            );
            Ok(MonoTime::now().since(sent))
        }
    });
    let mut results = reads.buffer_unordered(READS_AT_ONCE);
    let (mut latencies, mut midway) = (Vec::new(), Some(midway));
    while let Some(latency) = results.next().await {
        latencies.push(latency?);
        if latencies.len() * KILL_AFTER >= records.len()
            && let Some(midway) = midway.take()
        {
            midway()?;
        }
    }
    Ok(Pass::new(begin, latencies))
}

/// Returns every tenth record with a new value, to check that reads return the latest write.
fn changed(records: &[Record]) -> Vec<Record> {
    let reversed = |record: &Record| Record {
        key: record.key.clone(),
        value: record.value.iter().rev().copied().collect(),
    };
    records.iter().step_by(10).map(reversed).collect()
}

fn bytes_of(records: &[Record]) -> u64 {
    records
        .iter()
        .map(|record| (record.key.len() + record.value.len()) as u64)
        .sum()
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
