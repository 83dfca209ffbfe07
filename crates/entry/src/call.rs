//! [`Call`]: one request of a client, which can be sent to any node on that client's behalf.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, Uri, Version, header};
use bytes::Bytes;
use futures::stream::BoxStream;
use http_body_util::{BodyStream, Full, StreamBody};
use hyper::body::Frame;
use net::limits::Budget;
use net::listen::{ConnectionState, FORWARDED_HOST};
use net::request_memory::{self, METER, Metered};
use net::tenants::Caller;
use proto::incoming::{Memory, Messages};
use tls::Dialer;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tower::Service as _;

use crate::budget::Share;
use crate::directory::Directory;
use crate::links::Links;
use crate::node::{Failure, LocalStore, Node};
use crate::responses::{self, Relayed};
use crate::uploads::Uploads;

/// With this header, a PD follower passes a request on to the leader.
pub const PD_FORWARDED_HOST: &str = "pd-forwarded-host";
const ENCODING: &str = "grpc-encoding";
/// The services whose requests one store forwards to another.
const FORWARDED_SERVICES: [&str; 2] = ["/tikvpb.Tikv/", "/cdcpb.ChangeData/"];
const BATCH_COMMANDS: &str = "/tikvpb.Tikv/BatchCommands";
/// The limit on a compressed message, whose size can grow a thousandfold.
const INFLATED_MAX: usize = 64 << 20;

/// Headers that concern only the client's connection. The entry port's listener has checked the last two against its own name.
const NOT_RELAYED: [&str; 8] = [
    "host",
    "connection",
    "keep-alive",
    "transfer-encoding",
    "upgrade",
    PD_FORWARDED_HOST,
    "origin",
    "sec-fetch-site",
];

/// What all calls of an entry port share.
pub struct Shared {
    pub directory: Directory,
    pub dialer: Dialer,
    pub own_routes: Router,
    pub budget: Budget,
    pub uploads: Uploads,
    pub is_cut_off: watch::Sender<bool>,
    pub stop: CancellationToken,
}

pub struct Call {
    pub shared: Arc<Shared>,
    pub method: Method,
    uri: Uri,
    /// As the nodes get them.
    pub headers: HeaderMap,
    /// The host that the client dialled, with its port unless that is the default.
    pub authority: String,
    /// Set by Ferrite's clients, which know the real addresses: that of a node, or an empty one for PD's leader.
    pub named: Option<String>,
    pub is_rpc: bool,
    caller: Caller,
    connection: ConnectionState,
    links: Arc<Links>,
}

/// The sending end of a request body. Dropping it without [`BodySender::finish`] fails the request, so that a store never takes
/// a part of a stream for all of it.
pub struct BodySender(mpsc::Sender<Option<Bytes>>);

impl Call {
    pub fn new(shared: Arc<Shared>, head: Parts) -> Call {
        let (caller, mut headers) = (Caller::from_extensions(&head.extensions), head.headers);
        let connection = head.extensions.get::<ConnectionState>().cloned().unwrap_or_default();
        let text = |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let authority = head.uri.authority().map(|authority| authority.as_str());
        let authority = authority.or(text(header::HOST)).unwrap_or_default().to_owned();
        let named = text(header::USER_AGENT).and_then(|agent| agent.strip_prefix(tls::ENTRY_USER_AGENT)?.split(' ').next());
        let named = named.map(str::to_owned);
        let is_rpc = text(header::CONTENT_TYPE).is_some_and(|kind| kind.starts_with("application/grpc"));
        headers.remove(FORWARDED_HOST);
        for name in NOT_RELAYED {
            headers.remove(name);
        }
        caller.forward(&mut headers);
        Call {
            shared,
            method: head.method,
            uri: head.uri,
            headers,
            authority,
            named,
            is_rpc,
            caller,
            links: connection.get(),
            connection,
        }
    }

    pub fn path(&self) -> &str {
        self.uri.path()
    }

    /// Returns the address of the node that the client has named.
    pub fn named_node(&self) -> Option<&str> {
        self.named.as_deref().filter(|address| !address.is_empty())
    }

    /// Returns the share of the client's connection in the memory of responses.
    pub fn share(&self) -> Share {
        let share = self.connection.get::<OnceLock<Share>>();
        share.get_or_init(|| Share::of(&self.shared.budget)).clone()
    }

