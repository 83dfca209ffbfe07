//! The client of the placement driver (PD): regions, stores, keyspaces and timestamps.

mod clock;
mod connection;
pub mod discovery;
mod gc;
mod read_ahead;
mod response;
mod tso;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::level::Gate;
use base::{ClusterLevel, KeyRange, RegionId, SharedLevel, StoreId, Ts, runtime};
use bytes::Bytes;
use proto::{keyspacepb, metapb, pdpb};
use tls::{ClientOptions as TlsOptions, Dialer};
use tonic::transport::Endpoint;

use self::connection::Shared;
pub use self::read_ahead::ReadAhead;
use self::tso::Tso;
use crate::call::Call;
use crate::error::PdError;
use crate::metrics::{Counters, Metrics, RequestOutcome};
use crate::request::Command;
use crate::retry::Cause;
use crate::{Error, ErrorCode, simulator};

/// A client of the placement driver (PD). Clones share the connection.
///
/// Calls follow the PD leader. They retry while PD is unreachable, has no leader or is not bootstrapped, up to the deadline
/// passed to [`Pd::connect`]. If only other members reach the leader, one of them relays the calls.
#[derive(Clone)]
pub struct Pd {
    shared: Arc<Shared>,
    tso: Tso,
    /// The highest timestamp that this client has received.
    newest: Arc<AtomicU64>,
    level: Arc<KnownLevel>,
}

#[derive(Default)]
struct KnownLevel {
    level: SharedLevel,
    /// When PD was last asked for it, as a [`MonoTime`](base::MonoTime).
    asked_at: AtomicU64,
}

