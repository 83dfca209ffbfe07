//! Dispatches a request: browser guards, health checks, authentication, and then gRPC, the admin endpoints or an HTTP protocol.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Version, header};
use base::MonoTime;
use blob_store::{Key, Store};
use http_guard::AllowedHosts;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Code, Status};
use tonic_health::ServingStatus;
use tower::Service as _;

use crate::access::{Access, Caller};
use crate::body::{self, Body};
use crate::cache::Cache;
use crate::config::Config;
use crate::error::Error;
use crate::http::{Service, reject, status, typed};
use crate::metrics::Meters;
use crate::reapi::{INSTANCE, Reapi};
use crate::status::Pages;
use crate::wire::Loans;

/// Total size of the headers of one request. Build tools send a few hundred bytes.
pub(crate) const HEADERS_MAX: usize = 16 << 10;
/// Size limit of a health check request, which needs no credentials.
const HEALTH_MESSAGE_MAX: usize = 1 << 10;
/// How often the gRPC health status is updated.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// The service names that a gRPC health check may ask for. Probes written for bazel-remote use the last one.
const HEALTH_NAMES: [&str; 6] = [
    "",
    "build.bazel.remote.execution.v2.ActionCache",
    "build.bazel.remote.execution.v2.Capabilities",
    "build.bazel.remote.execution.v2.ContentAddressableStorage",
    "google.bytestream.ByteStream",
    "/grpc.health.v1.Health/Check",
];

type Request = ::http::Request<hyper::body::Incoming>;

/// What is known about a connection.
pub(crate) struct Client {
    pub(crate) address: SocketAddr,
    /// The `Host` policy of the listener that accepted it.
    pub(crate) hosts: Arc<AllowedHosts>,
    /// SHA-256 of the client certificate.
    pub(crate) certificate: Option<Key>,
    /// The `sendfile` queue, on connections without TLS.
    pub(crate) loans: Option<Loans>,
}

pub(crate) struct Router {
    access: Access,
    http: Service,
    grpc: Routes,
    pages: Pages,
    logs_access: bool,
}

/// An HTTP endpoint for operators.
enum Endpoint<'a> {
    Dashboard,
    Status,
    Metrics,
    Purge(&'a str),
    Clear { is_from_browser: bool },
}

impl Router {
    /// gRPC health checks report `SERVING` while the store accepts uploads, until `stop` is cancelled.
    pub(crate) async fn new(
        config: &Config,
        access: Access,
        cache: Cache,
        meters: Arc<Meters>,
        stop: &CancellationToken,
    ) -> Router {
        Router {
            access,
            grpc: with_health(
                Reapi::routes(cache.clone(), meters.clone()),
                cache.store.clone(),
                stop.clone(),
            )
            .await,
            pages: Pages::new(cache.clone(), meters.clone()),
            http: Service { cache, meters },
            logs_access: config.log.access,
        }
    }

    /// Handles a request and writes the access log.
    pub(crate) async fn handle(&self, client: &Client, request: Request) -> Response<Body> {
        if !self.logs_access {
            return self.route(client, request).await.0;
        }
        let start = MonoTime::now();
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let team = request.uri().query().and_then(crate::name::named_team);
        let route = async {
            let (response, caller) = self.route(client, request).await;
            (response, caller, INSTANCE.with(Cell::take))
        };
        let (response, caller, instance) = INSTANCE.scope(Cell::default(), route).await;
        let micros = MonoTime::now().since(start).as_micros() as u64;
        let bytes = http_body::Body::size_hint(response.body()).exact();
        let caller = caller.as_ref().map_or("", Caller::name);
        let status = response.status().as_u16();
        let code = code(&response).map(tracing::field::debug);
        let peer = client.address;
        tracing::info!(target: "access", %peer, caller, %method, path, team, instance, status, code, bytes, micros);
        response
    }

