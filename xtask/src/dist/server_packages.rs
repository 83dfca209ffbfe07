//! Builds the wheel and the npm package that contain `ferrite`. Each is tested beside the client's package, with the test that
//! the client's page shows.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::{VERSION, copy, write};
use crate::bindings::{Language, fixtures};
use crate::target::Target;
use crate::wheel::{self, Wheel};
use crate::{npm, stage, tools, workspace};

const WHEEL: Wheel = Wheel {
    name: "ferrite_server",
    metadata: "Summary: The server and command line of Ferrite, a transactional key-value database\n",
    python: "py3-none",
    entry_points: "",
};

/// Builds the package of `language` in `out`, if it has one. `client` is the package of its client.
/// Another architecture's package is not tested.
pub fn make_and_try(language: Language, target: Target, server: &Path, client: PathBuf, out: &Path) -> Result<()> {
    let sandbox = workspace::empty_dir(workspace::target().join("dist-test"))?;
    let tree = sandbox.join("package");
    let package = match language {
        Language::Python => make_wheel(target, server, &tree, out)?,
        Language::Node => make_npm_package(target, server, &tree, out)?,
        Language::C | Language::Cpp | Language::Java => return Ok(()),
    };
    if target.is_host() {
        let install = if language == Language::Python {
            install_wheels
        } else {
            install_npm_packages
        };
        let mut test = install(&[package, client], &sandbox)?;
        test.arg(fixtures::write_example(language, &sandbox)?).current_dir(&sandbox);
        stage::must(test.env_remove("FERRITE_BIN").env_remove(fixtures::RUNNING_SERVER))?;
    }
    Ok(std::fs::remove_dir_all(sandbox)?)
}

fn make_wheel(target: Target, server: &Path, tree: &Path, out: &Path) -> Result<PathBuf> {
    copy(server, &WHEEL.scripts(tree).join("ferrite"))?;
    WHEEL.pack(tree, server, target, out)
}

/// Returns the test runner.
fn install_wheels(packages: &[PathBuf], sandbox: &Path) -> Result<Command> {
    let bin = wheel::install(packages, &sandbox.join("venv"))?;
    stage::must(Command::new(bin.join("ferrite")).arg("--version"))?;
    let mut pip = Command::new(bin.join("pip"));
    stage::must(pip.args(["install", "--quiet", "--disable-pip-version-check", tools::PYTEST]))?;
    Ok(Command::new(bin.join("pytest")))
}

fn make_npm_package(target: Target, server: &Path, tree: &Path, out: &Path) -> Result<PathBuf> {
    let manifest = serde_json::json!({
        "name": "ferrite-server",
        "version": VERSION,
        "description": "The server and command line of Ferrite, a transactional key-value database",
        "license": "Apache-2.0",
        "bin": { "ferrite": "bin/ferrite" },
        "libc": ["glibc"],
    });
    write(&tree.join("package.json"), &format!("{manifest:#}\n"))?;
    copy(server, &tree.join("bin/ferrite"))?;
    copy(&workspace::root().join("LICENSE"), &tree.join("LICENSE"))?;
    npm::pack(tree, target, out)
}

/// Returns the test runner.
fn install_npm_packages(packages: &[PathBuf], sandbox: &Path) -> Result<Command> {
    npm::install(packages, sandbox)?;
    stage::must(Command::new(sandbox.join("node_modules/.bin/ferrite")).arg("--version"))?;
    Ok(Command::new("node"))
}
