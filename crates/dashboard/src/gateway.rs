//! The part that runs on every status port. It serves the page, and relays the page's requests to a collector.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base::Timings;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tls::Dialer;

use crate::client::{self, TIMEOUT};
use crate::{Client, Error, Health, Readiness, STARTUP_INTERVAL, Summary, health};

/// A collector may wait for the PD leader and then for stores.
const RELAY_TIMEOUT: Duration = TIMEOUT.saturating_mul(3);
/// The longest profile, and time to resolve its symbols.
const PROFILE_TIMEOUT: Duration = Duration::from_secs(150);
/// The page can load nothing from elsewhere, and the browser rejects every attempt to parse a string as markup.
const POLICY: &str = "default-src 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! assets {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../web/", $name)))),*] };
}

const ASSETS: &[(&str, &str)] = assets! {
    "icon.svg" "style.css" "app.mjs" "api.mjs" "chart.mjs" "dom.mjs" "format.mjs" "keys.mjs"
    "activity.mjs" "backups.mjs" "encryption.mjs" "events.mjs" "feeds.mjs" "heat.mjs" "keyspaces.mjs" "node.mjs" "nodes.mjs"
    "overview.mjs" "profile.mjs" "regions.mjs" "restorable.mjs"
};

/// Who can reach the status port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Callers that can also reach the data.
    Clients,
    /// Others too. They see no keys, and cannot profile other nodes through this one.
    Anonymous,
}

pub struct Gateway {
    client: Client,
    audience: Audience,
    /// The configured PD addresses. They may be names that outlive the members.
    seeds: Mutex<Vec<String>>,
    /// The advertised addresses of this process's stores and PD members.
    local: Mutex<Vec<String>>,
    /// The collector in use, and its latest summary.
    latest: Mutex<Option<(String, Summary)>>,
    /// Why the last refresh reached no collector.
    failure: Mutex<Option<Error>>,
}

impl Gateway {
    /// Follows the cluster and exports its health as metrics, until the gateway is dropped. Call it on the runtime.
    pub fn start(dialer: Dialer, audience: Audience, readiness: Arc<Readiness>, timings: Timings) -> Arc<Gateway> {
        let gateway = Arc::new(Gateway {
            client: Client::new(dialer),
            audience,
            seeds: Mutex::default(),
            local: Mutex::default(),
            latest: Mutex::default(),
            failure: Mutex::default(),
        });
        let weak = Arc::downgrade(&gateway);
        base::metrics::on_gather(move || {
            let Some(gateway) = weak.upgrade() else { return false };
            health::metrics::export(gateway.health().as_ref(), readiness.is_ready(), &gateway.local.lock());
            true
        });
        let weak = Arc::downgrade(&gateway);
        tokio::spawn(async move {
            let mut pause = STARTUP_INTERVAL;
            loop {
                tokio::time::sleep(pause).await;
                let Some(gateway) = weak.upgrade() else { return };
                // `health` reports the failure.
                let _outcome = gateway.refresh().await;
                pause = timings.dashboard_poll.min(pause * 2);
            }
        });
        gateway
    }

    pub fn add_pd(&self, address: &str) {
        self.seeds.lock().push(net::addr::strip_scheme(address).to_owned());
    }

    /// Registers the advertised address of a store or PD member of this process.
    pub fn add_local(&self, address: &str) {
        self.local.lock().push(address.to_owned());
    }

    /// The latest verdict, or `None` until a collector has responded for the first time. It never waits.
    pub fn health(&self) -> Option<Health> {
        let health = self.latest.lock().as_ref()?.1.health.clone();
        Some(self.failure.lock().as_ref().map_or(health, Health::without_pd))
    }

    /// The last known addresses of the other processes: first the PD members, and then the stores.
    pub fn other_nodes(&self) -> Vec<String> {
        let local = self.local.lock().clone();
        let latest = self.latest.lock();
        let all = latest
            .iter()
            .flat_map(|(_, summary)| summary.members.iter().chain(&summary.stores));
        all.filter(|address| !local.contains(address)).cloned().collect()
    }

    /// The routes for the status port.
    pub fn routes(self: &Arc<Self>) -> Router {
        Router::new()
            .route(
                "/",
                get(async || respond("text/html; charset=utf-8", include_str!("../web/index.html").into())),
            )
            .route("/dashboard/assets/{name}", get(asset))
            .route("/dashboard/api/{name}", get(relay))
            .route("/dashboard/profile", get(profile))
            .with_state(self.clone())
    }

