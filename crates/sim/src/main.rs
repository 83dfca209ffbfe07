//! `ferrite-sim`: runs simulator seeds and reports the results.

use std::hash::{BuildHasher, RandomState};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Parser;
use sim::campaign::{Plan, campaign, goals};
use sim::injected_bugs::Bug;
use sim::options::{Options, Workload};
use sim::rate::Rate;
use sim::run::{Report, Task, run};
use sim::trace::Tracing;

/// Simulate clusters on one thread under virtual time, each from a seed, and check the clients' histories.
#[derive(Debug, Parser)]
#[command(name = "ferrite-sim", version)]
struct Args {
    /// The workload. Defaults to `all`, or with `--inject` to the one that exposes the bug.
    #[arg(value_enum)]
    workload: Option<Workload>,
    /// Number of seeds; 100 by default. `--inject` runs up to 500, and stops at the first that catches the bug.
    #[arg(long)]
    seeds: Option<u64>,
    /// Start new seeds for this many seconds, instead of a fixed number of them.
    #[arg(long, conflicts_with_all = ["seeds", "seed", "injected"], value_parser = clap::value_parser!(u32).range(1..))]
    seconds: Option<u32>,
    /// First seed, in hexadecimal. By default it is drawn at random and printed, except that `--inject` starts at 0.
    #[arg(long, value_parser = parse_seed)]
    start: Option<u64>,
    /// Run only this hexadecimal seed, and print its options.
    #[arg(long, value_parser = parse_seed)]
    seed: Option<u64>,
    /// With `--seed`: writes every event to stderr.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// With `--seed`: writes the history to this file, as JSON lines.
    #[arg(long, requires = "seed")]
    history: Option<std::path::PathBuf>,
    /// Inject a bug, which must be caught. Without a name, inject each bug in turn.
    #[arg(long = "inject", alias = "planted", value_name = "BUG", num_args = 0..=1, default_missing_value = "all")]
    injected: Option<String>,
    /// With `--inject`: measures the share of new seeds that catch each bug. It takes up to `--seeds`, by default 1,000.
    #[arg(long, requires = "injected", conflicts_with_all = ["seed", "twice"])]
    rates: bool,
    /// Runs every seed twice and compares the two runs.
    #[arg(long)]
    twice: bool,
    /// Number of threads; one per core by default.
    #[arg(long)]
    jobs: Option<u64>,
}

fn parse_seed(text: &str) -> Result<u64, std::num::ParseIntError> {
    u64::from_str_radix(text.trim_start_matches("0x"), 16)
}

fn main() -> ExitCode {
    let args = Args::parse();
    if !cfg!(debug_assertions) {
        eprintln!("the simulator requires debug assertions; for an optimized build, run `cargo xtask sim`");
        return ExitCode::from(2);
    }
    match bugs(args.injected.as_deref()) {
        Err(name) => {
            let known: Vec<_> = Bug::all().into_iter().map(Bug::name).collect();
            eprintln!("unknown bug {name}; expected one of: all {}", known.join(" "));
            ExitCode::from(2)
        }
        Ok(bugs) => {
            let met = match args.seed {
                Some(seed) => run_one(&args, seed, bugs.first().copied().flatten()),
                None if args.rates => print_rates(&args, bugs.into_iter().flatten()),
                // Run every bug, even if an earlier one was not caught.
                None => {
                    let met: Vec<bool> = bugs.into_iter().map(|bug| run_many(&args, bug)).collect();
                    !met.contains(&false)
                }
            };
            ExitCode::from(u8::from(!met))
        }
    }
}

/// Returns the bugs to inject in turn. A single `None` means a run without a bug.
fn bugs(name: Option<&str>) -> Result<Vec<Option<Bug>>, &str> {
    match name {
        None => Ok(vec![None]),
        Some("all") => Ok(Bug::all().into_iter().map(Some).collect()),
        Some(name) => Bug::named(name).map(|bug| vec![Some(bug)]).ok_or(name),
    }
}

fn workload(args: &Args, injected: Option<Bug>) -> Workload {
    let due = injected.map_or(Workload::All, Bug::workload);
    args.workload.unwrap_or(due)
}

