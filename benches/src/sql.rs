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
use self::workload::{Data, Limit, Outcome, Workload};
use crate::compare::cluster::{Cluster, Setup};
use crate::compare::results::{Figure, Method, Results, Row, Sample};
use crate::compare::slices::{self, Account};
use crate::compare::{self, External};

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
    /// Duration of each workload in each round. A warm-up precedes its first round.
    #[arg(long, default_value = "10s")]
    duration: base::TimeSpan,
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
    /// Stop the servers with SIGTERM at the end, so that an instrumented binary writes its profile.
    #[arg(long)]
    graceful_stop: bool,
    #[command(flatten)]
    slices: slices::Args,
    #[command(flatten)]
    method: Method,
    #[command(flatten)]
    common: compare::Args,
    #[command(flatten)]
    external: External,
}

/// One system with its TiDB.
struct Subject {
    name: String,
    /// Dropped before the cluster.
    tidb: Tidb,
    cluster: Cluster,
    /// The charges of the current workload.
    account: Account,
    /// The slices of the current round together.
    total: Outcome,
}

pub async fn run(args: &Args) -> Result<()> {
    ensure!(
        args.duration.0.as_secs() >= 1,
        "--duration {}: expected at least 1s",
        args.duration
    );
    let mut systems = args.common.systems(Some(&args.external)).await?;
    args.slices.add_control(&mut systems);
    let mut results = Results {
        is_sliced: args.slices.slice.is_some(),
        ..Results::new(args.common.prepare()?, &systems, &args.method)
    };
    let mut subjects = Vec::new();
    for system in &systems {
        eprintln!("starting {} and TiDB", system.name);
        let cluster = system.start(&Setup::stores(3), &args.common.dir).await?;
        subjects.push(Subject {
            name: system.name.clone(),
            tidb: Tidb::start(&args.tidb_server, &cluster.pd, &args.common.dir).await?,
            cluster,
            account: Account::default(),
            total: Outcome::default(),
        });
    }
    let workloads = if args.only.is_empty() {
        Workload::value_variants()
    } else {
        &args.only
    };
    let (mut report, mut loaded) = (String::new(), Vec::new());
    for &workload in workloads {
        let row = Row::new("Through TiDB, 3 stores", &workload.name(args), workload.targets());
        if !loaded.contains(&workload.data()) {
            load(args, workload, &mut subjects).await?;
            loaded.push(workload.data());
        }
        let (count, limit) = warm_up(args, workload, &mut subjects).await?;
        for round in 0..args.method.rounds {
            for subject in &subjects {
                subject.cluster.fill_page_cache()?;
            }
            for index in slices::turns(round, count, subjects.len()) {
                subjects[index].slice(args, workload, limit).await?;
            }
            for (index, subject) in subjects.iter_mut().enumerate() {
                results.add(row.clone(), index, round, subject.sample(limit).await?);
            }
            report = results.save(&args.common.out, "sql")?;
        }
    }
    print!("{report}");
    if args.graceful_stop {
        for mut subject in subjects {
            drop(subject.tidb);
            subject.cluster.stop().await.context(subject.name)?;
        }
    }
    Ok(())
}

async fn load(args: &Args, workload: Workload, subjects: &mut [Subject]) -> Result<()> {
    for subject in subjects {
        eprintln!("{}: loading the data for {}", subject.name, workload.name(args));
        let loaded = workload.data().load(args, &subject.tidb).await;
        subject
            .cluster
            .check_alive()
            .and(loaded)
            .with_context(|| subject.name.clone())?;
    }
    Ok(())
}

/// Returns the number of slices in a round, and their limit. All systems get the work that the slowest has done in that time.
async fn warm_up(args: &Args, workload: Workload, subjects: &mut [Subject]) -> Result<(usize, Limit)> {
    let duration = (args.duration.0 / 4).max(Duration::from_secs(1));
    // go-tpc panics if its time ends while it prepares its statements, which is slow at first.
    let limit = match workload {
        Workload::Tpcc => Limit::Operations(args.threads * 4),
        _ => Limit::Time(duration),
    };
    let (mut answers, mut slowest) = (Vec::new(), f64::INFINITY);
    for subject in subjects {
        subject.account = Account::default();
        subject.slice(args, workload, limit).await?;
        let outcome = std::mem::take(&mut subject.total);
        // Discards the charges of the warm-up.
        subject.account.take(1.0);
        slowest = slowest.min(outcome.operations / outcome.seconds);
        answers.push(outcome.answer);
    }
    let is_same = answers.iter().all(|answer| *answer == answers[0]);
    ensure!(
        is_same,
        "{}: the systems returned different rows: {answers:#?}",
        workload.name(args)
    );
    if args.slices.slice.is_none() || workload.data() == Data::None {
        return Ok((1, Limit::Time(args.duration.0)));
    }
    let (count, length) = args.slices.divide(args.duration.0);
    Ok((count, Limit::Operations((slowest * length.as_secs_f64()) as u64)))
}

impl Subject {
    async fn slice(&mut self, args: &Args, workload: Workload, limit: Limit) -> Result<()> {
        let outcome = self
            .account
            .charge(&self.cluster, workload.run(args, &self.tidb, limit))
            .await;
        let outcome = self.cluster.check_alive().and(outcome);
        let outcome = outcome.with_context(|| format!("{}: {}", workload.name(args), self.name))?;
        self.total = Outcome {
            operations: self.total.operations + outcome.operations,
            seconds: self.total.seconds + outcome.seconds,
            ..outcome
        };
        Ok(())
    }

    /// Ends a round. The clients report no latencies that could be combined over slices.
    async fn sample(&mut self, limit: Limit) -> Result<Sample> {
        let total = std::mem::take(&mut self.total);
        ensure!(
            total.operations > 0.0,
            "{}: no operation finished: increase --duration",
            self.name
        );
        let mut sample = self.account.take(total.operations);
        sample.insert(Figure::Throughput, total.operations / total.seconds);
        sample.insert(Figure::Resident, self.cluster.resident_percent().await?);
        if let (Limit::Time(_), Some(p99_ms)) = (limit, total.p99_ms) {
            sample.insert(Figure::P99, p99_ms * 1e3);
        }
        Ok(sample)
    }
}
