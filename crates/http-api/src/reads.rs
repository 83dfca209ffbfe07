//! The operations that read a snapshot.
//!
//! A store limits a response by its number of pairs, whose size is not known in advance. So scans and batch gets start with a few
//! pairs, and size each further [`Steps`] by what they have seen.

use axum::http::StatusCode;
use axum::response::Response;
use base::Ts;
use bytes::Bytes;
use client::{KeyRange, ScanOptions, Snapshot};
use futures::TryStreamExt as _;
use serde::Serialize;
use serde_json::json;

use crate::call::{Call, by_size};
use crate::failure::{Code, Failure};
use crate::request::{Moment, Scan};
use crate::response::{self, Data, Digits, EntryView};
use crate::stale::{self, StaleSnapshot};

/// The keys and values at which a page ends.
const PAGE_BYTES: usize = 1 << 20;
const BATCH_BYTES_MAX: usize = 16 << 20;
const FIRST_STEP: usize = 4;
/// A step has at most this many times the pairs before it.
const GROWTH_MAX: usize = 32;

#[derive(Serialize)]
#[serde(untagged)]
enum Found {
    One {
        ts: Digits,
        entry: Option<EntryView>,
    },
    Batch {
        ts: Digits,
        entries: Vec<EntryView>,
    },
    Page {
        ts: Digits,
        entries: Vec<EntryView>,
        next: Option<NextPage>,
    },
}

/// A request of `scan`.
#[derive(Serialize)]
struct NextPage {
    start: Data,
    end: Data,
    limit: usize,
    reverse: bool,
    keys_only: bool,
    #[serde(flatten)]
    moment: NextMoment,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum NextMoment {
    Ts(Digits),
    StaleSnapshot(String),
}

/// The snapshot of a request.
struct View<'a> {
    call: &'a Call,
    ts: Ts,
    stale: Option<&'a StaleSnapshot>,
}

impl<'a> View<'a> {
    async fn open(call: &'a Call, moment: &'a Moment) -> Result<View<'a>, Failure> {
        let (named, stale) = match moment {
            Moment::Now => (None, None),
            Moment::At(ts) => (Some(*ts), None),
            Moment::Stale(stale) if stale.cluster_id != call.client().pd().cluster_id() => {
                let message = format!("it is a snapshot of cluster {}: get one from this cluster", stale.cluster_id);
                return Err(Failure::new(Code::Refused, message).in_field("stale_snapshot"));
            }
            Moment::Stale(stale) => (Some(stale.point.ts), Some(&**stale)),
        };
        let ts = call.read_ts(named).await?;
        Ok(View { call, ts, stale })
    }

    /// Its deadline is the time that is left.
    fn snapshot(&self) -> Snapshot {
        match self.stale {
            Some(stale) => self.call.client().snapshot_of(stale.point.clone()),
            None => self.call.client().snapshot(self.ts),
        }
    }
}

/// The entries that have been read so far.
#[derive(Default)]
struct Steps {
    entries: Vec<EntryView>,
    bytes: usize,
}

impl Steps {
    fn push(&mut self, entry: EntryView) {
        self.bytes += entry.bytes();
        self.entries.push(entry);
    }

    /// Returns how many pairs to request after `asked`, in order to reach `bytes` in all.
    fn next(&self, asked: usize, bytes: usize) -> usize {
        let average = self.bytes / self.entries.len().max(1);
        (bytes.saturating_sub(self.bytes) / average.max(1) + 1).min(FIRST_STEP.max(asked * GROWTH_MAX))
    }
}

pub async fn timestamp(call: &Call) -> Result<Response, Failure> {
    let (ts, cluster_id) = (call.read_ts(None).await?, call.client().pd().cluster_id());
    Ok(response::small(
        &json!({ "ts": Digits(ts.0), "cluster_id": Digits(cluster_id) }),
    ))
}

pub async fn stale_snapshot(call: &Call, keys: KeyRange) -> Result<Response, Failure> {
    let stale = StaleSnapshot {
        cluster_id: call.client().pd().cluster_id(),
        point: call.client().find_recovery_point(keys).await?,
    };
    let body = json!({ "stale_snapshot": stale::format(&stale), "stale_time_ms": stale.point.stale_time_ms });
    Ok(response::small(&body))
}

pub async fn get(call: &Call, key: Bytes, moment: Moment) -> Result<Response, Failure> {
    let view = View::open(call, &moment).await?;
    respond(call, || read_one(&view, key.clone())).await
}

