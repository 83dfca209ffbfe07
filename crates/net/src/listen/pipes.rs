//! [`Pipes`]: connections within the process, through which a handler calls its own listener on behalf of its caller.
//!
//! A pipe has the certificate and the IP address of the caller's connection, and is checked and audited like that one. It
//! takes no slot, because it has no descriptor. It outlives that connection. At a shutdown it closes last, because running
//! requests need it.

mod calls;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock, Weak};

use axum::http::Extensions;
use proto::ferrite_tenant::Certificate;
use tokio::io::DuplexStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{Connection, ConnectionState, Port, close_after};
use crate::inline_wake;

/// The buffer of each direction.
const BUFFER_BYTES: usize = 64 << 10;

/// Opens pipes for one caller.
#[derive(Clone)]
pub struct Pipes {
    pub source: Arc<Source>,
    port: Weak<Port>,
}

/// What a pipe inherits from a connection. Connections with the same source can share their pipes.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Source {
    certificate: Option<Arc<Certificate>>,
    pub ip: Option<IpAddr>,
}

impl Source {
    /// The common names of the certificate, if there is one.
    pub fn names(&self) -> Option<&[String]> {
        self.certificate.as_ref().map(|certificate| &certificate.names[..])
    }

    fn peer(&self) -> Option<SocketAddr> {
        self.ip.map(|ip| SocketAddr::new(ip, 0))
    }
}

impl Pipes {
    /// Returns `None` unless these are the extensions of a request that a listener has routed.
    pub fn of(extensions: &Extensions) -> Option<Pipes> {
        extensions.get::<ConnectionState>()?.get::<OnceLock<Pipes>>().get().cloned()
    }

    /// Makes [`Pipes::of`] work for the requests of a connection.
    pub(super) fn offer(port: &Arc<Port>, connection: &Connection, state: &ConnectionState) {
        let (certificate, ip) = (connection.certificate.clone(), connection.peer.map(|peer| peer.ip()));
        state.get::<OnceLock<Pipes>>().get_or_init(|| Pipes {
            source: Arc::new(Source { certificate, ip }),
            port: Arc::downgrade(port),
        });
    }

    /// Fails once the listener has stopped.
    fn port(&self) -> io::Result<Arc<Port>> {
        let port = self.port.upgrade().filter(|port| !port.abort.is_cancelled());
        port.ok_or_else(|| io::Error::new(io::ErrorKind::ConnectionRefused, "the port has stopped"))
    }
}

impl tls::InProcess for Pipes {
    fn calls(&self) -> Arc<dyn tls::Network> {
        Arc::new(calls::Calls::new(self.clone()))
    }

    fn stream(&self) -> io::Result<Box<dyn tls::Stream>> {
        let port = self.port()?;
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        let (revoked, source) = (port.served.policy.tenants.revoked().clone(), self.source.clone());
        tokio::spawn(async move {
            revoked
                .guard(source.certificate.clone(), Box::pin(serve(port, source, far)))
                .await
        });
        Ok(Box::new(near))
    }
}

async fn serve(port: Arc<Port>, source: Arc<Source>, io: DuplexStream) {
    let (stop, abort) = (CancellationToken::new(), port.abort.child_token());
    let Ok(connection) = Connection::detect(Box::new(io), source.certificate.clone(), source.peer(), &abort).await else {
        return;
    };
    let policy = &port.served.policy;
    let permissions = policy.permissions(port.address.ip(), source.names());
    let mut closer = JoinSet::new();
    if let Some(names) = source.names() {
        closer.spawn(close_after(
            policy.roles_changed(names.to_vec(), &permissions),
            stop.clone(),
            abort,
        ));
    }
    let extra_protocol = port.served.extra_protocol.as_ref();
    match extra_protocol.filter(|protocol| connection.first_byte() == Some(protocol.first_byte)) {
        Some(protocol) if permissions.has(protocol.role) => (protocol.serve)(connection).await,
        Some(_denied) => {}
        None => inline_wake::at_once(port.http(&connection, permissions, None).serve(connection, stop)).await,
    }
}
