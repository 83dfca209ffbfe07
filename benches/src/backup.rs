//! `backup`: the CPU time, speed and memory of a backup and a restore on one node, and a backup's effect on client latency.
//!
//! Eight clients load 1,000-byte raw pairs in batches of 1 MB. The node is backed up to a local directory without a rate limit,
//! and restored into a new node. Four paced clients measure the p99, without and with a backup at the default rate limit.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{ClientOptions, Pair, RawClient};
use futures::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::cluster::start_single;
use crate::process::{disk_bytes, wait_for};
use crate::report::{Goal, Origin, Table};
use crate::spread::{self, Spread};

/// A batch is one megabyte.
const PAIRS_PER_BATCH: u64 = 1000;
const KEY_BYTES: usize = 16;
const VALUE_BYTES: usize = 984;
const LOADERS: u64 = 8;
const CLIENTS: u64 = 4;
const LATENCY_WINDOW: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(300);
const MIB: f64 = (1 << 20) as f64;

#[derive(clap::Args)]
pub struct Args {
    /// Size of the keys and values. A tenth of it is measured too, to compare memory.
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u64).range(10..))]
    megabytes: u64,
    /// Number of times that each size is measured. The sizes take turns.
    #[arg(long, default_value_t = spread::ROUNDS, value_parser = spread::rounds_parser())]
    rounds: usize,
    /// Directory for temporary data, with free space of three times the size.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// Directory for the result file `backup.md`.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
    /// The `ferrite` binary.
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: PathBuf,
}

struct Node<'a> {
    binary: &'a Path,
    server: test_cluster::Cluster,
    pd: String,
    client: RawClient,
    _data: TempDir,
}

struct Cost {
    seconds: f64,
    /// Of the server and the command.
    cpu_seconds: f64,
    /// The server's peak resident memory, above its value at the start.
    added_mib: f64,
}

struct Results {
    megabytes: u64,
    stored_bytes: u64,
    load_seconds: f64,
    zstd_cpu_seconds: f64,
    backup: Cost,
    restore: Cost,
    /// Without and with a backup.
    p99_ms: [f64; 2],
}

/// The goals are comparisons, so missing one is not a failure.
pub fn run(args: &Args) -> Result<()> {
    std::fs::create_dir_all(&args.dir)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        let small = runtime.block_on(measure(args, args.megabytes / 10))?;
        rounds.push([small, runtime.block_on(measure(args, args.megabytes))?]);
    }
    let mut table = Table::new(&["", "small", "large"]);
    let mut row = |name: &str, figure: fn(&Results) -> f64| {
        let [small, large] = [0, 1].map(|size| spread::cell(rounds.iter().map(|round| figure(&round[size]))));
        table.row(vec![name.to_owned(), small, large]);
    };
    row("Data, MB", |run| run.megabytes as f64);
    row("Backup size, MB", |run| run.stored_bytes as f64 / 1e6);
    row("Backup, s", |run| run.backup.seconds);
    row("Backup CPU, s", |run| run.backup.cpu_seconds);
    row("`zstd -1` CPU, s", |run| run.zstd_cpu_seconds);
    row("Restore, s", |run| run.restore.seconds);
    row("Batch puts, s", |run| run.load_seconds);
    row("Memory added by backup, MiB", |run| run.backup.added_mib);
    row("Memory added by restore, MiB", |run| run.restore.added_mib);
    row("Client p99, ms", |run| run.p99_ms[0]);
    row("Client p99 during backup, ms", |run| run.p99_ms[1]);
    let median = |figure: fn(&Results, &Results) -> f64| {
        Spread::of(rounds.iter().map(|[small, large]| figure(small, large))).map_or(f64::NAN, |spread| spread.median)
    };
    let backup_cpu = median(|_, large| large.backup.cpu_seconds / large.zstd_cpu_seconds);
    let restore_speed = median(|_, large| large.load_seconds / large.restore.seconds);
    let backup_growth = median(|small, large| large.backup.added_mib - small.backup.added_mib);
    let restore_growth = median(|small, large| large.restore.added_mib - small.restore.added_mib);
    let goals = [
        Goal::at_most("backup_cpu_vs_zstd", backup_cpu, 2.0),
        Goal::at_least("restore_vs_batch_put", restore_speed, 3.0),
        // The tolerance is the size of the two files that can be in flight.
        Goal::at_most("backup_memory_growth_mib", backup_growth, 64.0),
        Goal::at_most("restore_memory_growth_mib", restore_growth, 64.0),
        Goal::at_most("p99_during_backup", median(|_, large| large.p99_ms[1] / large.p99_ms[0]), 2.0),
    ];
    let (origin, goals) = (Origin::of(&args.dir).line(), goals.map(|goal| goal.line()).join("\n"));
    let text = format!("{origin}\n\n{}\n\n```\n{goals}\n```\n", table.markdown().trim_end());
    print!("{text}");
    std::fs::create_dir_all(&args.out)?;
    Ok(std::fs::write(args.out.join("backup.md"), text)?)
}

