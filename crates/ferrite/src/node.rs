//! Starts and stops the parts of a process in order: ports, master key, data directory, PD and store.
//!
//! Ports are bound first, because that is the most common failure. The status port serves requests from then on, so that a
//! liveness probe passes while the process waits for its key service or for PD. Shutdown, on SIGTERM or SIGINT, runs in reverse
//! order and is bounded in time.
//!
//! A rejected start leaves the data as it was. [`PreparedStore`] and [`PreparedPd`] only read their directories, and every check
//! runs on what they found. Only [`PdNode::start`] and [`StoreNode::start`] create, upgrade or recover a directory.

mod cluster_file;
mod combined;
mod entry_port;
mod key_service;
mod newcomer;
mod own_files;
mod pd;
mod peer_trust;
mod reload;
mod store;
pub(crate) mod summary;

use std::future::Future;
use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base::Timings;
use dashboard::Obstacle;
use futures::FutureExt;
use kv_server::disk::data_dir::DataDir;
use kv_server::disk::fingerprint::Fingerprint;
use kv_server::pd_client;
use net::descriptors::{self, Pools};
use net::listen::{self, Listener};
use net::random_id;
use net::security::Security;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{error, info, warn};

pub use self::entry_port::EntryPort;
pub(crate) use self::own_files::start_errors;
pub use self::pd::{PdNode, PdPorts, PreparedPd};
pub use self::reload::LoadConfig;
pub use self::store::{PdLocation, PreparedStore, StoreNode};
use self::summary::Summary;
use crate::config::{Config, Role, listen_addr, strip_scheme};
use crate::failure::Failure;
use crate::log_file::{self, AuditFile, LogFile};
use crate::status::crashes::CrashMarker;
use crate::status::{self, Status};

/// Names of the parts that readiness waits for.
pub const PD: &str = "placement driver";
pub const STORE: &str = "store";

/// Runs the configured roles until the process receives a stop signal. `config` must be valid.
pub fn run(config: Config) -> anyhow::Result<()> {
    run_reloadable(&config.clone(), Arc::new(move || Ok(config.clone())))
}

/// Like [`run`], but SIGHUP takes the settings from `load`.
pub fn run_reloadable(config: &Config, load: LoadConfig) -> anyhow::Result<()> {
    log_file::redirect(&config.log, |log_file| run_process(config, serve(config, load, log_file)))
}

