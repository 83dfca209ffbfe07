//! The listener: HTTP/1.1, HTTP/2 and gRPC on one port, with optional TLS.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ::http::Request;
use anyhow::Context as _;
use blob_store::{Key, Store};
use chassis::server::{self, AcceptLoop};
use http_guard::AllowedHosts;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tls::{Acceptor, ClientAuth, ServerOptions};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::access::Access;
use crate::cache::Cache;
use crate::config::{Config, TlsConfig};
use crate::lanes::Lanes;
use crate::metrics::{self, Meters};
use crate::router::{Client, HEADERS_MAX, Router};
use crate::tier::Tiers;
use crate::wire::Wire;

/// The maximum read buffer of an HTTP/1 connection, which keeps it allocated after its first body.
const BUFFER_MAX: usize = 16 << 10;
/// Concurrent requests on one HTTP/2 connection. Bazel uses 100.
const STREAMS_MAX: u32 = 256;
/// The flow-control windows of a stream and of a connection.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;
/// The interval and timeout of HTTP/2 pings.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// The status page has a resolution of one minute.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);

/// A running server.
pub struct Server {
    pub address: SocketAddr,
    store: Store,
    tiers: Arc<Tiers>,
    /// Stops the tasks that send to the tiers.
    tiers_stop: CancellationToken,
    accept_loops: Vec<AcceptLoop>,
    /// Kept alive until all work started by requests has finished.
    lanes: Arc<Lanes>,
    drain: Duration,
}

impl Server {
    /// Opens the store and starts listening. Must be called within a Tokio runtime.
    pub async fn start(config: &Config) -> anyhow::Result<Server> {
        let tls = tls(&config.tls).context("load the [tls] certificates")?;
        // Do what is likely to fail before opening the store. A store that was not closed is verified again at the next start.
        let access = Access::new(config).map_err(anyhow::Error::msg)?;
        let mut listeners = Vec::new();
        for (_, address) in config.server.listeners() {
            listeners.push(server::listen(address).await?);
        }
        let store = Store::open(config.store.to_store(config.server.memory_max)).context("open the store")?;
        let meters = Arc::new(Meters::default());
        let stop = CancellationToken::new();
        let tiers_stop = CancellationToken::new();
        let tiers = Tiers::start(config, &store, &tiers_stop).await.inspect_err(|_| {
            let _secondary_error = store.close();
        })?;
        let cache = Cache::new(store.clone(), tiers.clone(), config);
        let router = Arc::new(Router::new(config, access, cache, meters.clone(), &stop).await);
        let lanes = Arc::new(Lanes::start(&config.server)?);
        let open = |(listener, address): (TcpListener, SocketAddr)| {
            tracing::info!(%address, tls = tls.is_some(), "listening");
            let hosts = Arc::new(AllowedHosts::new(address.ip(), &config.server.allowed_hosts));
            let (router, lanes, tls) = (router.clone(), lanes.clone(), tls.clone());
            let (idle, ended) = (config.server.idle.0, stop.clone());
            AcceptLoop::spawn(listener, config.server.connections_max, &stop, move |io, peer| {
                let connection = Connection {
                    router: router.clone(),
                    hosts: hosts.clone(),
                    peer,
                    idle,
                    stop: ended.clone(),
                };
                let (lanes, tls) = (lanes.clone(), tls.clone());
                async move { lanes.serve(io, |io| connection.secure(io, tls)).await }
            })
        };
        let address = listeners[0].1;
        let accept_loops = listeners.into_iter().map(open).collect();
        tokio::spawn(sample(store.clone(), meters, stop.clone()));
        Ok(Server {
            address,
            store,
            tiers,
            tiers_stop,
            accept_loops,
            lanes,
            drain: config.server.drain.0,
        })
    }

