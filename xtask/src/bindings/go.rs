//! Builds and tests the Go client. It speaks HTTP, so unlike a [`Language`](super::Language) it has no library to package.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::languages;
use crate::stage::{self, Outcome};
use crate::tools;
use crate::workspace::{self, Profile};

/// `cargo xtask lint` runs vet.
const TEST: [&str; 3] = ["test", "-race", "-vet=off"];

/// The directories of the toolchain that builds the client.
pub struct Toolchain {
    pub bin: PathBuf,
    pub cache: PathBuf,
}

pub fn toolchain() -> Result<Toolchain> {
    let lines = stage::output(go()?.args(["env", "GOROOT", "GOCACHE"]))?;
    let (root, cache) = lines.trim().split_once('\n').context("`go env` prints two lines")?;
    std::fs::create_dir_all(cache)?;
    Ok(Toolchain {
        bin: PathBuf::from(root).join("bin"),
        cache: cache.into(),
    })
}

/// Returns the command that compiles the tests into Go's cache, if Go is installed.
pub fn compile_tests() -> Option<Command> {
    let mut go = go().ok()?;
    go.args(TEST).args(["-c", "-o", "/dev/null"]);
    Some(go)
}

/// Returns the path of the program for the conformance cases and the tuples.
pub(super) fn runner(profile: Profile) -> PathBuf {
    languages::out(profile).join("go/runner")
}

/// Builds the runner, and the driver of `bench interfaces`.
pub fn build(profile: Profile) -> Result<()> {
    let to = languages::out(profile).join("go/");
    stage::must(
        go()?
            .args(["build", "-o"])
            .arg(to)
            .args(["./internal/runner", "./internal/interfaces"]),
    )
}

/// Returns the argument that names the driver of `bench interfaces`.
pub fn driver(profile: Profile) -> String {
    format!("--runner=go={}", runner(profile).with_file_name("interfaces").display())
}

pub(super) fn build_booking(program: &Path) -> Result<()> {
    let module = workspace::root().join("examples/go");
    stage::must(go()?.current_dir(module).args(["build", "-o"]).arg(program))
}

pub(super) fn test(profile: Profile) -> Result<Outcome> {
    let mut go = go()?;
    // Most tests wait for a server of their own.
    go.args(TEST).args(["-count=1", "-parallel=4"]);
    go.env("FERRITE_BIN", workspace::binary(profile, "ferrite"));
    stage::run(go.env_remove("FERRITE_TEST_ENDPOINT"))
}

fn go() -> Result<Command> {
    let mut go = Command::new(tools::go()?);
    go.current_dir(workspace::root().join("bindings/go"));
    Ok(go)
}
