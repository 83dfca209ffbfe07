//! `check`: all static checks.

use std::process::Command;

use anyhow::Result;

use crate::stage::{Outcome, Report};
use crate::{codegen, deny, dpdk, lint, needs, system, tidy, workspace};

/// Run all static checks.
///
/// Runs rustfmt, `tidy`, clippy, `lint`, cargo-deny and rustdoc, checks that generated files are current, and
/// packages the Rust client. Warnings are errors. Every stage runs even if an earlier one fails.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Omit what CI leaves to `cargo xtask nightly`: rustdoc, and the lints of Rust tests, DPDK and client-go's users.
    #[arg(long)]
    ci: bool,
}

/// The Rust client and the crates that it depends on.
const PUBLISHED: [&str; 4] = ["ferrite-base", "ferrite-proto", "ferrite-tls", "ferrite-client"];

pub fn run(args: &Args) -> Result<bool> {
    system::ensure_with(needs::CODECS)?;
    let mut report = Report::new("check");
    report.command("fmt", &mut workspace::cargo(&["fmt", "--all", "--check"]));
    report.stage("tidy", || Ok(if tidy::check()? { Outcome::Passed } else { Outcome::Failed }));
    lint::stages(&mut report, args.ci)?;
    deny::stages(&mut report);
    codegen::check(&mut report);
    let mut package = workspace::cargo(&["package", "--no-verify", "--allow-dirty", "--quiet"]);
    report.command("package", package.args(PUBLISHED.map(|name| format!("--package={name}"))));
    // These come last because they lock the target directory, which would keep the tests in CI from starting.
    if args.ci {
        report.command("clippy", &mut clippy(&format!("--exclude={}", workspace::TIKV_CLIENT_TESTS)));
    } else {
        report.command("clippy", &mut clippy("--all-targets"));
        report.stage("clippy with DPDK", dpdk::clippy);
        let mut doc = workspace::cargo(&["doc", "--workspace", "--no-deps", "--locked", "--quiet"]);
        report.command("docs", doc.env("RUSTDOCFLAGS", "-D warnings"));
    }
    Ok(report.finish())
}

fn clippy(selection: &str) -> Command {
    workspace::cargo(&[
        "clippy",
        "--workspace",
        selection,
        "--locked",
        "--quiet",
        "--",
        "-D",
        "warnings",
    ])
}
