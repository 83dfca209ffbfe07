//! The JSON API that a collector serves on its PD port. `web/api.mjs` declares the same types for the page.
//!
//! A field that contains a key must have a name ending in `key` or `hex`, so that the gateway can hide it.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::routing::get;
use axum::{Json, Router};
use base::{ClockMap, WallTime};
use futures::future::join_all;
use pd_server::service::clock_map;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::limit::GlobalConcurrencyLimitLayer;

use crate::agent::{ACTIVITY_MAX, ACTIVITY_PATH, Activity};
use crate::client::{self, TIMEOUT};
use crate::collector::{Cluster, JOURNAL_PATH, TOPOLOGY_PATH, relay};
use crate::heat::HeatMap;
use crate::history::Timeline;
use crate::journal::{Event, Journal};
use crate::topology::Topology;
use crate::voters::{self, VoterSets};
use crate::{Collector, Condition, Error, Summary, backups, blocking, keyspaces, regions};

/// Requests that compute or contact other nodes. Further ones wait.
const CONCURRENCY_MAX: usize = 8;

type Shared = State<Arc<Collector>>;

#[derive(Deserialize)]
struct Period {
    seconds: u64,
}

#[derive(Deserialize)]
struct NodePeriod {
    address: String,
    seconds: u64,
}

impl Collector {
    /// The routes for the PD port.
    pub fn routes(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/dashboard/api/history", get(history))
            .route("/dashboard/api/node-history", get(node_history))
            .route("/dashboard/api/heat", get(heat))
            .route("/dashboard/api/activity", get(activity))
            .route("/dashboard/api/regions", get(regions::list))
            .route("/dashboard/api/keyspaces", get(keyspaces::list))
            .route("/dashboard/api/keyspace-names", get(keyspaces::names))
            .route("/dashboard/api/backups", get(backups::show))
            .route(relay::UNREACHABLE_MEMBERS_PATH, get(relay::unreachable_members))
            .route_layer(GlobalConcurrencyLimitLayer::new(CONCURRENCY_MAX))
            .route("/dashboard/api/overview", get(overview))
            .route("/dashboard/api/events", get(events))
            .route(JOURNAL_PATH, get(journal))
            .route(relay::LINKS_PATH, get(relay::links))
            .route("/dashboard/node/relay/{node}/{*path}", get(relay::relay))
            .route(Summary::PATH, get(summary))
            .route(TOPOLOGY_PATH, get(topology))
            .route(voters::LEADER_PATH, get(voter_sets))
            .route(regions::LEADER_PATH, get(regions::list_on_leader))
            .route(keyspaces::LEADER_PATH, get(keyspaces::list_on_leader))
            .route(keyspaces::NAMES_LEADER_PATH, get(keyspaces::names_on_leader))
            .route(backups::LEADER_PATH, get(backups::show_on_leader))
            .with_state(self.clone())
            .merge(crate::upgrade::pd_routes(self))
    }
}

async fn topology(State(collector): Shared) -> Result<Json<Topology>, Error> {
    Ok(Json(collector.reader.read(&collector.pd).await?))
}

async fn voter_sets(State(collector): Shared) -> Result<Json<VoterSets>, Error> {
    Ok(Json(voters::read(&collector.pd).await?))
}

async fn journal(State(collector): Shared) -> Result<Json<Journal>, Error> {
    Ok(Json(collector.cluster()?.journal.clone()))
}

/// The newest first.
async fn events(State(collector): Shared) -> Result<Json<Vec<Event>>, Error> {
    Ok(Json(collector.cluster()?.journal.events.iter().rev().cloned().collect()))
}

async fn summary(State(collector): Shared) -> Result<Json<Summary>, Error> {
    Ok(Json(collector.cluster_with_current_jobs().await?.summary()))
}

async fn overview(State(collector): Shared) -> Result<Json<Value>, Error> {
    let cluster = collector.cluster_with_current_jobs().await?;
    let topology = &cluster.topology;
    let stores = topology.stores.iter().map(|store| {
        let mut node = node(&cluster, store, &store.address, cluster.is_up(store));
        node["lag"] = json!(cluster.lag(store.id));
        node
    });
    let members = cluster
        .members
        .iter()
        .map(|member| node(&cluster, member, &member.address, cluster.runs(&member.address)));
    Ok(Json(json!({
        "cluster_id": collector.pd.cluster().to_string(),
        "time_ms": cluster.time_ms,
        "health": cluster.health(),
        "role": topology.jobs.role,
        "stores": stores.collect::<Value>(),
        "members": members.collect::<Value>(),
        "broken_links": cluster.listed_links(),
        "zones": cluster.zones(),
        "regions": topology.regions,
        "regions_down": topology.regions_down,
        "regions_lacking": topology.regions_lacking,
        "repair": topology.repair,
        "faults": topology.faults,
        "operator_count": topology.operator_count,
        "operators": topology.operators,
        "last_backup_ms": topology.jobs.last_backup_ms,
        "backup_age_ms_max": topology.jobs.backup_age_ms_max,
    })))
}