    /// Picks a collector and returns its address.
    async fn refresh(&self) -> Result<String, Error> {
        let known = self.latest.lock().clone().into_iter();
        let mut candidates: Vec<_> = known
            .flat_map(|(current, summary)| [current].into_iter().chain(summary.members))
            .collect();
        candidates.extend_from_slice(&self.seeds.lock());
        let found = self.client.summary(&candidates, TIMEOUT).await;
        *self.failure.lock() = found.as_ref().err().cloned();
        let (address, summary) = found?;
        self.client.retain(std::slice::from_ref(&address));
        *self.latest.lock() = Some((address.clone(), summary));
        Ok(address)
    }

    async fn ask_collector(&self, path: &str) -> Result<Bytes, Error> {
        let current = self.latest.lock().as_ref().map(|(address, _)| address.clone());
        if let Some(address) = current {
            match self.client.get(&address, path, RELAY_TIMEOUT).await {
                Err(Error::Unreachable { .. }) => {}
                outcome => return outcome,
            }
        }
        let address = self
            .refresh()
            .await
            .map_err(|error| Error::unavailable(format!("No PD member is available: {error}")))?;
        self.client.get(&address, path, RELAY_TIMEOUT).await
    }

    fn knows(&self, node: &String) -> bool {
        let latest = self.latest.lock();
        latest
            .as_ref()
            .is_some_and(|(_, summary)| summary.stores.contains(node) || summary.members.contains(node))
    }
}

fn respond(content_type: &'static str, body: Bytes) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, body).into_response()
}

async fn asset(Path(name): Path<String>) -> Result<Response, StatusCode> {
    let (_, text) = ASSETS.iter().find(|(known, _)| *known == name).ok_or(StatusCode::NOT_FOUND)?;
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Ok(respond(content_type, (*text).into()))
}

#[derive(Deserialize)]
struct KeySearch {
    hex: Option<String>,
}

async fn relay(State(gateway): State<Arc<Gateway>>, Query(search): Query<KeySearch>, uri: Uri) -> Result<Response, Error> {
    let is_anonymous = gateway.audience == Audience::Anonymous;
    // Searches would reveal the region boundaries by bisection.
    if is_anonymous && search.hex.is_some() {
        return Err(forbidden("searching by key"));
    }
    let mut body = gateway
        .ask_collector(uri.path_and_query().map_or("", |path| path.as_str()))
        .await?;
    if is_anonymous {
        let mut value = client::parse(&body)?;
        hide_keys(&mut value);
        body = value.to_string().into();
    }
    Ok(respond("application/json", body))
}

fn hide_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(hide_keys),
        Value::Object(fields) => {
            for (name, field) in fields {
                match field {
                    Value::String(text) if !text.is_empty() && (name.ends_with("key") || name.ends_with("hex")) => {
                        *text = "(hidden)".to_owned()
                    }
                    other => hide_keys(other),
                }
            }
        }
        _ => {}
    }
}

fn forbidden(action: &str) -> Error {
    let message = format!("{action} requires a status port that asks for client certificates; see security.status-client-cert");
    Error::new(StatusCode::FORBIDDEN, message)
}

#[derive(Deserialize)]
struct ProfileRequest {
    node: String,
    kind: String,
    seconds: u64,
}

/// Profiles a node of the cluster, and returns folded stacks.
async fn profile(State(gateway): State<Arc<Gateway>>, Query(request): Query<ProfileRequest>) -> Result<Response, Error> {
    let ProfileRequest { node, kind, seconds } = request;
    if gateway.audience == Audience::Anonymous {
        return Err(forbidden("profiling through the dashboard"));
    }
    let endpoint = match kind.as_str() {
        "cpu" => "profile",
        "heap" => "heap",
        _ => {
            return Err(Error::new(
                StatusCode::BAD_REQUEST,
                format!("kind = {kind:?}: expected cpu or heap"),
            ));
        }
    };
    // The node may have joined since the last refresh.
    if !gateway.knows(&node) {
        gateway.refresh().await?;
    }
    if !gateway.knows(&node) {
        return Err(Error::new(
            StatusCode::BAD_REQUEST,
            format!("{node:?} is not a store or PD member of this cluster"),
        ));
    }
    let path = format!("/debug/pprof/{endpoint}?seconds={seconds}&format=folded");
    Ok(respond(
        "text/plain; charset=utf-8",
        gateway.client.get(&node, &path, PROFILE_TIMEOUT).await?,
    ))
}
