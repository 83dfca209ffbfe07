//! The client side of all RPCs. Streaming calls are few and long-lived, so they use tonic's implementation.

use std::future::{Future, poll_fn};
use std::pin::Pin;

use bytes::Bytes;
use http::header::{HeaderValue, TE};
use http::uri::PathAndQuery;
use http::{Method, Uri, Version};
use prost::Message;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::{Service, StdError};
use tonic::metadata::MetadataMap;
use tonic::{Code, IntoRequest, IntoStreamingRequest, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::{Limits, Undecoded, Whole, check_length, decode, encode, encoding, headers, paged};

/// Carries calls to a server, as tonic's channel does.
pub trait Transport:
    Service<http::Request<Body>, Response = http::Response<Body>, Error: Into<StdError> + Send, Future: Send> + Clone + Send + 'static
{
}

impl<T> Transport for T where
    T: Service<http::Request<Body>, Response = http::Response<Body>, Error: Into<StdError> + Send, Future: Send>
        + Clone
        + Send
        + 'static
{
}

/// Fits each list that has a limit of its own instead of pages, such as the jobs. See docs/reference/limits.md.
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Generates a service's client. Invoke it in a separate module.
macro_rules! client {
    ($(#[$client_doc:meta])* $client:ident {
        $($(#[$doc:meta])* $path:literal => $method:ident: $call:ident($request:ty) -> $response:ty;)*
    }) => {
        use tonic::transport::{Channel, Endpoint, Error};
        use tonic::{Response, Status};

        use crate::rpc::{Limits, client};

        $(#[$client_doc])*
        #[derive(Clone, Debug)]
        pub struct $client<T> {
            channel: T,
            limits: Limits,
        }

        impl $client<Channel> {
            /// Connects to a URL without TLS.
            pub async fn connect(url: String) -> Result<Self, Error> {
                Ok(Self::new(Endpoint::from_shared(url)?.connect().await?))
            }
        }

        impl<T: client::Transport> $client<T> {
            pub fn new(channel: T) -> Self {
                let limits = Limits {
                    received_bytes: client::RESPONSE_BYTES_MAX,
                    ..Limits::default()
                };
                Self { channel, limits }
            }

            /// Sets the maximum response size. The default is 64 MiB.
            #[must_use]
            pub fn max_decoding_message_size(mut self, bytes: usize) -> Self {
                self.limits.received_bytes = bytes;
                self
            }

            /// Sets the maximum request size. The default is unlimited.
            #[must_use]
            pub fn max_encoding_message_size(mut self, bytes: usize) -> Self {
                self.limits.sent_bytes = bytes;
                self
            }

            $($(#[$doc])*
            pub async fn $method(&mut self, request: $request) -> Result<Response<$response>, Status> {
                client::$call(&mut self.channel, self.limits, $path, request).await
            })*
        }
    };
}
pub(crate) use client;

pub async fn unary<Q: Message, A: Message + Default>(
    channel: &mut impl Transport,
    limits: Limits,
    path: &'static str,
    request: impl IntoRequest<Q>,
) -> Result<Response<A>, Status> {
    let (metadata, extensions, message) = request.into_request().into_parts();
    let request = Request::from_parts(metadata, extensions, encode(&message, limits.sent_bytes)?);
    // The request is encoded, so free it before waiting for the response.
    drop(message);
    let response = exchange(channel, path, request, limits.received_bytes).await?;
    let (metadata, message, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(message)?, extensions))
}

/// A unary call that accepts its response in pages.
pub async fn paged<Q: Message, A: Message + Default>(
    channel: &mut impl Transport,
    limits: Limits,
    path: &'static str,
    request: impl IntoRequest<Q>,
) -> Result<Response<A>, Status> {
    let (metadata, extensions, message) = request.into_request().into_parts();
    let mut headers = metadata.into_headers();
    headers.insert(paged::HEADER, HeaderValue::from_static("accept"));
    let request = Request::from_parts(MetadataMap::from_headers(headers), extensions, message);
    unary::<Q, A>(channel, limits, path, request).await
}

pub async fn client_streaming<Q: Message + 'static, A: Message + Default + 'static>(
    channel: &mut impl Transport,
    limits: Limits,
    path: &'static str,
    request: impl IntoStreamingRequest<Message = Q>,
) -> Result<Response<A>, Status> {
    let (mut grpc, path) = (ready(channel, limits).await?, PathAndQuery::from_static(path));
    grpc.client_streaming(request.into_streaming_request(), path, ProstCodec::default())
        .await
}

pub async fn server_streaming<Q: Message + 'static, A: Message + Default + 'static>(
    channel: &mut impl Transport,
    limits: Limits,
    path: &'static str,
    request: impl IntoRequest<Q>,
) -> Result<Response<Streaming<A>>, Status> {
    let (mut grpc, path) = (ready(channel, limits).await?, PathAndQuery::from_static(path));
    grpc.server_streaming(request.into_request(), path, ProstCodec::default())
        .await
}

pub async fn streaming<Q: Message + 'static, A: Message + Default + 'static>(
    channel: &mut impl Transport,
    limits: Limits,
    path: &'static str,
    request: impl IntoStreamingRequest<Message = Q>,
) -> Result<Response<Streaming<A>>, Status> {
    let (mut grpc, path) = (ready(channel, limits).await?, PathAndQuery::from_static(path));
    grpc.streaming(request.into_streaming_request(), path, ProstCodec::default())
        .await
}

async fn ready<T: Transport>(channel: &mut T, limits: Limits) -> Result<Grpc<T>, Status> {
    let mut grpc = Grpc::new(channel.clone())
        .max_decoding_message_size(limits.received_bytes)
        .max_encoding_message_size(limits.sent_bytes);
    grpc.ready().await.map_err(not_ready)?;
    Ok(grpc)
}

fn not_ready(error: impl Into<StdError>) -> Status {
    let error: StdError = error.into();
    Status::unknown(format!("the connection is not ready for requests: {error}"))
}

/// Sends a framed message and waits for the response. The future is boxed, so that it is not compiled into every caller.
fn exchange<'a>(
    channel: &'a mut impl Transport,
    path: &'static str,
    request: Request<Bytes>,
    bytes_max: usize,
) -> Pin<Box<dyn Future<Output = Result<Response<Bytes>, Status>> + Send + 'a>> {
    Box::pin(async move {
        poll_fn(|context| channel.poll_ready(context)).await.map_err(not_ready)?;
        let response = channel.call(to_http(request, path)).await;
        let response = response.map_err(|error| Status::from_error(error.into()))?;
        let encoding = encoding(response.headers())?;
        let (mut head, body) = response.into_parts();
        // A response without a message has its status in the headers.
        match Status::from_header_map(&head.headers) {
            Some(status) if status.code() == Code::Ok => return Err(no_message()),
            Some(status) => return Err(status),
            None => {}
        }
        let mut messages = Streaming::new_response(Undecoded, body, head.status, encoding, Some(bytes_max));
        let mut message = match messages.message().await {
            Ok(message) => message.ok_or_else(no_message)?,
            Err(mut status) => {
                let mut metadata = std::mem::take(status.metadata_mut()).into_headers();
                metadata.extend(head.headers);
                *status.metadata_mut() = MetadataMap::from_headers(metadata);
                return Err(status);
            }
        };
        if let Some(count) = head.headers.remove(paged::HEADER) {
            message = join_pages(message, &mut messages, count).await?;
        }
        let trailers = messages.trailers().await?.unwrap_or_default();
        head.headers.extend(trailers.into_headers());
        let metadata = MetadataMap::from_headers(head.headers);
        Ok(Response::from_parts(metadata, message, head.extensions))
    })
}

/// Concatenated messages decode as one, with their lists joined.
async fn join_pages(first: Bytes, others: &mut Streaming<Bytes>, announced: HeaderValue) -> Result<Bytes, Status> {
    let (mut joined, mut count) = (Vec::from(first), 1_usize);
    while let Some(page) = others.message().await? {
        check_length(joined.len() + page.len(), paged::TOTAL_BYTES_MAX)?;
        joined.extend_from_slice(&page);
        count += 1;
    }
    if announced.to_str().ok().and_then(|text| text.parse().ok()) != Some(count) {
        return Err(Status::unavailable(format!(
            "the response has {count} pages instead of {announced:?}: repeat the call"
        )));
    }
    Ok(joined.into())
}

fn to_http(request: Request<Bytes>, path: &'static str) -> http::Request<Body> {
    let (metadata, extensions, framed) = request.into_parts();
    let mut request = http::Request::new(Body::new(Whole {
        framed: Some(framed),
        trailers: None,
    }));
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    *request.uri_mut() = Uri::from_static(path);
    *request.headers_mut() = headers(metadata);
    request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    *request.extensions_mut() = extensions;
    request
}

fn no_message() -> Status {
    Status::internal("the response ended before its message")
}
