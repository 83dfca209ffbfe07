//! [`Node`]: what the entry port knows about one store or PD member, for all clients together.

use std::error::Error as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::http::Request;
use base::StoreId;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use net::descriptors::Pools;
use net::inline_wake;
use parking_lot::Mutex;
use proto::errorpb;
use proto::tikvpb::tikv_server::TikvServer;
use tls::{Dialer, Stream};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;
use tracing::{info, warn};

use crate::metrics::Outcome;

/// The time in which a node must accept a connection and respond on it.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection with open requests is pinged after this much silence, and closed if the ping times out.
const PING_INTERVAL: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between attempts to reach a node that is down.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The response bytes that a stream buffers while its client does not read.
const STREAM_WINDOW: u32 = 256 << 10;
/// Covers all streams that a node accepts on one connection, so that those that are not read cannot block the others.
const CONNECTION_WINDOW: u32 = 1024 * STREAM_WINDOW;

/// The sending half of a connection to a node.
pub type Sender = SendRequest<Body>;

/// The services of the store in the entry port's process.
#[derive(Clone)]
pub struct LocalStore {
    pub id: StoreId,
    pub tikv: TikvServer,
    /// All other services of its port.
    pub routes: Router,
}

pub struct Node {
    /// As the node advertises it: `host:port`.
    pub address: String,
    pub local: Option<LocalStore>,
    dialer: Dialer,
    /// While this is set, no client waits for a new connection, and one task probes the node.
    is_down: AtomicBool,
    detour: Mutex<Weak<Node>>,
    /// The bytes of the requests that wait to be sent.
    queued: AtomicUsize,
    queued_max: AtomicUsize,
}

/// Why a request got no response from its node.
pub enum Failure {
    /// It was not sent, because there is no connection. The text says why.
    Unreachable(String),
    /// It was not sent, because too many bytes wait for the node.
    Busy,
    /// It may have been executed.
    Unknown(String),
}

/// A message that counts against its node's queue until the connection has written it.
struct Queued {
    framed: Vec<u8>,
    node: Arc<Node>,
}

impl Node {
    pub fn new(address: &str, local: Option<LocalStore>, dialer: &Dialer) -> Arc<Node> {
        Arc::new(Node {
            address: address.to_owned(),
            local,
            dialer: dialer.clone(),
            is_down: AtomicBool::new(false),
            detour: Mutex::default(),
            queued: AtomicUsize::new(0),
            queued_max: AtomicUsize::new(0),
        })
    }

    pub fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    /// Returns the store that forwards requests to this one while it is down for this node.
    pub fn detour(&self) -> Option<Arc<Node>> {
        let detour = self.is_down().then(|| self.detour.lock().upgrade())?;
        detour.filter(|detour| !detour.is_down())
    }

    pub fn set_detour(&self, detour: Option<&Arc<Node>>) {
        *self.detour.lock() = detour.map_or_else(Weak::new, Arc::downgrade);
    }

    /// Completes once the node is not down.
    pub async fn reached(self: Arc<Node>) {
        while self.is_down() {
            tokio::time::sleep(PING_INTERVAL).await;
        }
    }

    /// Returns how its requests count in the metrics.
    pub fn outcome(&self) -> Outcome {
        if self.local.is_some() {
            Outcome::Local
        } else {
            Outcome::Relayed
        }
    }

    pub fn set_queue_limit(&self, bytes: usize) {
        self.queued_max.store(bytes, Ordering::Relaxed);
    }

    /// Returns how many more bytes its queue accepts.
    pub fn queue_space(&self) -> usize {
        self.queued_max
            .load(Ordering::Relaxed)
            .saturating_sub(self.queued.load(Ordering::Relaxed))
    }

    /// Counts a message as queued until the result is dropped. The last message that is accepted may exceed the limit.
    pub fn enqueue(self: &Arc<Node>, framed: Vec<u8>) -> Result<Bytes, Failure> {
        let bytes_max = self.queued_max.load(Ordering::Relaxed);
        let add = |queued: usize| (queued < bytes_max).then_some(queued + framed.len());
        let added = self.queued.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        added.map_err(|_| Failure::Busy)?;
        let node = self.clone();
        Ok(Bytes::from_owner(Queued { framed, node }))
    }

    /// Opens a connection. Fails at once while the node is known to be down.
    pub async fn connect(self: &Arc<Node>) -> Result<Sender, Failure> {
        if self.is_down() {
            return Err(self.unreachable("it is down"));
        }
        let descriptor = Pools::services().try_relay();
        let descriptor = descriptor.ok_or_else(|| self.unreachable("the entry node has too many connections"))?;
        self.open(Some(descriptor)).await.map_err(|reason| {
            self.on_broken(&reason);
            self.unreachable(&reason)
        })
    }

    /// Asks the node over one of its connections whether it is ready. Returns `None` without a response.
    pub async fn is_ready(self: &Arc<Node>, mut sender: Sender) -> Option<bool> {
        let response = sender.send_request(self.probe().ok()?);
        // A ping finds a dead connection first.
        let response = tokio::time::timeout(2 * PING_TIMEOUT, response).await.ok()?;
        Some(response.map_err(|error| self.on_error(&error)).ok()?.status().is_success())
    }

