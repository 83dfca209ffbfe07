//! A store's PD client, either in-process or over gRPC.
//!
//! [`StorePd`] retries each request until its deadline, because PD's leader may change or its only member may restart. Region
//! heartbeats are queued without blocking. Only the latest of each region is kept, so the queue is bounded by the number of
//! regions. PD's responses to them are delivered through [`PdEventHandler`].

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use base::{ClockMap, ClusterId, ClusterLevel, MonoTime, RegionId, StoreId, Ts, runtime};
use bytes::Bytes;
use parking_lot::Mutex;
use pd::{
    ClusterRequest, Dispatch, HeartbeatRequest, Lookup, Operator, RegionInfo, Reply, Request, SplitKeys, StoreLimits,
    TenantRequest,
};
use proto::ferrite_tenant::{SyncRequest, SyncResponse};
use proto::metapb::{Peer, Region, RegionEpoch, Store, StoreState};
use proto::pdpb::StoreStats;
use tls::Dialer;

/// The timeout of a PD request, including all retries.
const PD_TIMEOUT: Duration = Duration::from_secs(10);
/// The reasons of [`Error::Unreachable`] for a PD that is slow or in an election.
const TIMED_OUT: &str = "the request timed out";
const NO_LEADER: &str = "PD has no leader";

/// The deadline of a PD request that starts now.
pub fn deadline() -> MonoTime {
    runtime::now() + PD_TIMEOUT
}

use remote::Remote;

mod heartbeats;
pub mod peers;
mod remote;
mod rpcs;
#[cfg(test)]
mod tests;
mod tso_stream;
mod unsupported;

/// Why a PD request failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// No member responded in time. The request may have taken effect.
    #[error("no placement driver responds at {endpoints}: {reason}")]
    Unreachable { endpoints: String, reason: String },
    #[error("placement driver belongs to cluster {found}, not to {expected}")]
    WrongCluster { expected: ClusterId, found: ClusterId },
    #[error("cluster is already bootstrapped")]
    AlreadyBootstrapped,
    #[error("cluster is not bootstrapped")]
    NotBootstrapped,
    /// This store was permanently removed from the cluster.
    #[error("store was removed from the cluster")]
    StoreTombstone,
    /// PD rejected the request, and a retry would fail too.
    #[error("placement driver rejected the request: {reason}")]
    Rejected { reason: String },
}

impl Error {
    /// Returns true if PD may only be slow or in an election. A closed port or a failed TLS handshake does not count.
    pub fn is_delay(&self) -> bool {
        matches!(self, Error::Unreachable { reason, .. } if is_delay(reason))
    }
}

fn is_delay(reason: &str) -> bool {
    [TIMED_OUT, NO_LEADER].contains(&reason)
}

/// A notification from PD to a store.
#[derive(Clone, Debug, PartialEq)]
pub enum PdEvent {
    /// An operator for the leader of `region`, valid only at `epoch`.
    Operator {
        region: RegionId,
        epoch: RegionEpoch,
        leader: Peer,
        operator: Operator,
    },
    /// The next operator adds this learner, and is not a repair.
    Balancing(base::PeerId),
    /// PD may have lost its region state, or has more operators. The store should send a heartbeat for every region that it
    /// leads.
    ReportAllRegions,
    /// PD has an operator for this region. The store should send a heartbeat for it if it is the leader.
    ReportRegion(RegionId),
}

/// Receives PD's notifications. It may be called on any thread and must not block.
pub type PdEventHandler = Arc<dyn Fn(PdEvent) + Send + Sync>;

