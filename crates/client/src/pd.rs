//! The placement driver: who leads it, regions, stores, keyspaces, timestamps.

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
use tonic::{Response, Status};

use crate::call::{Call, Seeds};
use crate::error::{PdError, is_refusal};
use crate::metrics::{Command, Counters, Metrics, RequestOutcome};
use crate::retry::Cause;
use crate::tso::Tso;
use crate::{Error, Hint, net};

/// Time for members to say who leads.
const MEMBERS_MAX: Duration = Duration::from_secs(2);
/// Time for the other endpoints to say whose they are, once one has: else chance would choose between two clusters.
const OTHERS_MAX: Duration = Duration::from_millis(100);
/// Who waits for an answer for so long looks whether another member leads by now: one that hangs or is cut off tells nobody.
const LOOK_AFTER: Duration = Duration::from_millis(700);
/// And looks again after as long as this, for all who wait.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// A client of the placement driver (PD). Clones share the connection.
///
/// Calls follow the PD leader. They retry while PD is unreachable, has no leader or is not bootstrapped, up to the deadline
/// passed to [`Pd::connect`].
#[derive(Clone)]
pub struct Pd {
    shared: Arc<Shared>,
    tso: Tso,
}

/// What clones share.
pub(crate) struct Shared {
    seeds: Vec<String>,
    pub dialer: Dialer,
    deadline: Duration,
    cluster_id: u64,
    link: RwLock<Arc<Link>>,
    /// Held while looking for the leader, so that one caller looks for all. When somebody looked last.
    looking: tokio::sync::Mutex<MonoTime>,
    jitter: Seeds,
}

