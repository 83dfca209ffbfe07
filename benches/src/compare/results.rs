//! The figures of each workload, system and round, and the ratios and goals that follow from them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::{BASELINE, CONTROL, REFERENCES, System};
use crate::report::{Goal, Table, Target};
use crate::spread::{self, Spread};

/// The targets of a workload that has no others.
pub const NO_SLOWER: Targets = &[(Figure::Throughput, Target::AtLeast(1.0)), (Figure::Cpu, Target::AtMost(1.0))];

/// Bounds for a build's figures divided by the baseline's.
pub type Targets = &'static [(Figure, Target)];

/// The figures of one workload, system and round.
pub type Sample = BTreeMap<Figure, f64>;

/// Resources are totals of all servers. CPU time, retries and counts are per operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Figure {
    Throughput,
    /// The operations of the second that had the fewest.
    SlowestSecond,
    P50,
    P99,
    LatencyMax,
    Cpu,
    Retries,
    Memory,
    DiskPerLiveByte,
    EnginePerLiveByte,
    WriteAmplification,
    WrittenPerLoadedByte,
    /// This and the next three figures are parts of the bytes written per byte loaded.
    RaftLogWritten,
    WalWritten,
    FlushWritten,
    CompactionWritten,
    SstPerLiveByte,
    Backups,
    Snapshots,
    Resident,
    Start,
    Instructions,
    Allocations,
    SystemCalls,
    Syncs,
    RaftMessages,
    Sleeps,
    BytesWritten,
    /// This and the following figures describe the serial parts, and have a table of their own.
    RaftThreadShare,
    RaftLogShare,
    RaftLogSyncShare,
    EngineWriteShare,
    MemtableSortShare,
    RaftSendShare,
    RaftReceiveShare,
    ClientStreamShare,
    /// The region writes that share a sync of the Raft log.
    LogGroup,
    /// The region writes that a large machine would collect during one sync.
    LargeLogGroup,
    CoreCeiling,
}

/// How a comparison is measured.
#[derive(clap::Args)]
pub struct Method {
    /// Number of times that each system is measured. The systems take turns.
    #[arg(long, default_value_t = spread::ROUNDS, value_parser = spread::rounds_parser())]
    pub rounds: usize,
    /// The machine has other work: report only CPU time and counts, and no throughput or latency.
    #[arg(long)]
    busy: bool,
}

#[derive(Serialize, Deserialize)]
pub struct Results {
    pub machine: String,
    /// Names and versions.
    pub systems: Vec<(String, String)>,
    pub is_busy: bool,
    /// The systems alternated in slices. Older result files lack this field.
    #[serde(default)]
    pub is_sliced: bool,
    pub rows: Vec<Row>,
}

/// One workload.
#[derive(Clone, Serialize, Deserialize)]
pub struct Row {
    /// The data set.
    pub group: String,
    pub name: String,
    pub targets: Vec<(Figure, Target)>,
    /// Indexed by system, and then by round.
    samples: Vec<Vec<Sample>>,
}

impl Method {
    pub const ONCE: Method = Method { rounds: 1, busy: false };
}

impl Figure {
    pub fn name(self) -> &'static str {
        match self {
            Figure::Throughput => "per second",
            Figure::SlowestSecond => "slowest second",
            Figure::P50 => "p50 µs",
            Figure::P99 => "p99 µs",
            Figure::LatencyMax => "longest µs",
            Figure::Cpu => "CPU µs",
            Figure::Retries => "retries",
            Figure::Memory => "memory MiB",
            Figure::DiskPerLiveByte => "disk per live byte",
            Figure::EnginePerLiveByte => "engine only",
            Figure::WriteAmplification => "write amplification",
            Figure::WrittenPerLoadedByte => "written per byte loaded",
            Figure::RaftLogWritten => "Raft log",
            Figure::WalWritten => "WAL",
            Figure::FlushWritten => "flushes",
            Figure::CompactionWritten => "compactions",
            Figure::SstPerLiveByte => "SSTs per live byte",
            Figure::Backups => "backups",
            Figure::Snapshots => "snapshots",
            Figure::Resident => "resident %",
            Figure::Start => "start ms",
            Figure::Instructions => "instructions",
            Figure::Allocations => "allocations",
            Figure::SystemCalls => "system calls",
            Figure::Syncs => "syncs",
            Figure::RaftMessages => "Raft messages",
            Figure::Sleeps => "thread sleeps",
            Figure::BytesWritten => "bytes written",
            Figure::RaftThreadShare => "Raft threads %",
            Figure::RaftLogShare => "Raft log %",
            Figure::RaftLogSyncShare => "Raft log sync %",
            Figure::EngineWriteShare => "engine write %",
            Figure::MemtableSortShare => "memtable sort %",
            Figure::RaftSendShare => "Raft send %",
            Figure::RaftReceiveShare => "Raft receive %",
            Figure::ClientStreamShare => "client streams %",
            Figure::LogGroup => "writes per sync",
            Figure::LargeLogGroup => "same on 16 cores",
            Figure::CoreCeiling => "estimated cores",
        }
    }

    fn needs_idle_machine(self) -> bool {
        matches!(self, Figure::Throughput | Figure::P50 | Figure::P99 | Figure::Start)
    }
}

