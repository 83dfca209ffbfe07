//! Opens gRPC channels and streams, with or without TLS, so that callers need not distinguish the two.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};

use crate::socket::Socket;
use crate::{ClientOptions, Connector, Error, Liveness, Network, Traffic, Watchdog};

/// The user agent by which a listener recognizes the connections of stores and PD members.
pub const PEER_USER_AGENT: &str = "ferrite-peer";

/// Starts the user agent of a dialer that uses an entry port. The address of the node that a request is for follows it, or
/// nothing for PD's leader. The user agent is the only header that a channel can add to all its requests.
pub const ENTRY_USER_AGENT: &str = "ferrite-entry/";

/// A word in the user agent, which asks a PD follower to pass all requests on to its leader.
pub const RELAY_USER_AGENT: &str = "ferrite-relay";

/// Marks a response that a PD follower has received from its leader.
pub const RELAYED_HEADER: &str = "ferrite-relayed";

/// Longer than the system's own limits for resolving a name and connecting.
const RESOLVE_AND_CONNECT_MAX: Duration = Duration::from_secs(600);

/// The bound address of each of this process's listeners, by its advertised address.
static OWN_LISTENERS: RwLock<BTreeMap<String, SocketAddr>> = RwLock::new(BTreeMap::new());

/// Makes every dialer of this process connect to `bound` instead of `advertised`, which may be reachable only from outside, as
/// the published port of a container is. Certificates are still verified against the advertised name.
pub fn register_own_listener(advertised: &str, mut bound: SocketAddr) {
    match bound {
        _ if !bound.ip().is_unspecified() => {}
        SocketAddr::V4(_) => bound.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => bound.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    OWN_LISTENERS.write().insert(without_scheme(advertised).to_owned(), bound);
}

/// Returns a request for a store. With a `target`, that store passes it on to the node at that `host:port`.
pub fn forwarded_to<T>(target: Option<&str>, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(target) = target {
        // The store rejects an empty address. Without the header, it would respond in the target's place.
        let target = target.parse().unwrap_or(MetadataValue::from_static(""));
        request.metadata_mut().insert("tikv-forwarded-host", target);
    }
    request
}

fn own_listener(address: &str) -> Option<SocketAddr> {
    OWN_LISTENERS.read().get(address).copied()
}

/// Opens connections to a server in this process.
pub trait InProcess: Send + Sync {
    fn stream(&self) -> io::Result<Box<dyn Stream>>;
    /// Returns a connection that carries only gRPC, and needs no HTTP/2.
    fn calls(&self) -> Arc<dyn Network>;
}

/// Uses TLS if it was created with options, and plaintext otherwise. Clones share their state.
#[derive(Clone, Default)]
pub struct Dialer {
    connector: Option<Connector>,
    /// Replaces the network.
    server: Option<Arc<dyn InProcess>>,
    is_peer: bool,
    /// For the connections of channels.
    liveness: Option<Liveness>,
    traffic: Option<Arc<Traffic>>,
    /// The `host:port` of the entry port through which new channels go.
    entry: Arc<RwLock<Option<String>>>,
}

impl Dialer {
    /// Returns a dialer without TLS.
    pub fn plain() -> Dialer {
        Dialer::default()
    }

    /// Uses TLS if there are options. An error names the unusable file and the reason.
    pub fn new(options: Option<&ClientOptions>) -> Result<Dialer, Error> {
        let connector = options
            .map(|options| Connector::new(options, crate::GRPC_PROTOCOLS))
            .transpose()?;
        Ok(Dialer {
            connector,
            ..Dialer::default()
        })
    }

    /// Returns a dialer that gets each connection from `server`, whatever its address.
    pub fn in_process(server: Arc<dyn InProcess>) -> Dialer {
        Dialer {
            server: Some(server),
            ..Dialer::default()
        }
    }

    /// Makes gRPC calls with [`PEER_USER_AGENT`].
    #[must_use]
    pub fn for_peer(self) -> Dialer {
        Dialer { is_peer: true, ..self }
    }

    /// Returns a dialer whose channels reach every node through the entry port at `entry`, or directly without one. It shares
    /// that choice with its own clones, but not with `self`.
    #[must_use]
    pub fn with_entry(&self, entry: Option<&str>) -> Dialer {
        let dialer = Dialer {
            entry: Arc::default(),
            ..self.clone()
        };
        dialer.set_entry(entry);
        dialer
    }

    /// Changes the entry port of later channels, also for this dialer's clones.
    pub fn set_entry(&self, entry: Option<&str>) {
        *self.entry.write() = entry.map(|entry| without_scheme(entry).to_owned());
    }

    /// Returns the `host:port` of the entry port through which new channels go.
    pub fn entry(&self) -> Option<String> {
        self.entry.read().clone()
    }

    pub fn has_entry(&self) -> bool {
        self.entry.read().is_some()
    }

    /// Loads the certificate files now, if there are any. An error changes nothing.
    pub fn reload(&self) -> Result<(), Error> {
        self.connector.as_ref().map_or(Ok(()), Connector::reload)
    }

    /// Returns `None` without TLS.
    pub fn connector(&self) -> Option<&Connector> {
        self.connector.as_ref()
    }

    /// Returns true if its connections use TLS, or stay within the process.
    pub fn is_secure(&self) -> bool {
        self.connector.is_some() || self.server.is_some()
    }

    /// Returns the URL scheme of this dialer's connections.
    pub fn scheme(&self) -> &'static str {
        match self.connector {
            Some(_) => "https",
            None => "http",
        }
    }

    /// Converts `host:port` or a URL to a URL with this dialer's scheme.
    pub fn url(&self, address: &str) -> String {
        format!("{}://{}", self.scheme(), without_scheme(address))
    }

    /// Returns an endpoint that the caller can configure. `address` is as in [`Dialer::url`]. Fails if the address is invalid.
    pub fn endpoint(&self, address: &str) -> Result<Endpoint, tonic::transport::Error> {
        let Some(entry) = self.entry() else {
            return self.direct_endpoint(address);
        };
        self.direct_endpoint(&entry)?.user_agent(entry_user_agent(&entry, address))
    }

    /// Like [`Dialer::endpoint`]. If `is_relay`, the PD member at `address` passes the requests on to its leader.
    pub fn pd_endpoint(&self, address: &str, is_relay: bool) -> Result<Endpoint, tonic::transport::Error> {
        match (is_relay, self.is_peer) {
            (false, _) => self.endpoint(address),
            (true, false) => self.direct_endpoint(address)?.user_agent(RELAY_USER_AGENT),
            (true, true) => self
                .direct_endpoint(address)?
                .user_agent(format!("{PEER_USER_AGENT} {RELAY_USER_AGENT}")),
        }
    }

    fn direct_endpoint(&self, address: &str) -> Result<Endpoint, tonic::transport::Error> {
        // The endpoint always has the scheme `http`, so that tonic does not add its own TLS. The origin sets the scheme that the
        // server sees.
        let mut endpoint = Endpoint::from_shared(format!("http://{}", without_scheme(address)))?;
        let authority = endpoint.uri().authority().map(|authority| authority.as_str());
        let origin = Uri::builder().scheme(self.scheme()).authority(authority.unwrap_or_default());
        let origin = origin.path_and_query("/").build().expect("the parts are those of a URL");
        // With TLS, `dial` replaces the address instead, because the handshake needs the advertised name.
        if let Some(bound) = own_listener(without_scheme(address)).filter(|_| !self.is_secure()) {
            endpoint = Endpoint::from_shared(format!("http://{bound}"))?;
        }
        if self.is_peer {
            endpoint = endpoint.user_agent(PEER_USER_AGENT)?;
        }
        Ok(endpoint.origin(origin))
    }

    /// Connects immediately. The future is boxed, or every crate that awaits it would compile its own HTTP/2 client.
    pub fn connect(&self, endpoint: Endpoint) -> BoxFuture<'_, Result<Channel, tonic::transport::Error>> {
        Box::pin(async move {
            if self.is_secure() {
                return endpoint.connect_with_connector(ChannelConnector(self.clone())).await;
            }
            let (endpoint, connector) = PlainConnector::of(endpoint, self);
            endpoint.connect_with_connector(connector).await
        })
    }

    /// Connects immediately, for a protocol other than gRPC. `address` is as in [`Dialer::url`]. `prepare` can set socket
    /// options.
    pub async fn stream(&self, address: &str, prepare: impl FnOnce(&TcpStream) -> io::Result<()>) -> io::Result<Box<dyn Stream>> {
        let uri = Uri::try_from(self.url(address)).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        self.open(&uri, prepare).await
    }

    async fn open(&self, uri: &Uri, prepare: impl FnOnce(&TcpStream) -> io::Result<()>) -> io::Result<Box<dyn Stream>> {
        if let Some(server) = &self.server {
            return server.stream();
        }
        if base::runtime::is_simulated() {
            return Err(io::Error::other("a simulated network carries only gRPC"));
        }
        let tcp = dial(uri).await?;
        prepare(&tcp)?;
        Ok(match &self.connector {
            None => Box::new(Socket(tcp)),
            Some(connector) => Box::new(handshake(connector, uri, self.watch(tcp)).await?),
        })
    }

    fn watch(&self, tcp: TcpStream) -> Watchdog<Socket> {
        let socket = Socket(tcp);
        if self.traffic.is_some() {
            socket.limit_unsent();
        }
        Watchdog::new(socket, self.liveness).counting(self.traffic.clone())
    }

    /// Like [`Dialer::connect_lazy`], for code that also runs under a simulator.
    pub fn channel(&self, endpoint: Endpoint) -> crate::Channel {
        crate::Channel::new(endpoint, |endpoint| self.connect_lazy(endpoint))
    }

    /// Like [`Dialer::connect_watched`], for code that also runs under a simulator. The bytes of its sockets count in `traffic`.
    /// `endpoint` is that of `address`.
    pub fn watched_channel(
        &self,
        address: &str,
        endpoint: Endpoint,
        liveness: Liveness,
        traffic: Arc<Traffic>,
    ) -> crate::Channel {
        if let Some(server) = &self.server {
            let user_agent = self
                .entry()
                .and_then(|entry| entry_user_agent(&entry, address).try_into().ok());
            return crate::Channel::direct(server.calls(), &endpoint, user_agent);
        }
        let traffic = Some(traffic);
        let dialer = Dialer { traffic, ..self.clone() };
        crate::Channel::new(endpoint, |endpoint| dialer.connect_watched(endpoint, liveness))
    }

    /// Like [`Dialer::connect_lazy`], and a [`Watchdog`] breaks a connection that is dead. The server must allow pings while idle.
    pub fn connect_watched(&self, endpoint: Endpoint, liveness: Liveness) -> Channel {
        let endpoint = endpoint
            .http2_keep_alive_interval(liveness.ping_after)
            .keep_alive_while_idle(true)
            .keep_alive_timeout(Liveness::NO_PING_TIMEOUT);
        let liveness = Some(liveness);
        Dialer {
            liveness,
            ..self.clone()
        }
        .connect_lazy(endpoint)
    }

    /// Connects on first use, and reconnects after a failure.
    pub fn connect_lazy(&self, endpoint: Endpoint) -> Channel {
        if self.is_secure() {
            return endpoint.connect_with_connector_lazy(ChannelConnector(self.clone()));
        }
        let (endpoint, connector) = PlainConnector::of(endpoint, self);
        endpoint.connect_with_connector_lazy(connector)
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Dialer({})", self.scheme())
    }
}

