//! What the run found: cells, table, goals.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value, json};

use super::worker::{Way, Work};
use crate::kv::load::Sample;
use crate::report::{Bound, Goal, Table};

/// One figure of the table. Their order is the table's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Cell {
    pub work: Work,
    pub clients: usize,
    pub way: Way,
}

impl Cell {
    pub const LONE_ONE_PHASE: Cell = Cell {
        work: Work::OneKey,
        clients: 1,
        way: Way::OnePhase,
    };

    /// Whether a goal of throughput is judged by it.
    pub fn is_judged(self) -> bool {
        let is_beside_etcd = |&(_, work, way): &(&str, Work, Way)| self.work == work && [way, Way::Etcd].contains(&self.way);
        self.clients == 64 && BESIDE_ETCD.iter().any(is_beside_etcd)
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} × {}, {}", self.work.name(), self.clients, self.way.name())
    }
}

/// What is measured in each round: ways next to each other under the same load.
pub fn cells(clients: &[usize], etcd: bool) -> Vec<Cell> {
    let mut cells = Vec::new();
    for work in [
        Work::OneKey,
        Work::OneKeyContended,
        Work::TwoKeys,
        Work::TwoRegions,
        Work::TwoRegionsContended,
    ] {
        let ways: &[Way] = match work {
            Work::OneKey => &[
                Way::RawPut,
                Way::StampedPut,
                Way::OnePhase,
                Way::Async,
                Way::TwoPhase,
                Way::Etcd,
            ],
            Work::TwoKeys => &[Way::OnePhase, Way::Etcd],
            Work::OneKeyContended => &[Way::OnePhase, Way::Async, Way::TwoPhase, Way::Pessimistic, Way::Etcd],
            Work::TwoRegions => &[Way::Async, Way::TwoPhase, Way::Etcd],
            Work::TwoRegionsContended => &[Way::Async, Way::TwoPhase, Way::Pessimistic, Way::Etcd],
        };
        for &clients in clients {
            let wanted = ways.iter().filter(|way| etcd || **way != Way::Etcd);
            cells.extend(wanted.map(|&way| Cell { work, clients, way }));
        }
    }
    cells
}

const GOALS: [&str; 3] = [
    "txn_two_keys_vs_etcd_64",
    "txn_two_regions_vs_etcd_64",
    "txn_one_phase_p50_vs_raw_put_1",
];

/// Goals of throughput, with the way in which our client commits such work unless told otherwise.
const BESIDE_ETCD: [(&str, Work, Way); 2] = [
    (GOALS[0], Work::TwoKeys, Way::OnePhase),
    (GOALS[1], Work::TwoRegions, Way::Async),
];

/// Medians in µs of one client that writes one key, in ways that took short turns.
#[derive(Clone, Copy)]
pub struct InTurns {
    pub raw_put: u32,
    pub stamped_put: u32,
    pub one_phase: u32,
}

impl InTurns {
    fn beside_raw_put(self, micros: u32) -> f64 {
        f64::from(micros) / f64::from(self.raw_put)
    }
}

#[derive(Default)]
pub struct Results {
    pub cells: BTreeMap<Cell, Vec<Sample>>,
    pub in_turns: Option<InTurns>,
}

impl Results {
    fn median(&self, work: Work, clients: usize, way: Way) -> Option<Sample> {
        self.cells
            .get(&Cell { work, clients, way })
            .map(|samples| Sample::median(samples))
    }

    /// The goals of what was measured; what was left out is not judged, and [`Results::unmeasured`] says so.
    pub fn goals(&self) -> Vec<Goal> {
        let mut goals = Vec::new();
        for (name, work, way) in BESIDE_ETCD {
            if let (Some(ours), Some(etcd)) = (self.median(work, 64, way), self.median(work, 64, Way::Etcd)) {
                goals.push(Goal::at_least(name, ours.per_second / etcd.per_second, 2.0));
            }
        }
        if let Some(turns) = self.in_turns {
            goals.push(Goal::at_most(GOALS[2], turns.beside_raw_put(turns.one_phase), 1.3));
        }
        goals
    }

