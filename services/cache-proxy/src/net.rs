//! Streams with and without TLS, and an input buffer that holds no memory while its connection is idle.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use crate::out::{LARGE_FRAME_MIN, OutBuffer};

/// The most slices in one vectored write.
const SLICES_MAX: usize = 64;

/// A TCP, Unix or TLS connection. It can be sent to any thread.
pub enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
    TlsServer(Box<tokio_rustls::server::TlsStream<TcpStream>>),
    TlsClient(Box<tokio_rustls::client::TlsStream<TcpStream>>),
    /// TCP in user space.
    #[cfg(feature = "dpdk")]
    Bypass(netstack::TcpStream),
}

impl Stream {
    /// Reads once.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tcp(stream) => Pin::new(stream).poll_read(cx, into),
            Stream::Unix(stream) => Pin::new(stream).poll_read(cx, into),
            Stream::TlsServer(stream) => Pin::new(stream.as_mut()).poll_read(cx, into),
            Stream::TlsClient(stream) => Pin::new(stream.as_mut()).poll_read(cx, into),
            #[cfg(feature = "dpdk")]
            Stream::Bypass(stream) => stream.poll_read(cx, into),
        }
    }

    /// Writes a prefix of `parts`.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        match self {
            Stream::Tcp(stream) => match parts {
                // The common case. A plain write is cheaper than a vectored write of one slice.
                [only] => Pin::new(stream).poll_write(cx, only),
                _ => Pin::new(stream).poll_write_vectored(cx, parts),
            },
            Stream::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
            Stream::TlsServer(stream) => Pin::new(stream.as_mut()).poll_write_vectored(cx, parts),
            Stream::TlsClient(stream) => Pin::new(stream.as_mut()).poll_write_vectored(cx, parts),
            #[cfg(feature = "dpdk")]
            Stream::Bypass(stream) => stream.poll_write(cx, parts),
        }
    }

    /// Writes as much as fits now, from any task, and returns that count. It writes nothing to a TLS stream, which would need the
    /// owner's waker. An error counts as 0 too, and recurs when the owner writes the rest.
    pub fn try_write(&self, bytes: &[u8]) -> usize {
        match self {
            Stream::Tcp(stream) => stream.try_write(bytes).unwrap_or(0),
            Stream::Unix(stream) => stream.try_write(bytes).unwrap_or(0),
            Stream::TlsServer(_) | Stream::TlsClient(_) => 0,
            #[cfg(feature = "dpdk")]
            Stream::Bypass(stream) => stream.try_write(bytes).unwrap_or(0),
        }
    }

    /// Writes until `out` is empty or the stream is full. Returns the number of bytes written, including those that `out`
    /// forwarded.
    pub fn poll_drain(&mut self, cx: &mut Context<'_>, out: &mut OutBuffer) -> Poll<io::Result<usize>> {
        let mut total = out.take_forwarded();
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
                // Report the bytes that were already written. The stream has registered the waker.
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
            #[cfg(feature = "dpdk")]
            Stream::Bypass(stream) => {
                stream.shutdown();
                Poll::Ready(Ok(()))
            }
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

    /// Flushes the data that TLS has buffered.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            // A plain socket has no buffer to flush.
            Stream::Tcp(_) | Stream::Unix(_) => Poll::Ready(Ok(())),
            Stream::TlsServer(stream) => Pin::new(stream.as_mut()).poll_flush(cx),
            Stream::TlsClient(stream) => Pin::new(stream.as_mut()).poll_flush(cx),
            #[cfg(feature = "dpdk")]
            Stream::Bypass(_) => Poll::Ready(Ok(())),
        }
    }
}

/// The size of the read buffer that all connections of a thread share.
pub const SCRATCH: usize = 512 * 1024;
/// The size of an ordinary read. The rest of the read buffer is for completing a large frame in place.
const READ_MAX: usize = 128 * 1024;

/// Input that was read but not yet parsed. It is empty between requests, so an idle connection holds no buffer.
#[derive(Default)]
pub struct InBuffer {
    buffer: BytesMut,
    /// The parser cannot continue until the buffer has this many bytes.
    needed: usize,
}

/// The result of one parser step.
pub enum Step {
    /// It consumed this many bytes.
    Consumed(usize),
    /// The frame is incomplete. Call again with at least this many bytes.
    More(usize),
    /// It could continue, but must wait.
    Pause,
}

/// How a round of reading ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Round {
    /// All complete frames were parsed. Read again.
    Again,
    /// The parser paused. Call again when it can continue.
    Paused,
    /// The peer closed the connection.
    End,
}

/// The fewest new bytes that are appended to an incomplete frame, whose length may not be known yet.
const MORE_MIN: usize = 128;
/// The capacity that is reserved ahead for an incomplete frame is at most this, or the size of the part that has arrived. A peer
/// cannot make the proxy allocate just by announcing a large frame.
const AHEAD_MAX: usize = 16 * 1024;