fn entry_user_agent(entry: &str, address: &str) -> String {
    let node = Some(without_scheme(address)).filter(|node| *node != entry);
    format!("{ENTRY_USER_AGENT}{}", node.unwrap_or_default())
}

fn without_scheme(address: &str) -> &str {
    let address = address
        .strip_prefix("http://")
        .or_else(|| address.strip_prefix("https://"))
        .unwrap_or(address);
    address.trim_end_matches('/')
}

/// A bidirectional byte stream, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

fn bad_address() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "expected an address of the form host:port")
}

fn host(uri: &Uri) -> io::Result<&str> {
    Ok(uri.host().ok_or_else(bad_address)?.trim_matches(['[', ']']))
}

async fn dial(uri: &Uri) -> io::Result<TcpStream> {
    let port = uri.port_u16().ok_or_else(bad_address)?;
    let tcp = match uri.authority().and_then(|authority| own_listener(authority.as_str())) {
        Some(bound) => TcpStream::connect(bound).await?,
        None => TcpStream::connect((host(uri)?, port)).await?,
    };
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// Performs the handshake. The server's certificate must cover the host of `uri`.
async fn handshake(connector: &Connector, uri: &Uri, socket: Watchdog<Socket>) -> io::Result<TlsStream<Watchdog<Socket>>> {
    let name = ServerName::try_from(host(uri)?.to_owned()).map_err(|_| bad_address())?;
    connector.connect(name, socket).await
}

/// Opens the plaintext connections of a gRPC channel, as tonic would, but as [`Socket`]s.
struct PlainConnector(HttpConnector, Dialer);

impl PlainConnector {
    /// Returns the connector for an endpoint's TCP options, and the endpoint to use it with.
    fn of(endpoint: Endpoint, dialer: &Dialer) -> (Endpoint, PlainConnector) {
        let mut http = HttpConnector::new();
        http.enforce_http(false);
        http.set_nodelay(endpoint.get_tcp_nodelay());
        http.set_keepalive(endpoint.get_tcp_keepalive());
        http.set_keepalive_interval(endpoint.get_tcp_keepalive_interval());
        http.set_keepalive_retries(endpoint.get_tcp_keepalive_retries());
        http.set_connect_timeout(endpoint.get_connect_timeout());
        // tonic also applies the timeout around the connector, where it would include name resolution. Its error would not be a
        // `ConnectError` either, which shows that a request was not sent.
        (
            endpoint.connect_timeout(RESOLVE_AND_CONNECT_MAX),
            PlainConnector(http, dialer.clone()),
        )
    }
}

impl tower::Service<Uri> for PlainConnector {
    type Response = TokioIo<Watchdog<Socket>>;
    type Error = <HttpConnector as tower::Service<Uri>>::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (connected, dialer) = (self.0.call(uri), self.1.clone());
        async move { Ok(TokioIo::new(dialer.watch(connected.await?.into_inner()))) }.boxed()
    }
}

/// Opens the TLS connections or the pipes of a gRPC channel.
struct ChannelConnector(Dialer);

impl tower::Service<Uri> for ChannelConnector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let dialer = self.0.clone();
        async move { dialer.open(&uri, |_| Ok(())).await.map(TokioIo::new) }.boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_have_the_scheme_of_the_dialer() {
        let plain = Dialer::plain();
        for address in ["a:1", "http://a:1", "https://a:1/"] {
            assert_eq!(plain.url(address), "http://a:1");
            assert_eq!(plain.endpoint(address).expect("an address").uri().to_string(), "http://a:1/");
        }
        assert!(plain.endpoint("a b:1").is_err());
    }

    #[test]
    fn clones_share_an_entry_port() {
        let dialled = |dialer: &Dialer| dialer.endpoint("store:1").expect("an address").uri().to_string();
        let direct = Dialer::plain();
        let through = direct.with_entry(Some("http://entry:2"));
        assert_eq!([dialled(&direct), dialled(&through)], ["http://store:1/", "http://entry:2/"]);
        through.clone().set_entry(None);
        assert_eq!(dialled(&through), "http://store:1/");
    }
}
