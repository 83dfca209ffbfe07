//! `ferrite-conformance`: the suite and its helper programs.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use conformance::{Api, Setup};

/// Test the clients of all languages.
#[derive(Parser)]
#[command(name = "ferrite-conformance", max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Run the cases against a cluster of real processes, and print the results by language. Exits with 1 if any fails.
    Run {
        /// The server binary.
        #[arg(long, env = "FERRITE_BIN")]
        ferrite: PathBuf,
        /// The directory of the cases.
        #[arg(long, default_value = "tests/conformance")]
        cases: PathBuf,
        /// A language and its runner's command, such as `python=python3 runner.py`. `rust` is built in.
        #[arg(long = "runner", value_name = "LANGUAGE=COMMAND")]
        runners: Vec<String>,
        /// Like --runner, for a client of the HTTP API. It connects to entry ports, and runs the cases with `http = true`.
        #[arg(long = "http-runner", value_name = "LANGUAGE=COMMAND")]
        http_runners: Vec<String>,
        /// Like --runner, for Python's blocking `open`.
        #[arg(long = "blocking-runner", value_name = "LANGUAGE=COMMAND")]
        blocking_runners: Vec<String>,
        /// Run only the cases whose name contains this text.
        #[arg(long)]
        only: Option<String>,
        /// Connect through a slow link that pauses in each kind of call.
        #[arg(long)]
        slow_link: bool,
    },
    /// Act as the Rust runner, which reads operations from standard input.
    Rust,
    /// Act as the Rust program of tests/tuples/compare.py.
    #[command(hide = true)]
    Tuples,
    /// Load the clients of all languages while stores are killed and restarted. Exits with 1 after a wrong result, a hang or a
    /// memory leak.
    Soak {
        /// The server binary.
        #[arg(long, env = "FERRITE_BIN")]
        ferrite: PathBuf,
        /// A language and its load generator's command. `rust` is built in.
        #[arg(long = "runner", value_name = "LANGUAGE=COMMAND")]
        runners: Vec<String>,
        /// Run only these languages.
        #[arg(long, value_name = "LANGUAGE")]
        only: Vec<String>,
        /// Operations per language.
        #[arg(long)]
        operations: u64,
        /// The interval between store restarts.
        #[arg(long, default_value = "30s")]
        restart_every: base::TimeSpan,
    },
    /// Run random transactions in all languages while stores restart. Exits with 1 if a commit has only some of its writes.
    Atomicity {
        /// The server binary.
        #[arg(long, env = "FERRITE_BIN")]
        ferrite: PathBuf,
        /// A language and its program's command. `rust` is built in.
        #[arg(long = "runner", value_name = "LANGUAGE=COMMAND")]
        runners: Vec<String>,
        /// Determines the transactions, but not their timing.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How long new transactions are started.
        #[arg(long, default_value = "5s")]
        duration: base::TimeSpan,
    },
    /// Act as the Rust program of `atomicity`.
    #[command(hide = true)]
    RandomTransactions { endpoint: String },
    /// Run the examples of all languages with and without TLS, and check their results. Exits with 1 if any fails.
    Examples {
        /// The server binary.
        #[arg(long, env = "FERRITE_BIN")]
        ferrite: PathBuf,
        /// An example and its command, such as `python/task_queue=python3 task_queue.py`.
        #[arg(long = "program", value_name = "LANGUAGE/EXAMPLE=COMMAND")]
        programs: Vec<conformance::examples::Program>,
    },
    /// Run the booking services of examples/ as competing workers. Fails if they oversell, or if the data contradicts a reply.
    Booking {
        /// The server binary.
        #[arg(long, env = "FERRITE_BIN")]
        ferrite: PathBuf,
        /// A language and its service's command.
        #[arg(long = "runner", value_name = "LANGUAGE=COMMAND")]
        runners: Vec<String>,
        /// Like --runner, for a client of the HTTP API.
        #[arg(long = "http-runner", value_name = "LANGUAGE=COMMAND")]
        http_runners: Vec<String>,
    },
    /// Act as the Rust load generator.
    Load(conformance::load::Args),
    /// Act as a client that locks keys and waits to be killed.
    #[command(hide = true)]
    Victim { endpoint: String, keys: String },
}

