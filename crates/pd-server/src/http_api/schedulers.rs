//! Endpoints that list, add, configure, pause and remove schedulers, under the names of TiKV's PD.

use axum::Router;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use axum::routing::{delete, get, post};
use base::WallTime;
use bytes::Bytes;
use pd::{ClusterRequest, Handle, OperatorKind, Reply, settings};
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{Scheduler, SchedulerPause, SchedulerState, SchedulerSwitch, Scheduling, SettingsPatch};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::scheduling::{change_schedule, scheduling};
use super::{Json, Page, ask, bad_request, distribute, done, error_response, mismatch, not_found, parameters, parse_body};

/// Merging is not among them, because TiKV's PD calls it a checker.
const CLUSTER_SCHEDULERS: [(&str, Scheduler); 5] = [
    ("balance-leader-scheduler", Scheduler::BalanceLeader),
    ("balance-region-scheduler", Scheduler::BalanceRegion),
    ("balance-hot-region-scheduler", Scheduler::HotRegion),
    ("shuffle-leader-scheduler", Scheduler::ShuffleLeader),
    ("shuffle-region-scheduler", Scheduler::ShuffleRegion),
];

/// The one setting of the hot region scheduler.
const HOT_RATE: &str = "min-hot-byte-rate";

/// A scheduler that exists while its list of stores is not empty.
struct StoreScheduler {
    name: &'static str,
    stores: fn(&Scheduling) -> &[u64],
    add: fn(u64) -> Kind,
    remove: fn(u64) -> Kind,
}

static STORE_SCHEDULERS: [StoreScheduler; 2] = [
    StoreScheduler {
        name: "evict-leader-scheduler",
        stores: |config| &config.evict_leaders,
        add: Kind::EvictLeaders,
        remove: Kind::AdmitLeaders,
    },
    StoreScheduler {
        name: "grant-leader-scheduler",
        stores: |config| &config.grant_leaders,
        add: Kind::GrantLeaders,
        remove: Kind::RevokeLeaders,
    },
];

#[derive(Deserialize)]
struct AddBody {
    #[serde(default)]
    name: String,
    store_id: Option<u64>,
    ranges: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct PauseBody {
    /// In seconds. Zero resumes.
    delay: u64,
}

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/checker/merge", get(merge_status).post(pause_merges))
        .route("/pd/api/v1/scheduler-config/{name}/config", post(configure))
        .route("/pd/api/v1/scheduler-config/{name}/delete/{store}", delete(remove_store))
        .route("/pd/api/v1/scheduler-config/{name}/list", get(config))
        .route("/pd/api/v1/schedulers", get(list).post(add))
        .route("/pd/api/v1/schedulers/diagnostic/{name}", get(describe))
        .route("/pd/api/v1/schedulers/{name}", post(pause).delete(remove))
}

async fn list(State(handle): State<Handle>, uri: Uri) -> Page {
    let answer = scheduling(&handle).await?;
    let status = parameters(&uri).remove("status").unwrap_or_default();
    let is_listed = |state: &SchedulerState| match &status[..] {
        b"paused" => state.on && state.paused_seconds > 0,
        b"disabled" => !state.on && pd::schedule::config::runs_by_default(state.scheduler()),
        _ => state.on,
    };
    let listed: Vec<Scheduler> = answer
        .schedulers
        .iter()
        .filter(|state| is_listed(state))
        .map(SchedulerState::scheduler)
        .collect();
    let of_cluster = CLUSTER_SCHEDULERS.iter().filter(|(_, scheduler)| listed.contains(scheduler));
    let config = answer.scheduling.unwrap_or_default();
    let of_stores = STORE_SCHEDULERS
        .iter()
        .filter(|scheduler| status.is_empty() && !(scheduler.stores)(&config).is_empty());
    Ok(Json(
        of_cluster
            .map(|(name, _)| *name)
            .chain(of_stores.map(|scheduler| scheduler.name))
            .collect(),
    ))
}

