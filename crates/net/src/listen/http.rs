//! Serves HTTP on one connection with hyper: its limits, request routing and graceful shutdown.
//!
//! This module ignores `grpc-timeout`. A client that times out resets its stream, which drops the call.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::http::{Extensions, Request, Response, header};
use axum::response::IntoResponse;
use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use proto::ferrite_tenant::Certificate;
use proto::tikvpb::tikv_server::TikvServer;
use tls::{Liveness, Watchdog};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::Service as _;
use tracing::debug;

use super::bdp_pings::BdpPings;
use super::cancelled::Cancelled;
use super::coalesce::Coalesced;
use super::receipts::Receipts;
use super::{Connection, FORWARDED_HOST, NOT_ADMIN};
use crate::access::{Permissions, Role, TenantRule, deny_revoked};
use crate::audit::Auditor;
use crate::rpcs::{self, Rpc};
use crate::tenants::revocation::Revocation;
use crate::tenants::{Caller, FORWARDED};
use crate::{inline_wake, limits, request_memory};

/// The maximum number of concurrent requests on one connection, as in other servers of this protocol. Clients open several
/// connections.
const STREAMS_MAX: u32 = 1024;
/// Bytes in flight on one connection over all its streams.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The maximum size of a request's headers. Clients send a few hundred bytes.
const HEADERS_MAX: u32 = 64 << 10;
/// The number of streams that may be reset for the peer's errors before its connection is closed. They use memory while the peer
/// does not read (RUSTSEC-2024-0003). This is far above hyper's default, because the count covers a connection's whole life,
/// which may be months.
const RESETS_MAX: usize = 1 << 16;
const LIVENESS: Liveness = Liveness {
    ping_after: Duration::from_secs(10),
    timeout: Duration::from_secs(20),
};

/// The request handler of one connection.
pub(super) struct Http {
    pub routes: Router,
    pub tikv: Option<TikvServer>,
    pub permissions: Permissions,
    pub auditor: Arc<Auditor>,
    pub caller: Caller,
    /// Whether the connection uses TLS.
    pub is_secure: bool,
    /// Set if the connection had no slot when it began.
    pub gate: Option<Gate>,
    pub state: ConnectionState,
}

/// Holds back the requests of a connection until it has a slot. Each token serves as a flag that can be awaited.
#[derive(Clone, Default)]
pub(super) struct Gate {
    pub is_peer: CancellationToken,
    pub open: CancellationToken,
}

/// Values that live as long as a connection. Requests to a listener's routes carry it as an extension.
#[derive(Clone, Default)]
pub struct ConnectionState(Arc<Mutex<Extensions>>);

impl ConnectionState {
    pub(super) fn of_peer(address: Option<SocketAddr>) -> ConnectionState {
        let state = ConnectionState::default();
        state.0.lock().insert(address);
        state
    }

    /// Returns the address of the connection's other end.
    pub fn peer(&self) -> Option<SocketAddr> {
        self.0.lock().get().copied().flatten()
    }

    /// Returns the connection's value of type `T`, which is created on first use.
    pub fn get<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.0.lock().get_or_insert_default::<Arc<T>>().clone()
    }
}

type Answer = BoxFuture<'static, Result<Response<Body>, Infallible>>;
type Handler = Box<dyn Fn(Request<Incoming>, Option<&Rpc>) -> Answer + Send + Sync>;

/// Answers one request from `routes`, without any checks, and closes the connection.
pub(super) fn serve_once(routes: Router, connection: Connection) -> BoxFuture<'static, ()> {
    let stop = CancellationToken::new();
    let answered = stop.clone();
    let handler: Handler = Box::new(move |request, _| {
        answered.cancel();
        Box::pin(
            routes
                .clone()
                .call(request.map(Body::new))
                .map_ok(|response| response.map(Body::new)),
        )
    });
    serve(handler, connection, stop)
}

/// Denies every request of a connection with a revoked certificate. Unlike a failed handshake, that gives clients a reason.
pub(super) fn serve_denials(connection: Connection, caller: Caller, certificate: Arc<Certificate>) -> BoxFuture<'static, ()> {
    let stop = CancellationToken::new();
    let answered = stop.clone();
    let handler: Handler = Box::new(move |request, _| {
        // The client may have a new certificate for its next connection.
        answered.cancel();
        let denial = deny_revoked(request.uri().path(), &caller, &certificate);
        Box::pin(std::future::ready(Ok(denial.map(Body::new))))
    });
    serve(handler, connection, stop)
}