fn main() -> ExitCode {
    match run(Cli::parse().verb) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("ferrite-conformance: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn run(verb: Verb) -> anyhow::Result<bool> {
    let runtime = tokio::runtime::Runtime::new()?;
    match verb {
        Verb::Run {
            ferrite,
            cases,
            runners,
            http_runners,
            blocking_runners,
            only,
            slow_link,
        } => conformance::run(&Setup {
            ferrite,
            cases,
            runners: [
                with_api(Api::Native, commands("rust", &runners)?),
                with_api(Api::Blocking, parse_runners(&blocking_runners)?),
                with_api(Api::Http, parse_runners(&http_runners)?),
            ]
            .concat(),
            only,
            has_slow_link: slow_link,
            victim: std::env::current_exe()?,
        }),
        Verb::Soak {
            ferrite,
            runners,
            only,
            operations,
            restart_every,
        } => conformance::soak::run(&conformance::soak::Setup {
            ferrite,
            runners: chosen(commands("load", &runners)?, &only)?,
            operations,
            restart_every: restart_every.0,
        }),
        Verb::Atomicity {
            ferrite,
            runners,
            seed,
            duration,
        } => conformance::atomicity::run(&conformance::atomicity::Setup {
            ferrite,
            runners: commands("random-transactions", &runners)?,
            seed,
            duration: duration.0,
        }),
        Verb::RandomTransactions { endpoint } => conformance::atomicity::rust::run(&runtime, &endpoint).map(|()| true),
        Verb::Booking {
            ferrite,
            runners,
            http_runners,
        } => conformance::booking::run(&runtime, &ferrite, &parse_runners(&runners)?, &parse_runners(&http_runners)?)
            .map(|()| true),
        // These two commands build their own runtimes.
        Verb::Examples { ferrite, programs } => {
            drop(runtime);
            conformance::examples::run(&conformance::examples::Setup { ferrite, programs })
        }
        Verb::Load(args) => {
            drop(runtime);
            conformance::load::run(args).map(|()| true)
        }
        Verb::Rust => conformance::rust::run(&runtime).map(|()| true),
        Verb::Tuples => conformance::tuples::run().map(|()| true),
        Verb::Victim { endpoint, keys } => {
            let keys: anyhow::Result<Vec<_>> = keys.split(',').map(conformance::protocol::unhex).collect();
            runtime.block_on(conformance::victim::run(&endpoint, keys?)).map(|()| true)
        }
    }
}

/// Keeps the commands of the languages in `only`, or all if it is empty.
fn chosen(mut commands: Vec<(String, String)>, only: &[String]) -> anyhow::Result<Vec<(String, String)>> {
    if let Some(unknown) = only
        .iter()
        .find(|only| !commands.iter().any(|(language, _)| language == *only))
    {
        anyhow::bail!("--only {unknown}: there is no load of that name");
    }
    commands.retain(|(language, _)| only.is_empty() || only.contains(language));
    Ok(commands)
}

/// Returns the languages and their commands. Rust's command is this binary with `verb`.
fn commands(verb: &str, runners: &[String]) -> anyhow::Result<Vec<(String, String)>> {
    let itself = std::env::current_exe()?;
    let mut commands = vec![("rust".to_owned(), format!("{} {verb}", itself.display()))];
    commands.extend(parse_runners(runners)?);
    Ok(commands)
}

fn with_api(api: Api, commands: Vec<(String, String)>) -> Vec<(Api, String, String)> {
    commands
        .into_iter()
        .map(|(language, command)| (api, language, command))
        .collect()
}

fn parse_runners(runners: &[String]) -> anyhow::Result<Vec<(String, String)>> {
    let mut commands = Vec::new();
    for runner in runners {
        let (language, command) = runner
            .split_once('=')
            .with_context(|| format!("{runner}: expected LANGUAGE=COMMAND"))?;
        commands.push((language.to_owned(), command.to_owned()));
    }
    Ok(commands)
}
