//! [`Transport`]: sends a request to a storage service, and gives up only when no bytes move.
//!
//! The client of `object_store` limits the duration of a whole request, so a slow link could never upload a large file.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, TimeSpan};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody};
use object_store::{ClientConfigKey, ClientOptions};
use parking_lot::Mutex;
use reqwest::{Certificate, NoProxy, Proxy};

use super::obstacles::Obstacles;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The progress of an upload is noted in steps of this size.
const CHUNK_BYTES: usize = 64 << 10;
/// Socket buffers and proxies hide the progress of up to this much of an upload.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// Each stall timeout that passes must move at least this much of the hidden part.
const BUFFERED_BYTES_PER_TIMEOUT: usize = 512 << 10;

#[derive(Debug)]
pub struct Transport {
    client: reqwest::Client,
    stall_timeout: Duration,
}

impl Transport {
    /// Takes the proxy and the checks of certificates from `options`.
    pub fn new(options: &ClientOptions, stall_timeout: Duration) -> reqwest::Result<Transport> {
        let setting = |key| options.get_config_value(&key);
        let is_on = |key| setting(key).is_some_and(|value| ["1", "true", "on", "yes", "y"].contains(&&*value.to_lowercase()));
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("ferrite/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .http1_only()
            .https_only(!is_on(ClientConfigKey::AllowHttp))
            .danger_accept_invalid_certs(is_on(ClientConfigKey::AllowInvalidCertificates));
        if let Some(url) = setting(ClientConfigKey::ProxyUrl) {
            let excluded = setting(ClientConfigKey::ProxyExcludes).and_then(|hosts| NoProxy::from_string(&hosts));
            builder = builder.proxy(Proxy::all(url)?.no_proxy(excluded));
        }
        if let Some(pem) = setting(ClientConfigKey::ProxyCaCertificate) {
            builder = builder.tls_certs_merge([Certificate::from_pem(pem.as_bytes())?]);
        }
        let client = builder.build()?;
        Ok(Transport { client, stall_timeout })
    }

    pub async fn send(&self, request: HttpRequest, obstacles: &Obstacles) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        let (length, progressed) = (body.content_length(), Arc::new(Mutex::new(MonoTime::now())));
        let body = match body.as_bytes() {
            Some(small) => small.clone().into(),
            None => {
                head.headers.insert(reqwest::header::CONTENT_LENGTH, length.into());
                let (progressed, obstacles) = (progressed.clone(), obstacles.clone());
                let chunks = body.into_data_stream().map_ok(chunks).try_flatten();
                reqwest::Body::wrap_stream(chunks.inspect(move |_| {
                    *progressed.lock() = MonoTime::now();
                    obstacles.on_progress(MonoTime::now());
                }))
            }
        };
        let request = reqwest::Request::try_from(http::Request::from_parts(head, body)).map_err(failed)?;
        let patience = self.stall_timeout * (1 + length.min(BUFFERED_BYTES_MAX) / BUFFERED_BYTES_PER_TIMEOUT) as u32;
        let mut response = std::pin::pin!(self.client.execute(request));
        let response = loop {
            let left = (*progressed.lock() + patience).since(MonoTime::now());
            if left.is_zero() {
                return Err(stalled(patience));
            }
            if let Ok(response) = tokio::time::timeout(left, &mut response).await {
                break response.map_err(failed)?;
            }
        };
        let (head, body) = http::Response::from(response).into_parts();
        let (timeout, obstacles) = (self.stall_timeout, obstacles.clone());
        let frames = tokio_stream::StreamExt::timeout(body.into_data_stream(), timeout);
        let frames = frames.map(move |read| {
            let bytes = read.map_err(|_| stalled(timeout))?.map_err(failed)?;
            obstacles.on_progress(MonoTime::now());
            Ok(Frame::data(bytes))
        });
        Ok(HttpResponse::from_parts(head, HttpResponseBody::new(StreamBody::new(frames))))
    }
}

fn chunks(bytes: Bytes) -> impl futures::Stream<Item = Result<Bytes, HttpError>> {
    let starts = stream::iter((0..bytes.len()).step_by(CHUNK_BYTES));
    starts.map(move |start| Ok(bytes.slice(start..bytes.len().min(start + CHUNK_BYTES))))
}

fn stalled(timeout: Duration) -> HttpError {
    let message = format!("the service has neither sent nor accepted data for {}", TimeSpan(timeout));
    HttpError::new(HttpErrorKind::Timeout, io::Error::new(io::ErrorKind::TimedOut, message))
}

/// The URL may contain a token.
fn failed(error: reqwest::Error) -> HttpError {
    let kind = if error.is_builder() {
        HttpErrorKind::InvalidRequest
    } else if error.is_connect() {
        HttpErrorKind::Connect
    } else {
        HttpErrorKind::Request
    };
    HttpError::new(kind, error.without_url())
}

#[cfg(test)]
mod tests {
    use object_store::PutPayload;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    /// Uploads `bytes` to a server that `serve` implements, and returns the body of its response.
    async fn upload(bytes: usize, serve: impl AsyncFnOnce(&mut TcpStream)) -> Result<Bytes, HttpError> {
        tls::install_provider();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = http::Request::put(format!("http://{}/file", listener.local_addr().unwrap()));
        let request = request.body(PutPayload::from(vec![0; bytes]).into()).unwrap();
        let transport = Transport::new(&ClientOptions::new().with_allow_http(true), TIMEOUT).unwrap();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            serve(&mut stream).await;
            std::future::pending().await
        };
        tokio::select! {
            body = async { transport.send(request, &Obstacles::default()).await?.into_body().bytes().await } => body,
            never = server => never,
        }
    }

    #[tokio::test]
    async fn an_upload_that_makes_progress_outlasts_every_timeout() {
        const MIB: usize = 32;
        let patience = TIMEOUT * (1 + BUFFERED_BYTES_MAX / BUFFERED_BYTES_PER_TIMEOUT) as u32;
        let body = upload(MIB << 20, async |stream| {
            for _ in 0..MIB {
                stream.read_exact(&mut vec![0; 1 << 20]).await.unwrap();
                tokio::time::sleep(patience / (MIB as u32 - 8)).await;
            }
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")
                .await
                .unwrap();
        });
        assert_eq!(body.await.unwrap(), "ok");
    }

    #[tokio::test]
    async fn a_service_that_stops_before_or_within_its_response_times_out() {
        for start in ["", "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\no"] {
            let body = upload(1, async |stream| {
                stream.read_u8().await.unwrap();
                stream.write_all(start.as_bytes()).await.unwrap();
            });
            assert_eq!(body.await.unwrap_err().kind(), HttpErrorKind::Timeout, "{start}");
        }
    }
}
