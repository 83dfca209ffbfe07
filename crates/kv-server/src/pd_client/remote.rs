//! The gRPC client of PD. It finds the leader, sends requests to it and keeps a region heartbeat stream open.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterId, MonoTime, RegionId, Ts};
use futures::StreamExt;
use parking_lot::Mutex;
use pd::wire::{heartbeat_to_wire, operator_of_wire};
use pd::{ClusterRequest, RegionInfo, Reply, Request};
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::*;
use tls::Dialer;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::rpcs::{CallError, call, check, of_header};
use super::tso_stream::TsoStream;
use super::{
    BACKOFF_MAX, BACKOFF_MIN, Error, Failure, NO_LEADER, PdEvent, PdEventHandler, TIMED_OUT, is_delay, retry, unsupported,
};

/// The timeout of a first attempt. The caller's deadline limits all attempts together.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for asking one endpoint for the leader. It is short, so that a dead member does not use up the time for a
/// failover.
const FIND_TIMEOUT: Duration = Duration::from_millis(700);
/// The keepalive interval and timeout. They are short, so that an unreachable former leader does not keep region heartbeats from
/// its successor.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The capacity of the stream's send queue. Further heartbeats wait in a map that keeps only the latest of each region.
const HEARTBEAT_QUEUE_MAX: usize = 64;

/// A connection to PD that follows its leader.
pub struct Remote {
    cluster: ClusterId,
    dialer: Dialer,
    /// The configured URLs. They are never dropped, because they may be DNS names that stay valid when all members are replaced.
    configured: Vec<String>,
    leader: Mutex<Leader>,
    /// Held during a search for the leader, so that the requests that failed together share one new connection.
    search: tokio::sync::Mutex<()>,
    heartbeats: Arc<Heartbeats>,
    sender: Mutex<Option<JoinHandle<()>>>,
}

struct Leader {
    /// The known URLs of the members.
    endpoints: Vec<String>,
    /// `None` after a failure, until the leader is found again.
    client: Option<Channel>,
    /// An idle stream. A request takes it, so a response cannot reach another request.
    tso: Option<TsoStream>,
}

/// The latest unsent heartbeat of each region.
#[derive(Default)]
struct Heartbeats {
    waiting: Mutex<BTreeMap<RegionId, RegionInfo>>,
    filled: Notify,
}

