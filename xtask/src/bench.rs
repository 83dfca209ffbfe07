//! `bench`: whole-system benchmarks of release builds.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

use crate::bindings::{self, Language};
use crate::stage::{self, Outcome, Report};
use crate::workspace::{self, Profile};
use crate::{dpdk, needs, system, tools};

/// Build in release mode and run a benchmark.
///
///   ycsb         YCSB on client-go, compared with an older build (--baseline) or another cluster (--pd)
///   kv           an alias for the ycsb workloads of raw puts, gets and startup
///   txn          an alias for the ycsb workloads of 1PC, async commit, 2PC and pessimistic locks
///   sql          sysbench, TPC-C and scans through the TiDB that TIDB_SERVER names, compared likewise
///   cost         instructions, allocations, syncs and messages per operation; --check compares them with their baseline
///   growth       fails if the same work costs more with ten times the data, regions, versions, stores or tenants
///   large        an hour of verified load on 20 GiB, with the times of a repair, a backup and a restore
///   sustained    each second of ten minutes of writes; --db-bench includes RocksDB
///   disk         bytes written to a device, space and CPU of bulk loads of JSON and of incompressible values; requires root
///   disk-latency 20 minutes of writes on a cloud volume's limits, during backups and Raft snapshots; requires root
///   tenants      one tenant's p99 while another sends ten times its rate quota
///   engine       the storage engines
///   copr         pushed-down queries, compared with DuckDB, and with unistore if TIDB_SERVER is set
///   tso          timestamp throughput
///   entry        the server CPU that an entry port adds to a request
///   idle         the cost of hibernated regions, also when one of three stores fails or restarts
///   feed         a watch's latency, and the cost of feeds to writers, of idle watches and of a registration
///   apply        a hot counter and conditional puts as atomic batches, compared with transactions
///   backup       backup and restore, compared with zstd and batch puts
///   placement    PD scheduling for 100 simulated stores and 1,000,000 regions
///   interfaces   every call that the manual teaches, in every language, HTTP and ctl, compared with PostgreSQL and etcd
///   clients      each binding's overhead, and the Rust client compared with tikv-client
///   build-cache  compared with nginx
///   cache-proxy  compared with nutcracker; a Ferrite pool (--only durable) compared with Redis and Kvrocks
///                (without arguments it includes cache-proxy-dpdk: DPDK compared with kernel sockets)
///   thumbnails   compared with sharp, vipsthumbnail and oximg
///   train        measures nothing: sends every common kind of request, for the profile-guided build of `dist`
///   record       writes the results in target/bench to docs/reference/benchmarks.md
///
/// Further arguments go to the benchmark: try `cargo xtask bench ycsb --help`. Use an idle machine.
/// With --ferrite PATH or --build NAME=PATH, a benchmark measures those binaries and builds no server.
/// A benchmark prints one `goal` line per threshold. Missing an absolute limit, such as failover
/// time, gives exit code 1. Comparisons with other systems are informational.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Name of the benchmark and its arguments.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    bench: Vec<String>,
}

const HARNESS: &[&str] = &["ferrite-bench"];
/// The selection of `cargo install`.
const SERVER: &[&str] = &["ferrite-server"];
/// The harness needs no further features, so this reuses the build of [`SERVER`].
const PACKAGES: &[&str] = &["ferrite-server", "ferrite-bench"];
/// The proxy's dependencies have more features, so this compiles most of the server again.
const WITH_PROXY: &[&str] = &["ferrite-server", "ferrite-cache-proxy", "ferrite-bench"];

pub fn run(args: &Args) -> Result<bool> {
    if has_flag(&args.bench, &["--help", "-h"]) {
        return help(&args.bench);
    }
    let mut report = Report::new("bench");
    if let Some(service) = SERVICES.iter().find(|service| **service == args.bench[0]) {
        system::ensure_with(&needs::of_bench(service))?;
        report.stage("bench", || script(service, &args.bench[1..]));
        return Ok(report.finish());
    }
    if args.bench[0] == "placement" {
        report.stage("bench", || placement(&args.bench[1..]));
        return Ok(report.finish());
    }
    if args.bench[0] == "cache-proxy-dpdk" {
        report.stage("bench", || dpdk::bench(WITH_PROXY, &args.bench[1..]));
        return Ok(report.finish());
    }
    if args.bench[0] == "clients" {
        return clients(report, &args.bench);
    }
    if args.bench[0] == "interfaces" {
        return interfaces(report, &args.bench);
    }
    if args.bench[0] == "engine" {
        system::ensure()?;
        report.stage("bench", || engine(&args.bench));
        return Ok(report.finish());
    }
    let mut bench = command(&args.bench)?;
    report.command("bench", &mut bench);
    if args.bench == ["cache-proxy"] {
        report.stage("bench with DPDK", || dpdk::bench(WITH_PROXY, &[]));
    }
    Ok(report.finish())
}

