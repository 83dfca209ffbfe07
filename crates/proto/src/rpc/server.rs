//! How a service answers: all that is the same for every RPC.
//!
//! A call comes from tonic's router as an HTTP request; `receive_x` makes of it what the method takes, `answer_x` makes of what
//! it returns the HTTP response.

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Request as HttpRequest, Response as HttpResponse};
use http_body::Frame;
use http_body_util::BodyExt;
use prost::Message;
use tonic::body::Body;
use tonic::codec::{CompressionEncoding, DecodeBuf, Decoder, Streaming};
use tonic::codegen::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use tonic_prost::ProstDecoder;

use super::stream::StreamBody;
use super::{Limits, PREFIX, Undecoded, Whole, check_length, decode, encode, encoding, fields, headers};

/// Longest message that joins requests once it is inflated: what was sent may have been a thousand times shorter.
const INFLATED_MAX: usize = 64 << 20;

/// Makes the trait of a service, with a body for every RPC, and the server that calls it: in a module of its own.
macro_rules! service {
    ($(#[$service_doc:meta])* $name:literal as $service:ident, $server:ident {
        $($(#[$doc:meta])* $path:literal => $method:ident: $receive:ident($request:ty) -> $answer:ident($response:ty);)*
    }) => {
        use std::convert::Infallible;
        use std::sync::Arc;
        use std::task::{Context, Poll};

        use tonic::codegen::{BoxFuture, http};
        use tonic::{Request, Response, Status};

        use crate::rpc::{Limits, server};

        /// The service's name on the wire.
        pub const SERVICE_NAME: &str = $name;

        $(#[$service_doc])*
        #[tonic::async_trait]
        pub trait $service: Send + Sync + 'static {
            $($(#[$doc])*
            async fn $method(&self, _request: Request<$request>) -> Result<Response<$response>, Status> {
                Err(Status::unimplemented(concat!($path, " is not supported")))
            })*
        }

        /// Serves the RPCs of a service, for a tonic router.
        #[derive(Clone)]
        pub struct $server {
            service: Arc<dyn $service>,
            limits: Limits,
        }

        impl $server {
            pub fn new(service: impl $service) -> Self {
                let (service, limits) = (Arc::new(service), Limits::default());
                Self { service, limits }
            }

            /// The longest request that is taken. Default 4 MiB.
            #[must_use]
            pub fn max_decoding_message_size(mut self, bytes: usize) -> Self {
                self.limits.received_bytes = bytes;
                self
            }

            /// The longest message that is taken on streams whose messages join requests, each in a field. Default: as a request.
            #[must_use]
            pub fn max_joined_message_size(mut self, bytes: usize) -> Self {
                self.limits.joined_bytes = Some(bytes);
                self
            }

            /// The longest answer that is sent. Default: any.
            #[must_use]
            pub fn max_encoding_message_size(mut self, bytes: usize) -> Self {
                self.limits.sent_bytes = bytes;
                self
            }
        }

        impl tonic::server::NamedService for $server {
            const NAME: &'static str = SERVICE_NAME;
        }

        impl tonic::codegen::Service<http::Request<tonic::body::Body>> for $server {
            type Response = http::Response<tonic::body::Body>;
            type Error = Infallible;
            type Future = BoxFuture<Self::Response, Infallible>;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
                let (service, limits) = (self.service.clone(), self.limits);
                match request.uri().path() {
                    $($path => Box::pin(async move {
                        let answer = match server::$receive(request, limits).await {
                            Ok(request) => service.$method(request).await,
                            Err(status) => Err(status),
                        };
                        Ok(server::$answer(answer, limits))
                    }),)*
                    _ => Box::pin(async { Ok(server::unknown($name)) }),
                }
            }
        }
    };
}
pub(crate) use service;

/// A request of one message.
pub async fn receive_message<Q: Message + Default>(request: HttpRequest<Body>, limits: Limits) -> Result<Request<Q>, Status> {
    let (metadata, extensions, message) = receive(request, limits.received_bytes).await?.into_parts();
    fields::check(&message)?;
    Ok(Request::from_parts(metadata, extensions, decode(message)?))
}

/// A request of many messages, which come while the method runs.
pub async fn receive_stream<Q: Message + Default + 'static>(
    request: HttpRequest<Body>,
    limits: Limits,
) -> Result<Request<Streaming<Q>>, Status> {
    let encoding = encoding(request.headers())?;
    let (check, bytes_max): (Check, usize) = match limits.joined_bytes {
        None => (fields::check, limits.received_bytes),
        Some(bytes) if encoding.is_none() => (fields::check_joined, bytes),
        Some(bytes) => (fields::check_joined, bytes.min(INFLATED_MAX)),
    };
    let decoder = Checked {
        check,
        decoder: ProstDecoder::default(),
    };
    let messages = |body| Streaming::new_request(decoder, body, encoding, Some(bytes_max));
    Ok(Request::from_http(request.map(messages)))
}

type Check = fn(&[u8]) -> Result<(), Status>;

/// Decodes messages that pass a check.
struct Checked<Q> {
    check: Check,
    decoder: ProstDecoder<Q>,
}

impl<Q: Message + Default> Decoder for Checked<Q> {
    type Item = Q;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Q>, Status> {
        // The message lies in one piece.
        (self.check)(message.chunk())?;
        self.decoder.decode(message)
    }
}

/// An answer of one message: encoded at once, into a buffer of its length.
pub fn answer_message<A: Message>(answer: Result<Response<A>, Status>, limits: Limits) -> HttpResponse<Body> {
    respond(answer.and_then(|answer| {
        let (metadata, message, extensions) = answer.into_parts();
        let body = whole(encode(&message, limits.sent_bytes)?);
        Ok(Response::from_parts(metadata, body, extensions))
    }))
}

/// An answer of many messages.
pub fn answer_stream<A: Message + 'static>(answer: Result<Response<BoxStream<A>>, Status>, limits: Limits) -> HttpResponse<Body> {
    let bytes_max = limits.sent_bytes;
    respond(answer.map(|answer| answer.map(|stream| Body::new(StreamBody::Messages { stream, bytes_max }))))
}

