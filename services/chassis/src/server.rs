//! Accepts a bounded number of connections, serves each in its own task, and shuts them down gracefully.

use std::error::Error;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::Context as _;
use http_body::Body;
use hyper::body::Incoming;
use hyper::rt::bounds::Http2ServerConnExec;
use hyper::service::Service;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;

/// The delay after `accept` fails, for example because the process has no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a peer may take to send enough bytes to identify its HTTP version.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(30);
/// A blocked write times out after this multiple of the preface timeout. The kernel reports a socket as writable only when a
/// third of its buffer is free, which takes minutes with a slow reader.
const WRITE_TIMEOUT_FACTOR: u32 = 10;

/// Listens on `address` (`IP:PORT`). Also returns the bound address.
pub async fn listen(address: &str) -> anyhow::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("listen on {address}"))?;
    let address = listener.local_addr().context("read the address")?;
    Ok((listener, address))
}

/// Sets the socket options that every connection needs.
///
/// `TCP_NODELAY` sends small messages without waiting for the peer's delayed acknowledgement. Keepalive probes start after one
/// idle minute, so that a peer that vanished does not hold a connection slot forever.
pub fn configure_socket(io: &TcpStream) -> io::Result<()> {
    io.set_nodelay(true)?;
    sockopt::set_socket_keepalive(io, true)?;
    sockopt::set_tcp_keepidle(io, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(io, Duration::from_secs(10))?;
    sockopt::set_tcp_keepcnt(io, 6)?;
    Ok(())
}

/// The accept loop and the connections of one listener.
pub struct AcceptLoop {
    /// One permit for each connection. Further connections wait in the kernel's backlog.
    permits: Arc<Semaphore>,
    connections_max: u32,
    stop: CancellationToken,
}

impl AcceptLoop {
    /// Accepts connections in the background until `stop` is cancelled, and passes each to `serve`. At most `connections_max` are
    /// open at once.
    pub fn spawn<F>(
        listener: TcpListener,
        connections_max: usize,
        stop: &CancellationToken,
        serve: impl Fn(TcpStream, SocketAddr) -> F + Send + 'static,
    ) -> AcceptLoop
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let accept_loop = AcceptLoop {
            permits: Arc::new(Semaphore::new(connections_max)),
            connections_max: u32::try_from(connections_max).expect("a configuration allows far fewer connections"),
            stop: stop.clone(),
        };
        let accepting = accept(listener, accept_loop.permits.clone(), serve);
        tokio::spawn(stop.clone().run_until_cancelled_owned(accepting));
        accept_loop
    }

    /// Stops accepting and waits for all connections to end; [`serve`] ends them gracefully. Returns false after `timeout`.
    pub async fn shutdown(&self, timeout: Duration) -> bool {
        self.stop.cancel();
        // All permits are free once no connection is left.
        let all = self.permits.acquire_many(self.connections_max);
        tokio::time::timeout(timeout, all).await.is_ok()
    }
}

async fn accept<F>(listener: TcpListener, permits: Arc<Semaphore>, serve: impl Fn(TcpStream, SocketAddr) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    loop {
        let permit = permits.clone().acquire_owned().await.expect("the semaphore is never closed");
        let (io, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let _best_effort = configure_socket(&io);
        let serving = serve(io, peer);
        tokio::spawn(async move {
            serving.await;
            drop(permit);
        });
    }
}

type BoxError = Box<dyn Error + Send + Sync>;

/// Serves HTTP on one connection until it ends.
///
/// The connection fails if the peer does not identify its HTTP version within 30 seconds, or reads nothing for 5 minutes. After
/// `stop` is cancelled, it finishes the responses in progress and closes.
pub async fn serve<I, S, B>(builder: &Builder<TokioExecutor>, io: I, service: S, peer: SocketAddr, stop: &CancellationToken)
where
    I: AsyncRead + AsyncWrite + Unpin + 'static,
    S: Service<Request<Incoming>, Response = Response<B>>,
    S::Future: 'static,
    S::Error: Into<BoxError>,
    B: Body + 'static,
    B::Error: Into<BoxError>,
    TokioExecutor: Http2ServerConnExec<S::Future, B>,
{
    let connection = builder.serve_connection(TokioIo::new(TimeoutStream::new(io, PREFACE_TIMEOUT)), service);
    tokio::pin!(connection);
    let served = tokio::select! {
        served = connection.as_mut() => served,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%peer, error = %error, "connection ended");
    }
}

