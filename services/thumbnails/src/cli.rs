//! The command line.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use chassis::Configuration as _;
use chassis::cli::{ConfigFlags, print, set, shutdown_signal};
use clap::{Args, Parser, Subcommand};

use crate::config::{Config, Environment};
use crate::serve::Server;

const EXAMPLES: &str = "\
Examples:
  ferrite-thumbnails serve --local-root ./photos --allow-unsigned
      Serve ./photos. Try http://127.0.0.1:8985/_/rs:fill:300:200/plain/local:///cat.jpg@webp

  ferrite-thumbnails serve --config thumbnails.toml --check-config
      Validate the configuration, print all errors, and exit.

  ferrite-thumbnails sign --config thumbnails.toml /rs:fit:300/plain/https://example.com/cat.jpg
      Print the signed path.

See docs/services/thumbnails/README.md for the URL options.
Exit codes: 0 success, 1 --check-config found errors, 2 any other error.";

/// An HTTP service that resizes and converts images, compatible with imgproxy.
#[derive(Debug, Parser)]
#[command(name = "ferrite-thumbnails", version, after_help = EXAMPLES, arg_required_else_help = true, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the service.
    ///
    /// Flags override IMGPROXY_* environment variables, which override the configuration file.
    Serve(Box<ServeArgs>),
    /// Sign a URL path with the first configured key.
    Sign {
        /// Configuration file (TOML). Not needed if IMGPROXY_KEY and IMGPROXY_SALT are set.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// The path that follows the signature, starting with a slash.
        path: String,
    },
}

#[derive(Debug, Default, Args)]
struct ServeArgs {
    /// Listen address for image requests [default: 127.0.0.1:8985].
    #[arg(long, value_name = "IP:PORT")]
    addr: Option<String>,
    /// Listen address for health, metrics and purging [default: 127.0.0.1:8986].
    #[arg(long, value_name = "IP:PORT")]
    status_addr: Option<String>,
    /// Directory for local:// sources [default: none].
    #[arg(long, value_name = "DIR")]
    local_root: Option<PathBuf>,
    /// Serve unsigned URLs if no keys are configured.
    #[arg(long)]
    allow_unsigned: bool,
    #[command(flatten)]
    file: ConfigFlags,
}

impl ServeArgs {
    fn run(&self) -> anyhow::Result<ExitCode> {
        let warnings = Cell::new(Vec::new());
        let configure = |config: &mut Config| {
            warnings.set(Environment::of_process().apply(config, self.file.config.is_some()));
            self.apply(config);
        };
        let outcome = self.file.start(configure, |config| {
            warnings.take().iter().for_each(|warning| tracing::warn!("{warning}"));
            serve(&config)
        });
        // The log is not set up if the configuration is only checked or printed.
        warnings.take().iter().for_each(|warning| eprintln!("warning: {warning}"));
        outcome
    }

    fn apply(&self, config: &mut Config) {
        set(&mut config.server.addr, &self.addr);
        set(&mut config.server.status_addr, &self.status_addr);
        set(&mut config.local.root, &self.local_root);
        config.url.allow_unsigned |= self.allow_unsigned;
    }
}

/// Parses the process arguments, runs the command and returns the exit code.
pub fn main() -> ExitCode {
    chassis::cli::main(|cli: Cli| match &cli.command {
        Command::Serve(args) => args.run(),
        Command::Sign { config, path } => sign(config.as_deref(), path),
    })
}

fn sign(file: Option<&Path>, url: &str) -> anyhow::Result<ExitCode> {
    let mut config = file
        .map(Config::load)
        .transpose()
        .map_err(anyhow::Error::msg)?
        .unwrap_or_default();
    Environment::of_process().apply(&mut config, file.is_some());
    anyhow::ensure!(
        config.environment_errors.is_empty(),
        "{}",
        config.environment_errors.join("\n")
    );
    let signer = config.url.with_key_file()?.parser().map_err(anyhow::Error::msg)?.signer;
    anyhow::ensure!(url.starts_with('/'), "{url:?}: the path must start with a slash");
    let signature = signer.sign(url);
    anyhow::ensure!(
        !signature.is_empty(),
        "no signing key: set url.key-file, url.keys and url.salts, or IMGPROXY_KEY and IMGPROXY_SALT"
    );
    print(&format!("{}/{signature}{url}\n", config.server.path_prefix))
}

fn serve(config: &Config) -> anyhow::Result<ExitCode> {
    // The SVG libraries log a warning for each flaw in a source, which lets one request flood the log.
    if tracing::level_filters::LevelFilter::current() < tracing::Level::DEBUG {
        log::set_max_level(log::LevelFilter::Error);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("thumbnails")
        .max_blocking_threads(32)
        .build()
        .context("start the runtime")?;
    runtime.block_on(async {
        let server = Server::start(config).await?;
        // Scripts and tests parse the addresses from this output.
        _ = print(&format!("listening on {}\n", server.address))?;
        if let Some(address) = server.status_address {
            _ = print(&format!("status on {address}\n"))?;
        }
        if let Some(address) = server.metrics_address {
            _ = print(&format!("metrics on {address}\n"))?;
        }
        shutdown_signal().await?;
        tracing::info!("stopping");
        server.stop().await?;
        Ok(ExitCode::SUCCESS)
    })
}
