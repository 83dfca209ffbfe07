//! Listening sockets, and how connections on them are served: HTTP/2 for gRPC, HTTP/1.1 beside it on the same port, all by TLS where it
//! is configured.
//!
//! A listener serves a bounded number of connections, within the process's [`descriptors`](crate::descriptors). More wait, and
//! neither silent connections nor idle clients keep other stores out (`slots`). A stop has three steps: the listener stops
//! accepting, running requests finish (endless streams see the end of their input), and after a timeout the rest is cut off.

mod coalesce;
mod connection;
mod http;
mod metrics;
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
use proto::tikvpb::tikv_server::TikvServer;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

pub use self::connection::Connection;
pub use self::http::{ConnectionState, unknown_route};
use self::http::{Gate, Http};
use self::slots::{Slot, Slots};
use crate::access::{Policy, Role};
use crate::again;
use crate::descriptors::Pools;

/// Largest gRPC message in either direction: twice the largest raft entry of a default configuration. Services set it themselves.
pub const MESSAGE_MAX: usize = 16 << 20;

/// By this header a client names the store that a request is for, when it sends it to another.
pub const FORWARDED_HOST: HeaderName = HeaderName::from_static("tikv-forwarded-host");

/// What is cut off has ended within microseconds; a stop that waited longer would wait for a fault.
const CUT_MAX: Duration = Duration::from_secs(1);
/// Wait after the system refused a connection for want of something (file descriptors), so as not to spin.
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

/// A protocol that is served beside HTTP: connections that begin with a byte which no request of HTTP begins with.
#[derive(Clone)]
pub struct Protocol {
    pub first_byte: u8,
    /// The role that a connection must have.
    pub role: Role,
    /// Serves one from its first byte on. Dropped when the listener stops.
    pub serve: Arc<dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync>,
}

/// What a listener serves.
#[derive(Default)]
pub struct Served {
    pub routes: Router,
    /// Is called past `routes`: their layers would cost as much as a get. What has [`FORWARDED_HOST`] goes to `routes`.
    pub tikv: Option<TikvServer>,
    pub beside: Option<Protocol>,
    pub policy: Policy,
}

impl From<Router> for Served {
    fn from(routes: Router) -> Served {
        Served {
            routes,
            ..Served::default()
        }
    }
}

/// Serves on `listener`, at most `connections_max` connections of each protocol at once, by `tls` if it is given. Call it on the runtime.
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
    // Makes its services now, not with each request.
    served.routes = served.routes.with_state(());
    let (stop, cut) = (CancellationToken::new(), CancellationToken::new());
    let port = Port {
        address,
        served,
        slots: Slots::new(pools, connections_max),
        tls,
        stop: stop.clone(),
        cut: cut.clone(),
    };
    let task = tokio::spawn(Arc::new(port).run(TcpListener::from_std(listener)?));
    Ok(Listener {
        address,
        stop,
        cut,
        task,
    })
}

/// A socket that is being served.
pub struct Listener {
    pub address: SocketAddr,
    stop: CancellationToken,
    /// Breaks every connection.
    cut: CancellationToken,
    /// Ends after the last connection.
    task: JoinHandle<()>,
}

impl Listener {
    /// Stops accepting, then waits for running requests, no longer than `drain`. Returns whether all of them ended; those that did not are
    /// dropped with their connections.
    pub async fn stop(mut self, drain: Duration) -> bool {
        self.stop.cancel();
        let drained = tokio::time::timeout(drain, &mut self.task).await.is_ok();
        if !drained {
            warn!(address = %self.address, "server.drain elapsed: closing connections with requests in flight");
            self.cut.cancel();
            let _ended = tokio::time::timeout(CUT_MAX, &mut self.task).await;
        }
        drained
    }
}

/// What connections of one listener have in common.
struct Port {
    address: SocketAddr,
    served: Served,
    slots: Slots,
    tls: Option<tls::Acceptor>,
    /// Ends them: those of HTTP once their requests have ended, the others at once.
    stop: CancellationToken,
    /// Breaks them.
    cut: CancellationToken,
}

impl Port {
    /// Ends after the last connection.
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
        // Who calls now is refused, and tries elsewhere.
        drop(listener);
        while connections.join_next().await.is_some() {}
    }

    async fn serve(self: Arc<Self>, io: TcpStream, pending: Slot) {
        // A token of its own: all that wait for one share a mutex.
        let stop = self.stop.child_token();
        // Boxed, so that it can be dropped once the connection has its slot. It would otherwise absorb an eviction.
        let mut closed = Box::pin(stop.run_until_cancelled(self.slots.evicted()));
        let connection = tokio::select! {
            begun = Connection::begin(io, self.tls.as_ref(), &self.cut) => begun,
            _ = &mut closed => return,
        };
        // `begin` has logged the reason.
        let Ok(connection) = connection else { return };
        let permissions = self.served.policy.permissions(self.address.ip(), connection.names.as_deref());
        match self.served.beside.as_ref() {
            Some(beside) if connection.first_byte() == Some(beside.first_byte) => {
                if !permissions.has(beside.role) {
                    return warn!(names = ?connection.names, "connection rejected: {}", beside.role.denial("this protocol"));
                }
                let _slot = tokio::select! {
                    slot = self.slots.peer(), if beside.role == Role::Peer => slot,
                    slot = self.slots.beside_client(), if beside.role != Role::Peer => slot,
                    _ = closed => return,
                };
                drop(pending);
                stop.run_until_cancelled((beside.serve)(connection)).await;
            }
            _ => {
                let slot = self.slots.try_http_client();
                let gate = slot.is_none().then(Gate::default);
                let http = Http {
                    routes: self.served.routes.clone(),
                    tikv: self.served.tikv.clone(),
                    permissions,
                    gate: gate.clone(),
                    state: ConnectionState::default(),
                };
                let mut served = pin!(again::at_once(http.serve(connection, stop.clone())));
                let _slot = match gate {
                    // Only its requests show whether it is a peer, so HTTP runs while it waits.
                    Some(gate) => tokio::select! {
                        slot = self.wait_at(&gate) => Some(slot),
                        () = &mut served => return,
                        _ = closed => return,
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

async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((io, peer)) => {
                // Without it small answers wait for the peer's delayed acknowledgement: 40 ms instead of 0.1.
                if let Err(error) = io.set_nodelay(true) {
                    debug!(%peer, %error, "set TCP_NODELAY");
                }
                // Who is gone without a word would keep its place for ever.
                if let Err(error) = keep_alive(&io) {
                    debug!(%peer, %error, "set SO_KEEPALIVE");
                }
                return io;
            }
            Err(error) if is_of_one_connection(&error) => debug!(%error, "connection closed before it was accepted"),
            Err(error) => {
                warn!(%error, "accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// After a minute without a byte the system asks for a sign of life. It ends the connection where none comes for another, or where
/// nothing is taken of an answer for two.
fn keep_alive(io: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(io, true)?;
    sockopt::set_tcp_keepidle(io, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(io, Duration::from_secs(10))?;
    sockopt::set_tcp_keepcnt(io, 6)?;
    sockopt::set_tcp_user_timeout(io, 120_000)?;
    Ok(())
}

fn is_of_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted
    )
}
