//! Requests that a store passes on for a client which cannot reach the store that they are for.
//!
//! The client names that one in [`FORWARDED_HOST`]: Java's by default, Go's and TiDB with `enable-forwarding`. Request and answer pass unread, streams
//! too. Only stores of the cluster are dialled, and the header is taken off, so a request is passed on once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use base::MonoTime;
use net::listen::FORWARDED_HOST;
use parking_lot::Mutex;
use tls::Dialer;
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::pd_client::PdLink;

/// For the placement driver, for a connection, and for a sign of life on it.
const PATIENCE: Duration = Duration::from_secs(2);
/// Before a stream is refused. Go's client opens it again at once, for as long as it lives.
const STREAM_PAUSE: Duration = Duration::from_millis(500);
/// Bytes of answers that wait here for one client, and for all: it takes hundreds that do not read to hold up the others.
const STREAM_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 64 << 20;

struct Forwarder {
    link: Arc<dyn PdLink>,
    dialer: Dialer,
    /// By address.
    channels: Mutex<BTreeMap<String, Channel>>,
}

/// Answers requests that have the header.
pub fn route(link: Arc<dyn PdLink>, dialer: Dialer) -> MethodRouter {
    let channels = Mutex::default();
    post(answer).with_state(Arc::new(Forwarder { link, dialer, channels }))
}

async fn answer(State(forwarder): State<Arc<Forwarder>>, request: Request) -> Response {
    let is_stream = request.uri().path().ends_with("/BatchCommands");
    let answer = forwarder.pass_on(request).await;
    if is_stream && answer.is_err() {
        tokio::time::sleep(STREAM_PAUSE).await;
    }
    answer.unwrap_or_else(Status::into_http)
}

impl Forwarder {
    async fn pass_on(&self, mut request: Request) -> Result<Response, Status> {
        let named = request.headers_mut().remove(FORWARDED_HOST);
        let address = named.as_ref().and_then(|named| named.to_str().ok()).unwrap_or_default();
        let channel = self.channel(address).await?;
        let answer = channel.oneshot(request.map(tonic::body::Body::new)).await;
        answer.map(|answer| answer.map(Body::new)).map_err(|error| {
            // The store may have left that address.
            self.channels.lock().remove(address);
            unavailable(address, &error)
        })
    }

    async fn channel(&self, address: &str) -> Result<Channel, Status> {
        if let Some(channel) = self.channels.lock().get(address) {
            return Ok(channel.clone());
        }
        let stores = self.link.stores(MonoTime::now() + PATIENCE).await;
        let stores = stores.map_err(|error| unavailable(address, &error))?;
        if !stores.iter().any(|store| store.address == address) {
            return Err(Status::permission_denied(format!(
                "no store of this cluster has the address {address:?}"
            )));
        }
        let endpoint = self.dialer.endpoint(address).map_err(|error| unavailable(address, &error))?;
        let endpoint = endpoint
            .connect_timeout(PATIENCE)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(PATIENCE)
            .keep_alive_timeout(PATIENCE)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let mut channels = self.channels.lock();
        let channel = channels.entry(address.to_owned());
        Ok(channel.or_insert_with(|| self.dialer.connect_lazy(endpoint)).clone())
    }
}

fn unavailable(address: &str, error: &dyn std::error::Error) -> Status {
    Status::unavailable(format!("forward the request to {address}: {}", base::log::chain(error)))
}
