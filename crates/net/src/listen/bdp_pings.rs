//! [`BdpPings`]: keeps gRPC's Go clients from sending a ping for every small response.
//!
//! # Problem
//!
//! Such a client sizes its receive window from the bandwidth-delay product (BDP). To measure that, it sends a ping whenever it
//! receives data and has no ping outstanding. On a stream of small responses, such as PD's timestamps, every response thus causes
//! a second wake-up, read and write on both sides.
//!
//! # Rule
//!
//! The acknowledgement of that ping is sent with the first write after [`HOLD`], or before [`HOLD_BYTES`] would overtake it. An
//! idle connection sends it with its keepalive ping. Other pings are acknowledged at once. So is this one for [`PAUSE`] after a
//! write of [`LARGE_WRITE_BYTES`].
//!
//! # Why it is safe
//!
//! The client has no timeout for this ping. It enlarges its window only if two thirds of it arrive before the acknowledgement.
//! The smallest window has 64 KiB, so a connection that needs a larger one gets its acknowledgements in time.
//!
//! The client also requires a sample with the highest bandwidth so far, and a held acknowledgement inflates its average
//! round-trip time. One that is held between two large responses would thus keep the window small. [`PAUSE`] prevents that.
//!
//! `h2` flushes only after whole frames. So the first write after a flush starts with a frame, and one can be added or removed
//! there.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base::MonoTime;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A PING frame with the ACK flag, and the payload of grpc-go's BDP estimator.
const ACK: &[u8] = &[0, 0, 8, 6, 1, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];
const HOLD: Duration = Duration::from_millis(100);
const HOLD_BYTES: usize = 16 << 10;
/// Below the smallest frame limit, so that a large response always has such a write.
const LARGE_WRITE_BYTES: usize = 8 << 10;
const PAUSE: Duration = Duration::from_secs(60);

/// Wraps the connection below an HTTP server.
pub struct BdpPings<T> {
    io: T,
    /// Any other protocol passes unchanged.
    is_http2: bool,
    /// Whether the next write starts with a frame.
    is_between_frames: bool,
    /// The part of the acknowledgement that has not been sent.
    held: &'static [u8],
    due: MonoTime,
    /// The bytes that have overtaken it.
    sent_bytes: usize,
    /// No acknowledgement is held before this time.
    paused_until: MonoTime,
}

impl<T: AsyncWrite + Unpin> BdpPings<T> {
    pub fn new(io: T, is_http2: bool) -> BdpPings<T> {
        BdpPings {
            io,
            is_http2,
            is_between_frames: false,
            held: &[],
            due: MonoTime::default(),
            sent_bytes: 0,
            paused_until: MonoTime::default(),
        }
    }

    /// Sends the held acknowledgement if it must precede a write of `bytes` bytes.
    fn poll_release(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<io::Result<()>> {
        if self.sent_bytes.saturating_add(bytes) >= HOLD_BYTES {
            self.due = MonoTime::default();
        }
        while !self.held.is_empty() && MonoTime::now() >= self.due {
            match ready!(Pin::new(&mut self.io).poll_write(cx, self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.held = &self.held[written..],
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for BdpPings<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for BdpPings<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let bytes: usize = bufs.iter().map(|buf| buf.len()).sum();
        if bytes >= LARGE_WRITE_BYTES {
            self.paused_until = MonoTime::now() + PAUSE;
        }
        if self.is_between_frames && !self.held.is_empty() {
            ready!(self.poll_release(cx, bytes))?;
        }
        let is_ack = self.is_between_frames && matches!(bufs, [only] if **only == *ACK);
        if is_ack && self.held.is_empty() && MonoTime::now() >= self.paused_until {
            self.held = ACK;
            self.due = MonoTime::now() + HOLD;
            self.sent_bytes = 0;
            return Poll::Ready(Ok(ACK.len()));
        }
        self.is_between_frames = false;
        let written = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, bufs))?;
        self.sent_bytes = self.sent_bytes.saturating_add(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_between_frames = self.is_http2;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    /// Runs `send` on a pipe that is narrower than a ping, and returns what arrives.
    async fn received(is_http2: bool, send: impl AsyncFnOnce(&mut BdpPings<DuplexStream>)) -> Vec<u8> {
        let (near, mut far) = tokio::io::duplex(10);
        let sent = async move {
            let mut connection = BdpPings::new(near, is_http2);
            connection.flush().await.unwrap();
            send(&mut connection).await;
        };
        let mut received = Vec::new();
        let ((), read) = tokio::join!(sent, far.read_to_end(&mut received));
        read.unwrap();
        received
    }

    async fn send_frames(connection: &mut BdpPings<DuplexStream>, frames: &[u8]) {
        connection.write_all(frames).await.unwrap();
        connection.flush().await.unwrap();
    }

    #[tokio::test]
    async fn the_acknowledgement_waits_for_its_time_or_for_much_data() {
        let (large, never) = (vec![7; HOLD_BYTES], MonoTime(u64::MAX));
        for (due, next) in [(never, &large[..]), (MonoTime::now(), &b"small"[..])] {
            let arrived = received(true, async |connection| {
                send_frames(connection, ACK).await;
                connection.due = never;
                send_frames(connection, b"first").await;
                connection.due = due;
                send_frames(connection, next).await;
            });
            assert!(arrived.await == [&b"first"[..], ACK, next].concat());
        }
    }

    #[tokio::test]
    async fn no_acknowledgement_is_held_for_a_while_after_a_large_write() {
        let large = vec![7; LARGE_WRITE_BYTES];
        let arrived = received(true, async |connection| {
            send_frames(connection, &large).await;
            send_frames(connection, ACK).await;
            connection.paused_until = MonoTime::now();
            send_frames(connection, ACK).await;
        });
        assert!(arrived.await == [&large[..], ACK].concat());
    }

    #[tokio::test]
    async fn the_same_bytes_within_a_frame_or_in_another_protocol_pass() {
        let within_frame = received(true, async |connection| {
            connection.write_all(b"header").await.unwrap();
            send_frames(connection, ACK).await;
        });
        assert_eq!(within_frame.await, [&b"header"[..], ACK].concat());
        assert_eq!(
            received(false, async |connection| send_frames(connection, ACK).await).await,
            ACK
        );
    }
}
