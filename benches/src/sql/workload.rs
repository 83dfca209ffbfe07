//! The SQL workloads, their data and their targets. sysbench and go-tpc generate the transactions.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use tokio::process::Command;

use super::tidb::Tidb;
use super::{Args, scans};
use crate::compare;
use crate::compare::results::{Figure, NO_SLOWER, Targets};
use crate::report::Target;

const SYSBENCH_DATABASE: &str = "ferrite_bench_sysbench";
const LOAD_DATABASE: &str = "ferrite_bench_load";
const TPCC_DATABASE: &str = "ferrite_bench_tpcc";
const TABLES: u64 = 4;
/// Each start of the client repeats a query this often, so that connecting takes a small part of the time.
const QUERIES_PER_CONNECTION: usize = 4;
/// The queries of a slice are one argument of the client, whose length is limited.
const QUERIES_MAX: u64 = 200;
/// With fewer transactions per connection, a slice of TPC-C would consist of its start and its end.
const TPCC_TRANSACTIONS_MIN: u64 = 3;

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub enum Workload {
    WriteOnly,
    UpdateIndex,
    ReadWrite,
    PointSelect,
    Count,
    FilteredSum,
    GroupBy,
    TopN,
    Q1,
    Q6,
    Tpcc,
    /// It leaves dropped tables for GC to remove, so it runs last.
    Load,
}

/// The tables that a workload requires.
#[derive(Clone, Copy, PartialEq)]
pub enum Data {
    Sysbench,
    Lineitem,
    Tpcc,
    None,
}

