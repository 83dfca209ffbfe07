//! Endpoints for the replication and scheduling settings ([`pd::settings`]). A write changes all its settings or none.

use axum::Router;
use axum::extract::State;
use axum::http::{Extensions, Uri};
use axum::response::Response;
use axum::routing::get;
use bytes::Bytes;
use net::tenants::Caller;
use pd::settings::{self, Setting, Unit};
use pd::{ClusterRequest, Handle, Reply};
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{LocationLabels, SettingValue, SettingsPatch};
use serde_json::{Map, Value, json};

use super::scheduling::{change_schedule, scheduling};
use super::{Json, Page, ask, bad_request, done, error_response, mismatch, number, parameters, parse_body};
use crate::tikv_version;

/// Settings that have only one supported value.
const FIXED: [(&str, &str); 6] = [
    ("enable-placement-rules", "true"),
    ("enable-cross-table-merge", "true"),
    ("isolation-level", ""),
    ("leader-schedule-policy", "count"),
    ("replication-mode", "majority"),
    ("strictly-match-label", "false"),
];

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/config", get(all).post(update))
        .route(
            "/pd/api/v1/config/cluster-version",
            get(async || Json(tikv_version::get())).post(update),
        )
        .route("/pd/api/v1/config/label-property", get(async || Json(json!({}))))
        .route("/pd/api/v1/service-middleware/config", get(async || Json(middleware())))
        .route("/pd/api/v1/config/pd-server", get(async || Json(server())))
        .route(
            "/pd/api/v1/config/replication-mode",
            get(async || Json(replication_mode())).post(update),
        )
        .route("/pd/api/v1/config/replicate", get(replication).post(update))
        .route("/pd/api/v1/config/schedule", get(schedule).post(update))
}

async fn all(state: State<Handle>) -> Page {
    let (Json(replication), Json(schedule)) = (replication(state.clone()).await?, schedule(state).await?);
    Ok(Json(
        json!({ "cluster-version": tikv_version::get(), "replication": replication, "schedule": schedule }),
    ))
}

/// The server settings of TiKV's PD that describe a fixed behavior of ours.
fn server() -> Value {
    json!({ "dashboard-address": "none", "key-type": "raw", "use-region-storage": "false" })
}

/// Administrative changes are always logged, and requests have no rate limit.
fn middleware() -> Value {
    json!({
        "audit": { "enable-audit": "true" },
        "grpc-rate-limit": { "enable-grpc-rate-limit": "false" },
        "rate-limit": { "enable-rate-limit": "false" },
    })
}

fn replication_mode() -> Value {
    json!({ "replication-mode": "majority" })
}

async fn replication(State(handle): State<Handle>) -> Page {
    let labels = scheduling(&handle).await?.scheduling.unwrap_or_default().location_labels;
    Ok(Json(json!({
        "max-replicas": max_replicas(&handle).await?,
        "location-labels": labels.join(","),
        "enable-placement-rules": "true",
    })))
}

async fn max_replicas(handle: &Handle) -> Result<u32, Response> {
    match ask(handle, ClusterRequest::MaxPeerCount).await? {
        Reply::MaxPeerCount(count) => Ok(count),
        other => mismatch(other),
    }
}

async fn schedule(State(handle): State<Handle>) -> Page {
    let entry = |SettingValue { name, value, .. }| {
        let value: Value = match Setting::find(&name)?.unit {
            Unit::Count(..) => value.into(),
            Unit::Millis(_) => go_duration(value).into(),
            Unit::Flag => (value != 0).to_string().into(),
            Unit::Ratio => (value as f64 / settings::RATIO_ONE as f64).into(),
        };
        Some((name, value))
    };
    Ok(Json(
        scheduling(&handle).await?.settings.into_iter().filter_map(entry).collect(),
    ))
}

