//! Builds the wheel and the npm package that contain `ferrite`. Each is tested beside the client's package, with the test that
//! the client's page shows.

use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::{VERSION, copy, write};
use crate::bindings::{Language, fixtures};
use crate::wheel::{self, Wheel};
use crate::{npm, stage, tools, workspace};

const WHEEL: Wheel = Wheel {
    name: "ferrite_server",
    metadata: "Summary: The server and command line of Ferrite, a transactional key-value database\n",
    python: "py3-none",
    entry_points: "",
};

/// Builds the package of `language` in `out`, if it has one. `client` is the package of its client.
pub fn make_and_try(language: Language, server: &Path, client: PathBuf, out: &Path) -> Result<()> {
    let sandbox = workspace::empty_dir(workspace::target().join("dist-test"))?;
    let mut test = match language {
        Language::Python => python(server, client, out, &sandbox)?,
        Language::Node => node(server, client, out, &sandbox)?,
        Language::C | Language::Cpp | Language::Java => return Ok(()),
    };
    test.arg(fixtures::write_example(language, &sandbox)?);
    stage::must(test.current_dir(&sandbox).env_remove("FERRITE_BIN"))?;
    Ok(std::fs::remove_dir_all(sandbox)?)
}

fn python(server: &Path, client: PathBuf, out: &Path, sandbox: &Path) -> Result<Command> {
    let tree = sandbox.join("package");
    copy(server, &WHEEL.scripts(&tree).join("ferrite"))?;
    let bin = wheel::install(&[WHEEL.pack(&tree, server, out)?, client], &sandbox.join("venv"))?;
    stage::must(Command::new(bin.join("ferrite")).arg("--version"))?;
    let mut pip = Command::new(bin.join("pip"));
    stage::must(pip.args(["install", "--quiet", "--disable-pip-version-check", tools::PYTEST]))?;
    Ok(Command::new(bin.join("pytest")))
}

fn node(server: &Path, client: PathBuf, out: &Path, sandbox: &Path) -> Result<Command> {
    let tree = sandbox.join("package");
    let manifest = serde_json::json!({
        "name": "ferrite-server",
        "version": VERSION,
        "description": "The server and command line of Ferrite, a transactional key-value database",
        "license": "Apache-2.0",
        "bin": { "ferrite": "bin/ferrite" },
        "os": ["linux"],
        "cpu": [ARCH.replace("x86_64", "x64").replace("aarch64", "arm64")],
        "libc": ["glibc"],
    });
    write(&tree.join("package.json"), &format!("{manifest:#}\n"))?;
    copy(server, &tree.join("bin/ferrite"))?;
    copy(&workspace::root().join("LICENSE"), &tree.join("LICENSE"))?;
    npm::install(&[npm::pack(&tree, out)?, client], sandbox)?;
    stage::must(Command::new(sandbox.join("node_modules/.bin/ferrite")).arg("--version"))?;
    Ok(Command::new("node"))
}
