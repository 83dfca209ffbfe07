//! Parses the command line, merges it with the configuration file, and runs the command.

mod default_config;
mod key_text;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use base::log::LogFormat;
use clap::builder::BoolishValueParser;
use clap::error::{ContextKind, ContextValue};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use futures::FutureExt;

use crate::bundle::{self, BundleArgs};
use crate::compat::{self, PdArgs, TikvArgs};
use crate::config::{ApiVersion, Config, Role};
use crate::failure::Failure;
use crate::node::{self, LoadConfig};
use crate::playground::{self, PlaygroundArgs};

/// The text that `--version` prints after the program name.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("FERRITE_COMMIT"), ")");

const EXAMPLES: &str = "\
Examples:
  ferrite server                          a single-node database in ./ferrite-data
  ferrite playground --stores 3           three replicated stores in one process, on temporary data
  ferrite ctl put greeting hello          write a key
  ferrite ctl get greeting                read it

Exit codes: 0 done, 1 no (not found, not valid), 2 error.";

const SERVER_EXAMPLES: &str = "\
Examples:
  ferrite server
      A single-node database: PD on 2379, store on 20160, status page on http://127.0.0.1:20180.

  ferrite server --join 127.0.0.1:2379 --data-dir store-2 --addr 127.0.0.1:20161 --status-addr 127.0.0.1:20181
      A second store for it. With three, every region has three replicas.

  ferrite server --role pd --status-addr 127.0.0.1:20181
  ferrite server --role store --join 127.0.0.1:2379
      PD and a store in separate processes.

  ferrite server --role pd --pd-addr 127.0.0.1:2379 --initial-cluster pd-1=127.0.0.1:2379,pd-2=127.0.0.1:3379,pd-3=127.0.0.1:4379
      The first of three initial PD members. Stores pass all three addresses to --join.

  ferrite server --role pd --pd-addr 127.0.0.1:5379 --join 127.0.0.1:2379
      An additional PD member for an existing cluster.

  ferrite server --config ferrite.toml --check-config
      Validate a configuration. Exit code 1 if it has errors.

Flags override the --config file, which overrides the defaults. --print-config shows the result.
SIGHUP reloads certificates, allowed names, log settings, split thresholds and rate limits.";

/// A replicated, transactional key-value database that TiKV's clients use unmodified.
#[derive(Debug, Parser)]
#[command(name = "ferrite", version = VERSION, after_help = EXAMPLES, arg_required_else_help = true, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Server(Box<ServerArgs>),
    Playground(PlaygroundArgs),
    Ctl(ctl::Args),
    Agent(crate::agent::AgentArgs),
    Bundle(BundleArgs),
    #[command(hide = true)]
    Supervise(ctl::SuperviseArgs),
    #[command(version = VERSION)]
    TikvServer(Box<TikvArgs>),
    #[command(version = VERSION)]
    PdServer(Box<PdArgs>),
    /// Print completions for a shell.
    ///
    /// For example: `ferrite completions bash > /etc/bash_completion.d/ferrite`.
    Completions {
        shell: Shell,
    },
}

/// Run a store, a placement driver (PD), or both.
///
/// Without flags, this runs both as a single-node database. --join adds a store to an existing cluster.
#[derive(Clone, Debug, Default, Args)]
#[command(after_help = SERVER_EXAMPLES)]
pub struct ServerArgs {
    /// What to run: PD, a store, or both [default: all; store with --join].
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// Data directory; created if missing [default: ./ferrite-data].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Record the cluster in this file, and never create another while it exists. Keep it outside the data volume.
    #[arg(long, value_name = "FILE", env = "FERRITE_CLUSTER_FILE")]
    cluster_file: Option<PathBuf>,
    /// API version; cannot change after the first start [default: v1].
    #[arg(long, value_enum)]
    api_version: Option<ApiVersion>,

    /// Location labels of the store, such as zone=z1,host=h1.
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    labels: Option<Vec<String>>,