/// Installs and builds what a benchmark of `ferrite-bench` requires, and returns the command that runs it. Binaries that the
/// arguments name need not exist yet.
pub fn command(arguments: &[String]) -> Result<Command> {
    system::ensure_with(&needs::of_bench(name(arguments)))?;
    let builds = builds(arguments);
    for &(profile, packages) in &builds {
        let mut build = workspace::build(profile, packages);
        if arguments[0] == "cost" {
            // The baseline's instructions were counted with LTO, which the packages have too.
            build.envs(workspace::LTO);
        }
        stage::must(&mut build)?;
    }
    harness(builds[0].0, arguments)
}

/// Returns the builds of a benchmark. The first has `ferrite-bench`, which is optimized only if it measures load of its own.
fn builds(arguments: &[String]) -> Vec<(Profile, &'static [&'static str])> {
    let may_be_slow = matches!(
        name(arguments),
        "ycsb" | "cost" | "growth" | "large" | "sustained" | "sql" | "train"
    );
    match (may_be_slow, names_servers(arguments)) {
        (true, true) => vec![(Profile::Dev, HARNESS)],
        (true, false) => vec![(Profile::Dev, HARNESS), (Profile::Release, SERVER)],
        (false, _) if arguments[0] == "cache-proxy" => vec![(Profile::Release, WITH_PROXY)],
        (false, true) => vec![(Profile::Release, HARNESS)],
        (false, false) => vec![(Profile::Release, PACKAGES)],
    }
}

/// Prints the options of a benchmark. That requires no tools and no release build.
fn help(arguments: &[String]) -> Result<bool> {
    let mut command = match arguments[0].as_str() {
        "placement" => return Ok(usage("placement [STORES REGIONS]")),
        "thumbnails" => return Ok(usage("thumbnails [images] [sources] [gifs] [load] [soak]")),
        "build-cache" => {
            let mut python = Command::new("python3");
            python
                .arg(workspace::root().join("services/build-cache/bench.py"))
                .arg("--help");
            python
        }
        _ => {
            system::ensure()?;
            stage::must(&mut workspace::build(Profile::Dev, HARNESS))?;
            let mut bench = Command::new(workspace::binary(Profile::Dev, "ferrite-bench"));
            let names = if is_ycsb_subcommand(arguments) { 2 } else { 1 };
            bench.args(&arguments[..names]).arg("--help");
            bench
        }
    };
    Ok(stage::run(&mut command)? == Outcome::Passed)
}

fn usage(line: &str) -> bool {
    println!("Usage: cargo xtask bench {line}");
    true
}

/// Returns the name of the benchmark, with aliases resolved.
fn name(arguments: &[String]) -> &str {
    match arguments[0].as_str() {
        "kv" | "txn" => "ycsb",
        name => name,
    }
}

fn is_ycsb_subcommand(arguments: &[String]) -> bool {
    arguments[0] == "ycsb" && matches!(arguments.get(1).map(String::as_str), Some("kv" | "txn"))
}

/// Returns true if the arguments replace this checkout's server.
fn names_servers(arguments: &[String]) -> bool {
    has_flag(arguments, &["--ferrite", "--build", "--only-pd"])
}

fn has_flag(arguments: &[String], flags: &[&str]) -> bool {
    let mut names = arguments.iter().filter_map(|word| word.split('=').next());
    names.any(|name| flags.contains(&name))
}

fn engine(arguments: &[String]) -> Result<Outcome> {
    stage::must(&mut workspace::build(Profile::Release, PACKAGES))?;
    stage::run(&mut harness(Profile::Release, arguments)?)
}

/// Passes `ferrite-bench` the command that starts each client's load generator.
fn clients(mut report: Report, arguments: &[String]) -> Result<bool> {
    let is_built = bindings::build(&mut report, Profile::Release, &Language::ALL)?;
    let core = workspace::binary(Profile::Release, "ferrite-conformance");
    let mut arguments = arguments.to_vec();
    arguments.extend(["--runner".into(), format!("rust={} load", core.display())]);
    arguments.extend(bindings::runners(Profile::Release, &Language::ALL, "load"));
    if is_built {
        stage::must(&mut workspace::build(Profile::Release, &[workspace::TIKV_CLIENT_TESTS]))?;
        report.stage("bench", || stage::run(&mut harness(Profile::Release, &arguments)?));
    }
    Ok(report.finish())
}

/// Passes `ferrite-bench` the command that starts each client's driver.
fn interfaces(mut report: Report, arguments: &[String]) -> Result<bool> {
    system::ensure_with(&needs::of_bench("interfaces"))?;
    if bindings::build(&mut report, Profile::Release, &Language::ALL)? {
        bindings::go::build(Profile::Release)?;
        let drivers = bindings::runners(Profile::Release, &Language::ALL, "interfaces");
        let arguments = [arguments, &drivers, &[bindings::go::driver(Profile::Release)]].concat();
        report.stage("bench", || stage::run(&mut harness(Profile::Release, &arguments)?));
    }
    Ok(report.finish())
}

/// Runs PD against simulated stores. It is an example of the `pd` crate, so nothing else is built.
fn placement(arguments: &[String]) -> Result<Outcome> {
    let mut command = workspace::cargo(&[
        "run",
        "--locked",
        "--release",
        "-p",
        "ferrite-pd",
        "--example",
        "placement",
        "--",
    ]);
    stage::run(command.args(arguments))
}

