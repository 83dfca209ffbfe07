//! Forwards requests for a client that cannot reach the target store directly.
//!
//! The client names the target in [`FORWARDED_HOST`]. The Java client does so by default, and the Go client and TiDB do with
//! `enable-forwarding`. Requests, responses and streams are forwarded without being decoded. The target must be a store of this
//! cluster. The header is removed, so a request is forwarded only once. The target checks it against the grants of its
//! original caller.
//!
//! Nodes use the same header to get around a broken link, for the `Tikv` service and for a few other RPCs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::post;
use base::MonoTime;
use net::addr::strip_scheme;
use net::listen::FORWARDED_HOST;
use net::tenants::Caller;
use parking_lot::Mutex;
use tls::Dialer;
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::pd_client::{PdLink as _, StorePd};

/// The timeout for PD requests and for connecting, and the keepalive interval and timeout.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a stream is rejected. Without it, the Go client would reopen the stream in a tight loop.
const STREAM_BACKOFF: Duration = Duration::from_millis(500);
/// The response bytes buffered per stream and per connection. Hundreds of clients must stop reading before others are blocked.
const STREAM_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 64 << 20;
/// The RPCs outside the `Tikv` service that are forwarded.
const OTHER_RPCS: [&str; 4] = [
    "/cdcpb.ChangeData/EventFeed",
    "/cdcpb.ChangeData/EventFeedV2",
    "/deadlock.Deadlock/Detect",
    CONFIRM,
];
/// The only RPC whose target may also be a PD member.
const CONFIRM: &str = "/ferrite_tenant.TenantNode/Confirm";

struct Forwarder {
    link: Arc<StorePd>,
    dialer: Dialer,
    /// Keyed by address.
    channels: Mutex<BTreeMap<String, Channel>>,
}

/// Adds forwarding to `routes`. The listener passes them a request of the `Tikv` service only if it has the header.
pub fn extend(routes: Router, link: Arc<StorePd>, dialer: Dialer) -> Router {
    let channels = Mutex::default();
    let forwarder = Arc::new(Forwarder { link, dialer, channels });
    routes
        .layer(from_fn_with_state(forwarder.clone(), maybe_handle))
        .route("/tikvpb.Tikv/{rpc}", post(handle).with_state(forwarder))
}

async fn maybe_handle(forwarder: State<Arc<Forwarder>>, request: Request, next: Next) -> Response {
    if request.headers().contains_key(FORWARDED_HOST) && OTHER_RPCS.contains(&request.uri().path()) {
        Box::pin(handle(forwarder, request)).await
    } else {
        next.run(request).await
    }
}

async fn handle(State(forwarder): State<Arc<Forwarder>>, request: Request) -> Response {
    let is_stream = net::rpcs::find(request.uri().path()).is_some_and(|rpc| rpc.is_endless);
    let response = forwarder.forward(request).await;
    if is_stream && response.is_err() {
        tokio::time::sleep(STREAM_BACKOFF).await;
    }
    response.unwrap_or_else(Status::into_http)
}

impl Forwarder {
    async fn forward(&self, mut request: Request) -> Result<Response, Status> {
        let header = request.headers_mut().remove(FORWARDED_HOST);
        let address = header.as_ref().and_then(|header| header.to_str().ok()).unwrap_or_default();
        let is_for_member =
            request.uri().path() == CONFIRM && self.link.endpoints().iter().any(|url| strip_scheme(url) == address);
        let channel = if is_for_member {
            self.connect(address)?
        } else {
            self.channel(address).await?
        };
        Caller::from_extensions(request.extensions()).forward(request.headers_mut());
        let response = channel.oneshot(request.map(tonic::body::Body::new)).await;
        response.map(|response| response.map(Body::new)).map_err(|error| {
            // The store may have moved to another address.
            self.channels.lock().remove(address);
            unavailable(address, &error)
        })
    }

    async fn channel(&self, address: &str) -> Result<Channel, Status> {
        if let Some(channel) = self.channels.lock().get(address) {
            return Ok(channel.clone());
        }
        let stores = self.link.stores(MonoTime::now() + TIMEOUT).await;
        let stores = stores.map_err(|error| unavailable(address, &error))?;
        if !stores.iter().any(|store| store.address == address) {
            return Err(Status::permission_denied(format!(
                "no store of this cluster has the address {address:?}"
            )));
        }
        let channel = self.connect(address)?;
        Ok(self.channels.lock().entry(address.to_owned()).or_insert(channel).clone())
    }

    fn connect(&self, address: &str) -> Result<Channel, Status> {
        let endpoint = self.dialer.endpoint(address).map_err(|error| unavailable(address, &error))?;
        let endpoint = endpoint
            .connect_timeout(TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(TIMEOUT)
            .keep_alive_timeout(TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        Ok(self.dialer.connect_lazy(endpoint))
    }
}

fn unavailable(address: &str, error: &dyn std::error::Error) -> Status {
    Status::unavailable(format!("forward the request to {address}: {}", base::log::chain(error)))
}
