//! The command line: a configuration from a file and from flags, a start that tells all faults, a stop when the system asks for it.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Args, Parser};

use crate::Configuration;

// Where the configuration comes from, and whether more than a look at it is wanted. No doc comment: clap would show it as the command's.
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
    /// Calls `start` with the configuration, in which `flags` have the last word. Not if it is to be checked or printed, nor if it has
    /// faults, which are all told.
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
            return print(&config.shown());
        }
        let faults = config.validate();
        anyhow::ensure!(faults.is_empty(), "{}", faults.join("\n"));
        let (level, format) = config.log();
        base::log::init(level, format).map_err(anyhow::Error::msg)?;
        raise_files();
        start(config)
    }
}

fn check<C: Configuration>(config: &Result<C, String>) -> ExitCode {
    let faults = match config {
        Ok(config) => config.validate(),
        Err(error) => vec![error.clone()],
    };
    faults.iter().for_each(|fault| eprintln!("{fault}"));
    if faults.is_empty() {
        eprintln!("configuration is valid");
        return ExitCode::SUCCESS;
    }
    ExitCode::from(1)
}

/// Connections and blobs are files; the usual soft limit of 1024 is for other programs.
fn raise_files() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Runs the command line of this process; the outcome is its exit code.
pub fn main<C: Parser>(run: impl FnOnce(C) -> anyhow::Result<ExitCode>) -> ExitCode {
    let cli = match C::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            let _printed = error.print();
            return ExitCode::from(error.exit_code() as u8);
        }
    };
    run(cli).unwrap_or_else(|error| {
        eprintln!("{}: {error:#}", C::command().get_name());
        ExitCode::from(2)
    })
}

/// Sets an option whose flag was given.
pub fn set<T: Clone>(option: &mut T, flag: &Option<T>) {
    if let Some(value) = flag {
        option.clone_from(value);
    }
}

/// Writes to standard output, where programs and tests read.
pub fn print(text: &str) -> anyhow::Result<ExitCode> {
    std::io::stdout()
        .write_all(text.as_bytes())
        .context("write to standard output")?;
    Ok(ExitCode::SUCCESS)
}

/// Waits until the system or somebody at the keyboard wants this process to end.
pub async fn stop_asked() -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate()).context("listen for signals")?;
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => interrupted.context("listen for signals"),
    }
}