async fn add(State(handle): State<Handle>, body: Bytes) -> Page {
    let AddBody { name, .. } = parse_body(&body)?;
    match name.as_str() {
        distribute::SCHEDULER => distribute::add(&handle, &body).await,
        _ if store_scheduler(&name).is_some() => configure(State(handle), Path(name), body).await,
        _ if cluster_scheduler(&name).is_ok() => switch(&handle, &name, true).await,
        // TiDB takes the status 404 for success.
        "scatter-range-scheduler" => Err(bad_request(&format!(
            "{name} is not supported; use {}",
            distribute::SCHEDULER
        ))),
        "evict-slow-store-scheduler" | "evict-slow-trend-scheduler" => Err(bad_request(&format!(
            "{name} is not supported, because stores report no slow score; use evict-leader-scheduler"
        ))),
        _ => Err(bad_request(&format!("scheduler {name:?} is not supported"))),
    }
}

/// Reports whether a scheduler runs, and how many operators it has.
async fn describe(State(handle): State<Handle>, Path(name): Path<String>) -> Page {
    let (scheduler, states) = (cluster_scheduler(&name)?, scheduling(&handle).await?.schedulers);
    let state = states
        .iter()
        .find(|state| state.scheduler() == scheduler)
        .filter(|state| state.on);
    let kinds: &[OperatorKind] = match scheduler {
        Scheduler::BalanceLeader => &[OperatorKind::BalanceLeader],
        Scheduler::BalanceRegion => &[OperatorKind::BalanceRegion],
        Scheduler::HotRegion => &[OperatorKind::HotLeader, OperatorKind::HotPeer],
        Scheduler::ShuffleLeader => &[OperatorKind::ShuffleLeader],
        Scheduler::ShuffleRegion => &[OperatorKind::ShuffleRegion],
        Scheduler::MergeRegion | Scheduler::NoScheduler => &[],
    };
    let running = match ask(&handle, ClusterRequest::Operators).await? {
        Reply::Operators(all) => all.iter().filter(|running| kinds.contains(&running.kind)).count(),
        other => mismatch(other),
    };
    let (status, summary) = match state.map(|state| state.paused_seconds) {
        None => ("disabled", String::new()),
        Some(0) if running == 0 => ("normal", "no operator is running".to_owned()),
        Some(0) => ("scheduling", format!("running operators: {running}")),
        Some(seconds) => ("paused", format!("resumes in {seconds} s")),
    };
    let timestamp = WallTime::now().seconds();
    Ok(Json(
        json!({ "name": name, "status": status, "summary": summary, "timestamp": timestamp }),
    ))
}

async fn configure_cluster_scheduler(handle: &Handle, name: &str, body: &[u8]) -> Page {
    let values: Map<String, Value> = parse_body(body)?;
    let (scheduler, mut patch) = (cluster_scheduler(name)?, SettingsPatch::default());
    for (key, value) in values {
        if scheduler != Scheduler::HotRegion || key != HOT_RATE {
            return Err(bad_request(&format!(
                "{name} has no setting {key:?}: it considers each region at its heartbeat, within the limits of `config show`"
            )));
        }
        // `pd-ctl` sends 1 as `true`.
        let text = if value == true { "1".to_owned() } else { value.to_string() };
        patch.values.push(settings::parse(HOT_RATE, &text).map_err(error_response)?);
    }
    change_schedule(handle, Kind::Settings(patch)).await
}

async fn configure(State(handle): State<Handle>, Path(name): Path<String>, body: Bytes) -> Page {
    let Some(scheduler) = store_scheduler(&name) else {
        return configure_cluster_scheduler(&handle, &name, &body).await;
    };
    let body: AddBody = parse_body(&body)?;
    if body.ranges.iter().flatten().any(|key| !key.is_empty()) {
        return Err(bad_request(&format!(
            "{name} does not support key ranges; use a placement rule"
        )));
    }
    let store = body
        .store_id
        .ok_or_else(|| bad_request(&format!("{name} requires store_id")))?;
    change_schedule(&handle, (scheduler.add)(store)).await
}

