//! `ferrite-bench cost`: the instructions, allocations, syncs, messages and other counts of fixed operations.
//!
//! Counts depend little on the machine's other work, so they show changes that timing cannot. One client sends one operation at
//! a time, and its keys are the same in every run. The counts cover all servers. Each round starts new clusters. Batching and the
//! work of flushes and compactions are not measured.
//!
//! Under callgrind, a server's timers cost as much as the client's requests, and an idle cluster does not show how much: a round
//! of the dashboard costs three times as much under load. A case is therefore counted in many short slices of equal work, and
//! each function counts with its cheapest slice. Every timer misses some slice, so only the work of the requests remains.

mod baseline;
mod case;
mod meter;
mod profile;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;

use self::baseline::Baseline;
use self::case::{CASES, Case, Data, Layout};
use self::meter::{Meter, Tool};
use crate::compare::generator::{self, Generator, Request};
use crate::compare::results::{Figure, Method, Results, Row, Sample};
use crate::compare::{self, System};
use crate::process::sub_dir;
use crate::spread::{self, Spread};

/// How often `--check` measures a case before it fails.
const ATTEMPTS: usize = 3;
/// This many scans read every block of a data set into the cache.
const WARM_UP_SCANS: u64 = 100;
const WARM_UP_SEED: u64 = 1000;
const SEED: u64 = 2000;
const SLICES: u64 = 75;
/// Without callgrind, a case runs this many times as long, which evens out the bursts of the WAL.
const KERNEL_FACTOR: u64 = 4;

#[derive(clap::Args)]
#[command(mut_arg("rounds", |rounds| rounds.default_value("1").default_value_if("update", "true", "3")))]
pub struct Args {
    /// Number of operations per case. Gets run twice as many, and batches a quarter.
    #[arg(long, default_value_t = 1500, value_parser = clap::value_parser!(u64).range(30..=100_000))]
    operations: u64,
    /// Comma-separated cases or groups of cases to measure [default: all].
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(case::selectors()))]
    only: Vec<String>,
    /// Exit with code 1 if a count that repeats is over 3% above the baseline file, in each of three attempts.
    #[arg(long, conflicts_with_all = ["operations", "rounds", "baseline", "builds"])]
    check: bool,
    /// Write the medians of the measured cases to the baseline file. The default is then three rounds.
    #[arg(long, conflicts_with_all = ["operations", "check", "baseline", "builds"])]
    update: bool,
    /// The baseline file of --check and --update.
    #[arg(long, default_value = "benches/cost-baseline.json")]
    baseline_file: PathBuf,
    /// Keep callgrind's output for the last slice of each case, as callgrind/SYSTEM/CASE.STORE.out in the directory of --out.
    #[arg(long)]
    keep_profiles: bool,
    #[command(flatten)]
    method: Method,
    #[command(flatten)]
    generator: generator::Args,
    #[command(flatten)]
    common: compare::Args,
}

/// The cluster of one system and layout, under one tool.
struct Subject {
    generators: BTreeMap<Data, Generator>,
    meter: Meter,
}

/// Returns false if `--check` has failed.
pub async fn run(args: &Args) -> Result<bool> {
    let (cases, file) = (case::select(&args.only), &args.baseline_file);
    let mut baseline = if args.check {
        Baseline::read(file, cases.iter().map(|case| case.id))?
    } else if args.update && !args.only.is_empty() && file.exists() {
        Baseline::read(file, [])?
    } else {
        Baseline::default()
    };
    let systems = args.common.systems(None).await?;
    let mut results = Results::new(args.common.prepare()?, &systems, &args.method);
    let (mut pending, mut report) = (cases.clone(), String::new());
    for round in 0..if args.check { ATTEMPTS } else { args.method.rounds } {
        measure_round(args, &systems, &pending, round, &mut results).await?;
        report = results.save(&args.common.out, "cost")?;
        if args.check {
            pending.retain(|case| {
                baseline
                    .changes(case.id, counts(&results, case))
                    .iter()
                    .any(|change| change.is_increase)
            });
        }
    }
    print!("{report}");
    if args.update {
        baseline.origin = format!("{}; {}", systems[0].version, results.machine);
        cases.iter().for_each(|case| baseline.update(case.id, counts(&results, case)));
        baseline.write(file)?;
        println!("wrote {}", file.display());
    }
    if args.check {
        for change in cases
            .iter()
            .flat_map(|case| baseline.changes(case.id, counts(&results, case)))
        {
            println!(
                "{} {}",
                if change.is_increase { "FAILED" } else { "improved" },
                change.description
            );
        }
        println!(
            "{} of {} cases are above the baseline ({})",
            pending.len(),
            cases.len(),
            baseline.origin
        );
    }
    Ok(!args.check || pending.is_empty())
}

