//! `ferrite-bench ycsb`: the YCSB core workloads and the cost of stored data, on several systems in one run.
//!
//! A *case* loads one data set and runs a list of steps on it. The systems run one after the other, so that one's
//! compactions do not slow down another.

mod case;
mod cluster;
mod keys;
mod results;
mod workload;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;

use self::case::{Case, Step, Workload};
use self::cluster::Cluster;
use self::results::{Cell, Cost, Outcome};
use self::workload::Database;
use crate::kv::load;
use crate::report::Origin;

const THIS: &str = "this build";
const BASELINE: &str = "baseline";
const ROCKSDB: &str = "RocksDB";
/// After a load, the servers must be idle for this long. Deferred compactions start within that time.
const IDLE_AFTER_LOAD: Duration = Duration::from_secs(5);
/// Before the disk is measured, regions must also have hibernated and their Raft logs must have been purged.
const IDLE_BEFORE_COST: Duration = Duration::from_secs(22);

#[derive(clap::Args)]
pub struct Args {
    /// A data set and its steps, such as `api=txn,value=100B,size=1GiB,run=c+a+cost`. Repeatable.
    ///
    ///   api      raw (default) or txn
    ///   value    the size of a value (1KiB)
    ///   size     the size of all keys and values (100MiB)
    ///   stores   1 (default) or 3
    ///   compare  false runs only this build
    ///   rounds   repeats the case, and reports the median of each workload's figures (1)
    ///   run      the steps after the load (c+b+a+f+d+e+put):
    ///     a to f     the YCSB core workloads
    ///     put        inserts of single keys
    ///     hot        pessimistic transactions on 16 keys in each of two regions
    ///     sustained  uniform updates, with the throughput of each second
    ///     cost       memory, disk, write amplification and start time
    ///     uncached   keeps the SSTs out of the page cache in all later steps
    ///
    /// The default is every API, value size and data size, which takes about an hour per system.
    #[arg(long = "case", verbatim_doc_comment)]
    cases: Vec<Case>,
    /// Number of closed-loop clients.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..))]
    clients: u64,
    /// Duration of each workload. A warm-up of a quarter of this precedes it.
    #[arg(long, default_value = "10s")]
    duration: base::Span,
    /// Duration of the `sustained` step.
    #[arg(long, default_value = "10m")]
    sustained: base::Span,
    /// The longest wait for the servers to become idle, after a load and before `cost`.
    #[arg(long, default_value = "2m")]
    settle: base::Span,
    /// Also measure this older `ferrite` binary.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Also measure the RocksDB engine, with this `ferrite` binary built with `--features rocksdb`.
    #[arg(long)]
    rocksdb: Option<PathBuf>,
    /// Also measure the running API V1 cluster with this PD address. Keys under `ycsb/` are overwritten and not removed.
    #[arg(long)]
    pd: Option<String>,
    /// Directory for all data, on a real disk. The data is removed after each case.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// Directory for the result files `ycsb.json` and `ycsb.md`.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
    /// The `ferrite` binary [default: in this program's directory].
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: Option<PathBuf>,
}

enum System<'a> {
    Local { binary: &'a Path, engine: &'static str },
    External { pd: &'a str },
}

pub fn run(args: &Args) -> Result<()> {
    std::fs::create_dir_all(&args.dir).context("create --dir")?;
    std::fs::create_dir_all(&args.out).context("create --out")?;
    let origin = Origin::of(&args.dir);
    ensure!(
        origin.file_system != "tmpfs",
        "{} is in memory: pass a directory on a disk to --dir",
        args.dir.display()
    );
    let this = Some(
        args.ferrite
            .clone()
            .unwrap_or(std::env::current_exe()?.with_file_name("ferrite")),
    );
    let mut systems = Vec::new();
    for (name, binary, engine) in [
        (THIS, &this, "fjall"),
        (BASELINE, &args.baseline, "fjall"),
        (ROCKSDB, &args.rocksdb, "rocksdb"),
    ] {
        let Some(binary) = binary else { continue };
        ensure!(binary.is_file(), "the binary {} does not exist", binary.display());
        systems.push((name, System::Local { binary, engine }));
    }
    systems.extend(args.pd.as_deref().map(|pd| ("external", System::External { pd })));
    let cases = if args.cases.is_empty() {
        case::defaults()
    } else {
        args.cases.clone()
    };
    let (mut results, mut markdown) = (Vec::new(), String::new());
    for (number, case) in cases.iter().enumerate() {
        let count = if case.compare { systems.len() } else { 1 };
        let mut rounds: Vec<Vec<Outcome>> = std::iter::repeat_with(Vec::new).take(count).collect();
        for turn in 0..case.rounds * count {
            // Each round starts with another system.
            let index = (turn + turn / count) % count;
            let (name, system) = &systems[index];
            eprintln!("{case}: {name}");
            let mut outcome = Outcome {
                system: name,
                ..Outcome::default()
            };
            let measured = load::runtime()?.block_on(measure(args, case, number, system, &mut outcome));
            measured.with_context(|| format!("{case}: {name}"))?;
            rounds[index].push(outcome);
        }
        results.push((case, rounds.into_iter().map(Outcome::median).collect::<Vec<_>>()));
        // Save after each case, so that a failure does not lose the earlier ones.
        markdown = format!("{}\n\n{}", origin.line(), results::markdown(&results));
        std::fs::write(args.out.join("ycsb.md"), &markdown)?;
        let cases: Vec<_> = results
            .iter()
            .map(|(case, outcomes)| serde_json::json!({ "case": case.to_string(), "systems": outcomes }))
            .collect();
        let json = serde_json::json!({ "bench": "ycsb", "origin": origin.json(), "results": cases });
        std::fs::write(args.out.join("ycsb.json"), serde_json::to_string_pretty(&json)?)?;
    }
    println!("{markdown}");
    for (case, outcomes) in &results {
        results::goals(case, outcomes)
            .iter()
            .for_each(|goal| println!("{}", goal.line()));
    }
    Ok(())
}

