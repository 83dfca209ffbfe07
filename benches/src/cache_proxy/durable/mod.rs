//! A Ferrite pool on one store, compared with Redis and Kvrocks while they sync every write.
//!
//! `GET` is also compared with a baseline: a pool that stores raw records on the same store, as release 0.2.0 did.

mod load;
mod servers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use self::load::{CONNECTIONS, Cell, PIPELINE, Workload};
use self::servers::{Servers, Target};
use super::request::{KEYS, VALUE_BYTES};
use crate::load::{Plan, Sample};
use crate::report::{Goal, Table};

const WRITES: [Workload; 3] = [Workload::Set, Workload::Hset, Workload::Zadd];

#[derive(clap::Args)]
#[group(id = "durable")]
pub struct Args {
    /// The `ferrite` binary for the durable cells [default: in this program's directory].
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: Option<PathBuf>,
    /// The `kvrocks` binary. Without it, the durable cells are not compared with Kvrocks.
    #[arg(long, env = "KVROCKS_BIN")]
    kvrocks: Option<PathBuf>,
    /// A `ferrite-cache-proxy` of release 0.2.0 as the baseline of durable_get [default: --proxy with ferrite-layout = "raw"].
    #[arg(long)]
    baseline_proxy: Option<PathBuf>,
}

/// The samples of each cell and target, one for each round.
#[derive(Default)]
pub struct Results(BTreeMap<(Cell, Target), Vec<Sample>>);

/// Returns the cells whose names are selected.
pub fn cells(is_selected: impl Fn(&str) -> bool) -> Vec<Cell> {
    let others = [Workload::OneCounter, Workload::OwnList, Workload::OneList];
    let sizes = [Workload::LoneSet, Workload::GetLarge, Workload::SetLarge];
    let single = [&[Workload::Get][..], &WRITES, &others, &sizes].concat();
    let cells = single.into_iter().map(Cell::single).chain(WRITES.map(Cell::pipelined));
    cells.filter(|cell| is_selected(&cell.name())).collect()
}

/// Measures `cells`. All servers keep their data in `dir`.
pub fn measure(args: &super::Args, proxy: &Path, cells: &[Cell], plan: Plan, dir: &Path) -> Result<Results> {
    let runtime = crate::load::runtime()?;
    let servers = runtime.block_on(Servers::start(&args.durable, proxy, args.threads, dir))?;
    let mut results = Results::default();
    for round in 1..=args.rounds {
        let mut targets = servers.targets();
        let turn = round as usize % targets.len();
        targets.rotate_left(turn);
        for &cell in cells {
            for &target in targets
                .iter()
                .filter(|target| **target != Target::Baseline || cell.workload == Workload::Get)
            {
                let label = format!("{}, {}", cell.name(), target.name());
                let measured = load::measure(servers.addr(target), cell, plan, || servers.cpu(target));
                let sample = runtime.block_on(measured).context(label.clone())?;
                eprintln!("round {round} of {}: {label}: {:.0}/s", args.rounds, sample.per_second);
                results.0.entry((cell, target)).or_default().push(sample);
            }
        }
    }
    Ok(results)
}

impl Results {
    fn per_second(&self, cell: Cell, target: Target) -> Option<f64> {
        Some(Sample::median(self.0.get(&(cell, target))?).per_second)
    }

    /// Returns the goals whose two sides were both measured. Each is a ratio of median throughputs.
    pub fn goals(&self) -> Vec<Goal> {
        let mut goals = Vec::new();
        let mut compare = |cell: Cell, versus: &str, other: Cell, target: Target, least: f64| {
            if let (Some(ours), Some(theirs)) = (self.per_second(cell, Target::Ferrite), self.per_second(other, target)) {
                goals.push(Goal::at_least(
                    format!("throughput_{}_vs_{versus}", cell.name()),
                    ours / theirs,
                    least,
                ));
            }
        };
        for workload in WRITES {
            let single = Cell::single(workload);
            compare(single, "kvrocks", single, Target::Kvrocks, 0.7);
            compare(Cell::pipelined(workload), "unpipelined", single, Target::Ferrite, 4.0);
        }
        let [get, one_list, own_lists] = [Workload::Get, Workload::OneList, Workload::OwnList].map(Cell::single);
        compare(one_list, "distinct_lists", own_lists, Target::Ferrite, 0.5);
        let [counter, set] = [Workload::OneCounter, Workload::Set].map(Cell::single);
        compare(counter, "set", set, Target::Ferrite, 1.0);
        compare(get, "baseline", get, Target::Baseline, 1.0);
        goals
    }

    pub fn markdown(&self) -> String {
        let columns = ["Load", "Server", "Commands/s", "Range", "p50 µs", "p99 µs", "CPU µs/command"];
        let (mut table, mut previous) = (Table::new(&columns), None);
        for ((cell, target), samples) in &self.0 {
            let median = Sample::median(samples);
            let rates = || samples.iter().map(|sample| sample.per_second as u64);
            table.row(vec![
                // Only the first line of a cell names it.
                if previous.replace(cell) == Some(cell) {
                    String::new()
                } else {
                    cell.label()
                },
                target.name().to_owned(),
                format!("{:.0}", median.per_second),
                format!("{}–{}", rates().min().unwrap_or(0), rates().max().unwrap_or(0)),
                median.p50_us.to_string(),
                median.p99_us.to_string(),
                format!("{:.1}", median.cpu_us),
            ]);
        }
        format!(
            "Durable servers; {CONNECTIONS} connections; {KEYS} keys of each type with {VALUE_BYTES}-byte values. The CPU time of \
             Ferrite is that of its proxy and its store. Latency is that of a whole pipeline of {PIPELINE}.\n\n{}",
            table.markdown()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_needs_both_of_its_sides() {
        let mut results = Results::default();
        for (cell, target, per_second) in [
            (Cell::single(Workload::Set), Target::Ferrite, 60.0),
            (Cell::single(Workload::Set), Target::Kvrocks, 100.0),
            (Cell::pipelined(Workload::Set), Target::Ferrite, 300.0),
            (Cell::single(Workload::OneList), Target::Ferrite, 50.0),
        ] {
            let sample = Sample {
                per_second,
                p50_us: 1,
                p99_us: 1,
                cpu_us: 1.0,
                errors: 0,
            };
            results.0.insert((cell, target), vec![sample]);
        }
        assert_eq!(
            results.goals().iter().map(Goal::line).collect::<Vec<_>>(),
            [
                "goal throughput_durable_set_vs_kvrocks: 0.60 (wanted >= 0.7): missed",
                "goal throughput_durable_set_pipeline_16_vs_unpipelined: 5.00 (wanted >= 4): met",
            ]
        );
    }
}
