//! Bytes in and out: streams with and without TLS, buffers that hold nothing while a connection is quiet.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use crate::out::Out;

/// Slices of one write.
const SLICES_MAX: usize = 64;

/// A connection that any thread may hold.
pub enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
    TlsServer(Box<tokio_rustls::server::TlsStream<TcpStream>>),
    TlsClient(Box<tokio_rustls::client::TlsStream<TcpStream>>),
}

impl Stream {
    /// Reads once.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tcp(stream) => Pin::new(stream).poll_read(cx, into),
            Stream::Unix(stream) => Pin::new(stream).poll_read(cx, into),
            Stream::TlsServer(stream) => Pin::new(stream.as_mut()).poll_read(cx, into),
            Stream::TlsClient(stream) => Pin::new(stream.as_mut()).poll_read(cx, into),
        }
    }

    /// Writes some of it.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        match self {
            Stream::Tcp(stream) => match parts {
                // The usual case; to send it costs the system less than a list of one.
                [only] => Pin::new(stream).poll_write(cx, only),
                _ => Pin::new(stream).poll_write_vectored(cx, parts),
            },
            Stream::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
            Stream::TlsServer(stream) => Pin::new(stream.as_mut()).poll_write_vectored(cx, parts),
            Stream::TlsClient(stream) => Pin::new(stream.as_mut()).poll_write_vectored(cx, parts),
        }
    }

    /// Writes until `out` is empty or the stream is full. Returns the number of bytes written.
    pub fn poll_drain(&mut self, cx: &mut Context<'_>, out: &mut Out) -> Poll<io::Result<usize>> {
        let mut total = 0;
        while !out.is_empty() {
            let written = match out.as_slice() {
                Some(all) => self.poll_write(cx, &[IoSlice::new(all)]),
                None => {
                    let mut slices = Vec::with_capacity(SLICES_MAX);
                    out.slices(SLICES_MAX, |slice| slices.push(IoSlice::new(slice)));
                    self.poll_write(cx, &slices)
                }
            };
            match written? {
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(written) => {
                    out.advance(written);
                    total += written;
                }
                // What was written before must not be forgotten; the stream wakes us.
                Poll::Pending if total > 0 => return Poll::Ready(Ok(total)),
                Poll::Pending => return Poll::Pending,
            }
        }
        self.poll_flush(cx).map_ok(|()| total)
    }

    /// Closes the sending side.
    pub fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::TlsServer(stream) => Pin::new(stream.as_mut()).poll_shutdown(cx),
            Stream::TlsClient(stream) => Pin::new(stream.as_mut()).poll_shutdown(cx),
        }
    }

    /// Reads and drops all input. Ready at the end of the input, or if the connection fails.
    pub fn poll_discard(&mut self, cx: &mut Context<'_>, scratch: &mut [u8]) -> Poll<()> {
        loop {
            let mut into = ReadBuf::new(scratch);
            if ready!(self.poll_read(cx, &mut into)).is_err() || into.filled().is_empty() {
                return Poll::Ready(());
            }
        }
    }

    /// Hands on what it holds back.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            // A socket holds nothing back.
            Stream::Tcp(_) | Stream::Unix(_) => Poll::Ready(Ok(())),
            Stream::TlsServer(stream) => Pin::new(stream.as_mut()).poll_flush(cx),
            Stream::TlsClient(stream) => Pin::new(stream.as_mut()).poll_flush(cx),
        }
    }
}

/// Room for one read, shared by all connections of a thread.
pub const SCRATCH: usize = 64 * 1024;

/// What was read and not yet understood: empty between requests, so a quiet connection holds no buffer.
#[derive(Default)]
pub struct In {
    own: BytesMut,
    /// Nothing can be understood before so many bytes are there.
    wanted: usize,
}

/// What a reader made of the front of its bytes.
pub enum Step {
    /// Understood, so many bytes.
    Took(usize),
    /// Not whole; asks again with so many bytes.
    More(usize),
    /// Could go on, but must not now.
    Pause,
}

