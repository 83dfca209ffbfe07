//! Where connections come in: a bounded number of them, each served in a task of its own, all ended in good order.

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

/// Wait after the system refused a connection for want of something.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a peer may take to say which HTTP it speaks.
const PATIENCE: Duration = Duration::from_secs(30);
/// How many times as long it may read nothing while an answer waits. The system tells of room only once a third of its
/// buffer is free, which takes a slow reader minutes.
const UNREAD: u32 = 10;

/// Listens at `address`, `IP:PORT`; where, in the end.
pub async fn listen(address: &str) -> anyhow::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("listen on {address}"))?;
    let address = listener.local_addr().context("read the address")?;
    Ok((listener, address))
}

/// What every connection wants. Small messages leave without waiting for the peer's delayed acknowledgement. After a
/// minute without a byte the system asks for a sign of life, and ends the connection where none comes: who is gone
/// without a word would keep its place for ever.
pub fn set_up(io: &TcpStream) -> io::Result<()> {
    io.set_nodelay(true)?;
    sockopt::set_socket_keepalive(io, true)?;
    sockopt::set_tcp_keepidle(io, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(io, Duration::from_secs(10))?;
    sockopt::set_tcp_keepcnt(io, 6)?;
    Ok(())
}

/// The connections of one listener.
pub struct Door {
    /// Bounds them; more wait in the system's queue.
    places: Arc<Semaphore>,
    places_max: u32,
    stop: CancellationToken,
}

impl Door {
    /// Accepts up to `places_max` connections at once in the background until `stop`, and hands each to `serve`.
    pub fn open<F>(
        listener: TcpListener,
        places_max: usize,
        stop: &CancellationToken,
        serve: impl Fn(TcpStream, SocketAddr) -> F + Send + 'static,
    ) -> Door
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let door = Door {
            places: Arc::new(Semaphore::new(places_max)),
            places_max: u32::try_from(places_max).expect("a configuration allows far fewer connections"),
            stop: stop.clone(),
        };
        let accepting = accept(listener, door.places.clone(), serve);
        tokio::spawn(stop.clone().run_until_cancelled_owned(accepting));
        door
    }

    /// Accepts no more and waits until all connections have ended, which [`serve`] sees to; false if that takes longer than `patience`.
    pub async fn close(&self, patience: Duration) -> bool {
        self.stop.cancel();
        // All places are free once no connection is left.
        let all = self.places.acquire_many(self.places_max);
        tokio::time::timeout(patience, all).await.is_ok()
    }
}

async fn accept<F>(listener: TcpListener, places: Arc<Semaphore>, serve: impl Fn(TcpStream, SocketAddr) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    loop {
        let place = places.clone().acquire_owned().await.expect("the semaphore is never closed");
        let (io, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let _best_effort = set_up(&io);
        let serving = serve(io, peer);
        tokio::spawn(async move {
            serving.await;
            drop(place);
        });
    }
}

type BoxError = Box<dyn Error + Send + Sync>;

/// Serves HTTP on one connection until it ends, or its peer says nothing at first for half a minute or reads nothing for five.
/// After `stop` it ends with the answers that were begun.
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
    let connection = builder.serve_connection(TokioIo::new(Patient::new(io, PATIENCE)), service);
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

/// What a connection of HTTP/2 begins with. Until that much or something else has come, no time-out of hyper's runs.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

type Timer = Pin<Box<Sleep>>;
type Done<T> = Poll<io::Result<T>>;

/// A connection that fails once its peer lets it wait for too long.
struct Patient<I> {
    io: I,
    patience: Duration,
    /// What has not come of the preface; none once it is clear which HTTP this is.
    unclear: Option<(&'static [u8], Timer)>,
    /// Runs while nothing can be written.
    stuck: Option<Timer>,
}

impl<I> Patient<I> {
    fn new(io: I, patience: Duration) -> Patient<I> {
        Patient {
            io,
            patience,
            unclear: Some((PREFACE, Box::pin(tokio::time::sleep(patience)))),
            stuck: None,
        }
    }

    fn written<T>(&mut self, cx: &mut Context<'_>, written: Done<T>) -> Done<T> {
        if written.is_ready() {
            self.stuck = None;
            return written;
        }
        let patience = self.patience * UNREAD;
        late(self.stuck.get_or_insert_with(|| Box::pin(tokio::time::sleep(patience))), cx)
    }
}

fn late<T>(timer: &mut Timer, cx: &mut Context<'_>) -> Done<T> {
    ready!(timer.as_mut().poll(cx));
    Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
}

impl<I: AsyncRead + Unpin> AsyncRead for Patient<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Done<()> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if let Some((left, timer)) = &mut self.unclear {
            if read.is_pending() {
                return late(timer, cx);
            }
            match left.strip_prefix(&buf.filled()[before..]) {
                Some(rest) if !rest.is_empty() => *left = rest,
                _ => self.unclear = None,
            }
        }
        read
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Patient<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Done<usize> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.written(cx, written)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Done<usize> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, parts);
        self.written(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Done<()> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.written(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Done<()> {
        let ended = Pin::new(&mut self.io).poll_shutdown(cx);
        self.written(cx, ended)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const AT_ONCE: Duration = Duration::ZERO;

    #[tokio::test]
    async fn a_peer_that_does_not_say_what_it_speaks_is_left() {
        for said in [&b""[..], b"PRI * HTTP/2.0\r\n"] {
            let (mut peer, io) = tokio::io::duplex(100);
            peer.write_all(said).await.expect("fits");
            let mut read = Vec::new();
            let ended = Patient::new(io, AT_ONCE).read_to_end(&mut read).await;
            assert_eq!(ended.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
            assert_eq!(read, said);
        }
        for said in [&b"GET"[..], PREFACE] {
            let (mut peer, io) = tokio::io::duplex(100);
            let mut io = Patient::new(io, AT_ONCE);
            peer.write_all(said).await.expect("fits");
            io.read_exact(&mut vec![0; said.len()]).await.expect("has come");
            assert!(io.unclear.is_none(), "others look after it from here");
        }
    }

    #[tokio::test]
    async fn a_peer_that_reads_nothing_is_left() {
        let (mut peer, io) = tokio::io::duplex(3);
        let mut io = Patient::new(io, AT_ONCE);
        io.write_all(b"abc").await.expect("fits");
        peer.read_exact(&mut [0; 3]).await.expect("has come");
        let ended = io.write_all(b"abcdef").await;
        assert_eq!(ended.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
    }
}
