//! Checks dependencies against `deny.toml` with cargo-deny.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::stage::{self, Outcome, Report};
use crate::{tools, workspace};

const VERSION: &str = "0.19.0";

pub fn stages(report: &mut Report) {
    let tool = match tool() {
        Ok(tool) => tool,
        Err(error) => return report.stage("deny", || Outcome::missing(error)),
    };
    let check = |checks: &[&str]| {
        let mut command = Command::new(&tool);
        command.current_dir(workspace::root());
        stage::run(command.args(["--offline", "check", "--hide-inclusion-graph"]).args(checks))
    };
    report.stage("deny", || {
        // cargo-deny runs offline and reads every crate's license file.
        stage::must(&mut workspace::cargo(&["fetch", "--locked", "--quiet"]))?;
        check(&["bans", "licenses", "sources"])
    });
    report.stage("advisories", || {
        let mut fetch = Command::new("timeout");
        fetch.arg("60").arg(&tool).args(["fetch", "db"]);
        match stage::output(fetch.current_dir(workspace::root()).stdin(Stdio::null())) {
            Ok(_) => check(&["--disable-fetch", "advisories"]),
            Err(_) => Ok(Outcome::Skipped("the advisory database is unreachable".into())),
        }
    });
}

/// Returns the pinned cargo-deny: the user's, a prebuilt one, or one built from source.
fn tool() -> Result<PathBuf> {
    let installed = stage::output(Command::new("cargo-deny").arg("--version"));
    if installed.is_ok_and(|line| line.trim() == format!("cargo-deny {VERSION}")) {
        return Ok("cargo-deny".into());
    }
    tools::conda("cargo-deny", &format!("cargo-deny={VERSION}")).or_else(|error| {
        let dir = tools::cached("cargo-deny-built", VERSION, |dir| {
            eprintln!("{error:#}; building it from source, which takes a few minutes");
            let mut install = workspace::cargo(&["install", "cargo-deny", "--locked", "--debug", "--version", VERSION]);
            stage::must(install.arg("--root").arg(dir).env_remove("CARGO_TARGET_DIR"))
        })?;
        Ok(dir.join("bin/cargo-deny"))
    })
}
