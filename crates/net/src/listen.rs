//! Listening sockets. One port serves both gRPC over HTTP/2 and HTTP/1.1, with TLS if it is configured.
//!
//! A listener serves a bounded number of connections, within the process's [`descriptors`](crate::descriptors). Further
//! connections wait, and neither stalled handshakes nor idle clients lock other stores out (see `slots`).
//!
//! Shutdown has three steps. The listener stops accepting. Running requests finish, and long-lived streams see the end of their
//! input. Connections of the second protocol, on which those requests may depend, close after them. After a timeout, the
//! remaining connections are closed.

mod bdp_pings;
mod cancelled;
mod coalesce;
mod connection;
mod detached;
mod http;
mod metrics;
mod pipes;
mod receipts;
mod slots;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::HeaderName;
use futures::future::BoxFuture;
use proto::ferrite_tenant::Certificate;
use proto::tikvpb::tikv_server::TikvServer;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{RwLock, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

pub use self::connection::Connection;
pub use self::detached::Detached;
pub use self::http::{ConnectionState, unknown_route};
use self::http::{Gate, Http};
pub use self::pipes::{Pipes, Source};
use self::slots::{Slot, Slots};
use crate::access::{Permissions, Policy, Role};
use crate::audit::Auditor;
use crate::descriptors::Pools;
use crate::inline_wake;
use crate::tenants::{Caller, Identity};

/// The maximum gRPC message size in either direction, which is twice the default limit of a Raft entry. Each service applies it.
pub const MESSAGE_MAX: usize = 16 << 20;

/// The header that names a request's target store when the client sends it through another store.
pub const FORWARDED_HOST: HeaderName = HeaderName::from_static("tikv-forwarded-host");

/// The header that a listener adds to a `BatchCommands` or change feed request from a caller without the admin role. Forwarding preserves it.
pub const NOT_ADMIN: HeaderName = HeaderName::from_static("ferrite-not-admin");

/// How long to wait for aborted connections to end. That normally takes microseconds.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the requests of a connection may continue after its roles have changed, or it was dismissed.
const CLOSE_GRACE: Duration = Duration::from_secs(5);
/// A younger connection is not dismissed, so that its client learns the reason and does not reconnect in a tight loop.
const DISMISS_AFTER: Duration = Duration::from_secs(1);
/// How long a client without a valid certificate may keep its connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stopped listener keeps its second protocol open for running requests. A store that clients cannot reach must not
/// take part in Raft for long.
const PROTOCOL_GRACE: Duration = Duration::from_secs(1);
/// The backoff after `accept` fails for lack of a resource, such as file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Why a port cannot be bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("{addr} is in use by another process; choose another address with {flag}")]
    PortTaken { addr: SocketAddr, flag: &'static str },
    #[error("listen on {addr} ({flag})")]
    Listen {
        addr: SocketAddr,
        flag: &'static str,
        source: std::io::Error,
    },
}

/// Binds `addr`; `flag` names the option to change if it is taken. Nothing is accepted before [`serve`].
pub fn bind(addr: SocketAddr, flag: &'static str) -> Result<std::net::TcpListener, BindError> {
    let listener = std::net::TcpListener::bind(addr).map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::PortTaken { addr, flag },
        _ => BindError::Listen { addr, flag, source },
    })?;
    listener
        .set_nonblocking(true)
        .map_err(|source| BindError::Listen { addr, flag, source })?;
    Ok(listener)
}

/// A second protocol on an HTTP port. Its connections start with a byte that no HTTP request starts with.
#[derive(Clone)]
pub struct Protocol {
    pub first_byte: u8,
    /// The role that a connection must have.
    pub role: Role,
    /// Serves a connection, starting with its first byte. The future is dropped when the listener has stopped and its
    /// requests have finished.
    pub serve: Arc<dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync>,
}

