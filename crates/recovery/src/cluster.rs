//! [`Cluster`]: routes a job's calls while regions split, move and change leaders, and while stores fail.

use std::collections::HashMap;
use std::ops::Deref;
use std::time::Duration;

use backup::remote::{Connections, Route, retry};
use backup::{Error, Location, Result, span};
use base::{MonoTime, Timings, Ts, runtime};
use client::{Api, ClientOptions, GcPolicy, Keyspace, TxnClient};
use futures::future::join_all;
use parking_lot::Mutex;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{CheckFileRequest, DataFile, Span};
use proto::kvrpcpb::LockInfo;
use storage::ApiVersion;

/// A store that has failed a call is tested at most this often, with this timeout.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);
const CALLS_PER_STORE: usize = 4;

/// The Ferrite cluster that a job works on.
pub struct Cluster {
    pub(crate) client: TxnClient,
    /// Resolves the locks of all keyspaces.
    keyspace_client: TxnClient,
    pub(crate) api: ApiVersion,
    /// The stores when the job started. Never empty.
    pub(crate) stores: Vec<u64>,
    connections: Connections,
    /// The stores that have failed a call, and when they last did.
    suspects: Mutex<HashMap<u64, MonoTime>>,
}

impl Deref for Cluster {
    type Target = Connections;

    fn deref(&self) -> &Connections {
        &self.connections
    }
}

impl Cluster {
    /// Connects through PD. The API version in `options` is ignored.
    pub async fn connect(endpoints: &[&str], options: ClientOptions) -> Result<Cluster> {
        let connect = |api| TxnClient::connect(endpoints, ClientOptions { api, ..options.clone() });
        let client = connect(Api::V1).await?;
        if client.pd().is_tikv() {
            return Err(Error::Unsupported("a TiKV cluster"));
        }
        let stores = client.pd().stores(true).await?;
        let label = stores
            .iter()
            .flat_map(|store| &store.labels)
            .find(|label| label.key == proto::API_LABEL);
        let mut versions = [ApiVersion::V1, ApiVersion::V1Ttl, ApiVersion::V2].into_iter();
        let api = label.and_then(|label| versions.find(|api| api.name() == label.value));
        Ok(Cluster {
            api: api.ok_or(Error::Unsupported("a cluster without Ferrite stores"))?,
            keyspace_client: connect(Api::V2(Keyspace::Id(0))).await?,
            connections: Connections::new(client.pd()),
            client,
            stores: stores.iter().map(|store| store.id).collect(),
            suspects: Mutex::default(),
        })
    }

    /// Sets the timers of the jobs on this cluster.
    #[must_use]
    pub fn with_timings(mut self, timings: Timings) -> Cluster {
        self.connections = self.connections.with_timings(timings);
        self
    }

    pub fn api(&self) -> ApiVersion {
        self.api
    }

    /// The number of calls in flight that keeps all stores busy.
    pub(crate) fn concurrency(&self) -> usize {
        CALLS_PER_STORE * self.stores.len()
    }

    /// Records that a store is down or overloaded, so that calls which do not need it stop waiting for it.
    pub(crate) fn suspect(&self, store: u64) {
        self.suspects.lock().insert(store, runtime::now());
    }

    /// Returns true for a store that has failed a call, until it responds again.
    pub(crate) async fn is_suspect(&self, store: u64) -> bool {
        let Some(since) = self.suspects.lock().get(&store).copied() else {
            return false;
        };
        if runtime::now().since(since) < RECHECK_INTERVAL {
            return true;
        }
        self.suspect(store);
        let responds = self.limits(store, RECHECK_TIMEOUT).await.is_ok();
        if responds {
            self.suspects.lock().remove(&store);
        }
        !responds
    }

