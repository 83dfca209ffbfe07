//! PD's HTTP API, in the format of TiKV's PD. `pd-ctl`, TiDB and its tools use it.
//!
//! Region lists are streamed page by page, so their size affects neither PD's latency nor its memory. Keys in a URL are
//! percent-encoded bytes, and keys in JSON are hexadecimal. The listener requires the admin role for every method that writes.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use base::WallTime;
use bytes::Bytes;
use pd::{ClusterRequest, Handle, Reply, Request};
use percent_encoding::percent_decode_str;
use serde::de::{Deserialize, DeserializeOwned, Deserializer};
use serde_json::{Value, json};

use crate::{service, tikv_version};

mod config;
mod distribute;
mod json;
mod keyspaces;
mod labels;
mod members;
mod operators;
mod placement;
mod region_reports;
mod regions;
mod reset_ts;
mod resolved_ts;
mod resource_control;
mod schedulers;
mod scheduling;
mod store_admin;
mod stores;
#[cfg(test)]
mod tests;

pub use self::json::Json;

type Page = Result<Json<Value>, Response>;

/// Returns the routes for PD's listener.
pub fn routes(handle: Handle, commit: &'static str) -> Router {
    let started = WallTime::now();
    let version = || async { Json(json!({ "version": format!("v{}", tikv_version::get()) })) };
    Router::new()
        .route("/pd/api/v1/cluster", get(cluster))
        .route("/pd/api/v1/cluster/status", get(cluster_status))
        .route("/pd/api/v1/min-resolved-ts", get(resolved_ts::min_resolved_ts))
        .route("/pd/api/v1/ping", get(|| async {}))
        .route("/pd/api/v1/status", get(move || async move { Json(status(started, commit)) }))
        .route("/pd/api/v1/version", get(version))
        .route("/pd/api/v1/admin/log", post(set_log_level))
        .merge(distribute::routes())
        .merge(keyspaces::routes())
        .merge(labels::routes())
        .merge(config::routes())
        .merge(members::routes(commit))
        .merge(operators::routes())
        .merge(placement::routes())
        .merge(region_reports::routes())
        .merge(regions::routes())
        .merge(resource_control::routes())
        .merge(schedulers::routes())
        .merge(reset_ts::routes())
        .merge(scheduling::routes())
        .merge(store_admin::routes())
        .merge(stores::routes())
        .with_state(handle)
}

async fn ask(handle: &Handle, request: impl Into<Request>) -> Result<Reply, Response> {
    service::ask(handle, request).await.map_err(error_response)
}

fn error_response(error: pd::Error) -> Response {
    let code = match error {
        pd::Error::StoreNotFound { .. } | pd::Error::MemberNotFound { .. } => StatusCode::NOT_FOUND,
        pd::Error::StoreTombstone { .. } => StatusCode::GONE,
        pd::Error::Invalid { .. } | pd::Error::MembershipRejected { .. } => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (code, Json(error.to_string())).into_response()
}

fn bad_request(reason: &str) -> Response {
    (StatusCode::BAD_REQUEST, Json(reason)).into_response()
}

fn not_found(reason: &str) -> Response {
    (StatusCode::NOT_FOUND, Json(reason)).into_response()
}

/// The response to a successful write.
fn done(message: &str) -> Page {
    Ok(Json(message.into()))
}

/// Panics, because each request has exactly one reply type.
fn mismatch(reply: Reply) -> ! {
    unreachable!("unexpected reply type: {reply:?}")
}

/// Decodes a percent-encoded URL component.
fn unescape(text: &str) -> Bytes {
    percent_decode_str(&text.replace('+', " ")).collect::<Vec<u8>>().into()
}

/// Parses the query string.
fn parameters(uri: &Uri) -> BTreeMap<&str, Bytes> {
    let pairs = uri.query().unwrap_or_default().split('&');
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(name, value)| (name, unescape(value))).collect()
}

/// Parses an optional numeric parameter.
fn number(parameters: &BTreeMap<&str, Bytes>, name: &str) -> Result<Option<i64>, Response> {
    let Some(value) = parameters.get(name) else { return Ok(None) };
    let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number
        .map(Some)
        .ok_or_else(|| bad_request(&format!("{name} must be a number")))
}

/// Ignores the content type, which `curl` does not set to JSON.
fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, Response> {
    serde_json::from_slice(body).map_err(|error| bad_request(&error.to_string()))
}

/// Go encodes an empty list as `null`.
fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

fn of_hex(text: &[u8]) -> Result<Bytes, Response> {
    let key = hex::decode(text).map_err(|_| bad_request("keys must be hexadecimal"))?;
    Ok(key.into())
}

fn status(started: WallTime, commit: &str) -> Value {
    json!({
        "version": format!("v{}", tikv_version::get()),
        "git_hash": commit,
        "start_timestamp": started.seconds(),
    })
}

/// The level applies to the whole process, until it restarts or reloads its configuration.
async fn set_log_level(body: Bytes) -> Page {
    let level: String = parse_body(&body)?;
    let level = if level == "fatal" { "error" } else { &level };
    if !["debug", "info", "warn", "error"].contains(&level) {
        return Err(bad_request(&format!(
            "log level {level:?}: expected debug, info, warn, error or fatal"
        )));
    }
    base::log::set_filter(level).map_err(|reason| bad_request(&reason))?;
    done("The log level was changed.")
}

async fn cluster(State(handle): State<Handle>) -> Page {
    match ask(&handle, ClusterRequest::MaxPeerCount).await? {
        Reply::MaxPeerCount(count) => Ok(Json(json!({ "id": handle.cluster().0, "max_peer_count": count }))),
        other => mismatch(other),
    }
}

async fn cluster_status(State(handle): State<Handle>) -> Page {
    match ask(&handle, Request::IsBootstrapped).await? {
        Reply::Bootstrapped(is_bootstrapped) => Ok(Json(json!({ "is_initialized": is_bootstrapped, "replication_status": "" }))),
        other => mismatch(other),
    }
}
