//! The operations that read single keys from a snapshot, and the [`View`] that they share with scans.

use axum::http::StatusCode;
use base::Ts;
use bytes::Bytes;
use client::{Entry, KeyRange, Present, ScanOptions, Snapshot};
use futures::stream::BoxStream;
use serde::Serialize;

use crate::call::{Call, by_size};
use crate::failure::{Code, Failure};
use crate::request::Moment;
use crate::response::{Digits, EntryView, Reply, is_false};
use crate::runs::{self, FirstRead};
use crate::stale::{self, StaleSnapshot};

const BATCH_BYTES_MAX: usize = 16 << 20;
/// The size of values is not known in advance. So a batch starts with this many keys, and sizes each further step by what it has seen.
const FIRST_STEP_KEYS: usize = 128;
/// A step has at most this many times the keys before it.
const GROWTH_MAX: usize = 32;

/// The snapshot of a request.
pub struct View {
    source: Source,
    pub stale: Option<Box<StaleSnapshot>>,
    /// True if the node keeps the run that the request has named.
    pub needs_end: bool,
}

enum Source {
    Present(Present),
    Past(Snapshot),
}

#[derive(Serialize)]
struct One {
    ts: Digits,
    entry: Option<EntryView>,
    #[serde(skip_serializing_if = "is_false")]
    needs_end: bool,
}

#[derive(Serialize)]
struct Batch {
    ts: Digits,
    entries: Vec<EntryView>,
    #[serde(skip_serializing_if = "is_false")]
    needs_end: bool,
}

impl View {
    /// Waits for the turn of the run that `moment` names, if that is about to read something hot.
    pub async fn open(call: &Call, moment: Moment, read: FirstRead<'_>) -> Result<View, Failure> {
        let (mut stale, mut needs_end) = (None, false);
        let source = match moment {
            Moment::Now(run) => {
                if let Some(id) = run {
                    needs_end = Box::pin(runs::before_first_read(call, id, read)).await;
                }
                Source::Present(call.client().present())
            }
            Moment::At(ts) => {
                Box::pin(call.check_past(ts, "ts")).await?;
                Source::Past(call.client().snapshot(ts))
            }
            Moment::Stale(named) if named.cluster_id != call.client().pd().cluster_id() => {
                let message = format!("it is a snapshot of cluster {}: get one from this cluster", named.cluster_id);
                return Err(Failure::new(Code::Refused, message).in_field("stale_snapshot"));
            }
            Moment::Stale(named) => {
                Box::pin(call.check_past(named.point.ts, "ts")).await?;
                Source::Past(call.client().snapshot_of(stale.insert(named).point.clone()))
            }
        };
        Ok(View {
            source,
            stale,
            needs_end,
        })
    }

    /// Call it after a read, which takes the timestamp without a round trip of its own.
    pub async fn ts(&self, call: &Call) -> Result<Ts, Failure> {
        Ok(match &self.source {
            Source::Present(present) => call.session.on_issued(present.ts().await?),
            Source::Past(snapshot) => snapshot.ts(),
        })
    }

    pub fn scan(&self, range: KeyRange, options: ScanOptions) -> BoxStream<'static, Result<Entry, client::Error>> {
        match &self.source {
            Source::Present(present) => present.scan_entries(range, options),
            Source::Past(snapshot) => snapshot.scan_entries(range, options),
        }
    }

    async fn entries(&self, keys: &[Bytes]) -> Result<Vec<Entry>, client::Error> {
        match &self.source {
            Source::Present(present) => present.batch_get_entries(keys.iter().cloned()).await,
            Source::Past(snapshot) => Box::pin(snapshot.batch_get_entries(keys.iter().cloned())).await,
        }
    }
}

