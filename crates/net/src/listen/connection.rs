//! An accepted connection, in plaintext or after its TLS handshake.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base::MonoTime;
use bytes::{Bytes, BytesMut};
use proto::ferrite_tenant::Certificate;
use tls::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::cancelled::Cancelled;
use super::detached::{Detached, Stream};
use super::metrics::HANDSHAKES;
use crate::revoked::certificate_of;

/// The timeout of a TLS handshake, which normally takes two round trips.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// How long a peer may take to send the bytes that identify its protocol. Clients send them when they connect.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to keep reading from a rejected peer, so that it receives the reason before the connection is reset.
const LINGER: Duration = Duration::from_secs(1);
/// The minimum interval between warnings about rejected connections. The others are logged at debug level.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// The HTTP/2 connection preface. hyper would wait for the rest of a partial preface without a timeout.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A connection that is ready to be served.
pub struct Connection {
    io: Box<dyn Stream>,
    /// The client certificate, if there is one.
    pub(super) certificate: Option<Arc<Certificate>>,
    pub(super) peer: Option<SocketAddr>,
    /// The bytes that protocol detection has read. The next reads return them first.
    seen: Bytes,
    /// Once this completes, a read fails instead of waiting.
    abort: Cancelled,
}

impl Connection {
    /// Waits for the TLS handshake, if any, and for the bytes that identify the protocol. Logs failures. `abort` breaks the
    /// connection, which ends all work for it.
    pub async fn begin(io: TcpStream, tls: Option<&Acceptor>, abort: &CancellationToken) -> io::Result<Connection> {
        let peer = io.peer_addr().ok();
        let (io, certificate): (Box<dyn Stream>, _) = match tls {
            None => (Box::new(io), None),
            Some(tls) => {
                let secure = handshake(io, tls, peer).await?;
                let chain = secure.get_ref().1.peer_certificates().filter(|chain| !chain.is_empty());
                let certificate = chain.map(|chain| Arc::new(certificate_of(tls.identify(chain))));
                (Box::new(secure), certificate)
            }
        };
        Connection::detect(io, certificate, peer, abort).await
    }

    /// Like [`Connection::begin`], for a peer that is already authenticated.
    pub(super) async fn detect(
        mut io: Box<dyn Stream>,
        certificate: Option<Arc<Certificate>>,
        peer: Option<SocketAddr>,
        abort: &CancellationToken,
    ) -> io::Result<Connection> {
        let seen = detect_protocol(&mut io, DETECTION_TIMEOUT).await.inspect_err(|error| {
            debug!(?peer, %error, "connection closed before its protocol was detected");
        })?;
        Ok(Connection {
            io,
            certificate,
            peer,
            seen,
            // Use a child token, because all waiters on one token share a mutex.
            abort: Cancelled::new(abort.child_token()),
        })
    }

    /// The common names of the client certificate, if there is one.
    pub(super) fn names(&self) -> Option<&[String]> {
        self.certificate.as_ref().map(|certificate| &certificate.names[..])
    }

    /// The first byte that the peer sent, until it is read.
    pub fn first_byte(&self) -> Option<u8> {
        self.seen.first().copied()
    }

    /// Takes the connection out of the runtime, and appends the bytes that were received but not read to `unread`. The caller
    /// must close the result when its future is dropped, because that is how the listener ends a connection.
    pub fn detach(self, unread: &mut BytesMut) -> io::Result<Detached> {
        unread.extend_from_slice(&self.seen);
        self.io.detach(unread)
    }

    /// Returns true if the peer has sent the HTTP/2 preface, until that is read.
    pub(super) fn is_http2(&self) -> bool {
        self.seen.starts_with(PREFACE)
    }
}

/// Reads enough bytes to determine whether the peer uses HTTP/2.
async fn detect_protocol(io: &mut (impl AsyncRead + Unpin), timeout: Duration) -> io::Result<Bytes> {
    let mut seen = BytesMut::with_capacity(PREFACE.len());
    let detect_protocol = async {
        while seen.len() < PREFACE.len() && PREFACE.starts_with(&seen) {
            if io.read_buf(&mut seen).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
        }
        Ok(())
    };
    tokio::time::timeout(timeout, detect_protocol).await??;
    Ok(seen.freeze())
}

async fn handshake(io: TcpStream, tls: &Acceptor, peer: Option<SocketAddr>) -> io::Result<TlsStream<TcpStream>> {
    let outcome = tokio::time::timeout(HANDSHAKE_MAX, tls.accept(io).into_fallible()).await;
    let (error, io) = match outcome {
        Ok(Ok(secure)) => {
            HANDSHAKES.with_label_values(&["ok"]).inc();
            return Ok(secure);
        }
        Ok(Err((error, io))) => (error, Some(io)),
        Err(late) => (late.into(), None),
    };
    HANDSHAKES.with_label_values(&["refused"]).inc();
    log_handshake_failure(&error, peer);
    if let Some(io) = io {
        linger(io).await;
    }
    Err(error)
}

fn log_handshake_failure(error: &io::Error, peer: Option<SocketAddr>) {
    static WARNED: AtomicU64 = AtomicU64::new(0);
    let peer = peer.map(|addr| addr.to_string()).unwrap_or_default();
    // A plain disconnect does not deserve a warning.
    let is_notable = matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::TimedOut);
    let (now, last) = (MonoTime::now(), MonoTime(WARNED.load(Ordering::Relaxed)));
    if !is_notable || (last.0 > 0 && now.since(last) < WARN_EVERY) {
        return debug!(peer, %error, "connection rejected: TLS handshake failed");
    }
    WARNED.store(now.0, Ordering::Relaxed);
    warn!(peer, %error, "connection rejected: TLS handshake failed");
}

/// Drains a rejected connection. Closing it while the peer still sends would reset it, and discard the TLS alert.
async fn linger(mut io: TcpStream) {
    let drain = async {
        io.shutdown().await?;
        let mut left = [0; 1024];
        while io.read(&mut left).await? > 0 {}
        io::Result::Ok(())
    };
    let _best_effort = tokio::time::timeout(LINGER, drain).await;
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.seen.is_empty() {
            let count = buf.remaining().min(self.seen.len());
            buf.put_slice(&self.seen.split_to(count));
            return Poll::Ready(Ok(()));
        }
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if read.is_pending() {
            ready!(self.abort.poll(cx));
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn protocol_detection_times_out() {
        for sent in [&b""[..], b"P", &PREFACE[..23]] {
            let (mut peer, mut io) = tokio::io::duplex(100);
            peer.write_all(sent).await.expect("fits");
            let detected = detect_protocol(&mut io, Duration::ZERO).await;
            assert_eq!(
                detected.map_err(|error| error.kind()),
                Err(io::ErrorKind::TimedOut),
                "{sent:?}"
            );
            drop(peer);
            let detected = detect_protocol(&mut io, Duration::MAX).await;
            assert_eq!(detected.map_err(|error| error.kind()), Err(io::ErrorKind::UnexpectedEof));
        }
        for sent in [&b"G"[..], b"PUT", b"\xfe", PREFACE] {
            let (mut peer, mut io) = tokio::io::duplex(100);
            peer.write_all(sent).await.expect("fits");
            assert_eq!(detect_protocol(&mut io, Duration::ZERO).await.expect("it is clear"), sent);
        }
    }
}
