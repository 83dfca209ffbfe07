//! Keeps a connection to the PD leader, follows its changes, and retries requests to it.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::{MonoTime, runtime};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use proto::ferrite_clock::clock_client::ClockClient;
use proto::keyspacepb::keyspace_client::KeyspaceClient;
use proto::pdpb;
use proto::pdpb::pd_client::PdClient;
use tls::{Channel, Dialer};
use tonic::{Code, Response, Status};

use super::discovery::{self, Leader, fetch_members, leader_urls};
use super::response::{PdResponse, check_header};
use crate::call::{Call, Seeds};
use crate::error::{PdError, is_rejection, was_not_sent};
use crate::metrics::RequestOutcome;
use crate::relay::{CHECK_AFTER, CHECK_INTERVAL, Path, probe};
use crate::request::Command;
use crate::retry::Cause;
use crate::{Error, Hint, net, simulator};

/// The timeout of a `GetMembers` request.
const MEMBERS_MAX: Duration = Duration::from_secs(2);
/// How long to wait for the other endpoints' cluster IDs after the first response. Without this check, a race would choose
/// between two clusters.
const OTHERS_MAX: Duration = Duration::from_millis(100);
/// A request that is pending for [`CHECK_AFTER`] checks for a new leader, because a hung or partitioned member returns no error.
/// This is the interval between such checks, which all pending requests share.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The state shared by all clones of a [`Pd`](super::Pd).
pub(crate) struct Shared {
    seeds: Vec<String>,
    /// Goes through the entry port of `link`, if that is one.
    pub dialer: Dialer,
    /// For the search for the leader, which asks the endpoints themselves.
    direct: Dialer,
    pub(super) deadline: Duration,
    pub(super) cluster_id: u64,
    pub(super) is_tikv: bool,
    /// `None` in the simulator.
    link: RwLock<Option<Arc<Link>>>,
    /// The time of the last leader check. The lock is held during discovery, so that only one caller performs it.
    looking: tokio::sync::Mutex<MonoTime>,
    /// Set during a check of the path to the leader, and during the pause after it.
    is_checking_path: AtomicBool,
    pub(super) allows_store_relays: AtomicBool,
    pub(super) jitter: Seeds,
}

/// A connection to the member that was the leader when it was opened, or to a member that relays to it.
pub(crate) struct Link {
    /// The first hop of `path`.
    pub url: String,
    pub path: Path,
    pub client: PdClient<Channel>,
    /// True if the member serves timestamps over plain frames in addition to gRPC.
    pub has_tso_frames: bool,
    /// True once the member has rejected `BatchScanRegions`.
    pub(super) lacks_batch_scan: AtomicBool,
    /// True if `url` is an entry port, which stands for the leader and relays the requests to stores.
    is_entry: bool,
    pub(super) clock: ClockClient<Channel>,
    pub(super) keyspaces: KeyspaceClient<Channel>,
    members: Vec<String>,
}

impl Link {
    fn new(dialer: &Dialer, path: Path, reply: pdpb::GetMembersResponse) -> Result<Link, Error> {
        let url = path.first_hop().clone();
        let is_entry = reply.leader.as_ref().is_some_and(|leader| leader.ferrite_is_entry);
        let channel = net::to_pd(&dialer.with_entry(is_entry.then_some(url.as_str())), &url, path.is_relayed())?;
        Ok(Link {
            url,
            path,
            is_entry,
            client: PdClient::new(channel.clone()),
            lacks_batch_scan: AtomicBool::new(false),
            has_tso_frames: reply.leader.is_some_and(|leader| leader.ferrite_tso_frames),
            clock: ClockClient::new(channel.clone()),
            keyspaces: KeyspaceClient::new(channel),
            members: reply.members.into_iter().flat_map(|member| member.client_urls).collect(),
        })
    }

    /// If no advertised URL is reachable, the address that has responded may be a forwarded port of the leader.
    fn to_leader(dialer: &Dialer, leader: Leader) -> Result<Link, Error> {
        let path = leader.path.clone().unwrap_or_else(|| {
            tracing::warn!(
                advertised = ?leader.urls(),
                used = leader.named_by,
                "the placement driver's advertised URLs cannot be reached"
            );
            Path::direct(leader.named_by.clone())
        });
        Link::new(dialer, path, leader.reply)
    }

    fn entry(&self) -> Option<&str> {
        self.is_entry.then_some(self.url.as_str())
    }
}