    async fn route(&self, client: &Client, request: Request) -> (Response<Body>, Option<Caller>) {
        if headers_len(request.headers()) > HEADERS_MAX {
            return (status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE), None);
        }
        if !http_guard::is_safe_method(request.method().as_str())
            && let Err(rejection) = http_guard::check_write(guard_headers(&request))
        {
            return (reject(&rejection.into()), None);
        }
        match request.headers().get(header::CONTENT_TYPE) {
            Some(kind) if kind.as_bytes().starts_with(b"application/grpc") => Box::pin(self.route_grpc(client, request)).await,
            _ => self.route_http(client, request).await,
        }
    }

    async fn route_grpc(&self, client: &Client, mut request: Request) -> (Response<Body>, Option<Caller>) {
        if !is_valid_grpc(&request) {
            let message = "gRPC requires an HTTP/2 POST with Content-Type application/grpc\n";
            return (typed(StatusCode::UNSUPPORTED_MEDIA_TYPE, "text/plain", message), None);
        }
        if request.uri().path().starts_with("/grpc.health.v1.Health/") {
            return (self.call_grpc(request).await, None);
        }
        let caller = match self.identify(client, &request).await {
            Ok(caller) => caller,
            Err(error) => return (grpc_error(error), None),
        };
        // Check before reading the body: a decoded message takes far more memory than its wire form.
        if let Err(error) = caller.check_read() {
            return (grpc_error(error), Some(caller));
        }
        request.extensions_mut().insert(caller.clone());
        (self.call_grpc(request).await, Some(caller))
    }

    async fn call_grpc(&self, request: Request) -> Response<Body> {
        // Uploads enforce their own timeouts, and release memory while they wait.
        let is_upload = request.uri().path().ends_with("ByteStream/Write");
        let request = request.map(|body| {
            if is_upload {
                tonic::body::Body::new(body)
            } else {
                tonic::body::Body::new(body::paced(body, self.http.cache.pace))
            }
        });
        let Ok(response) = self.grpc.clone().call(request).await;
        response.map(Body::Grpc)
    }

    async fn route_http(&self, client: &Client, request: Request) -> (Response<Body>, Option<Caller>) {
        if request.uri().path() == "/health" && matches!(*request.method(), Method::GET | Method::HEAD) {
            let response = match client.hosts.check(guard_headers(&request).host) {
                Ok(()) => self.pages.health(),
                Err(rejection) => reject(&rejection.into()),
            };
            return (response, None);
        }
        let caller = match self.identify(client, &request).await {
            Ok(caller) => caller,
            Err(error) => return (Box::pin(self.http.deny(request, &error)).await, None),
        };
        let response = match endpoint(&request) {
            Some(endpoint) => {
                let served = Box::pin(self.serve_endpoint(&caller, endpoint, request.uri().query().unwrap_or_default()));
                served.await.unwrap_or_else(|error| reject(&error))
            }
            None => {
                // HTTP/2 frames every part of a body, which rules out `sendfile`.
                let loans = client.loans.as_ref().filter(|_| request.version() <= Version::HTTP_11);
                self.http.handle(&caller, request, loans).await
            }
        };
        (response, Some(caller))
    }

    /// Authenticates the caller, and guards anonymous access against DNS rebinding.
    async fn identify(&self, client: &Client, request: &Request) -> Result<Caller, Error> {
        let caller = self
            .access
            .identify(request.headers(), request.uri().authority(), client.certificate)
            .await?;
        // Build tools may use any host name. A browser sends `Origin` with every write, so it cannot pass for one.
        if caller.is_anonymous() && (endpoint(request).is_some() || request.headers().contains_key(header::ORIGIN)) {
            // Where credentials are required, a browser needs the 401 to prompt for them.
            caller.check_read()?;
            client.hosts.check(guard_headers(request).host)?;
        }
        Ok(caller)
    }

    async fn serve_endpoint(&self, caller: &Caller, endpoint: Endpoint<'_>, query: &str) -> Result<Response<Body>, Error> {
        caller.check_read()?;
        match endpoint {
            Endpoint::Dashboard => Ok(self.pages.html()),
            Endpoint::Status => Ok(self.pages.status()),
            Endpoint::Metrics => Ok(self.pages.metrics()),
            Endpoint::Purge(what) => {
                caller.check_admin()?;
                self.pages.purge(what, query).await
            }
            // No page of this server offers it, so even a same-origin request is rejected.
            Endpoint::Clear { is_from_browser: true } => Err(Error::Browser),
            Endpoint::Clear { is_from_browser: false } => {
                caller.check_admin()?;
                self.pages.clear(caller).await
            }
        }
    }
}

fn endpoint(request: &Request) -> Option<Endpoint<'_>> {
    match (request.method(), request.uri().path()) {
        (&Method::GET, "/") => Some(Endpoint::Dashboard),
        (&Method::GET, "/status") => Some(Endpoint::Status),
        (&Method::GET, "/metrics") => Some(Endpoint::Metrics),
        (&Method::DELETE, "/admin/cache") => {
            let headers = guard_headers(request);
            let is_from_browser = headers.origin.is_some() || headers.sec_fetch_site.is_some();
            Some(Endpoint::Clear { is_from_browser })
        }
        (&Method::DELETE, path) => path.strip_prefix("/admin/").map(Endpoint::Purge),
        _ => None,
    }
}

/// Adds `grpc.health.v1` to `routes`.
async fn with_health(routes: Routes, store: Store, stop: CancellationToken) -> Routes {
    let (mut reporter, service) = tonic_health::server::health_reporter();
    let current = move || {
        store
            .check_writable()
            .map_or(ServingStatus::NotServing, |()| ServingStatus::Serving)
    };
    let mut reported = current();
    for name in HEALTH_NAMES {
        reporter.set_service_status(name, reported).await;
    }
    tokio::spawn(async move {
        while tokio::time::timeout(HEALTH_INTERVAL, stop.cancelled()).await.is_err() {
            let before = std::mem::replace(&mut reported, current());
            if reported != before {
                for name in HEALTH_NAMES {
                    reporter.set_service_status(name, reported).await;
                }
            }
        }
        for name in HEALTH_NAMES {
            reporter.set_service_status(name, ServingStatus::NotServing).await;
            // This ends `Watch` streams, which would delay the shutdown.
            reporter.clear_service_status(name).await;
        }
    });
    let service = service.accept_compressed(tonic::codec::CompressionEncoding::Gzip);
    routes
        .add_service(service.max_decoding_message_size(HEALTH_MESSAGE_MAX))
        .prepare()
}

fn guard_headers(request: &Request) -> http_guard::Headers<'_> {
    let get = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
    let authority = request.uri().authority().map(|authority| authority.as_str().as_bytes());
    http_guard::Headers {
        host: authority.or_else(|| get("host")),
        origin: get("origin"),
        sec_fetch_site: get("sec-fetch-site"),
    }
}

fn is_valid_grpc(request: &Request) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    let suffix = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    request.version() == Version::HTTP_2 && request.method() == Method::POST && matches!(suffix, Some([] | [b'+' | b';', ..]))
}

/// Returns the real outcome if the HTTP status hides it: for gRPC, and for tools that get a substitute status.
fn code(response: &Response<Body>) -> Option<Code> {
    match response.body() {
        Body::Grpc(_) => Some(Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())),
        _ => response.extensions().get().copied(),
    }
}

fn headers_len(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum()
}

fn grpc_error(error: Error) -> Response<Body> {
    tonic::Status::from(error).into_http::<tonic::body::Body>().map(Body::Grpc)
}