async fn measure(args: &Args, megabytes: u64) -> Result<Results> {
    let (backup_dir, scratch) = (TempDir::new_in(&args.dir)?, TempDir::new_in(&args.dir)?);
    let source = Node::start(args).await?;
    eprintln!("loading {megabytes} MB");
    let load_seconds = source.load(megabytes).await?;
    source.wait_until_idle().await?;
    let backup = source
        .cost(&["backup", "create", "--rate-limit", "0", "--to"], backup_dir.path())
        .await?;

    let without_backup = source.p99_ms(megabytes, 0, tokio::time::sleep(LATENCY_WINDOW)).await?;
    let mut paced = source.ctl(&["backup", "create", "--to"], scratch.path())?;
    let with_backup = source
        .p99_ms(megabytes, 1, tokio::time::timeout(LATENCY_WINDOW, paced.wait()))
        .await?;
    match paced.try_wait()? {
        Some(status) => ensure!(status.success(), "the rate-limited backup failed"),
        None => paced.kill().await?,
    }
    drop((source, scratch));

    let zstd_cpu_seconds = zstd_cpu_seconds(megabytes)?;
    let target = Node::start(args).await?;
    let restore = target.cost(&["restore", "--from"], backup_dir.path()).await?;
    for (key, value) in (0..megabytes).map(|batch| pair(batch * PAIRS_PER_BATCH + batch % PAIRS_PER_BATCH)) {
        ensure!(
            target.client.get(key.clone()).await? == Some(value),
            "{key:?} was not restored"
        );
    }
    Ok(Results {
        megabytes,
        stored_bytes: disk_bytes(backup_dir.path())?,
        load_seconds,
        zstd_cpu_seconds,
        backup,
        restore,
        p99_ms: [without_backup, with_backup],
    })
}

