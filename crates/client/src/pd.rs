//! The client of the placement driver (PD): leader discovery, regions, stores, keyspaces and timestamps.

mod gc;

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use proto::keyspacepb::keyspace_client::KeyspaceClient;
use proto::pdpb::pd_client::PdClient;
use proto::{keyspacepb, metapb, pdpb};
use tls::{ClientOptions as TlsOptions, Dialer};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::call::{Call, Seeds};
use crate::error::{PdError, is_rejection};
use crate::metrics::{Command, Counters, Metrics, RequestOutcome};
use crate::retry::Cause;
use crate::tso::Tso;
use crate::{Error, Hint, net};

/// The timeout of a `GetMembers` request.
const MEMBERS_MAX: Duration = Duration::from_secs(2);
/// How long to wait for the other endpoints' cluster IDs after the first response. Without this check, a race would choose
/// between two clusters.
const OTHERS_MAX: Duration = Duration::from_millis(100);
/// A request that is pending for this long checks for a new leader, because a hung or partitioned member returns no error.
const LEADER_CHECK_AFTER: Duration = Duration::from_millis(700);
/// The interval between such checks, which all pending requests share.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A client of the placement driver (PD). Clones share the connection.
///
/// Calls follow the PD leader. They retry while PD is unreachable, has no leader or is not bootstrapped, up to the deadline
/// passed to [`Pd::connect`].
#[derive(Clone)]
pub struct Pd {
    shared: Arc<Shared>,
    tso: Tso,
}

/// The state shared by all clones.
pub(crate) struct Shared {
    seeds: Vec<String>,
    pub dialer: Dialer,
    deadline: Duration,
    cluster_id: u64,
    link: RwLock<Arc<Link>>,
    /// The time of the last leader check. The lock is held during discovery, so that only one caller performs it.
    looking: tokio::sync::Mutex<MonoTime>,
    jitter: Seeds,
}

/// A connection to the member that was the leader when it was opened.
pub(crate) struct Link {
    pub url: String,
    pub client: PdClient<Channel>,
    /// True if the member serves timestamps over plain frames in addition to gRPC.
    pub has_tso_frames: bool,
    keyspaces: KeyspaceClient<Channel>,
    members: Vec<String>,
}

impl Pd {
    /// Discovers the leader through `endpoints` (`host:port` or `http://host:port`) and connects to it.
    ///
    /// # Errors
    /// If an address is malformed, no endpoint responds within `deadline`, or the responding endpoints belong to different
    /// clusters.
    pub async fn connect(endpoints: &[impl AsRef<str>], deadline: Duration) -> Result<Pd, Error> {
        Pd::connect_with(Dialer::plain(), endpoints, deadline).await
    }

    /// Like [`Pd::connect`], with TLS. Also fails if the certificates are invalid or the server rejects them.
    pub async fn connect_secure(endpoints: &[impl AsRef<str>], deadline: Duration, options: &TlsOptions) -> Result<Pd, Error> {
        let dialer = Dialer::new(Some(options)).map_err(Error::Certificates)?;
        Pd::connect_with(dialer, endpoints, deadline).await
    }

    pub(crate) async fn connect_with(dialer: Dialer, endpoints: &[impl AsRef<str>], deadline: Duration) -> Result<Pd, Error> {
        let seeds: Vec<String> = endpoints
            .iter()
            .map(|endpoint| net::url(&dialer, endpoint.as_ref()))
            .collect();
        let jitter = Seeds::new(MonoTime::now().0 ^ (std::process::id() as u64) << 32, Arc::default());
        let mut call = Call::begin(deadline, &jitter);
        let (link, cluster_id) = loop {
            call.on_try();
            match find_leader(&dialer, seeds.iter(), 0, call.left()).await {
                Ok(found) => break found,
                Err(error @ (Error::BadAddress { .. } | Error::WrongCluster { .. } | Error::Tls { .. })) => return Err(error),
                Err(Error::Rpc { address, status }) if status.code() == Code::PermissionDenied && is_rejection(&status) => {
                    return Err(Error::Rpc { address, status });
                }
                Err(error) => call
                    .pause(Cause::Unreachable, 0, error)
                    .await
                    .map_err(|over| unreachable(&seeds, deadline, over))?,
            }
        };
        let others = seeds.iter().filter(|seed| seeds.len() > 1 && **seed != link.url);
        let wait = OTHERS_MAX.min(call.left());
        let others = others.map(|seed| fetch_members(&dialer, seed, cluster_id, wait));
        for reply in join_all(others).await {
            // A member that is starting reports cluster ID 0.
            if let Err(error @ Error::WrongCluster { actual: 1.., .. }) = reply {
                return Err(error);
            }
        }
        let link = RwLock::new(Arc::new(link));
        let shared = Arc::new(Shared {
            seeds,
            dialer,
            deadline,
            cluster_id,
            link,
            looking: Default::default(),
            jitter,
        });
        Ok(Pd {
            tso: Tso::new(shared.clone()),
            shared,
        })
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
        self.shared.link().url.clone()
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
        stores.iter_mut().for_each(crate::store::clear_placeholder_address);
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
        crate::store::clear_placeholder_address(&mut store);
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
    pub async fn scan_regions(&self, start: Bytes, end: Bytes, limit: usize) -> Result<Vec<pdpb::Region>, Error> {
        self.scan_regions_within(&mut self.begin(), &start, &end, limit).await
    }

    pub(crate) async fn scan_regions_within(
        &self,
        call: &mut Call,
        start: &Bytes,
        end: &Bytes,
        limit: usize,
    ) -> Result<Vec<pdpb::Region>, Error> {
        let limit = i32::try_from(limit).unwrap_or(i32::MAX);
        let response = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let (start_key, end_key) = (start.clone(), end.clone());
            let request = pdpb::ScanRegionsRequest {
                header: Some(header),
                start_key,
                end_key,
                limit,
            };
            async move { client.scan_regions(request).await }
        });
        Ok(response.await?.regions)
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

