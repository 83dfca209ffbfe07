//! Installs development tools from conda-forge, PyPI, npm, Maven and Go modules into the cache directory.
//!
//! Versions are pinned, so that a new release of a tool cannot fail an old commit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::{needs, stage, system, workspace};

pub const MYPY: &str = "mypy==2.5.0";
pub const PYTEST: &str = "pytest==9.2.0";
pub const RUFF: &str = "ruff==0.17.9";
pub const TWINE: &str = "twine==7.0.0";
pub const WHEEL: &str = "wheel==0.48.0";

/// Returns the cache directory `name`. Runs `install` on it first, unless it holds a complete installation of `version`.
pub fn cached(name: &str, version: &str, install: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let dir = workspace::cache().join("tools").join(name);
    fill_once(&dir, version, install).with_context(|| format!("install {name}"))?;
    Ok(dir)
}

/// Runs `fill`, which creates `dir`, unless an earlier call with the same `version` has finished.
pub fn fill_once(dir: &Path, version: &str, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    fs::create_dir_all(dir)?;
    // All checkouts share the cache.
    let lock = fs::File::create(dir.with_extension("lock"))?;
    lock.lock()?;
    let stamp = dir.join(".version");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == version) {
        return Ok(());
    }
    fs::remove_dir_all(dir)?;
    fill(dir)?;
    Ok(fs::write(stamp, version)?)
}

/// Returns `program` from the conda-forge package `spec`.
pub fn conda(program: &str, spec: &str) -> Result<PathBuf> {
    Ok(conda_prefix(program, spec)?.join("bin").join(program))
}

/// Returns the cache directory `name`, in which the conda-forge package `spec` is installed.
pub fn conda_prefix(name: &str, spec: &str) -> Result<PathBuf> {
    cached(name, spec, |dir| {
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
    })
}

/// Returns the `bin` directory of a virtual environment with `requirements`, given in the format of `requirements.txt`.
pub fn python(name: &str, requirements: &str) -> Result<PathBuf> {
    python_with(Path::new("python3"), name, requirements)
}

/// Like [`python`], for another interpreter.
pub fn python_with(interpreter: &Path, name: &str, requirements: &str) -> Result<PathBuf> {
    system::ensure_with(&[needs::VENV])?;
    let version = stage::output(Command::new(interpreter).arg("--version"))? + requirements;
    let dir = cached(name, &version, |dir| {
        stage::must(Command::new(interpreter).args(["-m", "venv"]).arg(dir))?;
        let file = dir.join("requirements.txt");
        fs::write(&file, requirements)?;
        let mut pip = Command::new(dir.join("bin/pip"));
        // Python later compiles the few modules that are imported.
        pip.args(["install", "--quiet", "--disable-pip-version-check", "--no-compile"]);
        stage::must(pip.arg("-r").arg(file))
    })?;
    Ok(dir.join("bin"))
}

/// Returns a directory whose `node_modules` contains `packages`.
pub fn npm(name: &str, packages: &[&str]) -> Result<PathBuf> {
    cached(name, &packages.join(" "), |dir| {
        system::ensure_with(needs::NPM)?;
        let mut npm = Command::new("npm");
        npm.args(["install", "--no-audit", "--no-fund", "--loglevel", "error", "--prefix"]);
        stage::must(npm.arg(dir).args(packages))
    })
}

/// Returns a jar with JUnit and its console launcher.
pub fn junit() -> Result<PathBuf> {
    let artifact = "org.junit.platform:junit-platform-console-standalone:6.1.3";
    let dir = cached("junit", artifact, |dir| {
        fs::create_dir_all(dir)?;
        let mut mvn = Command::new("mvn");
        mvn.args([
            "-B",
            "-ntp",
            "-q",
            "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy",
        ]);
        mvn.arg(format!("-Dartifact={artifact}")).arg("-Dmdep.stripVersion=true");
        stage::must(mvn.arg(format!("-DoutputDirectory={}", dir.display())).current_dir(dir))
    })?;
    Ok(dir.join("junit-platform-console-standalone.jar"))
}

/// Returns a cargo subcommand's program in exactly `version`: the user's, or else that of conda-forge.
pub fn cargo_tool(name: &str, version: &str) -> Result<PathBuf> {
    let installed = stage::output(Command::new(name).arg("--version"));
    if installed.is_ok_and(|line| line.split_whitespace().nth(1) == Some(version)) {
        return Ok(name.into());
    }
    conda(name, &format!("{name}={version}"))
}

/// Returns cargo-about, which conda-forge lacks. Its first use builds it.
pub fn cargo_about() -> Result<PathBuf> {
    let version = "0.9.3";
    let dir = cached("cargo-about", version, |dir| {
        let mut install = Command::new("cargo");
        install.args(["install", "--locked", "--quiet", "--features=cli", "cargo-about"]);
        // The full optimization takes longer than it saves.
        install.envs([("CARGO_PROFILE_RELEASE_OPT_LEVEL", "1"), ("CARGO_PROFILE_RELEASE_LTO", "off")]);
        install.args(["--version", version, "--root"]).arg(dir);
        stage::must(install.env_remove("CARGO_TARGET_DIR"))
    })?;
    Ok(dir.join("bin/cargo-about"))
}

/// Returns lychee, which checks links.
pub fn lychee() -> Result<PathBuf> {
    conda("lychee", "lychee=0.23.0")
}

/// Returns a `go` that builds our Go modules.
pub fn go() -> Result<PathBuf> {
    system::ensure_with(&[needs::GO])?;
    Ok("go".into())
}

/// Installs the S3 server of the backup tests. [`workspace::configure`] passes its path to them. Debian 12's rclone lacks
/// `serve s3`.
pub fn s3_server() -> Result<PathBuf> {
    conda("rclone", "rclone=1.73.3")
}

/// Installs the emulator of Azure for the slow backup tests. [`workspace::configure`] passes its path to them.
pub fn azurite() -> Result<PathBuf> {
    npm("azurite", &["azurite@3.38.0"])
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
            let result = fill_once(&cache.path().join("tool"), version, |dir| {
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