fn serve(handler: Handler, connection: Connection, stop: CancellationToken) -> BoxFuture<'static, ()> {
    let mut builder = Builder::new(inline_wake::Spawn);
    // The timer enables hyper's 30 s timeout for incomplete request headers.
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_local_error_reset_streams(RESETS_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(request_memory::stream_window())
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEADERS_MAX)
        .keep_alive_interval(LIVENESS.ping_after)
        .keep_alive_timeout(Liveness::NO_PING_TIMEOUT);
    let mut stopped = Some(Cancelled::new(stop));
    let (is_http2, is_grpc) = (connection.is_http2(), Arc::new(AtomicBool::new(false)));
    let (connection, output) = Coalesced::pair(Watchdog::new(connection, is_http2.then_some(LIVENESS)));
    let connection = BdpPings::new(Receipts::new(connection, is_grpc.clone()), is_http2);
    let answer = hyper::service::service_fn(move |request: Request<Incoming>| {
        let rpc = rpcs::find(request.uri().path());
        if is_http2 && rpc.is_some() {
            is_grpc.store(true, Ordering::Relaxed);
        }
        handler(request, rpc).map_ok(|answer| answer.map(Counted))
    });
    let mut served = Box::pin(builder.serve_connection(TokioIo::new(connection), answer).into_owned());
    // Use `poll_fn`, because the compiler cannot prove that an async block with hyper's connection is `Send`.
    Box::pin(std::future::poll_fn(move |cx| {
        if stopped.take_if(|stopped| stopped.poll(cx).is_ready()).is_some() {
            served.as_mut().graceful_shutdown();
        }
        let progress = served.as_mut().poll(cx);
        if let Poll::Ready(Err(error)) = output.poll_drain(cx) {
            debug!(%error, "connection failed");
        } else if let Err(error) = ready!(progress) {
            debug!(%error, "connection failed");
        }
        Poll::Ready(())
    }))
}