/// Returns the command that runs `ferrite-bench`, which finds its tools and `ferrite` through the environment.
fn harness(profile: Profile, arguments: &[String]) -> Result<Command> {
    let mut command = Command::new(workspace::binary(profile, "ferrite-bench"));
    command.args(arguments).current_dir(workspace::root());
    match name(arguments) {
        "ycsb" | "cost" | "sustained" | "tenants" => command.env("CLIENT_GO", client_go()?),
        "sql" => command.env("GO_TPC", tools::go_tpc()?),
        "copr" => {
            let bin = tools::python("bench-copr", "duckdb==2.0.1\nPyMySQL==1.2.4")?;
            command.arg("--python").arg(bin.join("python"))
        }
        "cache-proxy" => match tools::conda("kvrocks", "kvrocks=2.14") {
            Ok(kvrocks) => command.env("KVROCKS_BIN", kvrocks),
            Err(error) => {
                eprintln!("measuring without Kvrocks: {error:#}");
                &mut command
            }
        },
        _ => &mut command,
    };
    if names_servers(arguments) {
        command.env_remove("FERRITE_BIN");
    } else {
        command.env("FERRITE_BIN", workspace::binary(Profile::Release, "ferrite"));
    }
    // A running cluster cannot be reached from another network namespace.
    if has_flag(arguments, &["--pd"]) {
        return Ok(command);
    }
    without_pacing(command)
}

/// Builds the load generator on TiKV's client for Go.
fn client_go() -> Result<PathBuf> {
    let binary = workspace::binary(Profile::Release, "client-go");
    let mut build = Command::new(tools::go()?);
    build.args(["build", "-buildvcs=false", "-o"]).arg(&binary);
    stage::must(build.current_dir(workspace::root().join("benches/client-go")))?;
    Ok(binary)
}

/// The kernel's default congestion control.
const CONGESTION: &str = "/proc/sys/net/ipv4/tcp_congestion_control";

/// Wraps the command in its own network namespace if this machine uses BBR, whose pacing lowers throughput and charges CPU time
/// to the wrong process.
fn without_pacing(command: Command) -> Result<Command> {
    let paces = std::fs::read_to_string(CONGESTION).is_ok_and(|name| name.trim() == "bbr");
    if !paces {
        return Ok(command);
    }
    if !system::is_root() {
        println!("warning: BBR pacing distorts loopback results; run as root to use a network namespace without it");
        return Ok(command);
    }
    let mut wrapped = Command::new(workspace::root().join("benches/own-network.sh"));
    wrapped.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapped.env(name, value),
            None => wrapped.env_remove(name),
        };
    }
    if let Some(folder) = command.get_current_dir() {
        wrapped.current_dir(folder);
    }
    Ok(wrapped)
}

/// Services whose benchmarks are scripts, because they drive third-party programs. A script receives the path of our binary.
const SERVICES: [&str; 2] = ["build-cache", "thumbnails"];

fn script(service: &str, arguments: &[String]) -> Result<Outcome> {
    let package = format!("ferrite-{service}");
    stage::must(&mut workspace::build(Profile::Release, &[&package]))?;
    let mut command = Command::new("python3");
    command.arg(workspace::root().join("services").join(service).join("bench.py"));
    command.arg(workspace::binary(Profile::Release, &package)).args(arguments);
    if service == "thumbnails" {
        command.envs(thumbnail_peers()?);
    }
    // The build cache's script creates its own namespace, and can also measure without one.
    if service != "build-cache" {
        command = without_pacing(command)?;
    }
    stage::run(&mut command)
}

/// Installs the peers that Debian does not package, and returns the environment variables that locate them.
fn thumbnail_peers() -> Result<Vec<(String, String)>> {
    let mut command = Command::new(workspace::root().join("services/thumbnails/bench-install.sh"));
    let got = command
        .arg(workspace::cache().join("tools/thumbnails"))
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(got.status.success(), "services/thumbnails/bench-install.sh failed: see above");
    let variables = String::from_utf8(got.stdout)?;
    let pairs = variables.lines().filter_map(|line| line.split_once('='));
    Ok(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_built_only_if_no_binary_is_named() {
        let builds = |line: &str| builds(&Vec::from_iter(line.split(' ').map(String::from)));
        assert!(builds("cost --check") == [(Profile::Dev, HARNESS), (Profile::Release, SERVER)]);
        for line in [
            "cost --check --ferrite new",
            "ycsb --build=lto=new --baseline old",
            "ycsb kv --ferrite new",
            "txn --ferrite new",
            "sql --pd a:1 --only-pd",
        ] {
            assert!(builds(line) == [(Profile::Dev, HARNESS)], "{line}");
        }
        assert!(builds("apply --ferrite new") == [(Profile::Release, HARNESS)]);
        assert!(builds("apply") == [(Profile::Release, PACKAGES)]);
        assert!(builds("cache-proxy --ferrite new") == [(Profile::Release, WITH_PROXY)]);
    }
}
