//! The dashboard's browser test. `CHROMIUM` names a browser to use in place of the system's `chromium`.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::needs::Need;
use crate::stage::{self, Outcome, Report};
use crate::workspace::{self, Profile};
use crate::{needs, system, tools};

const PLAYWRIGHT: &str = "playwright-core@1.66.1";

pub fn build_and_run(report: &mut Report) -> Result<()> {
    install()?;
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    if let Some((name, mut command)) = stage(report) {
        report.command(name, &mut command);
    }
    Ok(())
}

/// Returns the system packages of the test.
pub fn needs() -> Vec<Need> {
    let browser = if std::env::var_os("CHROMIUM").is_some() {
        &[]
    } else {
        needs::BROWSER
    };
    [browser, needs::NPM].concat()
}

/// Installs the browser and Playwright, and returns the latter's `node_modules`.
pub fn install() -> Result<PathBuf> {
    system::ensure_with(&needs())?;
    Ok(tools::npm("playwright", &[PLAYWRIGHT])?.join("node_modules"))
}

/// Returns the stage that tests the server that was built last. If the browser cannot be installed, reports that instead.
pub fn stage(report: &mut Report) -> Option<(&'static str, Command)> {
    let name = "dashboard in Chromium";
    let modules = install()
        .map_err(|error| report.stage(name, || Outcome::missing(error)))
        .ok()?;
    let mut node = Command::new("node");
    node.args(["--test", "--test-reporter=spec", "tests/dashboard/dashboard.test.mjs"]);
    node.env("FERRITE", workspace::binary(Profile::Dev, "ferrite"));
    node.env("NODE_PATH", modules).current_dir(workspace::root());
    Some((name, node))
}
