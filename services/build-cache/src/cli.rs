//! The command line.

mod bazel_remote;
mod clear;

use std::io::{BufRead as _, Read as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use base::ByteSize;
use chassis::cli::{ConfigFlags, print, set, shutdown_signal};
use clap::builder::BoolishValueParser;
use clap::{Args, Parser, Subcommand};

use crate::access::password;
use crate::config::{Config, Role, Sync};
use crate::serve::Server;

const EXAMPLES: &str = "\
Examples:
  ferrite-build-cache serve
      Serve a 10GiB cache from ./ferrite-build-cache-data on http://127.0.0.1:8980.

  ferrite-build-cache serve --config cache.toml --check-config
      Validate a configuration file.

  ferrite-build-cache --dir cache --max_size 50
      Replace bazel-remote: the same flags, on ports 8080 and 9092.

See docs/services/build-cache/README.md for the settings of each build tool.
Exit codes: 0 success, 1 a check failed, 2 error.";

/// A remote build cache for Bazel, Gradle, Maven, ccache, sccache, Turborepo, Nx and moon.
#[derive(Parser)]
#[command(name = "ferrite-build-cache", version, after_help = EXAMPLES, max_term_width = 110)]
#[command(arg_required_else_help = true, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    // bazel-remote has no subcommands, so `serve` is the default.
    #[command(flatten)]
    serve: ServeArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Run the cache server (the default).
    Serve(ServeArgs),
    /// Check every blob of a stopped cache, and remove the corrupt ones.
    Verify(ServeArgs),
    /// Delete everything that a running cache has on its own disk. Shared tiers are not changed.
    #[command(after_help = clear::HELP)]
    Clear(clear::ClearArgs),
    /// Read a password from standard input and print its hash, for password-hash or an htpasswd file.
    HashPassword,
}

#[derive(Args)]
struct ServeArgs {
    /// Listen address for all protocols [default: 127.0.0.1:8980].
    #[arg(long, value_name = "IP:PORT")]
    addr: Option<String>,
    /// Data directory [default: ./ferrite-build-cache-data].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Hard limit on disk usage [default: 10GiB].
    #[arg(long, value_name = "SIZE")]
    size_max: Option<ByteSize>,
    /// Whether to fsync an upload before acknowledging it [default: never].
    #[arg(long, value_enum)]
    sync: Option<Sync>,
    /// Role of callers without credentials [default: write].
    #[arg(long, value_enum)]
    anonymous: Option<Role>,
    /// Allow anonymous writes, or credentials without TLS, on a non-loopback address.
    #[arg(long, env = "FERRITE_BUILD_CACHE_ALLOW_INSECURE", value_parser = BoolishValueParser::new())]
    allow_insecure: bool,
    #[command(flatten)]
    file: ConfigFlags,
    #[command(flatten)]
    bazel_remote: bazel_remote::Flags,
}

impl ServeArgs {
    /// bazel-remote's settings override the file, and the native flags override both.
    fn apply(&self, config: &mut Config) -> anyhow::Result<()> {
        let has_own_address = self.addr.is_some() || self.file.config.is_some();
        for warning in self.bazel_remote.apply(config, has_own_address)? {
            eprintln!("warning: {warning}");
        }
        set(&mut config.server.addr, &self.addr);
        set(&mut config.store.data_dir, &self.data_dir);
        set(&mut config.store.size_max, &self.size_max);
        set(&mut config.store.sync, &self.sync);
        set(&mut config.access.anonymous, &self.anonymous);
        config.server.allow_insecure |= self.allow_insecure;
        Ok(())
    }

    fn run(&self, command: fn(&Config) -> anyhow::Result<ExitCode>) -> anyhow::Result<ExitCode> {
        self.file.try_start(
            |config| self.apply(config),
            |config| {
                base::thread::abort_on_panic();
                command(&config)
            },
        )
    }
}

/// Runs the command line and returns the exit code.
pub fn main() -> ExitCode {
    chassis::cli::main(|cli: Cli| match cli.command.unwrap_or(Command::Serve(cli.serve)) {
        Command::Serve(args) => args.run(serve),
        Command::Verify(args) => args.run(verify),
        Command::Clear(args) => args.run(),
        Command::HashPassword => hash_password(),
    })
}

fn hash_password() -> anyhow::Result<ExitCode> {
    let mut line = String::new();
    let mut input = std::io::stdin().lock().take(1024);
    input.read_line(&mut line).context("read the password from standard input")?;
    print(&format!("{}\n", password::hash(line.trim_end_matches(['\r', '\n']))?))
}

fn serve(config: &Config) -> anyhow::Result<ExitCode> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder
        .enable_all()
        .thread_name("cache")
        .max_blocking_threads(config.server.blocking_threads);
    if config.server.threads > 0 {
        builder.worker_threads(config.server.threads);
    }
    let runtime = builder.build().context("start the runtime")?;
    runtime.block_on(async {
        let server = Server::start(config).await?;
        // Scripts and tests parse this line.
        println!("listening on {}", server.address);
        shutdown_signal().await?;
        tracing::info!("stopping");
        server.stop().await?;
        Ok(ExitCode::SUCCESS)
    })
}

fn verify(config: &Config) -> anyhow::Result<ExitCode> {
    let dir = &config.store.data_dir;
    anyhow::ensure!(
        dir.join("journal").is_dir(),
        "no cache found in {}; check --data-dir",
        dir.display()
    );
    let mut limits = config.store.to_store(config.server.memory_max);
    // Disable eviction, because the limits that the server runs with may be unknown here.
    (limits.size_max, limits.size_soft) = (u64::MAX / 2, u64::MAX / 2);
    (limits.disk_free_min, limits.age_max) = (Some(0), Duration::ZERO);
    let store = blob_store::Store::open(limits).context("open the store")?;
    let report = store.verify().context("verify")?;
    let stored = store.stats();
    store.close().context("close the store")?;
    println!(
        "blobs {}, bytes {}, on disk {}, damaged {}, missing {}, leftover {}",
        report.blobs,
        report.bytes,
        stored.used,
        report.corrupt.len(),
        report.missing.len(),
        report.leftover.len()
    );
    Ok(if report.is_clean() {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(1)
    })
}