/// The PD operations that a store needs. Async methods retry until `deadline`.
#[tonic::async_trait]
pub trait PdLink: Send + Sync + 'static {
    fn cluster(&self) -> ClusterId;

    /// Returns true if a PD follower relays the requests, because this store cannot reach the leader.
    fn is_relayed(&self) -> bool {
        false
    }

    /// Returns for how long requests have had no response from a PD leader, by any path. A running store sends one every second.
    fn unanswered_for(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns true if the cluster runs under TiKV's PD, which has none of Ferrite's extensions.
    fn is_tikv(&self) -> bool;

    /// Returns the cluster level, which is below the floor if PD is too old, and zero if it is too old to have one. TiKV's PD stores
    /// no level either, and its stores run at [`ClusterLevel::OLDEST`].
    async fn cluster_level(&self, deadline: MonoTime) -> Result<ClusterLevel, Error>;

    async fn is_bootstrapped(&self, deadline: MonoTime) -> Result<bool, Error>;

    /// Returns the keys at which PD wants the first regions to be split. TiKV's PD has none.
    async fn split_keys(&self, deadline: MonoTime) -> Result<SplitKeys, Error>;

    /// Bootstraps the cluster with sorted initial regions that cover all keys. Returns `AlreadyBootstrapped` if another store was
    /// first, or if this call succeeded but its response was lost.
    async fn bootstrap(&self, store: Store, regions: Vec<Region>, deadline: MonoTime) -> Result<(), Error>;

    /// Allocates `count` consecutive unique ids and returns the first.
    async fn alloc_ids(&self, count: u32, deadline: MonoTime) -> Result<u64, Error>;

    /// Registers this store's address, version and labels. Call it at every start.
    async fn put_store(&self, store: Store, deadline: MonoTime) -> Result<(), Error>;

    async fn store_heartbeat(&self, stats: StoreStats, deadline: MonoTime) -> Result<StoreLimits, Error>;

    /// Returns a store's address and state. The result is cached until [`PdLink::forget_store`] is called.
    async fn store(&self, id: StoreId, deadline: MonoTime) -> Result<Store, Error>;

    /// Returns all stores that have not been removed.
    async fn stores(&self, deadline: MonoTime) -> Result<Vec<Store>, Error>;

    /// Returns PD's view of a region, or `None` if PD does not know it.
    async fn region(&self, id: RegionId, deadline: MonoTime) -> Result<Option<Region>, Error>;

    /// Returns the store that, according to PD, leads the region containing the region key `key`.
    async fn leader_of(&self, key: Bytes, deadline: MonoTime) -> Result<Option<StoreId>, Error>;

    /// Returns the regions of `store` for which PD has just sent clients to one of `leaders`. TiKV's PD names none.
    async fn wanted_regions(&self, store: StoreId, leaders: Vec<StoreId>, deadline: MonoTime) -> Result<Vec<RegionId>, Error>;

    /// Returns a timestamp that is allocated after this call starts.
    async fn timestamp(&self, deadline: MonoTime) -> Result<Ts, Error> {
        self.timestamp_range(1, deadline).await
    }

    /// Returns the last of `count` consecutive timestamps that are allocated after this call starts.
    async fn timestamp_range(&self, count: u32, deadline: MonoTime) -> Result<Ts, Error>;

    /// Like [`PdLink::timestamp_range`], if PD's leader is in this process and need not wait.
    fn try_timestamp_range(&self, _count: u32) -> Option<Ts> {
        None
    }

    /// Returns the jumps of the TSO, which cover the timestamps issued before the call. TiKV's PD has none.
    async fn clock_map(&self, deadline: MonoTime) -> Result<Option<ClockMap>, Error>;

    /// Returns the GC safe points. No snapshot below them is read any more, so old versions may be collected.
    async fn gc_safe_point(&self, deadline: MonoTime) -> Result<txn::gc::SafePoints, Error>;

    /// Reports the usage of keyspaces, and returns the grants and quotas. With TiKV's PD, the response is empty.
    ///
    /// PD must not get a sequence number twice, so each retry skips one. The number of the last attempt is left in `report`.
    async fn sync_tenants(&self, report: &mut SyncRequest, deadline: MonoTime) -> Result<SyncResponse, Error>;

    /// Removes a store from the cache, so that the next lookup queries PD.
    fn forget_store(&self, id: StoreId);

    /// Queues a heartbeat for a region that this store leads. Never blocks.
    fn region_heartbeat(&self, info: RegionInfo);
}

