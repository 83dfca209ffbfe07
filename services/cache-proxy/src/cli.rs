//! The command line.

use std::io::Read as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use chassis::cli::{ConfigFlags, print, stop_asked};
use clap::{Args, Parser, Subcommand};
use rand::TryRngCore as _;

use crate::config::Config;
use crate::control::Control;
use crate::insight::Insight;
use crate::users::{PASSWORD_MAX, Secret};
use crate::worker;

const EXAMPLES: &str = "\
Examples:
  ferrite-cache-proxy serve --listen 127.0.0.1:6380 --server 127.0.0.1:6379
      One Redis behind the proxy, without a file.

  ferrite-cache-proxy serve --config proxy.toml
      Pools as the file has them; it is read again when it changes and on SIGHUP.

  ferrite-cache-proxy serve --config proxy.toml --check-config
      Tells every fault of a configuration and starts nothing. Exit code 1 if there is one.

  ferrite-cache-proxy convert nutcracker.yml > proxy.toml
      Takes over the pools of twemproxy.

docs/services/cache-proxy.md tells more. Exit codes: 0 done, 1 no, 2 error.";

/// Redis and memcached behind one fast proxy.
#[derive(Debug, Parser)]
#[command(name = "ferrite-cache-proxy", version, after_help = EXAMPLES, arg_required_else_help = true, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the proxy.
    Serve(ServeArgs),
    /// Print the configuration that serves like a twemproxy with this one.
    Convert {
        /// The file of twemproxy, nutcracker.yml as a rule.
        file: PathBuf,
    },
    /// Read a password from standard input and print what `password` in the configuration wants.
    HashPassword,
}

#[derive(Debug, Args)]
struct ServeArgs {
    /// Address for clients of the one pool, where there is no file.
    #[arg(long, value_name = "IP:PORT", requires = "server", conflicts_with = "config")]
    listen: Option<String>,
    /// A Redis server of the one pool, HOST:PORT[:WEIGHT]; may be given several times.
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

/// Runs the command line of this process; the outcome is its exit code.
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
            print(&crate::convert::convert(&text).map_err(anyhow::Error::msg)?)
        }
        Command::HashPassword => hash_password(),
    })
}

fn hash_password() -> anyhow::Result<ExitCode> {
    let mut password = String::new();
    std::io::stdin()
        .take(4096)
        .read_to_string(&mut password)
        .context("read the password")?;
    let password = password.trim_end_matches(['\r', '\n']);
    anyhow::ensure!(!password.is_empty(), "wanted a password on standard input");
    anyhow::ensure!(
        password.len() <= PASSWORD_MAX,
        "wanted a password of at most {PASSWORD_MAX} bytes"
    );
    let mut salt = [0u8; 16];
    rand::rngs::OsRng.try_fill_bytes(&mut salt).context("draw a salt")?;
    let salt: String = salt.iter().map(|byte| format!("{byte:02x}")).collect();
    print(&format!("{}\n", Secret::new(password.as_bytes(), &salt)))
}

/// Runs the control plane on this thread and an event loop on each of the others, until asked to stop.
fn serve(config: Config, path: Option<PathBuf>) -> anyhow::Result<ExitCode> {
    let threads = match config.server.threads {
        0 => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        threads => threads,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the control plane")?;
    let insight = Arc::new(Insight::default());
    let workers = runtime.block_on(async {
        let control = Control::start(config, path, Arc::clone(&insight))?;
        let (started, listening) = std::sync::mpsc::sync_channel(threads); // a word of each
        let workers: Vec<_> = (0..threads)
            .map(|number| {
                let (plans, insight, started) = (control.plans(), Arc::clone(&insight), started.clone());
                base::thread::spawn(&format!("proxy-{number}"), move || worker::run(plans, insight, started))
            })
            .collect();
        for _ in &workers {
            listening.recv().context("a thread ended before it listened")?;
        }
        // Scripts and tests read where it listens.
        for (name, addr) in control.listeners() {
            println!("pool {name} listening on {addr}");
        }
        Arc::clone(&control).run().await?;
        println!("ready");
        stop_asked().await?;
        tracing::info!("stopping");
        anyhow::Ok(workers)
    })?;
    // With the control plane the plans end; that is how threads learn of it.
    drop(runtime);
    for worker in workers {
        let _ended = worker.join();
    }
    Ok(ExitCode::SUCCESS)
}
