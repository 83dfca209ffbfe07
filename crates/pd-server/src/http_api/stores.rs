//! Endpoints that list stores and their labels.

use std::collections::BTreeSet;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use axum::routing::get;
use base::{ByteSize, StoreId, WallTime};
use jiff::Timestamp;
use pd::schedule::config::{SHARE_ONE, Scheduling};
use pd::schedule::fleet::REGION_WEIGHT;
use pd::stores::is_internal_label;
use pd::{ClusterRequest, Handle, Liveness, Reply, StoreView};
use proto::metapb::{StoreLabel, StoreState};
use serde_json::{Value, json};

use super::scheduling::config;
use super::{Json, Page, ask, mismatch, parameters};

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/store/{id}", get(one))
        .route("/pd/api/v1/stores", get(all))
        .route("/pd/api/v1/stores/check", get(all))
        .route("/pd/api/v1/labels", get(labels))
        .route("/pd/api/v1/labels/stores", get(with_label))
}

async fn one(State(handle): State<Handle>, Path(id): Path<u64>) -> Page {
    match ask(&handle, ClusterRequest::Store(StoreId(id))).await? {
        Reply::Store(view) => Ok(Json(store(&view, &config(&handle).await?))),
        other => mismatch(other),
    }
}

pub(super) async fn all_stores(handle: &Handle) -> Result<Vec<StoreView>, Response> {
    match ask(handle, ClusterRequest::AllStores).await? {
        Reply::Stores(stores) => Ok(stores),
        other => mismatch(other),
    }
}

async fn list(handle: &Handle, keep: impl Fn(&StoreView) -> bool) -> Page {
    let (views, config) = (all_stores(handle).await?, config(handle).await?);
    let stores: Vec<Value> = views
        .iter()
        .filter(|view| keep(view))
        .map(|view| store(view, &config))
        .collect();
    Ok(Json(json!({ "count": stores.len(), "stores": stores })))
}

/// Each `state` parameter is a state's number or name. The default is all states except Tombstone.
async fn all(State(handle): State<Handle>, uri: Uri) -> Page {
    let states: Vec<&str> = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter_map(|pair| pair.strip_prefix("state="))
        .collect();
    let is_in =
        |view: &StoreView, state: &str| state.parse() == Ok(view.store.state) || state.eq_ignore_ascii_case(state_name(view));
    let keep = |view: &StoreView| {
        if states.is_empty() {
            view.store.state() != StoreState::Tombstone
        } else {
            states.iter().any(|state| is_in(view, state))
        }
    };
    list(&handle, keep).await
}

async fn labels(State(handle): State<Handle>) -> Page {
    let views = all_stores(&handle).await?;
    let labels: BTreeSet<_> = views
        .iter()
        .flat_map(visible_labels)
        .map(|label| (&label.key, &label.value))
        .collect();
    Ok(Json(
        labels
            .iter()
            .map(|(key, value)| json!({ "key": key, "value": value }))
            .collect(),
    ))
}

async fn with_label(State(handle): State<Handle>, uri: Uri) -> Page {
    let parameters = parameters(&uri);
    let matches = |name: &str, text: &str| {
        parameters
            .get(name)
            .is_none_or(|given| given.is_empty() || given.eq_ignore_ascii_case(text.as_bytes()))
    };
    let has_label =
        |view: &StoreView| visible_labels(view).any(|label| matches("name", &label.key) && matches("value", &label.value));
    list(&handle, has_label).await
}

fn state_name(view: &StoreView) -> &'static str {
    match (view.store.state(), view.liveness) {
        (StoreState::Tombstone, _) => "Tombstone",
        (StoreState::Offline, _) => "Offline",
        (StoreState::Up, Liveness::Up) => "Up",
        (StoreState::Up, Liveness::Disconnected) => "Disconnected",
        (StoreState::Up, Liveness::Down) => "Down",
    }
}

fn visible_labels(view: &StoreView) -> impl Iterator<Item = &StoreLabel> {
    view.store.labels.iter().filter(|label| !is_internal_label(&label.key))
}

/// Returns a weight as users write it, and the score that balancing evens out. A weight of zero counts as a very small one.
fn weight_and_score(share: u32, amount: u64) -> (f64, f64) {
    let weight = f64::from(share) / f64::from(SHARE_ONE);
    (weight, amount as f64 / weight.max(1e-6))
}

fn store(view: &StoreView, config: &Scheduling) -> Value {
    let labels = visible_labels(view).map(|label| json!({ "key": label.key, "value": label.value }));
    let (load, shares) = (view.load, config.shares(StoreId(view.store.id)));
    let (leader_weight, leader_score) = weight_and_score(shares.leaders, load.leaders);
    let (region_weight, region_score) = weight_and_score(shares.regions, (load.bytes + load.regions * REGION_WEIGHT) >> 20);
    let stats = view.stats.clone().unwrap_or_default();
    let started = u64::from(stats.start_time);
    let last_seen = view.store.last_heartbeat.max(0) as u64 / 1_000_000_000;
    json!({
        "store": {
            "id": view.store.id,
            "address": view.store.address,
            "labels": labels.collect::<Vec<_>>(),
            "status_address": view.store.status_address,
            "version": view.store.version,
            "git_hash": view.store.git_hash,
            "start_timestamp": view.store.start_timestamp,
            "last_heartbeat": view.store.last_heartbeat,
            "state": view.store.state,
            "node_state": view.store.node_state,
            "state_name": state_name(view),
        },
        "status": {
            "capacity": ByteSize(stats.capacity).to_string(),
            "available": ByteSize(stats.available).to_string(),
            "used_size": ByteSize(stats.used_size).to_string(),
            "leader_count": load.leaders,
            "leader_weight": whole_if_possible(leader_weight),
            "leader_score": whole_if_possible(leader_score),
            "leader_size": load.leader_bytes >> 20,
            "region_count": load.regions,
            "region_weight": whole_if_possible(region_weight),
            "region_score": whole_if_possible(region_score),
            "region_size": load.bytes >> 20,
            "pending_peer_count": load.pending,
            "is_busy": stats.is_busy,
            "start_ts": date(started),
            "last_heartbeat_ts": date(last_seen),
            "uptime": format!("{}s", WallTime::now().seconds().saturating_sub(started)),
        },
    })
}

/// Go prints a whole number without a fraction, and scripts may compare the text.
fn whole_if_possible(number: f64) -> Value {
    if number.fract() == 0.0 {
        (number as u64).into()
    } else {
        number.into()
    }
}

/// Formats Unix seconds as an RFC 3339 date.
pub(super) fn date(seconds: u64) -> String {
    let time = i64::try_from(seconds)
        .ok()
        .and_then(|seconds| Timestamp::from_second(seconds).ok());
    format!("{:.0}", time.unwrap_or(Timestamp::MAX))
}
