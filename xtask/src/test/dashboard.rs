//! The dashboard's browser test. `CHROMIUM` names a browser to use in place of the system's `chromium`.

use std::process::Command;

use anyhow::Result;

use crate::stage::{self, Report};
use crate::workspace::{self, Profile};
use crate::{needs, system, tools};

pub fn build_and_run(report: &mut Report) -> Result<()> {
    system::ensure()?;
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    run(report);
    Ok(())
}

/// Tests the server that was built last.
pub fn run(report: &mut Report) {
    report.stage("dashboard in Chromium", || {
        if std::env::var_os("CHROMIUM").is_none() {
            system::ensure_with(needs::BROWSER)?;
        }
        let modules = tools::npm("playwright", &["playwright-core@1.64.1"])?.join("node_modules");
        let mut node = Command::new("node");
        node.args(["--test", "--test-reporter=spec", "tests/dashboard/dashboard.test.mjs"]);
        node.env("FERRITE", workspace::binary(Profile::Dev, "ferrite"));
        stage::run(node.env("NODE_PATH", modules).current_dir(workspace::root()))
    });
}