/// The answer to an RPC that the service does not have.
pub fn unknown(service: &str) -> HttpResponse<Body> {
    Status::unimplemented(format!("{service} has no such RPC")).into_http()
}

/// The one message of a request, not decoded yet. What a client sends behind it is read to its end, and not used.
async fn receive(request: HttpRequest<Body>, bytes_max: usize) -> Result<Request<Bytes>, Status> {
    let (mut head, body) = request.into_parts();
    let (message, trailers) = match encoding(&head.headers)? {
        None => as_is(body, bytes_max).await?,
        Some(encoding) => Box::pin(inflated(body, encoding, bytes_max)).await?,
    };
    head.headers.extend(trailers);
    Ok(Request::from_parts(
        MetadataMap::from_headers(head.headers),
        head.extensions,
        message,
    ))
}

/// The first message, and the trailers.
async fn as_is(body: Body, bytes_max: usize) -> Result<(Bytes, HeaderMap), Status> {
    let mut messages = Messages {
        body,
        came: BytesMut::new(),
        trailers: HeaderMap::new(),
        bytes_max,
    };
    let message = messages.next().await?.ok_or_else(no_message)?;
    while messages.next().await?.is_some() {}
    Ok((message, messages.trailers))
}

/// The same of a client that compresses.
async fn inflated(body: Body, encoding: CompressionEncoding, bytes_max: usize) -> Result<(Bytes, HeaderMap), Status> {
    let mut messages = Streaming::new_request(Undecoded, body, Some(encoding), Some(bytes_max));
    let message = messages.message().await?.ok_or_else(no_message)?;
    let trailers = messages.trailers().await?.unwrap_or_default();
    Ok((message, trailers.into_headers()))
}

fn no_message() -> Status {
    Status::internal("the request ended before its message")
}

/// The messages of a body, whose data frames may cut them anywhere.
struct Messages {
    body: Body,
    /// What came and was not taken yet.
    came: BytesMut,
    /// Complete once there is no further message.
    trailers: HeaderMap,
    bytes_max: usize,
}

impl Messages {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.wait_for(PREFIX).await? && self.came.is_empty() {
            return Ok(None);
        }
        let length = message_length(&self.came, self.bytes_max)?;
        // A long message comes in many frames: room for all of them, rather than growing with each.
        self.came.reserve((PREFIX + length).saturating_sub(self.came.len()));
        if !self.wait_for(PREFIX + length).await? {
            return Err(cut_short());
        }
        self.came.advance(PREFIX);
        Ok(Some(self.came.split_to(length).freeze()))
    }

    /// Reads until at least so many bytes are there; false if the body ends before.
    async fn wait_for(&mut self, bytes: usize) -> Result<bool, Status> {
        while self.came.len() < bytes {
            match self.body.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => self.came.extend_from_slice(&data),
                Some(Err(last)) => {
                    self.trailers = last.into_trailers().unwrap_or_default();
                    return Ok(false);
                }
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

/// Length of the message that `prefix` stands in front of.
fn message_length(mut prefix: &[u8], bytes_max: usize) -> Result<usize, Status> {
    if prefix.len() < PREFIX {
        return Err(cut_short());
    }
    match prefix.get_u8() {
        0 => {}
        flag => {
            return Err(Status::internal(format!(
                "the message has compression flag {flag}, expected 0 (not compressed)"
            )));
        }
    }
    let length = prefix.get_u32() as usize;
    check_length(length, bytes_max)?;
    Ok(length)
}

fn cut_short() -> Status {
    Status::internal("the request ended in the middle of a message")
}

/// The body of an answer that went well.
fn whole(framed: Bytes) -> Body {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    Body::new(Whole {
        framed: Some(framed),
        trailers: Some(trailers),
    })
}

fn respond(answer: Result<Response<Body>, Status>) -> HttpResponse<Body> {
    let (metadata, body, extensions) = match answer {
        Ok(answer) => answer.into_parts(),
        Err(status) => return status.into_http(),
    };
    let mut response = HttpResponse::new(body);
    *response.headers_mut() = headers(metadata);
    *response.extensions_mut() = extensions;
    response
}
