//! The tables and goals of a run.

use base::ByteSize;
use serde::Serialize;

use super::case::{Case, Workload};
use super::{BASELINE, ROCKSDB};
use crate::report::{Goal, Table};

/// One case on one system.
#[derive(Default, Serialize)]
pub struct Outcome {
    pub system: &'static str,
    pub cells: Vec<Cell>,
    /// How long the servers were busy after the load.
    pub compaction_seconds: f64,
    pub costs: Vec<Cost>,
}

/// One workload. Resources are totals of all servers, and unknown for an external cluster.
#[derive(Serialize)]
pub struct Cell {
    pub workload: Workload,
    pub uncached: bool,
    pub per_second: f64,
    pub p50_us: u32,
    pub p99_us: u32,
    pub cpu_us: Option<f64>,
    pub memory_mib: Option<f64>,
    pub disk_mib: Option<f64>,
    /// Operations in each whole second.
    pub timeline: Vec<u64>,
}

#[derive(Serialize)]
pub struct Cost {
    pub live_mib: f64,
    pub memory_mib: f64,
    pub disk_per_live_byte: f64,
    pub engine_per_live_byte: f64,
    pub write_amplification: f64,
    pub start_ms: u64,
}

impl Outcome {
    /// Combines an odd number of rounds. Costs and timelines are those of the last one.
    pub fn median(mut rounds: Vec<Outcome>) -> Outcome {
        let mut last = rounds.pop().expect("a case has a round");
        for (index, cell) in last.cells.iter_mut().enumerate() {
            let all: Vec<&Cell> = rounds.iter().map(|round| &round.cells[index]).chain([&*cell]).collect();
            *cell = Cell {
                per_second: median(&all, |cell| cell.per_second),
                p50_us: median(&all, |cell| cell.p50_us),
                p99_us: median(&all, |cell| cell.p99_us),
                cpu_us: median(&all, |cell| cell.cpu_us),
                memory_mib: median(&all, |cell| cell.memory_mib),
                disk_mib: median(&all, |cell| cell.disk_mib),
                timeline: std::mem::take(&mut cell.timeline),
                ..*cell
            };
        }
        last
    }
}

fn median<T: PartialOrd + Copy>(cells: &[&Cell], figure: fn(&Cell) -> T) -> T {
    let mut figures: Vec<T> = cells.iter().copied().map(figure).collect();
    figures.sort_by(|a, b| a.partial_cmp(b).expect("every workload has run an operation"));
    figures[figures.len() / 2]
}

impl Cell {
    pub fn name(&self) -> String {
        self.workload.name() + if self.uncached { ", uncached" } else { "" }
    }
}

/// The first outcome of each case is this build's.
pub fn markdown(results: &[(&Case, Vec<Outcome>)]) -> String {
    let mut parts = Vec::new();
    for (case, outcomes) in results {
        let method = match case.rounds {
            1 => "one round".to_owned(),
            rounds => format!("medians of {rounds} rounds"),
        };
        parts.extend([format!("**{case}** ({method})\n"), workloads(outcomes).markdown()]);
        for outcome in outcomes {
            let sustained = outcome.cells.iter().filter(|cell| cell.workload == Workload::Sustained);
            parts.extend(sustained.filter_map(|cell| stalls(outcome.system, &cell.timeline)));
        }
    }
    if results.iter().any(|(_, outcomes)| !outcomes[0].costs.is_empty()) {
        parts.push(costs(results).markdown());
    }
    parts.join("\n")
}

