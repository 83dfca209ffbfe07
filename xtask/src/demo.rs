//! `demo`: a failover demonstration.

use anyhow::Result;

use crate::stage::{self, Report};
use crate::system;
use crate::workspace::{self, Profile};

/// Run a failover demo on a temporary three-store cluster.
///
/// Loads records made from this machine's files and verifies them. Then kills the leader's store
/// with SIGKILL and verifies them again. It uses the unoptimized server of `cargo run`.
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
        &mut workspace::build(Profile::Dev, &["ferrite-server", "ferrite-bench"]),
    );
    if report.has_failed() {
        return Ok(report.finish());
    }
    let mut demo = std::process::Command::new(workspace::binary(Profile::Dev, "ferrite-bench"));
    demo.args(["demo", "--records", &args.records.to_string()]);
    demo.env("FERRITE_BIN", workspace::binary(Profile::Dev, "ferrite"))
        .current_dir(workspace::root());
    report.command("demo", &mut demo);
    Ok(report.finish())
}