/// How often a client that meets a closed gate asks whether the upgrade has finished.
const LEVEL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl Pd {
    /// Discovers the leader through `endpoints` (`host:port` or `http://host:port`) and connects to it.
    ///
    /// # Errors
    /// If an address is malformed, no endpoint responds within `deadline`, or the responding endpoints belong to different
    /// clusters. A Ferrite cluster that is too old for this client gives [`Error::Refused`] with [`ErrorCode::LevelTooLow`].
    pub async fn connect(endpoints: &[impl AsRef<str>], deadline: Duration) -> Result<Pd, Error> {
        Pd::connect_with(Dialer::plain(), endpoints, deadline).await
    }

    /// Like [`Pd::connect`], with TLS. Also fails if the certificates are invalid or the server rejects them.
    pub async fn connect_secure(endpoints: &[impl AsRef<str>], deadline: Duration, options: &TlsOptions) -> Result<Pd, Error> {
        let dialer = Dialer::new(Some(options)).map_err(Error::Certificates)?;
        Pd::connect_with(dialer, endpoints, deadline).await
    }

    pub(crate) async fn connect_with(dialer: Dialer, endpoints: &[impl AsRef<str>], deadline: Duration) -> Result<Pd, Error> {
        let started = runtime::now();
        let shared = Arc::new(Shared::connect(dialer, endpoints, deadline).await?);
        let pd = Pd {
            tso: Tso::new(shared.clone()),
            shared,
            newest: Arc::default(),
            level: Arc::default(),
        };
        if !pd.is_tikv() {
            Box::pin(pd.check_floor(deadline.saturating_sub(runtime::now().since(started)))).await?;
        }
        Ok(pd)
    }

    /// Rejects a Ferrite cluster that would ignore some fields of this client's requests. The level never falls, so one check
    /// covers all later requests.
    async fn check_floor(&self, timeout: Duration) -> Result<(), Error> {
        let level = self
            .cluster_level_within(&mut Call::begin(timeout, &self.shared.jitter))
            .await?;
        self.level.asked_at.store(runtime::now().0, Ordering::Relaxed);
        self.level.level.raise(level);
        level
            .check_floor(format_args!("the cluster at {}", self.leader_url()))
            .map_err(|too_old| Error::refused(ErrorCode::LevelTooLow, too_old))
    }

    /// Returns true if the cluster is TiKV, which has none of Ferrite's extensions. Any other cluster has at least
    /// [`ClusterLevel::OLDEST`].
    #[doc(hidden)]
    pub fn is_tikv(&self) -> bool {
        self.shared.is_tikv
    }

    /// Returns true if the cluster is known to support what is behind `gate`.
    #[doc(hidden)]
    pub fn has(&self, gate: Gate) -> bool {
        if self.level.level.get().has(gate) {
            return true;
        }
        let (now, asked_at) = (runtime::now(), &self.level.asked_at);
        let is_due = |last| (now.since(base::MonoTime(last)) >= LEVEL_CHECK_INTERVAL).then_some(now.0);
        if !self.is_tikv() && asked_at.try_update(Ordering::Relaxed, Ordering::Relaxed, is_due).is_ok() {
            let pd = self.clone();
            runtime::spawn(async move { drop(pd.check_floor(pd.shared.deadline).await) });
        }
        false
    }

    /// Notes a timestamp that a store has got from PD for this client.
    pub(crate) fn on_issued(&self, ts: Ts) {
        self.newest.fetch_max(ts.0, Ordering::Relaxed);
    }

    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> u64 {
        self.shared.cluster_id
    }

    pub(crate) fn counters(&self) -> Arc<Counters> {
        self.shared.jitter.counters.clone()
    }

    /// Returns the metrics of this client and of the clients built on it.
    pub fn metrics(&self) -> Metrics {
        self.shared.jitter.counters.read()
    }

    /// Returns the dialer, for connecting to other cluster services with the same TLS settings.
    pub fn dialer(&self) -> &Dialer {
        &self.shared.dialer
    }

    /// Returns the URL of the member that currently receives requests.
    pub fn leader_url(&self) -> String {
        self.shared.leader_url()
    }

    /// Returns an endpoint for other services of the leader at `url`. It goes through the member that relays this client's
    /// requests, if there is one.
    #[doc(hidden)]
    pub fn leader_endpoint(&self, url: &str) -> Result<Endpoint, Error> {
        let relay = self.shared.link().path.relay.clone();
        let endpoint = self.dialer().pd_endpoint(relay.as_deref().unwrap_or(url), relay.is_some());
        endpoint.map_err(|_| Error::BadAddress { address: url.to_owned() })
    }

    /// Returns true if a follower relays the requests, because this client cannot reach the leader.
    pub fn is_relayed(&self) -> bool {
        self.shared.link().path.is_relayed()
    }

    /// Lets the clients built on this one reach a store through another store, except for watches. It is for the cluster's own
    /// nodes: the probes of thousands of applications would burden a cluster that has just lost a store.
    #[doc(hidden)]
    pub fn allow_store_relays(&self) {
        self.shared.allows_store_relays.store(true, Ordering::Relaxed);
    }

    pub(crate) fn allows_store_relays(&self) -> bool {
        self.shared.allows_store_relays.load(Ordering::Relaxed)
    }

    fn begin(&self) -> Call {
        Call::begin(self.shared.deadline, &self.shared.jitter)
    }

    /// Returns all members and the leader.
    pub async fn members(&self) -> Result<pdpb::GetMembersResponse, Error> {
        let mut call = self.begin();
        self.shared
            .ask(&mut call, |link, header| {
                let mut client = link.client.clone();
                async move { client.get_members(pdpb::GetMembersRequest { header: Some(header) }).await }
            })
            .await
    }

    /// Returns the cluster level, which determines the formats and messages that the stores support. That of TiKV is zero.
    #[doc(hidden)]
    pub async fn cluster_level(&self) -> Result<ClusterLevel, Error> {
        self.cluster_level_within(&mut self.begin()).await
    }

    async fn cluster_level_within(&self, call: &mut Call) -> Result<ClusterLevel, Error> {
        if simulator::current().is_some() {
            return Ok(ClusterLevel::NEWEST);
        }
        let response = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::IsBootstrappedRequest { header: Some(header) };
            async move { client.is_bootstrapped(request).await }
        });
        Ok(response.await?.ferrite_cluster_level.into())
    }

    /// Returns the stores in ID order, optionally without removed ones. After a cluster has moved to new addresses, a store's
    /// address is empty until it starts.
    pub async fn stores(&self, leave_out_removed: bool) -> Result<Vec<metapb::Store>, Error> {
        let mut call = self.begin();
        let response = self.shared.ask(&mut call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetAllStoresRequest {
                header: Some(header),
                exclude_tombstone_stores: leave_out_removed,
            };
            async move { client.get_all_stores(request).await }
        });
        let mut stores = response.await?.stores;
        stores.sort_by_key(|store| store.id);
        stores.iter_mut().for_each(clear_placeholder_address);
        Ok(stores)
    }

    /// Returns a store and its latest statistics, or [`PdError::NotFound`].
    pub async fn store(&self, id: StoreId) -> Result<(metapb::Store, pdpb::StoreStats), Error> {
        self.store_within(&mut self.begin(), id).await
    }

    pub(crate) async fn store_within(&self, call: &mut Call, id: StoreId) -> Result<(metapb::Store, pdpb::StoreStats), Error> {
        let response = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetStoreRequest {
                header: Some(header),
                store_id: id.0,
            };
            async move { client.get_store(request).await }
        });
        let response = response.await?;
        let store = response.store.filter(|store| store.id == id.0);
        let mut store = store.ok_or_else(|| not_found(format!("store {id} does not exist")))?;
        clear_placeholder_address(&mut store);
        Ok((store, response.stats.unwrap_or_default()))
    }

    /// Returns the region that contains `boundary`, a key encoded as a region boundary. Waits until the region has a leader.
    pub async fn region(&self, boundary: Bytes) -> Result<pdpb::Region, Error> {
        self.region_within(&mut self.begin(), boundary, false).await
    }

    /// Returns the region before the one that contains `boundary`.
    pub async fn previous_region(&self, boundary: Bytes) -> Result<pdpb::Region, Error> {
        self.region_within(&mut self.begin(), boundary, true).await
    }

    pub(crate) async fn region_within(&self, call: &mut Call, boundary: Bytes, previous: bool) -> Result<pdpb::Region, Error> {
        loop {
            match self.region_now(call, &boundary, previous).await? {
                Some(region) => return Ok(region),
                None => call.pause(Cause::Election, 0, no_leader_yet()).await?,
            }
        }
    }

    /// Returns `None` if the region is currently unknown or has no leader.
    pub(crate) async fn region_now(
        &self,
        call: &mut Call,
        boundary: &Bytes,
        previous: bool,
    ) -> Result<Option<pdpb::Region>, Error> {
        if let Some(simulator) = simulator::current().filter(|_| !previous) {
            let region = runtime::timeout(call.left(), simulator.region(boundary.clone())).await;
            return region.map_err(|_| call.deadline_error(None));
        }
        let response = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetRegionRequest {
                header: Some(header),
                region_key: boundary.clone(),
                need_buckets: false,
            };
            async move {
                if previous {
                    client.get_prev_region(request).await
                } else {
                    client.get_region(request).await
                }
            }
        });
        response.await.map(led_region)
    }

    /// Returns a region even if it has no leader, or [`PdError::NotFound`].
    pub async fn region_by_id(&self, id: RegionId) -> Result<pdpb::Region, Error> {
        let mut call = self.begin();
        let response = self.shared.ask_once(&mut call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetRegionByIdRequest {
                header: Some(header),
                region_id: id.0,
                need_buckets: false,
            };
            async move { client.get_region_by_id(request).await }
        });
        let missing = || not_found(format!("region {id} does not exist"));
        match response.await {
            Ok(response) => any_region(response)
                .filter(|region| region.region.is_some())
                .ok_or_else(missing),
            Err(Error::Pd {
                kind: PdError::RegionNotFound,
                ..
            }) => Err(missing()),
            Err(error) => Err(error),
        }
    }

    /// Returns up to `limit` regions that overlap `[start, end)`, in key order. Both keys are encoded as region boundaries.
    /// An empty `end` is unbounded, and so is a `limit` of 0.
    ///
    /// A long list takes several requests, so it can have overlapping regions if some have merged in between.
    pub async fn scan_regions(&self, start: Bytes, end: Bytes, limit: usize) -> Result<Vec<pdpb::Region>, Error> {
        let (mut regions, mut start) = (Vec::new(), start);
        loop {
            let page = self
                .scan_page(&mut self.begin(), &start, &end, limit.saturating_sub(regions.len()))
                .await?;
            regions.extend(page.regions);
            match regions.last().and_then(|last: &pdpb::Region| last.region.as_ref()) {
                Some(last) if page.ferrite_has_more && last.end_key > start => start = last.end_key.clone(),
                _ => return Ok(regions),
            }
        }
    }

    /// Returns the first of those regions. There are fewer than `limit` if their keys are long.
    pub(crate) async fn scan_page(
        &self,
        call: &mut Call,
        start: &Bytes,
        end: &Bytes,
        limit: usize,
    ) -> Result<pdpb::ScanRegionsResponse, Error> {
        let limit = i32::try_from(limit).unwrap_or(i32::MAX);
        let response = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let (start_key, end_key) = (start.clone(), end.clone());
            let request = pdpb::ScanRegionsRequest {
                header: Some(header),
                start_key,
                end_key,
                limit,
                ferrite_is_paged: true,
            };
            async move { client.scan_regions(request).await }
        });
        response.await
    }

    /// Returns up to `limit` regions that overlap ascending, disjoint ranges of boundaries. Returns none if PD lacks or denies the
    /// call, so the caller must be able to look them up one by one.
    pub(crate) async fn batch_scan_regions(
        &self,
        call: &mut Call,
        ranges: &[KeyRange],
        limit: usize,
    ) -> Result<Vec<pdpb::Region>, Error> {
        if simulator::current().is_some() || self.shared.link().lacks_batch_scan.load(Ordering::Relaxed) {
            return Ok(Vec::new());
        }
        let response = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let to_wire = |range: &KeyRange| pdpb::KeyRange {
                start_key: range.start.clone(),
                end_key: range.end.clone(),
            };
            let request = pdpb::BatchScanRegionsRequest {
                header: Some(header),
                ranges: ranges.iter().map(to_wire).collect(),
                limit: i32::try_from(limit).unwrap_or(i32::MAX),
                ..Default::default()
            };
            async move { client.batch_scan_regions(request).await }
        });
        match response.await {
            Ok(response) => Ok(response.regions),
            Err(error) if error.is_rejection() => {
                self.shared.link().lacks_batch_scan.store(true, Ordering::Relaxed);
                Ok(Vec::new())
            }
            Err(Error::Pd { .. }) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Splits regions at `boundaries` and waits a few seconds. Returns the percentage completed and the regions that start at
    /// those keys.
    pub async fn split_regions(&self, boundaries: Vec<Bytes>) -> Result<(u64, Vec<RegionId>), Error> {
        let mut call = self.begin();
        let response = self.shared.ask(&mut call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::SplitRegionsRequest {
                header: Some(header),
                split_keys: boundaries.clone(),
                ..pdpb::SplitRegionsRequest::default()
            };
            async move { client.split_regions(request).await }
        });
        let response = response.await?;
        let ids = response.regions_id.into_iter().map(RegionId).collect();
        Ok((response.finished_percentage, ids))
    }

    /// Returns the ID of a keyspace, or [`PdError::NotFound`].
    pub async fn keyspace_id(&self, name: &str) -> Result<u32, Error> {
        let mut call = self.begin();
        let response = self.shared.ask(&mut call, |link, header| {
            let mut client = link.keyspaces.clone();
            let request = keyspacepb::LoadKeyspaceRequest {
                header: Some(header),
                name: name.to_owned(),
            };
            async move { client.load_keyspace(request).await }
        });
        let keyspace = response
            .await?
            .keyspace
            .ok_or_else(|| not_found(format!("keyspace `{name}` does not exist")))?;
        Ok(keyspace.id)
    }

    /// Returns a timestamp greater than all earlier ones. Concurrent callers share one request.
    pub async fn timestamp(&self) -> Result<Ts, Error> {
        self.timestamp_within(&mut self.begin()).await
    }

    /// For Ferrite's own tools. Returns the first of `count` consecutive timestamps.
    #[doc(hidden)]
    pub async fn timestamps(&self, count: u32) -> Result<Ts, Error> {
        self.timestamps_within(&mut self.begin(), count).await
    }

    pub(crate) async fn timestamp_within(&self, call: &mut Call) -> Result<Ts, Error> {
        self.timestamps_within(call, 1).await
    }

    /// Fails if PD has not issued `ts` yet, because transactions can still commit below it.
    pub(crate) async fn check_past(&self, call: &mut Call, ts: Ts) -> Result<(), Error> {
        if ts.0 <= self.newest.load(Ordering::Relaxed) {
            return Ok(());
        }
        let now = self.timestamp_within(call).await?;
        if ts > now {
            let message = format!("the snapshot at {ts} is after the current timestamp, {now}: use a timestamp of this cluster");
            return Err(Error::invalid(message));
        }
        Ok(())
    }

    /// Returns the first of `count` consecutive timestamps.
    pub(crate) async fn timestamps_within(&self, call: &mut Call, count: u32) -> Result<Ts, Error> {
        loop {
            call.on_try();
            let counted = self.shared.jitter.counters.begin(Command::TSO);
            let response = runtime::timeout(call.left(), self.tso.timestamps(count)).await;
            counted.end(match &response {
                Ok(Ok(_)) => RequestOutcome::Ok,
                Ok(Err(_)) => RequestOutcome::Failed,
                Err(_) => RequestOutcome::Deadline,
            });
            match response {
                Ok(Ok(ts)) => {
                    self.on_issued(ts);
                    return Ok(ts);
                }
                Ok(Err(error)) => call.pause(Cause::Unreachable, 0, error).await?,
                Err(_elapsed) => return Err(call.deadline_error(None)),
            }
        }
    }
}

fn not_found(message: String) -> Error {
    Error::Pd {
        kind: PdError::NotFound,
        message,
    }
}

pub(crate) fn no_leader_yet() -> Error {
    Error::Pd {
        kind: PdError::RegionNotFound,
        message: "the region has no leader yet".into(),
    }
}

fn any_region(response: pdpb::GetRegionResponse) -> Option<pdpb::Region> {
    let pdpb::GetRegionResponse {
        region,
        leader,
        down_peers,
        pending_peers,
        buckets,
        ..
    } = response;
    Some(pdpb::Region {
        region,
        leader,
        down_peers,
        pending_peers,
        buckets,
    })
}

fn led_region(response: pdpb::GetRegionResponse) -> Option<pdpb::Region> {
    any_region(response).filter(is_led)
}

pub(crate) fn is_led(found: &pdpb::Region) -> bool {
    found.region.is_some() && found.leader.is_some_and(|leader| leader.id != 0)
}

/// Removes the address that PD reports for a store that has not started since the cluster moved.
fn clear_placeholder_address(store: &mut metapb::Store) {
    if store.address == "0.0.0.0:0" {
        store.address.clear();
    }
}
