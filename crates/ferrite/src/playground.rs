//! `ferrite playground`: PD members and stores in one process, for experiments and tests.

mod throwaway;

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use base::ByteSize;
use clap::builder::BoolishValueParser;
use kv_server::disk::data_dir::DataDir;
use net::listen::{self, Listener};
use net::security::Security;
use serde::Serialize;
use tls::authority::{Authority, Files};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::LogArgs;
use crate::config::{ApiVersion, Config, SecurityConfig, listen_addr};
use crate::encryption::Encryption;
use crate::failure::Failure;
use crate::node::{
    self, EntryPort, PD, PdLocation, PdNode, PdPorts, PreparedPd, PreparedStore, STORE, StopSignal, StoreNode, summary,
};
use crate::status::Status;

const EXAMPLES: &str = "\
Examples:
  ferrite playground                              three stores, data in a temporary directory
  ferrite playground --stores 1 --data-dir ./try  one store, data kept in ./try
  ferrite playground --pds 3                      three PD members
  ferrite playground --tls                        TLS everywhere, with a temporary CA
  ferrite playground --free-ports --json          for scripts: where it listens, as one line of JSON
  ferrite playground --throwaway --json           for tests: one store that skips syncs and exits with its parent

Uses the default ports if they are free. Ctrl-C stops it.";

const STORES_MAX: usize = 16;
const PDS_MAX: usize = 7;

/// Run a cluster in one process, for experiments and tests.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct PlaygroundArgs {
    /// Number of stores.
    #[arg(long, default_value_t = 3, default_value_if("throwaway", "true", "1"), value_name = "N")]
    stores: usize,
    /// Number of PD members.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pds: usize,
    /// Data directory [default: a temporary directory, removed on exit].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Keep the temporary directory.
    #[arg(long)]
    keep: bool,
    /// API version [default: v1].
    #[arg(long, value_enum)]
    api_version: Option<ApiVersion>,
    /// Enable mutual TLS, with a temporary CA.
    #[arg(long)]
    tls: bool,
    /// Use random free ports instead of the default ones.
    #[arg(long)]
    free_ports: bool,
    /// For tests: skip syncs, and exit when the parent process does. Implies --free-ports, and one store by default.
    #[arg(long, conflicts_with_all = ["data_dir", "keep"])]
    throwaway: bool,
    /// Address of the entry port, which serves the HTTP API, and the whole cluster through a port forward
    /// [default: 127.0.0.1:2370].
    #[arg(long, value_name = "IP:PORT")]
    entry_addr: Option<String>,
    /// Allow a non-loopback --entry-addr. Without --tls, anyone who reaches it can read and write all data.
    #[arg(long, env = "FERRITE_ALLOW_INSECURE", value_parser = BoolishValueParser::new())]
    allow_insecure: bool,
    /// Print the addresses as one line of JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    log: LogArgs,
}

