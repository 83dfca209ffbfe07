//! The HTTP client of all object stores. It decides which failures are worth the long retries of `object_store`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::MonoTime;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use reqwest::StatusCode;

/// A server that has never responded is retried only for this long, because its address or certificate is probably wrong.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Connector;

#[derive(Debug)]
struct Service {
    client: HttpClient,
    has_responded: AtomicBool,
    first_request: OnceLock<MonoTime>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service {
            client: ReqwestConnector::default().connect(options)?,
            has_responded: AtomicBool::new(false),
            first_request: OnceLock::new(),
        }))
    }
}

#[tonic::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let first_request = *self.first_request.get_or_init(MonoTime::now);
        let mut response = self.client.execute(request).await.map_err(|error| {
            let is_hopeless =
                !self.has_responded.load(Ordering::Relaxed) && MonoTime::now().since(first_request) > FIRST_CONTACT_TIMEOUT;
            // This kind is never retried.
            if is_hopeless {
                HttpError::new(HttpErrorKind::Unknown, error)
            } else {
                error
            }
        })?;
        self.has_responded.store(true, Ordering::Relaxed);
        // Every 5xx status would be retried, but a service does not start to support conditional writes after a while.
        if response.status() == StatusCode::NOT_IMPLEMENTED {
            *response.status_mut() = StatusCode::BAD_REQUEST;
        }
        Ok(response)
    }
}
