//! Ends the stream of a client that has stopped reading, once other streams need the memory that it holds.
//!
//! Such a stream is no longer polled. It would keep its large responses, its place in line for more memory, and its share of the
//! stores' queues. A task therefore watches it, and the connection gets only copies of small pieces, which hold none of these.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::Response;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use crate::budget::{Share, UNCOUNTED_BYTES};
use crate::call::{Call, Shared};
use crate::responses;

const TICK: Duration = Duration::from_secs(1);
/// A client has stalled if it leaves a piece unread for more ticks than this.
const TICKS_MAX: u32 = 3;

struct Watched {
    messages: BoxStream<'static, Result<Bytes, Status>>,
    /// The rest of a large message.
    rest: Option<Bytes>,
    /// The ticks since the connection took the last piece. `None` while it waits for the next one.
    ticks: Option<u32>,
}

/// Like [`responses::streaming`], for a stream that holds memory which all clients share.
pub fn streaming(call: &Call, messages: BoxStream<'static, Result<Bytes, Status>>) -> Response<Body> {
    let slot = Arc::new(Mutex::new(Some(Watched {
        messages,
        rest: None,
        ticks: None,
    })));
    tokio::spawn(watch(call.shared.clone(), call.share(), Arc::downgrade(&slot)));
    let pieces = stream::poll_fn(move |cx| match slot.lock().as_mut() {
        Some(watched) => watched.poll_piece(cx),
        None => Poll::Ready(Some(Err(Status::unavailable(
            "the client stopped reading while the entry port needed its memory",
        )))),
    });
    responses::streaming(pieces.boxed())
}

async fn watch(shared: Arc<Shared>, share: Share, slot: Weak<Mutex<Option<Watched>>>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(slot) = slot.upgrade() else { return };
        // The stream is being polled if it is locked.
        let Some(mut locked) = slot.try_lock() else { continue };
        let stalled = locked.take_if(|watched| watched.tick() && is_short_of_memory(&shared, &share));
        // Dropping the stream wakes other tasks.
        drop(locked);
        if stalled.is_some() {
            return;
        }
    }
}

fn is_short_of_memory(shared: &Shared, share: &Share) -> bool {
    share.is_used_up() || shared.directory.view().stores.values().any(|store| store.queue_space() == 0)
}

impl Watched {
    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.ticks = None;
        let next = match self.rest.take() {
            Some(rest) => Some(Ok(self.copy_piece(rest))),
            None => match ready!(self.messages.poll_next_unpin(cx)) {
                Some(Ok(framed)) if framed.len() > UNCOUNTED_BYTES => Some(Ok(self.copy_piece(framed))),
                other => other,
            },
        };
        self.ticks = Some(0);
        Poll::Ready(next)
    }

    fn copy_piece(&mut self, bytes: Bytes) -> Bytes {
        let length = bytes.len().min(UNCOUNTED_BYTES);
        self.rest = (length < bytes.len()).then(|| bytes.slice(length..));
        Bytes::copy_from_slice(&bytes[..length])
    }

    /// Returns true if the client has stalled.
    fn tick(&mut self) -> bool {
        self.ticks = self.ticks.map(|ticks| ticks.saturating_add(1));
        self.ticks.is_some_and(|ticks| ticks > TICKS_MAX)
    }
}
