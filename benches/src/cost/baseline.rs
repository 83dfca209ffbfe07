//! The committed counts of each case, and the check against them.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::compare::results::{Figure, Sample};
use crate::spread::{self, Spread};

const TOLERANCE: f64 = 0.03;
/// The counts that repeat, and the least change per operation that matters. Below that, a count near zero is noise.
/// System calls and thread sleeps are absent, because they depend on the timing of threads.
const CHECKED: [(Figure, f64); 5] = [
    (Figure::Instructions, 0.0),
    (Figure::Allocations, 0.5),
    (Figure::Syncs, 0.05),
    (Figure::RaftMessages, 0.1),
    (Figure::BytesWritten, 128.0),
];
const HINT: &str = "write it with `cargo xtask bench cost --update`";

#[derive(Default, Serialize, Deserialize)]
pub struct Baseline {
    /// The build and the machine of the last update.
    pub origin: String,
    cases: BTreeMap<String, Sample>,
}

/// A count that differs from the baseline by more than the tolerance.
pub struct Change {
    pub is_increase: bool,
    pub description: String,
}

impl Baseline {
    /// Fails unless the file has each of the cases `required`.
    pub fn read<'a>(path: &Path, required: impl IntoIterator<Item = &'a str>) -> Result<Baseline> {
        let file = path.display();
        let text = std::fs::read_to_string(path).with_context(|| format!("cannot read the baseline {file}; {HINT}"))?;
        let baseline: Baseline = serde_json::from_str(&text).with_context(|| format!("parse {file}"))?;
        for id in required {
            ensure!(
                baseline.cases.contains_key(id),
                "{file} lacks the case {id}; {HINT} and `--only {id}`"
            );
        }
        Ok(baseline)
    }

    pub fn write(&self, path: &Path) -> Result<()> {
        std::fs::write(path, serde_json::to_string_pretty(self)? + "\n").with_context(|| format!("write {}", path.display()))
    }

    /// Replaces the counts of a case with the medians of its rounds.
    pub fn update(&mut self, id: &str, rounds: impl Fn(Figure) -> Option<Spread>) {
        let medians = CHECKED
            .into_iter()
            .filter_map(|(figure, _)| Some((figure, rounds(figure)?.median)));
        self.cases.insert(id.to_owned(), medians.collect());
    }

    /// Compares the lowest count of the rounds, because background work mostly adds to a count.
    pub fn changes(&self, id: &str, rounds: impl Fn(Figure) -> Option<Spread>) -> Vec<Change> {
        let change = |(figure, least): (Figure, f64)| {
            let (expected, measured) = (*self.cases.get(id)?.get(&figure)?, rounds(figure)?.min);
            let [from, to] = [expected, measured].map(spread::number);
            ((measured - expected).abs() > least.max(expected * TOLERANCE)).then(|| Change {
                is_increase: measured > expected,
                description: format!("{id}, {}: {to} instead of {from}", figure.name()),
            })
        };
        CHECKED.into_iter().filter_map(change).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rounds of a case that has only one count.
    fn rounds(only: Figure, counts: [f64; 2]) -> impl Fn(Figure) -> Option<Spread> {
        move |figure| Spread::of(counts).filter(|_| figure == only)
    }

    #[test]
    fn only_a_repeated_change_beyond_the_tolerance_counts() {
        let increases = |figure, expected, measured| {
            let mut baseline = Baseline::default();
            baseline.update("get", rounds(figure, [expected; 2]));
            let changes = baseline.changes("get", rounds(figure, measured));
            changes.iter().map(|change| change.is_increase).collect::<Vec<_>>()
        };
        assert_eq!(increases(Figure::Instructions, 1000.0, [1031.0, 1040.0]), [true]);
        assert_eq!(increases(Figure::Instructions, 1000.0, [960.0, 960.0]), [false]);
        assert!(increases(Figure::Instructions, 1000.0, [2000.0, 1029.0]).is_empty());
        assert!(increases(Figure::Syncs, 0.0, [0.01, 0.01]).is_empty());
        assert_eq!(increases(Figure::Syncs, 0.0, [1.0, 1.0]), [true]);
        assert!(increases(Figure::Sleeps, 10.0, [20.0, 20.0]).is_empty());
    }

    #[test]
    fn a_missing_file_or_case_names_the_command_that_writes_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("baseline.json");
        let error = |id| Baseline::read(&path, [id]).err().map(|error| error.to_string());
        assert!(error("get").unwrap().contains("cost --update"));
        let mut baseline = Baseline::default();
        baseline.update("get", rounds(Figure::Instructions, [1.0, 3.0]));
        baseline.write(&path).unwrap();
        assert_eq!(
            Baseline::read(&path, ["get"]).unwrap().cases["get"][&Figure::Instructions],
            2.0
        );
        assert!(error("put").unwrap().contains("--only put"));
    }
}
