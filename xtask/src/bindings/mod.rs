//! `bindings`: builds, tests and packages the clients of all languages.

mod booking;
mod database;
mod examples;
pub mod fixtures;
pub mod go;
mod languages;
pub mod package;
mod types;

use anyhow::{Context, Result};

use self::database::Database;
pub use self::languages::{Language, build_libraries, libraries};
use crate::scope::Scope;
use crate::stage::{self, Outcome, Report};
use crate::tools;
use crate::workspace::{self, Profile};

/// The number of calls after which a leak in the Java client would show.
const LEAKS_CALLS: u32 = 1_000_000;
/// The seed and the duration of the random transactions in every test run.
const ATOMICITY_SEED: u64 = 1;
const ATOMICITY_SECONDS: u64 = 5;
const GEVENT: &str = "gevent==26.9.0";
const GUNICORN_AND_FOUNDATIONDB: &str = "gunicorn==27.0.1\nfoundationdb==8.0.0";

/// Build, test and package the C, C++, Python, Java, Node and Go clients.
///
///   cargo xtask bindings test --language python
///   cargo xtask bindings package
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Build the clients in target/bindings/debug.
    Build(Which),
    /// Run the cases in tests/conformance, the examples and the type checkers.
    Test {
        #[command(flatten)]
        which: Which,
        /// Run only the cases whose name contains this text.
        #[arg(long)]
        case: Option<String>,
        /// Skip mypy and tsc.
        #[arg(long)]
        no_types: bool,
        /// Use the release build.
        #[arg(long)]
        release: bool,
    },
    /// Run only the Go client's tests. `test` includes them, unless it has --language.
    Go,
    /// Run random transactions in each language's concurrent idioms, and check that each has all its writes or none.
    Atomicity {
        #[command(flatten)]
        which: Which,
        /// Determines the transactions, but not their timing [default: a new seed, which is printed].
        #[arg(long)]
        seed: Option<u64>,
        /// How long new transactions are started.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Build the packages in target/bindings/packages, and test each in an empty directory.
    Package {
        #[command(flatten)]
        which: Which,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
        /// Also test `pip install ./bindings/python`, which compiles the Python client again.
        #[arg(long)]
        pip: bool,
    },
    /// Run all clients under load while stores restart, and check for wrong results, hangs and leaks.
    Soak {
        /// Run only these languages, which may include `rust`.
        #[arg(long, value_name = "LANGUAGE")]
        only: Vec<String>,
        /// Operations per language. With fewer, Java's JIT compiler is still growing when memory is first sampled.
        #[arg(long, default_value_t = 1_000_000)]
        operations: u64,
        /// Run 10 million operations per language.
        #[arg(long, conflicts_with = "operations")]
        long: bool,
        /// Seconds from one restart of a store to the next.
        #[arg(long, default_value_t = 30)]
        restart_every: u64,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
    },
}

#[derive(clap::Args)]
struct Which {
    /// Only these languages.
    #[arg(long = "language")]
    languages: Vec<Language>,
}

impl Which {
    fn languages(&self) -> &[Language] {
        if self.languages.is_empty() {
            &Language::ALL
        } else {
            &self.languages
        }
    }
}