    /// Stops accepting, drains the requests and then the tier queues (each with a timeout), and closes the store.
    pub async fn stop(self) -> anyhow::Result<()> {
        let drained =
            futures::future::join_all(self.accept_loops.iter().map(|accept_loop| accept_loop.shutdown(self.drain))).await;
        if drained.contains(&false) {
            tracing::warn!("server.drain expired; aborting the requests in flight");
        }
        let left = self.tiers.drain(self.drain).await;
        if left > 0 {
            tracing::warn!(
                left,
                "server.drain expired; queued blobs will be sent to the tiers after the next start"
            );
        }
        self.tiers_stop.cancel();
        drop(self.lanes);
        let store = self.store;
        tokio::task::spawn_blocking(move || store.close())
            .await
            .context("close the store")?
            .context("close the store")
    }
}

async fn sample(store: Store, meters: Arc<Meters>, stop: CancellationToken) {
    let mut every = tokio::time::interval(SAMPLE_INTERVAL);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = every.tick() => meters.sample(base::WallTime::now().seconds(), store.stats().used),
        }
    }
}

struct Connection {
    router: Arc<Router>,
    hosts: Arc<AllowedHosts>,
    peer: SocketAddr,
    idle: Duration,
    stop: CancellationToken,
}

impl Connection {
    async fn secure(self, io: TcpStream, tls: Option<Acceptor>) {
        metrics::CONNECTIONS.inc();
        // Let the kernel close a connection whose peer reads nothing, because it would pin the blob on disk. Allow ten times
        // `idle`: a slow reader's window can stay closed for minutes.
        let idle = u32::try_from(self.idle.as_millis() * 10).unwrap_or(u32::MAX);
        let _best_effort = rustix::net::sockopt::set_tcp_user_timeout(&io, idle);
        self.identify(io, tls).await;
        metrics::CONNECTIONS.dec();
    }

    async fn identify(self, io: TcpStream, tls: Option<Acceptor>) {
        let mut client = Client {
            address: self.peer,
            hosts: self.hosts.clone(),
            certificate: None,
            loans: None,
        };
        let Some(tls) = tls else {
            let io = Wire::new(io);
            client.loans = Some(io.loans());
            return self.serve(io, client).await;
        };
        match tokio::time::timeout(self.idle, tls.accept(io)).await {
            Ok(Ok(io)) => {
                let certificates = io.get_ref().1.peer_certificates();
                client.certificate = certificates.and_then(<[_]>::first).map(|first| Key::sha256(first));
                self.serve(io, client).await;
            }
            Ok(Err(error)) => tracing::debug!(peer = %self.peer, %error, "TLS handshake failed"),
            Err(_) => tracing::debug!(peer = %self.peer, "TLS handshake timed out"),
        }
    }

    /// Serves all protocols on the connection.
    async fn serve<I>(self, io: I, client: Client)
    where
        I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(self.idle)
            .max_buf_size(BUFFER_MAX);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(HEADERS_MAX as u32)
            .keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE);
        let (router, client) = (self.router, Arc::new(client));
        let service = service_fn(move |request: Request<Incoming>| {
            let (router, client) = (router.clone(), client.clone());
            async move { Ok::<_, Infallible>(router.handle(&client, request).await) }
        });
        server::serve(&builder, io, service, self.peer, &self.stop).await;
    }
}

/// Returns the TLS acceptor, or `None` if TLS is disabled.
pub(crate) fn tls(config: &TlsConfig) -> Result<Option<Acceptor>, tls::Error> {
    if config.certificate.as_os_str().is_empty() {
        return Ok(None);
    }
    let authority = config.client_ca.clone().into();
    let options = ServerOptions {
        certificate: config.certificate.clone().into(),
        key: config.key.clone().into(),
        clients: match (config.client_ca.as_os_str().is_empty(), config.client_required) {
            (true, _) => ClientAuth::Anonymous,
            (false, true) => ClientAuth::Required(authority),
            (false, false) => ClientAuth::Optional(authority),
        },
        allowed_cn: Vec::new(),
        protocols: vec!["h2", "http/1.1"],
    };
    Acceptor::new(&options).map(Some)
}
