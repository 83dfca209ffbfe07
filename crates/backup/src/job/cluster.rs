//! [`Cluster`]: routes a job's calls while regions split, move and change leaders, and while stores fail.

use std::collections::HashMap;
use std::ops::Deref;
use std::time::Duration;

use base::{MonoTime, Timings, Ts};
use bytes::Bytes;
use client::{Api, ClientOptions, Keyspace, TxnClient};
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{CheckFileRequest, DataFile, RegionSpan, Span};
use proto::kvrpcpb::{Context, LockInfo};
use proto::{metapb, pdpb};
use storage::ApiVersion;

use super::connections::{Connections, retry};
use crate::{Error, Location, Result, span};

/// A store that has failed a call is tested at most this often, with this timeout.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);
const CALLS_PER_STORE: usize = 4;
const REGIONS_PER_PAGE: usize = 1024;

/// The cluster that a job works on.
pub struct Cluster {
    pub(super) client: TxnClient,
    /// Resolves the locks of all keyspaces.
    keyspace_client: TxnClient,
    pub(super) api: ApiVersion,
    /// The stores when the job started. Never empty.
    pub(super) stores: Vec<u64>,
    connections: Connections,
    /// The stores that have failed a call, and when they last did.
    suspects: Mutex<HashMap<u64, MonoTime>>,
}

/// The part of a span that is in one region.
pub(super) struct Route {
    pub region: metapb::Region,
    pub leader: metapb::Peer,
    pub span: Span,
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
    pub(super) fn concurrency(&self) -> usize {
        CALLS_PER_STORE * self.stores.len()
    }

    /// Records that a store is down or overloaded, so that calls which do not need it stop waiting for it.
    pub(super) fn suspect(&self, store: u64) {
        self.suspects.lock().insert(store, MonoTime::now());
    }