    /// Returns the messages of a stream, each of which counts as request memory. They are decompressed.
    pub fn read_stream(&mut self, body: Body, bytes_max: usize) -> Result<BoxStream<'static, Result<Metered, Status>>, Status> {
        Ok(request_memory::metered(self.messages(body, bytes_max)?))
    }

    /// Returns the message of a unary request, or `None` if it was discarded for lack of memory.
    pub async fn read_unary(&mut self, body: Body, bytes_max: usize) -> Result<Option<(Bytes, Option<Memory>)>, Status> {
        let mut messages = self.messages(body, bytes_max)?;
        let length = messages.next_length().await?.ok_or_else(no_message)?;
        if length <= METER.uncounted_bytes && !messages.is_compressed() {
            let message = messages.take().await?;
            messages.finish().await?;
            return Ok(Some((message, None)));
        }
        Ok(match (METER.read)(&mut messages, length).await? {
            (_, Memory::Denied) => None,
            (message, memory) => Some((message, Some(memory))),
        })
    }

    /// Opens the connection to `node` if there is none.
    pub async fn connect(&self, node: &Arc<Node>) -> Result<(), Failure> {
        self.links.get(node).await.map(drop)
    }

    /// Sends the request with this body to `node`, at most once.
    pub async fn send(&self, node: &Arc<Node>, mut body: Body) -> Result<Response<Body>, Failure> {
        if let Some(local) = &node.local {
            return Ok(self.send_to_local(local, body).await);
        }
        let detour = node
            .detour()
            .filter(|_| FORWARDED_SERVICES.iter().any(|service| self.path().starts_with(service)));
        let host = detour.as_ref().map(|_| HeaderValue::try_from(&node.address)).transpose();
        let host = host.map_err(|error| node.unreachable(&error.to_string()))?;
        if detour.is_some() && self.path() == BATCH_COMMANDS {
            body = until(body, node.clone().reached());
        }
        let node = detour.as_ref().unwrap_or(node);
        let target = self.uri.path_and_query().map_or("/", |target| target.as_str());
        let uri = Uri::builder().scheme(self.shared.dialer.scheme());
        let uri = uri.authority(node.address.as_str()).path_and_query(target).build();
        let mut request = self.request(uri.map_err(|error| node.unreachable(&error.to_string()))?, body);
        if let Some(host) = host {
            request.headers_mut().insert(FORWARDED_HOST, host);
        }
        let mut sender = self.links.get(node).await?;
        let mut error = match sender.try_send_request(request).await {
            Ok(response) if self.is_rpc => return Ok(response.map(|body| Relayed::wrap(body, node))),
            Ok(response) => return Ok(response.map(Body::new)),
            Err(error) => error,
        };
        let reason = node.on_error(error.error());
        Err(match error.take_message() {
            Some(_unsent) => Failure::Unreachable(reason),
            None => Failure::Unknown(reason),
        })
    }

    /// Like [`Call::send`], and returns the messages of the response.
    pub async fn open(&self, node: &Arc<Node>, body: Body) -> Result<responses::Messages, Status> {
        responses::Messages::new(self.send(node, body).await?, self.share())
    }

    /// Passes the request to routes of this process.
    pub async fn send_to_routes(&self, routes: &Router, body: Body) -> Response<Body> {
        let response = routes.clone().call(self.local_request(body));
        let Ok(response) = response.await;
        response.map(Body::new)
    }

    /// Makes a PD follower pass the request on to the leader.
    pub fn allow_forwarding(&mut self, member: &Node) {
        if let Ok(url) = HeaderValue::try_from(self.shared.dialer.url(&member.address)) {
            self.headers.insert(PD_FORWARDED_HOST, url);
        }
    }

    async fn send_to_local(&self, local: &LocalStore, body: Body) -> Response<Body> {
        if !self.path().starts_with("/tikvpb.Tikv/") {
            return self.send_to_routes(&local.routes, body).await;
        }
        let response = local.tikv.clone().call(self.local_request(body));
        let Ok(response) = response.await;
        response
    }

    fn request(&self, uri: Uri, body: Body) -> Request<Body> {
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.version_mut() = Version::HTTP_2;
        *request.uri_mut() = uri;
        *request.headers_mut() = self.headers.clone();
        request
    }

    fn local_request(&self, body: Body) -> Request<Body> {
        let mut request = self.request(self.uri.clone(), body);
        request.extensions_mut().insert(self.caller.clone());
        request.extensions_mut().insert(self.connection.clone());
        request
    }

    /// The nodes get these messages without compression.
    fn messages(&mut self, body: Body, bytes_max: usize) -> Result<Messages, Status> {
        self.headers.remove(header::CONTENT_LENGTH);
        match self.headers.remove(ENCODING).as_ref().map(HeaderValue::as_bytes) {
            None | Some(b"identity") => Ok(Messages::new(body, None, bytes_max)),
            Some(b"gzip") => Ok(Messages::new(
                body,
                Some(CompressionEncoding::Gzip),
                bytes_max.min(INFLATED_MAX),
            )),
            Some(other) => Err(Status::unimplemented(format!(
                "compression \"{}\" is not supported: use gzip or no compression",
                other.escape_ascii()
            ))),
        }
    }
}

impl BodySender {
    /// Returns a body that buffers one message.
    pub fn pair() -> (BodySender, Body) {
        let (sender, mut receiver) = mpsc::channel::<Option<Bytes>>(1);
        let frames = futures::stream::poll_fn(move |cx| {
            receiver.poll_recv(cx).map(|next| match next {
                Some(framed) => framed.map(|framed| Ok(Frame::data(framed))),
                None => Some(Err(Status::cancelled("the client's stream broke"))),
            })
        });
        (
            BodySender(sender),
            Body::new(StreamBody::new(futures::StreamExt::fuse(frames))),
        )
    }

    /// Does nothing if the request has ended. Its response reports why.
    pub async fn send(&self, framed: Bytes) {
        drop(self.0.send(Some(framed)).await);
    }

    pub async fn finish(self) {
        drop(self.0.send(None).await);
    }
}

/// Returns a body of one message, which has its prefix.
pub fn whole(framed: Bytes) -> Body {
    Body::new(Full::new(framed))
}

/// Ends a stream of requests once `end` completes, so that the next one takes a better path.
pub fn until(body: Body, end: impl Future<Output = ()> + Send + 'static) -> Body {
    Body::new(StreamBody::new(futures::StreamExt::take_until(BodyStream::new(body), end)))
}

pub fn no_message() -> Status {
    Status::internal("the request ended before its message")
}
