//! `codegen`: writes the generated files that are checked in, and detects stale ones.

mod cli;
mod features;
mod go_module;
mod grafana;
mod metrics;
mod rpcs;

use std::fs;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::stage::{self, Outcome, Report};
use crate::workspace::{self, Profile};
use crate::{needs, system, test};

/// Regenerate the generated files that are checked in.
///
/// A stale file fails `cargo xtask check` or `cargo xtask test`.
#[derive(clap::Args)]
pub struct Args {
    /// What to regenerate [default: everything].
    only: Vec<Generator>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Generator {
    /// xtask/features/Cargo.toml, from the workspace's dependencies.
    Features,
    /// docs/reference/rpcs.md, from the .proto files and their implementations.
    Rpcs,
    /// docs/reference/metrics.md, from the calls that register metrics.
    Metrics,
    /// docs/grafana.json, from a list of panels.
    Grafana,
    /// Go's module path and its imports, from the key `repository` in the root Cargo.toml.
    Repository,
    /// docs/reference/cli.md, from --help.
    Cli,
    /// The configuration references, the C header, and other files that tests write under BLESS=1.
    Tests,
}

pub fn run(args: &Args) -> Result<bool> {
    let mut report = Report::new("codegen");
    let is_selected = |generator| args.only.is_empty() || args.only.contains(&generator);
    if is_selected(Generator::Features) {
        report.stage("dependency features", features::generate);
    }
    if is_selected(Generator::Rpcs) {
        report.stage("RPC reference", || write(rpcs::PATH, &rpcs::page()?));
    }
    if is_selected(Generator::Metrics) {
        report.stage("metrics reference", || write(metrics::PATH, &metrics::page()?));
    }
    if is_selected(Generator::Grafana) {
        report.stage("Grafana dashboard", || write(grafana::PATH, &grafana::dashboard()));
    }
    if is_selected(Generator::Repository) {
        report.stage("Go's module path", go_module::generate);
    }
    if is_selected(Generator::Cli) || is_selected(Generator::Tests) {
        system::ensure_with(needs::CODECS)?;
        stage::must(workspace::build(Profile::Dev, &workspace::SERVICES).arg("--package=ferrite-server"))?;
    }
    if is_selected(Generator::Cli) {
        report.stage("command-line reference", || write(cli::PATH, &cli::page()?));
    }
    if is_selected(Generator::Tests) {
        let mut tests = workspace::cargo(&["test", "--locked", "--quiet", "--workspace", "--tests", "_fresh"]);
        test::output::stage(&mut report, "files written by tests", tests.env("BLESS", "1"));
    }
    Ok(report.finish())
}

/// Checks the files that can be generated without a build.
pub fn check(report: &mut Report) {
    report.stage("RPC reference", || compare(rpcs::PATH, &rpcs::page()?));
    report.stage("metrics reference", || compare(metrics::PATH, &metrics::page()?));
    report.stage("Grafana dashboard", || compare(grafana::PATH, &grafana::dashboard()));
    report.stage("Go's module path", go_module::check);
}

/// Checks `xtask/features`. This takes minutes, because it resolves the dependencies of every package twice.
pub fn check_features() -> Result<Outcome> {
    features::check()
}

/// Checks the command-line reference against the binaries that were built last.
pub fn check_cli() -> Result<Outcome> {
    compare(cli::PATH, &cli::page()?)
}

fn read(path: &str) -> String {
    fs::read_to_string(workspace::root().join(path)).unwrap_or_default()
}

fn compare(path: &str, expected: &str) -> Result<Outcome> {
    ensure!(read(path) == expected, "{path} is stale; run `cargo xtask codegen`");
    Ok(Outcome::Passed)
}

fn write(path: &str, text: &str) -> Result<Outcome> {
    if read(path) != text {
        fs::write(workspace::root().join(path), text).with_context(|| format!("write {path}"))?;
        eprintln!("wrote {path}");
    }
    Ok(Outcome::Passed)
}