/// A PD client that retries requests and caches store addresses.
pub struct StorePd {
    link: Link,
    cluster: ClusterId,
    stores: Mutex<BTreeMap<StoreId, Store>>,
    ignores_deadlines: AtomicBool,
    /// The PD member in this process.
    own_member: Option<pd::Handle>,
}

enum Link {
    /// PD runs in this process.
    Local {
        pd: pd::Handle,
        on_pd_event: PdEventHandler,
        /// The first region heartbeat names this store, and subscribes to the operators that PD pushes to it.
        subscription: Once,
    },
    Remote(Arc<Remote>),
}

impl StorePd {
    /// Creates a client for the PD member in this process.
    pub fn local(pd: pd::Handle, on_pd_event: PdEventHandler) -> StorePd {
        let listener = Arc::downgrade(&on_pd_event);
        pd.on_heartbeat_requests(Box::new(move |request| {
            listener.upgrade().is_some_and(|on_pd_event| {
                on_pd_event(match request {
                    HeartbeatRequest::AllRegions => PdEvent::ReportAllRegions,
                    HeartbeatRequest::Region(region) => PdEvent::ReportRegion(region),
                });
                true
            })
        }));
        StorePd {
            cluster: pd.cluster(),
            link: Link::Local {
                pd,
                on_pd_event,
                subscription: Once::new(),
            },
            stores: Mutex::default(),
            ignores_deadlines: AtomicBool::new(false),
            own_member: None,
        }
    }

    /// Takes timestamps without a request while `member`, which runs in this process, leads this cluster.
    #[must_use]
    pub fn with_own_member(self, member: Option<pd::Handle>) -> StorePd {
        let own_member = member.filter(|member| member.cluster() == self.cluster);
        StorePd { own_member, ..self }
    }

    /// Connects over the network, waiting until `deadline` for a member to respond. `endpoints` lists some members as `host:port`
    /// or URLs, and the others are discovered through them. Requires a Tokio runtime.
    pub async fn connect(
        endpoints: &[String],
        dialer: &Dialer,
        on_pd_event: PdEventHandler,
        deadline: MonoTime,
    ) -> Result<StorePd, Error> {
        StorePd::connect_to(None, endpoints, dialer, on_pd_event, deadline).await
    }

    /// Like [`StorePd::connect`], but skips the endpoints of clusters other than `expected`. Fails with [`Error::WrongCluster`]
    /// if all endpoints belong to another cluster.
    pub async fn connect_to(
        expected: Option<ClusterId>,
        endpoints: &[String],
        dialer: &Dialer,
        on_pd_event: PdEventHandler,
        deadline: MonoTime,
    ) -> Result<StorePd, Error> {
        let remote = Remote::connect(endpoints, expected, dialer, on_pd_event, deadline).await?;
        Ok(StorePd::of_remote(remote))
    }

    /// Asks the member at `endpoint` once, and connects if it names a leader of the `expected` cluster. The client ignores PD's
    /// notifications.
    pub async fn try_connect(expected: Option<ClusterId>, endpoint: &str, dialer: &Dialer) -> Option<StorePd> {
        Remote::try_connect(endpoint, expected, dialer).await.map(StorePd::of_remote)
    }

    fn of_remote(remote: Arc<Remote>) -> StorePd {
        StorePd {
            cluster: remote.cluster(),
            link: Link::Remote(remote),
            stores: Mutex::default(),
            ignores_deadlines: AtomicBool::new(false),
            own_member: None,
        }
    }

    /// Returns the addresses of the known members.
    pub fn endpoints(&self) -> Vec<String> {
        match &self.link {
            Link::Local { pd, .. } => Vec::from_iter(pd.status().members.iter().flat_map(|member| member.client_urls.clone())),
            Link::Remote(remote) => remote.endpoints(),
        }
    }

    /// Sets whether requests wait for PD however long that takes, and only log a warning at their deadlines.
    pub fn set_ignores_deadlines(&self, ignores: bool) {
        self.ignores_deadlines.store(ignores, Ordering::Relaxed);
    }