impl Node<'_> {
    async fn start(args: &Args) -> Result<Node<'_>> {
        let data = TempDir::new_in(&args.dir)?;
        let (server, pd) = start_single(&args.ferrite, data.path())?;
        let connect = async || {
            let client = RawClient::connect(&[&pd], ClientOptions::default()).await?;
            client.get("ready").await?;
            Ok(client.with_deadline(TIMEOUT))
        };
        let client = wait_for("the server", Duration::from_secs(30), connect).await?;
        Ok(Node {
            binary: &args.ferrite,
            server,
            pd,
            client,
            _data: data,
        })
    }

    /// Writes the batches in key order, and returns the seconds taken.
    async fn load(&self, batches: u64) -> Result<f64> {
        let started = MonoTime::now();
        let loader = async |first| {
            for number in (first..batches).step_by(LOADERS as usize) {
                self.client.batch_put(batch(number)).await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..LOADERS).map(loader)).await?;
        Ok(MonoTime::now().since(started).as_secs_f64())
    }

    /// The compactions and splits after a load must not count as the backup's work.
    async fn wait_until_idle(&self) -> Result<()> {
        let is_idle = async || {
            let before = self.server.cpu();
            tokio::time::sleep(Duration::from_secs(1)).await;
            ensure!(self.server.cpu() < before + Duration::from_millis(100), "the server is busy");
            Ok(())
        };
        wait_for("compactions", TIMEOUT, is_idle).await
    }

    fn ctl(&self, args: &[&str], path: &Path) -> Result<Child> {
        let mut command = Command::new(self.binary);
        command.args(["ctl", "--pd-addr", &self.pd]).args(args).arg(path);
        Ok(command.stdout(Stdio::null()).kill_on_drop(true).spawn()?)
    }

    async fn cost(&self, args: &[&str], path: &Path) -> Result<Cost> {
        let cpu_seconds = || anyhow::Ok(self.server.cpu().as_secs_f64() + children_cpu_seconds()?);
        let (started, cpu_before, memory_before) = (MonoTime::now(), cpu_seconds()?, self.server.rss_bytes()?);
        let (mut command, mut peak) = (self.ctl(args, path)?, memory_before);
        while command.try_wait()?.is_none() {
            peak = peak.max(self.server.rss_bytes()?);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        ensure!(command.wait().await?.success(), "`ferrite ctl {}` failed", args[0]);
        Ok(Cost {
            seconds: MonoTime::now().since(started).as_secs_f64(),
            cpu_seconds: cpu_seconds()? - cpu_before,
            added_mib: (peak - memory_before) as f64 / MIB,
        })
    }

    /// Runs random gets and puts until `end` completes. Clients pause between requests, so that the backup can reach its rate.
    async fn p99_ms(&self, batches: u64, round: u64, end: impl Future) -> Result<f64> {
        let mut latencies = vec![Vec::new(); CLIENTS as usize];
        let clients = latencies
            .iter_mut()
            .zip(round * CLIENTS..)
            .map(async |(latencies, seed)| -> Result<()> {
                let mut random = SmallRng::seed_from_u64(seed);
                loop {
                    let (key, value) = pair(random.random_range(0..batches * PAIRS_PER_BATCH));
                    let started = MonoTime::now();
                    if random.random() {
                        drop(self.client.get(key).await?)
                    } else {
                        self.client.put(key, value).await?
                    }
                    latencies.push(MonoTime::now().since(started));
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
        tokio::select! {
            failed = try_join_all(clients) => drop(failed?),
            _ = end => {}
        }
        let mut latencies = latencies.concat();
        latencies.sort();
        Ok(latencies
            .get(latencies.len() * 99 / 100)
            .context("no request finished")?
            .as_secs_f64()
            * 1e3)
    }
}

/// Values are random hexadecimal fields, which zstd compresses to less than half.
fn pair(number: u64) -> Pair {
    let (mut random, mut value) = (SmallRng::seed_from_u64(number), Vec::with_capacity(VALUE_BYTES));
    while value.len() < VALUE_BYTES {
        let bits: u64 = random.random();
        value.extend_from_slice(b", field=");
        value.extend((0..16).map(|digit| b"0123456789abcdef"[(bits >> (4 * digit)) as usize & 15]));
    }
    (format!("{number:0KEY_BYTES$}").into(), value.into())
}

fn batch(number: u64) -> impl Iterator<Item = Pair> {
    (number * PAIRS_PER_BATCH..(number + 1) * PAIRS_PER_BATCH).map(pair)
}

fn zstd_cpu_seconds(batches: u64) -> Result<f64> {
    let before = children_cpu_seconds()?;
    let mut command = std::process::Command::new("zstd");
    command
        .args(["-1", "--single-thread", "--quiet"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut zstd = command.spawn().context("start zstd")?;
    for number in 0..batches {
        let parts: Vec<Bytes> = batch(number).flat_map(|(key, value)| [key, value]).collect();
        zstd.stdin.as_mut().expect("it is a pipe").write_all(&parts.concat())?;
    }
    ensure!(zstd.wait()?.success(), "zstd failed");
    Ok(children_cpu_seconds()? - before)
}

/// The CPU time of the child processes that have exited: `cutime` and `cstime`, in ticks of 10 ms.
fn children_cpu_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit_once(')').context("parse /proc/self/stat")?.1.split_whitespace();
    Ok(fields.skip(13).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()? / 100.0)
}
