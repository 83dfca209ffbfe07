//! Change feeds on three stores: the latency of a watch, the cost to writers, the cost of idle watches, and of a registration.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{ClientOptions, KeyRange, ScanOptions, TxnClient, TxnOptions, Watch, WatchOptions};
use futures::{StreamExt, TryStreamExt, stream};
use testkit::process::cpu;
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::process::wait_for;
use crate::report::{Goal, Origin};
use crate::spread::{self, Spread};

const LATENCY_MS_MAX: f64 = 100.0;
/// In percent of the writers' throughput. Without a feed, the limit allows for the noise of the measurement.
const FEED_LOSS_MAX: f64 = 15.0;
const NO_FEED_LOSS_MAX: f64 = 3.0;
/// In percent of one core, for the client and the cluster together.
const IDLE_CPU_MAX: f64 = 5.0;
/// In percent of the cluster's CPU time for a scan of the region.
const REGISTRATION_MAX: f64 = 10.0;

/// The written keys are spread over this many regions.
const REGIONS: u64 = 6;
const WRITERS: u64 = 64;
const KEYS_PER_WRITER: u64 = 1000;
const VALUE_BYTES: usize = 100;
const REGISTRATIONS: u32 = 50;
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args)]
pub struct Args {
    /// Measure only these parts.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Rounds of the throughput measurement.
    #[arg(long, default_value_t = spread::ROUNDS, value_parser = spread::rounds_parser())]
    rounds: usize,
    /// Transactions per second while the latency is measured.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Number of idle watches.
    #[arg(long, default_value_t = 10_000)]
    watches: u64,
    /// Number of keys in the region with which a feed registers.
    #[arg(long, default_value_t = 300_000)]
    region_keys: u64,
    /// A `ferrite` without change feeds, which shows what they cost while no client watches.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Directory for the data, on a real disk; removed at the end.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// The binary to measure.
    #[arg(long, env = "FERRITE_BIN", default_value = "target/release/ferrite")]
    ferrite: PathBuf,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Part {
    Latency,
    Throughput,
    Idle,
    Registration,
}

/// A cluster with one client for writes and one for watches.
struct System {
    cluster: Cluster,
    writer: TxnClient,
    watcher: TxnClient,
    _dir: tempfile::TempDir,
}

/// Runs the benchmark, and returns whether every goal was met.
pub fn run(args: &Args) -> Result<bool> {
    std::fs::create_dir_all(&args.dir)?;
    println!("{}", Origin::of(&args.dir).line());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let goals = runtime.block_on(async {
        let mut goals = Vec::new();
        for part in [Part::Latency, Part::Throughput, Part::Idle, Part::Registration] {
            if !args.only.is_empty() && !args.only.contains(&part) {
                continue;
            }
            let system = System::start(&args.ferrite, &args.dir).await?;
            match part {
                Part::Latency => goals.push(latency(args, &system).await?),
                Part::Throughput => goals.extend(throughput(args, &system).await?),
                Part::Idle => goals.push(idle(args, &system).await?),
                Part::Registration => goals.push(registration(args, &system).await?),
            }
        }
        anyhow::Ok(goals)
    })?;
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(goals.iter().all(Goal::is_met))
}

impl System {
    async fn start(binary: &Path, parent: &Path) -> Result<System> {
        let dir = tempfile::tempdir_in(parent)?;
        let config = dir.path().join("ferrite.toml");
        // Disable merges, which would combine the empty regions.
        std::fs::write(&config, "[pd]\nmerge-after = \"0s\"\n")?;
        let cluster = Cluster::start_with(binary, dir.path(), &[format!("--config={}", config.display())]).await?;
        let options = ClientOptions {
            deadline: TIMEOUT,
            ..Default::default()
        };
        let endpoints = [cluster.pd_address.clone()];
        let writer = TxnClient::connect(&endpoints, options.clone()).await?;
        let boundaries = Vec::from_iter((1..REGIONS).map(|region| writer.border(format!("{region}/"))));
        wait_for("the splits", TIMEOUT, async || cluster.split_at(&boundaries).await).await?;
        Ok(System {
            watcher: TxnClient::connect(&endpoints, options).await?,
            cluster,
            writer,
            _dir: dir,
        })
    }