    async fn request_pd(&self, request: impl Into<Request>, until: MonoTime) -> Result<Reply, Error> {
        let request: Request = request.into();
        self.request_with(move || request.clone(), until).await
    }

    /// Calls `request` for each attempt.
    async fn request_with(&self, mut request: impl FnMut() -> Request + Send, mut until: MonoTime) -> Result<Reply, Error> {
        loop {
            match self.request_until(&mut request, until).await {
                Err(error @ Error::Unreachable { .. }) if self.ignores_deadlines.load(Ordering::Relaxed) => {
                    tracing::warn!(%error, "wait for the placement driver");
                    until = deadline();
                }
                outcome => return outcome,
            }
        }
    }

    async fn request_until(&self, request: &mut (dyn FnMut() -> Request + Send), deadline: MonoTime) -> Result<Reply, Error> {
        match &self.link {
            Link::Local { pd, .. } => retry(deadline, || "this process".to_owned(), || request_local(pd, request())).await,
            Link::Remote(remote) => {
                let started = runtime::now();
                retry(
                    deadline,
                    || remote.endpoints().join(", "),
                    || remote.request_pd(request(), started),
                )
                .await
            }
        }
    }
}

/// Panics on a reply whose type does not match the request.
fn mismatch(reply: Reply) -> ! {
    unreachable!("reply to another request: {reply:?}")
}

#[tonic::async_trait]
impl PdLink for StorePd {
    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn is_tikv(&self) -> bool {
        matches!(&self.link, Link::Remote(remote) if remote.is_tikv())
    }

    fn is_relayed(&self) -> bool {
        matches!(&self.link, Link::Remote(remote) if remote.is_relayed())
    }

    fn unanswered_for(&self) -> Duration {
        match &self.link {
            Link::Local { .. } => Duration::ZERO,
            Link::Remote(remote) => remote.unanswered_for(),
        }
    }

    async fn cluster_level(&self, deadline: MonoTime) -> Result<ClusterLevel, Error> {
        match self.request_pd(Request::ClusterLevel, deadline).await? {
            Reply::ClusterLevel(level) => Ok(level),
            other => mismatch(other),
        }
    }

    async fn is_bootstrapped(&self, deadline: MonoTime) -> Result<bool, Error> {
        match self.request_pd(Request::IsBootstrapped, deadline).await? {
            Reply::Bootstrapped(bootstrapped) => Ok(bootstrapped),
            other => mismatch(other),
        }
    }

    async fn split_keys(&self, deadline: MonoTime) -> Result<SplitKeys, Error> {
        match self.request_pd(Request::SplitKeys, deadline).await? {
            Reply::SplitKeys(keys) => Ok(keys),
            other => mismatch(other),
        }
    }

    async fn bootstrap(&self, store: Store, regions: Vec<Region>, deadline: MonoTime) -> Result<(), Error> {
        self.request_pd(Request::Bootstrap { store, regions }, deadline)
            .await
            .map(drop)
    }

    async fn alloc_ids(&self, count: u32, deadline: MonoTime) -> Result<u64, Error> {
        match self.request_pd(Request::AllocIds { count: count.into() }, deadline).await? {
            Reply::Ids { first, .. } => Ok(first),
            other => mismatch(other),
        }
    }

    async fn put_store(&self, store: Store, deadline: MonoTime) -> Result<(), Error> {
        self.request_pd(Request::PutStore(store), deadline).await.map(drop)
    }

    async fn store_heartbeat(&self, stats: StoreStats, deadline: MonoTime) -> Result<StoreLimits, Error> {
        match self.request_pd(ClusterRequest::StoreHeartbeat(stats), deadline).await? {
            Reply::StoreLimits(limits) => Ok(limits),
            other => mismatch(other),
        }
    }

