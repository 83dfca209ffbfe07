//! The server side of all RPCs.
//!
//! tonic's router passes an HTTP request. `receive_*` converts it to the method's argument, and `respond_with_*` converts the
//! result to an HTTP response.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request as HttpRequest, Response as HttpResponse};
use prost::Message;
use tonic::body::Body;
use tonic::codec::{CompressionEncoding, Streaming};
use tonic::codegen::{BoxStream, tokio_stream};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::fields::{self, Check, Checked};
use super::incoming::{Batches, Messages};
use super::paged::{self, Paged};
use super::stream::{Outgoing, StreamBody};
use super::{Limits, Whole, decode, encode, encoding, headers};

/// The limit for a batch after decompression, which can multiply its size by a thousand.
const INFLATED_MAX: usize = 64 << 20;

/// Generates a service's trait, with a default for every RPC, and its server. Invoke it in a separate module.
///
/// The server passes the result of `$receive` to `$called`, which is `$method` or, for a stream of batches, `$encoded`.
macro_rules! service {
    ($(#[$service_doc:meta])* $name:literal as $service:ident, $server:ident {
        $($(#[$doc:meta])* $path:literal => $method:ident($request:ty) -> $result:ident($response:ty) $(after $negotiate:ident)?:
            $receive:ident, $called:ident $(, $encoded:ident($batches:ty))?;)*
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
            }

            $(
                /// Receives and returns encoded batches. Override it to reserve memory for each, and to use [`crate::batch`].
                /// The default calls the method without the suffix `_encoded`.
                async fn $encoded(
                    &self,
                    request: Request<$batches>,
                ) -> Result<Response<tonic::codegen::BoxStream<crate::Framed>>, Status> {
                    let response = self.$method(request.map(crate::incoming::Batches::into_stream)).await?;
                    Ok(response.map(crate::rpc::stream::framed))
                }
            )?)*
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

            /// Counts the memory of unary requests. Each method must then check the extension [`crate::incoming::Memory`].
            #[must_use]
            pub fn with_meter(mut self, meter: crate::incoming::Meter) -> Self {
                self.limits.meter = Some(meter);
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
                        $(let limits = server::$negotiate(request.headers(), limits);)?
                        let result = match server::$receive(request, limits).await {
                            Ok(request) => service.$called(request).await,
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
    let (metadata, extensions, message) = receive(request, limits).await?.into_parts();
    fields::check(&message)?;
    Ok(Request::from_parts(metadata, extensions, decode(message)?))
}

/// Receives a streaming request, whose messages arrive while the method runs.
pub async fn receive_stream<Q: Message + Default + 'static>(
    request: HttpRequest<Body>,
    limits: Limits,
) -> Result<Request<Streaming<Q>>, Status> {
    let encoding = encoding(request.headers())?;
    let (check, bytes_max) = stream_limits(limits, encoding);
    let messages = |body| Streaming::new_request(Checked::<Q>::new(check), body, encoding, Some(bytes_max));
    Ok(Request::from_http(request.map(messages)))
}

/// Receives a streaming request whose messages are batches of requests.
pub async fn receive_batches<Q: Message + Default + 'static>(
    request: HttpRequest<Body>,
    limits: Limits,
) -> Result<Request<Batches<Q>>, Status> {
    let encoding = encoding(request.headers())?;
    let (check, bytes_max) = stream_limits(limits, encoding);
    let batches = |body| Batches::new(Messages::new(body, encoding, bytes_max), check);
    Ok(Request::from_http(request.map(batches)))
}

/// Returns the field check and the size limit for each message of a stream.
fn stream_limits(limits: Limits, encoding: Option<CompressionEncoding>) -> (Check, usize) {
    match limits.joined_bytes {
        None => (fields::check, limits.received_bytes),
        Some(bytes) if encoding.is_none() => (fields::check_joined, bytes),
        Some(bytes) => (fields::check_joined, bytes.min(INFLATED_MAX)),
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

/// Records whether the client accepts pages.
pub fn negotiate_pages(headers: &HeaderMap, limits: Limits) -> Limits {
    let is_paged = headers.contains_key(paged::HEADER);
    Limits { is_paged, ..limits }
}

/// Builds a unary response, in pages if it is large and the client accepts them.
pub fn respond_with_pages<A: Paged + 'static>(result: Result<Response<A>, Status>, limits: Limits) -> HttpResponse<Body> {
    let pages = match result {
        Ok(whole) if limits.is_paged && whole.get_ref().encoded_len() > crate::page::BYTES => whole.map(A::into_pages),
        other => return respond_with_message(other, limits),
    };
    let count = pages.get_ref().len();
    let stream = pages.map(|pages| -> BoxStream<A> { Box::pin(tokio_stream::iter(pages.into_iter().map(Ok))) });
    let mut response = respond_with_stream(Ok(stream), limits);
    response.headers_mut().insert(paged::HEADER, count.into());
    response
}

/// Builds a streaming response.
pub fn respond_with_stream<A: Outgoing + 'static>(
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

/// Receives the encoded message of a unary request.
async fn receive(request: HttpRequest<Body>, limits: Limits) -> Result<Request<Bytes>, Status> {
    let (mut head, body) = request.into_parts();
    let mut messages = Messages::new(body, encoding(&head.headers)?, limits.received_bytes);
    let length = messages.next_length().await?.ok_or_else(no_message)?;
    let message = match limits.meter {
        Some(meter) if length > meter.uncounted_bytes || messages.is_compressed() => {
            let (message, memory) = (meter.read)(&mut messages, length).await?;
            head.extensions.insert(memory);
            message
        }
        _ => {
            let message = messages.take().await?;
            messages.finish().await?;
            message
        }
    };
    Ok(Request::from_parts(
        MetadataMap::from_headers(head.headers),
        head.extensions,
        message,
    ))
}

fn no_message() -> Status {
    Status::internal("the request ended before its message")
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
