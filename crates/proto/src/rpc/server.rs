//! The server side of all RPCs.
//!
//! tonic's router passes an HTTP request. `receive_*` converts it to the method's argument, and `respond_with_*` converts the
//! result to an HTTP response.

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

/// The limit for a batch after decompression, which can multiply its size by a thousand.
const INFLATED_MAX: usize = 64 << 20;

/// Generates a service's trait, with a default for every RPC, and its server. Invoke it in a separate module.
macro_rules! service {
    ($(#[$service_doc:meta])* $name:literal as $service:ident, $server:ident {
        $($(#[$doc:meta])* $path:literal => $method:ident: $receive:ident($request:ty) -> $result:ident($response:ty);)*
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

            /// Sets the maximum request size. The default is 4 MiB.
            #[must_use]
            pub fn max_decoding_message_size(mut self, bytes: usize) -> Self {
                self.limits.received_bytes = bytes;
                self
            }

            /// Sets the maximum message size on streams that carry batches of requests. The default is that of a request.
            #[must_use]
            pub fn max_joined_message_size(mut self, bytes: usize) -> Self {
                self.limits.joined_bytes = Some(bytes);
                self
            }

            /// Sets the maximum response size. The default is unlimited.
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
                        let result = match server::$receive(request, limits).await {
                            Ok(request) => service.$method(request).await,
                            Err(status) => Err(status),
                        };
                        Ok(server::$result(result, limits))
                    }),)*
                    _ => Box::pin(async { Ok(server::unknown($name)) }),
                }
            }
        }
    };
}
pub(crate) use service;

/// Receives a unary request.
pub async fn receive_message<Q: Message + Default>(request: HttpRequest<Body>, limits: Limits) -> Result<Request<Q>, Status> {
    let (metadata, extensions, message) = receive(request, limits.received_bytes).await?.into_parts();
    fields::check(&message)?;
    Ok(Request::from_parts(metadata, extensions, decode(message)?))
}

/// Receives a streaming request, whose messages arrive while the method runs.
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
        // The buffer is contiguous.
        (self.check)(message.chunk())?;
        self.decoder.decode(message)
    }
}

/// Encodes a unary response into a buffer of its exact size.
pub fn respond_with_message<A: Message>(result: Result<Response<A>, Status>, limits: Limits) -> HttpResponse<Body> {
    respond(result.and_then(|result| {
        let (metadata, message, extensions) = result.into_parts();
        let body = whole(encode(&message, limits.sent_bytes)?);
        Ok(Response::from_parts(metadata, body, extensions))
    }))
}

/// Builds a streaming response.
pub fn respond_with_stream<A: Message + 'static>(
    result: Result<Response<BoxStream<A>>, Status>,
    limits: Limits,
) -> HttpResponse<Body> {
    let bytes_max = limits.sent_bytes;
    respond(result.map(|result| result.map(|stream| Body::new(StreamBody::Messages { stream, bytes_max }))))
}

/// Builds the response to an unknown RPC.
pub fn unknown(service: &str) -> HttpResponse<Body> {
    Status::unimplemented(format!("{service} has no such RPC")).into_http()
}

/// Receives the encoded message of a unary request. Further messages are read and discarded.
async fn receive(request: HttpRequest<Body>, bytes_max: usize) -> Result<Request<Bytes>, Status> {
    let (mut head, body) = request.into_parts();
    let (message, trailers) = match encoding(&head.headers)? {
        None => read_uncompressed(body, bytes_max).await?,
        Some(encoding) => Box::pin(read_compressed(body, encoding, bytes_max)).await?,
    };
    head.headers.extend(trailers);
    Ok(Request::from_parts(
        MetadataMap::from_headers(head.headers),
        head.extensions,
        message,
    ))
}

/// Returns the first message of an uncompressed body, and the trailers.
async fn read_uncompressed(body: Body, bytes_max: usize) -> Result<(Bytes, HeaderMap), Status> {
    let mut messages = Messages {
        body,
        buffer: BytesMut::new(),
        trailers: HeaderMap::new(),
        bytes_max,
    };
    let message = messages.next().await?.ok_or_else(no_message)?;
    while messages.next().await?.is_some() {}
    Ok((message, messages.trailers))
}

/// Returns the first message of a compressed body, and the trailers.
async fn read_compressed(body: Body, encoding: CompressionEncoding, bytes_max: usize) -> Result<(Bytes, HeaderMap), Status> {
    let mut messages = Streaming::new_request(Undecoded, body, Some(encoding), Some(bytes_max));
    let message = messages.message().await?.ok_or_else(no_message)?;
    let trailers = messages.trailers().await?.unwrap_or_default();
    Ok((message, trailers.into_headers()))
}

fn no_message() -> Status {
    Status::internal("the request ended before its message")
}

/// Reassembles the messages of a body, which data frames may split anywhere.
struct Messages {
    body: Body,
    /// Received bytes that were not consumed yet.
    buffer: BytesMut,
    /// Complete once there is no further message.
    trailers: HeaderMap,
    bytes_max: usize,
}

impl Messages {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.wait_for(PREFIX).await? && self.buffer.is_empty() {
            return Ok(None);
        }
        let length = message_length(&self.buffer, self.bytes_max)?;
        // Allocate once for a long message, which arrives in many frames.
        self.buffer.reserve((PREFIX + length).saturating_sub(self.buffer.len()));
        if !self.wait_for(PREFIX + length).await? {
            return Err(cut_short());
        }
        self.buffer.advance(PREFIX);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }

    /// Reads until `bytes` bytes are buffered. Returns false if the body ends first.
    async fn wait_for(&mut self, bytes: usize) -> Result<bool, Status> {
        while self.buffer.len() < bytes {
            match self.body.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => self.buffer.extend_from_slice(&data),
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

/// Parses the message length from a prefix.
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

/// Builds the body of a successful response.
fn whole(framed: Bytes) -> Body {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    Body::new(Whole {
        framed: Some(framed),
        trailers: Some(trailers),
    })
}

fn respond(result: Result<Response<Body>, Status>) -> HttpResponse<Body> {
    let (metadata, body, extensions) = match result {
        Ok(result) => result.into_parts(),
        Err(status) => return status.into_http(),
    };
    let mut response = HttpResponse::new(body);
    *response.headers_mut() = headers(metadata);
    *response.extensions_mut() = extensions;
    response
}
