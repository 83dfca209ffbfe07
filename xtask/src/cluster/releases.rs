//! `cluster upgrade` and `cluster fixtures`: the binaries of the releases, and the tests that run them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::stage::{self, Report};
use crate::test::output;
use crate::tools;
use crate::workspace::{self, CLUSTER_TESTS, Profile};

/// For xtask, it names a directory with `VERSION/ferrite`. For the tests, it names one binary.
pub const RELEASED: &str = "FERRITE_RELEASED";

/// The releases and their commits, in ascending order.
const RELEASES: [(&str, &str); 6] = [
    ("0.1.0", "c9b6826"),
    ("0.2.0", "5c103c48"),
    ("0.3.0", "616ad68f"),
    ("0.4.0", "3e24feb0"),
    ("0.5.0", "1843cf32"),
    ("0.6.0", "a13f7ed2"),
];
pub const PREVIOUS: &str = RELEASES[RELEASES.len() - 1].0;

pub fn upgrade(only: &[String]) -> Result<bool> {
    let releases = match only {
        [] => RELEASES.map(|(release, _)| release).to_vec(),
        _ => only.iter().map(String::as_str).collect(),
    };
    let (binaries, mut report) = (binaries(&releases)?, Report::new("cluster"));
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    for (release, binary) in releases.into_iter().zip(binaries) {
        let mut test = suite(CLUSTER_TESTS);
        test.args(["--include-ignored", "upgrade::older::"]).env(RELEASED, binary);
        if release == PREVIOUS {
            test.args(["upgrade::rolling::", "upgrade::rollback::"]);
        }
        output::stage(&mut report, &format!("upgrade from {release}"), &mut test);
    }
    Ok(report.finish())
}

pub fn write_fixtures() -> Result<bool> {
    let dir = workspace::root().join("tests/releases").join(env!("CARGO_PKG_VERSION"));
    ensure!(
        !dir.exists(),
        "{} exists, and a release's fixtures never change; delete it only if it is not committed yet",
        dir.display()
    );
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    std::fs::create_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
    let (mut test, mut report) = (suite("ferrite-server"), Report::new("cluster"));
    test.args(["--ignored", "::write_fixtures"]);
    test.env(RELEASED, workspace::binary(Profile::Dev, "ferrite"));
    output::stage(&mut report, "fixtures", &mut test);
    Ok(report.finish())
}

/// Returns the `ferrite` of each of `releases`. Those that are built share their compiled dependencies.
pub fn binaries(releases: &[&str]) -> Result<Vec<PathBuf>> {
    let target = workspace::cache().join("released-target");
    let find = |release: &&str| {
        let known = RELEASES.iter().find(|(version, _)| version == release);
        let (_, commit) = known.with_context(|| format!("{release} is not a release; name one up to {PREVIOUS}"))?;
        let Some(dir) = std::env::var_os(RELEASED) else {
            return build_released(commit, &target);
        };
        let binary = std::path::absolute(dir)?.join(release).join("ferrite");
        ensure!(
            binary.is_file(),
            "{} is not a file; let {RELEASED} name a directory with VERSION/ferrite, or unset it",
            binary.display()
        );
        Ok(binary)
    };
    let binaries = releases.iter().map(find).collect::<Result<_>>()?;
    if target.exists() {
        std::fs::remove_dir_all(&target)?;
    }
    Ok(binaries)
}

/// Returns the command for the integration tests of `package`. Further arguments go to the test binary.
pub fn suite(package: &str) -> Command {
    let mut test = workspace::cargo(&["test", "--locked", "--package", package]);
    test.args(["--test", "suite"]).args(Profile::Dev.flags()).arg("--");
    test
}

/// Builds the released `ferrite` in the cache, where this checkout's cargo configuration does not apply.
fn build_released(commit: &str, target: &Path) -> Result<PathBuf> {
    let dir = tools::cached(&format!("ferrite-released-{commit}"), commit, |dir| {
        let source = workspace::empty_dir(dir.join("source"))?;
        let archive = source.join("source.tar");
        workspace::git(&["archive", "--output", &archive.to_string_lossy(), commit])
            .context("export the release; fetch the full git history or set FERRITE_RELEASED")?;
        // With the commit's modification times, cargo would take the crates of the previous release for current.
        stage::must(Command::new("tar").arg("-xmf").arg(archive).current_dir(&source))?;
        let mut build = workspace::cargo(&["build", "--locked", "--package", "ferrite-server"]);
        // The releases optimize every dependency, which takes most of their build time.
        for setting in ["opt-level=0", "debug=false", "incremental=false", "package.\"*\".opt-level=0"] {
            build.args(["--config", &format!("profile.dev.{setting}")]);
        }
        stage::must(build.current_dir(&source).env("CARGO_TARGET_DIR", target))?;
        std::fs::copy(target.join("debug/ferrite"), dir.join("ferrite"))?;
        Ok(std::fs::remove_dir_all(source)?)
    })?;
    Ok(dir.join("ferrite"))
}