pub async fn timestamp(call: &Call) -> Result<Reply, Failure> {
    #[derive(Serialize)]
    struct Now {
        ts: Digits,
        cluster_id: Digits,
    }
    let (ts, cluster_id) = (Digits(call.now().await?.0), Digits(call.client().pd().cluster_id()));
    Ok(call.format.small(&Now { ts, cluster_id }))
}

pub async fn stale_snapshot(call: &Call, keys: KeyRange) -> Result<Reply, Failure> {
    let stale = StaleSnapshot {
        cluster_id: call.client().pd().cluster_id(),
        point: call.client().find_recovery_point(keys).await?,
    };
    let body = serde_json::json!({ "stale_snapshot": stale::format(&stale), "stale_time_ms": stale.point.stale_time_ms });
    Ok(call.format.small(&body))
}

pub async fn get(call: &Call, key: Bytes, moment: Moment) -> Result<Reply, Failure> {
    let keys = [key];
    let view = View::open(call, moment, FirstRead::Keys(&keys)).await?;
    respond(call, || read_one(call, &view, &keys)).await
}

pub async fn batch_get(call: &Call, mut keys: Vec<Bytes>, moment: Moment) -> Result<Reply, Failure> {
    keys.sort_unstable();
    keys.dedup();
    let view = View::open(call, moment, FirstRead::Keys(&keys)).await?;
    respond(call, || read_batch(call, &view, &keys)).await
}

/// `read` also returns the size of its entries. If there is no memory for them, the request waits without them, and then reads the
/// same snapshot again.
pub async fn respond<T, F>(call: &Call, read: impl Fn() -> F) -> Result<Reply, Failure>
where
    T: Serialize + Send + 'static,
    F: Future<Output = Result<(T, usize), Failure>>,
{
    let format = call.format;
    let encode = |(found, bytes): (T, usize)| by_size(format, bytes, move || format.encode(&found, bytes));
    let body = match call.try_count(encode(read().await?).await?) {
        Ok(body) => body,
        Err(bytes) => {
            let held = Box::pin(call.session.shares.responses.take(bytes, call.left())).await?;
            held.attach(encode(Box::pin(read()).await?).await?)
        }
    };
    Ok(Reply::Whole(StatusCode::OK, body))
}

async fn read_one(call: &Call, view: &View, key: &[Bytes]) -> Result<(One, usize), Failure> {
    let entry = view.entries(key).await?.pop().map(EntryView::from);
    let (ts, bytes) = (Digits(view.ts(call).await?.0), entry.as_ref().map_or(0, EntryView::bytes));
    let needs_end = view.needs_end;
    Ok((One { ts, entry, needs_end }, bytes))
}

async fn read_batch(call: &Call, view: &View, keys: &[Bytes]) -> Result<(Batch, usize), Failure> {
    let (mut entries, mut bytes, mut asked) = (Vec::new(), 0, 0);
    while asked < keys.len() {
        let fitting = (BATCH_BYTES_MAX - bytes) / (bytes / entries.len().max(1)).max(1) + 1;
        let end = keys.len().min(asked + fitting.min(FIRST_STEP_KEYS.max(asked * GROWTH_MAX)));
        if asked > 0 && call.left().is_zero() {
            return Err(Failure::new(
                Code::Unavailable,
                "the timeout has passed: retry, or read fewer keys",
            ));
        }
        for entry in view.entries(&keys[asked..end]).await? {
            let entry = EntryView::from(entry);
            bytes += entry.bytes();
            entries.push(entry);
        }
        if bytes > BATCH_BYTES_MAX {
            let message = format!("the entries exceed {BATCH_BYTES_MAX} bytes: read fewer keys at once, with the same ts");
            return Err(Failure::new(Code::TooLarge, message).in_field("keys"));
        }
        asked = end;
    }
    let (ts, needs_end) = (Digits(view.ts(call).await?.0), view.needs_end);
    bytes += entries.len() * EntryView::OVERHEAD_BYTES;
    Ok((Batch { ts, entries, needs_end }, bytes))
}