/// What a listener serves.
#[derive(Default)]
pub struct Served {
    pub routes: Router,
    /// The store's service, which bypasses `routes` because their layers would cost as much as a get. Requests with
    /// [`FORWARDED_HOST`] still go to `routes`.
    pub tikv: Option<TikvServer>,
    pub extra_protocol: Option<Protocol>,
    pub policy: Policy,
    /// All that a client without a certificate can reach, if the listener's TLS makes certificates optional.
    pub probes: Router,
    /// While this is true, the listener closes its connections gracefully, including new ones.
    pub dismisses: Option<watch::Receiver<bool>>,
}

impl From<Router> for Served {
    fn from(routes: Router) -> Served {
        Served {
            routes,
            ..Served::default()
        }
    }
}

/// Serves at most `connections_max` connections of each protocol on `listener`, with `tls` if given. Must be called within a
/// tokio runtime.
pub fn serve(
    listener: std::net::TcpListener,
    served: impl Into<Served>,
    connections_max: usize,
    tls: Option<tls::Acceptor>,
) -> io::Result<Listener> {
    serve_within(Pools::services(), listener, served, connections_max, tls)
}

/// Like [`serve`], but takes its descriptors from `pools`.
pub fn serve_within(
    pools: Arc<Pools>,
    listener: std::net::TcpListener,
    served: impl Into<Served>,
    connections_max: usize,
    tls: Option<tls::Acceptor>,
) -> io::Result<Listener> {
    let (address, mut served) = (listener.local_addr()?, served.into());
    // Build the router's services once, and not for each request.
    served.routes = served.routes.with_state(());
    let (stop, abort) = (CancellationToken::new(), CancellationToken::new());
    let port = Port {
        address,
        served,
        slots: Slots::new(pools, connections_max),
        asks_for_certificates: tls.as_ref().is_some_and(tls::Acceptor::asks_for_certificates),
        tls,
        stop: stop.clone(),
        abort: abort.clone(),
        http_connections: RwLock::default(),
    };
    let task = tokio::spawn(Arc::new(port).run(TcpListener::from_std(listener)?));
    Ok(Listener {
        address,
        stop,
        abort,
        task,
    })
}

/// A socket that is being served.
pub struct Listener {
    pub address: SocketAddr,
    stop: CancellationToken,
    /// Aborts every connection.
    abort: CancellationToken,
    /// Ends after the last connection.
    task: JoinHandle<()>,
}

impl Listener {
    /// Stops accepting, and waits up to `drain` for running requests. Returns true if all finished. The others are dropped with
    /// their connections.
    pub async fn stop(mut self, drain: Duration) -> bool {
        self.stop.cancel();
        let drained = tokio::time::timeout(drain, &mut self.task).await.is_ok();
        if !drained {
            warn!(address = %self.address, "server.drain elapsed: closing connections with requests in flight");
            self.abort.cancel();
            let _ended = tokio::time::timeout(ABORT_TIMEOUT, &mut self.task).await;
        }
        drained
    }
}

/// The state shared by the connections of one listener.
struct Port {
    address: SocketAddr,
    served: Served,
    slots: Slots,
    tls: Option<tls::Acceptor>,
    asks_for_certificates: bool,
    /// Closes HTTP connections after their requests finish, and other connections after those.
    stop: CancellationToken,
    /// Aborts all connections.
    abort: CancellationToken,
    /// Each HTTP connection holds a read lock.
    http_connections: RwLock<()>,
}

