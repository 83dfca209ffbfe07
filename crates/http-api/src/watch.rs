//! Streams a watch as server-sent events.
//!
//! A watch has a small buffer, so that a node can serve many. For a transaction that does not fit, it borrows a large buffer,
//! starts again from its checkpoint, and returns to the small one afterwards. A task runs it, because the response is not polled
//! while the caller does not read.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use base::Ts;
use bytes::Bytes;
use client::{Change, ChangeBatch, ChangeKind, Checkpoint, KeyRange, Watch, WatchError, WatchOptions};
use futures::{StreamExt as _, stream};
use net::limits::Reservation;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::call::{Call, UNCOUNTED_BYTES, by_size};
use crate::failure::{Code, Failure};
use crate::metrics::WATCHES;
use crate::response::{self, Data, Digits};
use crate::sessions::Session;

const BUFFER_BYTES: usize = 1 << 20;
const LARGE_BUFFER_BYTES: usize = 16 << 20;
/// After this much silence, a comment shows proxies and callers that the connection works.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// A watch ends if it waits this long for memory, or for its caller to read.
const PATIENCE: Duration = Duration::from_secs(30);
/// The last header keeps nginx from holding events back.
const HEADERS: [(&str, &str); 3] = [
    ("content-type", "text/event-stream"),
    ("cache-control", "no-store"),
    ("x-accel-buffering", "no"),
];

struct Feed {
    session: Arc<Session>,
    range: KeyRange,
    options: WatchOptions,
    events: mpsc::Sender<Bytes>,
    _buffer: Reservation,
}

#[derive(Serialize)]
struct BatchView {
    changes: Vec<ChangeView>,
    checkpoint: Option<Digits<Checkpoint>>,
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
pub async fn start(call: Call, range: KeyRange, mut options: WatchOptions, stop: CancellationToken) -> Result<Response, Failure> {
    options.buffer_bytes_max = BUFFER_BYTES;
    let _buffer = call.session.shares.watches.take(BUFFER_BYTES, Duration::ZERO).await?;
    let watch = call.client().watch(range.clone(), options.clone()).await?;
    let (events, receiver) = mpsc::channel(1);
    let feed = Feed {
        session: call.session,
        range,
        options,
        events,
        _buffer,
    };
    tokio::spawn(feed.run(watch, stop));
    let body = stream::unfold(receiver, |mut receiver| async {
        let event = tokio::time::timeout(KEEP_ALIVE, receiver.recv()).await;
        let event = event.unwrap_or(Some(Bytes::from_static(b":\n\n")))?;
        Some((Ok::<Bytes, Infallible>(event), receiver))
    });
    Ok((HEADERS, Body::from_stream(body)).into_response())
}

impl Feed {
    async fn run(self, watch: Watch, stop: CancellationToken) {
        let delivered = async {
            if let Err(failure) = self.deliver(watch).await {
                let _best_effort = self.send(event("error", None, &failure.encode())).await;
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

    async fn deliver(&self, mut watch: Watch) -> Result<(), Failure> {
        if !self.options.snapshot {
            let start = ChangeBatch {
                changes: Vec::new(),
                checkpoint: watch.checkpoint(),
                snapshot: false,
            };
            self.send_batch(start).await?;
        }
        // The memory of the large buffer, and the commit that needs it.
        let mut large: Option<(Reservation, Ts)> = None;
        while let Some(next) = watch.next().await {
            match next {
                Ok(batch) => {
                    let checkpoint = batch.checkpoint;
                    self.send_batch(batch).await?;
                    if let Some(_memory) = large.take_if(|(_, commit_ts)| checkpoint >= *commit_ts) {
                        watch = self.resume(checkpoint, BUFFER_BYTES).await?;
                    }
                }
                Err(WatchError::TransactionTooLarge { commit_ts, .. }) if large.is_none() => {
                    large = Some((
                        self.session.shares.bodies.take(LARGE_BUFFER_BYTES, PATIENCE).await?,
                        commit_ts,
                    ));
                    watch = self.resume(watch.checkpoint(), LARGE_BUFFER_BYTES).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    async fn resume(&self, checkpoint: Checkpoint, buffer_bytes_max: usize) -> Result<Watch, Failure> {
        let options = WatchOptions {
            after: Some(checkpoint),
            snapshot: false,
            buffer_bytes_max,
            ..self.options.clone()
        };
        let client = self.session.client(PATIENCE).await?.with_deadline(PATIENCE);
        Ok(client.watch(self.range.clone(), options).await?)
    }

    async fn send_batch(&self, batch: ChangeBatch) -> Result<(), Failure> {
        let size = |change: &Change| change.key.len() + change.value.len() + change.old_value.as_ref().map_or(0, Bytes::len);
        let (bytes, snapshot) = (batch.changes.iter().map(size).sum(), batch.snapshot);
        // A caller that resumed in the middle of a snapshot would miss the rest of it.
        let id = Some(batch.checkpoint).filter(|checkpoint| checkpoint.ts > Ts(0) || !snapshot);
        let view = BatchView {
            changes: batch
                .changes
                .into_iter()
                .map(|change| ChangeView::new(change, snapshot))
                .collect(),
            checkpoint: id.map(Digits),
            snapshot,
        };
        let encoded = by_size(bytes, move || event("changes", id, &response::encode(&view, bytes))).await?;
        self.send(encoded).await
    }

    async fn send(&self, event: Vec<u8>) -> Result<(), Failure> {
        let event = match event.len() {
            ..=UNCOUNTED_BYTES => event.into(),
            bytes => self.session.shares.responses.take(bytes, PATIENCE).await?.attach(event),
        };
        let sent = self.events.send_timeout(event, PATIENCE).await;
        sent.map_err(|_| {
            Failure::new(
                Code::Unavailable,
                "the events were not read in time: resume after the last checkpoint",
            )
        })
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

/// `line` has its newline. The ID follows it, so that a script never stores the ID of data that was cut short.
fn event(name: &str, id: Option<Checkpoint>, line: &[u8]) -> Vec<u8> {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    [b"event: ", name.as_bytes(), b"\ndata: ", line, id.as_bytes(), b"\n"].concat()
}