    /// Listen address of the store [default: 127.0.0.1:20160].
    #[arg(long, value_name = "IP:PORT", help_heading = "Addresses")]
    addr: Option<String>,
    /// Store address that clients and other nodes use [default: --addr].
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses")]
    advertise_addr: Option<String>,
    /// Listen address of PD [default: 127.0.0.1:2379].
    #[arg(long, value_name = "IP:PORT", help_heading = "Addresses")]
    pd_addr: Option<String>,
    /// PD address that clients and other nodes use [default: --pd-addr].
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses")]
    advertise_pd_addr: Option<String>,
    /// Listen address of an entry port, which serves the whole cluster through a port forward or a load balancer.
    #[arg(long, value_name = "IP:PORT", help_heading = "Addresses")]
    entry_addr: Option<String>,
    /// Listen address for status, metrics and profiles; "" disables it [default: 127.0.0.1:20180].
    #[arg(long, value_name = "IP:PORT", help_heading = "Addresses")]
    status_addr: Option<String>,
    /// All initial PD members, including this one: pd-1=HOST:PORT,pd-2=HOST:PORT,...
    #[arg(long, value_name = "NAME=HOST:PORT", value_delimiter = ',', help_heading = "Addresses")]
    initial_cluster: Option<Vec<String>>,
    /// Name of this PD member [default: derived from its address].
    #[arg(long, value_name = "NAME", help_heading = "Addresses")]
    name: Option<String>,
    /// Comma-separated PD addresses of the cluster to join.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', help_heading = "Addresses")]
    join: Option<Vec<String>>,
    /// CA certificate (PEM). Enables mutual TLS on every port.
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    ca_path: Option<PathBuf>,
    /// Certificate of this process (PEM).
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    cert_path: Option<PathBuf>,
    /// Private key of the certificate (PEM).
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    key_path: Option<PathBuf>,
    /// Allow non-loopback addresses without TLS.
    #[arg(long, env = "FERRITE_ALLOW_INSECURE", value_parser = BoolishValueParser::new(), help_heading = "Addresses")]
    allow_insecure: bool,

    /// Configuration file (TOML); docs/reference/configuration.md lists the options.
    #[arg(long, value_name = "FILE", env = "FERRITE_CONFIG", help_heading = "Configuration")]
    config: Option<PathBuf>,
    /// The container image's configuration file, for a command without --config, --addr and --pd-addr.
    #[arg(long, value_name = "FILE", env = "FERRITE_DEFAULT_CONFIG", hide = true)]
    default_config: Option<PathBuf>,
    /// Validate the configuration, print all errors, and exit.
    #[arg(long, help_heading = "Configuration")]
    check_config: bool,
    /// Print the effective configuration and exit.
    #[arg(long, help_heading = "Configuration")]
    print_config: bool,

    #[command(flatten)]
    log: LogArgs,
}

