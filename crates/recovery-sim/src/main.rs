//! Runs campaigns of the recovery model.

#![allow(clippy::print_stdout)] // a report is this program's purpose

use std::process::ExitCode;

use clap::Parser;
use recovery_sim::{Action, Counts, Guarantee, Model, Pair, Run, Sequence};

/// Checks backups, restores and standbys against a model, in random sequences or in all pairs of operations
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
    /// Run every ordered pair of operations, with the second one at each interruption of the first
    #[arg(long, conflicts_with_all = ["replay", "sequences"])]
    pairs: bool,
    /// Run only one of COUNT equal parts of the pairs, from 1/COUNT to COUNT/COUNT
    #[arg(long, value_name = "PART/COUNT", value_parser = part, default_value = "1/1", requires = "pairs")]
    part: (usize, usize),
    /// Run only the pairs that have one of these actions
    #[arg(long, value_name = "ACTIONS", value_delimiter = ',', requires = "pairs")]
    with: Vec<Action>,
    /// Try only every Nth interruption of a sweep or a pair
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    stride: u32,
    /// Do not report the violations of these guarantees, so that a known fault does not hide others
    #[arg(long, value_name = "GUARANTEES", value_delimiter = ',')]
    waive: Vec<Guarantee>,
    /// Leave out the steps or pairs with these actions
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
    for run in args.runs() {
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
    fn runs(&self) -> Box<dyn Iterator<Item = Run> + '_> {
        let model = Model {
            waived: self.waive.iter().copied().collect(),
        };
        if self.pairs {
            let pairs = self.selected_pairs();
            println!("{} of {} pairs", pairs.len(), Pair::all(self.seed).count());
            return Box::new(pairs.into_iter().flat_map(move |pair| model.pair(pair, self.stride as usize)));
        }
        let sequences = (self.seed..).take(self.sequences as usize).map(|seed| {
            let mut sequence = self.replay.clone().unwrap_or_else(|| Sequence::draw(seed));
            sequence.0.retain(|step| !self.without.contains(&step.action));
            (seed, sequence)
        });
        if self.sweep {
            Box::new(sequences.flat_map(move |(seed, sequence)| model.sweep(seed, sequence, self.stride)))
        } else {
            Box::new(sequences.map(move |(seed, sequence)| model.replay(seed, sequence)))
        }
    }

    fn selected_pairs(&self) -> Vec<Pair> {
        let has_any =
            |pair: &Pair, actions: &[Action]| actions.contains(&pair.first.action) || actions.contains(&pair.second.action);
        let is_selected = |pair: &Pair| (self.with.is_empty() || has_any(pair, &self.with)) && !has_any(pair, &self.without);
        let (part, count) = self.part;
        Pair::all(self.seed)
            .filter(is_selected)
            .skip(part - 1)
            .step_by(count)
            .collect()
    }
}

fn part(text: &str) -> Result<(usize, usize), &'static str> {
    let numbers = text
        .split_once('/')
        .and_then(|(part, count)| part.parse().ok().zip(count.parse().ok()));
    let valid = numbers.filter(|(part, count)| (1..=*count).contains(part));
    valid.ok_or("expected a part and the number of parts, such as 1/4")
}

fn bug(name: &str) -> Result<&'static str, String> {
    let mut names = Vec::from_iter(backup::injected_bugs::Bug::ALL.iter().map(|bug| bug.name()));
    names.extend(recovery::injected_bugs::Bug::ALL.iter().map(|bug| bug.name()));
    names.extend(pd::role::injected_bugs::Bug::ALL.iter().map(|bug| bug.name()));
    names.extend(pd::injected_bugs::Bug::ALL.iter().map(|bug| bug.name()));
    let found = names.iter().copied().find(|known| *known == name);
    found.ok_or_else(|| format!("expected one of {}", names.join(", ")))
}
