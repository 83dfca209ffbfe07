//! A connection that has left the runtime, so that other threads can wait for its socket and its input wakes no network thread.

use std::io::{self, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};

use bytes::BytesMut;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::TcpStream;
use tokio_rustls::rustls::ServerConnection;
use tokio_rustls::server::TlsStream;

/// The most that one call reads from the socket.
const READ_BYTES: usize = 64 << 10;

/// The transport of an accepted connection.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Appends any buffered plaintext to `unread`.
    fn detach(self: Box<Self>, unread: &mut BytesMut) -> io::Result<Detached>;
}

/// A non-blocking socket, with its TLS session if it has one. It buffers no plaintext, so new input always makes it readable.
pub struct Detached {
    socket: std::net::TcpStream,
    tls: Option<ServerConnection>,
}

impl Stream for TcpStream {
    fn detach(self: Box<Self>, _: &mut BytesMut) -> io::Result<Detached> {
        let socket = (*self).into_std()?;
        Ok(Detached { socket, tls: None })
    }
}

impl Stream for TlsStream<TcpStream> {
    fn detach(self: Box<Self>, unread: &mut BytesMut) -> io::Result<Detached> {
        let (socket, mut tls) = (*self).into_inner();
        take_plaintext(&mut tls, unread)?;
        Ok(Detached {
            socket: socket.into_std()?,
            tls: Some(tls),
        })
    }
}

impl Stream for DuplexStream {
    fn detach(self: Box<Self>, _: &mut BytesMut) -> io::Result<Detached> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "a pipe has no socket"))
    }
}

impl Detached {
    /// Reads the socket once, and appends the plaintext to `into`. Returns true if more input is likely to wait. The end of the
    /// connection is an error, and bytes may have been appended before an error.
    pub fn receive(&mut self, into: &mut BytesMut) -> io::Result<bool> {
        let mut buffer = [MaybeUninit::<u8>::uninit(); READ_BYTES];
        // Unlike `read`, this does not add to the process's count of bytes read, which then covers only files.
        let received: &[u8] = match recv(&self.socket, &mut buffer, RecvFlags::empty()) {
            Ok(((received, _), _)) => received,
            Err(Errno::AGAIN | Errno::INTR) => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        if received.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match &mut self.tls {
            None => into.extend_from_slice(received),
            Some(tls) => decrypt(tls, received, into)?,
        }
        Ok(received.len() == READ_BYTES)
    }

    /// Sends a short message without waiting. It fails if that does not fit into the socket's buffer.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(tls) = &mut self.tls else {
            return self.socket.write_all(bytes);
        };
        tls.writer().write_all(bytes)?;
        while tls.wants_write() {
            if tls.write_tls(&mut self.socket)? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}

impl AsFd for Detached {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn decrypt(tls: &mut ServerConnection, mut records: &[u8], into: &mut BytesMut) -> io::Result<()> {
    while !records.is_empty() {
        // A session that the peer has closed takes no more.
        if tls.read_tls(&mut records)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        take_plaintext(tls, into)?;
    }
    Ok(())
}

fn take_plaintext(tls: &mut ServerConnection, into: &mut BytesMut) -> io::Result<()> {
    let state = tls.process_new_packets().map_err(io::Error::other)?;
    let start = into.len();
    into.resize(start + state.plaintext_bytes_to_read(), 0);
    tls.reader()
        .read_exact(&mut into[start..])
        .inspect_err(|_| into.truncate(start))
}