/// The TLS files that clients of a playground need.
#[derive(Clone, Debug, Serialize)]
pub struct ClientFiles {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// Where a playground listens and keeps data.
#[derive(Clone, Debug, Serialize)]
pub struct Endpoints {
    pub pd: String,
    /// The addresses of all PD members, including `pd`.
    pub pds: Vec<String>,
    pub stores: Vec<String>,
    /// The address of the entry port, which also serves the HTTP API.
    pub entry: String,
    pub status: String,
    /// The client's TLS files, if TLS is enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<ClientFiles>,
    pub data_dir: PathBuf,
    /// Whether the data is deleted when the playground stops.
    pub temporary: bool,
}

/// A running playground.
pub struct Playground {
    pub endpoints: Endpoints,
    pds: Vec<PdNode>,
    stores: Vec<StoreNode>,
    entry: EntryPort,
    status: std::sync::Arc<Status>,
    status_port: Listener,
    data: Option<DataDir>,
    temporary: Option<tempfile::TempDir>,
}

/// Runs a playground until the process receives a stop signal.
pub fn run(mut args: PlaygroundArgs) -> anyhow::Result<()> {
    let parent = throwaway::Parent::current();
    let mut config = Config::default();
    // Keep the log quiet, so that the printed instructions stay visible.
    config.log.level = "warn".into();
    if args.throwaway {
        args.free_ports = true;
        throwaway::configure(&mut config);
        if platform::IS_LINUX
            && let Err(error) = platform::process::skip_syncs()
        {
            eprintln!("ferrite: syncs are not skipped, because a seccomp filter cannot be installed: {error}");
        }
    }
    args.log.clone().apply(&mut config);
    config.server.api_version = args.api_version.unwrap_or_default();
    config.server.entry_addr = args.entry_addr.clone().unwrap_or_default();
    config.server.allow_insecure = args.allow_insecure;
    let mut errors = config.validate();
    if !(1..=STORES_MAX).contains(&args.stores) {
        errors.push(format!("--stores {}: expected 1 to {STORES_MAX}", args.stores));
    }
    if !(1..=PDS_MAX).contains(&args.pds) {
        errors.push(format!("--pds {}: expected 1 to {PDS_MAX}", args.pds));
    }
    if !errors.is_empty() {
        return Err(Failure::Config { errors }.into());
    }
    // A region cannot have more replicas than there are stores.
    config.pd.replicas = if args.stores >= 3 { 3 } else { 1 };
    node::run_process(&config, async {
        let mut stop_signal = StopSignal::new()?;
        let mut hangup = signal(SignalKind::hangup()).context("listen for signals")?;
        let playground = Playground::start(&config, &args).await?;
        // If the parent reads the output, this also fails if it died before `Parent::current`.
        let printed = print(&playground.endpoints, config.server.api_version, args.json);
        if printed.is_ok() {
            // A playground has nothing to reload, so SIGHUP means that its terminal has closed.
            tokio::select! {
                () = stop_signal.wait() => {}
                _ = hangup.recv() => {}
                () = parent.exited(), if args.throwaway => {}
            }
        }
        playground.stop(&config, args.keep).await.and(printed)
    })
}

impl Playground {
    async fn start(config: &Config, args: &PlaygroundArgs) -> anyhow::Result<Playground> {
        let temporary = match args.data_dir {
            Some(_) => None,
            None => Some(
                tempfile::Builder::new()
                    .prefix("ferrite-playground-")
                    .tempdir()
                    .context("create a temporary directory")?,
            ),
        };
        let dir = temporary
            .as_ref()
            .map(|dir| dir.path().to_owned())
            .or_else(|| args.data_dir.clone())
            .expect("the directory is temporary or configured");
        let data = DataDir::open(&dir, ByteSize(0))?;
        let mut config = config.shared_by(args.stores, &dir);
        let port = |default_port: u16, flag| bind(default_port, args.free_ports, flag);
        // This comes before anything is written, because it may reject the directory.
        let (encryption, mut prepared) = (Arc::new(Encryption::new(&config.security.encryption)), Vec::new());
        for n in 0..args.stores {
            let (dir_of_node, port) = (dir.join(format!("store-{}", n + 1)), port(20160 + n as u16, "--addr")?);
            prepared.push(PreparedStore::new(&config, &dir_of_node, port, &encryption).await?);
        }
        let made = args.tls.then(|| make_certificates(&dir.join("tls"))).transpose()?;
        let tls = made.map(|(security, files)| {
            config.security = security;
            files
        });
        let status_listener = port(20180, "--status-addr")?;
        // Stores register this address with PD, and TiDB connects to it.
        config.server.status_addr = status_listener.local_addr()?.to_string();
        let (config, security) = (&config, Security::open(&config.security, true)?);
        let status = Status::new(config, &security, [PD, STORE]);
        let status_port = node::serve_status(status_listener, config, &status, &security)?;
        let pds = start_pds(config, &security, args, &dir, &status).await?;
        let addresses: Vec<String> = pds.iter().map(|pd| pd.address.clone()).collect();
        let mut stores = Vec::new();
        for store in prepared {
            let at = match &pds[..] {
                [alone] => PdLocation::Local(alone.handle().clone()),
                _ => PdLocation::Remote(addresses.clone(), None),
            };
            stores.push(StoreNode::start(config, &security, store, at, &status).await?);
        }
        let entry_listener = match config.server.entry_addr.as_str() {
            "" => port(2370, "--entry-addr")?,
            given => listen::bind(listen_addr(given).expect("the configuration was validated"), "--entry-addr")?,
        };
        let parts = (pds.first(), stores.first());
        let entry = EntryPort::start(config, &security, entry_listener, addresses.clone(), parts, &status)?;
        let endpoints = Endpoints {
            pd: addresses[0].clone(),
            pds: addresses,
            stores: stores.iter().map(|store| store.address.clone()).collect(),
            entry: entry.address().to_string(),
            status: format!("{}://{}/", security.dialer.scheme(), status_port.address),
            tls,
            data_dir: dir,
            temporary: temporary.is_some() && !args.keep,
        };
        Ok(Playground {
            endpoints,
            pds,
            stores,
            entry,
            status,
            status_port,
            data: Some(data),
            temporary,
        })
    }