/// Adds what its process reports to a store or a member.
fn node(cluster: &Cluster, record: &impl Serialize, address: &str, is_up: bool) -> Value {
    let mut node = json!(record);
    node["is_up"] = is_up.into();
    let down_since = |condition| cluster.journal.since_ms(condition, Some(address)).filter(|_| !is_up);
    node["down_since_ms"] = json!(down_since(Condition::StoreDown).or(down_since(Condition::PdMemberDown)));
    node["process_addresses"] = json!(cluster.journal.process_addresses(address));
    node["writes"] = json!(cluster.write_state(address));
    node["version"] = json!(cluster.journal.version(address));
    if let Some(report) = cluster.report(address) {
        node["encryption"] = json!(report.encryption.get(address));
        node["process"] = json!({
            "version": report.version,
            "uptime_seconds": report.uptime_seconds,
            "requests": report.rates.reads.count() + report.rates.writes.count(),
            "log_p99": report.rates.log_writes.quantile(0.99),
            "is_disk_full": report.gauges.is_disk_full,
            "cpu": report.rates.cpu_seconds,
            "memory": report.gauges.memory_bytes,
        });
    }
    node
}

async fn history(State(collector): Shared, Query(period): Query<Period>) -> Result<Json<Value>, Error> {
    let timeline = Timeline::new(collector.cluster()?.time_ms, period.seconds);
    let points = blocking(move || collector.history.lock().series(timeline)).await;
    Ok(Json(json!({ "timeline": timeline, "points": points })))
}

async fn node_history(State(collector): Shared, Query(query): Query<NodePeriod>) -> Result<Json<Value>, Error> {
    let cluster = collector.cluster()?;
    let timeline = Timeline::new(cluster.time_ms, query.seconds);
    let address = cluster.process_address(&query.address).to_owned();
    let points = blocking(move || collector.node_history.lock().series(&address, timeline)).await;
    Ok(Json(json!({ "timeline": timeline, "points": points })))
}

async fn heat(State(collector): Shared, Query(period): Query<Period>) -> Result<Json<HeatMap>, Error> {
    let cluster = collector.cluster()?;
    let timeline = Timeline::new(cluster.time_ms, period.seconds);
    Ok(Json(
        blocking(move || collector.heat.lock().map(timeline, &cluster.topology.boundaries)).await,
    ))
}

/// Fetched on demand, because lock waits are brief.
async fn activity(State(collector): Shared) -> Result<Json<Value>, Error> {
    let addresses: Vec<String> = collector
        .cluster()?
        .processes()
        .map(|(address, ..)| address.clone())
        .collect();
    let clock = clock_map(&collector.pd).await.unwrap_or_default();
    // A slow node must not add to the lag of the others' feeds.
    let now = WallTime::now();
    let bodies = join_all(
        addresses
            .iter()
            .map(|address| collector.client.get(address, ACTIVITY_PATH, TIMEOUT)),
    )
    .await;
    let merge = move || {
        let activities = bodies.into_iter().map(|body| client::parse(&body?));
        merge_activity(addresses.iter().zip(activities), &clock, now)
    };
    Ok(Json(blocking(merge).await))
}

fn merge_activity<'a>(
    nodes: impl Iterator<Item = (&'a String, Result<Activity, Error>)>,
    clock: &ClockMap,
    now: WallTime,
) -> Value {
    let (mut slow, mut waits, mut deadlocks, mut errors) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let mut feeds = Vec::new();
    for (address, activity) in nodes {
        let activity = activity
            .inspect_err(|error| errors.push(error.to_string()))
            .unwrap_or_default();
        slow.extend(activity.slow_requests.into_iter().map(|request| (address, request)));
        waits.extend(activity.lock_waits.into_iter().map(|wait| (address, wait)));
        deadlocks.extend(activity.deadlocks);
        feeds.extend(
            activity
                .feeds
                .into_iter()
                .map(|feed| (address, feed.with_true_lag(clock, now))),
        );
    }
    slow.sort_by_key(|(_, request)| Reverse(request.time_ms));
    deadlocks.sort_by_key(|deadlock| Reverse(deadlock.time_ms));
    feeds.sort_by_key(|(_, feed)| Reverse(feed.lag_ms));
    feeds.truncate(ACTIVITY_MAX);
    slow.truncate(ACTIVITY_MAX);
    waits.truncate(ACTIVITY_MAX);
    deadlocks.truncate(ACTIVITY_MAX);
    json!({ "slow_requests": slow, "lock_waits": waits, "deadlocks": deadlocks, "feeds": feeds, "errors": errors })
}
