//! `ferrite-bench sql`: sysbench, TPC-C and analytic scans through TiDB, on any TiKV-compatible cluster.
//!
//! Each system gets its own TiDB and three stores. Loading takes much longer than measuring, so all systems stay up, load the
//! data once, and take turns in each round. CPU time is that of PD and the stores, without TiDB's.

mod scans;
mod tidb;
mod workload;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use self::tidb::Tidb;
use self::workload::{Outcome, Workload};
use crate::compare::cluster::{Cluster, Setup};
use crate::compare::results::{Figure, Method, Results, Row, Sample};
use crate::compare::{self, External};
use crate::spread;

#[derive(clap::Args)]
pub struct Args {
    /// The `tidb-server` binary.
    #[arg(long, env = "TIDB_SERVER")]
    tidb_server: PathBuf,
    /// The `go-tpc` binary.
    #[arg(long, env = "GO_TPC", default_value = "go-tpc")]
    go_tpc: PathBuf,
    /// Comma-separated workloads to measure, in this order [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Workload>,
    /// Duration of each workload. A warm-up precedes its first round.
    #[arg(long, default_value = "10s")]
    duration: base::Span,
    /// Rows in each of sysbench's four tables.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(100..))]
    table_rows: u64,
    /// Rows in the table that is scanned.
    #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u64).range(100..))]
    scan_rows: u64,
    /// TPC-C warehouses.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    warehouses: u64,
    /// Connections of sysbench. TPC-C uses half as many.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(2..=10_000))]
    threads: u64,
    #[command(flatten)]
    method: Method,
    #[command(flatten)]
    common: compare::Args,
    #[command(flatten)]
    external: External,
}

pub async fn run(args: &Args) -> Result<()> {
    let (warm_up, duration) = ((args.duration.0 / 4).max(Duration::from_secs(1)), args.duration.0);
    ensure!(duration >= warm_up, "--duration {}: expected at least 1s", args.duration);
    let systems = args.common.systems(Some(&args.external)).await?;
    let mut results = Results::new(args.common.prepare()?, &systems, &args.method);
    let mut subjects = Vec::new();
    for system in &systems {
        eprintln!("starting {} and TiDB", system.name);
        let cluster = system.start(&Setup::stores(3), &args.common.dir).await?;
        subjects.push((Tidb::start(&args.tidb_server, &cluster.pd, &args.common.dir).await?, cluster));
    }
    let workloads = if args.only.is_empty() {
        Workload::value_variants()
    } else {
        &args.only
    };
    let (mut report, mut loaded) = (String::new(), Vec::new());
    for &workload in workloads {
        let row = Row::new("Through TiDB, 3 stores", &workload.name(args), workload.targets());
        let mut answers = Vec::new();
        for ((tidb, cluster), system) in subjects.iter_mut().zip(&systems) {
            let prepare = async {
                if !loaded.contains(&workload.data()) {
                    eprintln!("{}: loading the data for {}", system.name, row.name);
                    workload.data().load(args, tidb).await?;
                }
                workload.run(args, tidb, warm_up).await
            };
            let outcome = prepare.await;
            answers.push(cluster.check_alive().and(outcome).context(system.name)?.answer);
        }
        loaded.push(workload.data());
        let is_same = answers.iter().all(|answer| *answer == answers[0]);
        ensure!(is_same, "{}: the systems returned different rows: {answers:#?}", row.name);
        for round in 0..args.method.rounds {
            for index in spread::order(round, systems.len()) {
                let (tidb, cluster) = &mut subjects[index];
                let sample = measure(args, workload, tidb, cluster).await;
                let sample = cluster.check_alive().and(sample);
                let sample = sample.with_context(|| format!("{}: {}", row.name, systems[index].name))?;
                results.add(row.clone(), index, round, sample);
            }
            report = results.save(&args.common.out, "sql")?;
        }
    }
    print!("{report}");
    Ok(())
}

async fn measure(args: &Args, workload: Workload, tidb: &Tidb, cluster: &Cluster) -> Result<Sample> {
    let before = cluster.cpu();
    let outcome: Outcome = workload.run(args, tidb, args.duration.0).await?;
    ensure!(outcome.operations > 0.0, "no operation finished: increase --duration");
    // Background commits and compactions belong to this turn, and must not slow down the next one.
    cluster
        .wait_until_idle(Duration::from_millis(250), Duration::from_secs(10))
        .await;
    let mut sample = Sample::from([
        (Figure::Throughput, outcome.operations / outcome.seconds),
        (Figure::Cpu, cluster.cpu_us_since(before) / outcome.operations),
    ]);
    sample.extend(outcome.p99_ms.map(|p99_ms| (Figure::P99, p99_ms * 1e3)));
    Ok(sample)
}
