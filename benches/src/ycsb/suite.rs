//! Runs the suites whose clients are in this process: `kv` and `txn`.
//!
//! Unlike the core workloads, these measure short operations on little data, so their systems stay up for the whole run. A *cell*
//! is one load on one system. The cells alternate within each round, so that a slow period of the machine affects them alike,
//! and figures are medians of the rounds.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::load::{self, Plan, Sample};
use crate::report::{Bound, Goal, Table};
use crate::{compare, spread};

/// The options of both suites.
#[derive(clap::Args)]
pub struct Options {
    /// Run a smoke test of a few seconds. Its results are not meaningful.
    #[arg(long)]
    pub quick: bool,
    /// Numbers of closed-loop clients.
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// Number of times that each cell is measured. Results are medians.
    #[arg(long, default_value_t = spread::ROUNDS)]
    rounds: usize,
    /// Duration of each measurement in seconds, after its warm-up.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Duration of each warm-up in seconds.
    #[arg(long, default_value_t = 0.5)]
    warm_up_seconds: f64,
    /// Size of each value.
    #[arg(long, default_value_t = 128)]
    pub value_bytes: usize,
    /// Connections to each server, which all clients share.
    #[arg(long, default_value_t = 4)]
    pub connections: usize,
    /// Directory for all data, on a real disk. The data is removed afterwards.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// Directory for the result files, which are named after the suite.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
    /// The `ferrite` binary [default: in this program's directory].
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: Option<PathBuf>,
}

/// The results of a suite.
pub struct Report {
    pub markdown: String,
    pub json: Value,
    pub goals: Vec<Goal>,
    pub bounds: Vec<Bound>,
    /// The names of the goals that the options excluded.
    pub unmeasured: Vec<&'static str>,
}

/// The sample of each round, for each cell in the order of the table.
pub type Cells<C> = BTreeMap<C, Vec<Sample>>;

impl Options {
    pub fn clients(&self) -> &[usize] {
        if self.quick { &[1, 16] } else { &self.clients }
    }

    pub fn rounds(&self) -> usize {
        if self.quick { 1 } else { self.rounds }
    }

    pub fn plan(&self) -> Plan {
        let (warm_up, span) = if self.quick {
            (0.1, 0.3)
        } else {
            (self.warm_up_seconds, self.seconds)
        };
        Plan {
            warm_up: Duration::from_secs_f64(warm_up),
            span: Duration::from_secs_f64(span),
        }
    }

    pub fn value(&self) -> Bytes {
        Bytes::from(vec![b'v'; self.value_bytes])
    }

    pub fn ferrite(&self) -> Result<PathBuf> {
        let binary = match &self.ferrite {
            Some(binary) => binary.clone(),
            None => std::env::current_exe()?.with_file_name("ferrite"),
        };
        ensure!(
            binary.exists(),
            "{} does not exist: run `cargo build --release`, or pass --ferrite",
            binary.display()
        );
        Ok(binary)
    }

    /// Runs `measure` in an empty directory, prints its report and writes `NAME.md` and `NAME.json`. Returns whether every goal
    /// was met.
    pub fn run(&self, name: &str, measure: impl AsyncFnOnce(&Path) -> Result<Report>) -> Result<bool> {
        ensure!(
            !self.clients().contains(&0) && self.rounds > 0 && self.connections > 0,
            "--clients, --rounds and --connections must be at least 1"
        );
        let origin = compare::prepare(&self.dir, &self.out)?;
        let dir = tempfile::tempdir_in(&self.dir)?;
        eprintln!("{}", origin.line());
        let report = compare::run_on(&load::runtime()?, measure(dir.path()))?;

        let markdown = format!("{}\n\n{}", origin.line(), report.markdown);
        println!("{markdown}");
        let json = json!({
            "bench": name, "quick": self.quick, "origin": origin.json(), "results": report.json,
            "goals": report.goals.iter().map(Goal::json).collect::<Vec<_>>(),
        });
        compare::save(&self.out, name, &serde_json::to_string_pretty(&json)?, &markdown)?;
        report.goals.iter().for_each(|goal| println!("{}", goal.line()));
        report.bounds.iter().for_each(|bound| println!("{}", bound.line()));
        for name in report.unmeasured {
            println!("goal {name}: not measured with these options");
        }
        Ok(report.goals.iter().all(Goal::is_met))
    }

    /// Measures each of `cells` once, and adds the samples to `results`. `round` counts from 0.
    pub async fn measure_round<C: Copy + Ord + Display>(
        &self,
        round: usize,
        cells: &[C],
        results: &mut Cells<C>,
        measure: impl AsyncFn(C) -> Result<Sample>,
    ) -> Result<()> {
        for &cell in cells {
            let sample = measure(cell).await.with_context(|| cell.to_string())?;
            eprintln!(
                "round {} of {}: {cell}: {:.0}/s, p50 {} µs, p99 {} µs, {:.1} µs of server CPU each",
                round + 1,
                self.rounds(),
                sample.per_second,
                sample.p50_us,
                sample.p99_us,
                sample.cpu_us
            );
            results.entry(cell).or_default().push(sample);
        }
        Ok(())
    }
}

/// Returns a Markdown table with a row per cell. Its first `columns` have the cell's `labels`.
pub fn table<C>(cells: &Cells<C>, columns: [&str; 3], labels: impl Fn(&C) -> [String; 3]) -> String {
    let figures = ["per second", "p50 µs", "p99 µs", "server CPU µs/op", "spread"];
    let mut table = Table::new(&[&columns[..], &figures].concat());
    for (cell, samples) in cells {
        let sample = Sample::median(samples);
        let figures = [
            format!("{:.0}", sample.per_second),
            sample.p50_us.to_string(),
            sample.p99_us.to_string(),
            format!("{:.1}", sample.cpu_us),
            format!("±{:.0} %", relative_spread(samples) * 100.0),
        ];
        table.row(labels(cell).into_iter().chain(figures).collect());
    }
    table.markdown()
}

/// Returns the figures of one cell as a JSON object.
pub fn figures(samples: &[Sample]) -> Value {
    let sample = Sample::median(samples);
    json!({
        "per_second": sample.per_second, "p50_us": sample.p50_us, "p99_us": sample.p99_us, "cpu_us": sample.cpu_us,
        "errors": sample.errors, "rounds": samples.len(), "spread": relative_spread(samples),
    })
}

/// Returns half the difference between the fastest and the slowest round, as a fraction of the median.
fn relative_spread(samples: &[Sample]) -> f64 {
    let rates = || samples.iter().map(|sample| sample.per_second);
    let (least, most) = (rates().fold(f64::INFINITY, f64::min), rates().fold(0.0, f64::max));
    (most - least) / 2.0 / Sample::median(samples).per_second
}
