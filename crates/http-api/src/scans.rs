//! The operations that read a range: `scan` returns one page, and `scan-all` streams all of them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{Entry, KeyRange, ScanOptions};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::call::{Call, UNCOUNTED_BYTES, by_size};
use crate::failure::Failure;
use crate::reads::{self, View};
use crate::request::{LIMIT_MAX, Scan};
use crate::response::{Data, Digits, EntryView, Event, Reply, is_false};
use crate::runs::FirstRead;
use crate::{operations, stale};

/// The keys and values at which a page ends.
const PAGE_BYTES: usize = 1 << 20;
/// The pages of a stream start small and grow by this factor, because many callers stop early.
const FIRST_PAGE_ENTRIES: usize = 128;
const PAGE_GROWTH: usize = 8;

#[derive(Serialize)]
struct Page {
    ts: Digits,
    entries: Vec<EntryView>,
    next: Option<NextPage>,
    #[serde(skip_serializing_if = "is_false")]
    needs_end: bool,
}

/// The request that continues a scan.
#[derive(Serialize)]
struct NextPage {
    start: Data,
    end: Data,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<usize>,
    reverse: bool,
    keys_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts: Option<Digits>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stale_snapshot: Option<String>,
}

/// A stream between two pages. It holds no entries then, so a caller that pauses costs little.
struct Streaming {
    call: Call,
    view: View,
    timeout: Duration,
    /// Its limit counts the entries that are left.
    options: ScanOptions,
    page_entries: usize,
    rest: KeyRange,
    stop: CancellationToken,
}

pub async fn page(call: &Call, scan: Scan) -> Result<Reply, Failure> {
    let Scan { range, options, moment } = scan;
    let view = View::open(call, moment, FirstRead::Scan(&range, options.reverse)).await?;
    reads::respond(call, || read_page(call, &view, &range, options)).await
}

/// Reads the first page before it replies, so that its errors are those of the request.
pub async fn stream(call: Call, scan: Scan, stop: CancellationToken) -> Result<Reply, Failure> {
    let Scan { range, options, moment } = scan;
    let timeout = call.left();
    let streaming = Streaming {
        view: View::open(&call, moment, FirstRead::Scan(&range, options.reverse)).await?,
        call,
        timeout,
        options,
        page_entries: FIRST_PAGE_ENTRIES,
        rest: range,
        stop,
    };
    let (first, streaming) = streaming.next().await?;
    let first = stream::iter([Event::Page(first)]);
    if streaming.is_none() {
        return Ok(Reply::Stream(first.boxed()));
    }
    let later = stream::unfold(streaming, |streaming| async {
        let streaming = streaming?;
        let format = streaming.call.format;
        Some(match streaming.next().await {
            Ok((body, streaming)) => (Event::Page(body), streaming),
            Err(failure) => (Event::Error(failure.encode(format).into()), None),
        })
    });
    Ok(Reply::Stream(first.chain(later).boxed()))
}

impl Streaming {
    /// Returns the next page, and itself unless that is the last.
    async fn next(mut self) -> Result<(Bytes, Option<Streaming>), Failure> {
        if self.stop.is_cancelled() {
            return Err(operations::stopping());
        }
        self.call.renew(self.timeout);
        let limit = self.page_entries.min(self.options.limit);
        let (mut page, bytes) = read_page(&self.call, &self.view, &self.rest, ScanOptions { limit, ..self.options }).await?;
        let is_limited = self.options.limit < usize::MAX;
        if is_limited {
            self.options.limit -= page.entries.len();
        }
        page.next.take_if(|_| self.options.limit == 0);
        let rest = page.next.as_mut().map(|next| {
            next.limit = is_limited.then_some(self.options.limit);
            KeyRange::from(next.start.0.clone()..next.end.0.clone())
        });
        let (format, shares) = (self.call.format, Arc::clone(&self.call.session.shares));
        let body = by_size(format, bytes, move || format.encode(&page, bytes)).await?;
        let body = match body.len() {
            ..=UNCOUNTED_BYTES => body.into(),
            bytes => shares.responses.take(bytes, self.timeout).await?.attach(body),
        };
        let page_entries = LIMIT_MAX.min(PAGE_GROWTH * self.page_entries);
        Ok((
            body,
            rest.map(|rest| Streaming {
                rest,
                page_entries,
                ..self
            }),
        ))
    }
}

async fn read_page(call: &Call, view: &View, range: &KeyRange, options: ScanOptions) -> Result<(Page, usize), Failure> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    let mut found: BoxStream<'_, Result<Entry, _>> = view.scan(range.clone(), options);
    while bytes < PAGE_BYTES
        && let Some(entry) = found.try_next().await?
    {
        let entry = EntryView::from(entry);
        bytes += entry.bytes();
        entries.push(entry);
    }
    let is_full = entries.len() == options.limit || bytes >= PAGE_BYTES;
    let last = entries.last().filter(|_| is_full);
    let ts = view.ts(call).await?.0;
    let next = last
        .and_then(|last| beyond(range, &last.key.0, options.reverse))
        .map(|rest| NextPage {
            start: Data(rest.start),
            end: Data(rest.end),
            limit: Some(options.limit),
            reverse: options.reverse,
            keys_only: options.keys_only,
            ts: view.stale.is_none().then_some(Digits(ts)),
            stale_snapshot: view.stale.as_deref().map(stale::format),
        });
    bytes += entries.len() * EntryView::OVERHEAD_BYTES;
    let (ts, needs_end) = (Digits(ts), view.needs_end);
    Ok((
        Page {
            ts,
            entries,
            next,
            needs_end,
        },
        bytes,
    ))
}

/// Returns the part of `range` that a scan reads after `last`. It copies that key, which would keep a whole page allocated.
fn beyond(range: &KeyRange, last: &[u8], reverse: bool) -> Option<KeyRange> {
    let last = Bytes::copy_from_slice(last);
    if reverse {
        // This also covers the empty key, which as an end would mean no bound.
        (last > range.start).then(|| KeyRange::new(&range.start, &last))
    } else {
        Some(KeyRange::from(KeyRange::key(last).end..range.end.clone())).filter(|rest| !rest.is_empty())
    }
}
