//! Runs campaigns of the recovery model.

#![allow(clippy::print_stdout)] // a report is this program's purpose

use std::process::ExitCode;

use clap::Parser;
use recovery_sim::{Action, Counts, Run, Sequence, sweep};

/// Checks backups, restores and standbys against a model, in random sequences
#[derive(Parser)]
struct Args {
    /// The seed of the first sequence
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// How many seeds to run
    #[arg(long, default_value_t = 1)]
    sequences: u64,
    /// Run these steps instead of random ones
    #[arg(long, value_name = "STEPS")]
    replay: Option<Sequence>,
    /// Move the last interruption of the steps through all later messages of its command
    #[arg(long, requires = "replay")]
    sweep: bool,
    /// Leave out the steps with these actions
    #[arg(long, value_name = "ACTIONS", value_delimiter = ',')]
    without: Vec<Action>,
    /// Enable an injected bug
    #[arg(long, value_name = "BUG", value_parser = bug)]
    inject: Option<&'static str>,
    /// Print one line for each failure, instead of shrinking the first
    #[arg(long)]
    keep_going: bool,
    /// Print what happens in every sequence
    #[arg(long)]
    verbose: bool,
    /// Log to standard error; `recovery_sim=debug` shows every message
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(Err(error)) = args
        .log
        .as_ref()
        .map(|filter| base::log::init(filter, base::log::LogFormat::Text))
    {
        println!("invalid --log: {error}");
        return ExitCode::from(2);
    }
    base::injected_bugs::inject(args.inject);
    let (mut counts, mut runs, mut failures) = (Counts::default(), 0, 0);
    for run in (args.seed..).take(args.sequences as usize).flat_map(|seed| args.runs(seed)) {
        counts.merge(&run.counts);
        runs += 1;
        if args.verbose {
            println!("{run}");
        }
        let Some(failure) = &run.failure else { continue };
        failures += 1;
        println!(
            "--seed {} --replay {}: {}",
            run.seed,
            run.sequence,
            failure.lines().next().unwrap_or_default()
        );
        if !args.keep_going {
            println!("{}", run.shrunk());
            break;
        }
    }
    println!("{counts}{runs} sequences, {failures} failed");
    ExitCode::from(u8::from(failures > 0 || runs == 0))
}

impl Args {
    fn runs(&self, seed: u64) -> Box<dyn Iterator<Item = Run>> {
        let mut sequence = self.replay.clone().unwrap_or_else(|| Sequence::draw(seed));
        sequence.0.retain(|step| !self.without.contains(&step.action));
        if self.sweep {
            Box::new(sweep(seed, sequence, 1))
        } else {
            Box::new(std::iter::once(Run::replay(seed, sequence)))
        }
    }
}

fn bug(name: &str) -> Result<&'static str, String> {
    let mut names = Vec::from_iter(backup::injected_bugs::Bug::ALL.iter().map(|bug| bug.name()));
    names.extend(recovery::injected_bugs::Bug::ALL.iter().map(|bug| bug.name()));
    names.extend(pd::role::injected_bugs::Bug::ALL.iter().map(|bug| bug.name()));
    names.extend(pd::injected_bugs::Bug::ALL.iter().map(|bug| bug.name()));
    let found = names.iter().copied().find(|known| *known == name);
    found.ok_or_else(|| format!("expected one of {}", names.join(", ")))
}
