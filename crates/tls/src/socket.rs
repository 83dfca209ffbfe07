//! An outgoing TCP connection whose writes never raise SIGPIPE.
//!
//! The clients run inside programs that may not ignore that signal. The standard library suppresses it for plain writes, but its
//! vectored writes use `writev`, which takes no flags. HTTP/2 and TLS both use vectored writes.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

#[cfg(not(target_vendor = "apple"))]
const FLAGS: SendFlags = SendFlags::NOSIGNAL;
/// On these systems, tokio sets `SO_NOSIGPIPE` instead.
#[cfg(target_vendor = "apple")]
const FLAGS: SendFlags = SendFlags::empty();

/// The kernel's limit for the slices of one write.
const SLICES_MAX: usize = 1024;

pub(crate) struct Socket(pub TcpStream);

impl Socket {
    /// Makes the written bytes a measure of progress. The kernel would otherwise accept megabytes at once, and an upload would seem
    /// to stand still while they leave.
    pub fn limit_unsent(&self) {
        #[cfg(target_os = "linux")]
        let _best_effort = socket2::SockRef::from(&self.0).set_tcp_notsent_lowat(64 << 10);
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(self: Pin<&mut Self>, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let slices = &slices[..slices.len().min(SLICES_MAX)];
        let send = || Ok(sendmsg(&self.0, slices, &mut SendAncillaryBuffer::default(), FLAGS)?);
        loop {
            ready!(self.0.poll_write_ready(context))?;
            match self.0.try_io(Interest::WRITABLE, send) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return Poll::Ready(sent),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns whether a write after a shutdown raises SIGPIPE.
    async fn raises_sigpipe(mut stream: impl AsyncWrite + Unpin) -> bool {
        let mut signals = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::pipe()).expect("a handler");
        stream.shutdown().await.expect("shut down");
        let error = stream
            .write_vectored(&[IoSlice::new(b"late")])
            .await
            .expect_err("is shut down");
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
        let wait = std::time::Duration::from_millis(200);
        tokio::time::timeout(wait, signals.recv()).await.is_ok()
    }

    #[tokio::test]
    async fn vectored_write_to_a_broken_connection_raises_no_signal() {
        // The signal goes to the process, so a concurrent test could cause one too.
        if testkit::passed_alone() {
            return;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let tcp = TcpStream::connect(listener.local_addr().expect("an address")).await;
        assert!(!raises_sigpipe(Socket(tcp.expect("connect"))).await);
    }
}