/// Compares this build with the baseline, for which the targets assume release 0.1.0, and with RocksDB.
pub fn goals(case: &Case, outcomes: &[Outcome]) -> Vec<Goal> {
    let (this, is_large) = (&outcomes[0], !case.is_txn && case.size >= ByteSize::gib(2));
    let mut goals = Vec::new();
    for other in outcomes.iter().filter(|other| [BASELINE, ROCKSDB].contains(&other.system)) {
        for (ours, theirs) in this.cells.iter().zip(&other.cells) {
            let name = |what: &str| format!("{case}, {}, {what} vs {}", ours.name(), other.system);
            let (throughput, p99, cpu) = match ours.workload {
                _ if other.system == ROCKSDB || ours.uncached => (1.0, None, None),
                Workload::Load if is_large => (2.5, None, None),
                Workload::A if is_large => (1.3, Some(0.5), None),
                Workload::E if !case.is_txn => (1.0, None, Some(0.4)),
                Workload::Put if !case.is_txn => (1.0, Some(0.5), None),
                _ => (1.0, None, None),
            };
            let cpu_ratio = ours
                .cpu_us
                .zip(theirs.cpu_us)
                .map_or(f64::NAN, |(ours, theirs)| ours / theirs);
            goals.push(Goal::at_least(
                name("throughput"),
                ours.per_second / theirs.per_second,
                throughput,
            ));
            goals.extend(p99.map(|most| Goal::at_most(name("p99"), f64::from(ours.p99_us) / f64::from(theirs.p99_us), most)));
            goals.extend(cpu.map(|most| Goal::at_most(name("CPU"), cpu_ratio, most)));
        }
    }
    let disk = |cost: &Cost| Goal::at_most(format!("{case}, disk per live byte"), cost.disk_per_live_byte, 1.25);
    goals.extend(this.costs.iter().filter(|_| is_large).map(disk));
    goals
}

fn workloads(outcomes: &[Outcome]) -> Table {
    let mut table = Table::new(&[
        "Workload",
        "System",
        "Per second",
        "p50 µs",
        "p99 µs",
        "CPU µs/op",
        "Memory MiB",
        "Disk MiB",
    ]);
    let known = |value: Option<f64>, digits: usize| value.map_or_else(String::new, |value| format!("{value:.digits$}"));
    for (index, first) in outcomes[0].cells.iter().enumerate() {
        let mut name = first.name();
        for outcome in outcomes {
            let Some(cell) = outcome.cells.get(index) else { continue };
            table.row(vec![
                std::mem::take(&mut name),
                outcome.system.to_owned(),
                format!("{:.0}", cell.per_second),
                cell.p50_us.to_string(),
                cell.p99_us.to_string(),
                known(cell.cpu_us, 1),
                known(cell.memory_mib, 0),
                known(cell.disk_mib, 0),
            ]);
        }
    }
    table
}

fn costs(results: &[(&Case, Vec<Outcome>)]) -> Table {
    let mut table = Table::new(&[
        "Data",
        "System",
        "Live MiB",
        "Memory MiB",
        "Disk per live byte",
        "Engine only",
        "Write amplification",
        "Busy after load, s",
        "Start ms",
    ]);
    for (case, outcomes) in results {
        for outcome in outcomes {
            for cost in &outcome.costs {
                table.row(vec![
                    case.to_string(),
                    outcome.system.to_owned(),
                    format!("{:.0}", cost.live_mib),
                    format!("{:.0}", cost.memory_mib),
                    format!("{:.2}", cost.disk_per_live_byte),
                    format!("{:.2}", cost.engine_per_live_byte),
                    format!("{:.1}", cost.write_amplification),
                    format!("{:.1}", outcome.compaction_seconds),
                    cost.start_ms.to_string(),
                ]);
            }
        }
    }
    table
}

/// Summarizes the throughput of each second.
fn stalls(system: &str, timeline: &[u64]) -> Option<String> {
    let mut sorted = timeline.to_vec();
    sorted.sort_unstable();
    let (median, seconds) = (*sorted.get(sorted.len() / 2)?, sorted.len());
    let slow = sorted.partition_point(|count| *count < median / 2);
    let lowest: Vec<_> = timeline.chunks(60).filter_map(|minute| minute.iter().min()).collect();
    Some(format!(
        "Sustained writes, {system}: the median second had {median}, and {slow} of {seconds} seconds had less than half of that.\n\
         The slowest second of each minute had {lowest:?}.\n"
    ))
}
