//! `test`: the whole test suite, or a part of it.

mod clients;
mod dashboard;
mod docs;
mod helm;
pub mod output;

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::packages::{self, Package};
use crate::stage::{self, Report};
use crate::workspace::{self, Profile};
use crate::{bindings, codegen, dpdk, needs, sim, system, tools};

/// Each simulator workload, with enough seeds to reach all of its coverage sites. `feeds` would need 100 for that.
const SIMULATIONS: [(&str, &[&str], &str); 6] = [
    ("simulation: raw operations", &[], "200"),
    ("simulation: transactions", &["txn"], "2000"),
    ("simulation: splits, merges and moves", &["elastic"], "300"),
    ("simulation: combined features", &["combined"], "16"),
    ("simulation: change feeds", &["feeds"], "28"),
    ("simulation: overload", &["overload"], "16"),
];
const QUICK_SEEDS: &str = "4";
const NEXTEST: &str = "cargo-nextest=0.9.132";
/// The S3 server for the backup tests. Debian's version is too old to have one.
const RCLONE: &str = "rclone=1.73.3";

/// Run the tests.
///
/// Without arguments, runs what CI runs: all Rust tests, the simulator, the client bindings,
/// TiKV's Go client, the dashboard, and the commands in the README and the tutorials.
///
///   cargo xtask test --quick                  changed crates and a few simulator seeds
///   cargo xtask test -p ferrite-engine crash  passes the arguments to `cargo test`
///
/// As root on Debian or Ubuntu, missing system packages are installed. Otherwise the install
/// command is printed. The summary lists skipped tests. A filter that matches no test fails.
#[derive(clap::Args)]
#[command(
    verbatim_doc_comment,
    group(clap::ArgGroup::new("suite")),
    group(clap::ArgGroup::new("generated"))
)]
pub struct Args {
    /// Test the crates with uncommitted changes, or those of the last commit. Omits the chaos tests.
    #[arg(long, group = "suite")]
    quick: bool,
    /// With --quick, test the crates changed since this revision.
    #[arg(long, requires = "quick", value_name = "REVISION")]
    since: Option<String>,
    /// Install the prerequisites and build all tests, but run none.
    #[arg(long, group = "suite")]
    build: bool,
    /// Run the commands in these pages [default: the README and the tutorials].
    #[arg(long, group = "suite", num_args = 0.., value_name = "PAGE")]
    docs: Option<Vec<String>>,
    /// Test the dashboard in headless Chromium.
    #[arg(long, group = "suite")]
    dashboard: bool,
    /// Install the Helm chart into a local API server, and run its pods as processes.
    #[arg(long, group = "suite")]
    helm: bool,
    /// Run real build tools against the build cache.
    #[arg(long, group = "suite")]
    clients: bool,
    /// Run TiKV's published clients against Ferrite, and Redis libraries against its cache proxy [default: all].
    #[arg(long, group = "suite", num_args = 0.., value_name = "SUITE", value_parser = ["go", "java", "python", "redis"])]
    ecosystem: Option<Vec<String>>,
    /// Run SQL tests with TiDB on Ferrite. TIDB_SERVER must be the path of a tidb-server binary.
    #[arg(long, groups = ["suite", "generated"], num_args = 0..=1, value_name = "FILTER", default_missing_value = "")]
    tidb: Option<String>,
    /// Call every function of the coprocessor with boundary values.
    #[arg(long, groups = ["suite", "generated"])]
    functions: bool,
    #[command(flatten)]
    rounds: clients::Rounds,
    /// Test the optional rav1e AVIF encoder, with and without libaom.
    #[arg(long, group = "suite")]
    rav1e: bool,
    /// Test the cache proxy on DPDK's af_packet and af_xdp drivers, in network namespaces. Requires root.
    #[arg(long, group = "suite")]
    dpdk: bool,
    /// Arguments for `cargo test`.
    #[arg(group = "suite", trailing_var_arg = true, allow_hyphen_values = true)]
    cargo: Vec<String>,
}

pub fn run(args: &Args) -> Result<bool> {
    let mut report = Report::new("test");
    match args {
        Args { quick: true, .. } => quick(&mut report, args.since.as_deref())?,
        Args { build: true, .. } => build(&mut report)?,
        Args { docs: Some(pages), .. } => docs::build_and_run(&mut report, pages)?,
        Args { dashboard: true, .. } => dashboard::build_and_run(&mut report)?,
        Args { helm: true, .. } => helm::build_and_run(&mut report)?,
        Args { clients: true, .. } => clients::build_tools(&mut report)?,
        Args {
            ecosystem: Some(only), ..
        } => clients::ecosystem(&mut report, only)?,
        Args { tidb: Some(filter), .. } => clients::tidb(&mut report, filter, &args.rounds)?,
        Args { functions: true, .. } => clients::functions(&mut report, &args.rounds),
        Args { rav1e: true, .. } => rav1e(&mut report)?,
        Args { dpdk: true, .. } => dpdk::test(&mut report, ""),
        _ if args.cargo.is_empty() => everything(&mut report)?,
        _ => selection(&mut report, &args.cargo)?,
    }
    Ok(report.finish())
}

