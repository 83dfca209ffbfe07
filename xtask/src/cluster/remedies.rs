//! `cluster remedies`: runs the cases of `tests/cluster/tests/suite/remedies`.

use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

use super::releases::{self, PREVIOUS, RELEASED};
use crate::stage::{self, Report};
use crate::test::output;
use crate::workspace::{self, CLUSTER_TESTS, Profile};

/// Uses the debug build, because only that has the short timers.
pub fn run(only: &[String], seconds: u32) -> Result<bool> {
    let cases = select(only)?;
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    let (mut test, mut report) = (suite(), Report::new("cluster"));
    if cases.iter().any(|case| case.ends_with("mixed_versions")) {
        test.env(RELEASED, &releases::binaries(&[PREVIOUS])?[0]);
    }
    test.arg("--exact").args(cases);
    loop {
        output::stage(&mut report, "remedies", &mut test);
        if report.has_failed() || report.duration().as_secs() >= u64::from(seconds) {
            return Ok(report.finish());
        }
    }
}

fn suite() -> Command {
    let mut test = releases::suite(CLUSTER_TESTS);
    test.arg("--include-ignored");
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