async fn measure_round(args: &Args, systems: &[System], cases: &[&Case], round: usize, results: &mut Results) -> Result<()> {
    // The baseline has no system calls.
    let is_needed = |tool: &Tool| *tool != Tool::Strace || !(args.check || args.update);
    for cases in cases.chunk_by(|a, b| a.layout == b.layout) {
        for tool in [Tool::Callgrind, Tool::Kernel, Tool::Strace].into_iter().filter(is_needed) {
            for index in spread::order(round, systems.len()) {
                let system = &systems[index];
                let mut subject = Subject::start(args, tool, cases[0].layout, system).await?;
                for case in cases {
                    let factor = if tool == Tool::Kernel { KERNEL_FACTOR } else { 1 };
                    let sample = subject.measure(case, case.operations(args.operations) * factor).await;
                    let sample = sample.with_context(|| format!("{}: {}", case.id, system.name))?;
                    results.add(row(case), index, round, sample);
                    if args.keep_profiles && tool == Tool::Callgrind {
                        let dir = sub_dir(&args.common.out.join("callgrind"), &system.name.replace(' ', "-"))?;
                        subject.meter.save_profiles(&dir, case.id)?;
                    }
                }
            }
        }
    }
    Ok(())
}

fn row(case: &Case) -> Row {
    Row::new(case.layout.title(), case.name, case.targets())
}

/// Returns the rounds of each count of a case that repeats, on the first system.
fn counts(results: &Results, case: &Case) -> impl Fn(Figure) -> Option<Spread> {
    let wanted = row(case);
    let measured = results.rows.iter().find(|row| row.is_same_workload(&wanted));
    move |figure| measured?.spread(0, figure).filter(|_| case.repeats(figure))
}

impl Subject {
    /// Loads the data of all cases of the layout, so that it does not depend on which are selected.
    async fn start(args: &Args, tool: Tool, layout: Layout, system: &System) -> Result<Subject> {
        let meter = Meter::start(tool, layout.stores(), system, &args.common.dir).await?;
        let all_data: BTreeSet<Data> = CASES
            .iter()
            .filter(|case| case.layout == layout)
            .map(|case| case.data)
            .collect();
        let mut generators = BTreeMap::new();
        for data in all_data {
            let mut generator = Generator::start(&args.generator, &meter.cluster.pd, &data.set(), data as usize).await?;
            generator.load(1).await?;
            generators.insert(data, generator);
        }
        if layout == Layout::Flushed {
            meter.cluster.ctl(&["data", "compact"]).await?;
            for generator in generators.values_mut() {
                generator
                    .run(counted(Request::new("scan"), WARM_UP_SCANS, WARM_UP_SEED))
                    .await?;
            }
        }
        Ok(Subject { generators, meter })
    }

    /// A warm-up opens connections, wakes the region and fills the allocator's caches.
    async fn measure(&mut self, case: &Case, operations: u64) -> Result<Sample> {
        let generator = self.generators.get_mut(&case.data).expect("the layout's data is loaded");
        self.meter.cluster.fill_page_cache()?;
        generator
            .run(counted(case.request, operations.div_ceil(30), WARM_UP_SEED))
            .await?;
        let per_slice = operations.div_ceil(SLICES);
        for slice in 0..SLICES {
            // The lengths of scans depend on the seed, and must be the same in every slice.
            let seed = if case.is_scan() { SEED } else { SEED + slice };
            self.meter.begin_slice()?;
            let reply = generator.run(counted(case.request, per_slice, seed)).await?;
            ensure!(
                reply.operations == per_slice,
                "a slice had {} of {per_slice} operations",
                reply.operations
            );
            self.meter.end_slice().await?;
        }
        // Smaller amounts are noise, and their ratios would mislead.
        let per_operation = |(figure, count): (Figure, f64)| (figure, (count / per_slice as f64 * 100.0).round() / 100.0);
        Ok(self.meter.finish()?.into_iter().map(per_operation).collect())
    }
}

fn counted(request: Request, operations: u64, seed: u64) -> Request {
    Request {
        operations,
        seed,
        ..request
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn the_baseline_has_one_number_of_operations() {
        let parse = |flags: &str| Command::try_parse_from(format!("cost --client-go=x {flags}").split(' ')).map(|all| all.args);
        let check = parse("--check --only flushed,raw-get").unwrap();
        assert_eq!((check.operations, check.method.rounds), (1500, 1));
        assert_eq!(parse("--update").unwrap().method.rounds, 3);
        assert!(parse("--operations 100 --rounds 3 --busy --baseline old").is_ok());
        for invalid in [
            "--check --operations 100",
            "--update --operations 100",
            "--check --update",
            "--only none",
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
