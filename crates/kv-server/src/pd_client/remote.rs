//! The gRPC client of PD. It finds the leader, sends requests to it and keeps a region heartbeat stream open.
//!
//! If only other members reach the leader, one of them relays all of this ([`client::relay`]).

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{ClusterId, MonoTime, RegionId, Ts};
use client::discovery::{self, Miss};
use client::relay::{CHECK_AFTER, CHECK_INTERVAL, Path, probe};
use futures::{FutureExt as _, StreamExt};
use parking_lot::Mutex;
use pd::cluster::outbox::BATCH_MAX;
use pd::wire::operator_of_wire;
use pd::{ClusterRequest, RegionInfo, Reply, Request};
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::*;
use tls::Dialer;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;
use tracing::{info, warn};

use super::heartbeats::Heartbeats;
use super::rpcs::{CallError, call, call_tikv, check, of_header};
use super::tso_stream::TsoStream;
use super::{
    BACKOFF_MAX, BACKOFF_MIN, Error, Failure, NO_LEADER, PdEvent, PdEventHandler, TIMED_OUT, is_delay, retry, unsupported,
};

/// The timeout of a first attempt. The caller's deadline limits all attempts together.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for asking one endpoint for the leader. It is short, so that a dead member does not use up the time for a
/// failover.
const FIND_TIMEOUT: Duration = Duration::from_millis(700);
/// Longer, so that a silent leader counts as a delay and not as a failed connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The keepalive interval and timeout. They are short, so that an unreachable former leader does not keep region heartbeats from
/// its successor.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest pause between attempts to open the heartbeat stream. A new leader lacks this store's routes until one succeeds.
const REOPEN_PAUSE_MAX: Duration = Duration::from_millis(300);

const PATH_CHANGED: &str = "the path to PD's leader changed";

/// A connection to PD that follows its leader.
pub struct Remote {
    cluster: ClusterId,
    /// Whether the leader that was found last is TiKV's PD.
    is_tikv: AtomicBool,
    dialer: Dialer,
    /// The configured URLs. They are never dropped, because they may be DNS names that stay valid when all members are replaced.
    configured: Vec<String>,
    leader: Mutex<Leader>,
    /// Held during a search for the leader, so that the requests that failed together share one new connection.
    search: tokio::sync::Mutex<()>,
    heartbeats: Arc<Heartbeats>,
    /// The path of the latest connection. It changes only while `leader` is locked.
    path: watch::Sender<Path>,
    /// Requests a check of that path.
    doubt: Arc<Notify>,
    /// When the first request since the last response was sent.
    unanswered_since: Mutex<Option<MonoTime>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

struct Leader {
    /// The known URLs of the members.
    endpoints: Vec<String>,
    /// `None` after a failure, until the leader is found again.
    connection: Option<Arc<Connection>>,
}

struct Connection {
    path: Path,
    channel: Channel,
    /// An idle stream. A request takes it, so a response cannot reach another request.
    tso: Mutex<Option<TsoStream>>,
}

impl Connection {
    fn new(path: Path, channel: Channel) -> Arc<Connection> {
        let tso = Mutex::default();
        Arc::new(Connection { path, channel, tso })
    }
}

impl Remote {
    pub async fn connect(
        endpoints: &[String],
        expected: Option<ClusterId>,
        dialer: &Dialer,
        on_pd_event: PdEventHandler,
        deadline: MonoTime,
    ) -> Result<Arc<Remote>, Error> {
        let endpoints: Vec<String> = endpoints.iter().map(|endpoint| dialer.url(endpoint)).collect();
        let found = retry(
            deadline,
            || endpoints.join(", "),
            || find_leader(&endpoints, dialer, expected),
        )
        .await?;
        Ok(Remote::new(found, endpoints, dialer, on_pd_event))
    }

    /// Makes one attempt to connect, and ignores PD's notifications.
    pub async fn try_connect(endpoint: &str, expected: Option<ClusterId>, dialer: &Dialer) -> Option<Arc<Remote>> {
        let endpoints = vec![dialer.url(endpoint)];
        let found = find_leader(&endpoints, dialer, expected).await.ok()?;
        Some(Remote::new(found, endpoints, dialer, Arc::new(|_| {})))
    }