async fn update(State(handle): State<Handle>, uri: Uri, extensions: Extensions, body: Bytes) -> Page {
    let ttl = number(&parameters(&uri), "ttlSecond")?.map(u64::try_from).transpose();
    let mut patch = SettingsPatch {
        ttl_seconds: ttl.map_err(|_| bad_request("ttlSecond must not be negative"))?,
        ..SettingsPatch::default()
    };
    add_all(&mut patch, parse_body(&body)?)?;
    let caller = Caller::from_extensions(&extensions);
    if caller.is_tenant() {
        return update_for_tenant(&handle, &caller, &patch).await;
    }
    if patch.ttl_seconds.is_some() && (patch.max_peer_count.is_some() || patch.location_labels.is_some()) {
        return Err(bad_request("replication settings do not support ttlSecond"));
    }
    if let Some(count) = patch.max_peer_count
        && count != max_replicas(&handle).await?
    {
        let stored = scheduling(&handle).await?.scheduling.unwrap_or_default().rules;
        if stored
            .iter()
            .any(|rule| rule.group == "pd" && rule.id == "default" && rule.count != count)
        {
            return Err(bad_request(
                "the placement rule pd/default overrides max-replicas; change that rule",
            ));
        }
    }
    change_schedule(&handle, Kind::Settings(patch)).await
}

/// Accepts only the current values. TiDB writes them back after a failed `FLASHBACK CLUSTER`, and runs no DDL until that
/// succeeds.
async fn update_for_tenant(handle: &Handle, caller: &Caller, patch: &SettingsPatch) -> Page {
    let current = scheduling(handle).await?.settings;
    let is_current = |new: &SettingValue| current.iter().any(|old| old.name == new.name && old.value == new.value);
    let has_only_values = patch.ttl_seconds.is_none() && patch.max_peer_count.is_none() && patch.location_labels.is_none();
    let changes_nothing = has_only_values && patch.values.iter().all(is_current);
    crate::access::require(caller, "POST /pd/api/v1/config/schedule", "change scheduling", |_| {
        changes_nothing
    })?;
    done("There was nothing to change.")
}

/// A setting may be bare, have its section as a prefix, or be nested in its section.
fn add_all(patch: &mut SettingsPatch, values: Map<String, Value>) -> Result<(), Response> {
    let is_section = |name: &str| name == "schedule" || name == "replication";
    values.into_iter().try_for_each(|(key, value)| {
        let name = key
            .split_once('.')
            .filter(|(section, _)| is_section(section))
            .map_or(&*key, |(_, name)| name);
        match value {
            Value::Object(section) if is_section(name) => add_all(patch, section),
            Value::String(text) => add(patch, name, &text),
            // Clients that keep numbers as floats may send `4.0`.
            Value::Number(number) => add(patch, name, number.to_string().trim_end_matches(".0")),
            Value::Bool(flag) => add(patch, name, &flag.to_string()),
            _ => Err(bad_request(&format!("{name}: expected a string, a number or a boolean"))),
        }
    })
}

fn add(patch: &mut SettingsPatch, name: &str, text: &str) -> Result<(), Response> {
    let invalid = |problem: &str| bad_request(&format!("{name} = {text:?}: {problem}"));
    match (name, FIXED.iter().find(|(fixed, _)| *fixed == name)) {
        (_, Some((_, only))) if text == *only => {}
        (_, Some((_, only))) => return Err(invalid(&format!("only {only:?} is supported"))),
        ("cluster-version", _) if text == tikv_version::get() => {}
        ("cluster-version", _) => return Err(invalid("set server.tikv-version on each node, and restart it")),
        ("max-replicas", _) => patch.max_peer_count = Some(text.parse().map_err(|_| invalid("expected a positive integer"))?),
        ("location-labels", _) => {
            let keys = text.split(',').map(str::trim).filter(|key| !key.is_empty());
            patch.location_labels = Some(LocationLabels {
                keys: keys.map(str::to_owned).collect(),
            });
        }
        _ => patch.values.push(settings::parse(name, text).map_err(error_response)?),
    }
    Ok(())
}

/// Formats a duration as TiKV's PD does, such as `1h30m0s`.
fn go_duration(millis: u64) -> String {
    let seconds = (millis % 60_000) as f64 / 1000.0;
    match (millis / 3_600_000, millis / 60_000 % 60) {
        (0, 0) => format!("{seconds}s"),
        (0, minutes) => format!("{minutes}m{seconds}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
    }
}