/// How a round of reading ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Round {
    /// Everything that is there was understood; read on.
    Again,
    /// The reader asked for a pause; call again when it is over.
    Paused,
    /// The other side is done.
    End,
}

/// Bytes that a frame which is not whole gets at least of what comes next. It may not know yet how many it wants.
const MORE_MIN: usize = 128;
/// Room that is made for such a frame beyond what is there, at most: who announces a large one must send it first.
const AHEAD_MAX: usize = 16 * 1024;

impl In {
    /// The input that is buffered but not processed yet.
    pub fn buffered(&self) -> &[u8] {
        &self.own
    }

    /// Shows what is held from before to `step`, then, if that pauses nowhere, reads once and shows that. Returns the bytes that were read.
    pub fn poll_round<E: From<io::Error>>(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        scratch: &mut [u8],
        mut step: impl FnMut(&[u8]) -> Result<Step, E>,
    ) -> Poll<Result<(Round, usize), E>> {
        if !self.own.is_empty() && self.show(&[], &mut step)? == Round::Paused {
            return Poll::Ready(Ok((Round::Paused, 0)));
        }
        let mut into = ReadBuf::new(scratch);
        ready!(stream.poll_read(cx, &mut into))?;
        Poll::Ready(match into.filled() {
            [] => Ok((Round::End, 0)),
            bytes => Ok((self.show(bytes, &mut step)?, bytes.len())),
        })
    }

    /// Reads on, up to so many bytes, although nothing may be understood now; ready when the other side is done.
    pub fn poll_end(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        scratch: &mut [u8],
        bytes_max: usize,
    ) -> Poll<io::Result<()>> {
        while self.own.len() < bytes_max {
            let mut into = ReadBuf::new(scratch);
            ready!(stream.poll_read(cx, &mut into))?;
            match into.filled() {
                [] => return Poll::Ready(Ok(())),
                bytes => self.own.extend_from_slice(bytes),
            }
        }
        Poll::Pending
    }

    /// Shows `step` what is held and `bytes` behind it, and holds what is left. Only frames that began earlier are copied together; the others
    /// are understood where they lie.
    fn show<E>(&mut self, bytes: &[u8], step: &mut impl FnMut(&[u8]) -> Result<Step, E>) -> Result<Round, E> {
        // So many of `bytes` were put behind what was held.
        let mut copied = 0;
        while self.own.len() > copied {
            let rest = bytes.get(copied..).unwrap_or_default();
            if self.own.len() < self.wanted {
                if rest.is_empty() {
                    return Ok(Round::Again);
                }
                let more = (self.wanted - self.own.len()).max(copied).max(MORE_MIN);
                let more = rest.get(..more).unwrap_or(rest);
                self.own.extend_from_slice(more);
                copied += more.len();
                continue;
            }
            self.wanted = 0;
            match step(&self.own)? {
                Step::Took(took) => self.own.advance(took),
                Step::More(wanted) => self.wanted = wanted.max(self.own.len() + 1),
                Step::Pause => {
                    self.own.extend_from_slice(rest);
                    return Ok(Round::Paused);
                }
            }
        }
        let mut rest = bytes.get(copied - self.own.len()..).unwrap_or_default();
        self.own = BytesMut::new();
        while !rest.is_empty() {
            match step(rest)? {
                Step::Took(took) => rest = rest.get(took..).unwrap_or_default(),
                Step::More(wanted) => {
                    self.keep(rest, wanted);
                    break;
                }
                Step::Pause => {
                    self.keep(rest, 0);
                    return Ok(Round::Paused);
                }
            }
        }
        Ok(Round::Again)
    }

