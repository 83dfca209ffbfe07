//! `cluster entry`: the clients' suites, from a network namespace that reaches the servers only through entry ports.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::bindings::{self, Language};
use crate::stage::{self, Report};
use crate::test::{clients, output};
use crate::workspace::{self, Profile};
use crate::{needs, system};

/// The tests of TiDB that need no address of a single node.
const TIDB_TESTS: &str = "not test_diagnostics and not test_administration and not test_system_tables_list_the_cluster";

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum Suite {
    /// The time until writes resume after each kill.
    Failover,
    /// The outcomes that the HTTP API reports while nodes are killed and paused.
    Http,
    /// Entry nodes that are cut off, and a slow port forward.
    Network,
    /// Ferrite's clients in six languages.
    Conformance,
    Go,
    Java,
    Python,
    Rust,
    /// Requires TIDB_SERVER.
    Tidb,
}

/// Runs the suites in `only`, or all if it is empty.
pub fn run(only: &[Suite]) -> Result<bool> {
    ensure!(system::is_root(), "network namespaces require root");
    system::ensure_with(needs::NETWORK)?;
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))?;
    let mut report = Report::new("cluster");
    for suite in if only.is_empty() { Suite::value_variants() } else { only } {
        match suite {
            Suite::Failover => {
                let mut test = cargo_test(workspace::CLUSTER_TESTS, None);
                test.args(["--ignored", "--nocapture", "entry::writes_resume_after_each_kill"]);
                output::stage(&mut report, "writes resume", &mut test);
            }
            Suite::Http => {
                let mut test = cargo_test(workspace::CLUSTER_TESTS, None);
                test.args(["--ignored", "--nocapture", "http::reported_outcomes_are_true"]);
                output::stage(&mut report, "outcomes over HTTP", &mut test);
            }
            Suite::Network => {
                let mut test = cargo_test(workspace::CLUSTER_TESTS, None);
                test.args(["--ignored", "--nocapture", "chaos::cut_off::", "entry::slow_link::"]);
                output::stage(&mut report, "partitions and slow links", &mut test);
            }
            Suite::Conformance => conformance(&mut report)?,
            Suite::Go => {
                let mut go = clients::in_suite("ecosystem/go", clients::install_go()?);
                go.args(["test", "-vet=off", "-count=1", "-timeout=20m", "-v", "."]);
                output::stage(&mut report, "TiKV's Go client", &mut isolated(&go));
            }
            Suite::Java => report.stage("TiKV's Java client", || {
                // Maven downloads its test runner only when it runs a test, and the namespace has no network.
                stage::must(&mut clients::maven_command("java", &["-Dtest=RawTest"])?)?;
                stage::run(&mut isolated(&clients::maven_command("java", &["--offline"])?))
            }),
            Suite::Python => report.stage("TiKV's Python client", || {
                stage::run(&mut isolated(
                    clients::python("ecosystem/python")?.args(["-m", "unittest", "-v"]),
                ))
            }),
            Suite::Rust => {
                let runner = format!("target.'cfg(all())'.runner = [{:?}, {:?}]", script("isolate.py"), ferrite());
                let mut test = cargo_test(workspace::TIKV_CLIENT_TESTS, Some(&runner));
                test.args([
                    "--include-ignored",
                    "txn::whole_api",
                    "raw_api_",
                    "stores_killed_while_clients_write",
                ]);
                output::stage(&mut report, "TiKV's Rust client", &mut test);
            }
            Suite::Tidb => report.stage("TiDB", || stage::run(&mut isolated(&clients::tidb_command(TIDB_TESTS)?))),
        }
    }
    Ok(report.finish())
}

/// Its cases kill and pause stores and PD, each of which has an entry port.
fn conformance(report: &mut Report) -> Result<()> {
    if bindings::build(report, Profile::Dev, &Language::ALL).context("build the clients")? {
        let mut suite = Command::new(workspace::binary(Profile::Dev, "ferrite-conformance"));
        suite.current_dir(workspace::root()).arg("run");
        suite.arg("--ferrite").arg(script("ferrite.py"));
        suite.args(bindings::runners(Profile::Dev, &Language::ALL, "conformance"));
        report.command("conformance of the clients", &mut isolated(&suite));
    }
    Ok(())
}

/// Returns the command that runs the integration tests of `package`. Further arguments go to them.
fn cargo_test(package: &str, config: Option<&str>) -> Command {
    let mut test = workspace::cargo(&["test", "--locked", "--package", package, "--test", "suite"]);
    test.args(Profile::Dev.flags());
    test.args(config.into_iter().flat_map(|config| ["--config", config]))
        .arg("--");
    test
}

/// Returns `command` under `isolate.py`.
fn isolated(command: &Command) -> Command {
    let mut isolated = Command::new(script("isolate.py"));
    isolated.arg(ferrite()).arg(command.get_program()).args(command.get_args());
    isolated.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    isolated.current_dir(command.get_current_dir().unwrap_or(workspace::root()));
    isolated
}

fn script(name: &str) -> PathBuf {
    workspace::root().join("tests/entry").join(name)
}

fn ferrite() -> PathBuf {
    workspace::binary(Profile::Dev, "ferrite")
}
