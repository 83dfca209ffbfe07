//! Endpoints that remove stores and change their labels, weights and rate limits.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use axum::routing::{delete, get, post};
use base::StoreId;
use bytes::Bytes;
use pd::Handle;
use pd::schedule::config::SHARE_ONE;
use pd::stores::is_reserved_label;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{SettingsPatch, StorePatch, StoreShares};
use proto::metapb::{Store, StoreLabel, StoreState};
use serde::Deserialize;
use serde_json::json;

use super::scheduling::{change_schedule, config};
use super::stores::all_stores;
use super::{Json, Page, bad_request, done, parameters, parse_body};

/// The rate with which TiKV's PD represents "unlimited".
const UNLIMITED: u32 = 100_000_000;
const WEIGHT_MAX: f64 = 1_000_000.0;

#[derive(Deserialize)]
struct LimitBody {
    /// Peers per minute.
    rate: f64,
    r#type: Option<String>,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct WeightsBody {
    leader: f64,
    region: f64,
}

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/store/{id}", delete(remove))
        .route("/pd/api/v1/store/{id}/label", post(set_labels).delete(delete_label))
        .route("/pd/api/v1/store/{id}/limit", post(set_limit))
        .route("/pd/api/v1/store/{id}/state", post(set_state))
        .route("/pd/api/v1/store/{id}/weight", post(set_weights))
        .route("/pd/api/v1/stores/limit", get(limits).post(set_limits))
        .route("/pd/api/v1/stores/remove-tombstone", delete(remove_tombstones))
}

/// `force` declares that the store's data is lost.
async fn remove(State(handle): State<Handle>, Path(store): Path<u64>, uri: Uri) -> Page {
    if is_forced(&uri) {
        change_schedule(&handle, Kind::LoseStore(store)).await
    } else {
        change_schedule(&handle, Kind::DrainStore(store)).await
    }
}

async fn set_state(State(handle): State<Handle>, Path(store): Path<u64>, uri: Uri) -> Page {
    match &parameters(&uri).remove("state").unwrap_or_default().to_ascii_lowercase()[..] {
        b"up" => change_schedule(&handle, Kind::KeepStore(store)).await,
        b"offline" => change_schedule(&handle, Kind::DrainStore(store)).await,
        _ => Err(bad_request("state must be Up or Offline")),
    }
}

async fn remove_tombstones(State(handle): State<Handle>) -> Page {
    change_schedule(&handle, Kind::HideTombstones(true)).await
}

/// An empty value deletes its label, and `force` deletes all labels that the body does not name, except the reserved ones.
async fn set_labels(State(handle): State<Handle>, Path(store): Path<u64>, uri: Uri, body: Bytes) -> Page {
    let mut patch = StorePatch {
        store,
        ..StorePatch::default()
    };
    for (key, value) in parse_body::<BTreeMap<String, String>>(&body)? {
        if value.is_empty() {
            patch.delete_labels.push(key)
        } else {
            patch.set_labels.push(StoreLabel { key, value })
        }
    }
    if is_forced(&uri) {
        // `replace_labels` would delete the store's level and version, and every release must apply it in the same way.
        let stores = live_stores(&handle).await?.into_iter();
        let labels = stores.filter(|found| found.id == store).flat_map(|found| found.labels);
        let keys = labels.map(|label| label.key);
        patch.delete_labels.extend(keys.filter(|key| !is_reserved_label(key)));
    }
    change_labels(&handle, patch).await
}

async fn delete_label(State(handle): State<Handle>, Path(store): Path<u64>, body: Bytes) -> Page {
    let patch = StorePatch {
        store,
        delete_labels: vec![parse_body(&body)?],
        ..StorePatch::default()
    };
    change_labels(&handle, patch).await
}

async fn change_labels(handle: &Handle, patch: StorePatch) -> Page {
    let keys = patch.set_labels.iter().map(|label| &label.key);
    if let Some(key) = keys.chain(&patch.delete_labels).find(|key| is_reserved_label(key)) {
        return Err(bad_request(&format!("label {key:?} is reserved")));
    }
    change_schedule(handle, Kind::StorePatch(patch)).await
}

async fn set_weights(State(handle): State<Handle>, Path(store): Path<u64>, body: Bytes) -> Page {
    let WeightsBody { leader, region } = parse_body(&body)?;
    let share = |weight: f64| {
        if weight != 0.0 && !(0.001..=WEIGHT_MAX).contains(&weight) {
            return Err(bad_request(&format!("weight {weight}: expected 0, or 0.001 to {WEIGHT_MAX}")));
        }
        Ok((weight * f64::from(SHARE_ONE)).round() as u32)
    };
    let (leaders, regions) = (share(leader)?, share(region)?);
    let patch = StorePatch {
        store,
        shares: Some(StoreShares { leaders, regions }),
        ..StorePatch::default()
    };
    change_schedule(&handle, Kind::StorePatch(patch)).await
}

async fn limits(State(handle): State<Handle>) -> Page {
    let config = config(&handle).await?;
    let entry = |store: &Store| {
        let rate = Some(config.add_peer_rate(StoreId(store.id)))
            .filter(|rate| *rate != 0)
            .unwrap_or(UNLIMITED);
        (store.id.to_string(), json!({ "add-peer": rate, "remove-peer": UNLIMITED }))
    };
    Ok(Json(live_stores(&handle).await?.iter().map(entry).collect()))
}

async fn set_limit(State(handle): State<Handle>, Path(store): Path<u64>, uri: Uri, body: Bytes) -> Page {
    limit_store(&handle, store, rate(&uri, &parse_body(&body)?)?).await
}

async fn set_limits(State(handle): State<Handle>, uri: Uri, body: Bytes) -> Page {
    let body: LimitBody = parse_body(&body)?;
    let rate = rate(&uri, &body)?;
    let Some(labels) = body.labels else {
        let patch = SettingsPatch {
            add_peer_rate: Some(rate),
            ..SettingsPatch::default()
        };
        return change_schedule(&handle, Kind::Settings(patch)).await;
    };
    for store in live_stores(&handle).await? {
        if store.labels.iter().any(|label| labels.get(&label.key) == Some(&label.value)) {
            limit_store(&handle, store.id, rate).await.map(drop)?;
        }
    }
    done("The limits were updated.")
}

async fn limit_store(handle: &Handle, store: u64, rate: u32) -> Page {
    let patch = StorePatch {
        store,
        add_peer_rate: Some(rate),
        ..StorePatch::default()
    };
    change_schedule(handle, Kind::StorePatch(patch)).await
}

fn rate(uri: &Uri, body: &LimitBody) -> Result<u32, Response> {
    if body.r#type.as_ref().is_some_and(|kind| kind != "add-peer") {
        return Err(bad_request(
            "only add-peer has a limit: a peer is removed after its replacement was added",
        ));
    }
    if parameters(uri).contains_key("ttlSecond") {
        return Err(bad_request("store limits do not support ttlSecond"));
    }
    if body.rate < 1.0 {
        return Err(bad_request(&format!(
            "rate = {}: expected at least 1 peer per minute",
            body.rate
        )));
    }
    Ok((body.rate as u32).min(UNLIMITED))
}

async fn live_stores(handle: &Handle) -> Result<Vec<Store>, Response> {
    let stores = all_stores(handle).await?.into_iter().map(|view| view.store);
    Ok(stores.filter(|store| store.state() != StoreState::Tombstone).collect())
}

fn is_forced(uri: &Uri) -> bool {
    parameters(uri)
        .get("force")
        .is_some_and(|value| matches!(&value[..], b"" | b"true" | b"1"))
}
