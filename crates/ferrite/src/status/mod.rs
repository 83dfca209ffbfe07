//! The status port, which serves metrics, health, configuration, profiles and a dashboard over HTTP. It uses TLS if `[security]`
//! is set.
//!
//! It can change only the options of `config::online`. It listens on loopback by default.

pub mod crashes;
pub mod metrics;
mod pprof_format;
pub mod probes;
mod profile;
mod settings;
mod stacks;
mod support;

use std::future::Future;
use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use base::MonoTime;
use dashboard::{Agent, Audience, Gateway, Health, Obstacle, Readiness};
use futures::FutureExt;
use futures::future::BoxFuture;
use net::security::Security;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use crate::config::{ApiVersion, Config, listen_addr};
use crate::encryption::Encryption;
use crate::failure::Failure;

/// The limit on concurrent connections, which is enough for a few operators and metric scrapers.
pub const CONNECTIONS_MAX: usize = 64;

/// The response of `/status`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    pub version: &'static str,
    pub commit: &'static str,
    pub pid: u32,
    pub uptime_seconds: u64,
    pub ready: bool,
    /// The health of the whole cluster, once PD has reported it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Empty until the process knows its cluster. It is a string because JavaScript numbers have only 53 bits of precision.
    pub cluster_id: String,
    /// Set when the process runs a placement driver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pd: Option<PdReport>,
    /// The stores of this process: one in a server, several in a playground.
    pub stores: Vec<StoreReport>,
}

/// The PD section of `/status`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct PdReport {
    pub address: String,
    /// The name of the leader, or empty if it is unknown.
    pub leader: String,
    pub members: u64,
    /// The number of stores, and below of regions, in the whole cluster. Both are zero on followers.
    pub stores: u64,
    pub regions: u64,
}

/// A store's section of `/status`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StoreReport {
    pub id: u64,
    pub address: String,
    pub api_version: ApiVersion,
    /// The number of regions with a peer on this store.
    pub regions: u64,
    /// The number of regions that this store leads.
    pub leaders: u64,
    /// The number of regions on this store that hibernate because they were idle for `raft.hibernate-after`.
    pub hibernating: u64,
    pub disk_bytes: u64,
    pub disk_free_bytes: u64,
}

type Part = Arc<dyn Fn(Report) -> BoxFuture<'static, Report> + Send + Sync>;

/// The process state that the status port reports. Components register themselves as they start.
pub struct Status {
    pub agent: Arc<Agent>,
    pub gateway: Arc<Gateway>,
    pub readiness: Arc<Readiness>,
    pub(crate) encryption: Arc<Encryption>,
    grpc_health: HealthReporter,
    audience: Audience,
    started: MonoTime,
    config: watch::Sender<Config>,
    /// Serializes changes to `config`, without blocking its readers.
    updating: Mutex<()>,
    parts: Mutex<Vec<Part>>,
}

impl Status {
    /// Creates the state. The process is ready once every part in `awaited` has called [`part_ready`](Status::part_ready).
    pub fn new(config: &Config, security: &Security, awaited: impl IntoIterator<Item = &'static str>) -> Arc<Status> {
        base::metrics::export_process(crate::VERSION, crate::COMMIT);
        let readiness = Arc::new(Readiness::default());
        for part in awaited {
            readiness.set(Obstacle::Starting(part), true);
        }
        let audience = audience(config);
        let gateway = Gateway::start(security.dialer.clone(), audience, readiness.clone(), config.timings);
        config.pd.join.iter().for_each(|address| gateway.add_pd(address));
        Arc::new(Status {
            agent: Agent::start(
                format!("{} ({})", crate::VERSION, crate::COMMIT),
                &config.server.labels,
                readiness.clone(),
                config.timings,
            ),
            gateway,
            readiness,
            encryption: Arc::new(Encryption::new(&config.security.encryption)),
            grpc_health: HealthReporter::new(),
            audience,
            started: MonoTime::now(),
            config: watch::Sender::new(config.clone()),
            updating: Mutex::default(),
            parts: Mutex::default(),
        })
    }

    /// The routes through which the dashboard, support bundles and entry ports reach this process on its store and PD ports.
    pub fn node_routes(self: &Arc<Self>) -> Router {
        let ready = Router::new().route("/ready", get(ready)).with_state(self.clone());
        ready
            .merge(self.agent.routes())
            .merge(profile::routes())
            .merge(support::routes(self))
    }

    /// The configuration in effect. Its log level is the process's, which `pd-ctl log` also changes.
    fn effective_config(&self) -> Config {
        let mut config = self.config.borrow().clone();
        config.log.level = base::log::filter();
        config
    }

    /// Follows the changes of the configuration.
    pub fn config(&self) -> watch::Receiver<Config> {
        self.config.subscribe()
    }

