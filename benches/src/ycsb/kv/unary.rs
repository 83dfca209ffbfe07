//! Unary gRPC calls directly over HTTP/2, which the load generator uses for every system.
//!
//! The load generator shares the machine with the servers. Through tonic's channel, with its queues, task and reconnection, a
//! call costs the client as much as the server. That would hide the differences between fast servers.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes};
use h2::client::SendRequest;
use http::header::{CONTENT_TYPE, HeaderValue, TE};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, Method, Request, Uri, Version};
use prost::Message;
use tokio::net::TcpStream;
use tonic::Status;

/// The size of a message's prefix: a compression flag and a big-endian length.
const PREFIX: usize = 5;
/// The flow control windows, which equal tonic's.
const STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 5 << 20;

/// One connection; clones share it. Once it is broken, all calls fail.
#[derive(Clone)]
pub struct Unary {
    requests: SendRequest<Bytes>,
    authority: Authority,
}

impl Unary {
    /// Connects to `host:port`.
    pub async fn connect(address: &str) -> Result<Unary> {
        let socket = TcpStream::connect(address).await;
        let socket = socket.with_context(|| format!("connect to {address}"))?;
        socket.set_nodelay(true)?;
        let (requests, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .enable_push(false)
            .handshake(socket)
            .await?;
        // The calls report the connection's errors.
        tokio::spawn(connection);
        let authority = address.parse()?;
        Ok(Unary { requests, authority })
    }

    /// Calls the RPC at `path`. A status other than OK is an error.
    pub async fn call<A: Message + Default>(&mut self, path: &'static str, request: &impl Message) -> Result<A> {
        let length = request.encoded_len();
        let mut framed = Vec::with_capacity(PREFIX + length);
        framed.put_u8(0);
        framed.put_u32(length.try_into()?);
        request.encode(&mut framed)?;
        let mut response = self.exchange(path, framed.into()).await?;
        ensure!(response.len() >= PREFIX, "a response without a message");
        let (compressed, length) = (response.get_u8(), response.get_u32() as usize);
        ensure!(compressed == 0 && length == response.len(), "not one plain message");
        Ok(A::decode(response)?)
    }

    /// Sends a request body, and returns the response body.
    async fn exchange(&mut self, path: &'static str, body: Bytes) -> Result<Bytes> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.authority.clone());
        let request = Request::builder()
            .method(Method::POST)
            .version(Version::HTTP_2)
            .uri(uri.path_and_query(PathAndQuery::from_static(path)).build()?)
            .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .header(TE, HeaderValue::from_static("trailers"))
            .body(())?;
        std::future::poll_fn(|context| self.requests.poll_ready(context)).await?;
        let (response, mut sent) = self.requests.send_request(request, false)?;
        sent.send_data(body, true)?;
        drop(sent);

        let (head, mut parts) = response.await?.into_parts();
        let mut body = Bytes::new();
        while let Some(part) = parts.data().await.transpose()? {
            parts.flow_control().release_capacity(part.len())?;
            body = if body.is_empty() { part } else { [body, part].concat().into() };
        }
        // A response without a message has its status in the headers.
        check(&parts.trailers().await?.unwrap_or(head.headers))?;
        Ok(body)
    }
}

fn check(trailers: &HeaderMap) -> Result<()> {
    match trailers.get(Status::GRPC_STATUS) {
        Some(code) if code == "0" => Ok(()),
        _ => match Status::from_header_map(trailers) {
            Some(status) => Err(status.into()),
            None => bail!("a response without a status"),
        },
    }
}

#[cfg(test)]
mod tests {
    use proto::kvrpcpb::{RawGetRequest, RawGetResponse};
    use tonic::transport::server::TcpIncoming;

    use super::*;
    use crate::ycsb::kv::echo;

    async fn connect_to_echo(value_bytes: usize) -> Unary {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let address = incoming.local_addr().expect("it is bound");
        tokio::spawn(echo::router(value_bytes).serve_with_incoming(incoming));
        Unary::connect(&address.to_string()).await.expect("it listens")
    }

    #[tokio::test]
    async fn large_responses_exceed_the_connection_window() {
        let length = 1 << 20;
        let mut unary = connect_to_echo(length).await;
        for _ in 0..2 * CONNECTION_WINDOW as usize / length {
            let response = unary.call("/tikvpb.Tikv/RawGet", &RawGetRequest::default()).await;
            let response: RawGetResponse = response.expect("it is served");
            assert_eq!(response.value.len(), length);
        }
    }

    #[tokio::test]
    async fn error_status_fails_the_call() {
        let mut unary = connect_to_echo(1).await;
        let response: Result<RawGetResponse> = unary.call("/tikvpb.Tikv/RawScan", &RawGetRequest::default()).await;
        let status: Status = response.expect_err("it is not served").downcast().expect("a status");
        assert_eq!(status.code(), tonic::Code::Unimplemented);
    }
}