enum Kind {
    /// The name of a script.
    Sysbench(&'static str),
    /// A query.
    Scan(&'static str),
    Tpcc,
    Load,
}

/// When a run ends. A load ignores this.
#[derive(Clone, Copy)]
pub enum Limit {
    Time(Duration),
    /// About this many operations. Unlike a time, this can take under a second, and cancels no transaction at its end.
    Operations(u64),
}

#[derive(Default)]
pub struct Outcome {
    /// Transactions, or the rows that were scanned or loaded.
    pub operations: f64,
    pub seconds: f64,
    pub p99_ms: Option<f64>,
    /// What a scan returned.
    pub answer: String,
}

impl Workload {
    fn describe(self) -> (&'static str, Kind) {
        match self {
            Workload::WriteOnly => ("sysbench write-only", Kind::Sysbench("oltp_write_only")),
            Workload::UpdateIndex => ("sysbench update index", Kind::Sysbench("oltp_update_index")),
            Workload::ReadWrite => ("sysbench read-write", Kind::Sysbench("oltp_read_write")),
            Workload::PointSelect => ("sysbench point select", Kind::Sysbench("oltp_point_select")),
            Workload::Count => ("Count", Kind::Scan(scans::COUNT)),
            Workload::FilteredSum => ("Filtered sum", Kind::Scan(scans::FILTERED_SUM)),
            Workload::GroupBy => ("Group by", Kind::Scan(scans::GROUP_BY)),
            Workload::TopN => ("Top-N", Kind::Scan(scans::TOP_N)),
            Workload::Q1 => ("TPC-H Q1", Kind::Scan(scans::Q1)),
            Workload::Q6 => ("TPC-H Q6", Kind::Scan(scans::Q6)),
            Workload::Tpcc => ("TPC-C", Kind::Tpcc),
            Workload::Load => ("sysbench load", Kind::Load),
        }
    }

    /// Includes the size of the data.
    pub fn name(self, args: &Args) -> String {
        match self.describe() {
            (name, Kind::Sysbench(_) | Kind::Load) => format!("{name}, {} rows", TABLES * args.table_rows),
            (name, Kind::Scan(_)) => format!("{name}, {} rows", args.scan_rows),
            (name, Kind::Tpcc) => format!("{name}, warehouses: {}", args.warehouses),
        }
    }

    pub fn data(self) -> Data {
        match self.describe().1 {
            Kind::Sysbench(_) => Data::Sysbench,
            Kind::Scan(_) => Data::Lineitem,
            Kind::Tpcc => Data::Tpcc,
            Kind::Load => Data::None,
        }
    }

    pub fn targets(self) -> Targets {
        match self {
            Workload::ReadWrite => &[(Figure::Cpu, Target::AtMost(0.8))],
            _ => NO_SLOWER,
        }
    }

    pub async fn run(self, args: &Args, tidb: &Tidb, limit: Limit) -> Result<Outcome> {
        let elapsed = {
            let start = MonoTime::now();
            move || MonoTime::now().since(start)
        };
        match self.describe().1 {
            Kind::Sysbench(script) => {
                let (seconds, events) = match limit {
                    Limit::Time(duration) => (duration.as_secs(), 0),
                    Limit::Operations(count) => (0, count.max(args.threads)),
                };
                let mut command = sysbench(args, tidb, script, SYSBENCH_DATABASE);
                command.args([
                    format!("--threads={}", args.threads),
                    format!("--time={seconds}"),
                    format!("--events={events}"),
                ]);
                parse_sysbench(&compare::output(command.args(["--percentile=99", "run"])).await?)
            }
            Kind::Tpcc => {
                let threads = args.threads / 2;
                let (flag, seconds) = match limit {
                    Limit::Time(duration) => (format!("--time={}s", duration.as_secs()), Some(duration.as_secs() as f64)),
                    Limit::Operations(count) => (format!("--count={}", count.max(threads * TPCC_TRANSACTIONS_MIN)), None),
                };
                let mut command = go_tpc(args, tidb);
                let report = compare::output(command.args([format!("--threads={threads}"), flag]).arg("run")).await?;
                parse_tpcc(&report, seconds.unwrap_or_else(|| elapsed().as_secs_f64()))
            }
            Kind::Scan(query) => {
                let (count, duration) = match limit {
                    Limit::Time(duration) => (QUERIES_PER_CONNECTION, duration),
                    Limit::Operations(rows) => ((rows / args.scan_rows).clamp(1, QUERIES_MAX) as usize, Duration::ZERO),
                };
                let (mut outcome, queries) = (Outcome::default(), vec![query; count].join(";"));
                while outcome.operations == 0.0 || elapsed() < duration {
                    outcome.answer = tidb.query(scans::DATABASE, &queries).await?;
                    outcome.operations += args.scan_rows as f64 * count as f64;
                }
                outcome.seconds = elapsed().as_secs_f64();
                Ok(outcome)
            }
            Kind::Load => {
                prepare_sysbench(args, tidb, LOAD_DATABASE, "--create_secondary=off").await?;
                Ok(Outcome {
                    operations: (TABLES * args.table_rows) as f64,
                    seconds: elapsed().as_secs_f64(),
                    ..Outcome::default()
                })
            }
        }
    }
}

impl Data {
    pub async fn load(self, args: &Args, tidb: &Tidb) -> Result<()> {
        match self {
            Data::Sysbench => prepare_sysbench(args, tidb, SYSBENCH_DATABASE, "--create_secondary=on").await,
            Data::Lineitem => scans::load(tidb, args.scan_rows).await,
            Data::Tpcc => {
                tidb.create(TPCC_DATABASE).await?;
                let flags = ["prepare", "--no-check", "--threads=4", "--retry-count=0"];
                compare::output(go_tpc(args, tidb).args(flags)).await.map(drop)
            }
            Data::None => Ok(()),
        }
    }
}

async fn prepare_sysbench(args: &Args, tidb: &Tidb, database: &str, flag: &str) -> Result<()> {
    tidb.create(database).await?;
    let mut command = sysbench(args, tidb, "oltp_common", database);
    compare::output(command.args([&format!("--threads={TABLES}"), flag, "prepare"]))
        .await
        .map(drop)
}

fn sysbench(args: &Args, tidb: &Tidb, script: &str, database: &str) -> Command {
    let mut command = Command::new("sysbench");
    command.args([script, "--db-driver=mysql", "--mysql-host=127.0.0.1", "--mysql-user=root"]);
    command.args(["--auto-inc=off", "--rand-type=uniform"]).args([
        format!("--mysql-port={}", tidb.port),
        format!("--mysql-db={database}"),
        format!("--tables={TABLES}"),
        format!("--table-size={}", args.table_rows),
    ]);
    command
}

fn go_tpc(args: &Args, tidb: &Tidb) -> Command {
    let mut command = Command::new(&args.go_tpc);
    command.args(["tpcc", "--host=127.0.0.1", "--db", TPCC_DATABASE]);
    command.args([format!("--port={}", tidb.port), format!("--warehouses={}", args.warehouses)]);
    command
}

fn parse_sysbench(report: &str) -> Result<Outcome> {
    Ok(Outcome {
        operations: number_after(report, "transactions:")?,
        seconds: number_after(report, "total time:")?,
        p99_ms: Some(number_after(report, "99th percentile:")?),
        ..Outcome::default()
    })
}

/// Counts the transactions of all five kinds. The p99 is that of new orders.
fn parse_tpcc(report: &str, seconds: f64) -> Result<Outcome> {
    // go-tpc exits with 0 after a failure.
    ensure!(!report.contains("failed"), "go-tpc failed:\n{report}");
    let mut outcome = Outcome {
        seconds,
        ..Outcome::default()
    };
    // The end of the run cancels the transactions in flight, which go-tpc counts as errors.
    for line in report
        .lines()
        .filter(|line| line.starts_with("[Summary]") && !line.contains("_ERR"))
    {
        outcome.operations += number_after(line, "Count:")?;
        if line.contains("NEW_ORDER") {
            outcome.p99_ms = Some(number_after(line, " 99th(ms):")?);
        }
    }
    Ok(outcome)
}

fn number_after(report: &str, label: &str) -> Result<f64> {
    let word = report.split_once(label).and_then(|(_, rest)| rest.split_whitespace().next());
    let number = word.and_then(|word| word.trim_end_matches([',', 's']).parse().ok());
    number.with_context(|| format!("no number follows {label:?} in:\n{report}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysbench_reports_are_parsed() {
        let report = "transactions:   1200   (119.91 per sec.)\n total time:   10.0075s\n 99th percentile:   41.85\n";
        let outcome = parse_sysbench(report).unwrap();
        assert_eq!(
            (outcome.operations, outcome.seconds, outcome.p99_ms),
            (1200.0, 10.0075, Some(41.85))
        );
        assert!(parse_sysbench("FATAL: no such table").is_err());
    }

    #[test]
    fn tpcc_counts_only_finished_transactions() {
        let report = "[Current] PAYMENT - Count: 5, 99th(ms): 1.0,\n[Summary] NEW_ORDER - Count: 40, 99th(ms): 7.5,\n\
                      [Summary] NEW_ORDER_ERR - Count: 3, 99th(ms): 9.0,\n[Summary] PAYMENT - Count: 30, 99th(ms): 2.0,\n";
        let outcome = parse_tpcc(report, 2.0).unwrap();
        assert_eq!((outcome.operations, outcome.p99_ms), (70.0, Some(7.5)));
        assert!(parse_tpcc("execute run failed, err deadlock", 2.0).is_err());
    }
}