    /// Applies the configuration that `change` derives from the current one. Returns the options that changed.
    pub fn update_config(&self, change: impl FnOnce(&Config) -> anyhow::Result<Config>) -> anyhow::Result<Vec<String>> {
        let _updating = self.updating.lock();
        let old = self.effective_config();
        let new = change(&old)?;
        base::log::set_filter(&new.log.level).map_err(Failure::LogLevel)?;
        kv_server::stats::slow_log::configure(new.log.slow_threshold.0, new.log.redact_keys);
        let changed = old.changed_options(&new);
        self.config.send_replace(new);
        Ok(changed)
    }

    /// The routes that TiUP, tidb-operator and TiDB expect on PD's client port.
    pub fn pd_routes(self: &Arc<Status>) -> Router {
        Router::new()
            .route("/metrics", get(metrics))
            .route("/pd/ping", get(async || ()))
            .route("/pd/api/v2/ready", get(ready))
            .with_state(self.clone())
            .merge(profile::pd_routes())
    }

    /// Registers a callback that adds to every report. It runs for each request, so it must be fast.
    pub fn add_part<F: Future<Output = Report> + Send + 'static>(&self, part: impl Fn(Report) -> F + Send + Sync + 'static) {
        self.parts.lock().push(Arc::new(move |report| part(report).boxed()));
    }

    /// Marks `part` as ready.
    pub fn part_ready(&self, part: &'static str) {
        self.readiness.set(Obstacle::Starting(part), false);
    }

    /// Marks the process as not ready during shutdown.
    pub async fn stopping(&self) {
        self.readiness.set(Obstacle::ShuttingDown, true);
        self.grpc_health.set_service_status("", ServingStatus::NotServing).await;
    }

    /// The service `grpc.health.v1`. Unlike `/ready`, it ignores PD's quorum: TiKV's clients stop using a store that is not
    /// serving, although it could still serve their raw requests.
    pub fn grpc_health(&self) -> HealthServer<HealthService> {
        HealthServer::new(HealthService::from_health_reporter(self.grpc_health.clone()))
    }

    pub async fn report(&self) -> Report {
        let mut report = Report {
            version: crate::VERSION,
            commit: crate::COMMIT,
            pid: std::process::id(),
            uptime_seconds: MonoTime::now().since(self.started).as_secs(),
            ready: self.readiness.is_ready(),
            health: self.gateway.health(),
            ..Report::default()
        };
        let parts = self.parts.lock().clone();
        for part in parts {
            report = part(report).await;
        }
        report
    }
}

/// The status port is anonymous if it is easier to reach than the data.
fn audience(config: &Config) -> Audience {
    let Config {
        server, pd, security, ..
    } = config;
    let is_local = |address| listen_addr(address).is_ok_and(|address| address.ip().is_loopback());
    let is_anonymous = if security.is_on() {
        !security.status_client_cert
    } else {
        !is_local(&server.status_addr) && is_local(&server.addr) && is_local(&pd.addr)
    };
    if is_anonymous {
        Audience::Anonymous
    } else {
        Audience::Clients
    }
}

/// Returns the routes of the status port.
pub fn router(status: Arc<Status>) -> Router {
    Router::new()
        .route(
            "/status",
            get(|State(status): State<Arc<Status>>| async move { Json(status.report().await) }),
        )
        .route("/ready", get(ready))
        .route("/live", get(async || "live\n"))
        .route("/metrics", get(metrics))
        .merge(settings::routes())
        .with_state(status.clone())
        .merge(profile::routes())
        .merge(status.gateway.routes())
        .merge(support::status_port_routes(&status))
}

/// Returns what the status port serves to load balancers and the kubelet, which have no certificate. It reveals no reasons.
pub fn probe_router(status: &Status) -> Router {
    let ready = async |State(readiness): State<Arc<Readiness>>| {
        if readiness.is_ready() {
            (StatusCode::OK, "ready\n")
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, "not ready\n")
        }
    };
    Router::new()
        .route("/ready", get(ready))
        .route("/live", get(async || "live\n"))
        .fallback(async || (StatusCode::FORBIDDEN, "this page requires a client certificate\n"))
        .with_state(status.readiness.clone())
}

async fn ready(State(status): State<Arc<Status>>) -> Response {
    let obstacles = status.readiness.obstacles();
    if obstacles.is_empty() {
        return (StatusCode::OK, "ready\n").into_response();
    }
    (
        StatusCode::SERVICE_UNAVAILABLE,
        format!("not ready: {}\n", obstacles.join(", ")),
    )
        .into_response()
}

/// Gathering reads `/proc`, which takes milliseconds with many connections.
async fn metrics() -> Result<impl IntoResponse, StatusCode> {
    let text = tokio::task::spawn_blocking(base::metrics::render).await;
    let text = text.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text))
}