impl Row {
    pub fn new(group: &str, name: &str, targets: Targets) -> Row {
        Row {
            group: group.to_owned(),
            name: name.to_owned(),
            targets: targets.to_vec(),
            samples: Vec::new(),
        }
    }

    pub fn spread(&self, system: usize, figure: Figure) -> Option<Spread> {
        Spread::of(self.figures(system, figure))
    }

    /// Divides the first system's figure by that of `other`.
    pub fn ratio(&self, other: usize, figure: Figure) -> Option<Spread> {
        self.ratio_of(0, other, figure)
    }

    /// Divides within each round, which cancels slow periods of the machine.
    fn ratio_of(&self, system: usize, other: usize, figure: Figure) -> Option<Spread> {
        let rounds = self.figures(system, figure).zip(self.figures(other, figure));
        Spread::of(rounds.map(|(ours, theirs)| ours / theirs))
    }

    /// Returns the number of rounds that every system has finished.
    pub fn rounds(&self) -> usize {
        self.samples.iter().map(Vec::len).min().unwrap_or(0)
    }

    pub fn is_same_workload(&self, other: &Row) -> bool {
        self.group == other.group && self.name == other.name
    }

    /// Yields NaN for a round that lacks the figure.
    fn figures(&self, system: usize, figure: Figure) -> impl Iterator<Item = f64> {
        let rounds = self.samples.get(system).into_iter().flatten();
        rounds.map(move |sample| sample.get(&figure).copied().unwrap_or(f64::NAN))
    }
}

impl Results {
    pub fn new(machine: String, systems: &[System], method: &Method) -> Results {
        let names = systems.iter().map(|system| (system.name.clone(), system.version.clone()));
        Results {
            machine,
            systems: names.collect(),
            is_busy: method.busy,
            is_sliced: false,
            rows: Vec::new(),
        }
    }

    /// Prints a sample, and adds it to what the round already has.
    pub fn add(&mut self, row: Row, system: usize, round: usize, mut sample: Sample) {
        sample.retain(|figure, value| value.is_finite() && !(self.is_busy && figure.needs_idle_machine()));
        let describe = |(figure, value): (&Figure, &f64)| format!("{} {}", spread::number(*value), figure.name());
        let figures = sample.iter().map(describe).collect::<Vec<_>>().join(", ");
        eprintln!("round {}, {}, {}: {figures}", round + 1, self.systems[system].0, row.name);
        let index = self.rows.iter().position(|known| known.is_same_workload(&row));
        let index = index.unwrap_or_else(|| {
            self.rows.push(row);
            self.rows.len() - 1
        });
        let samples = &mut self.rows[index].samples;
        samples.resize(self.systems.len(), Vec::new());
        let rounds = &mut samples[system];
        rounds.resize(rounds.len().max(round + 1), Sample::new());
        rounds[round].extend(sample);
    }

    /// Writes `NAME.json` and `NAME.md`, and returns the latter. Saving after each round protects it from a later failure.
    pub fn save(&self, out: &Path, name: &str) -> Result<String> {
        let goals: Vec<_> = self.goals().iter().map(Goal::line).collect();
        let text = format!("{}\n\n{}{}\n", self.origin(), self.tables(), goals.join("\n"));
        super::save(out, name, &serde_json::to_string(self)?, &text)?;
        Ok(text)
    }

    pub fn baseline(&self) -> Option<usize> {
        self.systems.iter().position(|(name, _)| name == BASELINE)
    }

    fn origin(&self) -> String {
        let systems = self.systems.iter().map(|(name, version)| format!("{name}: {version}"));
        let systems = systems.collect::<Vec<_>>().join("; ");
        format!(
            "{systems}; {}.\nCells show the median and the range of the rounds.",
            self.machine
        )
    }

    /// Returns the ratios to print: each system divided by the baseline, and the first one divided by the others.
    fn pairs(&self) -> Vec<(usize, usize)> {
        let others = || (0..self.systems.len()).filter(|index| Some(*index) != self.baseline());
        let to_baseline = others().filter_map(|index| Some((index, self.baseline()?)));
        let from_first = others().skip(1).filter(|index| self.systems[*index].0 != CONTROL);
        to_baseline.chain(from_first.map(|index| (0, index))).collect()
    }

    fn tables(&self) -> String {
        let mut text = String::new();
        for rows in self.rows.chunk_by(|a, b| a.group == b.group) {
            let samples = rows.iter().flat_map(|row| row.samples.iter().flatten());
            let mut figures: BTreeSet<Figure> = samples.flat_map(Sample::keys).copied().collect();
            let shares = figures.split_off(&Figure::RaftThreadShare);
            let (group, rounds) = (&rows[0].group, rows.iter().map(Row::rounds).max().unwrap_or(0));
            let table = self.table(rows, &figures, &self.pairs());
            writeln!(text, "**{group}** (rounds: {rounds})\n\n{table}").expect("writing to memory");
            if !shares.is_empty() {
                writeln!(text, "Shares of the CPU time:\n\n{}", self.table(rows, &shares, &[])).expect("writing to memory");
            }
        }
        text
    }

