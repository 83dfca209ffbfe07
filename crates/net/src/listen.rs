//! Listening sockets, and how connections on them are served: HTTP/2 for gRPC, HTTP/1.1 beside it on the same port, all by TLS where it
//! is configured.
//!
//! A listener serves a bounded number of connections; more wait in the system's queue. Those that have not said yet what they speak are
//! counted by themselves, and have seconds to do so: whoever is silent, or has no right certificate, keeps nobody out for long. A stop has
//! three steps: the listener accepts no more, running requests end (endless streams are told that the client has said all), and after a
//! bound the rest is cut off.

mod coalesce;
mod connection;
mod http;
mod metrics;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::HeaderName;
use futures::future::BoxFuture;
use proto::tikvpb::tikv_server::TikvServer;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

pub use self::connection::Connection;
use self::http::Http;
pub use self::http::unknown_route;
use crate::access::{Policy, Role};
use crate::again;

/// Largest gRPC message in either direction: twice the largest raft entry of a default configuration. Services set it themselves.
pub const MESSAGE_MAX: usize = 16 << 20;

/// By this header a client names the store that a request is for, when it sends it to another.
pub const FORWARDED_HOST: HeaderName = HeaderName::from_static("tikv-forwarded-host");

/// Connections of one listener that have not said what they speak, over their handshakes; more wait in the system's queue.
const BEGINNING_MAX: usize = 1024;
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
    let (address, mut served) = (listener.local_addr()?, served.into());
    // Makes its services now, not with each request.
    served.routes = served.routes.with_state(());
    let (stop, cut) = (CancellationToken::new(), CancellationToken::new());
    let port = Port {
        address,
        served,
        places: Arc::new(Semaphore::new(connections_max)),
        places_beside: Arc::new(Semaphore::new(connections_max)),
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
    /// Each connection holds one from its first words until it closes.
    places: Arc<Semaphore>,
    /// The same for the protocol beside HTTP: clients must not keep other stores out.
    places_beside: Arc<Semaphore>,
    tls: Option<tls::Acceptor>,
    /// Ends them: those of HTTP once their requests have ended, the others at once.
    stop: CancellationToken,
    /// Breaks them.
    cut: CancellationToken,
}

impl Port {
    /// Ends after the last connection.
    async fn run(self: Arc<Self>, listener: TcpListener) {
        // Each connection holds one until it has said what it speaks.
        let beginning = Arc::new(Semaphore::new(BEGINNING_MAX));
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                () = self.stop.cancelled() => break,
                Some(_ended) = connections.join_next() => {}
                (io, beginning) = accept(&listener, &beginning) => {
                    connections.spawn(self.clone().serve(io, beginning));
                }
            }
        }
        // Who calls now is refused, and tries elsewhere.
        drop(listener);
        while connections.join_next().await.is_some() {}
    }

    async fn serve(self: Arc<Self>, io: TcpStream, beginning: OwnedSemaphorePermit) {
        // A token of its own: all that wait for one share a mutex.
        let stop = self.stop.child_token();
        let beside = |first_byte| {
            self.served
                .beside
                .as_ref()
                .filter(|beside| first_byte == Some(beside.first_byte))
        };
        let places = |first_byte| beside(first_byte).map_or(&self.places, |_| &self.places_beside).clone();
        let begin = Connection::begin(io, self.tls.as_ref(), places, &self.cut);
        // What fails here has told why.
        let Some(Ok(connection)) = stop.run_until_cancelled(begin).await else {
            return;
        };
        drop(beginning);
        let permissions = self.served.policy.permissions(self.address.ip(), connection.names.as_deref());
        match beside(connection.first_byte()) {
            Some(beside) if !permissions.has(beside.role) => {
                warn!(names = ?connection.names, "connection rejected: {}", beside.role.denial("this protocol"));
            }
            Some(beside) => {
                stop.run_until_cancelled((beside.serve)(connection)).await;
            }
            None => {
                let (routes, tikv) = (self.served.routes.clone(), self.served.tikv.clone());
                again::at_once(
                    Http {
                        routes,
                        tikv,
                        permissions,
                    }
                    .serve(connection, stop),
                )
                .await;
            }
        }
    }
}

async fn accept(listener: &TcpListener, places: &Arc<Semaphore>) -> (TcpStream, OwnedSemaphorePermit) {
    let place = places.clone().acquire_owned().await.expect("the semaphore is never closed");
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
                return (io, place);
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
