//! `cluster remedies`: runs the cases of `tests/cluster/tests/suite/remedies`.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

use super::{RELEASES, build_released};
use crate::stage::{self, Report};
use crate::test::output;
use crate::workspace::{self, CLUSTER_TESTS, Profile};

/// Uses the debug build, because only that has the short timers.
pub fn run(args: &super::Args, only: &[String], seconds: u32) -> Result<bool> {
    ensure!(!args.rocksdb, "the test of remedies does not support --rocksdb");
    let cases = select(only)?;
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    let (mut test, mut report) = (suite(), Report::new("cluster"));
    test.envs(releases_for(&cases)?).arg("--exact").args(cases);
    loop {
        output::stage(&mut report, "remedies", &mut test);
        if report.has_failed() || report.duration().as_secs() >= u64::from(seconds) {
            return Ok(report.finish());
        }
    }
}

fn suite() -> Command {
    let mut test = workspace::cargo(&["test", "--locked", "--package", CLUSTER_TESTS, "--test", "suite"]);
    test.args(Profile::Dev.flags()).args(["--", "--include-ignored"]);
    test
}

/// Returns the cases whose names contain one of `only`, or all if that is empty.
fn select(only: &[String]) -> Result<Vec<String>> {
    let listed = suite().args(["--list", "remedies::"]).stderr(Stdio::inherit()).output()?;
    ensure!(listed.status.success(), "cannot list the cases");
    let listed = String::from_utf8(listed.stdout)?;
    let mut cases = Vec::from_iter(
        listed
            .lines()
            .filter_map(|line| line.strip_suffix(": test"))
            .map(str::to_owned),
    );
    // Without a name, the test binary would run every test that it has.
    ensure!(!cases.is_empty(), "the test binary lists no case:\n{listed}");
    for name in only {
        let has_match = cases.iter().any(|case| case.contains(name));
        ensure!(has_match, "no case matches {name:?}:\n{}", cases.join("\n"));
    }
    cases.retain(|case| only.is_empty() || only.iter().any(|name| case.contains(name)));
    Ok(cases)
}

/// Returns the environment variables that name the released binaries which `cases` start. Builds those that are not set.
fn releases_for(cases: &[String]) -> Result<Vec<(&'static str, PathBuf)>> {
    let ([(_, first), .., (_, last)], target) = (RELEASES, workspace::cache().join("released-target"));
    let mut binaries = Vec::new();
    for (name, variable, commit) in [
        ("pd_outdated", "FERRITE_FIRST_RELEASE", first),
        ("mixed_versions", "FERRITE_RELEASED", last),
    ] {
        if cases.iter().any(|case| case.ends_with(name)) {
            let binary = workspace::file_from_env(variable)?.map_or_else(|| build_released(commit, &target), Ok)?;
            binaries.push((variable, binary));
        }
    }
    if target.exists() {
        std::fs::remove_dir_all(&target)?;
    }
    Ok(binaries)
}