    /// Returns a line for each system and for each of the ratios `pairs`, except for the empty ones.
    fn table(&self, rows: &[Row], figures: &BTreeSet<Figure>, pairs: &[(usize, usize)]) -> String {
        let names = figures.iter().map(|figure| figure.name());
        let mut table = Table::new(&["workload", "system"].into_iter().chain(names).collect::<Vec<_>>());
        for row in rows {
            let mut name = row.name.clone();
            let mut line = |label: String, spread: &dyn Fn(Figure) -> Option<Spread>| {
                let cells = figures.iter().map(|figure| spread(*figure).map(|spread| spread.to_string()));
                if cells.clone().any(|cell| cell.is_some()) {
                    let labels = [std::mem::take(&mut name), label];
                    table.row(labels.into_iter().chain(cells.map(Option::unwrap_or_default)).collect());
                }
            };
            for (index, (system, _)) in self.systems.iter().enumerate() {
                line(system.clone(), &|figure| row.spread(index, figure));
            }
            for &(ours, theirs) in pairs {
                let label = format!("**{} / {}**", self.systems[ours].0, self.systems[theirs].0);
                line(label, &|figure| row.ratio_of(ours, theirs, figure));
            }
        }
        table.markdown()
    }

    /// A goal names its build only if there are several.
    fn goals(&self) -> Vec<Goal> {
        let names = self.systems.iter().map(|(name, _)| name.as_str()).enumerate();
        let builds: Vec<_> = names.filter(|(_, name)| !REFERENCES.contains(name)).collect();
        let mut goals = Vec::new();
        for &(build, name) in &builds {
            let prefix = if builds.len() > 1 {
                format!("{name}: ")
            } else {
                String::new()
            };
            for row in &self.rows {
                goals.extend(row.targets.iter().filter_map(|&(figure, target)| {
                    Some(Goal {
                        name: format!("{prefix}{}, {}, {} vs {BASELINE}", row.group, row.name, figure.name()),
                        value: row.ratio_of(build, self.baseline()?, figure)?.median,
                        target,
                    })
                }));
            }
        }
        goals
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns results of one workload, with the throughput and CPU time of this build and of the baseline in each round.
    pub fn results(is_busy: bool, rounds: &[[f64; 2]]) -> Results {
        let mut results = Results {
            machine: "a machine".to_owned(),
            systems: vec![("this build".into(), "new".into()), (BASELINE.into(), "old".into())],
            is_busy,
            is_sliced: false,
            rows: Vec::new(),
        };
        for (round, figures) in rounds.iter().enumerate() {
            for (system, &figure) in figures.iter().enumerate() {
                let sample = Sample::from([(Figure::Throughput, figure), (Figure::Cpu, figure)]);
                results.add(Row::new("raw", "A", NO_SLOWER), system, round, sample);
            }
        }
        results
    }

    #[test]
    fn ratios_pair_the_systems_of_each_round() {
        // The ratio of the medians would be 1.
        let results = results(false, &[[20.0, 10.0], [10.0, 20.0], [60.0, 30.0]]);
        let lines: Vec<_> = results.goals().iter().map(Goal::line).collect();
        let expected = [
            "goal raw, A, per second vs baseline: 2.00 (wanted >= 1): met",
            "goal raw, A, CPU µs vs baseline: 2.00 (wanted <= 1): missed",
        ];
        assert_eq!(lines, expected);
        assert!(results.tables().contains("| **this build / baseline** | 2.00 (0.50–2.00) |"));
    }

    #[test]
    fn every_build_is_divided_by_the_baseline_and_the_control_has_no_goal() {
        let mut results = results(true, &[]);
        let names = ["lto", BASELINE, CONTROL, "pgo"];
        results.systems = names.map(|name| (name.to_owned(), String::new())).into();
        for (system, cpu) in [6.0, 10.0, 11.0, 5.0].into_iter().enumerate() {
            results.add(Row::new("raw", "A", NO_SLOWER), system, 0, Sample::from([(Figure::Cpu, cpu)]));
        }
        assert_eq!(results.pairs(), [(0, 1), (2, 1), (3, 1), (0, 3)]);
        let lines: Vec<_> = results.goals().iter().map(Goal::line).collect();
        let expected = [
            "goal lto: raw, A, CPU µs vs baseline: 0.60 (wanted <= 1): met",
            "goal pgo: raw, A, CPU µs vs baseline: 0.50 (wanted <= 1): met",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_busy_machine_reports_no_throughput() {
        let row = &results(true, &[[1.0, 2.0]]).rows[0];
        assert_eq!(row.ratio(1, Figure::Throughput), None);
        assert_eq!(row.ratio(1, Figure::Cpu), Spread::of([0.5]));
    }
}
