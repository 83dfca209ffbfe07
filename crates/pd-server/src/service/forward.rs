//! Forwards requests from a follower to the leader.
//!
//! A client that can reach only a follower names the leader in `pd-forwarded-host`. The header only enables forwarding: the
//! request goes to the leader that this member knows, never to an address from the client. HTTP and etcd requests are forwarded
//! without it, because their clients expect any member to serve them. A member removes the header, so a request passes at
//! most one member. One that an entry port has relayed is forwarded only with the header.
//!
//! Ferrite's stores and clients ask with [`tls::RELAY_USER_AGENT`] instead, which covers a whole connection. It has no effect on a
//! request that was already forwarded.
//!
//! This member's listener has checked the caller's role, and the leader checks the request against that caller's grants.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use base::MonoTime;
use net::descriptors::Pools;
use net::listen::ConnectionState;
use net::tenants::{Caller, FORWARDED};
use parking_lot::Mutex;
use pd::{Handle, MemberId};
use tls::Dialer;
use tokio::sync::OwnedSemaphorePermit;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

use crate::peers;

/// The header with which a client requests forwarding.
pub const FORWARD_HOST_HEADER: &str = "pd-forwarded-host";
/// The endpoints that every member serves itself.
const LOCAL_PATHS: [&str; 8] = [
    "/pd/ping",
    "/pd/api/v2/ready",
    "/pd/api/v1/leader",
    "/pd/api/v1/ping",
    "/pd/api/v1/version",
    "/pd/api/v1/status",
    "/pd/api/v1/members",
    "/pd/api/v1/health",
];
/// Each member profiles its own process.
const PROFILES: &str = "/pd/api/v1/debug/pprof/";
/// The etcd services that only the leader serves.
const ETCD: [&str; 2] = ["/etcdserverpb.KV/", "/etcdserverpb.Lease/"];
/// How long an etcd request waits for a leader. etcd clients do not retry writes, and an election takes one to two seconds.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone)]
struct Forwarder {
    handle: Handle,
    dialer: Dialer,
    /// For the clients that have none of their own.
    link: Arc<Link>,
}

/// The connection to the most recent leader.
#[derive(Default)]
struct Link {
    channel: Mutex<Option<(String, Channel)>>,
    descriptor: OnceLock<Option<OwnedSemaphorePermit>>,
}

/// Adds forwarding to `routes`.
pub fn layer(routes: Router, handle: Handle, dialer: Dialer) -> Router {
    let forwarder = Forwarder {
        handle,
        dialer,
        link: Arc::default(),
    };
    routes.layer(from_fn_with_state(forwarder, maybe_forward))
}

async fn maybe_forward(State(forwarder): State<Forwarder>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    // `pd-ctl log LEVEL ADDRESS` addresses one member.
    let is_for_member = path == "/pd/api/v1/admin/log" && request.headers().contains_key("pd-allow-follower-handle");
    let is_page = path.starts_with("/pd/") && !LOCAL_PATHS.contains(&path) && !is_for_member && !path.starts_with(PROFILES);
    let is_etcd = ETCD.iter().any(|service| path.starts_with(service));
    let is_requested = request.headers().contains_key(FORWARD_HOST_HEADER) || wants_relay(request.headers());
    let should_forward = is_requested || ((is_etcd || is_page) && !is_forwarded(request.headers()));
    if !should_forward {
        return next.run(request).await;
    }
    if is_etcd {
        forwarder.wait_for_leader().await;
    }
    let link = is_requested.then(|| own_link(&request)).flatten();
    let Some((leader, channel)) = forwarder.leader(link.as_ref().unwrap_or(&forwarder.link)) else {
        return next.run(request).await;
    };
    // The clients of this service retry, so they need not wait for a former leader that may hang.
    let is_retried = path.starts_with("/pdpb.PD/");
    tokio::select! {
        response = forward(channel, request) => response,
        () = forwarder.leader_replaced(leader), if is_retried => unreachable_leader(),
    }
}

/// Returns the link of the request's connection, unless descriptors are scarce. On a shared link, the long-lived streams of
/// many clients would reach the leader's limit per connection.
fn own_link(request: &Request) -> Option<Arc<Link>> {
    let link = request.extensions().get::<ConnectionState>()?.get::<Link>();
    link.descriptor.get_or_init(|| Pools::services().try_relay()).as_ref()?;
    Some(link)
}

impl Forwarder {
    async fn leader_replaced(&self, old: MemberId) {
        while self.handle.status().leader.is_none_or(|leader| leader == old) {
            tokio::time::sleep(LEADER_PAUSE).await;
        }
    }

    /// Waits until there is a leader, or until the timeout.
    async fn wait_for_leader(&self) {
        let deadline = MonoTime::now() + LEADER_TIMEOUT;
        while self.handle.status().leader.is_none() && MonoTime::now() < deadline {
            tokio::time::sleep(LEADER_PAUSE).await;
        }
    }

    /// Returns the leader and a connection to it, if that is another member.
    fn leader(&self, link: &Link) -> Option<(MemberId, Channel)> {
        let status = self.handle.status();
        let leader = status.leader.filter(|&leader| leader != status.me)?;
        let url = status.member(leader)?.client_urls.first()?.clone();
        let mut link = link.channel.lock();
        if let Some((of, channel)) = &*link
            && *of == url
        {
            return Some((leader, channel.clone()));
        }
        let channel = self.dialer.connect_lazy(peers::endpoint(&url, &self.dialer).ok()?);
        *link = Some((url, channel.clone()));
        Some((leader, channel))
    }
}

async fn forward(mut channel: Channel, request: Request) -> Response {
    let is_grpc = is_grpc(request.headers());
    let mut request = request.map(tonic::body::Body::new);
    *request.version_mut() = axum::http::Version::HTTP_2;
    request.headers_mut().remove(FORWARD_HOST_HEADER);
    // HTTP/2 forbids these HTTP/1.1 headers.
    for header in ["host", "connection", "keep-alive", "transfer-encoding", "upgrade"] {
        request.headers_mut().remove(header);
    }
    Caller::from_extensions(request.extensions()).forward(request.headers_mut());
    let answer = match channel.ready().await {
        Ok(channel) => channel.call(request).await,
        Err(error) => Err(error),
    };
    match answer {
        Ok(mut answer) => {
            answer
                .headers_mut()
                .insert(tls::RELAYED_HEADER, HeaderValue::from_static("1"));
            answer.map(Body::new)
        }
        Err(error) => {
            tracing::debug!(error = %base::log::chain(&error), "failed to forward a request to the leader");
            if is_grpc {
                unreachable_leader()
            } else {
                axum::http::StatusCode::SERVICE_UNAVAILABLE.into_response()
            }
        }
    }
}

fn unreachable_leader() -> Response {
    tonic::Status::unavailable("not leader, and the leader cannot be reached").into_http()
}

fn wants_relay(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    agent.is_some_and(|agent| agent.split(' ').any(|word| word == tls::RELAY_USER_AGENT)) && !is_forwarded(headers)
}

/// Returns true if another member or an entry port has forwarded the request.
fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.contains_key(&FORWARDED)
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get("content-type").map(|value| value.as_bytes());
    kind.is_some_and(|kind| kind.starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_relayed_only_once() {
        let agent = HeaderValue::from_static("ferrite-peer ferrite-relay tonic");
        let mut headers = HeaderMap::from_iter([(header::USER_AGENT, agent)]);
        assert!(wants_relay(&headers));
        Caller::default().forward(&mut headers);
        assert!(!wants_relay(&headers));
    }
}