impl Shared {
    pub(super) async fn connect(dialer: Dialer, endpoints: &[impl AsRef<str>], deadline: Duration) -> Result<Shared, Error> {
        if simulator::current().is_some() {
            return Ok(Shared::simulated(dialer, deadline));
        }
        let seeds: Vec<String> = endpoints
            .iter()
            .map(|endpoint| net::url(&dialer, endpoint.as_ref()))
            .collect();
        let jitter = Seeds::new(runtime::random(), Arc::default());
        let mut call = Call::begin(deadline, &jitter);
        let mut broken = None;
        let (link, cluster_id) = loop {
            call.on_try();
            let found = find_leader(&dialer, &seeds, 0, call.left()).await;
            match found.map_err(|error| prefer_broken(error, &mut broken)) {
                Ok(found) => break found,
                Err(error @ (Error::BadAddress { .. } | Error::WrongCluster { .. } | Error::Tls { .. })) => return Err(error),
                Err(error) if error.is_not_pd() => return Err(error),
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
            if let Err(error @ Error::WrongCluster { .. }) = reply.map_err(Error::from) {
                return Err(error);
            }
        }
        Ok(Shared {
            seeds,
            dialer: dialer.with_entry(link.entry()),
            direct: dialer,
            deadline,
            cluster_id,
            // The PD of every Ferrite release offers timestamps in frames, and TiKV's does not.
            is_tikv: !link.has_tso_frames,
            link: RwLock::new(Some(Arc::new(link))),
            looking: Default::default(),
            is_checking_path: AtomicBool::new(false),
            allows_store_relays: AtomicBool::new(false),
            jitter,
        })
    }

    fn simulated(dialer: Dialer, deadline: Duration) -> Shared {
        Shared {
            seeds: Vec::new(),
            dialer: dialer.clone(),
            direct: dialer,
            deadline,
            cluster_id: 0,
            is_tikv: false,
            link: RwLock::new(None),
            looking: Default::default(),
            is_checking_path: AtomicBool::new(false),
            allows_store_relays: AtomicBool::new(false),
            jitter: Seeds::new(runtime::now().0, Arc::default()),
        }
    }

    pub fn link(&self) -> Arc<Link> {
        let link = self.link.read().clone();
        link.expect("the simulator runs only the calls that `simulator::Simulator` serves")
    }

    pub fn leader_url(&self) -> String {
        self.link.read().as_ref().map(|link| link.url.clone()).unwrap_or_default()
    }

    fn switch_to(&self, link: Link) {
        let mut current = self.link.write();
        self.dialer.set_entry(link.entry());
        *current = Some(Arc::new(link));
    }

    pub fn header(&self) -> pdpb::RequestHeader {
        pdpb::RequestHeader {
            cluster_id: self.cluster_id,
            caller_component: proto::CLIENT_COMPONENT.to_owned(),
            ..Default::default()
        }
    }

    /// Sends a request to the leader, and retries transport failures and transient PD errors.
    pub(super) async fn ask<A: PdResponse, F, Fut>(self: &Arc<Self>, call: &mut Call, request: F) -> Result<A, Error>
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
    pub(super) async fn ask_once<A: PdResponse, F, Fut>(self: &Arc<Self>, call: &mut Call, request: F) -> Result<A, Error>
    where
        F: Fn(&Link, pdpb::RequestHeader) -> Fut,
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        loop {
            let link = self.link();
            call.on_try();
            let counted = self.jitter.counters.begin(Command::PD);
            let response = runtime::timeout(call.left(), self.wait_while_leading(&link, request(&link, self.header()))).await;
            counted.end(match &response {
                Ok(Ok(_)) => RequestOutcome::Ok,
                Ok(Err(status)) if is_rejection(status) => RequestOutcome::Refused,
                Ok(Err(_)) => RequestOutcome::Failed,
                Err(_) => RequestOutcome::Deadline,
            });
            let Ok(response) = response else {
                // Its deadline may have been too short to start a check.
                self.maybe_check_path(&link);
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

    /// Waits for a response, and fails early if the member loses its leadership or the path to it changes.
    pub async fn wait_while_leading<A>(
        self: &Arc<Self>,
        asked: &Arc<Link>,
        response: impl Future<Output = Result<A, Status>>,
    ) -> Result<A, Status> {
        if asked.path.is_relayed() {
            self.maybe_check_path(asked);
        }
        let mut response = pin!(response);
        if let Ok(response) = runtime::timeout(CHECK_AFTER, &mut response).await {
            return response;
        }
        let replaced = async {
            loop {
                self.maybe_check_path(asked);
                if self.is_replaced(asked).await {
                    break;
                }
                runtime::sleep(LEADER_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            response = response => response,
            () = replaced => Err(Status::unavailable("the PD leader changed")),
        }
    }

    /// Looks for a better path than that of `link` in the background, unless that has just been done.
    fn maybe_check_path(self: &Arc<Self>, link: &Arc<Link>) {
        if link.is_entry
            || (link.members.len() < 2 && !link.path.is_relayed())
            || self.is_checking_path.swap(true, Ordering::Relaxed)
        {
            return;
        }
        let (shared, link) = (self.clone(), link.clone());
        runtime::spawn(async move {
            let pause = runtime::sleep(CHECK_INTERVAL);
            if let Some((path, reply)) = probe::check_pd(&shared.direct, shared.cluster_id, &link.path, &link.members).await
                && path != link.path
                && Arc::ptr_eq(&link, &shared.link())
                && let Ok(link) = Link::new(&shared.direct, path, reply)
            {
                shared.switch_to(link);
            }
            pause.await;
            shared.is_checking_path.store(false, Ordering::Relaxed);
        });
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
                let reply = fetch_members(&self.direct, address, self.cluster_id, MEMBERS_MAX).await;
                (address, reply)
            })
            .collect();
        let mut without_news = 0;
        // Stop waiting for unresponsive members once a majority has reported no new leader.
        while without_news <= candidates.len() / 2
            && let Some((address, reply)) = responses.next().await
        {
            match reply {
                Ok(reply) if leader_urls(&reply).is_some_and(|urls| !urls.contains(&asked.path.target)) => {
                    let leader = discovery::locate(&self.direct, address, reply).await;
                    match leader
                        .map_err(Error::from)
                        .and_then(|leader| Link::to_leader(&self.direct, leader))
                    {
                        Ok(link) if link.path != asked.path => {
                            self.switch_to(link);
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
            match find_leader(&self.direct, &self.candidates(failed), self.cluster_id, left).await {
                Ok((link, _)) => self.switch_to(link),
                Err(error) => tracing::debug!(error = %base::log::chain(&error), "find the placement driver's leader"),
            }
        };
        // The timeout includes the wait for the lock. The caller reports an expired deadline.
        let _in_time = runtime::timeout(left, looked).await;
    }

    /// Returns the addresses of known members and the configured endpoints.
    fn candidates(&self, known: &Link) -> Vec<String> {
        let distinct = BTreeSet::from_iter(known.members.iter().chain(&self.seeds));
        distinct.into_iter().cloned().collect()
    }
}

/// Returns a connection to the leader of cluster `expected` (0 for any), and the cluster ID.
async fn find_leader(dialer: &Dialer, candidates: &[String], expected: u64, left: Duration) -> Result<(Link, u64), Error> {
    let found = discovery::find_leader(dialer, candidates, expected, MEMBERS_MAX.min(left)).await;
    let leader = found.map_err(|misses| {
        // Prefer a permanent error as the cause. Another server's port ranks lowest, because the other endpoints may recover.
        let rank = |error: &Error| (!error.is_not_pd(), error.hint() == Hint::Configuration);
        let worst = misses.into_iter().map(Error::from).max_by_key(rank);
        worst.unwrap_or_else(|| Error::Pd {
            kind: PdError::Other,
            message: "no endpoint was given".into(),
        })
    })?;
    let cluster_id = leader.cluster_id;
    Ok((Link::to_leader(dialer, leader)?, cluster_id))
}

fn unreachable(endpoints: &[String], waited: Duration, over: Error) -> Error {
    let last = match over {
        Error::DeadlineExceeded { last, .. } => last.map(|last| Box::new(with_tls_advice(*last))),
        other => Some(Box::new(other)),
    };
    Error::PdUnreachable {
        endpoints: endpoints.join(", "),
        waited,
        last,
    }
}

/// Replaces a timeout with the `broken` connection of the attempt before, because the last attempt may have had little time.
fn prefer_broken(error: Error, broken: &mut Option<(String, Status)>) -> Error {
    match (&error, &*broken) {
        (Error::Rpc { status, .. }, Some((address, earlier))) if status.code() == Code::DeadlineExceeded => {
            return Error::rpc(address, earlier.clone());
        }
        (Error::Rpc { address, status }, _) if has_broken(status) => *broken = Some((address.to_string(), (**status).clone())),
        _ => *broken = None,
    }
    error
}

fn has_broken(status: &Status) -> bool {
    std::error::Error::source(status).is_some() && !was_not_sent(status)
}

/// Mentions TLS if a server accepts plaintext connections and then breaks them, like one that expects a handshake.
fn with_tls_advice(error: Error) -> Error {
    match error {
        Error::Rpc { address, status } if address.starts_with("http://") && has_broken(&status) => {
            let advice = "if the cluster uses TLS, set the client options `ca`, `cert` and `key` (`tls` in Rust)";
            let mut advised = Status::new(status.code(), format!("{}; {advice}", status.message()));
            advised.set_source(Arc::new(*status));
            Error::rpc(&address, advised)
        }
        other => other,
    }
}