/// What is logged, for every command that runs servers.
#[derive(Clone, Debug, Default, Args)]
pub struct LogArgs {
    /// Level (error, warn, info, debug, trace) or filter such as info,raftstore=debug [default: info].
    #[arg(long, value_name = "LEVEL", help_heading = "Logs")]
    pub log_level: Option<String>,
    /// Format of the log on standard error [default: text].
    #[arg(long, value_enum, value_name = "FORMAT", help_heading = "Logs")]
    pub log_format: Option<Format>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl LogArgs {
    /// Overrides `config` with the flags.
    pub fn apply(self, config: &mut Config) {
        if let Some(level) = self.log_level {
            config.log.level = level;
        }
        if let Some(format) = self.log_format {
            config.log.format = match format {
                Format::Text => LogFormat::Text,
                Format::Json => LogFormat::Json,
            };
        }
    }
}

impl ServerArgs {
    /// Loads the `--config` file, if any, and overrides it with the flags.
    fn into_config(self) -> Result<Config, Failure> {
        let role = self.role.or(self.join.is_some().then_some(Role::Store));
        let mut config = match &self.config {
            Some(path) => Config::load(path, role)?,
            None => Config::default(),
        };
        let Config {
            server, pd, security, ..
        } = &mut config;
        // A role in the file takes precedence over the role that --join implies.
        set(&mut server.role, if self.config.is_some() { self.role } else { role });
        set(&mut server.data_dir, self.data_dir);
        set(&mut server.cluster_file, self.cluster_file);
        set(&mut server.api_version, self.api_version);
        set(&mut server.labels, self.labels);
        set(&mut server.addr, self.addr);
        set(&mut server.advertise_addr, self.advertise_addr);
        set(&mut server.entry_addr, self.entry_addr);
        set(&mut server.status_addr, self.status_addr);
        set(&mut pd.addr, self.pd_addr);
        set(&mut pd.advertise_addr, self.advertise_pd_addr);
        set(&mut pd.name, self.name);
        set(&mut pd.initial_cluster, self.initial_cluster);
        set(&mut pd.join, self.join);
        set(&mut security.ca_path, self.ca_path);
        set(&mut security.cert_path, self.cert_path);
        set(&mut security.key_path, self.key_path);
        server.allow_insecure |= self.allow_insecure;
        self.log.apply(&mut config);
        config.timings = base::Timings::from_env();
        Ok(config)
    }
}

fn set<T>(option: &mut T, flag: Option<T>) {
    if let Some(value) = flag {
        *option = value;
    }
}

/// Parses the process arguments, runs the command and returns the exit code.
pub fn main() -> ExitCode {
    let cli = match parse(std::env::args_os().collect()) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version go to standard output and are not errors. A failure to print them is ignored.
            let text = error.to_string();
            match ctl::redact_urls(&base::secret::redact(&text)) {
                redacted if redacted != text && error.use_stderr() => eprint!("{redacted}"),
                _ => drop(error.print()),
            }
            return ExitCode::from(error.exit_code() as u8);
        }
    };
    match run(cli.command) {
        Ok(code) => code,
        Err(error) => {
            let error = base::log::chain(error.as_ref()).to_string();
            base::log::print_last(&format!("ferrite: {}", ctl::redact_urls(&error)));
            ExitCode::from(2)
        }
    }
}

/// Parses a command line. A link named `tikv-server` or `pd-server` runs that subcommand.
fn parse(mut args: Vec<OsString>) -> Result<Cli, clap::Error> {
    let program = Path::new(args.first().map(OsString::as_os_str).unwrap_or_default());
    if let Some(command) = compat::COMMANDS.into_iter().find(|command| program.ends_with(command)) {
        args.splice(..1, ["ferrite".into(), command.into()]);
    }
    let is_server = args.get(1).is_some_and(|command| command == "server");
    let command = key_text::hide_variables(Cli::command()).mut_subcommand("ctl", ctl::with_grouped_help);
    let matches = command.try_get_matches_from(args).map_err(|mut error| {
        // The most similar flag is --pd-addr, which would create a new cluster instead of joining one.
        let flag = error.get(ContextKind::InvalidArg).map(ContextValue::to_string);
        if is_server && matches!(flag.as_deref(), Some("--pd" | "--pd-endpoint" | "--pd-endpoints")) {
            error.insert(ContextKind::SuggestedArg, ContextValue::String("--join".into()));
            error.remove(ContextKind::Usage);
        }
        error
    })?;
    key_text::check(&matches)?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    if let (Command::Ctl(args), Some((_, matches))) = (&mut cli.command, matches.subcommand()) {
        args.apply_profile(matches)?;
    }
    Ok(cli)
}

fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Server(mut args) => {
            if let Some(warning) = default_config::select(&mut args)? {
                eprintln!("{warning}");
            }
            server(
                args.check_config,
                args.print_config,
                args.config.clone(),
                Arc::new(move || args.clone().into_config()),
            )
        }
        Command::TikvServer(args) => server(
            args.common.config_check,
            args.common.print_config,
            args.common.config.clone(),
            Arc::new(move || args.clone().into_config()),
        ),
        Command::PdServer(args) => server(
            args.common.config_check,
            args.common.print_config,
            args.common.config.clone(),
            Arc::new(move || args.clone().into_config()),
        ),
        Command::Playground(args) => playground::run(args).map(|()| ExitCode::SUCCESS),
        // The future is boxed because tokio polls it in several places, and each would get its own compiled copy of `ctl`.
        Command::Ctl(args) => ctl_runtime()?.block_on(ctl::run(args, offline_settings).boxed_local()),
        Command::Agent(args) => ctl_runtime()?.block_on(crate::agent::run(args).boxed_local()),
        Command::Supervise(args) => ctl_runtime()?.block_on(ctl::supervise(args).boxed_local()),
        Command::Bundle(args) => bundle::run(&args, &Ctl).map(|()| ExitCode::SUCCESS),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut without_hidden(&Cli::command()), "ferrite", &mut script);
            print(&script)
        }
    }
}

/// Copies a command without its hidden subcommands, which clap would offer as completions.
fn without_hidden(command: &clap::Command) -> clap::Command {
    let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    // clap needs static names, and the process exits after it has printed the script.
    let name: &'static str = command.get_name().to_owned().leak();
    clap::Command::new(name)
        .about(command.get_about().cloned().unwrap_or_default())
        .version(command.get_version().map(|_| VERSION))
        .args(command.get_arguments())
        .groups(command.get_groups())
        .subcommands(visible.map(without_hidden))
}

/// Serves `ferrite bundle`, because only this module uses `ctl`.
struct Ctl;

impl bundle::Admin for Ctl {
    fn remove_host(&self, profile: &client::Profile, host: &str) -> anyhow::Result<()> {
        ctl_runtime()?.block_on(ctl::remove_host(profile, host).boxed_local())
    }

    fn revoke_host(&self, profile: &client::Profile, host: &str, cutoff: base::WallTime) -> anyhow::Result<()> {
        ctl_runtime()?.block_on(ctl::revoke_host(profile, host, cutoff).boxed_local())
    }
}

fn offline_settings(path: Option<&Path>) -> anyhow::Result<ctl::Settings> {
    let config = path
        .map(|path| Config::load(path, Some(Role::Store)))
        .transpose()?
        .unwrap_or_default();
    Ok(ctl::Settings {
        engine: config.engine,
        raft_log: config.raft_log,
        encryption: config.security.encryption,
        replicas: config.pd.replicas,
    })
}

fn server(check: bool, print_config: bool, file: Option<PathBuf>, load: LoadConfig) -> anyhow::Result<ExitCode> {
    let config = load();
    if check {
        return Ok(check_config(config));
    }
    let config = config?;
    if print_config {
        config.warnings().iter().for_each(|warning| eprintln!("{warning}"));
        return print(config.to_toml().as_bytes());
    }
    let errors = config.validate();
    if !errors.is_empty() {
        return Err(Failure::Config { errors }.into());
    }
    // A pipe can be read only once.
    if file.is_some_and(|file| !file.is_file()) {
        node::run(config.sized())?;
    } else {
        node::run_reloadable(&config.sized(), Arc::new(move || Ok(load()?.sized())))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Validates the configuration, and prints its errors and warnings to standard error, one per line.
fn check_config(config: Result<Config, Failure>) -> ExitCode {
    let (errors, warnings) = match config {
        Ok(config) => (node::start_errors(&config), config.warnings()),
        Err(error) => (vec![base::log::chain(&error).to_string()], Vec::new()),
    };
    for line in errors.iter().chain(&warnings) {
        eprintln!("{}", base::secret::redact(line));
    }
    if errors.is_empty() {
        eprintln!("configuration is valid");
        return ExitCode::SUCCESS;
    }
    ExitCode::from(1)
}

/// Writes data to standard output. A closed pipe, as with `| head`, is not an error.
fn print(data: &[u8]) -> anyhow::Result<ExitCode> {
    let mut out = io::stdout().lock();
    match out.write_all(data).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error).context("write to standard output"),
        _ => Ok(ExitCode::SUCCESS),
    }
}

fn ctl_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")
}
