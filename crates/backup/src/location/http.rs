//! The HTTP client of all object stores. It decides which failures are worth the long retries of `object_store`.

use std::error::Error;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use reqwest::{Method, StatusCode};

use super::describe;
use super::listing::without_invalid_keys;
use super::obstacles::Obstacles;
use super::response::{effective_status, is_cut_short};
use super::transport::{STALL_TIMEOUT, Transport};

/// A server that has never responded is retried only for this long, because its address or certificate is probably wrong.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub struct Connector(pub Obstacles);

#[derive(Debug)]
struct Service {
    transport: Transport,
    obstacles: Obstacles,
    has_responded: AtomicBool,
    first_request: OnceLock<MonoTime>,
}

/// The body of a listing's response with the status 403. `object_store` has a type for that status only for other requests.
#[derive(Debug, thiserror::Error)]
#[error("the service responded with 403 Forbidden: {0}")]
struct ForbiddenListing(String);

/// Returns true if a service or a file system has rejected a request for lack of a permission.
pub fn is_denial(error: &(dyn Error + 'static)) -> bool {
    let causes = || std::iter::successors(Some(error), |&error| error.source());
    // A connection that a firewall forbids says nothing about the credentials.
    let is_of_file = !causes().any(|cause| cause.is::<reqwest::Error>());
    causes().any(|cause| {
        cause.is::<ForbiddenListing>()
            || matches!(cause.downcast_ref(), Some(object_store::Error::PermissionDenied { .. }))
            || (is_of_file && cause.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::PermissionDenied))
    })
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let transport = Transport::new(options, STALL_TIMEOUT).map_err(|error| object_store::Error::Generic {
            store: "HTTP client",
            source: error.into(),
        })?;
        Ok(HttpClient::new(Service {
            transport,
            obstacles: self.0.clone(),
            has_responded: AtomicBool::new(false),
            first_request: OnceLock::new(),
        }))
    }
}

#[tonic::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let first_request = *self.first_request.get_or_init(MonoTime::now);
        let is_listing = is_listing(request.uri().query().unwrap_or_default());
        let (name, started) = (format!("{} {}", request.method(), request.uri().path()), MonoTime::now());
        let outcome = self.exchange(request, is_listing).await;
        let failure = match outcome.as_ref().map(HttpResponse::status) {
            Ok(status) => is_transient(status).then(|| format!("the service responds with {status}")),
            Err(error) => Some(describe(error)),
        };
        self.obstacles.on_attempt(name, [started, MonoTime::now()], failure);
        let response = outcome.map_err(|error| {
            if self.has_responded.load(Ordering::Relaxed) {
                // This kind is always retried. Every request of a backup is safe to repeat, also a conditional write.
                HttpError::new(HttpErrorKind::Request, error)
            } else if MonoTime::now().since(first_request) > FIRST_CONTACT_TIMEOUT {
                // This kind is never retried.
                HttpError::new(HttpErrorKind::Unknown, error)
            } else {
                error
            }
        })?;
        if is_listing && response.status() == StatusCode::FORBIDDEN {
            let body = String::from_utf8_lossy(&response.into_body().bytes().await?).into_owned();
            return Err(HttpError::new(HttpErrorKind::Unknown, ForbiddenListing(body)));
        }
        Ok(response)
    }
}

impl Service {
    /// Reads the whole response unless it is a file, because its body may turn it into a failure or into a transient one.
    async fn exchange(&self, request: HttpRequest, is_listing: bool) -> Result<HttpResponse, HttpError> {
        let is_download = request.method() == Method::GET && !is_listing;
        let response = self.transport.send(request, &self.obstacles).await?;
        self.has_responded.store(true, Ordering::Relaxed);
        if is_download && response.status().is_success() {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let body = body.bytes().await?;
        let text = String::from_utf8_lossy(&body).into_owned();
        if is_cut_short(&text) {
            head.status = StatusCode::BAD_REQUEST;
            let reason = Bytes::from_static(b"the listing is incomplete, because the service does not support ListObjectsV2");
            return Ok(HttpResponse::from_parts(head, reason.into()));
        }
        head.status = effective_status(head.status, &text);
        let body = if is_listing {
            without_invalid_keys(&text).into()
        } else {
            body
        };
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

fn is_transient(status: StatusCode) -> bool {
    status.is_server_error() || matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
}

fn is_listing(query: &str) -> bool {
    query.split('&').any(|pair| matches!(pair, "list-type=2" | "comp=list"))
}
