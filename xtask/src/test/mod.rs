//! `test`: the tests that `cargo test` leaves out, or a chosen part of all tests.

pub mod binary;
pub mod clients;
mod dashboard;
pub mod docs;
mod helm;
mod image;
pub mod output;
mod prerequisites;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use clap::ValueEnum;

use self::binary::{Binary, Test};
use self::prerequisites::Available;
use crate::packages::{self, Package};
use crate::scope::Scope;
use crate::stage::{self, Report};
use crate::workspace::{self, Profile};
use crate::{bindings, codegen, dpdk, needs, sim, system};

/// Each simulator workload, with enough seeds to reach all of its coverage sites, and with the number of seeds in CI. For their
/// sites, `feeds`, `apps` and `progress` would need 100.
const SIMULATIONS: [(&str, &str, u32, u32); 12] = [
    ("simulation: raw operations", "all", 200, 20),
    ("simulation: transactions", "txn", 1000, 50),
    ("simulation: splits, merges and moves", "elastic", 300, 20),
    ("simulation: combined features", "combined", 16, 2),
    ("simulation: change feeds", "feeds", 28, 7),
    ("simulation: the Rust client", "apps", 15, 5),
    ("simulation: overload", "overload", 16, 1),
    ("simulation: absence", "absence", 16, 1),
    ("simulation: progress under lasting faults", "progress", 32, 4),
    ("simulation: leases", "leases", 20, 5),
    ("simulation: races", "races", 100, 10),
    // Any 80 consecutive seeds cover all 64 states of the links between three nodes.
    ("simulation: broken links", "links", 80, 80),
];
const QUICK_SEEDS: u32 = 4;
const EXTERNAL_STAGE: &str = "database tests that require root or other programs";
/// CI has other tests of the protocols that these third-party clients use, and of the code in the services' doctests.
const NOT_IN_CI: [Part; 3] = [Part::RedisLibraries, Part::Openapi, Part::Doctests];

/// The parts of the suite, in their order. Those that run cargo are first or last, because clippy locks the target directory
/// meanwhile in CI.
#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Part {
    Simulations,
    Rust,
    Bindings,
    ClientGo,
    RedisLibraries,
    Openapi,
    Dashboard,
    Growth,
    Cli,
    Manual,
    External,
    Doctests,
    Dpdk,
}