pub fn run(args: &Args) -> Result<bool> {
    let mut report = Report::new("bindings");
    match &args.verb {
        Verb::Build(which) => {
            build(&mut report, Profile::Dev, which.languages())?;
        }
        Verb::Test {
            which,
            case,
            no_types,
            release,
        } => {
            if !no_types {
                Language::require_all(which.languages())?;
            }
            let profile = if *release { Profile::Release } else { Profile::Dev };
            if build(&mut report, profile, which.languages())? {
                let has_go = which.languages.is_empty() && test_go(&mut report, profile);
                test(&mut report, profile, which.languages(), has_go, case.as_deref());
                long_tests(&mut report, profile, which.languages(), has_go, case.as_deref(), LEAKS_CALLS);
            }
            for language in which.languages().iter().filter(|_| !no_types) {
                types(&mut report, profile, *language);
            }
        }
        Verb::Go => {
            // The comparison of tuples uses the Python client.
            if build(&mut report, Profile::Dev, &[Language::Python])? && test_go(&mut report, Profile::Dev) {
                report.stage("conformance of go", || conformance(Profile::Dev, &[], true, None, false));
                report.stage("tuples of go", || tuples(Profile::Dev, &[], true));
            }
        }
        Verb::Atomicity { which, seed, seconds } => {
            if build(&mut report, Profile::Dev, which.languages())? {
                let seed = crate::seed::choose(&mut report, *seed);
                report.stage("atomicity", || atomicity(Profile::Dev, which.languages(), seed, *seconds));
            }
        }
        Verb::Package { which, dev, pip } => {
            let profile = if *dev { Profile::Dev } else { Profile::Release };
            Language::require_all(which.languages())?;
            languages::native(profile)?;
            let server = workspace::binary(profile, "ferrite");
            for language in which.languages() {
                report.stage(&format!("package of {}", language.name()), || {
                    let to = workspace::empty_dir(workspace::target().join("bindings/packages").join(language.name()))?;
                    package::make_and_try(profile, *language, &server, &to)?;
                    Ok(Outcome::Passed)
                });
            }
            if *pip {
                report.stage("pip install from source", || {
                    package::try_pip_install(profile, &server).map(|()| Outcome::Passed)
                });
            }
        }
        Verb::Soak {
            only,
            operations,
            long,
            restart_every,
            dev,
        } => {
            let profile = if *dev { Profile::Dev } else { Profile::Release };
            let operations = if *long { 10_000_000 } else { *operations };
            let mut languages = Language::ALL.to_vec();
            languages.retain(|language| only.is_empty() || only.iter().any(|only| only == language.name()));
            if build(&mut report, profile, &languages)? {
                report.stage("soak", || soak(profile, &languages, only, operations, *restart_every));
            }
        }
    }
    Ok(report.finish())
}

/// Builds the server, the conformance suite, and the clients of `languages` with their test programs. Returns true on success.
pub fn build(report: &mut Report, profile: Profile, languages: &[Language]) -> Result<bool> {
    Language::require(languages)?;
    languages::native(profile)?;
    Ok(build_wrappers(report, profile, languages))
}

/// Returns the directory that has the Python package of the debug build.
pub fn python_path() -> std::path::PathBuf {
    languages::out(Profile::Dev).join(Language::Python.name())
}

/// Builds the parts that cargo does not. Returns true on success.
fn build_wrappers(report: &mut Report, profile: Profile, languages: &[Language]) -> bool {
    let mut is_built = false;
    report.stage("build the clients", || {
        languages::build(profile, languages)?;
        is_built = true;
        Ok(Outcome::Passed)
    });
    is_built
}

/// Runs the client tests of `cargo xtask test`, after the workspace has been built.
pub fn short_test(report: &mut Report, scope: &Scope) {
    let mut found = Vec::new();
    for language in Language::ALL {
        match Language::require(&[language]) {
            Ok(()) => found.push(language),
            Err(error) => report.stage(&format!("client of {}", language.name()), || Outcome::missing(error)),
        }
    }
    if build_wrappers(report, Profile::Dev, &found) {
        let has_go = test_go(report, Profile::Dev);
        test(report, Profile::Dev, &found, has_go, None);
        report.stage("round trips of the clients", || round_trips(&found, has_go));
        if !scope.is_ci {
            long_tests(report, Profile::Dev, &found, has_go, None, LEAKS_CALLS / 10);
        }
    }
}

/// Checks the counts of `bench interfaces`, which do not depend on the build.
fn round_trips(languages: &[Language], has_go: bool) -> Result<Outcome> {
    let mut command = std::process::Command::new(workspace::binary(Profile::Dev, "ferrite-bench"));
    command
        .args(["interfaces", "--check"])
        .args(runners(Profile::Dev, languages, "interfaces"));
    command.args(has_go.then(|| go::driver(Profile::Dev)));
    stage::run(command.env("FERRITE_BIN", workspace::binary(Profile::Dev, "ferrite")))
}

/// Runs the Go client's own tests. Returns true if its runner was built.
fn test_go(report: &mut Report, profile: Profile) -> bool {
    let mut is_built = false;
    report.stage("client of go", || {
        if let Err(error) = tools::go() {
            return Outcome::missing(error);
        }
        go::build(profile)?;
        is_built = true;
        go::test(profile)
    });
    is_built
}