    fn new(found: Found, endpoints: Vec<String>, dialer: &Dialer, on_pd_event: PdEventHandler) -> Arc<Remote> {
        let leader = Mutex::new(Leader {
            endpoints: found.endpoints,
            connection: Some(found.connection.clone()),
        });
        let heartbeats = Arc::<Heartbeats>::default();
        let remote = Arc::new(Remote {
            cluster: found.cluster,
            is_tikv: found.is_tikv.into(),
            dialer: dialer.clone(),
            configured: endpoints,
            leader,
            search: tokio::sync::Mutex::default(),
            heartbeats,
            path: watch::Sender::new(found.connection.path.clone()),
            doubt: Arc::default(),
            unanswered_since: Mutex::default(),
            tasks: Mutex::default(),
        });
        // The tasks hold weak references, so that dropping the client stops them.
        let task = send_heartbeats(Arc::downgrade(&remote), remote.heartbeats.clone(), on_pd_event);
        let checks = check_paths(Arc::downgrade(&remote), remote.path.subscribe(), remote.doubt.clone());
        *remote.tasks.lock() = vec![tokio::spawn(task), tokio::spawn(checks)];
        remote
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub fn is_tikv(&self) -> bool {
        self.is_tikv.load(Ordering::Relaxed)
    }

    pub fn is_relayed(&self) -> bool {
        self.path.borrow().is_relayed()
    }

    pub fn unanswered_for(&self) -> Duration {
        self.unanswered_since
            .lock()
            .map_or(Duration::ZERO, |since| MonoTime::now().since(since))
    }

    pub fn region_heartbeat(&self, info: RegionInfo) {
        self.heartbeats.push(info);
    }

    /// Makes one attempt at a request that began at `started`. Later attempts wait longer, because PD's disks may be slow.
    pub async fn request_pd(&self, request: Request, started: MonoTime) -> Result<Reply, Failure> {
        self.unanswered_since.lock().get_or_insert_with(MonoTime::now);
        let connection = self.unless_path_changes(pin!(self.connection())).await?;
        self.unless_path_changes(pin!(self.send(&connection, request, started))).await
    }

    /// Has the path checked while `work` is slow, and gives up on it once there is another one.
    async fn unless_path_changes<T>(&self, mut work: impl Future<Output = Result<T, Failure>> + Unpin) -> Result<T, Failure> {
        let mut paths = self.path.subscribe();
        if let Ok(outcome) = tokio::time::timeout(CHECK_AFTER, &mut work).await {
            return outcome;
        }
        loop {
            self.doubt.notify_one();
            tokio::select! {
                biased;
                outcome = &mut work => return outcome,
                _ = paths.changed() => return Err(Failure::Transient(PATH_CHANGED.to_owned())),
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    async fn send(&self, connection: &Arc<Connection>, request: Request, started: MonoTime) -> Result<Reply, Failure> {
        let client = connection.channel.clone();
        if matches!(request, Request::Cluster(ClusterRequest::StoreHeartbeat(_))) {
            self.refresh_members(PdClient::new(client.clone())).await;
        }
        let timeout = match request {
            // Its callers have no time for a wasted attempt. Keepalives detect a dead leader, and a deposed one responds.
            Request::Tso { .. } => super::PD_TIMEOUT,
            _ => ATTEMPT_TIMEOUT.max(4 * MonoTime::now().since(started)),
        };
        let attempt = async {
            match request {
                Request::Tso { count } => self.timestamps(connection, count).await,
                other if self.is_tikv() => call_tikv(client, self.header(), other).await,
                other => call(client, self.header(), other).await,
            }
        };
        let outcome = tokio::time::timeout(timeout, attempt).await;
        let outcome = outcome.unwrap_or_else(|_| Err(CallError::Status(Status::deadline_exceeded(TIMED_OUT))));
        if !matches!(&outcome, Err(CallError::Status(status)) if status.code() != tonic::Code::ResourceExhausted) {
            *self.unanswered_since.lock() = None;
        }
        outcome.map_err(|error| match error {
            CallError::Header(error) => Failure::Permanent(of_header(error)),
            CallError::Status(status) => {
                self.forget(connection);
                Failure::Transient(status.message().to_owned())
            }
        })
    }

    /// Keeps one stream open, because atomic batches request timestamps all the time.
    async fn timestamps(&self, connection: &Connection, count: u32) -> Result<Reply, CallError> {
        let request = TsoRequest {
            header: Some(self.header()),
            count,
            ..TsoRequest::default()
        };
        let idle = connection.tso.lock().take();
        let (stream, response) = TsoStream::request(idle, connection.channel.clone(), request).await?;
        check(response.header)?;
        *connection.tso.lock() = Some(stream);
        let timestamp = response.timestamp.unwrap_or_default();
        Ok(Reply::Timestamps {
            last: Ts(((timestamp.physical as u64) << Ts::LOGICAL_BITS) + timestamp.logical as u64),
            count: response.count,
        })
    }

    /// Refreshes the member list. Membership can change without a leader change, until none of the known members is left.
    async fn refresh_members(&self, mut leader: PdClient<Channel>) {
        let response = tokio::time::timeout(FIND_TIMEOUT, leader.get_members(GetMembersRequest::default())).await;
        let Ok(Ok(response)) = response else { return };
        let response = response.into_inner();
        if response.header.is_some_and(|header| header.cluster_id == self.cluster.0) && !response.members.is_empty() {
            self.leader.lock().endpoints = response.members.into_iter().flat_map(|member| member.client_urls).collect();
        }
    }

    /// Returns the known URLs of the members, for error messages.
    pub fn endpoints(&self) -> Vec<String> {
        self.leader.lock().endpoints.clone()
    }

    fn header(&self) -> RequestHeader {
        RequestHeader {
            cluster_id: self.cluster.0,
            caller_component: proto::CLIENT_COMPONENT.to_owned(),
            ..RequestHeader::default()
        }
    }

    /// Returns the cached connection to the leader, or finds the leader.
    async fn connection(&self) -> Result<Arc<Connection>, Failure> {
        if let Some(connection) = self.leader.lock().connection.clone() {
            return Ok(connection);
        }
        let _searching = self.search.lock().await;
        let mut endpoints = {
            let leader = self.leader.lock();
            match &leader.connection {
                Some(connection) => return Ok(connection.clone()),
                None => leader.endpoints.clone(),
            }
        };
        let others: Vec<String> = self
            .configured
            .iter()
            .filter(|url| !endpoints.contains(url))
            .cloned()
            .collect();
        endpoints.extend(others);
        let found = find_leader(&endpoints, &self.dialer, Some(self.cluster)).await?;
        self.leader.lock().endpoints = found.endpoints;
        self.is_tikv.store(found.is_tikv, Ordering::Relaxed);
        self.switch_to(found.connection.clone());
        Ok(found.connection)
    }

    fn switch_to(&self, connection: Arc<Connection>) {
        let (mut leader, path) = (self.leader.lock(), &connection.path);
        if *self.path.borrow() != *path {
            let old = self.path.send_replace(path.clone());
            match &path.relay {
                Some(relay) => warn!(
                    leader = path.target,
                    relay, "cannot reach PD's leader; another member relays the requests"
                ),
                None if old.is_relayed() => info!(leader = path.target, "reached PD's leader directly again"),
                None => {}
            }
        }
        leader.connection = Some(connection);
    }

    /// Makes the next request search for the leader, unless `failed` has already been replaced.
    fn forget(&self, failed: &Arc<Connection>) {
        self.leader.lock().connection.take_if(|current| Arc::ptr_eq(current, failed));
    }

    /// Switches to a better path if there is one.
    async fn check_path(&self) {
        let (path, members) = (self.path.borrow().clone(), self.endpoints());
        // A direct path that delivers other responses is only slow.
        let is_in_doubt = || *self.path.borrow() == path && (path.is_relayed() || self.unanswered_since.lock().is_some());
        if is_in_doubt()
            && let Some((found, _)) = probe::check_pd(&self.dialer, self.cluster.0, &path, &members).await
            && found != path
            && let Ok(connection) = dial(found, &self.dialer).await
            && is_in_doubt()
        {
            self.switch_to(connection);
        }
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.tasks.lock().iter().for_each(JoinHandle::abort);
    }
}

/// Checks the path while it is in doubt or has a relay, until the client is dropped.
async fn check_paths(remote: Weak<Remote>, mut paths: watch::Receiver<Path>, doubt: Arc<Notify>) {
    loop {
        tokio::select! {
            () = doubt.notified() => {}
            () = paths.wait_for(Path::is_relayed).map(drop) => {}
        }
        let pause = tokio::time::sleep(CHECK_INTERVAL);
        let Some(link) = remote.upgrade() else { return };
        link.check_path().await;
        drop(link);
        pause.await;
    }
}

struct Found {
    cluster: ClusterId,
    is_tikv: bool,
    /// All members' URLs.
    endpoints: Vec<String>,
    connection: Arc<Connection>,
}

/// Finds the leader, and connects to it.
async fn find_leader(endpoints: &[String], dialer: &Dialer, expected: Option<ClusterId>) -> Result<Found, Failure> {
    let found = discovery::find_leader(dialer, endpoints, expected.map_or(0, |cluster| cluster.0), FIND_TIMEOUT).await;
    let leader = found.map_err(failure_of)?;
    // Without a path, the attempt gives the reason.
    let path = leader.path.clone().unwrap_or_else(|| Path::direct(leader.urls()[0].clone()));
    let dialled = tokio::time::timeout(FIND_TIMEOUT, dial(path, dialer)).await;
    let connection = dialled
        .unwrap_or_else(|_| Err(TIMED_OUT.to_owned()))
        .map_err(Failure::Transient)?;
    // Keep the endpoint that worked, in case the advertised addresses are unreachable.
    let members = leader.reply.members.into_iter().flat_map(|member| member.client_urls);
    Ok(Found {
        cluster: ClusterId(leader.cluster_id),
        // Ferrite's PD always offers timestamps in frames.
        is_tikv: !leader.reply.leader.is_some_and(|leader| leader.ferrite_tso_frames),
        endpoints: Vec::from_iter(BTreeSet::from_iter(members.chain([leader.named_by]))),
        connection,
    })
}

/// Another cluster may have reused an address, so a wrong cluster is a permanent failure only if all endpoints have one.
fn failure_of(misses: Vec<Miss>) -> Failure {
    let failure = |miss| match miss {
        Miss::TimedOut { .. } => Failure::Transient(TIMED_OUT.to_owned()),
        Miss::NoLeader => Failure::Transient(NO_LEADER.to_owned()),
        Miss::Failed(client::Error::WrongCluster { expected, actual, .. }) => Failure::Permanent(Error::WrongCluster {
            expected: ClusterId(expected),
            found: ClusterId(actual),
        }),
        Miss::Failed(error) => Failure::Transient(base::log::chain(&error).to_string()),
    };
    // A member that is down must not hide one that is worth waiting for.
    let rank = |failure: &Failure| match failure {
        Failure::Permanent(_) => None,
        Failure::Transient(reason) => Some(is_delay(reason)),
    };
    let worst = misses.into_iter().map(failure).max_by_key(rank);
    worst.unwrap_or_else(|| Failure::Transient("no endpoint is given".to_owned()))
}

async fn dial(path: Path, dialer: &Dialer) -> Result<Arc<Connection>, String> {
    let endpoint = dialer.pd_endpoint(path.first_hop(), path.is_relayed());
    let endpoint = endpoint
        .map_err(|error| error.to_string())?
        .tcp_nodelay(true)
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    dialer
        .connect(endpoint)
        .await
        .map(|channel| Connection::new(path, channel))
        .map_err(|error| tls::explain_error(&error).unwrap_or_else(|| base::log::chain(&error).to_string()))
}

/// Keeps a heartbeat stream open until the client is dropped.
async fn send_heartbeats(remote: Weak<Remote>, heartbeats: Arc<Heartbeats>, on_pd_event: PdEventHandler) {
    let mut backoff = BACKOFF_MIN;
    loop {
        let Some(link) = remote.upgrade() else { return };
        let (header, mut paths, connection) = (link.header(), link.path.subscribe(), link.connection().await);
        // TiKV's PD sends no receipts, so a store that waited for one would never send its second batch.
        let has_receipts = !link.is_tikv();
        drop(link);
        let reason = match connection {
            Ok(connection) => {
                let (opened, client) = (MonoTime::now(), PdClient::new(connection.channel.clone()));
                let status = tokio::select! {
                    status = run_stream(client, header, has_receipts, &heartbeats, &on_pd_event) => status,
                    _ = paths.wait_for(|path| *path != connection.path) => Status::unavailable(PATH_CHANGED),
                };
                if MonoTime::now().since(opened) > BACKOFF_MAX {
                    backoff = BACKOFF_MIN;
                }
                let Some(link) = remote.upgrade() else { return };
                link.forget(&connection);
                status.message().to_owned()
            }
            Err(Failure::Permanent(error)) => error.to_string(),
            Err(Failure::Transient(reason)) => reason,
        };
        tracing::debug!(reason, "reopening the heartbeat stream");
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(REOPEN_PAUSE_MAX);
    }
}

/// Sends heartbeats and passes the responses to `on_pd_event` until the stream breaks.
async fn run_stream(
    mut client: PdClient<Channel>,
    header: RequestHeader,
    has_receipts: bool,
    heartbeats: &Heartbeats,
    on_pd_event: &PdEventHandler,
) -> Status {
    let ((sender, receiver), receipts) = (mpsc::channel(BATCH_MAX), Notify::new());
    // A new PD leader may know nothing about the regions.
    heartbeats.expedite(RegionId::default());
    on_pd_event(PdEvent::ReportAllRegions);
    let send = heartbeats.send(sender, header, has_receipts.then_some(&receipts));
    let receive = async {
        // Sending must not wait for this: Go servers send their response headers only with the first reply.
        let mut responses = match client.region_heartbeat(ReceiverStream::new(receiver)).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => return status,
        };
        loop {
            match responses.next().await {
                Some(Ok(RegionHeartbeatResponse {
                    ferrite_receipt: Some(receipt),
                    ..
                })) => {
                    heartbeats.on_receipt(receipt);
                    receipts.notify_one();
                }
                Some(Ok(response)) => {
                    heartbeats.expedite(RegionId(response.region_id));
                    on_heartbeat_response(response, on_pd_event);
                }
                Some(Err(status)) => return status,
                None => return Status::unavailable("the heartbeat stream ended"),
            }
        }
    };
    tokio::select! {
        () = send => Status::unavailable("the heartbeat stream closed"),
        status = receive => status,
    }
}

fn on_heartbeat_response(response: RegionHeartbeatResponse, on_pd_event: &PdEventHandler) {
    let region = RegionId(response.region_id);
    if !region.is_some() {
        return on_pd_event(PdEvent::ReportAllRegions);
    }
    if let Some(error) = response.header.as_ref().and_then(|header| header.error.as_ref()) {
        tracing::debug!(region_id = region.0, error = error.message, "region heartbeat was rejected");
        return;
    }
    match (operator_of_wire(&response), response.target_peer) {
        (Some(operator), leader) => {
            let dispatch = pd::Dispatch {
                region,
                epoch: response.region_epoch.unwrap_or_default(),
                leader: leader.unwrap_or_default(),
                operator,
                is_balancing: response.ferrite_is_balancing,
            };
            super::deliver(dispatch, on_pd_event)
        }
        (None, None) => on_pd_event(PdEvent::ReportRegion(region)),
        // Another heartbeat would only return the same operator again.
        (None, Some(_)) => unsupported::log_for_region(&response),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use test_pd::{TestPd, must_bootstrap};

    #[tokio::test]
    async fn heartbeats_do_not_wait_for_response_headers() {
        let (received, mut receipts) = mpsc::channel(1);
        let withhold_headers = move |body: axum::body::Body| async move {
            let first = body.into_data_stream().next().await;
            received.send(first.is_some()).await.unwrap();
            std::future::pending::<()>().await
        };
        let port = net::listen::bind(([127, 0, 0, 1], 0).into(), "--pd-addr").unwrap();
        let pd = net::listen::serve(port, axum::Router::new().fallback(withhold_headers), 1, None).unwrap();
        let client = PdClient::connect(format!("http://{}", pd.address)).await.unwrap();
        let (heartbeats, on_pd_event): (Heartbeats, PdEventHandler) = (Heartbeats::default(), Arc::new(|_| {}));
        heartbeats.push(RegionInfo::default());
        tokio::select! {
            status = run_stream(client, RequestHeader::default(), false, &heartbeats, &on_pd_event) => panic!("{status}"),
            receipt = tokio::time::timeout(Duration::from_secs(20), receipts.recv()) => assert_eq!(receipt, Ok(Some(true))),
        }
    }

    /// A store must also learn of membership changes that happen without a leader change.
    #[tokio::test]
    async fn heartbeats_refresh_members_and_configured_endpoints_are_kept() {
        const GONE: &str = "http://127.0.0.1:1";
        let pd = TestPd::start().await;
        must_bootstrap(&mut pd.client().await).await;
        let (configured, deadline) = ([pd.address.to_string()], MonoTime::now() + Duration::from_secs(20));
        let remote = Remote::connect(&configured, None, &Dialer::plain(), Arc::new(|_| {}), deadline).await;
        let remote = remote.expect("it listens");

        remote.leader.lock().endpoints = vec![GONE.to_owned()];
        let _answer = remote
            .request_pd(ClusterRequest::StoreHeartbeat(StoreStats::default()).into(), MonoTime::now())
            .await;
        assert_ne!(remote.endpoints(), [GONE]);

        *remote.leader.lock() = Leader {
            endpoints: vec![GONE.to_owned()],
            connection: None,
        };
        assert!(remote.request_pd(Request::IsBootstrapped, MonoTime::now()).await.is_ok());
    }

    #[tokio::test]
    async fn another_cluster_at_one_address_does_not_end_the_search() {
        let (pd, dialer, expected) = (TestPd::start().await, Dialer::plain(), Some(ClusterId(1)));
        let endpoints = [dialer.url(&pd.address.to_string()), dialer.url("127.0.0.1:1")];
        let alone = find_leader(&endpoints[..1], &dialer, expected).await;
        assert!(matches!(alone, Err(Failure::Permanent(Error::WrongCluster { .. }))));
        assert!(matches!(
            find_leader(&endpoints, &dialer, expected).await,
            Err(Failure::Transient(_))
        ));
    }
}
