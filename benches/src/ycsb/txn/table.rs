//! The results as a table and goals.

use std::fmt;

use serde_json::Value;

use super::worker::{Method, Work};
use crate::load::Sample;
use crate::report::{Bound, Goal};
use crate::ycsb::suite::{self, Cells, Report};

/// Identifies one measurement. Cells sort in the order of the table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Cell {
    pub work: Work,
    pub clients: usize,
    pub method: Method,
}

impl Cell {
    pub const LONE_ONE_PHASE: Cell = Cell {
        work: Work::OneKey,
        clients: 1,
        method: Method::OnePhase,
    };

    /// Returns whether a throughput goal depends on this cell.
    pub fn is_judged(self) -> bool {
        let is_compared =
            |&(_, work, method): &(&str, Work, Method)| self.work == work && [method, Method::Etcd].contains(&self.method);
        self.clients == 64 && ETCD_GOALS.iter().any(is_compared)
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} × {}, {}", self.work.name(), self.clients, self.method.name())
    }
}

/// Returns the cells of a round, ordered so that the protocols are measured consecutively under each load.
pub fn cells(clients: &[usize], etcd: bool) -> Vec<Cell> {
    let mut cells = Vec::new();
    for work in [
        Work::OneKey,
        Work::OneKeyContended,
        Work::TwoKeys,
        Work::TwoRegions,
        Work::TwoRegionsContended,
    ] {
        let methods: &[Method] = match work {
            Work::OneKey => &[
                Method::RawPut,
                Method::StampedPut,
                Method::OnePhase,
                Method::Async,
                Method::TwoPhase,
                Method::Etcd,
            ],
            Work::TwoKeys => &[Method::OnePhase, Method::Etcd],
            Work::OneKeyContended => &[
                Method::OnePhase,
                Method::Async,
                Method::TwoPhase,
                Method::Pessimistic,
                Method::Etcd,
            ],
            Work::TwoRegions => &[Method::Async, Method::TwoPhase, Method::Etcd],
            Work::TwoRegionsContended => &[Method::Async, Method::TwoPhase, Method::Pessimistic, Method::Etcd],
        };
        for &clients in clients {
            let selected = methods.iter().filter(|method| etcd || **method != Method::Etcd);
            cells.extend(selected.map(|&method| Cell { work, clients, method }));
        }
    }
    cells
}

const GOALS: [&str; 3] = [
    "txn_two_keys_vs_etcd_64",
    "txn_two_regions_vs_etcd_64",
    "txn_one_phase_p50_vs_raw_put_1",
];

/// The throughput goals, each with the protocol that our client uses for that work by default.
const ETCD_GOALS: [(&str, Work, Method); 2] = [
    (GOALS[0], Work::TwoKeys, Method::OnePhase),
    (GOALS[1], Work::TwoRegions, Method::Async),
];

/// The median latencies in µs of one client that writes one key and alternates between protocols.
#[derive(Clone, Copy)]
pub struct Alternating {
    pub raw_put: u32,
    pub stamped_put: u32,
    pub one_phase: u32,
}

impl Alternating {
    fn ratio_to_raw_put(self, micros: u32) -> f64 {
        f64::from(micros) / f64::from(self.raw_put)
    }
}

#[derive(Default)]
pub struct Results {
    pub cells: Cells<Cell>,
    pub alternating: Option<Alternating>,
}

impl Results {
    pub fn report(&self) -> Report {
        Report {
            markdown: self.markdown(),
            json: self.json(),
            goals: self.goals(),
            bounds: self.bounds(),
            unmeasured: self.unmeasured(),
        }
    }

    fn median(&self, work: Work, clients: usize, method: Method) -> Option<Sample> {
        self.cells
            .get(&Cell { work, clients, method })
            .map(|samples| Sample::median(samples))
    }