/// Where parsing stopped.
enum Parsed {
    Round(Round),
    /// The last `len` bytes of the new input start a frame that needs `needed` bytes. They have not been buffered.
    Partial {
        len: usize,
        needed: usize,
    },
}

impl InBuffer {
    /// The input that is buffered but not processed yet.
    pub fn buffered(&self) -> &[u8] {
        &self.buffer
    }

    /// Passes the buffered input to `step`. Unless that pauses, reads and passes the new input too. Also returns the bytes read.
    ///
    /// If the read ends inside a large frame whose rest has already arrived, another read completes the frame in `scratch`. That
    /// is cheaper than copying it to the buffer.
    pub fn poll_round<E: From<io::Error>>(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        scratch: &mut [u8],
        mut step: impl FnMut(&[u8]) -> Result<Step, E>,
    ) -> Poll<Result<(Round, usize), E>> {
        if !self.buffer.is_empty() && self.feed(&[], &mut step)? == Round::Paused {
            return Poll::Ready(Ok((Round::Paused, 0)));
        }
        let mut read = |into: &mut [u8]| {
            let mut into = ReadBuf::new(into);
            stream.poll_read(cx, &mut into).map_ok(|()| into.filled().len())
        };
        let (mut start, mut end) = (0, ready!(read(&mut scratch[..READ_MAX]))?);
        if end == 0 {
            return Poll::Ready(Ok((Round::End, 0)));
        }
        loop {
            let needed = match self.parse(&scratch[start..end], &mut step)? {
                Parsed::Round(round) => return Poll::Ready(Ok((round, end))),
                Parsed::Partial { len, needed } => {
                    start = end - len;
                    needed.max(len + 1)
                }
            };
            // The minimum avoids tiny reads for a large frame that consists of small elements.
            let limit = start.saturating_add(needed).max(end + LARGE_FRAME_MIN);
            if needed >= LARGE_FRAME_MIN
                && let Some(rest) = scratch.get_mut(end..limit)
                && let Poll::Ready(count) = read(rest)?
            {
                end += count;
            }
            if end - start < needed {
                self.keep(&scratch[start..end], needed);
                return Poll::Ready(Ok((Round::Again, end)));
            }
        }
    }

    /// Buffers up to `bytes_max` bytes without parsing them. Ready when the peer has closed the connection.
    pub fn poll_end(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        scratch: &mut [u8],
        bytes_max: usize,
    ) -> Poll<io::Result<()>> {
        while self.buffer.len() < bytes_max {
            let mut into = ReadBuf::new(&mut scratch[..READ_MAX]);
            ready!(stream.poll_read(cx, &mut into))?;
            match into.filled() {
                [] => return Poll::Ready(Ok(())),
                bytes => self.buffer.extend_from_slice(bytes),
            }
        }
        Poll::Pending
    }

    /// Like [`InBuffer::parse`], and buffers the remainder.
    fn feed<E>(&mut self, bytes: &[u8], step: &mut impl FnMut(&[u8]) -> Result<Step, E>) -> Result<Round, E> {
        Ok(match self.parse(bytes, step)? {
            Parsed::Round(round) => round,
            Parsed::Partial { len, needed } => {
                self.keep(&bytes[bytes.len() - len..], needed);
                Round::Again
            }
        })
    }

    /// Passes the buffered input followed by `bytes` to `step`. Only frames that began in an earlier read are copied. The others
    /// are parsed in place.
    fn parse<E>(&mut self, bytes: &[u8], step: &mut impl FnMut(&[u8]) -> Result<Step, E>) -> Result<Parsed, E> {
        // How much of `bytes` has been appended to the buffer.
        let mut copied = 0;
        while self.buffer.len() > copied {
            let rest = bytes.get(copied..).unwrap_or_default();
            if self.buffer.len() < self.needed {
                if rest.is_empty() {
                    return Ok(Parsed::Round(Round::Again));
                }
                let more = (self.needed - self.buffer.len()).max(copied).max(MORE_MIN);
                let more = rest.get(..more).unwrap_or(rest);
                self.buffer.extend_from_slice(more);
                copied += more.len();
                continue;
            }
            self.needed = 0;
            match step(&self.buffer)? {
                Step::Consumed(took) => self.buffer.advance(took),
                Step::More(needed) => self.needed = needed.max(self.buffer.len() + 1),
                Step::Pause => {
                    self.buffer.extend_from_slice(rest);
                    return Ok(Parsed::Round(Round::Paused));
                }
            }
        }
        let mut rest = bytes.get(copied - self.buffer.len()..).unwrap_or_default();
        self.buffer = BytesMut::new();
        while !rest.is_empty() {
            match step(rest)? {
                Step::Consumed(took) => rest = rest.get(took..).unwrap_or_default(),
                Step::More(needed) => return Ok(Parsed::Partial { len: rest.len(), needed }),
                Step::Pause => {
                    self.keep(rest, 0);
                    return Ok(Parsed::Round(Round::Paused));
                }
            }
        }
        Ok(Parsed::Round(Round::Again))
    }