    /// What the same figures would be if all but replication and timestamps were for nothing.
    pub fn bounds(&self) -> Vec<Bound> {
        let bound = |name, value| Bound {
            name,
            value,
            by: "bare raw puts, and timestamps where they are needed",
        };
        let mut bounds = Vec::new();
        let (put, etcd) = (
            self.median(Work::OneKey, 64, Way::RawPut),
            self.median(Work::TwoRegions, 64, Way::Etcd),
        );
        if let (Some(put), Some(etcd)) = (put, etcd) {
            // A lock and a record in each region.
            bounds.push(bound(GOALS[1], put.per_second / 4.0 / etcd.per_second));
        }
        if let Some(turns) = self.in_turns {
            bounds.push(bound(GOALS[2], turns.beside_raw_put(turns.stamped_put)));
        }
        bounds
    }

    /// Goals that no cell of this run speaks of.
    pub fn unmeasured(&self) -> Vec<&'static str> {
        let measured = self.goals();
        let is_missing = |name: &&str| !measured.iter().any(|goal| goal.name == *name);
        GOALS.into_iter().filter(is_missing).collect()
    }

    pub fn markdown(&self) -> String {
        let columns = [
            "transaction",
            "clients",
            "way",
            "per second",
            "p50 µs",
            "p99 µs",
            "server CPU µs/op",
            "spread",
        ];
        let mut table = Table::new(&columns);
        for (cell, samples) in &self.cells {
            let sample = Sample::median(samples);
            table.row(vec![
                cell.work.name().to_owned(),
                cell.clients.to_string(),
                cell.way.name().to_owned(),
                format!("{:.0}", sample.per_second),
                sample.p50_us.to_string(),
                sample.p99_us.to_string(),
                format!("{:.1}", sample.cpu_us),
                format!("±{:.0} %", spread(samples) * 100.0),
            ]);
        }
        let in_turns = self.in_turns.map(|turns| {
            format!(
                "\np50 µs of one client that alternates between them: raw put {}; timestamp and raw put {}; 1PC {}.\n",
                turns.raw_put, turns.stamped_put, turns.one_phase
            )
        });
        table.markdown() + &in_turns.unwrap_or_default()
    }

    pub fn json(&self) -> Value {
        let cells = self.cells.iter().map(|(cell, samples)| {
            let sample = Sample::median(samples);
            json!({
                "work": cell.work.name(), "way": cell.way.name(), "clients": cell.clients, "per_second": sample.per_second,
                "p50_us": sample.p50_us, "p99_us": sample.p99_us, "cpu_us": sample.cpu_us, "errors": sample.errors,
                "rounds": samples.len(), "spread": spread(samples),
            })
        });
        cells.collect()
    }
}

pub use crate::kv::table::{one_line, spread};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goals_compare_with_etcd_and_with_raw_puts() {
        let sample = |per_second, p50_us| {
            vec![Sample {
                per_second,
                p50_us,
                p99_us: 1,
                cpu_us: 1.0,
                errors: 0,
            }]
        };
        let cell = |work, clients, way| Cell { work, clients, way };
        let results = |one_phase| Results {
            in_turns: Some(InTurns {
                raw_put: 100,
                stamped_put: 110,
                one_phase,
            }),
            cells: [
                (cell(Work::TwoKeys, 64, Way::OnePhase), sample(3000.0, 1)),
                (cell(Work::TwoKeys, 64, Way::Etcd), sample(1000.0, 1)),
                (cell(Work::OneKey, 64, Way::RawPut), sample(10000.0, 1)),
                (cell(Work::TwoRegions, 64, Way::Async), sample(2000.0, 1)),
                (cell(Work::TwoRegions, 64, Way::Etcd), sample(1000.0, 1)),
            ]
            .into(),
        };
        let lines: Vec<_> = results(140).goals().iter().map(Goal::line).collect();
        let wanted = [
            "goal txn_two_keys_vs_etcd_64: 3.00 (wanted >= 2): met",
            "goal txn_two_regions_vs_etcd_64: 2.00 (wanted >= 2): met",
            "goal txn_one_phase_p50_vs_raw_put_1: 1.40 (wanted <= 1.3): missed",
        ];
        assert_eq!(lines, wanted);
        assert!(results(120).goals().iter().all(Goal::is_met));
        assert!(results(120).unmeasured().is_empty());
        let bounds = results(120).bounds();
        let found: Vec<_> = bounds.iter().map(|bound| (bound.name, bound.value)).collect();
        assert_eq!(found, [(GOALS[1], 2.5), (GOALS[2], 1.1)]);
        assert!(Results::default().goals().is_empty());
        assert_eq!(Results::default().unmeasured(), GOALS);
    }
}