    async fn stop(mut self, config: &Config, keep: bool) -> anyhow::Result<()> {
        let drain = config.server.drain.0;
        self.status.stopping().await;
        self.entry.stop(drain).await;
        for store in self.stores {
            store.stop(drain).await?;
        }
        for pd in self.pds {
            pd.stop(drain).await;
        }
        self.status_port.stop(std::time::Duration::from_millis(100)).await;
        drop(self.data.take());
        match self.temporary {
            Some(dir) if keep => eprintln!("data kept in {}", dir.keep().display()),
            Some(dir) => dir.close().context("remove the temporary directory")?,
            None => {}
        }
        Ok(())
    }
}

/// Creates a CA and issues server and client certificates in `dir`, replacing any existing ones.
fn make_certificates(dir: &Path) -> anyhow::Result<(SecurityConfig, ClientFiles)> {
    let authority = Authority::new("ferrite playground");
    let write = |name: &str| {
        let files = Files::new(dir, name);
        let written = std::fs::create_dir_all(dir).and_then(|()| files.write(&[&authority], &authority.issue(name)));
        written
            .with_context(|| format!("write certificates to {}", dir.display()))
            .map(|()| files)
    };
    let (server, Files { ca, cert, key }) = (write("server")?, write("client")?);
    let security = SecurityConfig {
        ca_path: server.ca,
        cert_path: server.cert,
        key_path: server.key,
        admin_allowed_cn: vec!["client".to_owned()],
        ..SecurityConfig::default()
    };
    Ok((security, ClientFiles { ca, cert, key }))
}

/// Starts a single PD member, or several that form a new group together.
async fn start_pds(
    config: &Config,
    security: &Security,
    args: &PlaygroundArgs,
    dir: &Path,
    status: &Arc<Status>,
) -> anyhow::Result<Vec<PdNode>> {
    let port = |n: usize| bind(2379 + 1000 * n as u16, args.free_ports, "--pd-addr");
    if args.pds == 1 {
        return Ok(vec![start_pd(config, security, &dir.join("pd"), port(0)?, status).await?]);
    }
    let ports = (0..args.pds).map(port).collect::<Result<Vec<TcpListener>, _>>()?;
    let founder = |(n, port): (usize, &TcpListener)| Ok(format!("pd-{}={}", n + 1, port.local_addr()?));
    let mut config = config.clone();
    config.pd.initial_cluster = ports.iter().enumerate().map(founder).collect::<anyhow::Result<_>>()?;
    let started = ports.into_iter().zip(1..).map(|(port, n)| {
        let (config, dir_of_node) = (&config, dir.join(format!("pd-{n}")));
        async move { start_pd(config, security, &dir_of_node, port, status).await }
    });
    futures::future::try_join_all(started).await
}

async fn start_pd(
    config: &Config,
    security: &Security,
    dir: &Path,
    port: TcpListener,
    status: &Arc<Status>,
) -> anyhow::Result<PdNode> {
    let ports = PdPorts::bind(config, port)?;
    let prepared = PreparedPd::new(config, security, dir, ports, None, &status.encryption).await?;
    PdNode::start(config, security, prepared, None, status).await
}

/// Binds the default port on loopback. Uses a free port instead if `free` is set or the default is taken.
fn bind(default_port: u16, free: bool, flag: &'static str) -> Result<TcpListener, listen::BindError> {
    let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    match listen::bind(at(if free { 0 } else { default_port }), flag) {
        Err(listen::BindError::PortTaken { .. }) => listen::bind(at(0), flag),
        outcome => outcome,
    }
}

fn print(endpoints: &Endpoints, api: ApiVersion, json: bool) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    let text = if json {
        serde_json::to_string(endpoints)? + "\n"
    } else {
        describe(endpoints, api)
    };
    out.write_all(text.as_bytes())
        .and_then(|()| out.flush())
        .context("print the playground's addresses")
}

fn describe(endpoints: &Endpoints, api: ApiVersion) -> String {
    let Endpoints {
        pd,
        pds,
        stores,
        status,
        tls,
        data_dir,
        temporary,
        entry,
    } = endpoints;
    let tls_flags = tls.as_ref().map_or_else(String::new, |ClientFiles { ca, cert, key }| {
        format!(
            "--ca-path {} --cert-path {} --key-path {} ",
            ca.display(),
            cert.display(),
            key.display()
        )
    });
    let examples = summary::ctl_examples(&summary::ctl_command(&summary::program(), pd, &tls_flags), api);
    let retention = if *temporary { "on temporary data" } else { "kept" };
    format!(
        "A cluster of {} store(s) is running in this process.

  PD endpoints   {}
  stores         {}
  entry port     {entry}
  dashboard      {status}
  data           {} ({retention})

Try in another terminal:
{examples}{}
Press Ctrl-C to stop.
",
        stores.len(),
        pds.join("  "),
        stores.join("  "),
        data_dir.display(),
        http_example(endpoints, api),
    )
}

fn http_example(Endpoints { entry, tls, .. }: &Endpoints, api: ApiVersion) -> String {
    let query = match api {
        ApiVersion::V1 => "",
        ApiVersion::V2 => "?keyspace=DEFAULT",
        // It has no transactional keys.
        ApiVersion::V1Ttl => return String::new(),
    };
    let (flags, scheme) = tls.as_ref().map_or((String::new(), "http"), |files| {
        let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|path| path.display());
        (format!("--cacert {ca} --cert {cert} --key {key} "), "https")
    });
    format!(
        r#"
Or over HTTP:
  curl {flags}'{scheme}://{entry}/kv/v1/put{query}' --json '{{"key": "user/1", "value": "ada"}}'
  curl {flags}'{scheme}://{entry}/kv/v1/get{query}' --json '{{"key": "user/1"}}'
"#
    )
}
