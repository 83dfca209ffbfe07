//! A connection with one request at a time, for handshakes, probes and the control plane.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::task::ready;

use tokio::io::ReadBuf;

use crate::net::Stream;
use crate::resp::reply::{Found, ReplyScanner, Value};
use crate::resp::write;

/// The largest reply to a request of the control plane.
const REPLY_MAX: usize = 16 * 1024 * 1024;

/// A connection that waits for each reply before it sends the next request.
pub struct Link {
    stream: Stream,
    read: Vec<u8>,
}

impl Link {
    /// Wraps a new connection.
    pub fn new(stream: Stream) -> Link {
        Link {
            stream,
            read: Vec::new(),
        }
    }

    /// Returns the stream, or `None` if the server sent unrequested data.
    pub fn into_stream(self) -> Option<Stream> {
        self.read.is_empty().then_some(self.stream)
    }

    /// Returns true if the server has sent data that no call has returned yet.
    pub fn has_input(&self) -> bool {
        !self.read.is_empty()
    }

    /// Sends a request and returns its raw RESP reply.
    pub async fn call(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        self.send(request).await?;
        self.receive().await
    }

    /// Returns the next raw RESP frame, such as a message on a subscribed connection.
    pub async fn receive(&mut self) -> io::Result<Vec<u8>> {
        let mut scanner = ReplyScanner::default();
        loop {
            let malformed = |error| io::Error::new(io::ErrorKind::InvalidData, error);
            if let Found::Reply(len) = scanner.scan(&self.read, REPLY_MAX).map_err(malformed)? {
                let rest = self.read.split_off(len);
                return Ok(std::mem::replace(&mut self.read, rest));
            }
            self.fill().await?;
        }
    }

    /// Sends a command and parses the reply. An error reply becomes `Err`.
    pub async fn value(&mut self, args: &[&[u8]]) -> io::Result<Value> {
        let mut request = Vec::new();
        write::request(&mut request, args);
        let reply = self.call(&request).await?;
        match Value::read(&reply) {
            Some(Value::Error(text)) => Err(io::Error::other(text)),
            Some(value) => Ok(value),
            None => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Sends a line of the memcached protocol and returns one line of reply.
    pub async fn line(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        self.send(request).await?;
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.read) {
                let rest = self.read.split_off(end + 1);
                return Ok(std::mem::replace(&mut self.read, rest));
            }
            if self.read.len() > 4096 {
                return Err(io::ErrorKind::InvalidData.into());
            }
            self.fill().await?;
        }
    }

    /// Sends a request without waiting for its reply.
    pub async fn send(&mut self, request: &[u8]) -> io::Result<()> {
        let mut rest = IoSlice::new(request);
        poll_fn(|cx| {
            while !rest.is_empty() {
                let written = ready!(self.stream.poll_write(cx, &[rest]))?;
                rest.advance(written);
            }
            self.stream.poll_flush(cx)
        })
        .await
    }

    async fn fill(&mut self) -> io::Result<()> {
        let mut buffer = [0u8; 4096];
        let mut into = ReadBuf::new(&mut buffer);
        poll_fn(|cx| self.stream.poll_read(cx, &mut into)).await?;
        if into.filled().is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.read.extend_from_slice(into.filled());
        Ok(())
    }
}