/// Sets up logging, resource limits and the `grpc` runtime threads, and then runs `work` as the main task of the process.
pub fn run_process(config: &Config, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    base::log::init_queued(&config.log.level, config.log.format).map_err(Failure::LogLevel)?;
    if cfg!(debug_assertions) {
        warn!("this build is not optimized; to measure or deploy Ferrite, run `cargo install --locked --path crates/ferrite`");
    }
    if config.timings != Timings::DEFAULT {
        warn!(
            "timers are shortened for tests; unset {} to use the defaults",
            Timings::VARIABLE
        );
    }
    kv_server::stats::slow_log::configure(config.log.slow_threshold.0, config.log.redact_keys);
    pd_server::tikv_version::configure(&config.server.tikv_version);
    storage::panic::install_hook();
    descriptors::raise_limit(config.server.connections_max);
    // A request passes through several threads. Without this policy, a woken thread would preempt the one that is still producing
    // work for it.
    if config.server.batch_scheduling
        && let Err(error) = platform::process::schedule_in_batches()
    {
        warn!(%error, "failed to set the SCHED_BATCH scheduling policy");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(config.grpc_threads())
        .thread_name("grpc")
        .enable_all()
        .build()
        .context("start the network threads")?;
    // The future is boxed because tokio polls it in several places, and each would get its own compiled copy of the whole server.
    let outcome = runtime.block_on(work.boxed_local());
    // Do not wait for blocking work in flight, such as writing a Raft snapshot. It is redone after a restart.
    runtime.shutdown_background();
    base::log::flush();
    outcome
}

async fn serve(config: &Config, load: LoadConfig, log_file: LogFile) -> anyhow::Result<()> {
    let mut stop_signal = StopSignal::new()?;
    let hangup = signal(SignalKind::hangup()).context("listen for signals")?;
    let security = Security::open(&config.security, !config.is_upstream)?;
    let store_dir = config.server.data_dir.join("store");
    security.tenants.set_data_dir(&config.server.data_dir);
    security.tenants.revoked().load(&config.server.data_dir)?;
    tokio::spawn(security.tenants.revoked().clone().keep_saved());
    kv_server::tasks::tenants::recall(&store_dir, &security.tenants);
    if config.server.require_grants {
        security.tenants.assume_enforced();
    }
    // A PD member must read its log first.
    if !config.server.role.has_pd() && store_dir.exists() {
        security.tenants.assume_unchanged();
    }
    let audit_file = AuditFile::start(&config.log)?;
    let mut ports = Ports::bind(config)?;
    ports.register_advertised(config)?;
    let status = Status::new(config, &security, awaited(config.server.role));
    let own_files = own_files::OwnFiles::guard(load.clone(), &security, &status);
    tokio::spawn(security.clone().watch());
    let status_port = ports.status.take().map(|port| serve_status(port, config, &status, &security));
    let status_port = status_port.transpose()?;
    let ports = tokio::select! {
        ports = key_service::wait(config, &status, ports) => ports?,
        () = stop_signal.wait() => {
            info!("stopped");
            return Ok(());
        }
    };
    let data = DataDir::open(&config.server.data_dir, config.server.disk_reserve)?;
    info!(version = crate::VERSION, commit = crate::COMMIT, data_dir = %data.path().display(), grpc_threads = config.grpc_threads(), "start");
    config.warnings().iter().for_each(|warning| warn!("{warning}"));
    let crash_marker = CrashMarker::read(data.path(), base::WallTime::now());
    status.agent.set_crashes(crash_marker.crashes_ms.clone());
    let reloader = reload::Reloader {
        load,
        log_file,
        audit_file,
        security: security.clone(),
        status: status.clone(),
    };
    tokio::spawn(reloader.run(hangup));
    tokio::spawn(own_files.watch(config.timings.dashboard_poll));
    let drain = config.server.drain.0;
    // Set first, because the node recovers its data and becomes ready before `Node::start` returns.
    crash_marker.set();
    let started = tokio::select! {
        node = Node::start(config, &security, &data, ports, &status) => node.map(Some),
        () = stop_signal.wait() => Ok(None),
    };
    if !matches!(started, Ok(Some(_))) {
        crash_marker.restore();
    }
    if let Some(node) = started? {
        if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
            warn!(%error, "failed to notify systemd");
        }
        info!("ready");
        if std::io::stdout().is_terminal() {
            let text = node.summary(config, status_port.as_ref()).render();
            // A paused terminal blocks the write, which must not delay a stop.
            tokio::task::spawn_blocking(move || {
                base::log::flush();
                let _may_have_closed = std::io::stdout().write_all(text.as_bytes());
            });
        }
        stop_signal.wait().await;
        status.stopping().await;
        node.stop(drain).await?;
        crash_marker.clear();
    }
    if let Some(port) = status_port {
        port.stop(Duration::from_millis(100)).await;
    }
    info!("stopped");
    Ok(())
}

fn awaited(role: Role) -> Vec<&'static str> {
    let parts = [(role.has_pd(), PD), (role.has_store(), STORE)];
    parts.into_iter().filter(|(runs, _)| *runs).map(|(_, name)| name).collect()
}

/// The PD member, the store and the entry port of a process.
struct Node {
    entry: Option<EntryPort>,
    pd: Option<PdNode>,
    store: Option<StoreNode>,
}

