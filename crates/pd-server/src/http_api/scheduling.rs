//! Endpoints for hot regions and GC safe points, and access to the scheduling configuration.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::{delete, get};
use pd::schedule::config::Scheduling;
use pd::schedule::hot::Rates;
use pd::{ClusterRequest, GcRequest, Handle, Lookup, Reply, Request};
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{Schedule, SchedulingAnswer};
use serde_json::{Value, json};

use super::{Json, Page, ask, done, mismatch};

/// The most hot regions in a response.
const HOT_MAX: usize = 1000;

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/gc/safepoint", get(safe_points))
        .route("/pd/api/v1/gc/safepoint/{service}", delete(delete_safe_point))
        // Stores do not divide regions into buckets.
        .route("/pd/api/v1/hotspot/buckets", get(async || Json(json!({}))))
        .route("/pd/api/v1/hotspot/regions/read", get(read_most))
        .route("/pd/api/v1/hotspot/regions/write", get(written_most))
}

pub(super) async fn change_schedule(handle: &Handle, change: Kind) -> Page {
    ask(handle, ClusterRequest::Schedule(Schedule { kind: Some(change) })).await?;
    Ok(Json("The change was applied.".into()))
}

pub(super) async fn scheduling(handle: &Handle) -> Result<SchedulingAnswer, Response> {
    match ask(handle, ClusterRequest::Scheduling).await? {
        Reply::Scheduling(answer) => Ok(*answer),
        other => mismatch(other),
    }
}

pub(super) async fn config(handle: &Handle) -> Result<Scheduling, Response> {
    Ok(Scheduling::from_record(
        scheduling(handle).await?.scheduling.unwrap_or_default(),
    ))
}

/// Returns the permanent value of a setting that every feature level has.
pub(super) async fn setting(handle: &Handle, name: &str) -> Result<u64, Response> {
    let found = scheduling(handle)
        .await?
        .settings
        .into_iter()
        .find(|setting| setting.name == name);
    Ok(found.expect("the caller names a known setting").value)
}

async fn read_most(State(handle): State<Handle>) -> Page {
    hottest(&handle, |rates| (rates.read_bytes, rates.read_keys)).await
}

async fn written_most(State(handle): State<Handle>) -> Page {
    hottest(&handle, |rates| (rates.written_bytes, rates.written_keys)).await
}

/// The traffic per second of one store's hot regions.
#[derive(Default)]
struct Busy {
    bytes: u64,
    keys: u64,
    regions: Vec<Value>,
}

/// Groups the hot regions by their leaders' stores, and by all their stores.
async fn hottest(handle: &Handle, flow: fn(&Rates) -> (u64, u64)) -> Page {
    let Reply::Hot(report) = ask(handle, ClusterRequest::Hot { limit: HOT_MAX }).await? else {
        unreachable!("unexpected reply type")
    };
    let lookups = report.regions.iter().map(|(region, ..)| Lookup::Id(*region)).collect();
    let Reply::Regions(infos) = ask(handle, ClusterRequest::Regions(lookups)).await? else {
        unreachable!("unexpected reply type")
    };
    let (mut leaders, mut peers): (BTreeMap<u64, Busy>, BTreeMap<u64, Busy>) = Default::default();
    for ((region, leader, rates), info) in report.regions.iter().zip(&infos) {
        let ((bytes, keys), Some(info)) = (flow(rates), info) else {
            continue;
        };
        if bytes == 0 && keys == 0 {
            continue;
        }
        let stores: Vec<u64> = info.region.peers.iter().map(|peer| peer.store_id).collect();
        for store in &stores {
            let leads = *store == leader.0;
            let entry = json!({
                "region_id": region.0, "store_id": store, "stores": stores, "is_leader": leads, "flow_bytes": bytes, "flow_keys": keys,
            });
            let of_leader = leads.then(|| leaders.entry(*store).or_default());
            for busy in of_leader.into_iter().chain([peers.entry(*store).or_default()]) {
                (busy.bytes, busy.keys) = (busy.bytes + bytes, busy.keys + keys);
                busy.regions.push(entry.clone());
            }
        }
    }
    let by_store = |stores: BTreeMap<u64, Busy>| -> Value {
        let by_store = stores.into_iter().map(|(store, busy)| {
            let sums = json!({
                "total_flow_bytes": busy.bytes, "total_flow_keys": busy.keys,
                "regions_count": busy.regions.len(), "statistics": busy.regions,
            });
            (store.to_string(), sums)
        });
        by_store.collect()
    };
    Ok(Json(json!({ "as_leader": by_store(leaders), "as_peer": by_store(peers) })))
}

async fn safe_points(State(handle): State<Handle>) -> Page {
    let states = crate::service::gc_states(&handle).await.map_err(super::error_response)?;
    let gc_safe_point = states.lowest_gc_safe_point();
    let pins = states.scopes().flat_map(|(_, gc)| gc.live_pins(states.now_seconds));
    let pins: Vec<_> = pins.cloned().collect();
    let service = |pin: &proto::ferrite_pd::Pin| {
        // TiKV's PD represents "never" as the largest integer.
        let expires = Some(pin.expires_at_seconds).filter(|at| *at > 0).unwrap_or(i64::MAX as u64);
        json!({ "service_id": pin.name, "safe_point": pin.ts, "expired_at": expires })
    };
    let lowest = pins.iter().map(|pin| pin.ts).min();
    Ok(Json(json!({
        "service_gc_safe_points": pins.iter().map(service).collect::<Vec<_>>(),
        "min_service_gc_safe_point": lowest.unwrap_or_default(),
        "gc_safe_point": gc_safe_point.0,
    })))
}

/// Deletes the service safe point from every keyspace, because the list of them does not show the keyspace either.
async fn delete_safe_point(State(handle): State<Handle>, Path(service): Path<String>) -> Page {
    let states = crate::service::gc_states(&handle).await.map_err(super::error_response)?;
    let holders = states
        .scopes()
        .filter(|(_, gc)| gc.live_pins(states.now_seconds).any(|pin| pin.name == service));
    let scopes: Vec<_> = holders.map(|(scope, _)| scope).collect();
    if scopes.is_empty() {
        // Deleting is idempotent in TiKV's PD, and cleanup scripts rely on that.
        return done("No service safe point has this ID.");
    }
    for scope in scopes {
        let name = service.clone();
        ask(&handle, Request::Gc(GcRequest::DeleteBarrier { scope, name })).await?;
    }
    done("The service safe point was deleted.")
}