impl Port {
    /// Accepts connections until the listener stops, then waits for them to close.
    async fn run(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            // Not in a `select!` with the ends of connections, which would drop a connection that waits for its slot.
            let next = async { (accept(&listener).await, self.slots.pending().await) };
            let Some((io, pending)) = self.stop.run_until_cancelled(next).await else {
                break;
            };
            connections.spawn(self.clone().serve(io, pending));
            while connections.try_join_next().is_some() {}
        }
        // New connections now fail immediately, so clients try another node.
        drop(listener);
        while connections.join_next().await.is_some() {}
        // Only pipes are left.
        self.abort.cancel();
    }

    async fn serve(self: Arc<Self>, io: TcpStream, pending: Slot) {
        // Use a child token, because all waiters on one token share a mutex.
        let (stop, abort) = (self.stop.child_token(), self.abort.child_token());
        let (port, stopped) = (self.clone(), stop.clone());
        // Boxed, so that it can be dropped once the connection has its slot. It would otherwise absorb an eviction.
        let mut closed: BoxFuture<'static, ()> =
            Box::pin(async move { _ = stopped.run_until_cancelled(port.slots.evicted()).await });
        let connection = tokio::select! {
            begun = Connection::begin(io, self.tls.as_ref(), &abort) => begun,
            () = &mut closed => return,
        };
        // `begin` has logged the reason.
        let Ok(connection) = connection else { return };
        let permissions = self.served.policy.permissions(self.address.ip(), connection.names());
        let revoked = self.served.policy.tenants.revoked();
        let restricted = match connection.certificate.clone() {
            None if self.asks_for_certificates => http::serve_once(self.served.probes.clone(), connection),
            Some(certificate) if revoked.contains(&certificate) => {
                let caller = self.http(&connection, permissions, None).caller;
                http::serve_denials(connection, caller, certificate)
            }
            certificate => {
                let admitted = self
                    .clone()
                    .serve_admitted(connection, permissions, (pending, closed), stop, abort);
                return revoked.guard(certificate, Box::pin(admitted)).await;
            }
        };
        // It stays pending, so strangers take no slot from the clients that have a valid certificate.
        tokio::select! {
            _ = tokio::time::timeout(PROBE_TIMEOUT, restricted) => {}
            () = closed => {}
        }
    }

    /// `closed` completes if the connection must give up its `pending` slot.
    async fn serve_admitted(
        self: Arc<Self>,
        connection: Connection,
        permissions: Permissions,
        (pending, closed): (Slot, BoxFuture<'static, ()>),
        stop: CancellationToken,
        abort: CancellationToken,
    ) {
        // Tasks of their own, so that the connection's task has nothing more to poll. Dropping the set aborts them.
        let mut closers = JoinSet::new();
        if let Some(dismisses) = self.served.dismisses.clone() {
            closers.spawn(close_after(dismissed(dismisses), stop.clone(), abort.clone()));
        }
        if let Some(certificate) = connection.certificate.as_ref().filter(|it| !it.authority.is_empty()) {
            let removed = self
                .served
                .policy
                .tenants
                .clone()
                .authority_removed(certificate.authority.clone());
            closers.spawn(close_after(removed, stop.clone(), abort.clone()));
        }
        if let Some(names) = connection.names() {
            self.served.policy.tenants.on_connection(names);
            let changed = self.served.policy.roles_changed(names.to_vec(), &permissions);
            // The client gets its new roles when it reconnects.
            closers.spawn(close_after(changed, stop.clone(), abort));
        }
        match self.served.extra_protocol.as_ref() {
            Some(extra_protocol) if connection.first_byte() == Some(extra_protocol.first_byte) => {
                if !permissions.has(extra_protocol.role) {
                    return warn!(names = ?connection.names(), "connection rejected: {}", extra_protocol.role.denial("this protocol"));
                }
                let _slot = tokio::select! {
                    slot = self.slots.peer(), if extra_protocol.role == Role::Peer => slot,
                    slot = self.slots.other_client(), if extra_protocol.role != Role::Peer => slot,
                    () = closed => return,
                };
                drop(pending);
                tokio::select! {
                    biased;
                    () = (extra_protocol.serve)(connection) => {}
                    () = self.requests_finished(&stop) => {}
                }
            }
            _ => {
                let _is_open = self.http_connections.read().await;
                let slot = self.slots.try_http_client();
                let gate = slot.is_none().then(Gate::default);
                let http = self.http(&connection, permissions, gate.clone());
                Pipes::offer(&self, &connection, &http.state);
                let mut served = pin!(inline_wake::at_once(http.serve(connection, stop.clone())));
                let _slot = match gate {
                    // Only its requests show whether it is a peer, so HTTP runs while it waits.
                    Some(gate) => tokio::select! {
                        slot = self.wait_at(&gate) => Some(slot),
                        () = &mut served => return,
                        () = closed => return,
                    },
                    None => {
                        drop(closed);
                        slot
                    }
                };
                drop(pending);
                served.await;
            }
        }
    }

    fn http(&self, connection: &Connection, permissions: Permissions, gate: Option<Gate>) -> Http {
        self.http_of(connection.certificate.as_deref(), connection.peer, permissions, gate)
    }

    fn http_of(
        &self,
        certificate: Option<&Certificate>,
        peer: Option<SocketAddr>,
        permissions: Permissions,
        gate: Option<Gate>,
    ) -> Http {
        let names = certificate.map(|certificate| &certificate.names[..]);
        let auditor = Auditor::new(names, peer, permissions.has(Role::Peer));
        let identity = Identity::new(
            names.unwrap_or_default().to_vec(),
            peer.map(|address| address.to_string()).unwrap_or_default(),
            permissions.is_privileged(),
            self.served.policy.tenants.clone(),
            auditor.clone(),
        )
        .with_certificate(certificate);
        Http {
            routes: self.served.routes.clone(),
            tikv: self.served.tikv.clone(),
            auditor,
            caller: Caller(Some(Arc::new(identity.with_admin_role(permissions.has(Role::Admin))))),
            is_secure: self.tls.is_some(),
            permissions,
            gate,
            state: ConnectionState::of_peer(peer),
        }
    }

    /// Waits for a connection's `stop`, and at a shutdown also for the HTTP connections.
    async fn requests_finished(&self, stop: &CancellationToken) {
        stop.cancelled().await;
        if self.stop.is_cancelled() {
            let _in_time = tokio::time::timeout(PROTOCOL_GRACE, self.http_connections.write()).await;
        }
    }

    /// Waits for a client's slot, or for a peer's once the connection turns out to be one. Then opens the gate.
    async fn wait_at(&self, gate: &Gate) -> Slot {
        let slot = tokio::select! {
            slot = self.slots.http_client() => slot,
            () = gate.is_peer.cancelled() => self.slots.peer().await,
        };
        gate.open.cancel();
        slot
    }
}

