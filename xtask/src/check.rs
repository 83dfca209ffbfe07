//! `check`: all static checks.

use anyhow::Result;

use crate::stage::{Outcome, Report};
use crate::{book, codegen, deny, dpdk, lint, needs, system, tidy, workspace};

/// Run all static checks.
///
/// Runs rustfmt, `tidy`, clippy, `lint`, cargo-deny and rustdoc, checks that generated files are current,
/// packages the Rust client, and builds the `book`. Warnings are errors. Every stage runs even if an earlier one fails.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Omit rustdoc, the book and the check of xtask/features, which CI leaves to `cargo xtask nightly`.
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
    lint::stages(&mut report)?;
    deny::stages(&mut report);
    codegen::check(&mut report);
    let mut package = workspace::cargo(&["package", "--no-verify", "--allow-dirty", "--quiet"]);
    report.command("package", package.args(PUBLISHED.map(|name| format!("--package={name}"))));
    // These come last because they lock the target directory, which would keep the tests in CI from starting.
    report.command(
        "clippy",
        workspace::cargo(&["clippy", "--workspace", "--all-targets", "--locked", "--quiet", "--"]).args(["-D", "warnings"]),
    );
    report.stage("clippy with DPDK", dpdk::clippy);
    if !args.ci {
        report.stage("book", book::build);
        report.stage("dependency features", codegen::check_features);
        let mut doc = workspace::cargo(&["doc", "--workspace", "--no-deps", "--locked", "--quiet"]);
        report.command("docs", doc.env("RUSTDOCFLAGS", "-D warnings"));
    }
    Ok(report.finish())
}
