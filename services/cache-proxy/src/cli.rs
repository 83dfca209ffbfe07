//! The command line.

use std::fs::{File, Permissions};
use std::io::{self, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use chassis::cli::{ConfigFlags, print, shutdown_signal};
use clap::{Args, Parser, Subcommand};

use crate::config::Config;
use crate::control::Control;
use crate::registry::Registry;
use crate::users::Secret;
use crate::worker;

const EXAMPLES: &str = "\
Examples:
  ferrite-cache-proxy serve --listen 127.0.0.1:6380 --server 127.0.0.1:6379
      Proxy one Redis server, without a configuration file.

  ferrite-cache-proxy serve --config proxy.toml
      Serve the pools in a file. The file is reloaded when it changes and on SIGHUP.

  ferrite-cache-proxy serve --config proxy.toml --check-config
      Validate the configuration, print all errors, and exit.

  ferrite-cache-proxy convert nutcracker.yml > proxy.toml
      Convert a twemproxy configuration.

  ferrite-cache-proxy import --from redis://10.0.0.1:6379 --to redis://127.0.0.1:6380
      Copy a Redis server into a Ferrite pool, and verify the copy.

Exit codes: 0 for success, 1 if --check-config finds errors, an import is not verified or a migration leaves keys, 2 for
any other error.
Documentation: docs/services/cache-proxy/README.md";

/// A sharding proxy for Redis and memcached.
#[derive(Parser)]
#[command(name = "ferrite-cache-proxy", version, after_help = EXAMPLES, arg_required_else_help = true, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the proxy.
    Serve(ServeArgs),
    /// Convert a twemproxy configuration and print the result.
    Convert {
        /// The twemproxy configuration file, usually nutcracker.yml.
        file: PathBuf,
    },
    /// Copy all keys of a running Redis server into a Ferrite pool, and verify the copy.
    Import(crate::import::Args),
    /// Convert the raw records of a Ferrite pool, with their expiries. Stop all of the pool's proxies first.
    ///
    /// A pool that stored raw records, as with ferrite-layout = "raw", does not start with another layout until they are converted.
    /// If the command is interrupted, repeat it.
    Migrate(crate::migrate::Args),
    /// Read a password from standard input and print its hash, for `password` in the configuration.
    HashPassword,
}

#[derive(Debug, Args)]
struct ServeArgs {
    /// Listen on HOST:PORT or on the absolute path of a Unix socket, instead of using a configuration file.
    #[arg(long, value_name = "ADDRESS", requires = "server", conflicts_with = "config")]
    listen: Option<String>,
    /// A Redis server, as HOST:PORT[:WEIGHT] or /PATH[:WEIGHT]. Repeat it to shard over several servers.
    #[arg(long, value_name = "SERVER", requires = "listen", conflicts_with = "config")]
    server: Vec<String>,
    #[command(flatten)]
    file: ConfigFlags,
}

impl ServeArgs {
    fn apply(&self, config: &mut Config) {
        if let Some(listen) = &self.listen {
            config.pools.push(crate::config::PoolConfig {
                name: "main".into(),
                listen: listen.clone(),
                servers: self.server.clone(),
                ..Default::default()
            });
        }
    }
}

/// Runs the command line and returns the exit code of the process.
pub fn main() -> ExitCode {
    chassis::cli::main(|cli: Cli| match &cli.command {
        Command::Serve(args) => args.file.start(
            |config| args.apply(config),
            |config| {
                base::thread::abort_on_panic();
                serve(config, args.file.config.clone())
            },
        ),
        Command::Convert { file } => {
            let text = std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
            let converted = crate::convert::convert(&text).map_err(|error| anyhow::anyhow!("{}: {error}", file.display()))?;
            // Standard output usually goes to a file, where the notes are easy to miss.
            let notes = converted.lines().map_while(|line| line.strip_prefix("# "));
            notes.for_each(|note| eprintln!("note: {note}"));
            if converted.lines().any(|line| line.starts_with("server-password")) {
                protect_stdout().context("make the output, which has a password, unreadable for other users")?;
            }
            print(&converted)
        }
        Command::Import(args) => crate::import::run(args),
        Command::Migrate(args) => crate::migrate::run(args),
        Command::HashPassword => hash_password(),
    })
}

/// If standard output is a file, takes it away from users outside its group. The shell has created it with the umask's mode.
fn protect_stdout() -> io::Result<()> {
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = output.metadata()?;
    let mode = metadata.permissions().mode();
    if metadata.is_file() && mode & 0o007 != 0 {
        output.set_permissions(Permissions::from_mode(mode & 0o770))?;
    }
    Ok(())
}

fn hash_password() -> anyhow::Result<ExitCode> {
    let mut password = String::new();
    io::stdin()
        .take(4096)
        .read_to_string(&mut password)
        .context("read the password")?;
    let password = password.trim_end_matches(['\r', '\n']);
    let secret = Secret::generate(password).map_err(|error| anyhow::anyhow!("standard input: {error}"))?;
    print(&format!("{secret}\n"))
}

/// Runs the control plane on this thread and an event loop on each of the others, until asked to stop.
fn serve(config: Config, path: Option<PathBuf>) -> anyhow::Result<ExitCode> {
    #[cfg(feature = "dpdk")]
    crate::bypass::start(&config.dpdk)?;
    let threads = match config.server.threads {
        0 if config.dpdk.is_enabled() => 1,
        0 => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        threads => threads,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the control plane")?;
    let registry = Arc::new(Registry::default());
    let workers = runtime.block_on(async {
        let control = Control::start(config, path, Arc::clone(&registry)).await?;
        let (started, listening) = std::sync::mpsc::sync_channel(threads); // one message from each thread
        let workers: Vec<_> = worker::Channels::for_threads(threads)
            .into_iter()
            .enumerate()
            .map(|(number, channels)| {
                let (plans, registry, started) = (control.plans(), Arc::clone(&registry), started.clone());
                base::thread::spawn(&format!("proxy-{number}"), move || {
                    worker::run(plans, registry, channels, started)
                })
            })
            .collect();
        for _ in &workers {
            listening.recv().context("a worker thread failed to start")?;
        }
        // Scripts and tests read the addresses from these lines.
        for (name, addr) in control.listeners() {
            println!("pool {name} listening on {addr}");
        }
        Arc::clone(&control).run().await?;
        println!("ready");
        let stop = shutdown_signal();
        #[cfg(feature = "dpdk")]
        let stop = crate::bypass::unless_device_fails(stop);
        stop.await?;
        tracing::info!("stopping");
        anyhow::Ok(workers)
    })?;
    // Dropping the control plane closes the plan channel, which stops the worker threads.
    drop(runtime);
    for worker in workers {
        let _ended = worker.join();
    }
    Ok(ExitCode::SUCCESS)
}