    /// Handles the error of a request, and describes it. Unless only its stream has failed, the node may hang.
    pub fn on_error(self: &Arc<Node>, error: &hyper::Error) -> String {
        let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
        let reason = describe(error);
        if !error.is_user() && !cause.is_some_and(h2::Error::is_reset) {
            self.on_broken(&reason);
        }
        format!("the entry port lost its connection to {}: {reason}", self.address)
    }

    /// Treats the node as down until it responds on a new connection.
    fn on_broken(self: &Arc<Node>, reason: &str) {
        if self.is_down.swap(true, Ordering::Relaxed) {
            return;
        }
        let (node, reason) = (Arc::downgrade(self), reason.to_owned());
        tokio::spawn(async move {
            let mut is_reported = false;
            while let Some(node) = node.upgrade() {
                if node.open(None).await.is_ok() {
                    node.is_down.store(false, Ordering::Relaxed);
                    if is_reported {
                        info!(address = node.address, "the entry port reaches a node again");
                    }
                    return;
                }
                if !std::mem::replace(&mut is_reported, true) {
                    warn!(address = node.address, reason, "the entry port cannot reach a node");
                }
                drop(node);
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        });
    }

    pub fn unreachable(&self, reason: &str) -> Failure {
        Failure::Unreachable(format!("the entry port cannot reach {}: {reason}", self.address))
    }

    fn probe(&self) -> axum::http::Result<Request<Body>> {
        Request::get(format!("{}/ready", self.dialer.url(&self.address))).body(Body::empty())
    }

    /// Waits for a first response, because the kernel also accepts connections for a process that hangs.
    async fn open(&self, descriptor: Option<OwnedSemaphorePermit>) -> Result<Sender, String> {
        let opened = async {
            let probe = self.probe().map_err(|error| error.to_string())?;
            let stream = self.dialer.stream(&self.address, |_| Ok(()));
            let handshake = handshake(stream.await.map_err(|error| error.to_string())?, descriptor);
            let mut sender = handshake.await.map_err(|error| describe(&error))?;
            sender.send_request(probe).await.map_err(|error| describe(&error))?;
            Ok::<Sender, String>(sender)
        };
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, opened).await;
        opened.unwrap_or_else(|_| Err(format!("no response within {CONNECT_TIMEOUT:?}")))
    }
}

impl Failure {
    /// Returns the error that makes a client retry, unless the request may have been executed.
    ///
    /// For an unreachable store it is `NotLeader`, on which clients try the other replicas. On `StoreNotMatch`, client-go would
    /// close all its connections to the entry port. The `tikv-client` crate, which does not batch, gives up on `ServerIsBusy`.
    pub fn region_error(&self, region_id: u64, is_batched: bool) -> Option<errorpb::Error> {
        let mut error = errorpb::Error {
            message: self.message().to_owned(),
            ..errorpb::Error::default()
        };
        match self {
            Failure::Unreachable(_) => error.not_leader = Some(errorpb::NotLeader { region_id, leader: None }),
            Failure::Busy if is_batched => {
                error.server_is_busy = Some(errorpb::ServerIsBusy {
                    reason: error.message.clone(),
                    ..errorpb::ServerIsBusy::default()
                });
            }
            Failure::Busy => error.stale_command = Some(errorpb::StaleCommand {}),
            Failure::Unknown(_) => return None,
        }
        Some(error)
    }

    pub fn outcome(&self) -> Outcome {
        match self {
            Failure::Unreachable(_) | Failure::Busy => Outcome::Unsent,
            Failure::Unknown(_) => Outcome::Unknown,
        }
    }

    pub fn message(&self) -> &str {
        match self {
            Failure::Unreachable(message) | Failure::Unknown(message) => message,
            Failure::Busy => "too many requests for this store wait at the entry port",
        }
    }
}

/// Clients take `UNAVAILABLE` for an unknown outcome.
impl From<Failure> for Status {
    fn from(failure: Failure) -> Status {
        Status::unavailable(failure.message())
    }
}

impl AsRef<[u8]> for Queued {
    fn as_ref(&self) -> &[u8] {
        &self.framed
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.node.queued.fetch_sub(self.framed.len(), Ordering::Relaxed);
    }
}

fn describe(error: &hyper::Error) -> String {
    base::log::chain(error).to_string()
}

/// Starts HTTP/2 on `stream`. The connection closes after its last sender and its last request.
fn handshake(stream: Box<dyn Stream>, descriptor: Option<OwnedSemaphorePermit>) -> BoxFuture<'static, hyper::Result<Sender>> {
    let mut builder = Builder::new(inline_wake::Spawn);
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(STREAM_WINDOW)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    let handshake = builder.handshake::<_, Body>(TokioIo::new(stream));
    let started = handshake.map_ok(move |(sender, connection)| {
        // Each request reports the connection's error.
        tokio::spawn(connection.map(move |_ended| drop(descriptor)));
        sender
    });
    started.boxed()
}
