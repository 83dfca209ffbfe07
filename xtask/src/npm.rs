//! Packs and installs npm packages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::stage;

/// Packs the package in `tree` into the directory `to`, and returns the archive.
pub fn pack(tree: &Path, to: &Path) -> Result<PathBuf> {
    let mut npm = Command::new("npm");
    npm.args(["pack", "--loglevel", "error", "--pack-destination"]).arg(to);
    Ok(to.join(stage::output(npm.current_dir(tree))?.trim()))
}

/// Makes the empty directory `project` a project with only `archives`.
pub fn install(archives: &[PathBuf], project: &Path) -> Result<()> {
    fs::write(project.join("package.json"), "{ \"private\": true }\n")?;
    let mut npm = Command::new("npm");
    npm.args(["install", "--offline", "--no-audit", "--no-fund", "--loglevel", "error"]);
    stage::must(npm.args(archives).current_dir(project))
}
