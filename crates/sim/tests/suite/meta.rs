//! Tests of the simulator itself: runs are deterministic, and injected bugs are caught.
//!
//! A search for all injected bugs takes too long here. The nightly run does it, with `cargo xtask sim --inject --rates`.
//! Tests that run a seed belong in this suite, because one unit test that does would compile the whole simulator again.

use std::time::Duration;

use clap::ValueEnum;
use sim::campaign::{Plan, campaign, goals};
use sim::injected_bugs::Bug;
use sim::options::Workload;
use sim::rate::Rate;

/// The number of seeds within which each injected bug must be caught. `cargo xtask sim --inject` also allows 500.
const INJECTED_SEEDS: u64 = 500;

/// Far from the seeds of the longer simulations in `cargo xtask test`, which start at 0.
pub const FIRST_SEED: u64 = 0x1_0000;

fn plan(workload: Workload, seeds: u64) -> Plan {
    testkit::reserve_core();
    Plan {
        start: FIRST_SEED,
        seeds,
        time_limit: None,
        jobs: 1,
        workload,
        injected: None,
        twice: false,
    }
}

fn must_be_deterministic(workload: Workload) {
    let seeds = match workload {
        Workload::Overload | Workload::Absence => 1,
        Workload::Combined | Workload::Progress | Workload::Links | Workload::Rollback => 4,
        Workload::Flashback => 10,
        Workload::Feeds => 7,
        Workload::Apps => 5,
        _ => 20,
    };
    let summary = campaign(
        Plan {
            twice: true,
            ..plan(workload, seeds)
        },
        |_| {},
    );
    assert_eq!(summary.runs, seeds);
    assert_eq!(summary.differing, Vec::<u64>::new(), "{workload:?}: a second run differed");
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);
}

#[test]
fn elastic_seeds_are_deterministic() {
    must_be_deterministic(Workload::Elastic);
}

#[test]
#[ignore = "slow: checks the simulator itself"]
fn apps_seeds_are_deterministic() {
    must_be_deterministic(Workload::Apps);
}

#[test]
#[ignore = "it takes minutes; `cargo xtask nightly` runs it"]
fn every_workload_is_deterministic() {
    Workload::value_variants().iter().copied().for_each(must_be_deterministic);
}

/// Checks that a seed fails with the bug, and that the same seed passes without it.
fn must_catch(name: &str) {
    let bug = Bug::named(name).expect("a bug of this name");
    let summary = campaign(
        Plan {
            injected: Some(bug),
            start: 0,
            ..plan(bug.workload(), INJECTED_SEEDS)
        },
        |_| {},
    );
    let caught = summary
        .failures
        .first()
        .unwrap_or_else(|| panic!("{bug:?} was not caught within {INJECTED_SEEDS} seeds"));
    let clean = campaign(
        Plan {
            start: caught.seed,
            ..plan(bug.workload(), 1)
        },
        |_| {},
    );
    assert!(
        clean.failures.is_empty(),
        "seed {:x} fails without {bug:?} too: {:?}",
        caught.seed,
        clean.failures
    );
}

#[test]
fn ack_before_fsync_is_caught() {
    must_catch("ack-before-fsync");
}

#[test]
fn no_write_conflict_check_is_caught() {
    must_catch("no-write-conflict-check");
}

#[test]
fn one_step_misses_writes_in_flight_is_caught() {
    must_catch("one-step-misses-writes-in-flight");
}

#[test]
fn a_campaign_ends_at_its_time_limit() {
    let plan = Plan {
        time_limit: Some(Duration::from_millis(1)),
        ..plan(Workload::Members, u64::MAX)
    };
    let summary = campaign(plan, |_| {});
    let runs = summary.runs;
    assert_eq!(
        goals(&plan, &summary).0[0],
        format!("goal seeds_clean: {runs} (wanted {runs}): met")
    );
}

#[test]
fn a_measurement_continues_after_a_catch_and_counts_each_seed_once() {
    let measure = |workload| {
        Rate::measure(Plan {
            start: 0,
            jobs: 2,
            injected: Bug::named("no-write-conflict-check"),
            ..plan(workload, 4)
        })
    };
    let (exposed, hidden) = (measure(Workload::Counter), measure(Workload::Members));
    assert!(exposed.seeds == 4 && exposed.catches > 1 && exposed.passes(), "{exposed:?}");
    assert!(hidden.seeds == 4 && hidden.catches == 0 && !hidden.passes(), "{hidden:?}");
}
