//! Suites that run third-party clients against Ferrite, each on its own servers, and the coprocessor's generated tests.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use super::output;
use crate::scope::Scope;
use crate::stage::{self, Outcome, Report};
use crate::workspace::{self, Profile};
use crate::{needs, system, tools};

/// `cargo xtask lint` runs all of `go vet`. The subset in `go test` would analyze every dependency again.
const NO_VET: &str = "-vet=off";

// The rounds of the coprocessor's generated tests. A doc comment would replace the help of `test`.
#[derive(clap::Args)]
pub struct Rounds {
    /// With --functions or --tidb, run the generated tests for this long.
    #[arg(long, requires = "generated")]
    seconds: Option<u32>,
    /// With --functions or --tidb, the seed of the first round [default: a new one, which is printed].
    #[arg(long, requires = "generated")]
    seed: Option<u32>,
}

impl Rounds {
    fn configure(&self, report: &mut Report, command: &mut Command) {
        let seed = crate::seed::choose(report, self.seed.map(u64::from));
        command.env("FERRITE_COPR_SEED", seed.to_string());
        command.envs(self.seconds.map(|seconds| ("FERRITE_COPR_SECONDS", seconds.to_string())));
    }
}

/// Runs TiKV's clients for `languages`, and the Redis libraries if it has `redis`. If it is empty, everything runs.
pub fn ecosystem(report: &mut Report, languages: &[String]) -> Result<()> {
    build_server()?;
    let is_selected = |name: &str| languages.is_empty() || languages.iter().any(|language| language == name);
    if is_selected("go") {
        go(report, &Scope::default());
    }
    if is_selected("java") {
        report.stage("TiKV's Java client", || maven("java", &[]));
        report.stage("CDCClient of TiKV's Java client", || maven("java-cdc", &["-Pcdc"]));
    }
    if is_selected("python") {
        report.stage("TiKV's Python client", || {
            stage::run(python("ecosystem/python")?.args(["-m", "unittest", "-v"]))
        });
    }
    if is_selected("redis") {
        stage::must(&mut workspace::build(Profile::Dev, &["ferrite-cache-proxy"]))?;
        report.stage("Redis libraries", || stage::run(&mut redis_libraries()?));
    }
    Ok(())
}

/// Runs the Java suite with its output in the directory `name`.
fn maven(name: &str, arguments: &[&str]) -> Result<Outcome> {
    stage::run(&mut maven_command(name, arguments)?)
}

pub fn maven_command(name: &str, arguments: &[&str]) -> Result<Command> {
    system::ensure_with(&[("mvn", "maven"), ("javac", "default-jdk-headless")])?;
    let out = format!("-Dout={}", workspace::target().join("ecosystem").join(name).display());
    let mut maven = in_suite("ecosystem/java", "mvn");
    maven.args(["-B", "-ntp", &out, "test"]).args(arguments);
    Ok(maven)
}

/// Runs the short test of the Redis libraries against the server and the proxy that were built last.
pub fn redis_short(report: &mut Report) {
    report.stage("Redis libraries under kills", || match redis_libraries() {
        Ok(mut pytest) => stage::run(pytest.arg("test_libraries.py::test_all_queues_share_one_round_of_kills")),
        Err(error) => Outcome::missing(error),
    });
}

/// Installs job queues and locks. Returns the command that runs them through two cache proxies, and kills proxies and a store.
pub fn redis_libraries() -> Result<Command> {
    let modules = tools::npm("bullmq", &["bullmq@6.9.14", "ioredis@6.2.0"])?.join("node_modules");
    let mut pytest = python("ecosystem/redis")?;
    pytest
        .args(["-m", "pytest", "-v", "-p", "no:cacheprovider"])
        .env("NODE_PATH", modules);
    pytest.env("CACHE_PROXY", workspace::binary(Profile::Dev, "ferrite-cache-proxy"));
    Ok(pytest)
}

/// Sends each operation of the HTTP API this many valid and invalid requests, which Schemathesis draws from its description.
pub fn openapi(report: &mut Report, examples: u32) -> Result<()> {
    build_server()?;
    report.command("the OpenAPI description", &mut openapi_command(examples)?);
    Ok(())
}

/// Like [`openapi`], with a few valid requests on one API version, against the server that was built last.
pub fn openapi_short(report: &mut Report) {
    report.stage("the OpenAPI description", || match openapi_command(3) {
        Ok(mut pytest) => stage::run(pytest.args(["-k", "v2 and not negative"])),
        Err(error) => Outcome::missing(error),
    });
}

/// Installs Schemathesis, and returns the command that runs it.
pub fn openapi_command(examples: u32) -> Result<Command> {
    let mut pytest = python("openapi")?;
    pytest.args(["-m", "pytest", "-q", "-p", "no:cacheprovider"]);
    pytest.env("HYPOTHESIS_STORAGE_DIRECTORY", workspace::target().join("hypothesis"));
    pytest.env("FERRITE_OPENAPI_EXAMPLES", examples.to_string());
    Ok(pytest)
}

