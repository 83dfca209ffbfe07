//! `ferrite agent`: runs the tasks of the backup schedules. [`pd::backups`] decides what is due, and who runs it.
//!
//! The agent keeps no state and opens no port. It claims tasks with each heartbeat, and starts a `worker` process for each run,
//! so that a crash or a hung file system affects one run only. A worker reads the configuration itself. No secret is therefore
//! on a command line, and a destination's new credentials apply from the next run on.

mod config;
mod credentials;
mod supervisor;
mod tasks;
mod worker;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use base::Timings;
use futures::FutureExt;
use tokio::signal::unix::{SignalKind, signal};

use self::config::Config;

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
    #[arg(skip = Timings::from_env())]
    timings: Timings,
}

/// Runs until SIGINT or SIGTERM.
pub async fn run_agent(args: AgentArgs) -> Result<ExitCode> {
    if let Some(run_id) = args.run {
        let outcome = async { worker::run(&Config::load(&args.config)?, run_id, args.timings).await };
        let outcome = outcome.boxed_local().await.inspect_err(|error| eprintln!("{error:#}"));
        // The runtime would wait for its threads, which may hang on a file system.
        std::process::exit(if outcome.is_ok() { 0 } else { 2 });
    }
    let checked = Config::load(&args.config).and_then(|config| Ok((config.check()?, config)));
    if args.check_config {
        match &checked {
            Ok(_) => eprintln!("configuration is valid"),
            Err(error) => eprintln!("{}", backup::redact_urls(&format!("{error:#}"))),
        }
        return Ok(ExitCode::from(u8::from(checked.is_err())));
    }
    let (agent, config) = checked?;
    base::log::init("info", config.agent.log_format).map_err(anyhow::Error::msg)?;
    let outcome = if agent.places.is_empty() {
        tracing::warn!("the agent has no destination, so it takes no backups; add one, and restart it");
        stop_signal()?.await;
        Ok(())
    } else {
        supervisor::run(&args, &config, agent).boxed_local().await
    };
    base::log::flush();
    outcome.map(|()| ExitCode::SUCCESS)
}

/// Fails unless an agent can start with the configuration in `path`.
pub fn check_agent_config(path: &Path) -> Result<()> {
    Config::load(path)?.check().map(drop)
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