/// Run the tests that `cargo test` leaves out.
///
/// Without arguments, runs the long tests on real processes, those that require root or other programs,
/// longer simulations, the services, the client bindings, TiKV's Rust and Go clients, Redis libraries,
/// the dashboard, and the commands in the README and the manual.
///
///   cargo xtask test --quick                  changed crates and a few simulator seeds
///   cargo xtask test -p ferrite-engine crash  passes the arguments to `cargo test`, and adds the slow tests
///
/// Prerequisites are checked before the build. As root on Debian or Ubuntu, missing system packages
/// are installed. Otherwise the install command is printed, and the tests that require them are
/// skipped. The summary lists them. A filter that matches no test fails.
#[derive(clap::Args)]
#[command(
    verbatim_doc_comment,
    group(clap::ArgGroup::new("suite")),
    group(clap::ArgGroup::new("generated")),
    group(clap::ArgGroup::new("containers"))
)]
pub struct Args {
    /// Omit the slow tests, and whatever else CI leaves to `cargo xtask nightly`.
    #[arg(long)]
    ci: bool,
    /// Run `cargo test` with its slow tests, and install nothing.
    #[arg(long, group = "suite", conflicts_with = "ci")]
    database: bool,
    /// Build the workspace, but run only these parts. `manual` uses the Python client that `bindings` builds.
    #[arg(long, group = "suite", value_name = "PART", value_delimiter = ',')]
    only: Vec<Part>,
    /// Test the crates with uncommitted changes, or those of the last commit. Omits the chaos tests.
    #[arg(long, group = "suite")]
    quick: bool,
    /// With --quick, test the crates changed since this revision.
    #[arg(long, requires = "quick", value_name = "REVISION")]
    since: Option<String>,
    /// Install the prerequisites and build all tests, but run none.
    #[arg(long, group = "suite")]
    build: bool,
    /// Run the commands in these pages [default: the README and the manual].
    #[arg(long, group = "suite", num_args = 0.., value_name = "PAGE")]
    docs: Option<Vec<String>>,
    /// Test the dashboard in headless Chromium.
    #[arg(long, group = "suite")]
    dashboard: bool,
    /// Build the container image on a debootstrap base, and run it with runc. Requires root.
    #[arg(long, groups = ["suite", "containers"])]
    image: bool,
    /// Install the Helm chart into a local API server, and run its pods from that image. Requires root.
    #[arg(long, groups = ["suite", "containers"])]
    helm: bool,
    /// The server for --image or --helm. The services are taken from its directory [default: a new debug build].
    #[arg(long, requires = "containers", value_name = "FILE")]
    ferrite: Option<PathBuf>,
    /// Run real build tools against the build cache.
    #[arg(long, group = "suite")]
    clients: bool,
    /// Run TiKV's published clients against Ferrite, and Redis libraries against its cache proxy [default: all].
    #[arg(long, group = "suite", num_args = 0.., value_name = "SUITE", value_parser = ["go", "java", "python", "redis"])]
    ecosystem: Option<Vec<String>>,
    /// Test the HTTP API against its OpenAPI description, with this many generated requests per operation [default: 200].
    #[arg(long, group = "suite", num_args = 0..=1, value_name = "EXAMPLES", default_missing_value = "200")]
    openapi: Option<u32>,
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
    let scope = &Scope { is_ci: args.ci };
    let mut parts = Part::value_variants().to_vec();
    if !args.only.is_empty() {
        parts.retain(|part| args.only.contains(part));
    } else if args.ci {
        parts.retain(|part| !NOT_IN_CI.contains(part));
    }
    match args {
        Args { database: true, .. } => {
            let mut test = workspace::cargo(&["test", "--locked", "--no-fail-fast", "--quiet", "--"]);
            report.command("cargo test", test.args(slow_tests(scope, &binary::build(&[""; 0])?)?));
        }
        Args { quick: true, .. } => quick(&mut report, scope, args.since.as_deref())?,
        Args { build: true, .. } => drop(build(&mut report, scope, &parts, &["--tests"])?),
        Args { docs: Some(pages), .. } => docs::build_and_run(&mut report, pages, scope)?,
        Args { dashboard: true, .. } => dashboard::build_and_run(&mut report)?,
        Args { image: true, .. } => image::build_and_run(&mut report, args.ferrite.as_deref())?,
        Args { helm: true, .. } => helm::build_and_run(&mut report, args.ferrite.as_deref())?,
        Args { clients: true, .. } => clients::build_tools(&mut report)?,
        Args {
            ecosystem: Some(only), ..
        } => clients::ecosystem(&mut report, only)?,
        Args { tidb: Some(filter), .. } => clients::tidb(&mut report, filter, &args.rounds)?,
        Args { openapi: Some(n), .. } => clients::openapi(&mut report, *n)?,
        Args { functions: true, .. } => clients::functions(&mut report, &args.rounds),
        Args { rav1e: true, .. } => rav1e(&mut report)?,
        Args { dpdk: true, .. } => dpdk::test(&mut report, &["--workspace".into()], "dpdk::"),
        _ if args.cargo.is_empty() => beyond_cargo_test(&mut report, scope, &parts)?,
        _ => selection(&mut report, scope, &args.cargo)?,
    }
    Ok(report.finish())
}

/// Installs the prerequisites, and builds the libraries, programs and examples that tests start, with further `targets`.
fn build(report: &mut Report, scope: &Scope, parts: &[Part], targets: &[&str]) -> Result<Available> {
    system::ensure()?;
    // Installing mostly waits for downloads, and the shared dependencies require only a C compiler and make.
    let dependencies = ("shared dependencies", workspace::build(Profile::Dev, &[]));
    let mut available = Ok(Available::default());
    report.with_background(vec![dependencies], |report| {
        available = prerequisites::install_all(report, scope, parts)
    });
    let available = available?;
    if !report.has_failed() {
        let mut build = workspace::cargo(&["build", "--locked", "--lib", "--bins"]);
        if scope.is_ci {
            // CI's pages start no example. Without any test or example, cargo would resolve other features, and compile crates again.
            // The suites are enough for that, and `.ci/run` has deleted the database's unit tests.
            build.arg("--test=suite");
        } else {
            build.arg("--examples");
        }
        report.command("build", build.args(targets).args(available.workspace()));
    }
    Ok(available)
}