    pub(crate) async fn timestamp_within(&self, call: &mut Call) -> Result<Ts, Error> {
        loop {
            call.on_try();
            let counted = self.shared.jitter.counters.begin(Command::TSO);
            let response = tokio::time::timeout(call.left(), self.tso.timestamp()).await;
            counted.end(match &response {
                Ok(Ok(_)) => RequestOutcome::Ok,
                Ok(Err(_)) => RequestOutcome::Failed,
                Err(_) => RequestOutcome::Deadline,
            });
            match response {
                Ok(Ok(ts)) => return Ok(ts),
                Ok(Err(error)) => call.pause(Cause::Unreachable, 0, error).await?,
                Err(_elapsed) => return Err(call.deadline_error(None)),
            }
        }
    }
}

impl Shared {
    pub fn link(&self) -> Arc<Link> {
        self.link.read().clone()
    }

    pub fn header(&self) -> pdpb::RequestHeader {
        pdpb::RequestHeader {
            cluster_id: self.cluster_id,
            caller_component: proto::CLIENT_COMPONENT.to_owned(),
            ..Default::default()
        }
    }

    /// Sends a request to the leader, and retries transport failures and transient PD errors.
    async fn ask<A: PdResponse, F, Fut>(&self, call: &mut Call, request: F) -> Result<A, Error>
    where
        F: Fn(&Link, pdpb::RequestHeader) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        loop {
            match self.ask_once(call, &request).await {
                Err(
                    error @ Error::Pd {
                        kind: PdError::NotBootstrapped | PdError::RegionNotFound,
                        ..
                    },
                ) => call.pause(Cause::Election, 0, error).await?,
                settled => return settled,
            }
        }
    }

    /// Sends a request to the leader, and retries until there is a response.
    async fn ask_once<A: PdResponse, F, Fut>(&self, call: &mut Call, request: F) -> Result<A, Error>
    where
        F: Fn(&Link, pdpb::RequestHeader) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        loop {
            let link = self.link();
            call.on_try();
            let counted = self.jitter.counters.begin(Command::PD);
            let response = tokio::time::timeout(call.left(), self.wait_while_leading(&link, request(&link, self.header()))).await;
            counted.end(match &response {
                Ok(Ok(_)) => RequestOutcome::Ok,
                Ok(Err(status)) if is_rejection(status) => RequestOutcome::Refused,
                Ok(Err(_)) => RequestOutcome::Failed,
                Err(_) => RequestOutcome::Deadline,
            });
            let Ok(response) = response else {
                return Err(call.deadline_error(None));
            };
            match response {
                Ok(response) => {
                    let response = response.into_inner();
                    return check_header(response.header(), &link.url, self.cluster_id).map(|()| response);
                }
                Err(status) if status.code() == tonic::Code::ResourceExhausted => {
                    call.pause(Cause::Busy, 0, Error::rpc(&link.url, status)).await?;
                }
                Err(status) if is_rejection(&status) => return Err(Error::rpc(&link.url, status)),
                Err(status) => {
                    call.pause(Cause::Unreachable, 0, Error::rpc(&link.url, status)).await?;
                    self.look_for_leader(&link, call.left()).await;
                }
            }
        }
    }

    /// Waits for a response, and fails early if the member loses its leadership.
    pub async fn wait_while_leading<A>(
        &self,
        asked: &Arc<Link>,
        response: impl Future<Output = Result<A, Status>>,
    ) -> Result<A, Status> {
        let mut response = pin!(response);
        if let Ok(response) = tokio::time::timeout(LEADER_CHECK_AFTER, &mut response).await {
            return response;
        }
        let replaced = async {
            while !self.is_replaced(asked).await {
                tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            response = response => response,
            () = replaced => Err(Status::unavailable("the PD leader changed")),
        }
    }

    /// Returns true if `asked` is no longer the leader, and switches to the new one.
    async fn is_replaced(&self, asked: &Arc<Link>) -> bool {
        let mut looked = self.looking.lock().await;
        if !Arc::ptr_eq(asked, &self.link()) {
            return true;
        }
        if MonoTime::now().since(*looked) < LEADER_CHECK_INTERVAL {
            return false;
        }
        let candidates = self.candidates(asked);
        let mut responses: FuturesUnordered<_> = candidates
            .iter()
            .map(|address| async move {
                let reply = fetch_members(&self.dialer, address, self.cluster_id, MEMBERS_MAX).await;
                (address, reply)
            })
            .collect();
        let mut without_news = 0;
        // Stop waiting for unresponsive members once a majority has reported no new leader.
        while without_news <= candidates.len() / 2
            && let Some((address, reply)) = responses.next().await
        {
            match reply {
                Ok(reply) if leader_urls(&reply).is_some_and(|urls| !urls.contains(&asked.url)) => {
                    match connect_to_leader(&self.dialer, address, reply).await {
                        Ok((link, _)) if link.url != asked.url => {
                            *self.link.write() = Arc::new(link);
                            return true;
                        }
                        _ => without_news += 1,
                    }
                }
                Ok(_) => without_news += 1,
                Err(_) => {}
            }
        }
        *looked = MonoTime::now();
        false
    }

    /// Rediscovers the leader, unless another caller has already replaced `failed`. Keeps the old link on failure.
    pub async fn look_for_leader(&self, failed: &Arc<Link>, left: Duration) {
        let looked = async {
            let _looking = self.looking.lock().await;
            if !Arc::ptr_eq(failed, &self.link()) {
                return;
            }
            match find_leader(&self.dialer, self.candidates(failed).into_iter(), self.cluster_id, left).await {
                Ok((link, _)) => *self.link.write() = Arc::new(link),
                Err(error) => tracing::debug!(error = %base::log::chain(&error), "find the placement driver's leader"),
            }
        };
        // The timeout includes the wait for the lock. The caller reports an expired deadline.
        let _in_time = tokio::time::timeout(left, looked).await;
    }

    /// Returns the addresses of known members and the configured endpoints.
    fn candidates<'a>(&'a self, known: &'a Link) -> BTreeSet<&'a String> {
        known.members.iter().chain(&self.seeds).collect()
    }
}

