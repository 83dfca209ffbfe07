//! The seeds of long campaigns. The test suite has fixed seeds, so a campaign that repeated them would find nothing new.

use std::hash::{BuildHasher, RandomState};

use crate::stage::Report;

/// Returns the `given` seed, or draws a new one. Prints it now, for a run that is interrupted, and again in the summary.
pub fn choose(report: &mut Report, given: Option<u64>) -> u64 {
    let seed = given.unwrap_or_else(draw);
    let note = format!("seed {seed}; repeat this run with --seed {seed}");
    eprintln!("{note}");
    report.notes.push(note);
    seed
}

/// Tests derive further seeds by multiplying this one, so it leaves the high bits free.
pub fn draw() -> u64 {
    RandomState::new().hash_one(()) >> 33
}