    /// Makes a call that any store can serve, with retries. Callers spread the load by passing consecutive values for `turn`.
    pub(crate) async fn call_any_store<T>(&self, mut turn: usize, call: impl AsyncFn(u64) -> Result<T>) -> Result<T> {
        retry(async || {
            let mut stores = self.responsive(&self.stores).await;
            turn += 1;
            let store = stores.swap_remove(turn % stores.len());
            let outcome = call(store).await;
            if outcome.as_ref().is_err_and(Error::is_transient) {
                self.suspect(store);
            }
            outcome
        })
        .await
    }

    /// Returns those of `stores` that are not suspect, or all of them if there are none.
    async fn responsive(&self, stores: &[u64]) -> Vec<u64> {
        let checks = stores
            .iter()
            .map(async |store| (!self.is_suspect(*store).await).then_some(*store));
        let responsive: Vec<u64> = join_all(checks).await.into_iter().flatten().collect();
        if responsive.is_empty() { stores.to_vec() } else { responsive }
    }

    pub(crate) async fn check_file(&self, store: u64, location: &Location, file: &DataFile) -> Result<()> {
        let request = CheckFileRequest {
            storage: location.to_wire(),
            file: Some(file.clone()),
            ..CheckFileRequest::default()
        };
        let call = async |channel| BackupStoreClient::new(channel).check_file(request).await;
        self.call_store(store, call).await.map(drop)
    }

    /// Checks that every reachable store can read `file`.
    pub(crate) async fn check_access(&self, location: &Location, file: &DataFile) -> Result<()> {
        retry(async || {
            // A continuous backup may outlive the stores that it has started with.
            let current = Vec::from_iter(self.pd().stores(true).await?.iter().map(|store| store.id));
            let stores = self.responsive(&current).await;
            let mut outcomes = join_all(stores.iter().map(|store| self.check_file(*store, location, file))).await;
            if outcomes.iter().any(Result::is_ok) {
                outcomes.retain(|outcome| !outcome.as_ref().is_err_and(Error::is_transient));
            }
            outcomes.into_iter().collect()
        })
        .await
    }

    /// Runs `visit` for each region's part of `spans`, in parallel and with retries.
    pub(crate) async fn for_each_region(&self, spans: &[Span], visit: impl AsyncFn(&Route) -> Result<()>) -> Result<()> {
        self.visit_regions(spans, self.concurrency(), visit).await
    }

    /// Returns `spans` without the hibernated regions that have no locks, so that a search for locks does not wake the cluster.
    pub(crate) async fn possibly_locked(&self, spans: &[Span]) -> Result<Vec<Span>> {
        let (pd, now) = (self.pd(), self.timestamp().await?);
        let stores = retry(async || Ok(pd.stores(true).await?)).await?;
        let ranges = client::ranges_to_scan(pd.dialer(), self.id(), &stores, now).await;
        let parts = ranges
            .iter()
            .flat_map(|range| spans.iter().filter_map(|span| span::clip(span, &range.start, &range.end)));
        Ok(parts.collect())
    }

    /// Commits or rolls back the transactions whose locks `policy` selects, also those that are still running.
    pub(crate) async fn resolve_selected_locks(&self, policy: &impl GcPolicy) -> Result<()> {
        let now = self.timestamp().await?;
        // Each client sees only the locks of its API version.
        self.client.resolve_locks_for_gc(now, policy).await?;
        if self.api == ApiVersion::V2 {
            self.keyspace_client.resolve_locks_for_gc(now, policy).await?;
        }
        Ok(())
    }

    /// Returns the transactions whose locks a read at `ts` may bypass.
    pub(crate) async fn resolve_locks(&self, locks: Vec<LockInfo>, ts: Ts) -> Result<Vec<Ts>> {
        // TiDB's keys use API V1 even in a V2 cluster.
        let (of_keyspaces, others) = locks
            .into_iter()
            .partition(|lock| self.api == ApiVersion::V2 && lock.key.starts_with(b"x"));
        let mut pushed = self.client.resolve_locks_for_read(others, ts).await?;
        pushed.extend(self.keyspace_client.resolve_locks_for_read(of_keyspaces, ts).await?);
        Ok(pushed)
    }
}
