//! `loom`: checks the code that depends on memory ordering.

use anyhow::Result;

use crate::stage::Report;
use crate::test::output;
use crate::{system, workspace};

/// The packages with modules named `interleavings`.
const PACKAGES: [&str; 3] = ["ferrite-engine", "ferrite-txn", "ferrite-raftstore"];

/// Check the memtable, leases, mailboxes and in-memory locks under weak memory ordering, with Loom.
///
/// Runs each model in all interleavings with up to three preemptions, or LOOM_MAX_PREEMPTIONS. Most models then run again with
/// relaxed atomics, and must find a violation.
#[derive(clap::Args)]
pub struct Args {}

pub fn run() -> Result<bool> {
    system::ensure()?;
    let mut report = Report::new("loom");
    let mut cargo = workspace::cargo(&["test", "--locked", "--no-fail-fast", "--lib", "--features=ferrite-sync/loom"]);
    let packages = PACKAGES.into_iter().chain(["ferrite-sync", workspace::FEATURES]);
    cargo.args(packages.map(|name| format!("--package={name}")));
    cargo.args(["--", "::interleavings::", "--show-output"]);
    output::stage(&mut report, "models", &mut cargo);
    Ok(report.finish())
}