    async fn store(&self, id: StoreId, deadline: MonoTime) -> Result<Store, Error> {
        let known = self.stores.lock().get(&id).cloned();
        if let Some(store) = known {
            return Ok(store);
        }
        match self.request_pd(ClusterRequest::Store(id), deadline).await? {
            Reply::Store(view) => {
                self.stores.lock().insert(id, view.store.clone());
                Ok(view.store)
            }
            other => mismatch(other),
        }
    }

    async fn stores(&self, deadline: MonoTime) -> Result<Vec<Store>, Error> {
        match self.request_pd(ClusterRequest::AllStores, deadline).await? {
            Reply::Stores(views) => {
                let stores = views.into_iter().map(|view| view.store);
                Ok(stores.filter(|store| store.state() != StoreState::Tombstone).collect())
            }
            other => mismatch(other),
        }
    }

    async fn region(&self, id: RegionId, deadline: MonoTime) -> Result<Option<Region>, Error> {
        match self
            .request_pd(ClusterRequest::Regions(vec![Lookup::Id(id)]), deadline)
            .await?
        {
            Reply::Regions(mut found) => Ok(found.pop().flatten().map(|info| info.region.clone())),
            other => mismatch(other),
        }
    }

    async fn leader_of(&self, key: Bytes, deadline: MonoTime) -> Result<Option<StoreId>, Error> {
        match self
            .request_pd(ClusterRequest::Regions(vec![Lookup::Key(key)]), deadline)
            .await?
        {
            Reply::Regions(mut found) => {
                let leader = found.pop().flatten().map(|info| StoreId(info.leader.store_id));
                Ok(leader.filter(|leader| leader.is_some()))
            }
            other => mismatch(other),
        }
    }

    async fn wanted_regions(&self, store: StoreId, leaders: Vec<StoreId>, deadline: MonoTime) -> Result<Vec<RegionId>, Error> {
        match self
            .request_pd(ClusterRequest::WantedRegions { store, leaders }, deadline)
            .await?
        {
            Reply::WantedRegions(regions) => Ok(regions),
            other => mismatch(other),
        }
    }

    fn try_timestamp_range(&self, count: u32) -> Option<Ts> {
        self.own_member.as_ref()?.try_timestamps(count)
    }

    async fn timestamp_range(&self, count: u32, deadline: MonoTime) -> Result<Ts, Error> {
        if let Some(last) = self.try_timestamp_range(count) {
            return Ok(last);
        }
        match self.request_pd(Request::Tso { count }, deadline).await? {
            Reply::Timestamps { last, .. } => Ok(last),
            other => mismatch(other),
        }
    }

    async fn clock_map(&self, deadline: MonoTime) -> Result<Option<ClockMap>, Error> {
        match self.request_pd(Request::ClockMap, deadline).await? {
            Reply::ClockMap(map) => Ok(Some(map)),
            Reply::Done => Ok(None),
            other => mismatch(other),
        }
    }

    async fn gc_safe_point(&self, deadline: MonoTime) -> Result<txn::gc::SafePoints, Error> {
        let request = pd::GcRequest::DistinctSafePoints;
        match self.request_pd(Request::Gc(request), deadline).await? {
            Reply::SafePoints(mut all) => {
                // No store trims the raw journal of a keyspace beyond that keyspace's safe point.
                all.journal_floor = Some(0);
                Ok(all.into())
            }
            other => mismatch(other),
        }
    }

    async fn sync_tenants(&self, report: &mut SyncRequest, deadline: MonoTime) -> Result<SyncResponse, Error> {
        let mut is_retry = false;
        let attempt = move || {
            if std::mem::replace(&mut is_retry, true) {
                report.sequence += 2;
            }
            Request::Tenants(TenantRequest::Sync(report.clone()))
        };
        match self.request_with(attempt, deadline).await? {
            Reply::TenantSync(response) => Ok(*response),
            other => mismatch(other),
        }
    }

    fn forget_store(&self, id: StoreId) {
        self.stores.lock().remove(&id);
    }

