//! Connections of gRPC, in the clear or by TLS: whoever dials need not know which.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use crate::{ClientOptions, Connector, Error};

/// The user agent by which a listener recognizes the connections of stores and PD members.
pub const PEER_USER_AGENT: &str = "ferrite-peer";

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

fn own_listener(address: &str) -> Option<SocketAddr> {
    OWN_LISTENERS.read().get(address).copied()
}

/// Dials by TLS if it was made with options, else in the clear. Clones are one.
#[derive(Clone, Default)]
pub struct Dialer {
    connector: Option<Connector>,
    is_peer: bool,
}

impl Dialer {
    /// Without encryption.
    pub fn plain() -> Dialer {
        Dialer::default()
    }

    /// By TLS with these options, if there are any. Errors tell which of the files cannot be used, and why.
    pub fn new(options: Option<&ClientOptions>) -> Result<Dialer, Error> {
        let connector = options.map(|options| Connector::new(options, &["h2"])).transpose()?;
        Ok(Dialer {
            connector,
            is_peer: false,
        })
    }

    /// Makes gRPC calls with [`PEER_USER_AGENT`].
    #[must_use]
    pub fn for_peer(self) -> Dialer {
        Dialer { is_peer: true, ..self }
    }

    pub fn is_secure(&self) -> bool {
        self.connector.is_some()
    }

    /// What URLs begin with that are dialled so.
    pub fn scheme(&self) -> &'static str {
        match self.connector {
            Some(_) => "https",
            None => "http",
        }
    }

    /// `host:port` or a URL, as a URL with the right scheme.
    pub fn url(&self, address: &str) -> String {
        format!("{}://{}", self.scheme(), without_scheme(address))
    }

    /// Where to connect, for options to be set; `address` as in [`Dialer::url`]. Errors if it is none.
    pub fn endpoint(&self, address: &str) -> Result<Endpoint, tonic::transport::Error> {
        // The scheme of the connection is tonic's business, which shall not bring TLS of its own; that of the requests is the server's.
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

    /// Connects now. Boxed: each crate that awaited it would else compile a client of HTTP/2 of its own.
    pub fn connect(&self, endpoint: Endpoint) -> BoxFuture<'_, Result<Channel, tonic::transport::Error>> {
        Box::pin(async move {
            match &self.connector {
                None => endpoint.connect().await,
                Some(connector) => endpoint.connect_with_connector(Secure(connector.clone())).await,
            }
        })
    }

    /// Connects now, for a protocol other than gRPC; `address` as in [`Dialer::url`]. `prepare` may set options of the socket.
    pub async fn stream(&self, address: &str, prepare: impl FnOnce(&TcpStream) -> io::Result<()>) -> io::Result<Box<dyn Stream>> {
        let uri = Uri::try_from(self.url(address)).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let tcp = dial(&uri).await?;
        prepare(&tcp)?;
        Ok(match &self.connector {
            None => Box::new(tcp),
            Some(connector) => Box::new(secure(connector, &uri, tcp).await?),
        })
    }

    /// Connects when first used, and again when the connection broke.
    pub fn connect_lazy(&self, endpoint: Endpoint) -> Channel {
        match &self.connector {
            None => endpoint.connect_lazy(),
            Some(connector) => endpoint.connect_with_connector_lazy(Secure(connector.clone())),
        }
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Dialer({})", self.scheme())
    }
}

fn without_scheme(address: &str) -> &str {
    let address = address
        .strip_prefix("http://")
        .or_else(|| address.strip_prefix("https://"))
        .unwrap_or(address);
    address.trim_end_matches('/')
}

/// Bytes both ways, in the clear or by TLS.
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

/// The handshake with the server of `uri`, whose certificate must have that name.
async fn secure(connector: &Connector, uri: &Uri, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(host(uri)?.to_owned()).map_err(|_| bad_address())?;
    connector.connect(name, tcp).await
}

/// Makes the connections of a channel.
struct Secure(Connector);

impl tower::Service<Uri> for Secure {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.0.clone();
        async move {
            let tcp = dial(&uri).await?;
            secure(&connector, &uri, tcp).await.map(TokioIo::new)
        }
        .boxed()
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
}
