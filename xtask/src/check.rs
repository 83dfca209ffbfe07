//! `check`: all static checks.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::stage::{self, Outcome, Report};
use crate::{codegen, deny, dpdk, lint, needs, system, tidy, workspace};

/// Run all static checks.
///
/// Runs rustfmt, `tidy`, clippy, `lint`, cargo-deny and rustdoc, checks that generated files are current, and
/// packages the Rust client. Warnings are errors. Every stage runs even if an earlier one fails.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Leave out clippy and rustdoc. CI runs them during the build, through .ci/rustc.
    #[arg(long)]
    no_compile: bool,
    /// Only check that such a build had no warnings. It replaces built programs, so no tests may be running.
    #[arg(long, conflicts_with = "no_compile")]
    build_warnings: bool,
}

/// The Rust client and the crates that it depends on.
const PUBLISHED: [&str; 4] = ["ferrite-base", "ferrite-proto", "ferrite-tls", "ferrite-client"];

pub fn run(args: &Args) -> Result<bool> {
    system::ensure_with(needs::CODECS)?;
    let mut report = Report::new("check");
    if args.build_warnings {
        build_warnings(&mut report)?;
        return Ok(report.finish());
    }
    report.command("fmt", &mut workspace::cargo(&["fmt", "--all", "--check"]));
    report.stage("tidy", || Ok(if tidy::check()? { Outcome::Passed } else { Outcome::Failed }));
    if !args.no_compile {
        clippy_and_rustdoc(&mut report);
    }
    lint::stages(&mut report)?;
    deny::stages(&mut report);
    codegen::check(&mut report);
    let mut package = workspace::cargo(&["package", "--no-verify", "--allow-dirty", "--quiet"]);
    report.command("package", package.args(PUBLISHED.map(|name| format!("--package={name}"))));
    Ok(report.finish())
}

fn clippy_and_rustdoc(report: &mut Report) {
    report.command(
        "clippy",
        workspace::cargo(&["clippy", "--workspace", "--all-targets", "--locked", "--quiet", "--"]).args(["-D", "warnings"]),
    );
    report.stage("clippy with DPDK", || {
        dpdk::check("clippy", |clippy| stage::run(clippy.args(["--", "-D", "warnings"])))
    });
    report.command(
        "docs",
        workspace::cargo(&["doc", "--workspace", "--no-deps", "--locked", "--quiet"]).env("RUSTDOCFLAGS", "-D warnings"),
    );
}

fn build_warnings(report: &mut Report) -> Result<()> {
    ensure!(
        std::env::var_os("RUSTC_WORKSPACE_WRAPPER").is_some(),
        "--build-warnings requires RUSTC_WORKSPACE_WRAPPER, without which clippy and rustdoc do not run; see .ci/run"
    );
    report.stage("clippy with DPDK", || dpdk::check("build", deny_warnings));
    report.stage("clippy and docs", || {
        deny_warnings(workspace::build_tests().arg("--workspace"))
    });
    Ok(())
}

/// Runs a cargo build, which repeats the warnings of the crates that it does not compile again, and fails if there are any.
fn deny_warnings(build: &mut Command) -> Result<Outcome> {
    let warnings = diagnostics(&stage::output(build.arg("--message-format=json"))?)?;
    warnings.iter().for_each(|warning| eprint!("{warning}"));
    Ok(if warnings.is_empty() {
        Outcome::Passed
    } else {
        Outcome::Failed
    })
}

/// Returns the distinct diagnostics in cargo's JSON messages.
fn diagnostics(messages: &str) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for line in messages.lines() {
        let message: Value = serde_json::from_str(line)?;
        if message["reason"] == "compiler-message" {
            found.insert(message["message"]["rendered"].as_str().unwrap_or(line).to_owned());
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successful_build_with_a_warning_fails() {
        let outcome = |message: &str| deny_warnings(Command::new("sh").args(["-c", "echo \"$0\"", message])).unwrap();
        assert_eq!(outcome(r#"{"reason":"compiler-artifact"}"#), Outcome::Passed);
        let warning = r#"{"reason":"compiler-message","message":{"rendered":"warning: unused"}}"#;
        assert_eq!(outcome(warning), Outcome::Failed);
    }
}
