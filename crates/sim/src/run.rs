//! Runs one seed through all phases: fault injection, healing, progress checks, final reads and history checks.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use base::injected_bugs::inject;
use history::History;
use history::check;

use crate::counts::Counts;
use crate::injected_bugs::Bug;
use crate::options::{Options, Workload};
use crate::rng::Rng;
use crate::trace::Tracing;
use crate::workload::txn::ACCOUNTS;
use crate::world::{Failure, World};

/// The time within which the sweep must delete an expired key.
const SWEEP_BOUND: Duration = Duration::from_secs(60);

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Task {
    pub seed: u64,
    pub workload: Workload,
    /// The bug to inject.
    pub injected: Option<Bug>,
    pub tracing: Tracing,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    pub failure: Option<FailureReport>,
    /// Hash over every event handled.
    pub hash: u64,
    pub virtual_time: Duration,
    pub counts: Counts,
}

#[derive(Clone, Debug)]
pub struct FailureReport {
    /// The number of the event at which the failure was detected.
    pub step: u64,
    pub what: String,
}

thread_local! {
    /// The step and virtual time of this thread's run, for the report after a panic.
    static PROGRESS: Cell<(u64, Duration)> = const { Cell::new((0, Duration::ZERO)) };
}

/// Runs a seed with its own mix of faults. Any panic counts as a failure, so the assertions in the code act as checks too.
pub fn run(task: Task) -> (Report, History) {
    run_with(task, Options::of_seed(task.seed, task.workload))
}

/// Runs a seed with the given options. The history is empty after a panic.
pub fn run_with(task: Task, options: Options) -> (Report, History) {
    inject(task.injected.map(Bug::name));
    PROGRESS.set((0, Duration::ZERO));
    let outcome = catch_unwind(AssertUnwindSafe(|| match task.workload {
        Workload::Members => crate::members::run(task),
        _ => run_world(task, options),
    }));
    inject(None);
    outcome.unwrap_or_else(|panic| {
        let (step, virtual_time) = PROGRESS.get();
        let failure = Some(FailureReport {
            step,
            what: format!("panic: {}", panic_text(&*panic)),
        });
        let report = Report {
            seed: task.seed,
            failure,
            hash: 0,
            virtual_time,
            counts: Counts::default(),
        };
        (report, History::new())
    })
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("without a message")
}

fn run_world(task: Task, options: Options) -> (Report, History) {
    let mut world = World::new(task.seed, options, task.workload.of_seed(task.seed), task.tracing);
    let outcome = match task.workload {
        Workload::Overload => world.overload().and_then(|()| finish(&mut world)),
        Workload::Absence => world.absence().and_then(|()| finish(&mut world)),
        Workload::Rollback => world.fork(Rng::stream(task.seed, "rollback")),
        _ => run_phases(&mut world),
    };
    let failure = outcome.err().map(|failure| FailureReport {
        step: world.step_number(),
        what: failure.to_string(),
    });
    let (hash, virtual_time, counts) = (world.trace_hash(), world.elapsed(), world.all_counts());
    (
        Report {
            seed: task.seed,
            failure,
            hash,
            virtual_time,
            counts,
        },
        world.history,
    )
}

/// Checks safety while faults are injected, and then liveness: with lasting faults if there are any, and after healing.
fn run_phases(world: &mut World) -> Result<(), Failure> {
    world.begin_chaos();
    let end = world.options.chaos;
    while world.elapsed() < end {
        advance(world, Duration::from_millis(500))?;
        world.check_replicas()?;
    }
    if world.options.has_lasting_faults {
        world.check_progress()?;
    }
    if let Some(broken) = world.options.broken_links.clone() {
        world.check_links(&broken)?;
    }
    world.heal();
    finish(world)
}

