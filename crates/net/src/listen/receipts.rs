//! [`Receipts`]: shows a gRPC client that its upload is arriving.
//!
//! On a slow link, the client's ping waits behind its own request, and the server has nothing to say until that is complete. The
//! client would take the silence for a dead connection, and send the request again. The server therefore answers long stretches of
//! input with an empty frame of an unassigned type, which HTTP/2 requires clients to ignore. It counts as progress for
//! [`tls::Watchdog`], and for the keepalive of gRPC's Go client.
//!
//! Other connections get none, because Go's `net/http` logs each unknown frame. `h2` flushes after it has read, and only after whole
//! frames, so a flush is the place to add one.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base::MonoTime;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub const RECEIPT: &[u8] = &[0, 0, 0, 0xfe, 0, 0, 0, 0, 0];
/// A receipt follows this many bytes without any response, so small requests cause none.
const UNANSWERED_BYTES_MAX: usize = 8 << 10;
const INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Wraps the connection below an HTTP server.
pub struct Receipts<T> {
    io: T,
    /// Set at the first RPC over HTTP/2.
    is_grpc: Arc<AtomicBool>,
    unanswered_bytes: usize,
    not_before: MonoTime,
    /// The rest of a receipt, which must precede any other frame.
    unsent: &'static [u8],
}

impl<T: AsyncWrite + Unpin> Receipts<T> {
    pub fn new(io: T, is_grpc: Arc<AtomicBool>) -> Receipts<T> {
        Receipts {
            io,
            is_grpc,
            unanswered_bytes: 0,
            not_before: MonoTime::default(),
            unsent: &[],
        }
    }

    fn is_due(&self) -> bool {
        self.unanswered_bytes >= UNANSWERED_BYTES_MAX
            && self.is_grpc.load(Ordering::Relaxed)
            && MonoTime::now() >= self.not_before
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent = &self.unsent[written..],
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Receipts<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        self.unanswered_bytes = self.unanswered_bytes.saturating_add(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Receipts<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        self.unanswered_bytes = 0;
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_due() && self.unsent.is_empty() {
            self.unsent = RECEIPT;
            self.unanswered_bytes = 0;
            self.not_before = MonoTime::now() + INTERVAL_MIN;
        }
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