async fn dismissed(mut dismisses: watch::Receiver<bool>) {
    tokio::time::sleep(DISMISS_AFTER).await;
    if dismisses.wait_for(|dismisses| *dismisses).await.is_err() {
        std::future::pending().await
    }
}

/// Closes a connection once `cause` completes, and gives its requests some time to finish.
async fn close_after(cause: impl Future<Output = ()>, stop: CancellationToken, abort: CancellationToken) {
    cause.await;
    stop.cancel();
    tokio::time::sleep(CLOSE_GRACE).await;
    abort.cancel();
}

async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((io, peer)) => {
                // Without this, small responses wait for the peer's delayed ACK, and take 40 ms instead of 0.1 ms.
                if let Err(error) = io.set_nodelay(true) {
                    debug!(%peer, %error, "set TCP_NODELAY");
                }
                // Without this, a peer that vanished would hold its slot forever.
                if let Err(error) = keep_alive(&io) {
                    debug!(%peer, %error, "set SO_KEEPALIVE");
                }
                return io;
            }
            Err(error) if is_connection_error(&error) => debug!(%error, "connection closed before it was accepted"),
            Err(error) => {
                warn!(%error, "accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Enables TCP keepalive after one idle minute. The connection closes if the probes fail for another minute, or if the peer
/// accepts no data for two minutes.
fn keep_alive(io: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(io, true)?;
    sockopt::set_tcp_keepidle(io, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(io, Duration::from_secs(10))?;
    sockopt::set_tcp_keepcnt(io, 6)?;
    platform::system::set_tcp_user_timeout(io, Duration::from_secs(120))
}

fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted
    )
}
