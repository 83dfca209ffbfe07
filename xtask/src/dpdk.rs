//! The stages that require the cache proxy's feature `dpdk`. Everything else works without DPDK installed.

use std::process::Command;

use anyhow::Result;

use crate::needs::Need;
use crate::stage::{self, Outcome, Report};
use crate::test::output;
use crate::workspace::{self, Profile};
use crate::{needs, system};

const PROXY: &str = "ferrite-cache-proxy";
const FEATURE: &str = "--features=ferrite-cache-proxy/dpdk";

/// Returns DPDK and the tools that create the tests' network.
pub fn needs() -> Vec<Need> {
    [needs::DPDK, needs::NETWORK, &needs::of_tests(PROXY)].concat()
}

/// Lints the code that only the feature compiles, if DPDK is installed.
pub fn clippy() -> Result<Outcome> {
    if !system::has(needs::LIBDPDK.0) {
        return Ok(Outcome::Skipped(format!("{} is not installed", needs::LIBDPDK.1)));
    }
    let mut cargo = workspace::cargo(&["clippy", "--workspace", "--locked", "--quiet", FEATURE]);
    stage::run(cargo.args(["--test=cache_proxy", "--", "-D", "warnings"]))
}

/// Runs the tests whose names contain `filter`. It replaces the proxy's binary with one that has the feature. `selection` is that
/// of the preceding build, whose dependencies it then reuses.
pub fn test(report: &mut Report, selection: &[String], filter: &str) {
    let name = "cache proxy on DPDK";
    if let Err(error) = system::ensure_with(&needs()) {
        return report.stage(name, || Outcome::missing(error));
    }
    let mut test = workspace::cargo(&["test", "--locked", FEATURE, "--test=cache_proxy"]);
    output::stage(report, name, test.args(selection).args(["--", filter]));
}

/// Builds the proxy with the feature, and runs `ferrite-bench cache-proxy-dpdk` on a private network. `packages` are those of the
/// other benchmarks.
pub fn bench(packages: &[&str], arguments: &[String]) -> Result<Outcome> {
    if !system::is_root() {
        return Ok(Outcome::Skipped(
            "the DPDK benchmark creates network namespaces, which requires root".into(),
        ));
    }
    if let Err(error) = system::ensure_with(&[needs::DPDK, needs::NETWORK, &needs::of_bench("cache-proxy-dpdk")].concat()) {
        return Outcome::missing(error);
    }
    stage::must(workspace::build(Profile::Release, packages).arg(FEATURE))?;
    let mut command = Command::new(workspace::root().join("services/dpdk/veth.sh"));
    command.arg(workspace::binary(Profile::Release, "ferrite-bench"));
    command
        .args(["cache-proxy-dpdk", "--proxy"])
        .arg(workspace::binary(Profile::Release, PROXY));
    stage::run(command.args(arguments).current_dir(workspace::root()))
}