async fn measure(args: &Args, case: &Case, number: usize, system: &System<'_>, outcome: &mut Outcome) -> Result<()> {
    let mut cluster = match system {
        System::Local { binary, engine } => Cluster::start(binary, engine, case.stores, &args.dir).await?,
        System::External { pd } => Cluster::external(pd),
    };
    let database = Arc::new(Database::connect(&cluster.pd, case, number).await?);
    let start = cluster.cpu();
    let load = measure_cell(args, &cluster, &database, Workload::Load, Duration::MAX).await?;
    outcome.compaction_seconds = cluster.wait_until_idle(IDLE_AFTER_LOAD, args.settle.0).await.as_secs_f64();
    // Work that a system defers belongs to the load.
    let cpu_us = load
        .cpu_us
        .map(|_| (cluster.cpu() - start).as_secs_f64() * 1e6 / case.records() as f64);
    outcome.cells.push(Cell { cpu_us, ..load });
    for step in &case.steps {
        match *step {
            Step::Run(workload) => {
                if workload == Workload::Hot {
                    database.split_hot_keys().await?;
                }
                database.run(workload, args.clients, args.duration.0 / 4).await?;
                let duration = if workload == Workload::Sustained {
                    args.sustained
                } else {
                    args.duration
                };
                outcome
                    .cells
                    .push(measure_cell(args, &cluster, &database, workload, duration.0).await?);
            }
            // The files and processes of an external cluster are out of reach.
            Step::Uncached if !cluster.is_local() => break,
            Step::Cost if !cluster.is_local() => {}
            Step::Uncached => cluster.evict_from_page_cache(),
            Step::Cost => outcome.costs.push(measure_cost(args, case, &mut cluster, &database).await?),
        }
    }
    Ok(())
}

async fn measure_cell(
    args: &Args,
    cluster: &Cluster,
    database: &Arc<Database>,
    workload: Workload,
    duration: Duration,
) -> Result<Cell> {
    let start = cluster.cpu();
    let sample = database
        .run(workload, args.clients, duration)
        .await
        .context(workload.name())?;
    let records = sample.timeline.iter().sum::<u64>() as f64;
    let local = |value: f64| cluster.is_local().then_some(value);
    let cell = Cell {
        workload,
        uncached: cluster.is_uncached(),
        per_second: records / sample.elapsed.as_secs_f64(),
        p50_us: sample.percentile_us(50),
        p99_us: sample.percentile_us(99),
        cpu_us: local((cluster.cpu() - start).as_secs_f64() * 1e6 / records),
        memory_mib: local(mib(cluster.memory_bytes()?)),
        disk_mib: local(mib(cluster.disk_bytes(""))),
        timeline: sample.timeline.into_iter().take(sample.elapsed.as_secs() as usize).collect(),
    };
    eprintln!("  {}: {:.0} per second, p99 {} µs", cell.name(), cell.per_second, cell.p99_us);
    Ok(cell)
}

async fn measure_cost(args: &Args, case: &Case, cluster: &mut Cluster, database: &Database) -> Result<Cost> {
    cluster.wait_until_idle(IDLE_BEFORE_COST, args.settle.0).await;
    let per_replica = |bytes: u64, of: u64| bytes as f64 / (of * case.stores) as f64;
    let mut cost = Cost {
        live_mib: mib(database.live_bytes()),
        memory_mib: mib(cluster.memory_bytes()?),
        disk_per_live_byte: per_replica(cluster.disk_bytes(""), database.live_bytes()),
        engine_per_live_byte: per_replica(cluster.disk_bytes(cluster::ENGINE_DIR), database.live_bytes()),
        write_amplification: per_replica(cluster.written_bytes()?, database.written_bytes()),
        start_ms: 0,
    };
    cluster.kill()?;
    let start = MonoTime::now();
    cluster.spawn().await?;
    database.read_through_new_client(&cluster.pd).await?;
    cost.start_ms = MonoTime::now().since(start).as_millis() as u64;
    Ok(cost)
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