/// The HTTP/2 connection preface. None of hyper's timeouts run until the whole preface or a different byte has arrived.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

type Timer = Pin<Box<Sleep>>;
type IoPoll<T> = Poll<io::Result<T>>;

/// A stream that fails if its peer is too slow to send the preface or to read.
struct TimeoutStream<I> {
    io: I,
    timeout: Duration,
    /// The missing part of the preface, and its timer. `None` once the HTTP version is known.
    preface: Option<(&'static [u8], Timer)>,
    /// Runs while writes are blocked.
    write_timer: Option<Timer>,
}

impl<I> TimeoutStream<I> {
    fn new(io: I, timeout: Duration) -> TimeoutStream<I> {
        TimeoutStream {
            io,
            timeout,
            preface: Some((PREFACE, Box::pin(tokio::time::sleep(timeout)))),
            write_timer: None,
        }
    }

    fn written<T>(&mut self, cx: &mut Context<'_>, written: IoPoll<T>) -> IoPoll<T> {
        if written.is_ready() {
            self.write_timer = None;
            return written;
        }
        let timeout = self.timeout * WRITE_TIMEOUT_FACTOR;
        poll_timeout(
            self.write_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout))),
            cx,
        )
    }
}

fn poll_timeout<T>(timer: &mut Timer, cx: &mut Context<'_>) -> IoPoll<T> {
    ready!(timer.as_mut().poll(cx));
    Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
}

impl<I: AsyncRead + Unpin> AsyncRead for TimeoutStream<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> IoPoll<()> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if let Some((left, timer)) = &mut self.preface {
            if read.is_pending() {
                return poll_timeout(timer, cx);
            }
            match left.strip_prefix(&buf.filled()[before..]) {
                Some(rest) if !rest.is_empty() => *left = rest,
                _ => self.preface = None,
            }
        }
        read
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for TimeoutStream<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> IoPoll<usize> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.written(cx, written)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> IoPoll<usize> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, parts);
        self.written(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> IoPoll<()> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.written(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> IoPoll<()> {
        let ended = Pin::new(&mut self.io).poll_shutdown(cx);
        self.written(cx, ended)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const NO_TIME: Duration = Duration::ZERO;

    #[tokio::test]
    async fn missing_preface_times_out() {
        for sent in [&b""[..], b"PRI * HTTP/2.0\r\n"] {
            let (mut peer, io) = tokio::io::duplex(100);
            peer.write_all(sent).await.expect("fits");
            let mut read = Vec::new();
            let ended = TimeoutStream::new(io, NO_TIME).read_to_end(&mut read).await;
            assert_eq!(ended.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
            assert_eq!(read, sent);
        }
        for sent in [&b"GET"[..], PREFACE] {
            let (mut peer, io) = tokio::io::duplex(100);
            let mut io = TimeoutStream::new(io, NO_TIME);
            peer.write_all(sent).await.expect("fits");
            io.read_exact(&mut vec![0; sent.len()]).await.expect("reads");
            assert!(io.preface.is_none(), "hyper's timeouts apply from here on");
        }
    }

    #[tokio::test]
    async fn blocked_write_times_out() {
        let (mut peer, io) = tokio::io::duplex(3);
        let mut io = TimeoutStream::new(io, NO_TIME);
        io.write_all(b"abc").await.expect("fits");
        peer.read_exact(&mut [0; 3]).await.expect("reads");
        let ended = io.write_all(b"abcdef").await;
        assert_eq!(ended.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
    }
}
