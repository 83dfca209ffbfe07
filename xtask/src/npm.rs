//! Packs and installs npm packages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use serde_json::{Value, json};

use crate::dist::licenses::Contents;
use crate::target::Target;
use crate::{repository, stage};

/// Packs the package in `tree` into the directory `to`, and returns the archive. Its name lacks the architecture, so its
/// manifest makes npm reject it on any other than `target`.
pub fn pack(tree: &Path, contents: Contents, target: Target, to: &Path) -> Result<PathBuf> {
    contents.add_licenses(tree)?;
    let path = tree.join("package.json");
    let mut manifest: Value = serde_json::from_slice(&fs::read(&path)?)?;
    for (field, value) in [("os", "linux"), ("cpu", target.npm_arch())] {
        manifest[field] = json!([value]);
    }
    if let Some(url) = repository::url()? {
        manifest["repository"] = json!({ "type": "git", "url": format!("git+{url}.git") });
    }
    fs::write(path, format!("{manifest:#}\n"))?;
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