fn first_seed(args: &Args, injected: Option<Bug>) -> u64 {
    match injected {
        Some(_) => args.start.unwrap_or(0),
        None => args.start.unwrap_or_else(|| {
            let start = RandomState::new().hash_one(()) >> 32;
            println!("first seed {start:x}; repeat this run with --start {start:x}");
            start
        }),
    }
}

fn run_one(args: &Args, seed: u64, injected: Option<Bug>) -> bool {
    let workload = workload(args, injected);
    println!("seed {seed:x}: {}", Options::of_seed(seed, workload));
    let task = Task {
        seed,
        workload,
        injected,
        tracing: if args.trace { Tracing::Print } else { Tracing::Hash },
    };
    let (report, history) = run(task);
    if let Some(path) = &args.history {
        let written = std::fs::File::create(path).and_then(|file| history.write_to(&mut std::io::BufWriter::new(file)));
        if let Err(error) = written {
            eprintln!("write {}: {error}", path.display());
            return false;
        }
    }
    println!(
        "hash {:016x} virtual {:.1}s {}",
        report.hash,
        report.virtual_time.as_secs_f64(),
        report.counts
    );
    print_failure(workload, &report);
    report.failure.is_none() != injected.is_some()
}

fn jobs(args: &Args) -> u64 {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    args.jobs.unwrap_or(cores)
}

fn print_rates(args: &Args, bugs: impl Iterator<Item = Bug>) -> bool {
    let (start, mut met) = (first_seed(args, None), true);
    for bug in bugs {
        let workload = workload(args, Some(bug));
        let rate = Rate::measure(Plan {
            start,
            seeds: args.seeds.unwrap_or(Rate::SEEDS),
            time_limit: None,
            jobs: jobs(args),
            workload,
            injected: Some(bug),
            twice: false,
        });
        println!("{:36} {:10} {rate}", bug.name(), workload.name());
        rate.unrelated.iter().for_each(|report| print_failure(workload, report));
        met &= rate.passes();
    }
    met
}

fn run_many(args: &Args, injected: Option<Bug>) -> bool {
    let time_limit = args.seconds.map(|seconds| Duration::from_secs(seconds.into()));
    let default_seeds = match (time_limit, injected) {
        (Some(_), _) => u64::MAX,
        (None, Some(_)) => 500,
        (None, None) => 100,
    };
    let plan = Plan {
        start: first_seed(args, injected),
        seeds: args.seeds.unwrap_or(default_seeds),
        time_limit,
        jobs: jobs(args),
        workload: workload(args, injected),
        injected,
        twice: args.twice,
    };
    let workload = plan.workload;
    let began = base::MonoTime::now();
    let done = AtomicU64::new(0);
    let summary = campaign(plan, move |report| {
        print_failure(workload, report);
        print_progress(done.fetch_add(1, Ordering::Relaxed) + 1, &plan, began);
    });
    let real = base::MonoTime::now().since(began);
    let seconds = |span: Duration| format!("{:.1}s", span.as_secs_f64());
    println!(
        "seeds {} virtual {} real {} cores {} ratio {:.0}x per core",
        summary.runs,
        seconds(summary.virtual_time),
        seconds(real),
        plan.jobs,
        summary.speed()
    );
    println!("counts {}", summary.counts);
    let (lines, met) = goals(&plan, &summary);
    lines.iter().for_each(|line| println!("{line}"));
    met
}

/// Prints the progress after every thousand seeds.
fn print_progress(done: u64, plan: &Plan, began: base::MonoTime) {
    if done.is_multiple_of(1000) && done < plan.seeds {
        let elapsed = base::MonoTime::now().since(began);
        let left = match plan.time_limit {
            Some(limit) => limit.saturating_sub(elapsed),
            None => elapsed.mul_f64((plan.seeds - done) as f64 / done as f64),
        };
        eprintln!("{done} seeds done, about {} min to go", left.as_secs().div_ceil(60));
    }
}

fn print_failure(workload: Workload, report: &Report) {
    if let Some(failure) = &report.failure {
        let (seed, name) = (report.seed, workload.name());
        println!(
            "seed {seed:x} failed at step {}: {}; run: cargo xtask sim {name} --seed {seed:x}",
            failure.step, failure.what
        );
    }
}
