//! A connection that carries Raft messages from another store.
//!
//! The listener accepts and authenticates it. The Raft threads then read it, so that the thread which receives a message also
//! steps its peer. The listener's task only keeps the connection's slot, and closes the connection when it is dropped.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use net::listen::{Connection, Detached};
use raftstore::shell::poller::{Poller, Source};
use tokio::io::AsyncReadExt as _;
use tokio::sync::oneshot;
use tokio_util::codec::{Decoder as _, Encoder as _, LengthDelimitedCodec};
use tracing::warn;

use super::frames;

/// The frames that arrive one after another share allocations of this size.
const BUFFER_BYTES: usize = 8 << 10;
/// How often a thread reads one socket before it turns to other work.
const READS_MAX: usize = 16;

/// Handles a frame without blocking. An error is the reason for rejecting the connection.
pub type OnFrame = Box<dyn Fn(Bytes) -> Result<(), String> + Send>;

struct Reader {
    socket: Detached,
    buffer: BytesMut,
    codec: LengthDelimitedCodec,
    on_frame: OnFrame,
    /// Dropping this ends the listener's task.
    _is_open: oneshot::Sender<()>,
}

/// Receives frames until the sender disconnects or is rejected. A rejected sender is sent the reason.
pub async fn serve(mut connection: Connection, poller: Arc<Poller>, on_frame: OnFrame) {
    let mut preface = [0; frames::PREFACE.len()];
    if connection.read_exact(&mut preface).await.is_err() {
        return;
    }
    if let Err(error) = hand_over(connection, preface == *frames::PREFACE, poller, on_frame).await {
        warn!(%error, "cannot read a connection from another store; closing it");
    }
}

async fn hand_over(connection: Connection, is_supported: bool, poller: Arc<Poller>, on_frame: OnFrame) -> io::Result<()> {
    let (is_open, closed) = oneshot::channel();
    let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
    let socket = connection.detach(&mut buffer)?;
    let mut reader = Reader {
        socket,
        buffer,
        codec: frames::codec(),
        on_frame,
        _is_open: is_open,
    };
    if !is_supported {
        reader.reject("this release does not support the sender's protocol version".to_owned());
    } else if reader.read() {
        // That read has handled the frames which arrived with the preface. The socket would not report them.
        let _watch = poller.watch(Box::new(reader))?;
        let _dropped = closed.await;
    }
    Ok(())
}

impl Reader {
    /// Handles the complete frames in the buffer.
    fn take_frames(&mut self) -> Result<(), String> {
        while let Some(frame) = self.codec.decode(&mut self.buffer).map_err(|error| error.to_string())? {
            if frame.len() > frames::REUSED_BYTES_MAX {
                let rest = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(BUFFER_BYTES));
                self.buffer.extend_from_slice(&rest);
            }
            (self.on_frame)(frame.freeze())?;
        }
        Ok(())
    }

    fn reject(&mut self, reason: String) {
        let mut frame = BytesMut::new();
        let encoded = self.codec.encode(Bytes::from(reason), &mut frame);
        // If this fails, the sender still notices the closed connection.
        let _sent = encoded.and_then(|()| self.socket.send(&frame));
    }
}

impl Source for Reader {
    fn read(&mut self) -> bool {
        for _ in 0..READS_MAX {
            let has_more = self.socket.receive(&mut self.buffer);
            if let Err(reason) = self.take_frames() {
                self.reject(reason);
                return false;
            }
            if !matches!(has_more, Ok(true)) {
                return has_more.is_ok();
            }
        }
        true
    }
}

impl AsFd for Reader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