/// Asks all `candidates` for the leader of cluster `expected` (0 for any). Returns a connection to the leader and the cluster ID,
/// from the first useful response.
async fn find_leader<'a>(
    dialer: &Dialer,
    candidates: impl Iterator<Item = &'a String>,
    expected: u64,
    left: Duration,
) -> Result<(Link, u64), Error> {
    let time = MEMBERS_MAX.min(left);
    let mut asked: FuturesUnordered<_> = candidates
        .map(|address| async move {
            let members = fetch_members(dialer, address, expected, time).await?;
            connect_to_leader(dialer, address, members).await
        })
        .collect();
    let mut last = Error::Pd {
        kind: PdError::Other,
        message: "no endpoint was given".into(),
    };
    while let Some(response) = asked.next().await {
        match response {
            Ok(found) => return Ok(found),
            // Prefer a permanent error as the cause.
            Err(error) if last.hint() != Hint::Configuration => last = error,
            Err(_) => {}
        }
    }
    Err(last)
}

/// Fetches the member list from one member.
async fn fetch_members(dialer: &Dialer, address: &str, expected: u64, time: Duration) -> Result<pdpb::GetMembersResponse, Error> {
    let mut client = PdClient::new(net::to_pd(dialer, address)?);
    let asked = client.get_members(pdpb::GetMembersRequest {
        header: Some(Default::default()),
    });
    let response = tokio::time::timeout(time, asked).await;
    let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out while asking for the PD leader")));
    let response = response.map_err(|status| Error::rpc(address, status))?.into_inner();
    let cluster_id = response.header.as_ref().map_or(0, |header| header.cluster_id);
    check_header(
        response.header.as_ref(),
        address,
        if expected == 0 { cluster_id } else { expected },
    )?;
    Ok(response)
}