fn beyond_cargo_test(report: &mut Report, scope: &Scope, parts: &[Part]) -> Result<()> {
    let available = build(report, scope, parts, &[])?;
    if report.has_failed() {
        return Ok(());
    }
    let selection = available.beyond_default(&packages::all()?);
    // In reverse, so that the simulations, for which nothing waits, come last.
    let background = parts.iter().rev().flat_map(|part| background_of(*part, scope)).collect();
    report.with_background(background, |report| {
        // These already fill the machine, and some depend on election timeouts.
        if parts.contains(&Part::Rust) {
            rust_tests(report, scope, &selection, &[]);
        }
        let waiting = parts.iter().filter_map(|part| waiting_stage_of(*part, report)).collect();
        report.beside(waiting, |report| {
            for part in parts {
                run_in_turn(*part, report, scope, &available, &selection);
            }
        });
    });
    Ok(())
}

/// Runs `part`, unless it runs beside the others or before them. `selection` has the packages that `cargo test` omits.
fn run_in_turn(part: Part, report: &mut Report, scope: &Scope, available: &Available, selection: &[String]) {
    match part {
        Part::Simulations | Part::Rust | Part::Dashboard | Part::Growth => {}
        Part::Bindings => bindings::short_test(report, scope),
        Part::ClientGo => clients::go(report, scope),
        Part::RedisLibraries => clients::redis_short(report),
        Part::Openapi => clients::openapi_short(report),
        Part::Cli if available.builds_services() => report.stage("command-line reference", codegen::check_cli),
        Part::Cli => report
            .notes
            .push("skipped the command-line reference, because a program was not built".into()),
        Part::Manual => docs::run(report, scope),
        Part::External => match external_tests(scope) {
            Ok(mut tests) => output::stage(report, EXTERNAL_STAGE, &mut tests),
            Err(error) => report.stage(EXTERNAL_STAGE, || Err(error)),
        },
        Part::Doctests => {
            let mut doctests = workspace::cargo(&["test", "--locked", "--doc", "--quiet"]);
            report.command("doctests", doctests.args(selection));
        }
        Part::Dpdk => dpdk::test(report, &available.workspace(), "af_packet"),
    }
}

fn external_tests(scope: &Scope) -> Result<Command> {
    let mut test = workspace::cargo(&["test", "--locked", "--quiet", "--no-fail-fast", "--test=suite"]);
    test.args(["--", "--ignored", binary::EXTERNAL]);
    if scope.is_ci {
        let mut tests = binary::tests(&binary::build(&["--test=suite"])?)?;
        tests.retain(|test| test.name.starts_with(binary::EXTERNAL));
        test.args(binary::skips(&tests, Test::is_slow)?);
    }
    Ok(test)
}

/// Returns the arguments with which a test harness adds the slow tests of `scope`.
fn slow_tests(scope: &Scope, binaries: &[Binary]) -> Result<Vec<String>> {
    if scope.is_ci {
        return Ok(Vec::new());
    }
    binary::with_slow(&binary::tests(binaries)?)
}

/// Returns the stage of a part that mostly waits for timers. It runs beside the others, at their priority.
fn waiting_stage_of(part: Part, report: &mut Report) -> Option<(&'static str, Command)> {
    match part {
        Part::Dashboard => dashboard::stage(report),
        Part::Growth => Some(("costs that grow with size", growth())),
        _ => None,
    }
}

/// Returns the commands of `part` that only compute. They run beside the other tests, which mostly wait for timers and processes.
fn background_of(part: Part, scope: &Scope) -> Vec<(&'static str, Command)> {
    let simulate = |(name, workload, all, in_ci)| (name, simulation(workload, if scope.is_ci { in_ci } else { all }));
    match part {
        Part::Simulations => SIMULATIONS.map(simulate).into(),
        Part::Bindings => Vec::from_iter(bindings::go::compile_tests().map(|go| ("compile the tests of our Go client", go))),
        Part::ClientGo => Vec::from_iter(clients::compile_go().map(|go| ("compile TiKV's Go client", go))),
        _ => Vec::new(),
    }
}

fn growth() -> Command {
    let mut command = Command::new(workspace::binary(Profile::Dev, "ferrite-bench"));
    command.args(["growth", "--small", "--dir"]).arg(std::env::temp_dir());
    command.env("FERRITE_BIN", workspace::binary(Profile::Dev, "ferrite"));
    command
}

fn simulation(workload: &str, seeds: u32) -> Command {
    let mut command = sim::command();
    command.args([workload, "--start", "0", "--seeds", &seeds.to_string()]);
    command
}