/// Requires a healed cluster to make progress, reads all keys back and checks the history.
pub fn finish(world: &mut World) -> Result<(), Failure> {
    let bound = world.options.heal;
    let done = wait_for(world, bound, World::undo_admin_requests)?;
    require(done, bound, || "PD did not undo the admin requests".into())?;
    world.resume_clients();
    world.expect_progress();
    let done = world.run_until(bound, |world| world.without_progress().is_empty())?;
    require(done, bound, || world.without_progress().join(", "))?;
    world.stop_clients();
    let done = world.run_until(bound, World::clients_are_done)?;
    require(done, bound, || "operations did not end".into())?;
    world.read_all();
    let done = world.run_until(bound, World::clients_are_done)?;
    require(done, bound, || "keys could not be read".into())?;
    if world.options.executes_operators {
        let mut misplaced = None;
        let done = wait_for(world, bound, |world| {
            // A manual operator that was still in a member's log when the faults ended may have been applied since.
            let are_over = world.undo_admin_requests();
            misplaced = world.misplaced();
            are_over && misplaced.is_none()
        })?;
        require(done, bound, || {
            misplaced.unwrap_or_else(|| "admin requests are still in effect".into())
        })?;
    }
    let done = world.run_until(bound, |world| world.corrupt_store().is_none())?;
    require(done, bound, || "a corrupt store was not repaired".into())?;
    wait_for_sweep(world)?;
    if world.options.feeds {
        let goal = world.feed_goal();
        let done = world.run_until(bound, |world| world.feeds_resolved() >= goal)?;
        require(done, bound, || {
            format!("change feeds are at {}, and not at {goal}", world.feeds_resolved())
        })?;
    }
    // Replicas are compared after the sweep, so that they show any live data that it has deleted.
    let done = world.run_until(bound, |world| world.replicas_agree() && world.unowned_data().is_none())?;
    require(done, bound, || {
        let unowned = world.unowned_data().filter(|_| world.replicas_agree());
        unowned.unwrap_or_else(|| "replicas did not catch up".into())
    })?;
    PROGRESS.set((world.step_number(), world.elapsed()));
    world.check_replicas()?;
    world.check_records()?;
    world.check_apps()?;
    check_history(world)
}

/// Polls rarely, because each poll reads all versions.
fn wait_for_sweep(world: &mut World) -> Result<(), Failure> {
    let end = world.elapsed() + SWEEP_BOUND;
    while let Some(key) = world.unswept_key() {
        require(world.elapsed() < end, SWEEP_BOUND, || {
            format!("the expired key {key} was not deleted")
        })?;
        world.run_for(Duration::from_secs(1))?;
    }
    Ok(())
}

/// Runs the simulation and polls `done` until it holds. Returns whether that happened within `bound`.
fn wait_for(world: &mut World, bound: Duration, mut done: impl FnMut(&mut World) -> bool) -> Result<bool, Failure> {
    let end = world.elapsed() + bound;
    while !done(world) {
        if world.elapsed() >= end {
            return Ok(false);
        }
        world.run_for(Duration::from_millis(50))?;
    }
    Ok(true)
}

fn require(done: bool, bound: Duration, what: impl FnOnce() -> String) -> Result<(), Failure> {
    if done {
        Ok(())
    } else {
        Err(Failure::NoProgress { what: what(), bound })
    }
}

/// Checks the history recorded so far.
pub fn check_history(world: &mut World) -> Result<(), Failure> {
    if world.is_transactional() {
        let operations = world.history.all_operations()?;
        check::snapshot::check(&operations)?;
        check::bank::check(&operations, ACCOUNTS)?;
        check::counter::check(&operations)?;
        check::fork::check(&operations)?;
        let skews = check::skew::check(&operations)?;
        world.counts.add_many("write_skew", skews);
        check::lists::check(&operations)?;
        return Ok(());
    }
    let operations = world.history.operations()?;
    check::register::check(&operations)?;
    check::append::check(&operations)?;
    check::timestamp::check(&operations)?;
    Ok(())
}

fn advance(world: &mut World, span: Duration) -> Result<(), Failure> {
    PROGRESS.set((world.step_number(), world.elapsed()));
    world.run_for(span)
}