    fn keep(&mut self, rest: &[u8], needed: usize) {
        self.needed = needed;
        let missing = needed.saturating_sub(rest.len());
        self.buffer
            .reserve(rest.len() + missing.clamp(MORE_MIN, AHEAD_MAX.max(rest.len())));
        self.buffer.extend_from_slice(rest);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the server and client ends of a TLS connection.
    async fn tls_pair() -> (Stream, Stream) {
        let made = rcgen::generate_simple_self_signed(["localhost".into()]).expect("makes");
        let certificate = made.cert.der().clone();
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.clone()).expect("is one");
        let server = rustls::ServerConfig::builder_with_provider(::tls::provider());
        let server = server
            .with_safe_default_protocol_versions()
            .expect("has some")
            .with_no_client_auth();
        let server = server.with_single_cert(vec![certificate], key).expect("fit together");
        let client = rustls::ClientConfig::builder_with_provider(::tls::provider());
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
        let (client, server) = (
            client.expect("completes the handshake"),
            server.expect("completes the handshake"),
        );
        (Stream::TlsServer(Box::new(server)), Stream::TlsClient(Box::new(client)))
    }

    #[tokio::test]
    async fn flush_is_pending_while_tls_has_buffered_data() {
        let (mut server, mut client) = tls_pair().await;
        let mut total = 0;
        let part = [IoSlice::new(&[7; 10_000])];
        while let Poll::Ready(written) = poll_fn(|cx| Poll::Ready(server.poll_write(cx, &part))).await {
            total += written.expect("writes");
        }
        assert!(poll_fn(|cx| Poll::Ready(server.poll_flush(cx))).await.is_pending());
        let mut received = vec![0; 100_000];
        let reading = async {
            while total > 0 {
                let mut into = ReadBuf::new(&mut received);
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

    /// Each frame starts with a four-byte length. A socket pair takes all frames of a case before the first read.
    #[tokio::test]
    async fn a_large_frame_that_has_arrived_is_completed_in_place() {
        let frame = |len: usize| [&(len as u32).to_be_bytes()[..], &vec![len as u8; len - 4]].concat();
        for (lens, copies_max) in [([100_000, 60_000, 8], 0), ([8, 140_000, 20_000], 0), ([131_000, 100, 8], 1)] {
            let (mut writer, reader) = UnixStream::pair().expect("connects");
            let frames = lens.map(frame);
            writer.write_all(&frames.concat()).await.expect("writes");
            drop(writer);
            let (mut stream, mut inbox, mut scratch) = (Stream::Unix(reader), InBuffer::default(), vec![0; SCRATCH]);
            let (in_place, mut found, mut copies) = (scratch.as_ptr_range(), Vec::new(), 0);
            let mut step = |bytes: &[u8]| {
                let len = bytes.first_chunk().map_or(4, |len| u32::from_be_bytes(*len) as usize);
                let Some(frame) = bytes.get(..len) else {
                    return Ok::<_, io::Error>(Step::More(len));
                };
                copies += usize::from(!in_place.contains(&bytes.as_ptr()));
                found.push(frame.to_vec());
                Ok(Step::Consumed(len))
            };
            let mut round = Round::Again;
            while round != Round::End {
                let polled = poll_fn(|cx| inbox.poll_round(cx, &mut stream, &mut scratch, &mut step));
                round = polled.await.expect("reads").0;
            }
            assert!(found == frames && copies <= copies_max, "{copies} copies of {lens:?}");
        }
    }

    /// Each frame starts with a two-byte length. The test uses every read size, with and without a pause before every third
    /// frame.
    #[test]
    fn frames_are_parsed_once_and_copied_only_if_split() {
        let frame = |len: u16| [&len.to_be_bytes()[..], &vec![len as u8; usize::from(len) - 2]].concat();
        let frames = [2, 700, 3, 3, 129, 2000, 40, 40, 40, 300, 2].map(frame);
        let stream = frames.concat();
        for (size, pauses) in (1..=stream.len()).flat_map(|size| [(size, false), (size, true)]) {
            let (mut inbox, mut found, mut copies, mut steps) = (InBuffer::default(), Vec::new(), 0, 0);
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
                Ok(Step::Consumed(len))
            };
            for read in stream.chunks(size) {
                let mut round = inbox.feed(read, &mut step);
                while round == Ok(Round::Paused) {
                    round = inbox.feed(&[], &mut step);
                }
            }
            assert_eq!(found, frames, "reads of {size}");
            assert!(
                pauses || copies < stream.chunks(size).len(),
                "{copies} copies in reads of {size}"
            );
            assert_eq!(inbox.buffer.capacity(), 0, "an idle connection holds no buffer");
        }
    }
}
