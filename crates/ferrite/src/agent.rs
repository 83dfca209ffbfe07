//! `ferrite agent`: the processes, signals and log of a [`recovery::agent`].
//!
//! The agent opens no port. Each run has a worker process, so that a crash or a hung file system affects one run only. A worker
//! reads the configuration itself. No secret is therefore on a command line, and new credentials apply from the next run on.

mod credentials;
mod process;

use std::convert::Infallible;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use futures::FutureExt;
use proto::ferrite_agent::Agent;
use recovery::agent::{Config, Supervisor, Worker};
use recovery::follower::Stop;
use tokio::signal::unix::{SignalKind, signal};

use self::credentials::Credentials;
use self::process::ChildLauncher;

const EXAMPLE: &str = r#"Example of a configuration:
  [agent]
  pd-addr = ["127.0.0.1:2379"]

  [[destinations]]
  name = "offsite"
  url = "s3://bucket/ferrite"

Then create a schedule; see docs/operate/schedule-backups.md:
  ferrite ctl backup schedule create nightly --to offsite --every 24h --continuous --keep 14d"#;

/// Run the cluster's backup schedules. With several agents, any of them takes over from one that fails.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct AgentArgs {
    /// Configuration file (TOML); docs/reference/agent-configuration.md lists the options.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Validate the configuration, print all errors, and exit.
    #[arg(long)]
    check_config: bool,
    /// Be the worker of this run.
    #[arg(long, hide = true)]
    run: Option<u64>,
}

/// Runs until SIGINT or SIGTERM.
pub async fn run(args: AgentArgs) -> Result<ExitCode> {
    if let Some(run_id) = args.run {
        let outcome = work(&args.config, run_id).boxed_local().await;
        let outcome = outcome.inspect_err(|error| eprintln!("{error:#}"));
        // The runtime would wait for its threads, which may hang on a file system.
        std::process::exit(if outcome.is_ok() { 0 } else { 2 });
    }
    let checked = Config::load(&args.config).and_then(|config| Ok((config.check()?, config)));
    if args.check_config {
        match &checked {
            Ok(_) => eprintln!("configuration is valid"),
            Err(error) => eprintln!("{}", backup::redact_urls(&base::log::chain(error).to_string())),
        }
        return Ok(ExitCode::from(u8::from(checked.is_err())));
    }
    let (mut agent, config) = checked?;
    agent.config_file = std::path::absolute(&args.config)?.to_string_lossy().into_owned();
    base::log::init("info", config.agent.log_format).map_err(anyhow::Error::msg)?;
    let outcome = if agent.places.is_empty() {
        tracing::warn!("the agent has no destination, so it takes no backups; add one, and restart it");
        stop_signal()?.await;
        Ok(())
    } else {
        supervise(&args.config, &config, agent).boxed_local().await
    };
    base::log::flush();
    outcome.map(|()| ExitCode::SUCCESS)
}

/// Fails unless an agent can start with the configuration in `path`.
pub fn check_config(path: &Path) -> Result<()> {
    Config::load(path)?.check()?;
    Ok(())
}

async fn supervise(path: &Path, config: &Config, agent: Agent) -> Result<()> {
    let (signal, stop, site) = (stop_signal()?, &Stop::default(), &config.site()?);
    let credentials = &Credentials::load(config)?;
    let launcher = &ChildLauncher {
        program: std::env::current_exe().context("find the agent's program")?,
        config: path,
        credentials,
    };
    let supervisor = Supervisor {
        site,
        agent,
        launcher,
        stop,
    };
    tokio::select! {
        () = supervisor.run() => Ok(()),
        never = credentials.follow_files(config, site.timings.job_renewal) => match never {},
        never = forward(signal, stop) => match never {},
    }
}

async fn work(path: &Path, run_id: u64) -> Result<()> {
    let (signal, config, credentials) = (stop_signal()?, Config::load(path)?, Credentials::receive()?);
    let worker = Worker {
        site: &config.site()?,
        places: &config,
        run_id,
        stop: &Stop::default(),
        notify: &|notice| _ = writeln!(std::io::stderr(), "{notice}"),
    };
    // It keeps the certificates up to date, until the agent closes standard input.
    let orphaned = async { drop(tokio::task::spawn_blocking(move || credentials.follow_agent()).await) };
    tokio::select! {
        biased;
        never = forward(signal, worker.stop) => match never {},
        outcome = worker.run(orphaned) => Ok(outcome?),
    }
}

async fn forward(signal: impl Future<Output = ()>, stop: &Stop) -> Infallible {
    signal.await;
    stop.request();
    std::future::pending().await
}

/// Handles SIGINT and SIGTERM from now on, and returns a future for the first of them.
fn stop_signal() -> Result<impl Future<Output = ()>> {
    let handle = |kind| signal(kind).context("cannot handle signals");
    let (mut interrupts, mut terminations) = (handle(SignalKind::interrupt())?, handle(SignalKind::terminate())?);
    Ok(async move {
        tokio::select! {
            _ = interrupts.recv() => {}
            _ = terminations.recv() => {}
        }
    })
}
