//! The application's handles. They only fill and drain buffers; the [`Driver`](crate::Driver) sends and receives.
//!
//! Handles can be used from any thread. They share one lock, which is cheapest if most of them are used on the driver's thread.

use std::fmt;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::ReadBuf;

use crate::Config;
use crate::flow::Flow;
use crate::stats::Stats;
use crate::table::{FlowId, Table};

/// A TCP/IP stack. Clones refer to the same stack.
#[derive(Clone)]
pub struct Stack {
    pub(crate) table: Arc<Mutex<Table>>,
}

/// A listening port. Dropping it closes the port, but not the connections that it has returned.
pub struct TcpListener {
    stack: Stack,
    local: SocketAddrV4,
}

/// A connection. After a drop, its buffered output is still delivered.
pub struct TcpStream {
    stack: Stack,
    id: FlowId,
}

impl Stack {
    /// Creates a stack. It makes progress only while a [`Driver`](crate::Driver) runs.
    pub fn new(config: &Config) -> Stack {
        Stack {
            table: Arc::new(Mutex::new(Table::new(config))),
        }
    }

    /// Listens on `port`, or on a free port if that is 0.
    pub fn listen(&self, port: u16) -> io::Result<TcpListener> {
        let mut table = self.table.lock();
        Ok(TcpListener {
            local: SocketAddrV4::new(table.ip.link.address(), table.listen(port)?),
            stack: self.clone(),
        })
    }

    /// Connects to `remote`. If nothing answers, it fails only after two minutes, so the caller should set a timeout.
    pub async fn connect(&self, remote: SocketAddrV4) -> io::Result<TcpStream> {
        let id = self.table.lock().connect(remote)?;
        let stream = TcpStream { stack: self.clone(), id };
        poll_fn(|cx| self.table.lock().flow(id).poll_connected(cx.waker())).await?;
        Ok(stream)
    }

    pub fn stats(&self) -> Stats {
        self.table.lock().stats()
    }
}

impl TcpListener {
    pub fn local_addr(&self) -> SocketAddrV4 {
        self.local
    }

    /// Waits for the next connection. It is cancel-safe. Only the task that polled last is woken.
    pub async fn accept(&self) -> TcpStream {
        let id = poll_fn(|cx| self.stack.table.lock().poll_accept(cx.waker(), self.local.port())).await;
        TcpStream {
            stack: self.stack.clone(),
            id,
        }
    }
}

impl fmt::Debug for TcpListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TcpListener").field(&self.local).finish()
    }
}

impl Drop for TcpListener {
    fn drop(&mut self) {
        self.stack.table.lock().unlisten(self.local.port());
    }
}

impl TcpStream {
    pub fn peer_addr(&self) -> SocketAddrV4 {
        self.stack.table.lock().flow(self.id).key.remote
    }

    /// Reads available input. Reading nothing means that the peer has ended its output.
    pub fn poll_read(&self, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll(|flow| flow.poll_read(cx.waker(), into))
    }

    /// Writes a prefix of `parts`, and returns its length.
    pub fn poll_write(&self, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.poll(|flow| flow.poll_write(Some(cx.waker()), parts))
    }

    /// Like [`TcpStream::poll_write`], but fails with `WouldBlock` instead of waiting.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self.poll(|flow| flow.poll_write(None, &[IoSlice::new(bytes)])) {
            Poll::Ready(written) => written,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    /// Ends the output after the buffered bytes. Input can still be read.
    pub fn shutdown(&self) {
        let mut table = self.stack.table.lock();
        table.flow(self.id).close();
        table.enqueue(self.id);
    }

    /// Runs an operation. If it completes, the flow may have data or a larger window to send.
    fn poll<T>(&self, operation: impl FnOnce(&mut Flow) -> Poll<T>) -> Poll<T> {
        let mut table = self.stack.table.lock();
        let polled = operation(table.flow(self.id));
        if polled.is_ready() {
            table.enqueue(self.id);
        }
        polled
    }
}

impl Drop for TcpStream {
    fn drop(&mut self) {
        self.stack.table.lock().release(self.id);
    }
}