/// Connection to the member that led when it was made.
pub(crate) struct Link {
    pub url: String,
    pub client: PdClient<Channel>,
    /// Whether it says that it gives timestamps beside gRPC.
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
        Pd::connect_by(Dialer::plain(), endpoints, deadline).await
    }

    /// Like [`Pd::connect`], with TLS. Also fails if the certificates are invalid or the server rejects them.
    pub async fn connect_secure(endpoints: &[impl AsRef<str>], deadline: Duration, options: &TlsOptions) -> Result<Pd, Error> {
        let dialer = Dialer::new(Some(options)).map_err(Error::Certificates)?;
        Pd::connect_by(dialer, endpoints, deadline).await
    }

    pub(crate) async fn connect_by(dialer: Dialer, endpoints: &[impl AsRef<str>], deadline: Duration) -> Result<Pd, Error> {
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
                Err(error) => call
                    .pause(Cause::Unreachable, 0, error)
                    .await
                    .map_err(|over| unreachable(&seeds, deadline, over))?,
            }
        };
        let others = seeds.iter().filter(|seed| seeds.len() > 1 && **seed != link.url);
        let wait = OTHERS_MAX.min(call.left());
        let others = others.map(|seed| members_by(&dialer, seed, cluster_id, wait));
        for told in join_all(others).await {
            // One that begins does not know it yet.
            if let Err(error @ Error::WrongCluster { actual: 1.., .. }) = told {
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

    /// Returns the stores in ID order, optionally without removed ones.
    pub async fn stores(&self, leave_out_removed: bool) -> Result<Vec<metapb::Store>, Error> {
        let mut call = self.begin();
        let answer = self.shared.ask(&mut call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetAllStoresRequest {
                header: Some(header),
                exclude_tombstone_stores: leave_out_removed,
            };
            async move { client.get_all_stores(request).await }
        });
        let mut stores = answer.await?.stores;
        stores.sort_by_key(|store| store.id);
        Ok(stores)
    }

    /// Returns a store and its latest statistics, or [`PdError::NotFound`].
    pub async fn store(&self, id: StoreId) -> Result<(metapb::Store, pdpb::StoreStats), Error> {
        self.store_within(&mut self.begin(), id).await
    }

    pub(crate) async fn store_within(&self, call: &mut Call, id: StoreId) -> Result<(metapb::Store, pdpb::StoreStats), Error> {
        let answer = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetStoreRequest {
                header: Some(header),
                store_id: id.0,
            };
            async move { client.get_store(request).await }
        });
        let answer = answer.await?;
        let store = answer.store.filter(|store| store.id == id.0);
        let store = store.ok_or_else(|| not_found(format!("store {id} does not exist")))?;
        Ok((store, answer.stats.unwrap_or_default()))
    }

    /// Returns the region that contains `border`, a key encoded as a region boundary. Waits until the region has a leader.
    pub async fn region(&self, border: Bytes) -> Result<pdpb::Region, Error> {
        self.region_within(&mut self.begin(), border, false).await
    }

    /// Returns the region before the one that contains `border`.
    pub async fn previous_region(&self, border: Bytes) -> Result<pdpb::Region, Error> {
        self.region_within(&mut self.begin(), border, true).await
    }

    pub(crate) async fn region_within(&self, call: &mut Call, border: Bytes, previous: bool) -> Result<pdpb::Region, Error> {
        loop {
            match self.region_now(call, &border, previous).await? {
                Some(region) => return Ok(region),
                None => call.pause(Cause::Election, 0, no_leader_yet()).await?,
            }
        }
    }

    /// `None` if there is none now, or it has no leader.
    pub(crate) async fn region_now(
        &self,
        call: &mut Call,
        border: &Bytes,
        previous: bool,
    ) -> Result<Option<pdpb::Region>, Error> {
        let answer = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetRegionRequest {
                header: Some(header),
                region_key: border.clone(),
                need_buckets: false,
            };
            async move {
                match previous {
                    true => client.get_prev_region(request).await,
                    false => client.get_region(request).await,
                }
            }
        });
        answer.await.map(led_region)
    }

    /// Returns a region even if it has no leader, or [`PdError::NotFound`].
    pub async fn region_by_id(&self, id: RegionId) -> Result<pdpb::Region, Error> {
        let mut call = self.begin();
        let answer = self.shared.ask_once(&mut call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetRegionByIdRequest {
                header: Some(header),
                region_id: id.0,
                need_buckets: false,
            };
            async move { client.get_region_by_id(request).await }
        });
        let missing = || not_found(format!("region {id} does not exist"));
        match answer.await {
            Ok(answer) => any_region(answer)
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
        let answer = self.shared.ask(call, |link, header| {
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
        Ok(answer.await?.regions)
    }

    /// Splits regions at `borders` and waits a few seconds. Returns the percentage completed and the regions that start at
    /// those keys.
    pub async fn split_regions(&self, borders: Vec<Bytes>) -> Result<(u64, Vec<RegionId>), Error> {
        let mut call = self.begin();
        let answer = self.shared.ask(&mut call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::SplitRegionsRequest {
                header: Some(header),
                split_keys: borders.clone(),
                ..pdpb::SplitRegionsRequest::default()
            };
            async move { client.split_regions(request).await }
        });
        let answer = answer.await?;
        let ids = answer.regions_id.into_iter().map(RegionId).collect();
        Ok((answer.finished_percentage, ids))
    }

    /// Returns the ID of a keyspace, or [`PdError::NotFound`].
    pub async fn keyspace_id(&self, name: &str) -> Result<u32, Error> {
        let mut call = self.begin();
        let answer = self.shared.ask(&mut call, |link, header| {
            let mut client = link.keyspaces.clone();
            let request = keyspacepb::LoadKeyspaceRequest {
                header: Some(header),
                name: name.to_owned(),
            };
            async move { client.load_keyspace(request).await }
        });
        let keyspace = answer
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
            let answer = tokio::time::timeout(call.left(), self.tso.timestamp()).await;
            counted.end(match &answer {
                Ok(Ok(_)) => RequestOutcome::Ok,
                Ok(Err(_)) => RequestOutcome::Failed,
                Err(_) => RequestOutcome::Deadline,
            });
            match answer {
                Ok(Ok(ts)) => return Ok(ts),
                Ok(Err(error)) => call.pause(Cause::Unreachable, 0, error).await?,
                Err(_elapsed) => return Err(call.over(None)),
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

    /// Asks the leader until it answers without one of the errors that pass.
    async fn ask<A: Answer, F, Fut>(&self, call: &mut Call, request: F) -> Result<A, Error>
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

    /// Asks the leader until it answers.
    async fn ask_once<A: Answer, F, Fut>(&self, call: &mut Call, request: F) -> Result<A, Error>
    where
        F: Fn(&Link, pdpb::RequestHeader) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        loop {
            let link = self.link();
            call.on_try();
            let counted = self.jitter.counters.begin(Command::PD);
            let answer = tokio::time::timeout(call.left(), self.wait_while_leading(&link, request(&link, self.header()))).await;
            counted.end(match &answer {
                Ok(Ok(_)) => RequestOutcome::Ok,
                Ok(Err(status)) if is_refusal(status) => RequestOutcome::Refused,
                Ok(Err(_)) => RequestOutcome::Failed,
                Err(_) => RequestOutcome::Deadline,
            });
            let Ok(answer) = answer else { return Err(call.over(None)) };
            match answer {
                Ok(answer) => {
                    let answer = answer.into_inner();
                    return check_header(answer.header(), &link.url, self.cluster_id).map(|()| answer);
                }
                Err(status) if status.code() == tonic::Code::ResourceExhausted => {
                    call.pause(Cause::Busy, 0, Error::rpc(&link.url, status)).await?;
                }
                Err(status) if is_refusal(&status) => return Err(Error::rpc(&link.url, status)),
                Err(status) => {
                    call.pause(Cause::Unreachable, 0, Error::rpc(&link.url, status)).await?;
                    self.look_for_leader(&link, call.left()).await;
                }
            }
        }
    }

    /// Waits for an answer, but no longer than the member that was asked leads.
    pub async fn wait_while_leading<A>(
        &self,
        asked: &Arc<Link>,
        answer: impl Future<Output = Result<A, Status>>,
    ) -> Result<A, Status> {
        let mut answer = pin!(answer);
        if let Ok(answer) = tokio::time::timeout(LOOK_AFTER, &mut answer).await {
            return answer;
        }
        let replaced = async {
            while !self.is_replaced(asked).await {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        tokio::select! {
            answer = answer => answer,
            () = replaced => Err(Status::unavailable("the PD leader changed")),
        }
    }

    /// Whether another member leads than the one `asked`; it is the one to ask from then on.
    async fn is_replaced(&self, asked: &Arc<Link>) -> bool {
        let mut looked = self.looking.lock().await;
        if !Arc::ptr_eq(asked, &self.link()) {
            return true;
        }
        if MonoTime::now().since(*looked) < LOOK_EVERY {
            return false;
        }
        let candidates = self.candidates(asked);
        let mut answers: FuturesUnordered<_> = candidates
            .iter()
            .map(|address| async move { (address, members_by(&self.dialer, address, self.cluster_id, MEMBERS_MAX).await) })
            .collect();
        let mut without_news = 0;
        // Those who do not answer are not waited for once most have nothing new to tell.
        while without_news <= candidates.len() / 2
            && let Some((address, told)) = answers.next().await
        {
            match told {
                Ok(told) if leader_urls(&told).is_some_and(|urls| !urls.contains(&asked.url)) => {
                    match link_by(&self.dialer, address, told).await {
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

    /// Finds the leader anew unless another caller did so since `failed` was in use. On failure the old link stays.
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
        // Waiting for another caller counts too; the deadline is the caller's to report.
        let _in_time = tokio::time::timeout(left, looked).await;
    }

    /// Where members may be.
    fn candidates<'a>(&'a self, known: &'a Link) -> BTreeSet<&'a String> {
        known.members.iter().chain(&self.seeds).collect()
    }
}

/// Asks all `candidates` who leads cluster `expected` (0 for any) and returns a connection there and the cluster's id, as the first says that
/// knows.
async fn find_leader<'a>(
    dialer: &Dialer,
    candidates: impl Iterator<Item = &'a String>,
    expected: u64,
    left: Duration,
) -> Result<(Link, u64), Error> {
    let time = MEMBERS_MAX.min(left);
    let mut asked: FuturesUnordered<_> = candidates
        .map(|address| async move { link_by(dialer, address, members_by(dialer, address, expected, time).await?).await })
        .collect();
    let mut last = Error::Pd {
        kind: PdError::Other,
        message: "no endpoint was given".into(),
    };
    while let Some(answer) = asked.next().await {
        match answer {
            Ok(found) => return Ok(found),
            // What will not pass is the better reason.
            Err(error) if last.hint() != Hint::Configuration => last = error,
            Err(_) => {}
        }
    }
    Err(last)
}

/// What one member tells of all.
async fn members_by(dialer: &Dialer, address: &str, expected: u64, time: Duration) -> Result<pdpb::GetMembersResponse, Error> {
    let mut client = PdClient::new(net::to_pd(dialer, address)?);
    let asked = client.get_members(pdpb::GetMembersRequest {
        header: Some(Default::default()),
    });
    let answer = tokio::time::timeout(time, asked).await;
    let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out while asking for the PD leader")));
    let answer = answer.map_err(|status| Error::rpc(address, status))?.into_inner();
    let cluster_id = answer.header.as_ref().map_or(0, |header| header.cluster_id);
    check_header(
        answer.header.as_ref(),
        address,
        if expected == 0 { cluster_id } else { expected },
    )?;
    Ok(answer)
}

/// Where the leader is, if there is one.
fn leader_urls(told: &pdpb::GetMembersResponse) -> Option<&Vec<String>> {
    let leader = told.leader.as_ref()?;
    Some(&leader.client_urls).filter(|urls| !urls.is_empty())
}

/// A connection to the leader, and the cluster's id, as the member at `address` told.
async fn link_by(dialer: &Dialer, address: &str, told: pdpb::GetMembersResponse) -> Result<(Link, u64), Error> {
    let urls = leader_urls(&told).ok_or_else(|| Error::Pd {
        kind: PdError::Other,
        message: "PD has no leader: a majority of its members must be up and connected".into(),
    })?;
    let url = reachable_url(dialer, urls, address).await;
    let channel = net::to_pd(dialer, &url)?;
    let link = Link {
        url,
        client: PdClient::new(channel.clone()),
        has_tso_frames: told.leader.is_some_and(|leader| leader.ferrite_tso_frames),
        keyspaces: KeyspaceClient::new(channel),
        members: told.members.into_iter().flat_map(|member| member.client_urls).collect(),
    };
    Ok((link, told.header.map_or(0, |header| header.cluster_id)))
}

/// The first advertised URL that can be reached; else `answered`, which just was: a port may be forwarded from elsewhere.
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
        // PD has no kind of its own for an unknown store; other clients go by this text too.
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

fn any_region(answer: pdpb::GetRegionResponse) -> Option<pdpb::Region> {
    let pdpb::GetRegionResponse {
        region,
        leader,
        down_peers,
        pending_peers,
        buckets,
        ..
    } = answer;
    Some(pdpb::Region {
        region,
        leader,
        down_peers,
        pending_peers,
        buckets,
    })
}

fn led_region(answer: pdpb::GetRegionResponse) -> Option<pdpb::Region> {
    any_region(answer).filter(|region| region.region.is_some() && region.leader.as_ref().is_some_and(|leader| leader.id != 0))
}

/// An answer of PD: always with a header.
pub(crate) trait Answer {
    fn header(&self) -> Option<&pdpb::ResponseHeader>;
}

macro_rules! answers {
    ($($type:ty),* $(,)?) => {
        $(impl Answer for $type {
            fn header(&self) -> Option<&pdpb::ResponseHeader> {
                self.header.as_ref()
            }
        })*
    };
}
answers!(
    pdpb::GetMembersResponse,
    pdpb::GetAllStoresResponse,
    pdpb::UpdateServiceGcSafePointResponse,
    pdpb::UpdateServiceSafePointV2Response,
    pdpb::GetStoreResponse,
    pdpb::GetRegionResponse,
    pdpb::ScanRegionsResponse,
    pdpb::SplitRegionsResponse,
    pdpb::GetGcSafePointResponse,
    pdpb::UpdateGcSafePointResponse,
    pdpb::UpdateGcSafePointV2Response,
    pdpb::GetAllKeyspacesGcStatesResponse,
    keyspacepb::LoadKeyspaceResponse,
);
