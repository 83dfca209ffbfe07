//! Streams a watch.
//!
//! Its buffer takes memory only while it has changes, so that a node can serve many. A task runs it, because its stream is not polled
//! while the caller does not read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use client::{Change, ChangeBatch, ChangeKind, KeyRange, Watch, WatchError, WatchMemory, WatchOptions};
use futures::{StreamExt as _, stream};
use net::limits::Reservation;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::budget::{Budgets, Share};
use crate::call::{Call, UNCOUNTED_BYTES, by_size};
use crate::failure::{Code, Failure};
use crate::metrics::WATCHES;
use crate::response::{Data, Digits, Event, Format, Reply};
use crate::sessions::Session;

const BUFFER_BYTES_MAX: usize = 16 << 20;
/// A watch ends if it waits this long for memory, or for its caller to read.
const PATIENCE: Duration = Duration::from_secs(30);
/// The field names and numbers of a change take about this much.
const CHANGE_OVERHEAD_BYTES: usize = 64;

struct Feed {
    session: Arc<Session>,
    format: Format,
    buffer: Arc<Buffer>,
    events: mpsc::Sender<Event>,
    _admission: Reservation,
}

/// The memory of one watch.
struct Buffer {
    shares: Arc<Budgets<Share>>,
    held: Mutex<Option<Reservation>>,
    /// True if its last request has found the budget used up.
    is_short: AtomicBool,
}

#[derive(Serialize)]
struct BatchView {
    changes: Vec<ChangeView>,
    checkpoint: Option<String>,
    snapshot: bool,
}

#[derive(Serialize)]
struct ChangeView {
    kind: &'static str,
    key: Data,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_key: Option<Data>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Data>,
    #[serde(skip_serializing_if = "Option::is_none")]
    old_value: Option<Data>,
    commit_ts: Digits,
    start_ts: Digits,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_ts: Option<Digits>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    expired: bool,
}

/// Starts a watch, which ends without an error at `stop`.
pub async fn start(call: Call, range: KeyRange, mut options: WatchOptions, stop: CancellationToken) -> Result<Reply, Failure> {
    let _admission = call.session.shares.waits.admit()?;
    let buffer = Arc::new(Buffer {
        shares: call.session.shares.clone(),
        held: Mutex::default(),
        is_short: AtomicBool::new(false),
    });
    options.buffer_bytes_max = BUFFER_BYTES_MAX;
    options.memory = Some(buffer.clone());
    let has_snapshot = options.snapshot;
    let watch = call.client().watch(range, options).await?;
    let (events, mut receiver) = mpsc::channel(1);
    let feed = Feed {
        session: call.session,
        format: call.format,
        buffer,
        events,
        _admission,
    };
    tokio::spawn(feed.run(watch, has_snapshot, stop));
    Ok(Reply::Stream(stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed()))
}

impl Feed {
    async fn run(self, watch: Watch, has_snapshot: bool, stop: CancellationToken) {
        let delivered = async {
            if let Err(failure) = self.deliver(watch, has_snapshot).await {
                let _best_effort = self.send(Event::Error(failure.encode(self.format).into())).await;
            }
        };
        WATCHES.inc();
        tokio::select! {
            () = delivered => {}
            () = self.events.closed() => {}
            () = stop.cancelled() => {}
        }
        WATCHES.dec();
    }

    async fn deliver(&self, mut watch: Watch, has_snapshot: bool) -> Result<(), Failure> {
        if !has_snapshot {
            let start = ChangeBatch {
                changes: Vec::new(),
                checkpoint: watch.checkpoint(),
                snapshot: false,
            };
            self.send_batch(start).await?;
        }
        while let Some(next) = watch.next().await {
            match next {
                Ok(batch) => self.send_batch(batch).await?,
                Err(WatchError::TransactionTooLarge { .. }) if self.buffer.is_short.load(Ordering::Relaxed) => {
                    return Err(self.session.shares.watches.busy());
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    async fn send_batch(&self, batch: ChangeBatch) -> Result<(), Failure> {
        let size = |change: &Change| change.key.len() + change.value.len() + change.old_value.as_ref().map_or(0, Bytes::len);
        let bytes = batch.changes.iter().map(|change| size(change) + CHANGE_OVERHEAD_BYTES).sum();
        let (format, snapshot) = (self.format, batch.snapshot);
        // A caller that resumed in the middle of a snapshot would miss the rest of it.
        let id = Some(batch.checkpoint).filter(|checkpoint| checkpoint.ts > Ts(0) || !snapshot);
        let view = BatchView {
            changes: Vec::from_iter(batch.changes.into_iter().map(|change| ChangeView::new(change, snapshot))),
            checkpoint: id.map(|id| id.to_string()),
            snapshot,
        };
        let body = by_size(format, bytes, move || format.encode(&view, bytes)).await?;
        let body = match body.len() {
            ..=UNCOUNTED_BYTES => body.into(),
            bytes => self.session.shares.responses.take(bytes, PATIENCE).await?.attach(body),
        };
        self.send(Event::Changes(id, body)).await
    }

    async fn send(&self, event: Event) -> Result<(), Failure> {
        let sent = self.events.send_timeout(event, PATIENCE).await;
        let message = "the events were not read in time: resume after the last checkpoint";
        sent.map_err(|_| Failure::new(Code::Unavailable, message))
    }
}

impl WatchMemory for Buffer {
    fn resize(&self, bytes: usize) -> bool {
        let (mut held, share) = (self.held.lock(), &self.shares.watches);
        let is_resized = match &mut *held {
            Some(reservation) if bytes > 0 => share.try_grow(reservation, bytes),
            _ => {
                *held = (bytes > 0).then(|| share.try_take(bytes)).flatten();
                bytes == 0 || held.is_some()
            }
        };
        if bytes > 0 {
            self.is_short.store(!is_resized, Ordering::Relaxed);
        }
        is_resized
    }
}

impl std::fmt::Debug for Buffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Buffer").finish_non_exhaustive()
    }
}

impl ChangeView {
    fn new(change: Change, is_initial: bool) -> ChangeView {
        ChangeView {
            expires_at_ms: change.expires_at_ms(),
            kind: change.kind.name(),
            key: Data(change.key),
            end_key: change.kind.is_range().then_some(Data(change.end_key)),
            value: (change.kind == ChangeKind::Put).then_some(Data(change.value)),
            old_value: change.old_value.map(Data),
            commit_ts: Digits(change.commit_ts.0),
            start_ts: Digits(change.start_ts.0),
            value_ts: is_initial.then_some(Digits(change.value_ts.0)),
            expired: change.is_expiry,
        }
    }
}
