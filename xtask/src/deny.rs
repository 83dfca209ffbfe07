//! Checks dependencies against `deny.toml` with cargo-deny.

use std::process::{Command, Stdio};

use crate::stage::{self, Outcome, Report};
use crate::{tools, workspace};

const VERSION: &str = "0.19.0";

pub fn stages(report: &mut Report) {
    let tool = match tools::cargo_tool("cargo-deny", VERSION) {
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
