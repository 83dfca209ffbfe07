//! The counts of each function in a dump of callgrind.

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};

use crate::compare::results::{Figure, Sample};

/// The entry points of jemalloc that Rust's global allocator calls.
const ALLOCATORS: [&str; 5] = [
    "_rjem_malloc",
    "_rjem_mallocx",
    "_rjem_calloc",
    "_rjem_realloc",
    "_rjem_rallocx",
];
/// The functions of the C library through which the engine and the Raft log sync.
const SYNCS: [&str; 2] = ["fsync", "fdatasync"];
const FIGURES: [Figure; 3] = [Figure::Instructions, Figure::Allocations, Figure::Syncs];
const INSTRUCTIONS: usize = 0;

/// The [`FIGURES`] of each function, without those of its callees.
pub struct Profile(HashMap<String, [u64; 3]>);

impl Profile {
    /// A dump names each function once, as `(ID) name`, and later only as `(ID)`. A `calls=` line follows the `cfn=` of its
    /// callee, and precedes a line with the cost of those calls.
    pub fn parse<'a>(dump: &'a str) -> Result<Profile> {
        let mut names = HashMap::<&str, &str>::new();
        let mut name_of = |function: &'a str| {
            let (id, name) = function.split_once(' ').unwrap_or((function, ""));
            *names.entry(id).or_insert(name)
        };
        let (mut functions, mut caller, mut callee) = (HashMap::<&str, [u64; 3]>::new(), "", "");
        let mut lines = dump.lines();
        while let Some(line) = lines.next() {
            if let Some(function) = line.strip_prefix("fn=") {
                caller = name_of(function);
            } else if let Some(function) = line.strip_prefix("cfn=") {
                callee = name_of(function);
            } else if let Some(calls) = line.strip_prefix("calls=") {
                let calls: u64 = calls.split(' ').next().unwrap_or_default().parse()?;
                let [_, allocations, syncs] = functions.entry(caller).or_default();
                *allocations += if ALLOCATORS.contains(&callee) { calls } else { 0 };
                *syncs += if SYNCS.contains(&callee) { calls } else { 0 };
                lines.next();
            } else if line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first)) {
                let (_, cost) = line.split_once(' ').context("a cost line of callgrind has no cost")?;
                functions.entry(caller).or_default()[INSTRUCTIONS] += cost.parse::<u64>()?;
            }
        }
        ensure!(dump.contains("\ntotals: "), "callgrind's dump is incomplete");
        ensure!(
            ALLOCATORS.iter().any(|name| functions.contains_key(name)),
            "callgrind saw no call of jemalloc: measure a binary that has its symbols"
        );
        Ok(Profile(
            functions
                .into_iter()
                .map(|(name, counts)| (name.to_owned(), counts))
                .collect(),
        ))
    }

    /// Lowers each count of each function to that of `other`.
    pub fn keep_least(&mut self, other: &Profile) {
        for (name, counts) in &mut self.0 {
            let others = other.0.get(name).copied().unwrap_or_default();
            *counts = std::array::from_fn(|index| counts[index].min(others[index]));
        }
    }

    pub fn add_to(&self, totals: &mut Sample) {
        for (figure, count) in self.0.values().flat_map(|counts| FIGURES.into_iter().zip(counts)) {
            *totals.entry(figure).or_default() += *count as f64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(profile: &Profile) -> [f64; 3] {
        let mut totals = Sample::new();
        profile.add_to(&mut totals);
        FIGURES.map(|figure| totals[&figure])
    }

    #[test]
    fn allocations_and_syncs_are_the_calls_of_their_functions() {
        let dump = "fn=(1) _rjem_malloc\n0 5\ncfn=(2) refill\ncalls=9 0\n0 1\n\nfn=(3) put\n0 72\ncfn=(1)\ncalls=3 0\n0 6\n\
                    cfn=(4) _rjem_realloc\ncalls=2 0\n0 4\ncfn=(5) fdatasync\ncalls=7 0\n0 9\n\ntotals: 77\n";
        assert_eq!(totals(&Profile::parse(dump).unwrap()), [77.0, 5.0, 7.0]);
        assert!(
            Profile::parse("fn=(1) 0x1234\n0 5\ntotals: 5\n").is_err(),
            "a stripped binary"
        );
    }

    #[test]
    fn background_work_does_not_count_although_each_slice_has_some() {
        let slice = |other: &str, copies: u64| {
            let dump = format!("fn=(1) _rjem_malloc\n0 5\nfn=(2) memcpy\n0 {copies}\nfn=(3) {other}\n0 900\ntotals: 0\n");
            Profile::parse(&dump).unwrap()
        };
        let mut least = slice("heartbeat", 70);
        least.keep_least(&slice("tick", 20));
        assert_eq!(totals(&least), [25.0, 0.0, 0.0]);
    }
}