fn quick(report: &mut Report, scope: &Scope, since: Option<&str>) -> Result<()> {
    system::ensure_with(&[needs::GIT])?;
    let changed = packages::changed(since)?;
    let available = prerequisites::install(report, &changed)?;
    let tested: Vec<&Package> = changed.iter().filter(|package| available.can_test(package)).collect();
    if changed.is_empty() {
        eprintln!("no crate has changed; use --since to compare with an earlier revision");
    } else if !tested.is_empty() {
        build_server_for(tested.iter().copied())?;
        rust_tests(report, scope, &packages::flags(tested), &["--skip", "chaos::"]);
    }
    if !report.has_failed() {
        report.command("build the simulator", &mut workspace::build(Profile::Dev, &["ferrite-sim"]));
    }
    if !report.has_failed() {
        for (name, workload, ..) in SIMULATIONS {
            report.command(name, &mut simulation(workload, QUICK_SEEDS));
        }
    }
    Ok(())
}

fn selection(report: &mut Report, scope: &Scope, arguments: &[String]) -> Result<()> {
    let mut arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if arguments.contains(&"--features=rocksdb") {
        system::ensure_with(needs::ROCKSDB_FEATURE)?;
    }
    prepare(report, &packages::selected(&arguments)?)?;
    // Naming a package would deselect the default ones. Only the debug build is shared with the whole workspace.
    if !packages::named(&arguments).is_empty() && !arguments.contains(&"--release") {
        arguments.splice(..0, ["--package", workspace::FEATURES]);
    }
    let has = |flags: &[&str]| arguments.iter().any(|word| flags.contains(word));
    let mut test = workspace::cargo(&["test", "--locked"]);
    test.args(&arguments);
    if has(&["--no-run", "--list"]) {
        report.command("cargo test", &mut test);
        return Ok(());
    }
    if !has(&["--doc", "--ignored", "--include-ignored"]) {
        let for_cargo = Vec::from_iter(arguments.iter().take_while(|word| **word != "--"));
        test.args((!has(&["--"])).then_some("--"))
            .args(slow_tests(scope, &binary::build(&for_cargo)?)?);
    }
    output::stage(report, "cargo test", &mut test);
    Ok(())
}

/// Installs and builds what the tests of `packages` start.
pub fn prepare(report: &mut Report, packages: &[Package]) -> Result<()> {
    let available = prerequisites::install(report, packages)?;
    ensure!(
        packages.iter().all(|package| available.can_test(package)),
        "the selected tests cannot run without the prerequisites above"
    );
    build_server_for(packages)
}

/// Builds the server if the tests of `packages` start it.
fn build_server_for<'a>(packages: impl IntoIterator<Item = &'a Package>) -> Result<()> {
    if packages.into_iter().any(|package| package.runs_server) {
        stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    }
    Ok(())
}

/// Runs unit and integration tests. `filter` has arguments of the test harness.
///
/// nextest is faster than cargo, because it runs the tests of several binaries at once. It also lists the slow ones.
fn rust_tests(report: &mut Report, scope: &Scope, selection: &[String], filter: &[&str]) {
    let name = "unit and integration tests";
    let built = binary::build(&[selection, &["--tests".into()]].concat());
    let (slow, binaries) = match built.and_then(|binaries| Ok((slow_tests(scope, &binaries)?, binaries))) {
        Ok(built) => built,
        Err(error) => return report.stage(name, || Err(error)),
    };
    let mut test = workspace::cargo(&["test", "--tests", "--no-fail-fast"]);
    if let Ok(nextest) = prerequisites::nextest() {
        test = Command::new(nextest);
        workspace::configure(test.args(["nextest", "run", "--tests"]));
        if std::env::var_os("NEXTEST_TEST_THREADS").is_none() {
            // Two slots per core, because most tests wait for other processes. CPU-bound tests take both.
            test.arg(format!("--test-threads={}", 2 * system::cores()));
        }
    }
    test.arg("--locked").args(selection).arg("--").args(slow).args(filter);
    output::stage(report, name, &mut test);
    if scope.is_ci && workspace::in_ci() {
        // The later parts need the space. A file that stays only counts against the budget of `.ci/disk-budget`.
        binaries.iter().for_each(|binary| drop(std::fs::remove_file(&binary.path)));
    }
}

fn rav1e(report: &mut Report) -> Result<()> {
    system::ensure_with(needs::CODECS)?;
    for (name, flags) in [("with libaom", &[][..]), ("without libaom", &["--no-default-features"])] {
        let mut test = workspace::cargo(&["test", "--locked", "-p", "ferrite-thumbnails", "-p", workspace::FEATURES]);
        output::stage(report, name, test.args(flags).args(["--features", "rav1e", "--lib", "avif"]));
    }
    Ok(())
}