impl Heartbeats {
    /// Removes the heartbeat that follows the region `last`, wrapping around. Regions that report often then starve no others.
    fn pop_after(&self, last: RegionId) -> Option<RegionInfo> {
        let mut waiting = self.waiting.lock();
        let next = waiting.range((Bound::Excluded(last), Bound::Unbounded)).next();
        let id = *next.or_else(|| waiting.first_key_value())?.0;
        waiting.remove(&id)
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
            client: Some(found.client),
            tso: None,
        });
        let heartbeats = Arc::<Heartbeats>::default();
        let remote = Arc::new(Remote {
            cluster: found.cluster,
            dialer: dialer.clone(),
            configured: endpoints,
            leader,
            search: tokio::sync::Mutex::default(),
            heartbeats,
            sender: Mutex::default(),
        });
        // The task holds a weak reference, so that dropping the client stops it.
        let task = send_heartbeats(Arc::downgrade(&remote), remote.heartbeats.clone(), on_pd_event);
        *remote.sender.lock() = Some(tokio::spawn(task));
        remote
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub fn region_heartbeat(&self, info: RegionInfo) {
        self.heartbeats.waiting.lock().insert(info.id(), info);
        self.heartbeats.filled.notify_one();
    }

    /// Makes one attempt at a request that began at `started`. Later attempts wait longer, because PD's disks may be slow.
    pub async fn request_pd(&self, request: Request, started: MonoTime) -> Result<Reply, Failure> {
        let client = self.client().await?;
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
                Request::Tso { count } => self.timestamps(client, count).await,
                other => call(client, self.header(), other).await,
            }
        };
        let outcome = tokio::time::timeout(timeout, attempt).await;
        let outcome = outcome.unwrap_or_else(|_| Err(CallError::Status(Status::deadline_exceeded(TIMED_OUT))));
        outcome.map_err(|error| self.on_call_error(error))
    }

    /// Keeps one stream open, because atomic batches request timestamps all the time.
    async fn timestamps(&self, channel: Channel, count: u32) -> Result<Reply, CallError> {
        let request = TsoRequest {
            header: Some(self.header()),
            count,
            ..TsoRequest::default()
        };
        let idle = self.leader.lock().tso.take();
        let (stream, response) = TsoStream::request(idle, channel, request).await?;
        check(response.header)?;
        self.leader.lock().tso = Some(stream);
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
    async fn client(&self) -> Result<Channel, Failure> {
        if let Some(client) = self.leader.lock().client.clone() {
            return Ok(client);
        }
        let _searching = self.search.lock().await;
        let mut endpoints = {
            let leader = self.leader.lock();
            match &leader.client {
                Some(client) => return Ok(client.clone()),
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
        *self.leader.lock() = Leader {
            endpoints: found.endpoints,
            client: Some(found.client.clone()),
            tso: None,
        };
        Ok(found.client)
    }

    fn on_call_error(&self, error: CallError) -> Failure {
        match error {
            CallError::Header(error) => Failure::Permanent(of_header(error)),
            CallError::Status(status) => {
                self.leader.lock().client = None;
                Failure::Transient(status.message().to_owned())
            }
        }
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.lock().take() {
            sender.abort();
        }
    }
}

struct Found {
    cluster: ClusterId,
    /// All members' URLs.
    endpoints: Vec<String>,
    client: Channel,
}

/// Asks each endpoint in turn for the leader. Another cluster may have reused an address, so a cluster id mismatch is a permanent
/// failure only if all endpoints have it.
async fn find_leader(endpoints: &[String], dialer: &Dialer, expected: Option<ClusterId>) -> Result<Found, Failure> {
    let (mut transient, mut foreign) = (None, None);
    for endpoint in endpoints {
        let due = MonoTime::now() + FIND_TIMEOUT;
        match tokio::time::timeout(FIND_TIMEOUT, leader_via(endpoint, dialer)).await {
            Ok(Ok(found)) => match expected.filter(|&expected| expected != found.cluster) {
                None => return Ok(found),
                Some(expected) => {
                    let found = found.cluster;
                    foreign = Some(Error::WrongCluster { expected, found });
                }
            },
            // A member that is down must not hide one that is worth waiting for.
            Ok(Err(reason)) if MonoTime::now() < due => {
                transient = transient.filter(|earlier: &String| is_delay(earlier)).or(Some(reason))
            }
            // The connection has timeouts of its own, which can fire first.
            Ok(Err(_)) | Err(_) => transient = Some(TIMED_OUT.to_owned()),
        }
    }
    Err(match (transient, foreign) {
        (None, Some(foreign)) => Failure::Permanent(foreign),
        (transient, _) => Failure::Transient(transient.unwrap_or_else(|| "no endpoint is given".to_owned())),
    })
}

async fn leader_via(endpoint: &str, dialer: &Dialer) -> Result<Found, String> {
    let seed = dial(endpoint, dialer).await?;
    let response = PdClient::new(seed.clone())
        .get_members(GetMembersRequest::default())
        .await
        .map_err(|status| tls::explain_error(&status).unwrap_or_else(|| status.message().to_owned()))?
        .into_inner();
    let cluster = ClusterId(response.header.unwrap_or_default().cluster_id);
    // A member of a new cluster can know its leader before the cluster has an id.
    let leader = response.leader.filter(|_| cluster.0 != 0).ok_or(NO_LEADER)?;
    let mut endpoints: Vec<String> = response.members.into_iter().flat_map(|member| member.client_urls).collect();
    // Keep the endpoint that worked, in case the advertised addresses are unreachable.
    endpoints.push(endpoint.to_owned());
    endpoints.sort();
    endpoints.dedup();
    let mut client = seed;
    if !leader.client_urls.iter().any(|url| url == endpoint)
        && let Some(url) = leader.client_urls.first()
    {
        client = dial(url, dialer).await?;
    }
    Ok(Found {
        cluster,
        endpoints,
        client,
    })
}

async fn dial(url: &str, dialer: &Dialer) -> Result<Channel, String> {
    let endpoint = dialer.endpoint(url).map_err(|error| error.to_string())?;
    let endpoint = endpoint
        .tcp_nodelay(true)
        .connect_timeout(FIND_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    dialer
        .connect(endpoint)
        .await
        .map_err(|error| tls::explain_error(&error).unwrap_or_else(|| base::log::chain(&error).to_string()))
}

/// Keeps a heartbeat stream open until the client is dropped.
async fn send_heartbeats(remote: std::sync::Weak<Remote>, heartbeats: Arc<Heartbeats>, on_pd_event: PdEventHandler) {
    let mut backoff = BACKOFF_MIN;
    loop {
        let Some(link) = remote.upgrade() else { return };
        let (header, client) = (link.header(), link.client().await);
        drop(link);
        let reason = match client {
            Ok(client) => {
                let opened = MonoTime::now();
                let status = run_stream(PdClient::new(client), header, &heartbeats, &on_pd_event).await;
                if MonoTime::now().since(opened) > BACKOFF_MAX {
                    backoff = BACKOFF_MIN;
                }
                let Some(link) = remote.upgrade() else { return };
                link.leader.lock().client = None;
                status.message().to_owned()
            }
            Err(Failure::Permanent(error)) => error.to_string(),
            Err(Failure::Transient(reason)) => reason,
        };
        tracing::debug!(reason, "reopening the heartbeat stream");
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Sends heartbeats and passes the responses to `on_pd_event` until the stream breaks.
async fn run_stream(
    mut client: PdClient<Channel>,
    header: RequestHeader,
    heartbeats: &Heartbeats,
    on_pd_event: &PdEventHandler,
) -> Status {
    let (sender, receiver) = mpsc::channel(HEARTBEAT_QUEUE_MAX);
    // A new PD leader may know nothing about the regions.
    on_pd_event(PdEvent::ReportAllRegions);
    let send = async {
        let mut last = RegionId::default();
        loop {
            heartbeats.filled.notified().await;
            while let Some(info) = heartbeats.pop_after(last) {
                last = info.id();
                let request = RegionHeartbeatRequest {
                    header: Some(header.clone()),
                    ..heartbeat_to_wire(info)
                };
                if sender.send(request).await.is_err() {
                    return Status::unavailable("the heartbeat stream closed");
                }
            }
        }
    };
    let receive = async {
        // Sending must not wait for this: Go servers send their response headers only with the first reply.
        let mut responses = match client.region_heartbeat(ReceiverStream::new(receiver)).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => return status,
        };
        loop {
            match responses.next().await {
                Some(Ok(response)) => on_heartbeat_response(response, on_pd_event),
                Some(Err(status)) => return status,
                None => return Status::unavailable("the heartbeat stream ended"),
            }
        }
    };
    tokio::select! {
        status = send => status,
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
        (Some(operator), leader) => on_pd_event(PdEvent::Operator {
            region,
            epoch: response.region_epoch.unwrap_or_default(),
            leader: leader.unwrap_or_default(),
            operator,
        }),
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
        heartbeats.waiting.lock().insert(RegionId(1), RegionInfo::default());
        heartbeats.filled.notify_one();
        tokio::select! {
            status = run_stream(client, RequestHeader::default(), &heartbeats, &on_pd_event) => panic!("{status}"),
            receipt = tokio::time::timeout(Duration::from_secs(20), receipts.recv()) => assert_eq!(receipt, Ok(Some(true))),
        }
    }

    #[test]
    fn frequent_heartbeats_do_not_starve_other_regions() {
        let heartbeats = Heartbeats::default();
        let report = |id| {
            let mut info = RegionInfo::default();
            info.region.id = id;
            heartbeats.waiting.lock().insert(RegionId(id), info);
        };
        (1..=3).for_each(report);
        let mut last = RegionId::default();
        let sent = [(); 4].map(|()| {
            last = heartbeats.pop_after(last).expect("one is waiting").id();
            report(1);
            last.0
        });
        assert_eq!(sent, [1, 2, 3, 1]);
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
            client: None,
            tso: None,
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