fn build(report: &mut Report) -> Result<()> {
    install_prerequisites(&packages::all()?)?;
    if workspace::in_ci() {
        // `check` runs next, and lints the feature only if DPDK is installed.
        dpdk::install()?;
    }
    report.command("build", &mut workspace::build_all());
    Ok(())
}

fn everything(report: &mut Report) -> Result<()> {
    build(report)?;
    if report.has_failed() {
        return Ok(());
    }
    rust_tests(report, &["--workspace"], "default");
    report.command(
        "doctests",
        &mut workspace::cargo(&["test", "--locked", "--workspace", "--doc", "--quiet"]),
    );
    for (name, workload, seeds) in SIMULATIONS {
        report.command(name, sim::command(Profile::Dev).args(workload).args(["--seeds", seeds]));
    }
    bindings::short_test(report);
    clients::go(report);
    dashboard::run(report);
    report.stage("command-line reference", codegen::check_cli);
    docs::run(report);
    dpdk::test(report, "af_packet");
    Ok(())
}

fn quick(report: &mut Report, since: Option<&str>) -> Result<()> {
    let changed = packages::changed(since)?;
    prepare(&changed)?;
    if changed.is_empty() {
        eprintln!("no crate has changed; use --since to compare with an earlier revision");
    } else {
        let names = changed
            .iter()
            .map(|package| package.name.as_str())
            .chain([workspace::FEATURES]);
        rust_tests(
            report,
            &names.flat_map(|name| ["--package", name]).collect::<Vec<_>>(),
            "quick",
        );
    }
    if !report.has_failed() {
        report.command("build the simulator", &mut workspace::build(Profile::Dev, &["ferrite-sim"]));
    }
    if !report.has_failed() {
        for (name, workload, _) in SIMULATIONS {
            report.command(name, sim::command(Profile::Dev).args(workload).args(["--seeds", QUICK_SEEDS]));
        }
    }
    Ok(())
}

fn selection(report: &mut Report, arguments: &[String]) -> Result<()> {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    prepare(&packages::selected(&arguments)?)?;
    let mut test = workspace::cargo(&["test", "--locked"]);
    // Naming a package would deselect the default ones.
    if !packages::named(&arguments).is_empty() {
        test.args(["--package", workspace::FEATURES]);
    }
    test.args(&arguments);
    if arguments.iter().any(|word| ["--no-run", "--list"].contains(word)) {
        report.command("cargo test", &mut test)
    } else {
        output::stage(report, "cargo test", &mut test)
    }
    Ok(())
}

fn install_prerequisites(packages: &[Package]) -> Result<()> {
    if packages.iter().any(|package| package.name == "ferrite-server") && system::has("micromamba") {
        tools::conda("rclone", RCLONE)?;
    }
    let needs: Vec<_> = packages.iter().flat_map(|package| needs::of_tests(&package.name)).collect();
    system::ensure_with(&needs)
}

/// Installs and builds the programs that the tests of `packages` start.
fn prepare(packages: &[Package]) -> Result<()> {
    install_prerequisites(packages)?;
    if packages.iter().any(|package| package.runs_server) {
        stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    }
    Ok(())
}

/// Runs unit and integration tests with a profile of `.config/nextest.toml`. Without nextest, `cargo test` runs all of them.
fn rust_tests(report: &mut Report, selection: &[&str], profile: &str) {
    let name = "unit and integration tests";
    let nextest = tools::conda("cargo-nextest", NEXTEST).ok();
    let Some(nextest) = nextest.or_else(|| system::has("cargo-nextest").then(|| PathBuf::from("cargo-nextest"))) else {
        eprintln!("using cargo test; install cargo-nextest or micromamba to run test binaries in parallel");
        let mut test = workspace::cargo(&["test", "--locked", "--no-fail-fast", "--tests"]);
        return output::stage(report, name, test.args(selection));
    };
    let mut test = Command::new(nextest);
    workspace::configure(&mut test);
    test.args(["nextest", "run", "--locked", "--profile", profile])
        .args(selection);
    if std::env::var_os("NEXTEST_TEST_THREADS").is_none() {
        // Two slots per core, because most tests wait for other processes. CPU-bound tests take both.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        test.arg(format!("--test-threads={}", 2 * cores));
    }
    output::stage(report, name, &mut test);
}

fn rav1e(report: &mut Report) -> Result<()> {
    system::ensure_with(needs::CODECS)?;
    for (name, flags) in [("with libaom", &[][..]), ("without libaom", &["--no-default-features"])] {
        let mut test = workspace::cargo(&["test", "--locked", "-p", "ferrite-thumbnails", "-p", workspace::FEATURES]);
        output::stage(report, name, test.args(flags).args(["--features", "rav1e", "--lib", "avif"]));
    }
    Ok(())
}