/// Runs the conformance suite, random transactions, the booking services and each language's own tests.
fn test(report: &mut Report, profile: Profile, languages: &[Language], has_go: bool, case: Option<&str>) {
    report.stage("conformance of the clients", || {
        conformance(profile, languages, has_go, case, false)
    });
    report.stage("atomicity of the clients", || {
        atomicity(profile, languages, ATOMICITY_SEED, ATOMICITY_SECONDS)
    });
    report.stage("competing booking services", || booking::run(profile, languages, has_go));
    // The C client's own test is in its crate.
    for language in languages.iter().filter(|language| **language != Language::C) {
        report.stage(&format!("idiom of {}", language.name()), || {
            own_test(profile, *language, "idiom")
        });
        if matches!(language, Language::Java | Language::Node) {
            report.stage(&format!("open of {}", language.name()), || {
                own_test(profile, *language, "databases")
            });
        }
    }
    for language in languages.iter().filter(|language| fixtures::LANGUAGES.contains(language)) {
        let name = format!("fixture of {}", language.name());
        report.stage(&name, || fixtures::test(profile, *language));
    }
    if languages.contains(&Language::Python) {
        report.stage("python under gevent", || gevent(profile));
        report.stage("blocking API of python", || blocking(profile));
        report.stage("asyncio API of python", || own_test(profile, Language::Python, "awaited"));
        report.stage("tuples of the clients", || tuples(profile, languages, has_go));
    }
}

/// Runs what CI leaves out.
fn long_tests(report: &mut Report, profile: Profile, languages: &[Language], has_go: bool, case: Option<&str>, leaks_calls: u32) {
    report.stage("conformance over a slow link", || {
        conformance(profile, languages, has_go, case, true)
    });
    report.stage("examples of the clients", || examples::run(profile, languages));
    if languages.contains(&Language::Java) {
        report.stage("leaks of java", || leaks(profile, leaks_calls));
    }
}

/// Checks that Java's heap and handle count have not grown after `calls` calls.
fn leaks(profile: Profile, calls: u32) -> Result<Outcome> {
    let built = languages::out(profile).join("java");
    let database = Database::start(profile)?;
    let class_path = format!("{0}/ferrite-client.jar:{0}/tests", built.display());
    let mut command = std::process::Command::new("java");
    command.args([
        "-cp",
        &class_path,
        "io.ferrite.client.Leaks",
        &database.endpoint,
        &calls.to_string(),
    ]);
    stage::run(&mut command)
}

/// Tests language-specific behavior, such as Python's forks and Node's workers.
fn own_test(profile: Profile, language: Language, program: &str) -> Result<Outcome> {
    let line = language.command(profile, program);
    let mut words = line.split(' ');
    let mut command = std::process::Command::new(words.next().context("a command has a program")?);
    let database = Database::start(profile)?;
    stage::run(command.args(words).arg(&database.endpoint))
}

/// Returns a Python interpreter that has gevent.
pub fn install_gevent() -> Result<std::path::PathBuf> {
    Ok(tools::python("gevent", GEVENT)?.join("python"))
}

/// Tests Python's blocking calls under gevent. The stage is skipped if that cannot be installed, except in CI.
fn gevent(profile: Profile) -> Result<Outcome> {
    let mut command = match install_gevent() {
        Ok(python) => std::process::Command::new(python),
        Err(error) => return Outcome::missing(error),
    };
    let database = Database::start(profile)?;
    command.arg(languages::out(profile).join("python/under_gevent.py"));
    stage::run(command.arg(&database.endpoint))
}

/// Returns a Python interpreter that has gunicorn and FoundationDB's package.
pub fn install_gunicorn_and_foundationdb() -> Result<std::path::PathBuf> {
    Ok(tools::python("gunicorn-foundationdb", GUNICORN_AND_FOUNDATIONDB)?.join("python"))
}

/// Tests Python's `Database`, also in forked processes.
fn blocking(profile: Profile) -> Result<Outcome> {
    let database = Database::start(profile)?;
    run_python(
        profile,
        "bindings/python/tests/blocking.py",
        std::slice::from_ref(&database.endpoint),
    )
}

/// Compares the tuples of Python, Rust and those of `languages` that have them with FoundationDB's.
fn tuples(profile: Profile, languages: &[Language], has_go: bool) -> Result<Outcome> {
    let mut others = languages.to_vec();
    others.retain(|language| matches!(language, Language::Java | Language::Node));
    let mut arguments = runners(profile, &others, "tuples");
    if languages.contains(&Language::Cpp) {
        arguments.push(format!(
            "--runner=cpp={} tuples",
            Language::Cpp.command(profile, "conformance")
        ));
    }
    let rust = workspace::binary(profile, "ferrite-conformance");
    arguments.push(format!("--runner=rust={} tuples", rust.display()));
    arguments.extend(has_go.then(|| format!("--runner=go={} tuples", go::runner(profile).display())));
    run_python(profile, "tests/tuples/compare.py", &arguments)
}

