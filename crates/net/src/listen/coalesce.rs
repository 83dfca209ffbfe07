//! Joins the frames of large HTTP/2 responses into fewer writes.
//!
//! `h2` writes and flushes each frame by itself, and most clients limit frames to 16 KiB. [`Coalesced`] holds full frames
//! back, and ignores their flushes. Its owner calls [`Coalesced::poll_drain`] whenever it has polled the protocol, so nothing
//! waits for later data. Small responses are not copied.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const FRAME_BYTES: usize = 16 << 10;
const HELD_BYTES_MAX: usize = 256 << 10;

/// Both handles belong to one task, so the lock is never contended.
pub struct Coalesced<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    io: T,
    held: BytesMut,
    is_flush_deferred: bool,
}

impl<T: AsyncWrite + Unpin> Coalesced<T> {
    /// Returns a handle for the protocol and one for the owner.
    pub fn pair(io: T) -> (Coalesced<T>, Coalesced<T>) {
        let state = Arc::new(Mutex::new(State {
            io,
            held: BytesMut::new(),
            is_flush_deferred: false,
        }));
        (Coalesced(state.clone()), Coalesced(state))
    }

    /// Sends what was held back, and frees the buffer.
    pub fn poll_drain(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.0.lock();
        if state.is_flush_deferred {
            ready!(state.poll_write_held(cx))?;
            ready!(Pin::new(&mut state.io).poll_flush(cx))?;
            (state.held, state.is_flush_deferred) = (BytesMut::new(), false);
        }
        assert!(state.held.is_empty(), "no frame waits for later data");
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> State<T> {
    fn poll_write_held(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.held.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Coalesced<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().io).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Coalesced<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let state = &mut *self.0.lock();
        let bytes: usize = bufs.iter().map(|buf| buf.len()).sum();
        if state.held.len() + bytes > HELD_BYTES_MAX {
            ready!(state.poll_write_held(cx))?;
        }
        if state.held.is_empty() {
            if !(FRAME_BYTES..HELD_BYTES_MAX / 2).contains(&bytes) {
                return Pin::new(&mut state.io).poll_write_vectored(cx, bufs);
            }
            state.held.reserve(HELD_BYTES_MAX);
        }
        bufs.iter().for_each(|buf| state.held.extend_from_slice(buf));
        assert!(state.held.len() <= HELD_BYTES_MAX, "the held frames are bounded");
        state.is_flush_deferred = true;
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.0.lock();
        if state.is_flush_deferred {
            Poll::Ready(Ok(()))
        } else {
            Pin::new(&mut state.io).poll_flush(cx)
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.0.lock().io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn writes_of_all_sizes_arrive_in_order_through_a_narrow_pipe() {
        let sizes = [5, FRAME_BYTES, 9, 2 * HELD_BYTES_MAX, 7]
            .into_iter()
            .chain([FRAME_BYTES + 9; 40]);
        let writes: Vec<Vec<u8>> = sizes.zip(0..).map(|(size, byte)| vec![byte; size]).collect();
        let (near, mut far) = tokio::io::duplex(5000);
        let (mut protocol, owner) = Coalesced::pair(near);
        let send = async {
            for write in &writes {
                protocol.write_all(write).await?;
                protocol.flush().await?;
            }
            assert!((1..=HELD_BYTES_MAX).contains(&owner.0.lock().held.len()));
            std::future::poll_fn(|cx| owner.poll_drain(cx)).await
        };
        let mut received = vec![0; writes.concat().len()];
        tokio::try_join!(send, far.read_exact(&mut received)).unwrap();
        assert!(received == writes.concat());
    }
}
