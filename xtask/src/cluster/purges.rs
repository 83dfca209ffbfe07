//! `cluster purges`: the build cache and the thumbnail service under their model of purges.

use anyhow::{Result, ensure};

use crate::stage::{self, Report};
use crate::test::output;
use crate::workspace::{self, Profile};
use crate::{needs, seed, system};

/// Each service with its integration tests.
const SERVICES: [(&str, &str); 2] = [("ferrite-build-cache", "suite"), ("ferrite-thumbnails", "thumbnails")];

pub fn needs() -> Vec<needs::Need> {
    let of_service = |(package, _)| [needs::of_build(package), &needs::of_tests(package)].concat();
    [SERVICES.map(of_service).concat(), needs::DISKS.to_vec()].concat()
}

pub fn run(args: &super::Args, seconds: u32) -> Result<bool> {
    ensure!(system::is_root(), "full disks require root");
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    let mut report = Report::new("cluster");
    let seed = seed::choose(&mut report, args.seed.map(u64::from));
    for (package, tests) in SERVICES {
        let mut test = workspace::cargo(&["test", "--locked", "--package", package, "--package", workspace::FEATURES]);
        test.args([
            "--test",
            tests,
            "--",
            "--include-ignored",
            "model::what_was_purged_stays_purged",
        ])
        .env("PURGE_MODEL_SEED", seed.to_string())
        .env("PURGE_MODEL_SECONDS", seconds.to_string());
        output::stage(&mut report, package, &mut test);
    }
    Ok(report.finish())
}