impl Node {
    async fn start(
        config: &Config,
        security: &Security,
        data: &DataDir,
        ports: Ports,
        status: &Arc<Status>,
    ) -> anyhow::Result<Node> {
        let (encryption, has_pd) = (&status.encryption, ports.pd.is_some());
        let is_copy = |part| Fingerprint::of(&data.path().join(part)).is_copy().unwrap_or(false);
        status.readiness.set(Obstacle::Copy, is_copy("pd") || is_copy("store"));
        let mut store = None;
        if let Some(port) = ports.store {
            let prepared = PreparedStore::new(config, &data.path().join("store"), port, encryption).await;
            store = Some(prepared.map_err(|error| with_advice(error, has_pd))?);
        }
        let mut pd = None;
        if let Some(ports) = ports.pd {
            let own_store = store.as_ref().map(PreparedStore::address);
            let prepared = PreparedPd::new(config, security, &data.path().join("pd"), ports, own_store, encryption).await?;
            if let Some(store) = &mut store {
                let checked = combined::prepare_store(config, security, &prepared, store).await;
                checked.map_err(|error| with_advice(error, true))?;
            }
            let member = PdNode::start(config, security, prepared, store.as_ref(), status).await?;
            let (config, cluster) = (config.clone(), member.handle().cluster());
            if cluster.is_some() {
                blocking(move || cluster_file::write(&config, cluster)).await?;
            }
            pd = Some(member);
        }
        let members = pd.iter().flat_map(|pd| pd.handle().status().members.clone());
        let members = members.flat_map(|member| member.client_urls);
        let given = config.pd.join.iter().map(|addr| strip_scheme(addr).to_owned());
        // Connect over the network even if a member runs in this process, because another member may lead and this one may be
        // removed.
        let members: Vec<String> = pd.iter().map(|pd| pd.address.clone()).chain(members).chain(given).collect();
        let at = PdLocation::Remote(members.clone(), pd.as_ref().map(|pd| pd.handle().clone()));
        let has_member = pd.as_ref().is_some_and(|pd| !pd.handle().status().removed);
        let store = match store {
            Some(store) => match StoreNode::start(config, security, store, at, status).await {
                Err(error) if has_member && is_tombstone(&error) => {
                    warn!("this store was removed from the cluster; set server.role = \"pd\" to run only PD");
                    status.part_ready(STORE);
                    None
                }
                started => Some(started.map_err(|error| with_advice(error, has_member))?),
            },
            None => None,
        };
        status.readiness.set(Obstacle::Copy, false);
        let entry = ports.entry.map(|port| {
            let parts = (pd.as_ref(), store.as_ref());
            EntryPort::start(config, security, port, members, parts, status)
        });
        let entry = entry.transpose()?;
        Ok(Node { entry, pd, store })
    }

    fn summary(&self, config: &Config, status_port: Option<&Listener>) -> Summary {
        let data_dir = &config.server.data_dir;
        Summary {
            pd: self
                .pd
                .as_ref()
                .map_or_else(|| config.pd.join.join(","), |pd| pd.address.clone()),
            store: self.store.as_ref().map(|store| store.address.clone()),
            entry: self.entry.as_ref().map(EntryPort::address),
            status: status_port.map(|port| port.address),
            data_dir: std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.clone()),
            api: config.server.api_version,
            has_tls: !config.security.ca_path.as_os_str().is_empty(),
            program: summary::program(),
        }
    }

    /// Stops the store and then PD, because the store sends its last heartbeat to PD. Each transfers its leadership first.
    /// The entry port closes before both, so that its clients move to another one while their requests can still finish.
    async fn stop(self, drain: Duration) -> anyhow::Result<()> {
        if let Some(entry) = self.entry {
            entry.stop(drain).await;
        }
        if let Some(store) = self.store {
            store.transfer_leadership().await;
            store.stop(drain).await?;
        }
        if let Some(pd) = self.pd {
            pd_server::drain::leadership(pd.handle()).await;
            pd.stop(drain).await;
        }
        Ok(())
    }
}

fn is_tombstone(error: &anyhow::Error) -> bool {
    error.downcast_ref() == Some(&pd_client::Error::StoreTombstone)
}

/// Adds advice to a store's error that also stops a PD member, which may be needed to replace the store.
fn with_advice(error: anyhow::Error, has_member: bool) -> anyhow::Error {
    if has_member && !error.is::<Failure>() && !is_tombstone(&error) {
        error.context("the store failed to start; use --role pd to start only PD")
    } else {
        error
    }
}