/// A name such as `evict-leader-scheduler-4` removes one store.
async fn remove(State(handle): State<Handle>, Path(name): Path<String>) -> Page {
    if let Some((name, store)) = name.rsplit_once('-')
        && let Ok(store) = store.parse()
    {
        return remove_store(State(handle), Path((name.to_owned(), store))).await;
    }
    let Some(scheduler) = store_scheduler(&name) else {
        return switch(&handle, &name, false).await;
    };
    for store in stores_of(&handle, scheduler).await? {
        change_schedule(&handle, (scheduler.remove)(store)).await.map(drop)?;
    }
    done("The scheduler was removed.")
}

async fn remove_store(State(handle): State<Handle>, Path((name, store)): Path<(String, u64)>) -> Page {
    let scheduler = store_scheduler(&name).ok_or_else(|| missing(&name))?;
    if !stores_of(&handle, scheduler).await?.contains(&store) {
        return Err(missing(&format!("{name}-{store}")));
    }
    change_schedule(&handle, (scheduler.remove)(store)).await
}

async fn config(State(handle): State<Handle>, Path(name): Path<String>) -> Page {
    let all_keys = json!([{ "start-key": "", "end-key": "" }]);
    let Some(scheduler) = store_scheduler(&name) else {
        let mut page = json!({ "ranges": all_keys });
        if cluster_scheduler(&name)? == Scheduler::HotRegion {
            let mut settings = scheduling(&handle).await?.settings.into_iter();
            page[HOT_RATE] = settings
                .find(|setting| setting.name == HOT_RATE)
                .map(|setting| setting.value)
                .into();
        }
        return Ok(Json(page));
    };
    let ranges: Value = stores_of(&handle, scheduler)
        .await?
        .iter()
        .map(|store| (store.to_string(), all_keys.clone()))
        .collect();
    Ok(Json(json!({ "store-id-ranges": ranges })))
}

async fn pause(State(handle): State<Handle>, Path(name): Path<String>, body: Bytes) -> Page {
    if store_scheduler(&name).is_some() {
        return Err(bad_request(&format!("{name} cannot be paused; remove it instead")));
    }
    if name != "all" {
        return pause_one(&handle, cluster_scheduler(&name)?, &body).await;
    }
    for (_, scheduler) in CLUSTER_SCHEDULERS {
        pause_one(&handle, scheduler, &body).await.map(drop)?;
    }
    done("The schedulers were updated.")
}

async fn pause_merges(State(handle): State<Handle>, body: Bytes) -> Page {
    pause_one(&handle, Scheduler::MergeRegion, &body).await
}

async fn merge_status(State(handle): State<Handle>) -> Page {
    let is_paused = |state: &SchedulerState| state.scheduler() == Scheduler::MergeRegion && state.paused_seconds > 0;
    let paused = scheduling(&handle).await?.schedulers.iter().any(is_paused);
    Ok(Json(json!({ "paused": paused })))
}

async fn pause_one(handle: &Handle, scheduler: Scheduler, body: &[u8]) -> Page {
    let PauseBody { delay } = parse_body(body)?;
    let pause = SchedulerPause {
        scheduler: scheduler.into(),
        for_seconds: delay,
        until_seconds: 0,
    };
    change_schedule(handle, Kind::Pause(pause)).await
}

async fn switch(handle: &Handle, name: &str, on: bool) -> Page {
    let scheduler = cluster_scheduler(name)?.into();
    change_schedule(handle, Kind::Scheduler(SchedulerSwitch { scheduler, on })).await
}

async fn stores_of(handle: &Handle, scheduler: &StoreScheduler) -> Result<Vec<u64>, Response> {
    match (scheduler.stores)(&scheduling(handle).await?.scheduling.unwrap_or_default()) {
        [] => Err(missing(scheduler.name)),
        stores => Ok(stores.to_vec()),
    }
}

fn cluster_scheduler(name: &str) -> Result<Scheduler, Response> {
    let found = CLUSTER_SCHEDULERS.iter().find(|(known, _)| *known == name);
    found.map(|(_, scheduler)| *scheduler).ok_or_else(|| missing(name))
}

fn store_scheduler(name: &str) -> Option<&'static StoreScheduler> {
    STORE_SCHEDULERS.iter().find(|scheduler| scheduler.name == name)
}

fn missing(name: &str) -> Response {
    not_found(&format!("scheduler not found: {name:?}"))
}