    /// Returns true for a store that has failed a call, until it responds again.
    pub(super) async fn is_suspect(&self, store: u64) -> bool {
        let Some(since) = self.suspects.lock().get(&store).copied() else {
            return false;
        };
        if MonoTime::now().since(since) < RECHECK_INTERVAL {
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
    pub(super) async fn call_any_store<T>(&self, mut turn: usize, call: impl AsyncFn(u64) -> Result<T>) -> Result<T> {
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

    pub(super) async fn check_file(&self, store: u64, location: &Location, file: &DataFile) -> Result<()> {
        let request = CheckFileRequest {
            storage: location.to_wire(),
            file: Some(file.clone()),
        };
        let call = async |channel| BackupStoreClient::new(channel).check_file(request).await;
        self.call_store(store, call).await.map(drop)
    }

    /// Checks that every reachable store can read `file`.
    pub(super) async fn check_access(&self, location: &Location, file: &DataFile) -> Result<()> {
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
    pub(super) async fn for_each_region(&self, spans: &[Span], visit: impl AsyncFn(&Route) -> Result<()>) -> Result<()> {
        self.visit_regions(spans, self.concurrency(), visit).await
    }

    /// Returns the transactions whose locks a read at `ts` may bypass.
    pub(super) async fn resolve_locks(&self, locks: Vec<LockInfo>, ts: Ts) -> Result<Vec<Ts>> {
        // TiDB's keys use API V1 even in a V2 cluster.
        let (of_keyspaces, others) = locks
            .into_iter()
            .partition(|lock| self.api == ApiVersion::V2 && lock.key.starts_with(b"x"));
        let mut pushed = self.client.resolve_locks_for_read(others, ts).await?;
        pushed.extend(self.keyspace_client.resolve_locks_for_read(of_keyspaces, ts).await?);
        Ok(pushed)
    }
}

/// Routing requires only PD, so it also works with TiKV.
impl Connections {
    pub(super) fn id(&self) -> u64 {
        self.pd().cluster_id()
    }

    pub(super) fn region_span(&self, route: &Route) -> RegionSpan {
        RegionSpan {
            cluster_id: self.id(),
            region_id: route.region.id,
            epoch: route.region.region_epoch,
            span: Some(route.span.clone()),
            ..RegionSpan::default()
        }
    }

    /// Addresses the route's leader in a request of TiKV's protocol.
    pub(super) fn context(&self, route: &Route) -> Context {
        Context {
            cluster_id: self.id(),
            region_id: route.region.id,
            region_epoch: route.region.region_epoch,
            peer: Some(route.leader),
            ..Context::default()
        }
    }

    /// Passes the regions that overlap `span` to `visit`, in key order.
    pub(super) async fn scan_regions(&self, span: &Span, mut visit: impl FnMut(pdpb::Region) -> Result<()>) -> Result<()> {
        let mut start = span.start.clone();
        loop {
            let scan = async || {
                Ok(self
                    .pd()
                    .scan_regions(start.clone(), span.end.clone(), REGIONS_PER_PAGE)
                    .await?)
            };
            let page = retry(scan).await?;
            let last = page.get(REGIONS_PER_PAGE - 1).and_then(|found| found.region.as_ref());
            let rest = last.and_then(|region| span::after(span, &region.end_key));
            page.into_iter().try_for_each(&mut visit)?;
            let Some(rest) = rest else { return Ok(()) };
            start = rest.start;
        }
    }

    /// Cuts `spans` at the current region boundaries, so that the parts can run in parallel. Returns them in key order.
    pub(super) async fn partition(&self, spans: &[Span]) -> Result<Vec<Span>> {
        // A new phase of a job must not use the routes from before the previous one.
        self.routes.forget();
        let mut parts = Vec::new();
        for span in spans {
            let mut rest = span.clone();
            let cut = |found: pdpb::Region| {
                let start = found.region.unwrap_or_default().start_key;
                if start > rest.start && span::is_before(&start, &rest.end) {
                    parts.push(Span {
                        end: start.clone(),
                        ..rest.clone()
                    });
                    rest.start = start;
                }
                Ok(())
            };
            self.scan_regions(span, cut).await?;
            parts.push(rest);
        }
        parts.sort_by(|a, b| a.start.cmp(&b.start));
        Ok(parts)
    }

    /// Runs `step` from the start of `span` to its end, with retries. Each step returns the end of the range that it has covered.
    pub(super) async fn walk(&self, span: Span, mut step: impl AsyncFnMut(Route) -> Result<Bytes>) -> Result<()> {
        let mut remaining = Some(span);
        while let Some(rest) = remaining {
            let mut is_retry = false;
            let reached = retry(async || {
                let route = self.route(&rest, std::mem::replace(&mut is_retry, true)).await?;
                step(route).await
            })
            .await?;
            remaining = span::after(&rest, &reached);
        }
        Ok(())
    }

    /// Runs `visit` for each region's part of `spans`, with retries, for `concurrency` regions at a time.
    pub(super) async fn visit_regions(
        &self,
        spans: &[Span],
        concurrency: usize,
        visit: impl AsyncFn(&Route) -> Result<()>,
    ) -> Result<()> {
        let step = async |route| visit(&route).await.map(|()| route.span.end);
        let walks = stream::iter(self.partition(spans).await?).map(|part| self.walk(part, &step));
        walks.buffer_unordered(concurrency).try_collect().await
    }

    async fn route(&self, span: &Span, is_retry: bool) -> Result<Route> {
        let found = if is_retry {
            self.pd().region(span.start.clone()).await?
        } else {
            self.routes.region(&span.start).await?
        };
        let region = found.region.unwrap_or_default();
        let part = span::clip(span, &region.start_key, &region.end_key).filter(|part| part.start == span.start);
        match part.zip(found.leader) {
            Some((span, leader)) => Ok(Route { region, leader, span }),
            None => Err(Error::Region {
                region: region.id,
                reason: "PD knows no leader for the key".into(),
            }),
        }
    }
}
