//! [`Cluster`]: a job's connections, and its retries while regions split, move and change leaders.

use std::collections::HashMap;
use std::time::Duration;

use base::{MonoTime, StoreId, Ts};
use bytes::Bytes;
use client::{Api, ClientOptions, Keyspace, Pd, TxnClient};
use futures::future::join_all;
use parking_lot::Mutex;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{CheckFileRequest, DataFile, RegionSpan, Span};
use proto::kvrpcpb::LockInfo;
use proto::{metapb, pdpb};
use storage::ApiVersion;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::{Error, Location, Result, span};

/// A step is retried for this long after its first failure, which outlasts an election or a restart.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A call may wait for a thread and for slow storage. Pings detect a dead peer much sooner.
const CALL_TIMEOUT: Duration = Duration::from_secs(900);
const PING_INTERVAL: Duration = Duration::from_secs(10);
const CALLS_PER_STORE: usize = 4;
const REGIONS_PER_PAGE: usize = 1024;

/// The cluster that a job works on.
pub struct Cluster {
    client: TxnClient,
    /// Resolves the locks of all keyspaces.
    keyspace_client: TxnClient,
    pub(super) api: ApiVersion,
    /// The stores when the job started. Never empty.
    pub(super) stores: Vec<u64>,
    channels: Mutex<HashMap<String, Channel>>,
}

/// The part of a span that is in one region.
pub(super) struct Route {
    pub region: metapb::Region,
    pub leader: metapb::Peer,
    pub span: Span,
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
            client,
            stores: stores.iter().map(|store| store.id).collect(),
            channels: Mutex::default(),
        })
    }

    pub(super) fn pd(&self) -> &Pd {
        self.client.pd()
    }

    pub(super) fn id(&self) -> u64 {
        self.pd().cluster_id()
    }

    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader {
            cluster_id: self.id(),
            ..Default::default()
        })
    }

    /// The number of calls in flight that keeps all stores busy.
    pub(super) fn concurrency(&self) -> usize {
        CALLS_PER_STORE * self.stores.len()
    }

    pub(super) fn region_span(&self, route: &Route) -> RegionSpan {
        RegionSpan {
            cluster_id: self.id(),
            region_id: route.region.id,
            epoch: route.region.region_epoch,
            span: Some(route.span.clone()),
        }
    }

    /// Calls PD's leader, with retries.
    pub(super) async fn call_pd<T>(&self, call: impl AsyncFn(Channel) -> Result<Response<T>, Status>) -> Result<T> {
        retry(async || {
            // Only the leader issues timestamps, so this makes the client find it.
            self.pd().timestamp().await?;
            unpack("PD".to_owned(), call(self.channel(&self.pd().leader_url())?).await)
        })
        .await
    }

    /// Calls a store once.
    pub(super) async fn call_store<T>(
        &self,
        id: u64,
        call: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        let (store, _) = self.pd().store(StoreId(id)).await?;
        unpack(
            format!("store {id} at {}", store.address),
            call(self.channel(&store.address)?).await,
        )
    }

    pub(super) async fn check_file(&self, store: u64, location: &Location, file: &DataFile) -> Result<()> {
        let request = CheckFileRequest {
            storage: location.to_wire(),
            file: Some(file.clone()),
        };
        self.call_store(store, async |channel| {
            BackupStoreClient::new(channel).check_file(request).await
        })
        .await
        .map(drop)
    }

    /// Checks that every reachable store can read `file`, and returns those stores.
    pub(super) async fn check_access(&self, location: &Location, file: &DataFile) -> Result<Vec<u64>> {
        retry(async || {
            let checks = self
                .stores
                .iter()
                .map(async |store| self.check_file(*store, location, file).await.map(|()| *store));
            let mut outcomes = join_all(checks).await;
            if outcomes.iter().any(Result::is_ok) {
                outcomes.retain(|outcome| !outcome.as_ref().is_err_and(Error::is_transient));
            }
            outcomes.into_iter().collect()
        })
        .await
    }

    /// Cuts `spans` at the current region boundaries, so that the parts can run in parallel. Returns them in key order.
    pub(super) async fn partition(&self, spans: &[Span]) -> Result<Vec<Span>> {
        let mut parts = Vec::new();
        for mut rest in spans.iter().cloned() {
            loop {
                let scan = async || {
                    Ok(self
                        .pd()
                        .scan_regions(rest.start.clone(), rest.end.clone(), REGIONS_PER_PAGE)
                        .await?)
                };
                let page = retry(scan).await?;
                for region in page.iter().filter_map(|found| found.region.as_ref()) {
                    if region.start_key > rest.start && span::is_before(&region.start_key, &rest.end) {
                        parts.push(Span {
                            end: region.start_key.clone(),
                            ..rest.clone()
                        });
                        rest.start = region.start_key.clone();
                    }
                }
                if page.len() < REGIONS_PER_PAGE {
                    break;
                }
            }
            parts.push(rest);
        }
        parts.sort_by(|a, b| a.start.cmp(&b.start));
        Ok(parts)
    }

    /// Runs `step` from the start of `span` to its end, with retries. Each step returns the end of the range that it has covered.
    pub(super) async fn walk(&self, span: Span, mut step: impl AsyncFnMut(Route) -> Result<Bytes>) -> Result<()> {
        let mut remaining = Some(span);
        while let Some(rest) = remaining {
            let reached = retry(async || step(self.route(&rest).await?).await).await?;
            remaining = span::after(&rest, &reached);
        }
        Ok(())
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

    async fn route(&self, span: &Span) -> Result<Route> {
        let found = self.pd().region(span.start.clone()).await?;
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

    fn channel(&self, address: &str) -> Result<Channel> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let dialer = self.pd().dialer();
        let endpoint = dialer.endpoint(address).map_err(|_| client::Error::BadAddress {
            address: address.to_owned(),
        })?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(CALL_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL);
        Ok(channels
            .entry(address.to_owned())
            .or_insert(dialer.connect_lazy(endpoint))
            .clone())
    }
}

/// Repeats `attempt` while it fails with a transient error.
pub(super) async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let (mut first_failure, mut backoff) = (None, BACKOFF_MIN);
    loop {
        let outcome = Box::pin(attempt()).await;
        let now = MonoTime::now();
        if !outcome.as_ref().is_err_and(Error::is_transient) || now.since(*first_failure.get_or_insert(now)) > RETRY_TIMEOUT {
            return outcome;
        }
        tokio::time::sleep(backoff).await;
        backoff = BACKOFF_MAX.min(2 * backoff);
    }
}

fn unpack<T>(peer: String, response: Result<Response<T>, Status>) -> Result<T> {
    response.map(Response::into_inner).map_err(|status| Error::Rpc {
        peer,
        code: status.code(),
        message: match status.code() {
            Code::Unimplemented => "its version does not support backups; upgrade all nodes first".to_owned(),
            _ => status.message().to_owned(),
        },
    })
}
