//! `sim`: whole clusters on one thread, from seeds.

use std::process::Command;

use anyhow::Result;

use crate::stage::{self, Report};
use crate::workspace::{self, Profile};

/// Run the deterministic cluster simulator.
///
/// Builds an optimized `ferrite-sim` and passes it all arguments.
///
///   cargo xtask sim --seeds 1000             raw operations
///   cargo xtask sim txn --seeds 2000         transactions
///   cargo xtask sim elastic --seeds 5000     region splits, merges and moves
///   cargo xtask sim combined --seconds 1200  all storage features on the real engine
///   cargo xtask sim feeds --seeds 1000       change feeds under the faults of the other workloads
///   cargo xtask sim apps --seeds 1000        the Rust client's retries, batches and TTLs under those faults
///   cargo xtask sim append --seed 51f2       replay one seed of one workload
///   cargo xtask sim --inject                check that every injected bug is caught
///   cargo xtask sim --inject --rates         measure the share of new seeds that catch each one
///
/// Each run draws new seeds, unless --start names the first one. A failure prints the command that replays it.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Print the simulator's own help.
    #[arg(long)]
    help_sim: bool,
    /// Arguments of `ferrite-sim`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    sim: Vec<String>,
}

pub fn run(args: &Args) -> Result<bool> {
    let mut words: Vec<&str> = args.sim.iter().map(String::as_str).collect();
    if args.help_sim {
        words.push("--help");
    }
    let mut report = Report::new("sim");
    report.stage("simulation", || {
        let mut run = workspace::cargo(&["run", "--locked", "--profile=sim", "--package=ferrite-sim"]);
        stage::run(run.args(["--features=speed-goal", "--"]).args(words))
    });
    Ok(report.finish())
}

/// Returns a command that runs the development build of the simulator, which must exist.
pub fn command() -> Command {
    let mut command = Command::new(workspace::binary(Profile::Dev, "ferrite-sim"));
    command.current_dir(workspace::root());
    command
}