/// Runs a script with the built client. The stage is skipped if its packages cannot be installed, except in CI.
fn run_python(profile: Profile, script: &str, arguments: &[String]) -> Result<Outcome> {
    let mut command = match install_gunicorn_and_foundationdb() {
        Ok(python) => std::process::Command::new(python),
        Err(error) => return Outcome::missing(error),
    };
    command.env("PYTHONPATH", languages::out(profile).join("python"));
    stage::run(command.arg(workspace::root().join(script)).args(arguments))
}

/// Runs random transactions in each language, with one client thread and with several.
fn atomicity(profile: Profile, languages: &[Language], seed: u64, seconds: u64) -> Result<Outcome> {
    let mut command = suite(profile, "atomicity");
    command.args(["--seed", &seed.to_string(), "--duration", &format!("{seconds}s")]);
    command.args(runners(profile, languages, "atomicity"));
    for language in languages {
        let (name, program) = (language.name(), language.command(profile, "atomicity"));
        command.args(["--runner", &format!("{name}-threads=env FERRITE_CLIENT_THREADS=4 {program}")]);
    }
    stage::run(&mut command)
}

/// Returns the arguments that name each language's `program`: `--runner python=python3 …`.
pub fn runners(profile: Profile, languages: &[Language], program: &str) -> Vec<String> {
    let runner = |language: &Language| format!("{}={}", language.name(), language.command(profile, program));
    languages
        .iter()
        .flat_map(|language| ["--runner".to_owned(), runner(language)])
        .collect()
}

fn conformance(
    profile: Profile,
    languages: &[Language],
    has_go: bool,
    case: Option<&str>,
    has_slow_link: bool,
) -> Result<Outcome> {
    let mut command = suite(profile, "run");
    command.args(runners(profile, languages, "conformance"));
    command.args(has_go.then(|| format!("--http-runner=go={}", go::runner(profile).display())));
    if languages.contains(&Language::Python) {
        let program = Language::Python.command(profile, "conformance");
        command.arg(format!("--blocking-runner=python-blocking={program} --blocking"));
    }
    command.args(has_slow_link.then_some("--slow-link"));
    if let Some(case) = case {
        command.args(["--only", case]);
    }
    stage::run(&mut command)
}

fn soak(profile: Profile, languages: &[Language], only: &[String], operations: u64, restart_every: u64) -> Result<Outcome> {
    let mut command = suite(profile, "soak");
    command.args(only.iter().flat_map(|only| ["--only", only.as_str()]));
    command.args(["--operations", &operations.to_string()]);
    command.args(["--restart-every", &format!("{restart_every}s")]);
    command.args(runners(profile, languages, "load"));
    stage::run(&mut command)
}

/// Returns a `ferrite-conformance` command.
fn suite(profile: Profile, verb: &str) -> std::process::Command {
    let mut command = std::process::Command::new(workspace::binary(profile, "ferrite-conformance"));
    command.current_dir(workspace::root()).arg(verb);
    command.arg("--ferrite").arg(workspace::binary(profile, "ferrite"));
    command
}

/// Runs a language's type checkers. The stage is skipped if they cannot be installed, except in CI.
fn types(report: &mut Report, profile: Profile, language: Language) {
    let mypy_program = |name| tools::python("mypy", tools::MYPY).map(|bin| bin.join(name));
    match language {
        Language::Python => {
            report.stage("types of python", || match mypy_program("mypy") {
                Ok(mypy) => stage::run(std::process::Command::new(mypy).current_dir(workspace::root().join("bindings/python"))),
                Err(error) => Outcome::missing(error),
            });
            report.stage("stubs of python", || match mypy_program("stubtest") {
                Ok(stubtest) => stage::run(&mut types::stubtest(&stubtest, profile)),
                Err(error) => Outcome::missing(error),
            })
        }
        Language::Node => report.stage("types of node", || match types::node() {
            Ok(modules) => stage::run(&mut types::tsc(&modules, profile)),
            Err(error) => Outcome::missing(error),
        }),
        Language::C | Language::Cpp | Language::Java => {}
    }
}
