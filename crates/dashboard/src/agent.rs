//! The part that runs in every process. It samples the process, and serves the results to the collectors.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::routing::get;
use axum::{Json, Router};
use base::{MonoTime, RegionId, Timings, WallTime};
use kv_server::stats::load::LoadStats;
use kv_server::stats::slow_log::{self, SlowRequest};
use parking_lot::Mutex;
use prometheus::IntGaugeVec;
use raftstore::shell::RaftStore;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use storage::feed::Feeds;
use storage::txn::Txn;

use crate::health::readiness::is_crash_loop;
use crate::health::requests::Requests;
use crate::heat::KeyLoad;
use crate::sampler::{self, Counters, Gauges};
use crate::{Error, NodeState, Readiness, WriteState, blocking, keys};

pub const REPORT_PATH: &str = "/dashboard/node/report";
pub const CLOCK_PATH: &str = "/dashboard/node/clock";
pub const ACTIVITY_PATH: &str = "/dashboard/node/activity";
/// Serves the keys of the store or PD member on whose port it is. `POST` rotates them.
pub const ENCRYPTION_PATH: &str = "/dashboard/api/encryption";
pub const STATE_PATH: &str = "/dashboard/api/state";
/// Checks the process's files now, and lists why it could not start from them.
pub const START_ERRORS_PATH: &str = "/dashboard/api/start-errors";
/// The first sample comes early, so that a restart does not hide the process's conditions for long.
const FIRST_SAMPLE_AFTER: Duration = Duration::from_secs(1);
/// Limits each list of an [`Activity`].
pub const ACTIVITY_MAX: usize = 100;

static ENCRYPTION_BYTES: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_encryption_bytes",
        "Size of the files of the store and the PD member, by their data key: `current`, `old` or `plaintext`.",
        &["key"],
    )
});

/// A process during the last interval. Fields may be missing during a rolling upgrade.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Random. It shows which stores and PD members share a process.
    pub process: u64,
    pub version: String,
    pub uptime_seconds: u64,
    pub rates: Counters,
    pub gauges: Gauges,
    pub keys: Vec<KeyLoad>,
    /// At the time of the request.
    pub state: NodeState,
    /// By the address of the store or PD member.
    pub encryption: BTreeMap<String, crypto::Report>,
    /// Why the process could not start again from its files.
    pub start_errors: Vec<String>,
    /// `server.labels`, for a PD member without a store.
    pub labels: BTreeMap<String, String>,
}

