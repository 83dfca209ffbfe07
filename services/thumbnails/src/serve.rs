//! The HTTP listeners: one for images, and separate ones for health, metrics and purges.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use chassis::server::{self, AcceptLoop};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use http_guard::{AllowedHosts, Rejection};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::format::Format;
use crate::metrics;
use crate::service::{Body, Service};

/// The read buffer limit of an HTTP/1 connection, which bounds the path and headers.
const BUFFER_MAX: usize = 16 << 10;
/// The limit on concurrent requests per HTTP/2 connection.
const STREAMS_MAX: u32 = 100;
/// The limit on connections to the status listener, and to the metrics listener.
const STATUS_CONNECTIONS_MAX: usize = 64;

/// A running server.
pub struct Server {
    pub address: SocketAddr,
    pub status_address: Option<SocketAddr>,
    pub metrics_address: Option<SocketAddr>,
    service: Arc<Service>,
    accept_loop: AcceptLoop,
    drain: Duration,
}

/// The kind of requests that a listener serves.
#[derive(Clone)]
enum Role {
    Images,
    Status(Arc<AllowedHosts>),
    Metrics(Arc<AllowedHosts>),
}

impl Server {
    /// Opens the cache and starts the listeners. It must be called on a tokio runtime.
    pub async fn start(config: &Config) -> anyhow::Result<Server> {
        let service = Arc::new(Service::new(config).await?);
        let stop = CancellationToken::new();
        let open = |listener, role: Role, places_max| {
            let (service, idle, logs, ended) = (service.clone(), config.server.idle.0, config.log.access, stop.clone());
            AcceptLoop::spawn(listener, places_max, &stop, move |io, peer| {
                let connection = Connection {
                    service: service.clone(),
                    role: role.clone(),
                    peer,
                    idle,
                    logs,
                    stop: ended.clone(),
                };
                connection.serve(io)
            })
        };
        let (listener, address) = server::listen(&config.server.addr).await?;
        let accept_loop = open(listener, Role::Images, config.server.connections_max);
        // These listeners stop together with the first.
        let open_optional = async |addr: &str, role: fn(Arc<AllowedHosts>) -> Role| {
            if addr.is_empty() {
                return anyhow::Ok(None);
            }
            let (listener, address) = server::listen(addr).await?;
            let hosts = AllowedHosts::new(address.ip(), &config.server.allowed_hosts);
            let _door = open(listener, role(Arc::new(hosts)), STATUS_CONNECTIONS_MAX);
            Ok(Some(address))
        };
        let status_address = open_optional(&config.server.status_addr, Role::Status).await?;
        let metrics_address = open_optional(&config.server.metrics_addr, Role::Metrics).await?;
        tracing::info!(%address, workers = config.server.workers(), "listening");
        Ok(Server {
            address,
            status_address,
            metrics_address,
            service,
            accept_loop,
            drain: config.server.drain.0,
        })
    }

    /// Stops accepting connections, waits up to `server.drain` for running requests, and closes the cache.
    pub async fn stop(self) -> anyhow::Result<()> {
        if !self.accept_loop.shutdown(self.drain).await {
            tracing::warn!("shutdown timed out (server.drain); aborting the remaining requests");
        }
        self.service.close().await
    }
}

struct Connection {
    service: Arc<Service>,
    role: Role,
    peer: SocketAddr,
    idle: Duration,
    logs: bool,
    stop: CancellationToken,
}

impl Connection {
    async fn serve(self, io: TcpStream) {
        metrics::CONNECTIONS.inc();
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
            .max_header_list_size(BUFFER_MAX as u32)
            .keep_alive_interval(self.idle)
            .keep_alive_timeout(self.idle);
        let (service, role, peer, logs) = (self.service, self.role, self.peer, self.logs);
        let handler = service_fn(move |request| {
            let (service, role) = (service.clone(), role.clone());
            async move { Ok::<_, Infallible>(handle(service, role, peer, logs, request).await) }
        });
        server::serve(&builder, io, handler, peer, &self.stop).await;
        metrics::CONNECTIONS.dec();
    }
}