pub async fn batch_get(call: &Call, mut keys: Vec<Bytes>, moment: Moment) -> Result<Response, Failure> {
    keys.sort_unstable();
    keys.dedup();
    let view = View::open(call, &moment).await?;
    respond(call, || read_batch(&view, &keys)).await
}

pub async fn scan(call: &Call, scan: Scan) -> Result<Response, Failure> {
    let view = View::open(call, &scan.moment).await?;
    respond(call, || read_page(&view, &scan)).await
}

/// `read` also returns the size of its keys and values. If there is no memory for them, the request waits without them, and then
/// reads the same snapshot again.
async fn respond<F>(call: &Call, read: impl Fn() -> F) -> Result<Response, Failure>
where
    F: Future<Output = Result<(Found, usize), Failure>>,
{
    let encode = |(found, bytes): (Found, usize)| by_size(bytes, move || response::encode(&found, bytes));
    let body = match call.try_count(encode(read().await?).await?) {
        Ok(body) => body,
        Err(bytes) => {
            let held = call.session.shares.responses.take(bytes, call.left()).await?;
            held.attach(encode(read().await?).await?)
        }
    };
    Ok(response::json(StatusCode::OK, body))
}

async fn read_one(view: &View<'_>, key: Bytes) -> Result<(Found, usize), Failure> {
    let entry = view.snapshot().get_entry(key).await?.map(EntryView::from);
    let (ts, bytes) = (Digits(view.ts.0), entry.as_ref().map_or(0, EntryView::bytes));
    Ok((Found::One { ts, entry }, bytes))
}

async fn read_batch(view: &View<'_>, keys: &[Bytes]) -> Result<(Found, usize), Failure> {
    let (mut steps, mut asked) = (Steps::default(), 0);
    while asked < keys.len() {
        let end = keys.len().min(asked + steps.next(asked, BATCH_BYTES_MAX));
        for entry in view.snapshot().batch_get_entries(keys[asked..end].to_vec()).await? {
            steps.push(entry.into());
        }
        if steps.bytes > BATCH_BYTES_MAX {
            let message = format!("the entries exceed {BATCH_BYTES_MAX} bytes: read fewer keys at once, with the same ts");
            return Err(Failure::new(Code::TooLarge, message).in_field("keys"));
        }
        asked = end;
    }
    let (ts, entries) = (Digits(view.ts.0), steps.entries);
    Ok((Found::Batch { ts, entries }, steps.bytes))
}

async fn read_page(view: &View<'_>, scan: &Scan) -> Result<(Found, usize), Failure> {
    let (options, mut steps, mut rest) = (scan.options, Steps::default(), Some(scan.range.clone()));
    while let Some(range) = rest.take_if(|_| steps.entries.len() < options.limit && steps.bytes < PAGE_BYTES) {
        let before = steps.entries.len();
        let limit = steps.next(before, PAGE_BYTES).min(options.limit - before);
        let snapshot = view.snapshot();
        let mut entries = snapshot.scan_entries(range.clone(), ScanOptions { limit, ..options });
        while let Some(entry) = entries.try_next().await? {
            steps.push(entry.into());
            if steps.entries.len() == before + limit || steps.bytes >= PAGE_BYTES {
                rest = steps
                    .entries
                    .last()
                    .and_then(|last| beyond(range, &last.key.0, options.reverse));
                break;
            }
        }
    }
    let next = rest.map(|range| NextPage {
        start: Data(range.start),
        end: Data(range.end),
        limit: options.limit,
        reverse: options.reverse,
        keys_only: options.keys_only,
        moment: match view.stale {
            Some(stale) => NextMoment::StaleSnapshot(stale::format(stale)),
            None => NextMoment::Ts(Digits(view.ts.0)),
        },
    });
    let (ts, entries) = (Digits(view.ts.0), steps.entries);
    Ok((Found::Page { ts, entries, next }, steps.bytes))
}

/// Returns the part of `range` that a scan reads after `last`.
fn beyond(range: KeyRange, last: &Bytes, reverse: bool) -> Option<KeyRange> {
    if reverse {
        // This also covers the empty key, which as an end would mean no bound.
        (*last > range.start).then(|| KeyRange::new(&range.start, last))
    } else {
        Some(KeyRange::from(KeyRange::key(last.clone()).end..range.end)).filter(|rest| !rest.is_empty())
    }
}
