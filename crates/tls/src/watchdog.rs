//! [`Watchdog`]: breaks a connection that makes no progress.
//!
//! A timeout on HTTP/2's ping cannot tell a dead connection from a slow one, because the ping and its acknowledgement wait behind
//! all data that was sent before them. Here, a ping only makes an idle peer say something. The connection lives while any bytes
//! arrive, or while a full send buffer drains.
//!
//! A port forward accepts an upload long before it delivers it. Ferrite's listeners therefore send receipts meanwhile
//! (`net::listen::receipts`).

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// When a connection counts as dead.
#[derive(Clone, Copy, Debug)]
pub struct Liveness {
    /// The protocol must send a ping after this much silence, even without an open request.
    pub ping_after: Duration,
    /// How much longer the silence may last.
    pub timeout: Duration,
}

/// Counts the bytes of a channel's connections.
#[derive(Debug, Default)]
pub struct Traffic {
    pub read: AtomicU64,
    pub written: AtomicU64,
}

/// Wraps a connection that one task both reads and writes.
pub struct Watchdog<T> {
    io: T,
    timer: Option<Timer>,
    traffic: Option<Arc<Traffic>>,
}

struct Timer {
    liveness: Liveness,
    last_progress: Instant,
    /// The timeout starts only once the ping is due and the task runs, so a process that was suspended still asks its peer.
    is_ping_due: bool,
    is_write_blocked: bool,
    /// Not reset on progress, which would take a lock for each message.
    sleep: Pin<Box<Sleep>>,
}

impl Liveness {
    /// The value for hyper's own ping timeout, which cannot be turned off.
    pub const NO_PING_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
}

impl<T> Watchdog<T> {
    /// Without `liveness`, it never breaks the connection.
    pub fn new(io: T, liveness: Option<Liveness>) -> Watchdog<T> {
        let timer = liveness.map(|liveness| Timer {
            liveness,
            last_progress: Instant::now(),
            is_ping_due: false,
            is_write_blocked: false,
            sleep: Box::pin(tokio::time::sleep(liveness.ping_after)),
        });
        let traffic = None;
        Watchdog { io, timer, traffic }
    }

    pub(crate) fn counting(self, traffic: Option<Arc<Traffic>>) -> Watchdog<T> {
        Watchdog { traffic, ..self }
    }

    fn on_write(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let (Some(traffic), Poll::Ready(Ok(bytes))) = (&self.traffic, &written) {
            traffic.written.fetch_add(*bytes as u64, Ordering::Relaxed);
        }
        let Some(timer) = &mut self.timer else { return written };
        let was_blocked = std::mem::replace(&mut timer.is_write_blocked, written.is_pending());
        if written.is_pending() {
            return timer.poll_expired(cx).map(Err);
        }
        if was_blocked {
            timer.on_progress();
        }
        written
    }
}

impl Timer {
    fn on_progress(&mut self) {
        self.last_progress = Instant::now();
        if std::mem::take(&mut self.is_ping_due) {
            self.sleep.as_mut().reset(self.last_progress + self.liveness.ping_after);
        }
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            ready!(self.sleep.as_mut().poll(cx));
            let now = Instant::now();
            if self.is_ping_due {
                let reason = format!("the connection made no progress for {:.1?}", now - self.last_progress);
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
            let ping = self.last_progress + self.liveness.ping_after;
            self.is_ping_due = ping <= now;
            let next = if self.is_ping_due { now + self.liveness.timeout } else { ping };
            self.sleep.as_mut().reset(next);
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Watchdog<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buffer);
        if let Some(traffic) = self.traffic.as_ref().filter(|_| read.is_ready()) {
            traffic
                .read
                .fetch_add((buffer.filled().len() - before) as u64, Ordering::Relaxed);
        }
        let Some(timer) = &mut self.timer else { return read };
        if read.is_pending() {
            return timer.poll_expired(cx).map(Err);
        }
        timer.on_progress();
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Watchdog<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.on_write(cx, written)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.on_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Lets the timer fire as if hours had passed, and returns true if the connection survives that.
    async fn survives_silence(near: &mut Watchdog<DuplexStream>) -> bool {
        let timer = near.timer.as_mut().unwrap();
        timer.last_progress -= 3 * HOUR;
        timer.sleep.as_mut().reset(Instant::now());
        timer.sleep.as_mut().await;
        let read = near.read_u8().now_or_never();
        read.map(|read| read.unwrap_err().kind()) != Some(io::ErrorKind::TimedOut)
    }

    #[tokio::test]
    async fn only_bytes_that_arrive_or_drain_are_progress() {
        let ((near, mut far), (ping_after, timeout)) = (tokio::io::duplex(1), (HOUR, HOUR));
        let mut near = Watchdog::new(near, Some(Liveness { ping_after, timeout }));
        assert!(survives_silence(&mut near).await, "the peer has not been asked yet");

        far.write_u8(1).await.unwrap();
        near.read_u8().await.unwrap();
        assert!(survives_silence(&mut near).await);

        near.write_u8(2).await.unwrap();
        assert!(near.write_u8(3).now_or_never().is_none());
        far.read_u8().await.unwrap();
        near.write_u8(3).await.unwrap();
        assert!(survives_silence(&mut near).await);

        far.read_u8().await.unwrap();
        near.write_u8(4).await.unwrap();
        assert!(
            !survives_silence(&mut near).await,
            "a buffer also takes bytes for a dead peer"
        );
    }
}