async fn handle(service: Arc<Service>, role: Role, peer: SocketAddr, logs: bool, request: Request<Incoming>) -> Response<Body> {
    if let Role::Status(hosts) | Role::Metrics(hosts) = &role
        && let Err(rejection) = guard(hosts, &request)
    {
        return text(StatusCode::FORBIDDEN, format!("{rejection}\n"));
    }
    match role {
        Role::Metrics(_) if request.method() == Method::GET => text(StatusCode::OK, base::metrics::render()),
        Role::Metrics(_) => text(StatusCode::METHOD_NOT_ALLOWED, "expected GET\n".into()),
        Role::Status(_) => status(&service, &request).await,
        Role::Images if !logs => service.handle(request, peer.ip()).await,
        Role::Images => {
            let start = MonoTime::now();
            let (method, path) = (request.method().clone(), request.uri().path().to_owned());
            let response = service.handle(request, peer.ip()).await;
            let micros = MonoTime::now().since(start).as_micros() as u64;
            let status = response.status().as_u16();
            tracing::info!(target: "access", %peer, %method, path, status, micros);
            response
        }
    }
}

/// Rejects DNS rebinding and cross-site writes. The image listener needs neither check: it is public and read-only.
fn guard(hosts: &AllowedHosts, request: &Request<Incoming>) -> Result<(), Rejection> {
    let value = |name: &str| request.headers().get(name).map(http::HeaderValue::as_bytes);
    let host = request
        .uri()
        .authority()
        .map(|authority| authority.as_str().as_bytes())
        .or(value("host"));
    hosts.check(host)?;
    if http_guard::is_safe_method(request.method().as_str()) {
        return Ok(());
    }
    http_guard::check_write(http_guard::Headers {
        host,
        origin: value("origin"),
        sec_fetch_site: value("sec-fetch-site"),
    })
}

/// Serves the status listener. These requests never wait for image processing.
async fn status(service: &Service, request: &Request<Incoming>) -> Response<Body> {
    let path = request.uri().path();
    match (request.method(), path) {
        (&Method::GET | &Method::HEAD, "/health") => text(StatusCode::OK, "ok\n".into()),
        (&Method::GET, "/metrics") => text(StatusCode::OK, base::metrics::render()),
        (&Method::DELETE, path) if path.starts_with("/purge/") => {
            purge(service, &path["/purge/".len()..], request.uri().query()).await
        }
        _ => text(
            StatusCode::NOT_FOUND,
            "expected GET /health, GET /metrics or DELETE /purge/SOURCE\n".into(),
        ),
    }
}

/// Purges a source, and reports where it had results.
async fn purge(service: &Service, path: &str, query: Option<&str>) -> Response<Body> {
    let Ok(source) = percent_decode_str(path).decode_utf8() else {
        return text(
            StatusCode::BAD_REQUEST,
            "the source is not valid percent-encoded UTF-8\n".into(),
        );
    };
    let (mut report, mut has_found) = (String::new(), false);
    for source in meanings(&source, query) {
        let purged = service.purge(&source).await;
        has_found |= purged.as_ref().is_ok_and(|purged| purged.on_server || purged.in_cluster);
        let found = match purged.map(|purged| (purged.on_server, purged.in_cluster)) {
            Ok((true, true)) => "results on this server and in the cluster",
            Ok((true, false)) => "results on this server",
            Ok((false, true)) => "results in the cluster",
            Ok((false, false)) => "no results",
            Err(error) if error.is::<crate::source::SourceError>() => return text(StatusCode::BAD_REQUEST, format!("{error}\n")),
            Err(error) => {
                tracing::error!(error = format!("{error:#}"), "purge failed");
                return text(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "the purge failed; see the server log\n".into(),
                );
            }
        };
        report += &format!("purged {source}\nfound {found}\n");
    }
    // The URL of an image on the web can end with a slash.
    if !has_found && source.ends_with('/') && !source.starts_with("http") {
        let message = format!("{source} is a directory, which cannot be purged: purge each of its images\n");
        return text(StatusCode::BAD_REQUEST, message);
    }
    text(StatusCode::OK, report)
}

/// Returns the sources that an operator may mean. In an image's URL, an unencoded query and `@FORMAT` are no part of the source.
fn meanings(source: &str, query: Option<&str>) -> Vec<String> {
    let with_query = query.map(|query| format!("{source}?{query}"));
    let typed = with_query.as_deref().into_iter().chain([source]);
    let all = typed.flat_map(|typed| {
        let split = typed
            .rsplit_once('@')
            .filter(|(_, format)| Format::from_name(format).is_some());
        std::iter::once(typed).chain(split.map(|(source, _)| source))
    });
    all.map(str::to_owned).collect()
}

fn text(status: StatusCode, text: String) -> Response<Body> {
    let builder = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "text/plain; charset=utf-8");
    builder.body(Full::new(Bytes::from(text))).expect("headers are constants")
}