    /// Returns the CPU time of the cluster and of this process.
    fn cpu(&self) -> Duration {
        self.cluster.cpu() + cpu(std::process::id()).unwrap_or_default()
    }
}

/// Consecutive numbers are in different regions.
fn key(number: u64) -> Bytes {
    format!("{}/{number:012}", number % REGIONS).into()
}

fn value(number: u64) -> Bytes {
    format!("{number:0VALUE_BYTES$}").into()
}

async fn commit(client: &TxnClient, keys: impl IntoIterator<Item = Bytes>, number: u64) -> Result<()> {
    let changes = keys.into_iter().map(|key| (key, Some(value(number))));
    client.write(changes.collect(), TxnOptions::default()).await?;
    Ok(())
}

/// Commits transactions of two regions at a fixed rate, and measures from the return of each commit to its delivery.
async fn latency(args: &Args, system: &System) -> Result<Goal> {
    let count = args.seconds * u64::from(args.rate);
    let mut watch = system.watcher.watch(.., WatchOptions::default()).await?;
    let watcher = tokio::spawn(async move {
        let mut delivered = vec![None; count as usize];
        while !delivered.iter().rev().all(Option::is_some) {
            let batch = watch.try_next().await?.context("the watch ended")?;
            for change in &batch.changes {
                delivered[str::from_utf8(&change.value)?.parse::<usize>()?] = Some(MonoTime::now());
            }
        }
        anyhow::Ok(delivered)
    });
    let (begin, mut commits) = (MonoTime::now(), JoinSet::new());
    let mut pace = tokio::time::interval(Duration::from_secs(1) / args.rate);
    for number in 0..count {
        pace.tick().await;
        let client = system.writer.clone();
        commits.spawn(async move {
            commit(&client, [key(2 * number), key(2 * number + 1)], number).await?;
            anyhow::Ok((number, MonoTime::now()))
        });
    }
    let committed: Result<Vec<_>> = commits.join_all().await.into_iter().collect();
    let (committed, rate) = (committed?, count as f64 / MonoTime::now().since(begin).as_secs_f64());
    let delivered = tokio::time::timeout(TIMEOUT, watcher)
        .await
        .context("wait for the watch")???;
    let millis = |(number, at): (u64, MonoTime)| Some(delivered[number as usize]?.since(at).as_secs_f64() * 1e3);
    let latencies: Option<Vec<f64>> = committed.into_iter().map(millis).collect();
    let mut latencies = latencies.context("a transaction was not delivered")?;
    latencies.sort_by(f64::total_cmp);
    let [p50, p99, max] = [50, 99, 100].map(|percent| latencies[(latencies.len() - 1) * percent / 100]);
    println!("latency at {rate:.0} transactions a second: p50 {p50:.1} ms, p99 {p99:.1} ms, max {max:.1} ms");
    Ok(Goal::at_most(format!("watch_p99_ms_{}", args.rate), p99, LATENCY_MS_MAX))
}

/// Compares the writers' throughput without a feed, with a watch of all keys, and on the baseline.
async fn throughput(args: &Args, system: &System) -> Result<Vec<Goal>> {
    let baseline = match &args.baseline {
        Some(binary) => Some(System::start(binary, &args.dir).await?),
        None => None,
    };
    let mut cases = vec![("no feed", system, false), ("one feed", system, true)];
    cases.extend(baseline.as_ref().map(|baseline| ("baseline", baseline, false)));
    let mut results = vec![Vec::new(); cases.len()];
    for round in 0..args.rounds {
        for case in spread::order(round, cases.len()) {
            let (_, system, is_watched) = cases[case];
            results[case].push(saturate(system, is_watched, args.seconds).await?);
        }
    }
    for ((name, ..), rounds) in cases.iter().zip(&results) {
        let (rate, cpu) = (rounds.iter().map(|(rate, _)| *rate), rounds.iter().map(|(_, cpu)| *cpu));
        let (rate, cpu) = (spread::cell(rate), spread::cell(cpu));
        println!("{name}: {rate} transactions a second, {cpu} µs of CPU each, with the clients");
    }
    let loss = |case: usize, reference: usize| {
        let rounds = results[case].iter().zip(&results[reference]);
        let losses = rounds.map(|((rate, _), (reference, _))| 100.0 * (1.0 - rate / reference));
        Spread::of(losses).map_or(f64::NAN, |losses| losses.median)
    };
    let mut goals = vec![Goal::at_most("feed_throughput_loss_percent", loss(1, 0), FEED_LOSS_MAX)];
    match baseline {
        Some(_) => goals.push(Goal::at_most("no_feed_throughput_loss_percent", loss(0, 2), NO_FEED_LOSS_MAX)),
        None => println!("no goal for the cost without a feed: pass --baseline"),
    }
    Ok(goals)
}

/// Commits transactions of one key as fast as possible. Returns their rate, and the microseconds of CPU time for each.
async fn saturate(system: &System, is_watched: bool, seconds: u64) -> Result<(f64, f64)> {
    let (changes, mut seen) = tokio::sync::watch::channel(0);
    let mut watcher = JoinSet::new();
    if is_watched {
        let watch = system.watcher.watch(.., WatchOptions::default()).await?;
        watcher.spawn(watch.try_for_each(move |batch| {
            changes.send_modify(|count| *count += batch.changes.len() as u64);
            std::future::ready(Ok(()))
        }));
    }
    let (begin, cpu_before) = (MonoTime::now(), system.cpu());
    let writers = (0..WRITERS).map(|writer| {
        let client = system.writer.clone();
        async move {
            let mut count = 0;
            while MonoTime::now() < begin + Duration::from_secs(seconds) {
                commit(&client, [key(writer * KEYS_PER_WRITER + count % KEYS_PER_WRITER)], count).await?;
                count += 1;
            }
            anyhow::Ok(count)
        }
    });
    let count: u64 = JoinSet::from_iter(writers).join_all().await.into_iter().sum::<Result<_>>()?;
    // A watch that falls behind must not look cheap, so the time includes the last delivery.
    if is_watched {
        let delivered = tokio::time::timeout(TIMEOUT, seen.wait_for(|seen| *seen >= count)).await;
        delivered.context("wait for the watch")?.context("the watch failed")?;
    }
    let (elapsed, cpu) = (MonoTime::now().since(begin), system.cpu() - cpu_before);
    Ok((count as f64 / elapsed.as_secs_f64(), cpu.as_secs_f64() * 1e6 / count as f64))
}

/// Measures how much CPU time watches of one key each add to an idle cluster and client.
async fn idle(args: &Args, system: &System) -> Result<Goal> {
    let percent = async || {
        // Let regions hibernate, and the work of registrations end.
        tokio::time::sleep(Duration::from_secs(args.seconds)).await;
        let before = system.cpu();
        tokio::time::sleep(Duration::from_secs(args.seconds)).await;
        100.0 * (system.cpu() - before).as_secs_f64() / args.seconds as f64
    };
    let without = percent().await;
    let begin = MonoTime::now();
    let watches =
        stream::iter(0..args.watches).map(|number| system.watcher.watch(KeyRange::key(key(number)), Default::default()));
    let watches: Vec<Watch> = watches.buffer_unordered(256).try_collect().await?;
    let registered_s = MonoTime::now().since(begin).as_secs_f64();
    let consume = |watch: Watch| watch.try_for_each(|_| std::future::ready(Ok(())));
    let mut consumers = JoinSet::from_iter(watches.into_iter().map(consume));
    let with = percent().await;
    let ended = consumers.try_join_next();
    ensure!(ended.is_none(), "a watch ended: {ended:?}");
    println!(
        "{} idle watches, registered in {registered_s:.1} s: {with:.1}% of a core for the client and the cluster, {without:.1}% without them",
        args.watches
    );
    let name = format!("idle_watches_cpu_percent_{}", args.watches);
    Ok(Goal::at_most(name, with - without, IDLE_CPU_MAX))
}

/// Compares the cluster's CPU time for resuming a watch after one change with that for scanning the region.
async fn registration(args: &Args, system: &System) -> Result<Goal> {
    let (range, key) = (KeyRange::prefix("0/"), |number| key(number * REGIONS));
    for first in (0..args.region_keys).step_by(1000) {
        commit(&system.writer, (first..args.region_keys.min(first + 1000)).map(key), first).await?;
    }
    let mut compact = Command::new(&args.ferrite);
    compact.args(["ctl", "--pd-addr", &system.cluster.pd_address, "data", "compact"]);
    let output = tokio::task::block_in_place(|| compact.output())?;
    ensure!(
        output.status.success(),
        "compact: {}",
        String::from_utf8_lossy(&output.stderr)
    );

    let checkpoint = system.writer.timestamp().await?;
    let before = system.cluster.cpu();
    let scan = system.writer.snapshot(checkpoint).scan(range.clone(), ScanOptions::default());
    scan.try_for_each(|_| std::future::ready(Ok(()))).await?;
    let scan_ms = (system.cluster.cpu() - before).as_secs_f64() * 1e3;

    commit(&system.writer, [key(args.region_keys / 2)], 0).await?;
    let options = WatchOptions {
        after: Some(checkpoint.into()),
        ..Default::default()
    };
    let before = system.cluster.cpu();
    for _ in 0..REGISTRATIONS {
        let batch = system.watcher.watch(range.clone(), options.clone()).await?.try_next().await?;
        ensure!(batch.is_some_and(|batch| batch.changes.len() == 1), "expected one change");
    }
    let registration_ms = (system.cluster.cpu() - before).as_secs_f64() * 1e3 / f64::from(REGISTRATIONS);
    println!(
        "a region of {} keys: {registration_ms:.1} ms of the cluster's CPU to resume a watch, {scan_ms:.0} ms to scan it",
        args.region_keys
    );
    let percent = 100.0 * registration_ms / scan_ms;
    Ok(Goal::at_most("registration_percent_of_scan", percent, REGISTRATION_MAX))
}