impl Report {
    /// The version without the commit.
    pub fn release(&self) -> &str {
        self.version.split(' ').next().unwrap_or_default()
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Activity {
    pub slow_requests: Vec<SlowRequest>,
    pub lock_waits: Vec<LockWait>,
    pub deadlocks: Vec<Deadlock>,
    pub feeds: Vec<Feed>,
}

/// The registrations of one change feed that have the same name.
#[derive(Serialize, Deserialize)]
pub struct Feed {
    name: String,
    client: String,
    is_raw: bool,
    registrations: u64,
    /// The registrations whose incremental scan is not complete.
    scanning: u64,
    /// The age of the lowest resolved timestamp.
    pub lag_ms: u64,
    /// The physical part of that timestamp.
    resolved_ms: u64,
    queued_bytes: u64,
}

impl Feed {
    /// Corrects the lag, which the store measures as if timestamps were never ahead of the clock.
    pub(crate) fn with_true_lag(mut self, clock: &base::ClockMap, now: WallTime) -> Feed {
        self.lag_ms = now.0.saturating_sub(clock.time_of_ms(self.resolved_ms).0);
        self
    }
}

impl From<proto::ferrite_feed::Feed> for Feed {
    fn from(feed: proto::ferrite_feed::Feed) -> Feed {
        Feed {
            name: feed.name,
            client: feed.client,
            is_raw: feed.raw,
            registrations: feed.subscriptions,
            scanning: feed.scanning,
            lag_ms: feed.lag_ms,
            resolved_ms: base::Ts(feed.resolved_ts).physical_ms(),
            queued_bytes: feed.queued_bytes,
        }
    }
}

/// Transactions are named by their start timestamps, as text because JavaScript's integers end at 53 bits.
#[derive(Serialize, Deserialize)]
pub struct LockWait {
    waiter: String,
    holder: String,
    key: String,
}

impl LockWait {
    fn new(waiter: u64, holder: u64, key: &[u8]) -> LockWait {
        LockWait {
            waiter: waiter.to_string(),
            holder: holder.to_string(),
            key: keys::user_key(&key[..key.len().min(keys::SAMPLE_BYTES_MAX)]),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Deadlock {
    pub time_ms: u64,
    /// The waiter of the last entry was aborted.
    cycle: Vec<LockWait>,
}

/// What the agent reads of a store in its process.
#[derive(Clone)]
pub struct LocalStore {
    pub address: String,
    pub raft: RaftStore,
    pub txn: Arc<Txn>,
    pub loads: Arc<LoadStats>,
    pub feeds: Arc<Feeds>,
}

/// Reads the state of encryption at rest. It may block.
type ReadEncryption = Arc<dyn Fn() -> crypto::Report + Send + Sync>;

/// Returns why the process could not start again. It may block.
type CheckStart = Box<dyn Fn() -> Vec<String> + Send>;

pub struct Agent {
    /// Locked during a check, so that a hung one takes only one thread.
    check_start: Arc<tokio::sync::Mutex<CheckStart>>,
    report: Mutex<Report>,
    readiness: Arc<Readiness>,
    crashes_ms: Mutex<Vec<u64>>,
    /// A playground has several.
    stores: Mutex<Vec<LocalStore>>,
    /// By address. A playground can have several.
    members: Mutex<BTreeMap<String, pd::Handle>>,
    requests: Mutex<Requests>,
    encryption: Mutex<BTreeMap<String, ReadEncryption>>,
}

impl Agent {
    /// Samples the process until the agent is dropped. Call it on the runtime.
    pub fn start(version: String, labels: &[String], readiness: Arc<Readiness>, timings: Timings) -> Arc<Agent> {
        let labels = labels.iter().filter_map(|label| label.split_once('='));
        let report = Report {
            process: net::random_id(),
            version,
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            ..Report::default()
        };
        let agent = Arc::new(Agent {
            check_start: Arc::new(tokio::sync::Mutex::new(Box::new(Vec::new))),
            report: Mutex::new(report),
            readiness,
            crashes_ms: Mutex::default(),
            stores: Mutex::default(),
            members: Mutex::default(),
            requests: Mutex::default(),
            encryption: Mutex::default(),
        });
        let (weak, started) = (Arc::downgrade(&agent), MonoTime::now());
        tokio::spawn(async move {
            let (mut sampled, mut totals) = (started, Counters::default());
            loop {
                tokio::time::sleep(if sampled == started {
                    FIRST_SAMPLE_AFTER
                } else {
                    timings.dashboard_poll
                })
                .await;
                let Some(agent) = weak.upgrade() else { return };
                let now = MonoTime::now();
                totals = blocking(move || agent.sample(&totals, now.since(sampled), now.since(started))).await;
                sampled = now;
            }
        });
        agent
    }

    pub fn add_store(&self, store: LocalStore) {
        self.stores.lock().push(store);
    }

    pub fn add_member(&self, address: &str, pd: pd::Handle) {
        self.members.lock().insert(address.to_owned(), pd);
    }

    /// Registers the source of the keys of the store or PD member at `address`.
    pub fn add_encryption(&self, address: &str, read: impl Fn() -> crypto::Report + Send + Sync + 'static) {
        self.encryption.lock().insert(address.to_owned(), Arc::new(read));
    }

    /// Sets the times of the crashes that preceded this run, ascending.
    pub fn set_crashes(&self, crashes_ms: Vec<u64>) {
        *self.crashes_ms.lock() = crashes_ms;
    }

    /// Sets what the health model reports about the process's files.
    pub fn set_start_errors(&self, errors: Vec<String>) {
        self.report.lock().start_errors = errors;
    }

    /// Registers the check of the process's files that `ferrite ctl safe-to-stop` requests.
    pub async fn set_start_check(&self, check: impl Fn() -> Vec<String> + Send + 'static) {
        *self.check_start.lock().await = Box::new(check);
    }

    /// The routes for the store and PD ports.
    pub fn routes(self: &Arc<Self>) -> Router {
        Router::new()
            .route(CLOCK_PATH, get(async || Json(WallTime::now().0)))
            .route(REPORT_PATH, get(report))
            .route(STATE_PATH, get(state))
            .route(START_ERRORS_PATH, get(start_errors))
            .route(ACTIVITY_PATH, get(activity))
            .route("/dashboard/node/replica/{store}/{region}", get(replica))
            .with_state(self.clone())
    }

    /// Renews the report, and returns the new totals.
    fn sample(&self, earlier: &Counters, elapsed: Duration, uptime: Duration) -> Counters {
        let (totals, gauges) = sampler::read(&base::metrics::gather());
        let rates = totals.rates_since(earlier, elapsed);
        self.requests.lock().on_sample(&rates);
        let keys = self
            .stores()
            .iter()
            .flat_map(|store| key_loads(&store.loads, elapsed))
            .collect();
        let sources = self.encryption.lock().clone();
        let encryption = sources.into_iter().map(|(address, read)| (address, read())).collect();
        export_encryption(&encryption);
        let mut report = self.report.lock();
        report.encryption = encryption;
        report.rates = rates;
        (report.gauges, report.keys, report.uptime_seconds) = (gauges, keys, uptime.as_secs());
        totals
    }

    fn state(&self, gauges: &Gauges) -> NodeState {
        let crashes_ms = self.crashes_ms.lock().clone();
        let process = self.report.lock().process;
        let writes = self.write_states();
        let lags = crate::Lag::by_store(self.stores().iter().flat_map(|store| store.raft.lags()));
        let agreed = self.members.lock().values().next().map(pd::Handle::time);
        let clock_error_ms = agreed.map(|agreed| WallTime::now().0 as i64 - agreed.0 as i64);
        let requests = self.requests.lock();
        NodeState {
            process,
            obstacles: self.readiness.obstacles(),
            has_crashed: !crashes_ms.is_empty(),
            is_crash_looping: is_crash_loop(&crashes_ms, WallTime::now().0),
            queued_regions: gauges.queued_regions,
            lags,
            writes,
            clock_error_ms,
            are_requests_failing: requests.are_failing(),
            are_requests_slow: requests.are_slow(),
            is_master_key_lost: gauges.is_master_key_lost,
            links: BTreeMap::new(),
        }
    }

    fn write_states(&self) -> BTreeMap<String, WriteState> {
        let stores = self.stores().into_iter();
        let stores = stores.map(|store| (store.address, WriteState::of_store(&store.raft)));
        let members = self.members.lock().clone().into_iter();
        let members = members.map(|(address, pd)| (address, WriteState::of_member(&pd)));
        stores.chain(members).collect()
    }

    fn stores(&self) -> Vec<LocalStore> {
        self.stores.lock().clone()
    }

    fn activity(&self) -> Activity {
        let mut activity = Activity {
            slow_requests: slow_log::recent(),
            ..Activity::default()
        };
        for store in self.stores() {
            let feeds = store.feeds.list().into_iter().take(ACTIVITY_MAX);
            activity.feeds.extend(feeds.map(Feed::from));
            let waits = store.txn.waits().into_iter().take(ACTIVITY_MAX);
            activity
                .lock_waits
                .extend(waits.map(|wait| LockWait::new(wait.txn, wait.wait_for_txn, &wait.key)));
            for (time, deadlock) in store.txn.deadlocks().recent() {
                let cycle = deadlock
                    .chain
                    .iter()
                    .map(|wait| LockWait::new(wait.waiter.0, wait.holder.0, &wait.key));
                activity.deadlocks.push(Deadlock {
                    time_ms: time.0,
                    cycle: cycle.collect(),
                });
            }
        }
        activity
    }
}

fn export_encryption(reports: &BTreeMap<String, crypto::Report>) {
    let (mut current, mut old, mut plain) = (0, 0, 0);
    for report in reports.values() {
        for (age, key) in report.keys.iter().rev().enumerate() {
            match (&key.id, age) {
                (None, _) => plain += key.bytes,
                (Some(_), 0) => current += key.bytes,
                (Some(_), _) => old += key.bytes,
            }
        }
    }
    for (label, bytes) in [("current", current), ("old", old), ("plaintext", plain)] {
        ENCRYPTION_BYTES.with_label_values(&[label]).set(bytes as i64);
    }
}

fn key_loads(loads: &LoadStats, elapsed: Duration) -> Vec<KeyLoad> {
    let (accesses, weight) = loads.samples.take();
    let rate = (weight / elapsed.as_secs_f64()) as f32;
    let mut by_key = BTreeMap::new();
    for access in &accesses {
        let entry = by_key.entry(&access.key).or_insert_with(|| KeyLoad {
            hex: hex::encode(&access.key[..access.key.len().min(keys::SAMPLE_BYTES_MAX)]),
            region: access.region.0,
            ..KeyLoad::default()
        });
        entry.samples += 1;
        entry.load.bytes += rate * access.bytes as f32;
        if access.is_read {
            entry.load.reads += rate
        } else {
            entry.load.writes += rate
        }
    }
    by_key.into_values().collect()
}

async fn report(State(agent): State<Arc<Agent>>) -> Json<Report> {
    let mut report = agent.report.lock().clone();
    report.state = agent.state(&report.gauges);
    Json(report)
}

/// Reads the metrics again, because a script acts on the result at once.
async fn state(State(agent): State<Arc<Agent>>) -> Json<NodeState> {
    let (_, gauges) = blocking(|| sampler::read(&base::metrics::gather())).await;
    let mut state = agent.state(&gauges);
    for store in agent.stores() {
        state.set_links(store.raft.store_id().0, &store.raft.links());
    }
    Json(state)
}

async fn start_errors(State(agent): State<Arc<Agent>>) -> Json<Vec<String>> {
    let check = agent.check_start.clone().lock_owned().await;
    Json(blocking(move || (*check)()).await)
}

async fn activity(State(agent): State<Arc<Agent>>) -> Json<Activity> {
    Json(blocking(move || agent.activity()).await)
}

/// The Raft state of one replica. It comes from the log, so that a hibernated region stays asleep.
async fn replica(State(agent): State<Arc<Agent>>, Path((store, region)): Path<(u64, u64)>) -> Result<Json<Value>, Error> {
    let missing = move || Error::unavailable(format!("store {store} has no replica of region {region}"));
    let local = agent.stores().into_iter().find(|local| local.raft.store_id().0 == store);
    let (raft, region) = (local.ok_or_else(missing)?.raft, RegionId(region));
    let applied = raft.applied(region);
    let (state, last_index) = raft.raft_log().peek(region).ok_or_else(missing)?;
    Ok(Json(json!({
        "is_leader": raft.led(region).is_some(),
        "term": state.term,
        "first_index": state.truncated_index + 1,
        "last_index": last_index,
        // The commit index is persisted lazily.
        "committed": state.commit.max(applied),
        "applied": applied,
    })))
}
