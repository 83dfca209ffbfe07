//! Runs a seed of every workload, and replays the seeds that once failed.

use clap::ValueEnum;
use sim::options::Workload;
use sim::run::{Task, run};
use sim::trace::Tracing;

use crate::meta::FIRST_SEED;

fn must_pass(workload: Workload, seed: u64) {
    testkit::reserve_core();
    let (report, _) = run(Task {
        seed,
        workload,
        injected: None,
        tracing: Tracing::Off,
    });
    if let Some(failure) = report.failure {
        panic!("{}; run: cargo xtask sim {} --seed {seed:x}", failure.what, workload.name());
    }
}

#[test]
fn every_workload_passes_a_seed() {
    for workload in Workload::value_variants() {
        must_pass(*workload, FIRST_SEED - 1);
    }
}

#[test]
fn seeds_that_once_failed_pass() {
    let lines = include_str!("failed_seeds.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let [workload, seed, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("expected a workload and a seed, but got {line:?}");
        };
        must_pass(
            Workload::from_str(workload, false).expect(line),
            u64::from_str_radix(seed, 16).expect(line),
        );
    }
}
