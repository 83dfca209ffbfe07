//! A socket without TLS that can send blob data with sendfile(2), over HTTP/1.
//!
//! hyper passes body chunks unchanged to vectored writes. A body that wants `sendfile` ([`Loans::lend`]) gives hyper a
//! placeholder of the same length, taken from a static buffer. [`Wire`] recognizes that buffer's address and sends the file range
//! instead.
//!
//! Any mismatch between placeholders and queued ranges closes the connection. So even if hyper changes how it buffers, a client
//! can get a truncated response but never wrong bytes.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use blob_store::{LOAN_MAX, Loan};
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::net::SendFlags;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use crate::metrics;

/// The buffer that placeholders point into. It is never sent.
static PLACEHOLDER: [u8; LOAN_MAX] = [0; LOAN_MAX];

fn is_placeholder(bytes: &[u8]) -> bool {
    PLACEHOLDER.as_ptr_range().contains(&bytes.as_ptr())
}

/// The unsent file ranges of one connection, in order. It holds at most what one response gives hyper before a flush.
#[derive(Clone, Default)]
pub struct Loans(Arc<Mutex<VecDeque<Lent>>>);

struct Lent {
    loan: Loan,
    /// This range ends the response.
    is_last: bool,
}

impl Loans {
    /// Queues `loan` and returns its placeholder for hyper. `is_last` is true if it ends the response.
    pub fn lend(&self, loan: Loan, is_last: bool) -> Bytes {
        let placeholder = Bytes::from_static(&PLACEHOLDER[..loan.left()]);
        self.0.lock().push_back(Lent { loan, is_last });
        placeholder
    }
}

/// A socket that replaces placeholders with the ranges in its [`Loans`].
pub struct Wire {
    socket: TcpStream,
    loans: Loans,
    /// `TCP_CORK` is set while more of the response follows. Every segment wakes the reader, so fewer are better.
    is_corked: bool,
}

impl Wire {
    pub fn new(socket: TcpStream) -> Wire {
        Wire {
            socket,
            loans: Loans::default(),
            is_corked: false,
        }
    }

    pub fn loans(&self) -> Loans {
        self.loans.clone()
    }

    /// Sends the next item.
    fn send(&mut self, cx: &mut Context<'_>, next: &Next<'_>) -> Poll<io::Result<usize>> {
        if let Next::Lent { is_last: false } = next {
            self.cork(true)?;
        }
        loop {
            ready!(self.socket.poll_write_ready(cx))?;
            let sent = self.socket.try_io(Interest::WRITABLE, || match next {
                // `MSG_MORE` puts the headers in the same segment as the start of the body.
                Next::Bytes(bytes) => Ok(rustix::net::send(&self.socket, bytes, SendFlags::MORE | SendFlags::NOSIGNAL)?),
                Next::Lent { .. } => self.send_range(),
            });
            match sent {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => return Poll::Ready(Err(error)),
                Ok(sent) => {
                    let is_end = matches!(next, Next::Lent { is_last: true }) && self.loans.0.lock().is_empty();
                    if is_end {
                        self.cork(false)?;
                    }
                    return Poll::Ready(Ok(sent));
                }
            }
        }
    }

    fn cork(&mut self, enabled: bool) -> io::Result<()> {
        if self.is_corked != enabled {
            rustix::net::sockopt::set_tcp_cork(&self.socket, enabled)?;
            self.is_corked = enabled;
        }
        Ok(())
    }

    fn send_range(&self) -> io::Result<usize> {
        let mut loans = self.loans.0.lock();
        let Lent { loan, .. } = loans.front_mut().ok_or_else(|| broken("no sendfile range is queued"))?;
        let sent = loan.send(&self.socket, loan.left())?;
        if loan.left() == 0 {
            loans.pop_front();
        }
        metrics::SENDFILE_BYTES.inc_by(sent as u64);
        Ok(sent)
    }

