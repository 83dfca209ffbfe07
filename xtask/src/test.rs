//! `test`: everything continuous integration runs by default.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::failures::Failures;
use crate::stage::{self, Outcome, Report};
use crate::workspace::{self, Profile};
use crate::{bindings, sim, system};

/// Seeds of the short simulation: enough for it to check that every dangerous moment was reached. The long one is `cargo xtask sim --seeds 1000`.
const SEEDS: &str = "200";
/// Seeds of transactions, whose lives are shorter. The long one is `cargo xtask sim txn --seeds 100000`.
const TXN_SEEDS: &str = "2000";
/// Seeds of regions that divide, merge and move: as many as it takes to reach every dangerous moment. The long one is `cargo xtask sim elastic --seeds 5000`.
const ELASTIC_SEEDS: &str = "300";

/// Run the tests: unit, property and integration tests, a short simulation, short chaos on real
/// processes, the clients of all languages with their examples.
///
/// Without arguments everything runs that continuous integration runs, on a fresh machine too (a
/// missing C compiler is installed, or the line to type is printed). Arguments go to `cargo test`
/// and run that part alone:
///
///   cargo xtask test -p ferrite-engine crash
///
/// Longer runs of the same things: `cargo xtask sim --seeds 1000`, `cargo xtask sim txn --seeds
/// 100000`, `cargo xtask sim elastic --seeds 5000`, `cargo xtask cluster kill9`, `cargo xtask cluster
/// power-cut`, `cargo xtask bindings test` (which checks types too). Others' clients:
/// `cargo xtask test --ecosystem`.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Real build tools against the build cache, all of them: what Debian and the registries have is installed first, once.
    #[arg(long)]
    clients: bool,
    /// TiKV's own clients for Go, Java and Python, as they are published, against clusters of ours; the first run fetches them.
    #[arg(long)]
    ecosystem: bool,
    /// Encoders of pictures that ordinary builds leave out: AVIF by rav1e, beside libaom and alone.
    #[arg(long)]
    rav1e: bool,
    /// Arguments of `cargo test`; with any, only that runs.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    cargo: Vec<String>,
}

pub fn run(args: &Args) -> Result<bool> {
    if args.clients {
        return clients();
    }
    if args.ecosystem {
        return ecosystem();
    }
    if args.rav1e {
        return rav1e();
    }
    match args.cargo.is_empty() {
        true => system::ensure_test()?,
        false => system::ensure()?,
    }
    let mut report = Report::new("test");
    if !args.cargo.is_empty() {
        report.command("cargo test", workspace::cargo(&["test", "--locked"]).args(&args.cargo));
        return Ok(report.finish());
    }
    let mut failures = Failures::default();
    report.stage("unit and integration", || {
        let mut tests = workspace::cargo(&["test", "--workspace", "--locked", "--no-fail-fast"]);
        failures.watch(&mut tests, &mut std::io::stdout().lock())
    });
    report.stage("simulation", || sim::stage(Profile::Dev, &["--seeds", SEEDS]));
    report.stage("simulation of transactions", || {
        sim::stage(Profile::Dev, &["txn", "--seeds", TXN_SEEDS])
    });
    report.stage("simulation of regions that move", || {
        sim::stage(Profile::Dev, &["elastic", "--seeds", ELASTIC_SEEDS])
    });
    bindings::short_test(&mut report)?;
    let is_well = report.finish();
    failures.tell();
    Ok(is_well)
}

/// Thumbnails with the other encoder of AVIF: read back by libaom, then a build that has no libaom.
fn rav1e() -> Result<bool> {
    system::ensure()?;
    let mut report = Report::new("test --rav1e");
    for (stage, only) in [("beside libaom", &[][..]), ("alone", &["--no-default-features"])] {
        let mut command = workspace::cargo(&["test", "--locked", "-p", "ferrite-thumbnails", "--features", "rav1e"]);
        report.command(stage, command.args(only).args(["--lib", "avif"]));
    }
    Ok(report.finish())
}

/// Each suite of `tests/ecosystem` starts the clusters that it wants, by the binary that `FERRITE` names.
fn ecosystem() -> Result<bool> {
    system::ensure_ecosystem()?;
    let mut report = Report::new("test --ecosystem");
    report.command("build", &mut workspace::build(Profile::Dev, &["ferrite-server"]));
    if report.has_failed() {
        return Ok(report.finish());
    }
    let out = workspace::target().join("ecosystem");
    let within = |language: &str, program: &Path| {
        let mut command = Command::new(program);
        command.current_dir(workspace::root().join("tests/ecosystem").join(language));
        command.env("FERRITE", workspace::binary(Profile::Dev, "ferrite"));
        command
    };
    report.command("go", within("go", "go".as_ref()).args(["test", "-count=1", "-v"]));
    let java = format!("-Dout={}", out.join("java").display());
    report.command("java", within("java", "mvn".as_ref()).args(["-B", "-ntp", &java, "test"]));
    report.stage("python", || {
        let environment = out.join("python");
        stage::must(Command::new("python3").args(["-m", "venv"]).arg(&environment))?;
        let python = || within("python", &environment.join("bin/python"));
        stage::must(python().args([
            "-m",
            "pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            "-r",
            "requirements.txt",
        ]))?;
        stage::run(python().args(["-B", "-m", "unittest", "-v"]))
    });
    Ok(report.finish())
}

/// Every build tool before the build cache.
fn clients() -> Result<bool> {
    system::ensure_clients()?;
    let mut report = Report::new("test --clients");
    let tests = workspace::root().join("services/build-cache/tests");
    let (tools, work) = (workspace::cache().join("tools/clients"), workspace::target().join("clients"));
    report.command("build", &mut workspace::build(Profile::Dev, &["ferrite-build-cache"]));
    let mut found = String::new();
    report.stage("build tools", || {
        let got = Command::new(tests.join("clients-install.sh"))
            .arg(tools)
            .stderr(Stdio::inherit())
            .output()?;
        found = String::from_utf8(got.stdout)?;
        Ok(if got.status.success() {
            Outcome::Passed
        } else {
            Outcome::Failed
        })
    });
    let mut clients = Command::new(tests.join("clients.sh"));
    clients.arg(workspace::binary(Profile::Dev, "ferrite-build-cache")).arg(work);
    clients.envs(found.lines().filter_map(|line| line.split_once('=')));
    report.command("clients", &mut clients);
    Ok(report.finish())
}