/// Installs Go and downloads TiKV's Go client. Returns the path of `go`.
pub fn install_go() -> Result<PathBuf> {
    let go = tools::go()?;
    stage::output(in_suite("ecosystem/go", &go).args(["list", "-deps", "-test", "./..."]))?;
    Ok(go)
}

/// Returns the command that compiles the Go client's tests into Go's cache, if the client is installed.
pub fn compile_go() -> Option<Command> {
    let mut go = in_suite("ecosystem/go", install_go().ok()?);
    go.args(["test", NO_VET, "-c", "-o", "/dev/null"]);
    Some(go)
}

/// Runs TiKV's Go client against the server that was built last, and the tests of the load generator that uses this client.
pub fn go(report: &mut Report, scope: &Scope) {
    let name = "TiKV's Go client";
    match install_go() {
        Ok(go) => {
            let test = ["test", NO_VET, "-count=1", "-timeout=20m", "-v", "./..."];
            let short = scope.is_ci.then_some("-short");
            output::stage(report, name, in_suite("ecosystem/go", &go).args(test).args(short));
            let mut generator = Command::new(&go);
            generator.args(test).current_dir(workspace::root().join("benches/client-go"));
            output::stage(report, "the Go load generator", &mut generator);
        }
        Err(error) => report.stage(name, || Outcome::missing(error)),
    }
}

/// Runs the tests in `tests/tidb` that match `filter`, a pytest `-k` expression.
pub fn tidb(report: &mut Report, filter: &str, rounds: &Rounds) -> Result<()> {
    let mut pytest = tidb_command(filter)?;
    // This also prints the output of the tests that passed, such as the seeds that they covered.
    pytest.args(rounds.seconds.map(|_| "-rP"));
    rounds.configure(report, &mut pytest);
    report.command("TiDB", &mut pytest);
    Ok(())
}

/// Builds the server, and returns the command that runs the tests in `tests/tidb` that match `filter`.
pub fn tidb_command(filter: &str) -> Result<Command> {
    let path = std::env::var_os("TIDB_SERVER").context("set TIDB_SERVER to the path of a tidb-server binary")?;
    let server = std::fs::canonicalize(&path).with_context(|| format!("find TIDB_SERVER at {}", path.display()))?;
    build_server()?;
    system::ensure_with(&[("sysbench", "sysbench"), needs::ROCKSDB])?;
    let mut pytest = python("tidb")?;
    pytest.env("GO_TPC", tools::go_tpc()?).env("TIDB_SERVER", server);
    pytest.args(["-m", "pytest", "-v", "-p", "no:cacheprovider", "-k", filter]);
    Ok(pytest)
}

/// Calls every function of the coprocessor with boundary values.
pub fn functions(report: &mut Report, rounds: &Rounds) {
    let mut test = workspace::cargo(&["test", "--locked", "-p", "ferrite-copr", "-p", workspace::FEATURES]);
    test.args(["--test", "suite", "boundary_values_never_panic", "--", "--show-output"]);
    rounds.configure(report, &mut test);
    output::stage(report, "coprocessor functions", &mut test);
}

/// Runs real build tools against the build cache.
pub fn build_tools(report: &mut Report) -> Result<()> {
    system::ensure_with(needs::BUILD_TOOLS)?;
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-build-cache"]))?;
    let tests = workspace::root().join("services/build-cache/tests");
    let mut install = Command::new(tests.join("clients-install.sh"));
    let variables = stage::output(install.arg(workspace::cache().join("tools/clients")).stderr(Stdio::inherit()))?;
    let mut clients = Command::new(tests.join("clients.sh"));
    clients.arg(workspace::binary(Profile::Dev, "ferrite-build-cache"));
    clients.arg(workspace::target().join("clients"));
    report.command(
        "build tools",
        clients.envs(variables.lines().filter_map(|line| line.split_once('='))),
    );
    Ok(())
}

fn build_server() -> Result<()> {
    system::ensure()?;
    stage::must(&mut workspace::build(Profile::Dev, &["ferrite-server"]))
}

fn suite_dir(suite: &str) -> PathBuf {
    workspace::root().join("tests").join(suite)
}

pub fn in_suite(suite: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(suite_dir(suite));
    command.env("FERRITE", workspace::binary(Profile::Dev, "ferrite"));
    command
}

/// Returns an interpreter that has the packages in the suite's `requirements.txt`, and the version in its `.python-version`.
pub fn python(suite: &str) -> Result<Command> {
    let path = suite_dir(suite).join("requirements.txt");
    let requirements = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let version = path.with_file_name(".python-version");
    let interpreter = if version.exists() {
        let spec = format!("python={}", std::fs::read_to_string(version)?.trim());
        tools::conda_prefix(&format!("{suite}-interpreter"), &spec)?.join("bin/python3")
    } else {
        "python3".into()
    };
    let bin = tools::python_with(&interpreter, suite, &requirements)?;
    Ok(in_suite(suite, bin.join("python")))
}
