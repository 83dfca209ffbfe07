//! The routes that show and change the configuration. A change lasts until the process restarts or reloads its file.

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::get;
use axum::{Json, Router};
use bytes::Bytes;
use dashboard::Audience;
use serde_json::{Map, Value, json};
use tracing::warn;

use super::Status;
use crate::compat;
use crate::config::{ApiVersion, Config};

const BODY_BYTES_MAX: usize = 4096;
/// TiDB sends this header for `SHOW CONFIG` and its inspections.
const TIDB_HEADER: &str = "pd-allow-follower-handle";

type Rejection = (StatusCode, String);

pub(super) fn routes() -> Router<Arc<Status>> {
    Router::new()
        .route("/config", get(show).post(change))
        .route("/log-level", get(log_level).put(set_log_level))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

pub(super) async fn show(State(status): State<Arc<Status>>, headers: HeaderMap) -> Json<Value> {
    let mut config = status.effective_config();
    config.security.encryption.redact();
    let mut json = with_client_settings(&config);
    if headers.contains_key(TIDB_HEADER) {
        compat::to_tikv_names(&mut json);
    }
    Json(json)
}

/// The configuration, with the settings that TiKV's clients and tools read under TiKV's names.
fn with_client_settings(config: &Config) -> Value {
    let mut json = config.to_json();
    let api = config.server.api_version;
    json["storage"] = json!({
        "api-version": if api == ApiVersion::V2 { 2 } else { 1 },
        "enable-ttl": api != ApiVersion::V1,
    });
    json["log-backup"] = json!({ "enable": false, "max-flush-interval": "3m" });
    // BR derives its concurrency from this, and fails without it.
    json["import"] = json!({ "num-threads": config.backup.threads });
    json["coprocessor"] = json!({
        "region-split-size": config.raft.region_split_size,
        "region-split-keys": config.raft.region_split_keys,
    });
    json
}

/// Ignores the content type, which TiDB does not set.
async fn change(State(status): State<Arc<Status>>, body: Bytes) -> Result<(), Rejection> {
    check_audience(&status, "the configuration")?;
    let expected = r#"expected a JSON object such as {"log.level": "debug"}"#;
    let changes = serde_json::from_slice(&body).map_err(|error| bad_request(&format!("{error}: {expected}")))?;
    apply(status, changes).await
}

async fn log_level() -> String {
    base::log::filter() + "\n"
}

async fn set_log_level(State(status): State<Arc<Status>>, body: String) -> Result<String, Rejection> {
    check_audience(&status, "the log level")?;
    let (old, new) = (base::log::filter(), body.trim());
    let outcome = if new.is_empty() {
        Err("the body is empty".to_owned())
    } else {
        base::log::check_filter(new)
    };
    let expected = "expected a level such as debug, or a filter such as info,raftstore=debug";
    outcome.map_err(|error| bad_request(&format!("{error}: {expected}")))?;
    apply(status, Map::from_iter([("log.level".to_owned(), new.into())])).await?;
    warn!(old, new, "changed the log level");
    Ok(log_level().await)
}

async fn apply(status: Arc<Status>, changes: Map<String, Value>) -> Result<(), Rejection> {
    let apply =
        move || status.update_config(|old| old.with_changes(changes).map_err(|errors| anyhow::anyhow!(errors.join("; "))));
    // Validation reads the certificates.
    let outcome = tokio::task::spawn_blocking(apply).await;
    let outcome = outcome.map_err(|_| (StatusCode::SERVICE_UNAVAILABLE, "the process is shutting down\n".to_owned()))?;
    let changed = outcome.map_err(|error| bad_request(&error.to_string()))?;
    net::audit::record_settings("changed the configuration", &changed);
    Ok(())
}

fn check_audience(status: &Status, subject: &str) -> Result<(), Rejection> {
    if status.audience == Audience::Anonymous {
        let reason = format!("changing {subject} requires a client certificate; see security.status-client-cert\n");
        return Err((StatusCode::FORBIDDEN, reason));
    }
    Ok(())
}

fn bad_request(reason: &str) -> Rejection {
    (StatusCode::BAD_REQUEST, format!("{reason}\n"))
}