    /// Returns the first item in `slices`, or `None` if there is no placeholder and no queued range.
    fn next<'a>(&self, slices: &'a [IoSlice<'a>]) -> io::Result<Option<Next<'a>>> {
        let mut slices = slices.iter().map(|slice| &**slice).filter(|slice| !slice.is_empty());
        let lent = self.loans.0.lock().front().map(|lent| (lent.loan.left(), lent.is_last));
        let first = slices.next().unwrap_or_default();
        let placeholder = if is_placeholder(first) {
            Some(first)
        } else {
            slices.find(|slice| is_placeholder(slice))
        };
        match (lent, placeholder) {
            (None, None) => Ok(None),
            (Some((left, is_last)), Some(placeholder)) if placeholder.len() == left => Ok(Some(if is_placeholder(first) {
                Next::Lent { is_last }
            } else {
                Next::Bytes(first)
            })),
            _ => Err(broken("the sendfile range does not match its placeholder")),
        }
    }
}

enum Next<'a> {
    /// Ordinary bytes before a placeholder.
    Bytes(&'a [u8]),
    Lent {
        is_last: bool,
    },
}

fn broken(what: &str) -> io::Error {
    tracing::error!(what, "aborted a response");
    io::Error::other(what)
}

impl AsyncRead for Wire {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for Wire {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        match self.next(slices)? {
            Some(next) => self.send(cx, &next),
            None => {
                self.cork(false)?;
                Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blob_store::{Config, Content, Key, SpaceId, Store};
    use rand::rngs::SmallRng;
    use rand::{Rng as _, SeedableRng as _};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    /// Returns incompressible bytes, which are stored raw.
    fn noise(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        SmallRng::seed_from_u64(len as u64).fill_bytes(&mut bytes);
        bytes
    }

    fn lend(store: &Store, bytes: &[u8], start: u64) -> Loan {
        let key = Key::sha256(bytes);
        store.put(key, Content::Sha256, SpaceId(0), bytes).expect("stores");
        let blob = Arc::new(store.get(&key).expect("reads").expect("is there"));
        blob.range(start, u64::MAX).lend().expect("reads").expect("is in memory")
    }

    async fn pair() -> (Wire, TcpStream) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listens");
        let client = TcpStream::connect(listener.local_addr().expect("has one"))
            .await
            .expect("connects");
        (Wire::new(listener.accept().await.expect("accepts").0), client)
    }

    #[tokio::test]
    async fn file_ranges_replace_their_placeholders() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(Config::new(dir.path().to_owned(), 64 << 20)).expect("opens");
        let (mut wire, mut client) = pair().await;
        let (first, second) = (noise(LOAN_MAX), noise(300_000));
        let loans = [(lend(&store, &first, 0), false), (lend(&store, &second, 77), true)];
        let placeholders = loans.map(|(loan, is_last)| wire.loans().lend(loan, is_last));
        let read = tokio::spawn(async move {
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.map(|_| received)
        });
        // Write the remaining slices until none is left, as hyper does.
        let mut left = vec![
            Bytes::from_static(b"head"),
            placeholders[0].clone(),
            Bytes::from_static(b"between"),
            placeholders[1].clone(),
        ];
        while !left.is_empty() {
            let slices: Vec<IoSlice> = left.iter().map(|bytes| IoSlice::new(bytes)).collect();
            let mut sent = wire.write_vectored(&slices).await.expect("sends");
            while let Some(first) = left.first_mut()
                && sent >= first.len()
            {
                sent -= first.len();
                left.remove(0);
            }
            if sent > 0 {
                bytes::Buf::advance(&mut left[0], sent);
            }
        }
        assert!(!wire.is_corked, "nothing is held back");
        drop(wire);
        let received = read.await.expect("ends").expect("reads");
        assert!(received == [b"head", &first[..], b"between", &second[77..]].concat());
    }

    #[tokio::test]
    async fn truncated_file_fails_and_is_removed() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(Config::new(dir.path().to_owned(), 64 << 20)).expect("opens");
        let (mut wire, client) = pair().await;
        let bytes = noise(200_000);
        let placeholder = wire.loans().lend(lend(&store, &bytes, 0), true);
        let folder = dir.path().join("files").join(&Key::sha256(&bytes).to_string()[..2]);
        let file = std::fs::read_dir(folder)
            .expect("reads")
            .next()
            .expect("is there")
            .expect("reads");
        std::fs::File::options()
            .write(true)
            .open(file.path())
            .expect("opens")
            .set_len(0)
            .expect("cuts");
        assert!(wire.write(&placeholder).await.is_err());
        assert!(store.get(&Key::sha256(&bytes)).expect("reads").is_none());
        drop(client);
    }

    #[tokio::test]
    async fn placeholder_mismatch_sends_nothing() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(Config::new(dir.path().to_owned(), 64 << 20)).expect("opens");
        let bytes = noise(100_000);
        let copied = vec![0; bytes.len()];
        for case in ["copied", "short", "nothing lent"] {
            let (mut wire, mut client) = pair().await;
            let placeholder = match case {
                "nothing lent" => Bytes::from_static(&PLACEHOLDER[..100]),
                _ => wire.loans().lend(lend(&store, &bytes, 0), true),
            };
            let slice = match case {
                "copied" => &copied,
                "short" => &placeholder[1..],
                _ => &placeholder,
            };
            let result = wire.write_vectored(&[IoSlice::new(b"head"), IoSlice::new(slice)]).await;
            assert!(result.is_err(), "{case}");
            drop(wire);
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.expect("ends");
            assert!(received.is_empty(), "{case}");
        }
    }
}