    fn region_heartbeat(&self, info: RegionInfo) {
        match &self.link {
            Link::Local {
                pd,
                on_pd_event,
                subscription,
            } => {
                subscription.call_once(|| subscribe_local(pd, on_pd_event, StoreId(info.leader.store_id)));
                heartbeat_local(pd, on_pd_event.clone(), info);
            }
            Link::Remote(remote) => remote.region_heartbeat(info),
        }
    }
}

/// Why one attempt failed.
enum Failure {
    /// A transient failure, which a retry may fix.
    Transient(String),
    Permanent(Error),
}

/// Retries with exponential backoff until success, a permanent failure or `deadline`. `endpoints` names the members in the error.
async fn retry<T, F: Future<Output = Result<T, Failure>>>(
    deadline: MonoTime,
    endpoints: impl Fn() -> String,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Error> {
    let mut backoff = BACKOFF_MIN;
    let mut reason = TIMED_OUT.to_owned();
    loop {
        match runtime::timeout(deadline.since(runtime::now()), attempt()).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(Failure::Permanent(error))) => return Err(error),
            Ok(Err(Failure::Transient(transient))) => reason = transient,
            Err(_) => {}
        }
        if runtime::now() + backoff >= deadline {
            return Err(Error::Unreachable {
                endpoints: endpoints(),
                reason,
            });
        }
        tracing::debug!(reason, "retrying a PD request");
        runtime::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

async fn request_local(pd: &pd::Handle, request: Request) -> Result<Reply, Failure> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let _waiting = pd.submit_cancellable(request, Box::new(move |outcome| drop(sender.send(outcome))));
    receiver
        .await
        .unwrap_or(Err(pd::Error::Stopped))
        .map_err(|error| match error {
            pd::Error::NotLeader | pd::Error::Busy | pd::Error::Stopped => Failure::Transient(error.to_string()),
            pd::Error::AlreadyBootstrapped => Failure::Permanent(Error::AlreadyBootstrapped),
            pd::Error::NotBootstrapped => Failure::Permanent(Error::NotBootstrapped),
            pd::Error::StoreTombstone { .. } => Failure::Permanent(Error::StoreTombstone),
            pd::Error::Invalid { .. }
            | pd::Error::MembershipRejected { .. }
            | pd::Error::MemberNotFound { .. }
            | pd::Error::StoreNotFound { .. }
            | pd::Error::AddressTaken { .. }
            | pd::Error::StaleRegion { .. }
            | pd::Error::Gap
            | pd::Error::Etcd(_)
            | pd::Error::SafePointBehind { .. }
            | pd::Error::TxnSafePointBehind { .. }
            | pd::Error::SafePointAhead { .. } => Failure::Permanent(Error::Rejected {
                reason: error.to_string(),
            }),
        })
}

fn deliver(dispatch: Dispatch, on_pd_event: &PdEventHandler) {
    if let Operator::AddLearner(learner) = &dispatch.operator
        && dispatch.is_balancing
    {
        on_pd_event(PdEvent::Balancing(base::PeerId(learner.id)));
    }
    on_pd_event(PdEvent::Operator {
        region: dispatch.region,
        epoch: dispatch.epoch,
        leader: dispatch.leader,
        operator: dispatch.operator,
    });
}

fn subscribe_local(pd: &pd::Handle, on_pd_event: &PdEventHandler, store: StoreId) {
    let listener = Arc::downgrade(on_pd_event);
    pd.on_pushed_operators(Box::new(move |dispatch| {
        let Some(on_pd_event) = listener.upgrade() else { return false };
        if dispatch.leader.store_id == store.0 {
            deliver(dispatch.clone(), &on_pd_event);
        }
        true
    }));
}

fn heartbeat_local(pd: &pd::Handle, on_pd_event: PdEventHandler, info: RegionInfo) {
    let region = info.id();
    let on_reply = move |outcome| match outcome {
        Ok(Reply::Operator(Some(dispatch))) => deliver(dispatch, &on_pd_event),
        Ok(_) => {}
        Err(error) => tracing::debug!(region_id = region.0, %error, "region heartbeat was rejected"),
    };
    pd.submit(ClusterRequest::RegionHeartbeat(info), Box::new(on_reply));
}
