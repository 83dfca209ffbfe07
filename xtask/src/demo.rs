//! `demo`: a failover demonstration.

use anyhow::Result;

use crate::stage::{self, Report};
use crate::system;
use crate::workspace::{self, Profile};

/// Run a failover demo on a temporary three-store cluster.
///
/// Builds in release mode, loads records made from this machine's files and verifies them. Then
/// kills the leader's store with SIGKILL and verifies them again.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// How many records to load.
    #[arg(long, default_value_t = 100_000)]
    records: u64,
}

pub fn run(args: &Args) -> Result<bool> {
    let mut report = Report::new("demo");
    report.stage("system", || system::ensure().map(|()| stage::Outcome::Passed));
    report.command(
        "build",
        &mut workspace::build(Profile::Release, &["ferrite-server", "ferrite-bench"]),
    );
    if report.has_failed() {
        return Ok(report.finish());
    }
    let mut demo = std::process::Command::new(workspace::binary(Profile::Release, "ferrite-bench"));
    demo.args(["demo", "--records", &args.records.to_string()]);
    demo.env("FERRITE_BIN", workspace::binary(Profile::Release, "ferrite"))
        .current_dir(workspace::root());
    report.command("demo", &mut demo);
    Ok(report.finish())
}