impl Http {
    /// Serves the connection until the peer closes it, or until its requests finish after `stop`.
    pub fn serve(self, connection: Connection, stop: CancellationToken) -> BoxFuture<'static, ()> {
        let stopping = stop.clone();
        serve(
            Box::new(move |request, rpc| self.answer(request.map(Body::new), rpc, &stopping)),
            connection,
            stop,
        )
    }

    pub fn answer(&self, request: Request<Body>, rpc: Option<&Rpc>, stop: &CancellationToken) -> Answer {
        let mut request = if rpc.is_some_and(|rpc| rpc.is_endless) {
            let stop = Cancelled::new(stop.clone());
            request.map(|body| Body::new(EndOnStop { body, stop }))
        } else {
            request
        };
        match self.auditor.begin(&mut request, rpc) {
            Some(recording) => Box::pin(self.admit(request, rpc).map_ok(|response| recording.finish(response))),
            None => self.admit(request, rpc),
        }
    }

    /// Routes a request if the connection may make it, once the connection has a slot.
    fn admit(&self, request: Request<Body>, rpc: Option<&Rpc>) -> Answer {
        let forwarded = self.forwarded_caller(&request);
        let caller = forwarded.as_ref().unwrap_or(&self.caller);
        // The forwarding node may not know of the revocation yet.
        let checked = match forwarded.as_ref().and_then(Caller::revoked_certificate) {
            Some(certificate) => Err(deny_revoked(request.uri().path(), caller, &certificate)),
            None => self.permissions.check(&request, rpc, caller),
        };
        if let Err(rejection) = checked {
            return Box::pin(std::future::ready(Ok(rejection.map(Body::new))));
        }
        let Some(gate) = self.gate.as_ref().filter(|gate| !gate.open.is_cancelled()) else {
            return self.route(request, rpc, caller);
        };
        if self.is_from_peer(&request, rpc) {
            gate.is_peer.cancel();
        }
        let (opened, response) = (gate.open.clone().cancelled_owned(), self.route(request, rpc, caller));
        Box::pin(async {
            opened.await;
            response.await
        })
    }

    /// Returns the caller on whose behalf a peer sends the request.
    fn forwarded_caller(&self, request: &Request<Body>) -> Option<Caller> {
        let peer = self
            .caller
            .0
            .as_ref()
            .filter(|_| self.is_secure && self.permissions.has(Role::Peer))?;
        let identity = peer.on_behalf_of(request.headers().get(FORWARDED)?, |names| {
            (
                self.permissions.are_privileged(names),
                self.permissions.are_open_admins(names),
            )
        });
        Some(Caller(Some(Arc::new(identity.with_forwarded_certificate(request.headers())))))
    }

    /// Stores and PD members also make calls that any client may make. Their user agent identifies them then.
    fn is_from_peer(&self, request: &Request<Body>, rpc: Option<&Rpc>) -> bool {
        let agent = request.headers().get(header::USER_AGENT);
        let has_peer_agent = agent.is_some_and(|agent| agent.as_bytes().starts_with(tls::PEER_USER_AGENT.as_bytes()));
        self.permissions.has(Role::Peer) && (has_peer_agent || rpc.is_some_and(|rpc| rpc.role == Role::Peer))
    }

    /// The handler starts only when the result is polled.
    fn route(&self, mut request: Request<Body>, rpc: Option<&Rpc>, caller: &Caller) -> Answer {
        let checks_admin = rpc.is_some_and(|rpc| rpc.checks_admin);
        if checks_admin && !self.permissions.has(Role::Admin) {
            request
                .headers_mut()
                .insert(NOT_ADMIN, axum::http::HeaderValue::from_static("1"));
        }
        let is_for_store = request.uri().path().starts_with("/tikvpb.Tikv/") && !request.headers().contains_key(FORWARDED_HOST);
        match &self.tikv {
            Some(tikv) if is_for_store => {
                // This spares a unary call an allocation. A store without TLS does not start while grants are enforced.
                if self.is_secure || caller.is_tenant() || checks_admin {
                    request.extensions_mut().insert(caller.clone());
                }
                tikv.clone().call(request)
            }
            _ => {
                let revocation = match (rpc.map(|rpc| rpc.tenants), &caller.0) {
                    (Some(TenantRule::Watch), Some(identity)) => Some(Revocation::of(identity.clone(), false)),
                    (Some(TenantRule::Feed), Some(identity)) => Some(Revocation::of(identity.clone(), true)),
                    _ => None,
                };
                request.extensions_mut().insert(self.state.clone());
                request.extensions_mut().insert(caller.clone());
                let answer = self.routes.clone().call(request);
                Box::pin(async {
                    let response = answer.await?.map(Body::new);
                    Ok(match revocation {
                        Some(revocation) => revocation.attach(response),
                        None => response,
                    })
                })
            }
        }
    }
}

/// Handles a request that matches no route. gRPC clients get `UNIMPLEMENTED`, which makes them fall back, and others get 404.
pub async fn unknown_route(request: Request<axum::body::Body>) -> axum::response::Response {
    let content_type = request.headers().get(header::CONTENT_TYPE).map(|value| value.as_bytes());
    if content_type.is_some_and(|kind| kind.starts_with(b"application/grpc")) {
        return tonic::Status::unimplemented("").into_http::<axum::body::Body>();
    }
    (axum::http::StatusCode::NOT_FOUND, "no such endpoint\n").into_response()
}

/// A response body that counts against the response budget until it is sent. HTTP/2 buffers each whole chunk while the client's
/// window is closed.
struct Counted(Body);

impl hyper::body::Body for Counted {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = Pin::new(&mut self.0).poll_frame(cx);
        frame.map_ok(|frame| frame.map_data(limits::counted))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// A request body that ends when the listener stops, as if the client had closed its stream.
struct EndOnStop {
    body: Body,
    stop: Cancelled,
}

impl hyper::body::Body for EndOnStop {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        // Deliver the frames that have arrived before ending the stream.
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            return Poll::Ready(frame);
        }
        ready!(self.stop.poll(cx));
        Poll::Ready(None)
    }
}
