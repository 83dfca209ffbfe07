//! Endpoints for the scheduling configuration, operators, hot regions and GC safe points.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use axum::{Json, Router};
use pd::hot::Rates;
use pd::{ClusterRequest, Handle, Lookup, Reply};
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{Schedule, Scheduler, SchedulingAnswer};
use serde_json::{Value, json};

use super::{Page, ask, mismatch};
use crate::service::CLUSTER_VERSION;

/// Busy regions told.
const HOT_MAX: usize = 1000;

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/config", get(config))
        .route("/pd/api/v1/config/cluster-version", get(|| async { Json(CLUSTER_VERSION) }))
        .route("/pd/api/v1/config/replicate", get(replication))
        .route("/pd/api/v1/gc/safepoint", get(safe_points))
        .route("/pd/api/v1/hotspot/regions/read", get(read_most))
        .route("/pd/api/v1/hotspot/regions/write", get(written_most))
        .route("/pd/api/v1/operators", get(operators))
        .route("/pd/api/v1/schedulers", get(schedulers))
}

pub(super) async fn change_schedule(handle: &Handle, change: Kind) -> Page {
    ask(handle, ClusterRequest::Schedule(Schedule { kind: Some(change) })).await?;
    Ok(Json("The rules were updated.".into()))
}

pub(super) async fn scheduling(handle: &Handle) -> Result<SchedulingAnswer, Response> {
    match ask(handle, ClusterRequest::Scheduling).await? {
        Reply::Scheduling(answer) => Ok(*answer),
        other => mismatch(other),
    }
}

async fn replication_of(handle: &Handle) -> Result<Value, Response> {
    let Reply::MaxPeerCount(peers) = ask(handle, ClusterRequest::MaxPeerCount).await? else {
        unreachable!("unexpected reply type")
    };
    let labels = scheduling(handle).await?.scheduling.unwrap_or_default().location_labels;
    Ok(json!({
        "max-replicas": peers,
        "location-labels": labels.join(","),
        "enable-placement-rules": "true",
    }))
}

async fn replication(State(handle): State<Handle>) -> Page {
    replication_of(&handle).await.map(Json)
}

async fn config(State(handle): State<Handle>) -> Page {
    let replication = replication_of(&handle).await?;
    Ok(Json(
        json!({ "cluster-version": CLUSTER_VERSION, "replication": replication }),
    ))
}

/// Those that run, under PD's names.
async fn schedulers(State(handle): State<Handle>) -> Page {
    let answer = scheduling(&handle).await?;
    let running = answer.schedulers.iter().filter(|state| state.on && state.paused_seconds == 0);
    let by_name = running.filter_map(|state| match state.scheduler() {
        Scheduler::BalanceLeader => Some("balance-leader-scheduler"),
        Scheduler::BalanceRegion => Some("balance-region-scheduler"),
        Scheduler::HotRegion => Some("balance-hot-region-scheduler"),
        Scheduler::ShuffleLeader => Some("shuffle-leader-scheduler"),
        Scheduler::ShuffleRegion => Some("shuffle-region-scheduler"),
        // No scheduler of PD's, which merges besides.
        Scheduler::MergeRegion | Scheduler::NoScheduler => None,
    });
    let of_stores = answer.scheduling.iter().flat_map(|scheduling| {
        let evicts = (!scheduling.evict_leaders.is_empty()).then_some("evict-leader-scheduler");
        let grants = (!scheduling.grant_leaders.is_empty()).then_some("grant-leader-scheduler");
        evicts.into_iter().chain(grants)
    });
    Ok(Json(by_name.chain(of_stores).collect()))
}

async fn operators(State(handle): State<Handle>) -> Page {
    let Reply::Operators(standing) = ask(&handle, ClusterRequest::Operators).await? else {
        unreachable!("unexpected reply type")
    };
    let text = |order: &pd::request::Standing| {
        let (why, region, age) = (order.why.name(), order.region, order.age.as_secs());
        format!("{why} (region:{region}, since {age}s): {:?}", order.operator)
    };
    Ok(Json(standing.iter().map(text).collect()))
}

async fn read_most(State(handle): State<Handle>) -> Page {
    hottest(&handle, |rates| (rates.read_bytes, rates.read_keys)).await
}

async fn written_most(State(handle): State<Handle>) -> Page {
    hottest(&handle, |rates| (rates.written_bytes, rates.written_keys)).await
}

/// What the busy regions of one store have to do, in a second.
#[derive(Default)]
struct Busy {
    bytes: u64,
    keys: u64,
    regions: Vec<Value>,
}

/// Busy regions by the stores that lead them, and by all that hold them.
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
            let told = json!({
                "region_id": region.0, "store_id": store, "stores": stores, "is_leader": leads, "flow_bytes": bytes, "flow_keys": keys,
            });
            let of_leader = leads.then(|| leaders.entry(*store).or_default());
            for busy in of_leader.into_iter().chain([peers.entry(*store).or_default()]) {
                (busy.bytes, busy.keys) = (busy.bytes + bytes, busy.keys + keys);
                busy.regions.push(told.clone());
            }
        }
    }
    let told = |stores: BTreeMap<u64, Busy>| -> Value {
        let told = stores.into_iter().map(|(store, busy)| {
            let sums = json!({
                "total_flow_bytes": busy.bytes, "total_flow_keys": busy.keys,
                "regions_count": busy.regions.len(), "statistics": busy.regions,
            });
            (store.to_string(), sums)
        });
        told.collect()
    };
    Ok(Json(json!({ "as_leader": told(leaders), "as_peer": told(peers) })))
}

async fn safe_points(State(handle): State<Handle>) -> Page {
    let states = crate::service::gc_states(&handle).await.map_err(super::refused)?;
    let gc_safe_point = states.lowest_gc_safe_point();
    let pins = states.scopes().flat_map(|(_, gc)| gc.living_pins(states.now_seconds));
    let pins: Vec<_> = pins.cloned().collect();
    let service = |pin: &proto::ferrite_pd::Pin| {
        // PD writes the last second there is for never.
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
