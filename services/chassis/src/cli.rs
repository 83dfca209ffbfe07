//! The command line: loading the configuration from a file and flags, validating it at startup, and waiting for a shutdown
//! signal.

use std::borrow::Cow;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use base::secret::redact;
use clap::{Args, Parser};

use crate::Configuration;

// The flags that select, check and print the configuration. This is not a doc comment, because clap would show it as the
// command's help.
#[derive(Debug, Default, Args)]
pub struct ConfigFlags {
    /// Configuration file (TOML).
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Validate the configuration, print all errors, and exit.
    #[arg(long)]
    check_config: bool,
    /// Print the effective configuration with secrets hidden, and exit.
    #[arg(long)]
    print_config: bool,
}

impl ConfigFlags {
    /// Loads the configuration, lets `flags` override it, and calls `start`. Does not call `start` if the configuration is only
    /// to be checked or printed, or if it is invalid. All errors are reported together.
    pub fn start<C: Configuration>(
        &self,
        flags: impl FnOnce(&mut C),
        start: impl FnOnce(C) -> anyhow::Result<ExitCode>,
    ) -> anyhow::Result<ExitCode> {
        let flags = |config: &mut C| {
            flags(config);
            Ok(())
        };
        self.try_start(flags, start)
    }

    /// Like [`ConfigFlags::start`], for flags that can be invalid.
    pub fn try_start<C: Configuration>(
        &self,
        flags: impl FnOnce(&mut C) -> anyhow::Result<()>,
        start: impl FnOnce(C) -> anyhow::Result<ExitCode>,
    ) -> anyhow::Result<ExitCode> {
        let loaded = self.config.as_deref().map_or_else(|| Ok(C::default()), C::load);
        let config = loaded.and_then(|mut config| {
            flags(&mut config).map_err(|error| format!("{error:#}"))?;
            Ok(config)
        });
        if self.check_config {
            return Ok(check(&config));
        }
        let config = config.map_err(anyhow::Error::msg)?;
        if self.print_config {
            return print(&config.to_redacted_toml());
        }
        let errors = start_errors(&config);
        anyhow::ensure!(errors.is_empty(), "{}", errors.join("\n"));
        let (level, format) = config.log();
        base::log::init(level, format).map_err(anyhow::Error::msg)?;
        raise_open_file_limit();
        start(config)
    }
}

/// The one check of a start and of `--check-config`.
fn start_errors(config: &impl Configuration) -> Vec<String> {
    let errors = config.validate();
    if errors.is_empty() { config.check_files() } else { errors }
}

fn check<C: Configuration>(config: &Result<C, String>) -> ExitCode {
    let errors = match config {
        Ok(config) => start_errors(config),
        Err(error) => vec![error.clone()],
    };
    errors.iter().for_each(|error| eprintln!("{}", redact(error)));
    if errors.is_empty() {
        eprintln!("configuration is valid");
        return ExitCode::SUCCESS;
    }
    ExitCode::from(1)
}

/// Raises the open file limit to its maximum. Each connection and blob needs a descriptor, so the usual soft limit of 1024 is too
/// low.
fn raise_open_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Parses the command line, calls `run`, and returns the exit code of the process.
pub fn main<C: Parser>(run: impl FnOnce(C) -> anyhow::Result<ExitCode>) -> ExitCode {
    let cli = match C::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            match redact(&error.to_string()) {
                Cow::Owned(redacted) => eprintln!("{redacted}"),
                Cow::Borrowed(_) => drop(error.print()),
            }
            return ExitCode::from(error.exit_code() as u8);
        }
    };
    run(cli).unwrap_or_else(|error| {
        eprintln!("{}: {}", C::command().get_name(), redact(&format!("{error:#}")));
        ExitCode::from(2)
    })
}

/// Overrides `option` if its flag was given.
pub fn set<T: Clone>(option: &mut T, flag: &Option<T>) {
    if let Some(value) = flag {
        option.clone_from(value);
    }
}

/// Writes to standard output, which scripts and tests read.
pub fn print(text: &str) -> anyhow::Result<ExitCode> {
    std::io::stdout()
        .write_all(text.as_bytes())
        .context("write to standard output")?;
    Ok(ExitCode::SUCCESS)
}

/// Reports to systemd that the service is ready, and waits for SIGTERM or SIGINT.
pub async fn shutdown_signal() -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate()).context("listen for signals")?;
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "failed to notify systemd");
    }
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => interrupted.context("listen for signals"),
    }
}
