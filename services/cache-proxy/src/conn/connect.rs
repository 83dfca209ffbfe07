//! Connects to a server: TCP or a Unix socket, TLS, authentication, protocol version and database.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::net::{TcpStream, UnixStream};

use super::{Conn, ConnError};
use crate::link::Link;
use crate::memcached::NO_MS;
use crate::memcached::scan::{Form, supports_ms};
use crate::net::Stream;
use crate::pool::{Pool, TEXT};
use crate::resp::write::{self, Version};
use crate::topology::PoolPlan;

/// The longest that a new connection waits for subscribers to return to its server.
const SUBSCRIBERS_WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns a stream that is ready for requests, or fails after the pool's `timeout-connect`.
pub async fn connect(conn: &Rc<Conn>, pool: &Rc<Pool>) -> Result<Stream, ConnError> {
    let view = pool.view();
    let limit = view.plan.config.timeout_connect.0;
    let connected = tokio::time::timeout(limit, open(conn, &view.plan)).await;
    let stream = connected.unwrap_or(Err(ConnError::Timeout(limit)))?;
    if !conn.has_subscriber() {
        // The wait counts towards the timeout of the queued requests.
        let half = Some(view.config.timeout_request.0 / 2).filter(|half| !half.is_zero());
        let limit = half.unwrap_or(Duration::MAX).min(SUBSCRIBERS_WAIT_MAX);
        conn.node.health.wait_for_subscribers(limit).await;
    }
    if conn.is_killed.get() {
        return Err(ConnError::Dropped);
    }
    Ok(stream)
}

async fn open(conn: &Conn, plan: &PoolPlan) -> Result<Stream, ConnError> {
    let stream = dial(&conn.node.addr, plan).await?;
    let is_memcached = plan.config.protocol == crate::config::Protocol::Memcached;
    if is_memcached && conn.settings != TEXT {
        return Ok(stream);
    }
    let mut link = Link::new(stream);
    if is_memcached {
        let version = link.line(b"version\r\n").await?;
        conn.node.lacks_ms.set(!supports_ms(&version));
        // An `ms` may have been queued during the handshake.
        if conn.node.lacks_ms.get() && conn.expects(Form::MetaStore) {
            return Err(ConnError::Rejected(NO_MS.into()));
        }
        return link.into_stream().ok_or(ConnError::UnexpectedReply);
    }
    for request in handshake_requests(conn, plan) {
        call(&mut link, &request).await?.map_err(ConnError::Rejected)?;
    }
    if let Some(request) = conn.tracker().map(|tracker| tracker.options.request()) {
        call(&mut link, &request).await?.map_err(ConnError::TrackingRejected)?;
        // In broadcast mode, invalidations may follow the reply at once.
        while link.has_input() {
            let push = link.receive().await?;
            conn.tracker().inspect(|tracker| tracker.on_push(&push));
        }
    }
    link.into_stream().ok_or(ConnError::UnexpectedReply)
}

/// Sends a request of the handshake. The inner error is the text of an error reply.
async fn call(link: &mut Link, request: &[u8]) -> Result<Result<(), String>, ConnError> {
    let reply = link
        .call(request)
        .await
        .map_err(|error| ConnError::Rejected(error.to_string()))?;
    let error = reply.strip_prefix(b"-").map(String::from_utf8_lossy);
    Ok(error.map_or(Ok(()), |text| Err(text.trim_end().to_owned())))
}

/// Connects to `addr`, which is `HOST:PORT` or the path of a Unix socket, with TLS if the pool requires it.
pub async fn dial(addr: &str, plan: &PoolPlan) -> Result<Stream, ConnError> {
    #[cfg(feature = "dpdk")]
    if let Some(stack) = crate::bypass::stack() {
        return Ok(Stream::Bypass(crate::bypass::connect(stack, addr).await?));
    }
    if addr.starts_with('/') {
        return Ok(Stream::Unix(UnixStream::connect(addr).await?));
    }
    let tcp = TcpStream::connect(addr).await?;
    chassis::server::configure_socket(&tcp)?;
    let Some(connector) = &plan.connector else {
        return Ok(Stream::Tcp(tcp));
    };
    let name = crate::tls::server_name(addr, &plan.config.server_tls_name).map_err(ConnError::Rejected)?;
    Ok(Stream::TlsClient(Box::new(connector.connect(name, tcp).await?)))
}

/// Returns the requests that set up a new connection.
fn handshake_requests(conn: &Conn, plan: &PoolPlan) -> Vec<Vec<u8>> {
    let config = &plan.config;
    let mut requests = Vec::new();
    let mut add = |args: &[&[u8]]| {
        let mut request = Vec::new();
        write::request(&mut request, args);
        requests.push(request);
    };
    let (user, password) = (config.server_user.as_bytes(), config.server_password.as_bytes());
    match (password.is_empty(), user.is_empty()) {
        (true, _) => {}
        (false, true) => add(&[b"AUTH", password]),
        (false, false) => add(&[b"AUTH", user, password]),
    }
    if conn.settings.version == Version::Resp3 {
        add(&[b"HELLO", b"3"]);
    }
    if conn.settings.db > 0 {
        add(&[b"SELECT", conn.settings.db.to_string().as_bytes()]);
    }
    if conn.node.is_cluster_replica {
        add(&[b"READONLY"]);
    }
    requests
}

/// Returns the next reconnect delay for an unreachable server. It doubles up to one second.
pub fn next_backoff(current: &Cell<Duration>) -> Duration {
    let next = (current.get() * 2).clamp(Duration::from_millis(20), Duration::from_secs(1));
    current.set(next);
    next
}
