//! `ferrite-bench growth`: finds costs that follow the size of a cluster instead of its work.
//!
//! One cluster has size N. Each of the others has ten times its data, regions, versions of a key, stores or tenants. All do the same
//! [work], and a [count](counts) of a larger cluster may be at most twice that of the first.
//!
//! For example, eight inserts and a GC round make the first cluster read 2 MiB. If they make the one with ten times the data read
//! 20 MiB, GC is reading data that has no garbage.

mod coordinator;
mod counts;
mod jobs;
mod setup;
mod work;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::ValueEnum;
use futures::{StreamExt, TryStreamExt, stream};

use self::counts::{Count, Counts};
use self::setup::{Dimension, FACTOR, Size, Subject};
use self::work::Work;
use crate::report::{Goal, Table};
use crate::spread::number;

/// A flush or an election can add to one run of some work. Growth adds to all of them, so the lowest counts are compared.
const RUNS_MAX: usize = 3;

#[derive(clap::Args)]
pub struct Args {
    /// Use small clusters that run at the same time, omit the one with 30 stores and the jobs on all data, and ignore CPU time.
    /// It suits a debug build.
    #[arg(long)]
    small: bool,
    /// Grow only these dimensions.
    #[arg(long, value_delimiter = ',')]
    grow: Vec<Dimension>,
    /// Do only this work, besides idling.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Work>,
    /// Directory for all data. The data is removed afterwards.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// The `ferrite` binary to measure.
    #[arg(long, env = "FERRITE_BIN", default_value = "target/release/ferrite")]
    ferrite: PathBuf,
}

/// What some work has cost in a larger cluster.
struct Outcome {
    work: Work,
    base: Counts,
    grown: Counts,
    excessive: Vec<Count>,
}

/// Returns true if no count exceeds its limit.
pub async fn run(args: &Args) -> Result<bool> {
    let size = if args.small { Size::SMALL } else { Size::FULL };
    let base = &measure_base(args, size).await.context("the cluster of size N")?;
    let is_chosen = |dimension: &Dimension| match args.grow[..] {
        [] => !(args.small && *dimension == Dimension::Stores),
        _ => args.grow.contains(dimension),
    };
    let dimensions = Dimension::value_variants();
    let measure = async |dimension| {
        let outcomes = measure_grown(args, size, dimension, base).await;
        let outcomes = outcomes.with_context(|| format!("the cluster with {FACTOR} times the {}", name(&dimension)))?;
        anyhow::Ok(report(dimension, &outcomes))
    };
    let runs = stream::iter(dimensions.iter().copied().filter(is_chosen)).map(measure);
    let goals: Vec<Goal> = runs
        .buffered(if args.small { dimensions.len() } else { 1 })
        .try_collect()
        .await?;
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(goals.iter().all(Goal::is_met))
}

async fn measure_base(args: &Args, size: Size) -> Result<Vec<(Work, Counts)>> {
    let (mut subject, mut base) = (Subject::start(&args.ferrite, &args.dir, size).await?, Vec::new());
    for &work in Work::value_variants() {
        let is_default = args.only.is_empty() && !(args.small && work.is_on_all_data());
        if work == Work::Idle || is_default || args.only.contains(&work) {
            let counts = work.measure(&mut subject).await.with_context(|| name(&work))?;
            eprintln!("size N: {} took {:.1} s", name(&work), counts.seconds);
            base.push((work, counts));
        }
    }
    Ok(base)
}

async fn measure_grown(args: &Args, size: Size, dimension: Dimension, base: &[(Work, Counts)]) -> Result<Vec<Outcome>> {
    let start = || Subject::start(&args.ferrite, &args.dir, size.grown(dimension));
    let mut subject = start().await?;
    let mut outcomes: Vec<Outcome> = Vec::new();
    for &(work, base) in base {
        let idle = outcomes.first().map(|idle| idle.grown);
        let scale = |count| work.factor(dimension, count) as f64;
        let mut excessive = Vec::from_iter(
            Count::ALL
                .into_iter()
                .filter(|count| !args.small || !matches!(count, Count::Cpu | Count::JobCpu)),
        );
        let mut grown = Counts::UNKNOWN;
        for run in 0..RUNS_MAX {
            if run > 0 && work == Work::UnsafeRecovery {
                // It has left too few stores for another run.
                drop(subject);
                subject = start().await?;
            }
            let counts = work.measure(&mut subject).await.with_context(|| name(&work))?;
            excessive.retain(|count| counts.exceeds(*count, scale(*count) * base[*count], idle.as_ref()));
            grown = grown.min(&counts);
            if excessive.is_empty() {
                break;
            }
        }
        outcomes.push(Outcome {
            work,
            base,
            grown,
            excessive,
        });
    }
    Ok(outcomes)
}

/// Prints the table of one dimension.
fn report(dimension: Dimension, outcomes: &[Outcome]) -> Goal {
    let title = format!("N → {FACTOR} N {}", name(&dimension));
    let mut table = Table::new(&[&[title.as_str()][..], &Count::ALL.map(Count::title)].concat());
    for outcome in outcomes {
        let cell = |count| {
            let mark = match (outcome.excessive.contains(&count), outcome.work.factor(dimension, count) > 1) {
                (true, _) => " TOO HIGH",
                (false, true) => " (more work)",
                (false, false) => "",
            };
            format!("{} → {}{mark}", number(outcome.base[count]), number(outcome.grown[count]))
        };
        table.row([vec![name(&outcome.work)], Count::ALL.map(cell).into()].concat());
    }
    println!("{}", table.markdown());
    let excessive: usize = outcomes.iter().map(|outcome| outcome.excessive.len()).sum();
    Goal::at_most(format!("counts_that_grow_with_{}", name(&dimension)), excessive as f64, 0.0)
}

fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("no variant is hidden").get_name().to_owned()
}