/// Returns the leader's URLs, if there is a leader.
fn leader_urls(reply: &pdpb::GetMembersResponse) -> Option<&Vec<String>> {
    let leader = reply.leader.as_ref()?;
    Some(&leader.client_urls).filter(|urls| !urls.is_empty())
}

/// Connects to the leader named by the member at `address`, and returns the link and the cluster ID.
async fn connect_to_leader(dialer: &Dialer, address: &str, reply: pdpb::GetMembersResponse) -> Result<(Link, u64), Error> {
    let urls = leader_urls(&reply).ok_or_else(|| Error::Pd {
        kind: PdError::Other,
        message: "PD has no leader: a majority of its members must be up and connected".into(),
    })?;
    let url = reachable_url(dialer, urls, address).await;
    let channel = net::to_pd(dialer, &url)?;
    let link = Link {
        url,
        client: PdClient::new(channel.clone()),
        has_tso_frames: reply.leader.is_some_and(|leader| leader.ferrite_tso_frames),
        keyspaces: KeyspaceClient::new(channel),
        members: reply.members.into_iter().flat_map(|member| member.client_urls).collect(),
    };
    Ok((link, reply.header.map_or(0, |header| header.cluster_id)))
}

/// Returns the first reachable advertised URL. Falls back to `answered`, the address that just responded, which may be a
/// forwarded port.
async fn reachable_url(dialer: &Dialer, advertised: &[String], answered: &str) -> String {
    for url in advertised {
        if url == answered || net::reachable(dialer, url).await {
            return url.clone();
        }
    }
    tracing::warn!(
        ?advertised,
        used = answered,
        "the placement driver's advertised URLs cannot be reached"
    );
    answered.to_owned()
}

fn check_header(header: Option<&pdpb::ResponseHeader>, address: &str, expected: u64) -> Result<(), Error> {
    let protocol = |what: &str| Error::Protocol {
        address: address.to_owned(),
        what: what.to_owned(),
    };
    let header = header.ok_or_else(|| protocol("no header"))?;
    let Some(error) = &header.error else {
        let actual = header.cluster_id;
        let wrong = Error::WrongCluster {
            address: address.to_owned(),
            expected,
            actual,
        };
        return if actual == expected && actual != 0 {
            Ok(())
        } else {
            Err(wrong)
        };
    };
    let kind = match error.r#type() {
        pdpb::ErrorType::Ok => return Ok(()),
        pdpb::ErrorType::NotBootstrapped => PdError::NotBootstrapped,
        pdpb::ErrorType::RegionNotFound => PdError::RegionNotFound,
        pdpb::ErrorType::EntryNotFound | pdpb::ErrorType::StoreTombstone => PdError::NotFound,
        // PD has no error type for an unknown store. Other clients match this text too.
        _ if error.message.contains("invalid store ID") => PdError::NotFound,
        _ => PdError::Other,
    };
    Err(Error::Pd {
        kind,
        message: error.message.clone(),
    })
}

fn unreachable(endpoints: &[String], waited: Duration, over: Error) -> Error {
    let last = match over {
        Error::DeadlineExceeded { last, .. } => last,
        other => Some(Box::new(other)),
    };
    Error::PdUnreachable {
        endpoints: endpoints.join(", "),
        waited,
        last,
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
    any_region(response).filter(|region| region.region.is_some() && region.leader.as_ref().is_some_and(|leader| leader.id != 0))
}

/// A PD response, which always has a header.
pub(crate) trait PdResponse {
    fn header(&self) -> Option<&pdpb::ResponseHeader>;
}

macro_rules! responses {
    ($($type:ty),* $(,)?) => {
        $(impl PdResponse for $type {
            fn header(&self) -> Option<&pdpb::ResponseHeader> {
                self.header.as_ref()
            }
        })*
    };
}
responses!(
    pdpb::GetMembersResponse,
    pdpb::GetAllStoresResponse,
    pdpb::UpdateServiceGcSafePointResponse,
    pdpb::UpdateServiceSafePointV2Response,
    pdpb::GetStoreResponse,
    pdpb::GetRegionResponse,
    pdpb::ScanRegionsResponse,
    pdpb::SplitRegionsResponse,
    pdpb::GetGcSafePointResponse,
    pdpb::GetGcSafePointV2Response,
    pdpb::UpdateGcSafePointResponse,
    pdpb::UpdateGcSafePointV2Response,
    pdpb::GetAllKeyspacesGcStatesResponse,
    keyspacepb::LoadKeyspaceResponse,
);