/// Serves the status port.
pub fn serve_status(
    port: std::net::TcpListener,
    config: &Config,
    status: &Arc<Status>,
    security: &Security,
) -> anyhow::Result<Listener> {
    let (routes, tls) = (status::router(status.clone()), security.status_acceptor.clone());
    let mut policy = config.access_policy(security);
    policy.allows_anonymous_admins = true;
    let served = listen::Served {
        policy,
        probes: status::probe_router(status),
        ..routes.into()
    };
    let listener = listen::serve_within(Pools::status(), port, served, status::CONNECTIONS_MAX, tls);
    let listener = listener.context("serve the status port")?;
    info!(url = %format_args!("{}://{}/", security.dialer.scheme(), listener.address), "status port");
    Ok(listener)
}

/// The sockets of a process, bound but not yet serving.
struct Ports {
    pd: Option<PdPorts>,
    store: Option<std::net::TcpListener>,
    entry: Option<std::net::TcpListener>,
    status: Option<std::net::TcpListener>,
}

impl Ports {
    fn bind(config: &Config) -> Result<Ports, listen::BindError> {
        let (mut ports, addr) = (Ports::bind_services(config)?, &config.server.status_addr);
        if !addr.is_empty() {
            ports.status = Some(listen::bind(checked(addr), "--status-addr")?);
        }
        Ok(ports)
    }

    /// Binds all ports but the status port.
    fn bind_services(config: &Config) -> Result<Ports, listen::BindError> {
        let Config { server, pd, .. } = config;
        let bind = |is_enabled: bool, addr: &str, flag| is_enabled.then(|| listen::bind(checked(addr), flag)).transpose();
        let pd_port = bind(server.role.has_pd(), &pd.addr, "--pd-addr")?;
        Ok(Ports {
            pd: pd_port.map(|port| PdPorts::bind(config, port)).transpose()?,
            store: bind(server.role.has_store(), &server.addr, "--addr")?,
            entry: bind(!server.entry_addr.is_empty(), &server.entry_addr, "--entry-addr")?,
            status: None,
        })
    }

    /// Lets the parts of this process reach each other without a detour through the advertised addresses.
    fn register_advertised(&self, config: &Config) -> std::io::Result<()> {
        for (port, advertised) in [
            (self.pd.as_ref().map(|ports| &ports.client), config.pd.advertise_addr.as_str()),
            (self.store.as_ref(), config.server.advertise_addr.as_str()),
            (self.status.as_ref(), config.server.advertised_status_addr()),
        ] {
            if let Some(port) = port.filter(|_| !advertised.is_empty()) {
                tls::register_own_listener(advertised, port.local_addr()?);
            }
        }
        Ok(())
    }
}

fn checked(addr: &str) -> SocketAddr {
    listen_addr(addr).expect("the configuration was validated")
}

/// Returns the address that others use for a listener: the advertised one, or else the bound one.
fn advertised_address(advertised: &str, bound: SocketAddr) -> String {
    match advertised {
        "" => bound.to_string(),
        given => given.to_owned(),
    }
}

/// Runs disk work on a thread that may block.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work).await.context("stopped after a panic")?
}

/// Exits the process after an unrecoverable error in `part`. A failed write is never retried; a restart recovers from it.
fn exit_on_fatal_error(part: &str, error: &dyn std::error::Error) {
    let error = base::log::chain(error).to_string();
    error!(error, "{part} cannot continue");
    base::log::print_last(&format!("ferrite: {error}"));
    std::process::exit(2);
}

/// The signals that stop a process: SIGTERM from a supervisor, and SIGINT from a terminal.
pub struct StopSignal {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl StopSignal {
    pub fn new() -> anyhow::Result<StopSignal> {
        let listen = |kind| signal(kind).context("listen for signals");
        Ok(StopSignal {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    pub async fn wait(&mut self) {
        let name = tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        };
        info!(signal = name, "stop");
    }
}
