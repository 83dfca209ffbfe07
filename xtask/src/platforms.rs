//! `platform`: the checks for Arm and macOS that an x86 Linux machine can do.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::stage::{self, Outcome, Report};
use crate::target::{Build, Target};
use crate::test::{binary, output};
use crate::workspace::{self, Profile};
use crate::{rustc, system};

const APPLE_SILICON: &str = "aarch64-apple-darwin";
const APPLE_CLIENTS: [&str; 4] = [
    "ferrite-client",
    "ferrite-client-python",
    "ferrite-client-node",
    "ferrite-client-java",
];
const SERVER: &str = "ferrite-server";
/// The capabilities that the POSIX path does not use. Their tests skip on it.
const POSIX_SKIPS: &str = "linux-path,io-uring,page-eviction,nowait-reads";

/// Test the Arm server under emulation, test the code for macOS on Linux, or type-check for macOS.
#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    platform: Platform,
}

#[derive(clap::Subcommand)]
enum Platform {
    /// Run the Arm server under qemu-user with 64 KiB pages: on every release's data, and in a cluster with two x86 stores.
    Arm {
        /// An Arm binary, such as that of `dist --target aarch64-unknown-linux-gnu` [default: a new debug build].
        #[arg(long)]
        ferrite: Option<PathBuf>,
    },
    /// Run `cargo check` for Apple Silicon, on the server with its tests and on the Rust, Python, Node and Java clients.
    Apple,
    /// Run `cargo test` on the POSIX path, which macOS uses instead of Linux's system calls.
    Posix,
}

pub fn run(args: &Args) -> Result<bool> {
    let mut report = Report::new("platform");
    match &args.platform {
        Platform::Arm { ferrite } => arm(&mut report, ferrite.as_deref())?,
        Platform::Apple => {
            system::ensure()?;
            report.command("server and tests", apple_check(&[])?.args(["--all-targets", "--keep-going"]));
            report.command("clients", &mut apple_check(&APPLE_CLIENTS)?);
        }
        Platform::Posix => {
            system::ensure_with(&[("ps", "procps")])?;
            report.command("tests", &mut posix_tests());
        }
    }
    Ok(report.finish())
}

fn arm(report: &mut Report, named: Option<&Path>) -> Result<()> {
    let (profile, target) = (Profile::Dev, Target::Arm);
    ensure!(!target.is_host(), "this is an Arm machine; run `cargo xtask test` instead");
    system::ensure_with(target.needs())?;
    let build = Build { profile, target };
    if named.is_none() {
        stage::must(&mut build.cargo(&[SERVER])?)?;
    }
    let binary = named.map_or_else(|| build.file("ferrite"), Path::to_owned);
    let dir = workspace::empty_dir(target.dir().join("emulated"))?;
    fs::copy(&binary, dir.join("ferrite")).with_context(|| format!("copy {}", binary.display()))?;
    let server = target.runnable(&dir.join("ferrite"))?;
    stage::must(Command::new(&server).arg("--version"))?;
    report.stage("64 KiB pages", || check_page_size(&server));
    let mut tests = suite(SERVER)?;
    tests.args(["compat::", "--test-threads=1"]).env("FERRITE_BIN", &server);
    output::stage(report, "data of every release", &mut tests);
    let mut tests = suite(workspace::CLUSTER_TESTS)?;
    tests.args(["architectures::", "--ignored", "--nocapture"]);
    tests.env("FERRITE_OTHER_ARCHITECTURE", &server);
    output::stage(report, "cluster with two x86 stores", &mut tests);
    Ok(())
}

/// Asks the emulated process's loader, because newer versions of QEMU ignore the setting.
fn check_page_size(server: &Path) -> Result<Outcome> {
    let vector = stage::output(Command::new(server).arg("--version").env("QEMU_SET_ENV", "LD_SHOW_AUXV=1"))?;
    let size = vector.lines().find_map(|line| line.strip_prefix("AT_PAGESZ:"));
    Ok(match size.context("the loader reported no page size")?.trim() {
        "65536" => Outcome::Passed,
        bytes => Outcome::Skipped(format!(
            "this QEMU emulates pages of {bytes} bytes; Debian 12's version 7.2 works"
        )),
    })
}

/// Builds a package's integration tests, and returns their program. Under `cargo test`, they would start the host's server.
fn suite(package: &str) -> Result<Command> {
    let built = binary::build(&[&["--test=suite", "--package", package], Profile::Dev.flags()].concat())?;
    let suite = built.first().with_context(|| format!("cargo built no tests of {package}"))?;
    Ok(suite.command())
}

/// Without `packages`, it checks the default members.
fn apple_check(packages: &[&str]) -> Result<Command> {
    let mut cargo = workspace::cargo(&["check", "--locked"]);
    cargo.args(packages.iter().map(|name| format!("--package={name}")));
    rustc::set_target(&mut cargo, APPLE_SILICON, &[])?;
    // These settings replace the build scripts that compile C, which would require Apple's SDK.
    let ring = stage::output(&mut workspace::cargo(&["pkgid", "ring"]))?;
    let (_, version) = ring.trim().rsplit_once('@').context("cargo printed no version of ring")?;
    for library in [&format!("ring_core_{}_", version.replace('.', "_")), "lz4", "zstd"] {
        cargo.arg(format!("--config=target.{APPLE_SILICON}.{library}.rustc-link-lib=[]"));
    }
    // The other build scripts get a compiler and an archiver that do nothing.
    cargo.envs(["CC", "AR"].map(|tool| (format!("{tool}_{}", APPLE_SILICON.replace('-', "_")), "true")));
    Ok(cargo)
}

fn posix_tests() -> Command {
    let mut cargo = workspace::cargo(&["test", "--locked", "--no-fail-fast", "--quiet", "--features=posix"]);
    if let Ok(expected) = std::env::var(testkit::EXPECTED_SKIPS) {
        cargo.env(testkit::EXPECTED_SKIPS, format!("{expected},{POSIX_SKIPS}"));
    }
    cargo
}