    fn keep(&mut self, rest: &[u8], wanted: usize) {
        self.wanted = wanted;
        let missing = wanted.saturating_sub(rest.len());
        self.own.reserve(rest.len() + missing.clamp(MORE_MIN, AHEAD_MAX));
        self.own.extend_from_slice(rest);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use tokio::net::TcpListener;

    use super::*;

    /// Both ends of a connection by TLS, the server's first.
    async fn by_tls() -> (Stream, Stream) {
        let made = rcgen::generate_simple_self_signed(["localhost".into()]).expect("makes");
        let certificate = made.cert.der().clone();
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.clone()).expect("is one");
        let provider = || Arc::new(rustls::crypto::ring::default_provider());
        let server = rustls::ServerConfig::builder_with_provider(provider());
        let server = server
            .with_safe_default_protocol_versions()
            .expect("has some")
            .with_no_client_auth();
        let server = server.with_single_cert(vec![certificate], key).expect("fit together");
        let client = rustls::ClientConfig::builder_with_provider(provider());
        let client = client.with_safe_default_protocol_versions().expect("has some");
        let client = client.with_root_certificates(roots).with_no_client_auth();
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
        let connected = TcpStream::connect(listener.local_addr().expect("has an address"));
        let (connected, accepted) = tokio::join!(connected, listener.accept());
        let connecting = tokio_rustls::TlsConnector::from(Arc::new(client));
        let accepting = tokio_rustls::TlsAcceptor::from(Arc::new(server));
        let (client, server) = tokio::join!(
            connecting.connect("localhost".try_into().expect("is a name"), connected.expect("connects")),
            accepting.accept(accepted.expect("accepts").0),
        );
        let (client, server) = (client.expect("shakes hands"), server.expect("shakes hands"));
        (Stream::TlsServer(Box::new(server)), Stream::TlsClient(Box::new(client)))
    }

    #[tokio::test]
    async fn what_tls_holds_back_is_not_sent_yet() {
        let (mut server, mut client) = by_tls().await;
        let mut total = 0;
        let part = [IoSlice::new(&[7; 10_000])];
        while let Poll::Ready(written) = poll_fn(|cx| Poll::Ready(server.poll_write(cx, &part))).await {
            total += written.expect("writes");
        }
        assert!(poll_fn(|cx| Poll::Ready(server.poll_flush(cx))).await.is_pending());
        let mut room = vec![0; 100_000];
        let reading = async {
            while total > 0 {
                let mut into = ReadBuf::new(&mut room);
                poll_fn(|cx| client.poll_read(cx, &mut into)).await.expect("reads");
                total -= into.filled().len();
            }
        };
        let sending = async {
            poll_fn(|cx| server.poll_flush(cx)).await.expect("flushes");
            drop(server);
        };
        tokio::join!(reading, sending);
    }

    /// Frames that tell their length in their first two bytes, cut into reads of every size, with a pause before every third.
    #[test]
    fn frames_are_shown_whole_and_once_and_only_those_that_were_cut_are_copied() {
        let frame = |len: u16| [&len.to_be_bytes()[..], &vec![len as u8; usize::from(len) - 2]].concat();
        let frames = [2, 700, 3, 3, 129, 2000, 40, 40, 40, 300, 2].map(frame);
        let stream = frames.concat();
        for (size, pauses) in (1..=stream.len()).flat_map(|size| [(size, false), (size, true)]) {
            let (mut inbox, mut found, mut copies, mut steps) = (In::default(), Vec::new(), 0, 0);
            let mut step = |bytes: &[u8]| {
                let len = bytes.first_chunk().map_or(2, |len| usize::from(u16::from_be_bytes(*len)));
                let Some(frame) = bytes.get(..len) else {
                    return Ok::<_, ()>(Step::More(len));
                };
                steps += 1;
                if pauses && steps % 3 == 0 {
                    return Ok(Step::Pause);
                }
                copies += usize::from(!stream.as_ptr_range().contains(&bytes.as_ptr()));
                found.push(frame.to_vec());
                Ok(Step::Took(len))
            };
            for read in stream.chunks(size) {
                let mut round = inbox.show(read, &mut step);
                while round == Ok(Round::Paused) {
                    round = inbox.show(&[], &mut step);
                }
            }
            assert_eq!(found, frames, "reads of {size}");
            assert!(
                pauses || copies < stream.chunks(size).len(),
                "{copies} copies in reads of {size}"
            );
            assert_eq!(inbox.own.capacity(), 0, "a quiet connection holds no buffer");
        }
    }
}
