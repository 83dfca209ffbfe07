//! `recovery-sim`: the recovery model, from seeds.

use crate::stage::{self, Report};
use crate::workspace;

/// Check backups, restores and standbys against a model, in one process.
///
/// Builds an optimized `ferrite-recovery-sim` and passes it all arguments.
///
///   cargo xtask recovery-sim --sequences 10000                         random sequences, from --seed on
///   cargo xtask recovery-sim --pairs --part 1/8                       an eighth of all ordered pairs of operations
///   cargo xtask recovery-sim --replay follow,clone --verbose           one sequence, and what happens in it
///   cargo xtask recovery-sim --replay backup,restore:kill@0 --sweep    kill a restore at each of its messages
///
/// A failure is shrunk, and prints the command that replays it. See docs/internals/testing.md.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Arguments of `ferrite-recovery-sim`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    model: Vec<String>,
}

pub fn run(args: &Args) -> bool {
    let mut report = Report::new("recovery-sim");
    report.stage("simulation", || {
        let mut run = workspace::cargo(&["run", "--locked", "--profile=sim", "--package=ferrite-recovery-sim", "--"]);
        stage::run(run.args(&args.model))
    });
    report.finish()
}