    /// Returns the goals for which there are measurements. [`Results::unmeasured`] lists the others.
    fn goals(&self) -> Vec<Goal> {
        let mut goals = Vec::new();
        for (name, work, method) in ETCD_GOALS {
            if let (Some(ours), Some(etcd)) = (self.median(work, 64, method), self.median(work, 64, Method::Etcd)) {
                goals.push(Goal::at_least(name, ours.per_second / etcd.per_second, 2.0));
            }
        }
        if let Some(turns) = self.alternating {
            goals.push(Goal::at_most(GOALS[2], turns.ratio_to_raw_put(turns.one_phase), 1.3));
        }
        goals
    }

    /// Estimates the best values for the goals, if only replication and timestamps had a cost.
    fn bounds(&self) -> Vec<Bound> {
        let bound = |name, value| Bound {
            name,
            value,
            by: "bare raw puts, and timestamps where they are needed",
        };
        let mut bounds = Vec::new();
        let (put, etcd) = (
            self.median(Work::OneKey, 64, Method::RawPut),
            self.median(Work::TwoRegions, 64, Method::Etcd),
        );
        if let (Some(put), Some(etcd)) = (put, etcd) {
            // Each of two regions writes a lock and a commit record.
            bounds.push(bound(GOALS[1], put.per_second / 4.0 / etcd.per_second));
        }
        if let Some(turns) = self.alternating {
            bounds.push(bound(GOALS[2], turns.ratio_to_raw_put(turns.stamped_put)));
        }
        bounds
    }

    /// Returns the goals that this run did not measure.
    fn unmeasured(&self) -> Vec<&'static str> {
        let measured = self.goals();
        let is_missing = |name: &&str| !measured.iter().any(|goal| goal.name == *name);
        GOALS.into_iter().filter(is_missing).collect()
    }

    fn markdown(&self) -> String {
        let table = suite::table(&self.cells, ["transaction", "clients", "way"], |cell| {
            [
                cell.work.name().to_owned(),
                cell.clients.to_string(),
                cell.method.name().to_owned(),
            ]
        });
        let alternating = self.alternating.map(|turns| {
            format!(
                "\np50 µs of one client that alternates between them: raw put {}; timestamp and raw put {}; 1PC {}.\n",
                turns.raw_put, turns.stamped_put, turns.one_phase
            )
        });
        table + &alternating.unwrap_or_default()
    }

    fn json(&self) -> Value {
        let cells = self.cells.iter().map(|(cell, samples)| {
            let mut row = suite::figures(samples);
            row["work"] = cell.work.name().into();
            row["way"] = cell.method.name().into();
            row["clients"] = cell.clients.into();
            row
        });
        cells.collect()
    }
}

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
        let cell = |work, clients, method| Cell { work, clients, method };
        let results = |one_phase| Results {
            alternating: Some(Alternating {
                raw_put: 100,
                stamped_put: 110,
                one_phase,
            }),
            cells: [
                (cell(Work::TwoKeys, 64, Method::OnePhase), sample(3000.0, 1)),
                (cell(Work::TwoKeys, 64, Method::Etcd), sample(1000.0, 1)),
                (cell(Work::OneKey, 64, Method::RawPut), sample(10000.0, 1)),
                (cell(Work::TwoRegions, 64, Method::Async), sample(2000.0, 1)),
                (cell(Work::TwoRegions, 64, Method::Etcd), sample(1000.0, 1)),
            ]
            .into(),
        };
        let lines: Vec<_> = results(140).goals().iter().map(Goal::line).collect();
        let expected = [
            "goal txn_two_keys_vs_etcd_64: 3.00 (wanted >= 2): met",
            "goal txn_two_regions_vs_etcd_64: 2.00 (wanted >= 2): met",
            "goal txn_one_phase_p50_vs_raw_put_1: 1.40 (wanted <= 1.3): missed",
        ];
        assert_eq!(lines, expected);
        assert!(results(120).goals().iter().all(Goal::is_met));
        assert!(results(120).unmeasured().is_empty());
        let bounds = results(120).bounds();
        let found: Vec<_> = bounds.iter().map(|bound| (bound.name, bound.value)).collect();
        assert_eq!(found, [(GOALS[1], 2.5), (GOALS[2], 1.1)]);
        assert!(Results::default().goals().is_empty());
        assert_eq!(Results::default().unmeasured(), GOALS);
    }
}
