//! Installs development tools from conda-forge, PyPI and npm into the cache directory.
//!
//! Versions are pinned, so that a new release of a tool cannot fail an old commit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::{needs, stage, system, workspace};

pub const MATURIN: &str = "maturin>=1.9.4,<2";
pub const MYPY: &str = "mypy==2.4.1";
pub const RUFF: &str = "ruff==0.17.5";

/// Returns the cache directory `name`. Runs `install` on it first, unless it holds a complete installation of `version`.
pub fn cached(name: &str, version: &str, install: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let dir = workspace::cache().join("tools").join(name);
    install_once(&dir, version, install).with_context(|| format!("install {name}"))?;
    Ok(dir)
}

fn install_once(dir: &Path, version: &str, install: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    fs::create_dir_all(dir)?;
    // All checkouts share the cache.
    let lock = fs::File::create(dir.with_extension("lock"))?;
    lock.lock()?;
    let stamp = dir.join(".version");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == version) {
        return Ok(());
    }
    fs::remove_dir_all(dir)?;
    install(dir)?;
    Ok(fs::write(stamp, version)?)
}

/// Returns `program` from the conda-forge package `spec`.
pub fn conda(program: &str, spec: &str) -> Result<PathBuf> {
    let dir = cached(program, spec, |dir| {
        ensure!(system::has("micromamba"), "micromamba is not installed");
        let mut create = Command::new("micromamba");
        create.args([
            "create",
            "--quiet",
            "--yes",
            "--override-channels",
            "--channel",
            "conda-forge",
        ]);
        stage::must(create.arg("--prefix").arg(dir).arg(spec))
    })?;
    Ok(dir.join("bin").join(program))
}

/// Returns the `bin` directory of a virtual environment with `requirements`, given in the format of `requirements.txt`.
pub fn python(name: &str, requirements: &str) -> Result<PathBuf> {
    let dir = cached(name, requirements, |dir| {
        system::ensure_with(&[needs::VENV])?;
        stage::must(Command::new("python3").args(["-m", "venv"]).arg(dir))?;
        let file = dir.join("requirements.txt");
        fs::write(&file, requirements)?;
        let mut pip = Command::new(dir.join("bin/pip"));
        stage::must(
            pip.args(["install", "--quiet", "--disable-pip-version-check", "-r"])
                .arg(file),
        )
    })?;
    Ok(dir.join("bin"))
}

/// Returns a directory whose `node_modules` contains `packages`.
pub fn npm(name: &str, packages: &[&str]) -> Result<PathBuf> {
    cached(name, &packages.join(" "), |dir| {
        system::ensure_with(&[("npm", "npm")])?;
        let mut npm = Command::new("npm");
        npm.args(["install", "--no-audit", "--no-fund", "--loglevel", "error", "--prefix"]);
        stage::must(npm.arg(dir).args(packages))
    })
}

/// Returns a `go` of version 1.21 or later, which downloads the toolchain that a module requires.
pub fn go() -> Result<PathBuf> {
    let is_recent = || stage::output(Command::new("go").args(["env", "GOTOOLCHAIN"])).is_ok_and(|value| !value.trim().is_empty());
    if !is_recent() {
        if system::has("micromamba") {
            return conda("go", "go-nocgo>=1.21");
        }
        system::ensure_with(&[("go", "golang-go")])?;
        ensure!(is_recent(), "Go 1.21 or later is required; install it from https://go.dev/dl");
    }
    Ok("go".into())
}

/// Returns go-tpc, which loads and runs TPC-C.
pub fn go_tpc() -> Result<PathBuf> {
    let module = "github.com/pingcap/go-tpc/cmd/go-tpc@v1.0.7";
    let install = |dir: &Path| stage::must(Command::new(go()?).args(["install", module]).env("GOBIN", dir));
    Ok(cached("go-tpc", module, install)?.join("go-tpc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_installation_of_the_same_version_is_reused() {
        let cache = tempfile::tempdir().unwrap();
        let installs = |version: &str, succeeds: bool| {
            let mut ran = false;
            let result = install_once(&cache.path().join("tool"), version, |dir| {
                ran = true;
                fs::create_dir(dir)?;
                ensure!(succeeds, "download failed");
                Ok(())
            });
            assert_eq!(result.is_ok(), succeeds);
            ran
        };
        assert!(installs("1", false));
        assert!(installs("1", true));
        assert!(!installs("1", true));
        assert!(installs("2", true));
    }
}
