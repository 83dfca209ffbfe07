//! `cargo xtask`: the development commands, shared by developers and CI.
//!
//! Each command is a list of stages ([`stage::Report`]). The crate has few dependencies, so that it builds quickly on a fresh
//! machine.

mod bench;
mod bindings;
mod book;
mod check;
mod cluster;
mod codegen;
mod demo;
mod deny;
mod deploy;
mod dist;
mod dpdk;
mod fuzz;
mod gallery;
mod glibc;
mod lint;
mod loom;
mod markdown;
mod needs;
mod new_machine;
mod nightly;
mod npm;
mod packages;
mod pgo;
mod platforms;
mod recovery_sim;
mod repository;
mod rustc;
mod scope;
mod seed;
mod sim;
mod stage;
mod stress;
mod system;
mod target;
mod test;
mod tidy;
mod tools;
mod wheel;
mod workspace;

use clap::{Parser, Subcommand};

/// Build, check, test, benchmark and package Ferrite.
///
/// Output goes to target/, or to ~/.cache/ferrite/target if CI=true and CARGO_TARGET_DIR is unset.
/// Exit codes: 0 success, 1 a stage failed, 2 the command could not run.
#[derive(Parser)]
#[command(
    verbatim_doc_comment,
    name = "cargo xtask",
    bin_name = "cargo xtask",
    disable_help_subcommand = true
)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
    /// Also write the summary of the stages to this file.
    #[arg(long, global = true, hide = true)]
    summary: Option<std::path::PathBuf>,
}

#[derive(Subcommand)]
enum Verb {
    Check(check::Args),
    Tidy(tidy::Args),
    Lint(lint::Args),
    Test(test::Args),
    Stress(stress::Args),
    Nightly(nightly::Args),
    NewMachine(new_machine::Args),
    Sim(sim::Args),
    RecoverySim(recovery_sim::Args),
    Loom(loom::Args),
    Platform(platforms::Args),
    Bench(bench::Args),
    Bindings(bindings::Args),
    Cluster(cluster::Args),
    Deploy(deploy::Args),
    Dist(dist::Args),
    Book(book::Args),
    Demo(demo::Args),
    Codegen(codegen::Args),
    Fuzz(fuzz::Args),
    Gallery(gallery::Args),
}

fn main() -> std::process::ExitCode {
    let cli = Cli::parse();
    if let Some(path) = cli.summary {
        stage::SUMMARY_FILE.get_or_init(|| path);
    }
    let done = match cli.verb {
        Verb::Check(args) => check::run(&args),
        Verb::Tidy(args) => tidy::run(&args),
        Verb::Lint(args) => lint::run(&args),
        Verb::Test(args) => test::run(&args),
        Verb::Stress(args) => stress::run(&args),
        Verb::Nightly(args) => nightly::run(&args),
        Verb::NewMachine(args) => new_machine::run(&args),
        Verb::Sim(args) => sim::run(&args),
        Verb::RecoverySim(args) => Ok(recovery_sim::run(&args)),
        Verb::Loom(_) => loom::run(),
        Verb::Platform(args) => platforms::run(&args),
        Verb::Bench(args) => bench::run(&args),
        Verb::Bindings(args) => bindings::run(&args),
        Verb::Cluster(args) => cluster::run(&args),
        Verb::Deploy(args) => deploy::run(&args),
        Verb::Dist(args) => dist::run(&args),
        Verb::Book(args) => book::run(&args),
        Verb::Demo(args) => demo::run(&args),
        Verb::Codegen(args) => codegen::run(&args),
        Verb::Fuzz(args) => fuzz::run(&args),
        Verb::Gallery(args) => gallery::run(&args),
    };
    match done {
        Ok(true) => 0.into(),
        Ok(false) => 1.into(),
        Err(error) => {
            eprintln!("error: {error:#}");
            2.into()
        }
    }
}
