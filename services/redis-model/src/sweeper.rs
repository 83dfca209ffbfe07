//! Deletes expired keys and the elements of dropped collections, so that they leave the disk without being read.
//!
//! Every proxy sweeps. All deletions are ordinary transactions, so two sweepers can waste work but do no harm. The cluster's GC
//! then frees the space.

mod cursor;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use client::Isolation;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use self::cursor::Cursor;
use crate::Error;
use crate::context::{Abort, Context};
use crate::database::Shared;
use crate::executor::{Access, JobKey};
use crate::layout::{Direction, Index, Span, successor};
use crate::storage::{Pair, RecordMap};
use crate::value::Value;

/// The pause after a pass that found nothing more, in milliseconds. It is random, so that proxies take turns.
const PAUSE_MS: std::ops::Range<u64> = 1000..3000;
/// The pause between passes while there is a backlog.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
/// The clock is checked at most this often.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
/// A larger difference between the proxy's clock and the cluster's is logged.
const SKEW_MS_MAX: u64 = 1000;
/// The keys or records that one transaction deletes.
const PAGE_RECORDS: usize = 1024;
/// The dropped collections that one pass works on.
const COLLECTIONS_MAX: usize = 16;
/// Expiring a key reads its head, which can be large. A page of expired keys therefore starts with this many, and grows while
/// there is a backlog and its heads stay below [`PAGE_BYTES`].
const PAGE_KEYS_MIN: usize = 16;
const PAGE_BYTES: usize = 4 << 20;

/// Owns the sweeper's thread.
pub(crate) struct Sweeper(mpsc::SyncSender<()>);

/// Where the sweeper continues.
#[derive(Default)]
pub(crate) struct Position {
    expiry: Cursor,
    /// The size of the next page of expired keys, if that is above the minimum.
    page_keys: usize,
    garbage: Cursor,
    clock_checked_at: Option<MonoTime>,
    is_skew_logged: bool,
}

impl Sweeper {
    pub fn start(shared: Arc<Shared>) -> Sweeper {
        let (sender, stop) = mpsc::sync_channel(1);
        base::thread::spawn("redis-sweep", move || {
            let (mut position, mut random) = (Position::default(), rand::make_rng::<SmallRng>());
            let mut pause = Duration::from_millis(PAUSE_MS.start);
            while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                pause = Duration::from_millis(random.random_range(PAUSE_MS));
                match position.sweep(&shared) {
                    Ok(true) => pause = BUSY_PAUSE,
                    Ok(false) => {}
                    Err(Abort::Failed(Error::NoTransactions)) => return,
                    Err(abort) => tracing::debug!(?abort, "sweep expired and deleted data"),
                }
            }
        });
        Sweeper(sender)
    }

    pub fn stop(&self) {
        // The thread may have ended already.
        let _ = self.0.try_send(());
    }
}

impl Position {
    /// Deletes a page of each kind of garbage. Returns true if more is due.
    pub fn sweep(&mut self, shared: &Shared) -> Result<bool, Abort> {
        self.check_clock(shared)?;
        let now_ms = shared.now_ms();
        let sweep = |span: &mut Span| sweep_expired(shared, span, &mut self.page_keys);
        let has_expired = self
            .expiry
            .advance(&shared.layout, Index::Expiry, now_ms, shared.timeout, sweep);
        if has_expired == Err(Error::NoTransactions.into()) {
            return has_expired;
        }
        // A failure of one kind must not stop the others.
        let sweep = |span: &mut Span| sweep_dropped(shared, span);
        let has_dropped = self
            .garbage
            .advance(&shared.layout, Index::Garbage, now_ms, shared.timeout, sweep);
        Ok(has_expired? | has_dropped?)
    }

    fn check_clock(&mut self, shared: &Shared) -> Result<(), Abort> {
        let now = MonoTime::now();
        if self.clock_checked_at.is_some_and(|at| now.since(at) < CLOCK_INTERVAL) {
            return Ok(());
        }
        shared.storage.set_clock()?;
        self.clock_checked_at = Some(now);
        let ahead_ms = shared.storage.clock().skew_ms();
        let is_skewed = ahead_ms.unsigned_abs() >= SKEW_MS_MAX;
        if is_skewed && !self.is_skew_logged {
            tracing::warn!(
                ahead_ms,
                "this machine's clock differs from the cluster's, by which keys expire; check both"
            );
        }
        self.is_skew_logged = is_skewed;
        Ok(())
    }
}

/// Handles the first entries of the expiry index in `span`, and removes their range from it. Returns true if there were any.
fn sweep_expired(shared: &Shared, span: &mut Span, page_keys: &mut usize) -> Result<bool, Abort> {
    let layout = &shared.layout;
    let limit = (*page_keys).clamp(PAGE_KEYS_MIN, PAGE_RECORDS);
    let (records, is_complete) = shared
        .storage
        .begin(&Default::default(), Isolation::Snapshot, &[])?
        .scan_keys(span, limit)?;
    let entries: Vec<(u64, Bytes)> = records.iter().filter_map(|(key, _)| layout.parse_expiry(key)).collect();
    if !entries.is_empty() {
        // After a failure, the next page is small.
        *page_keys = 0;
        let key = |(_, head): &(u64, Bytes)| JobKey {
            head: head.clone(),
            name: layout.parse_head(head).1,
            access: Access::Write,
        };
        let keys = entries.iter().map(key).collect();
        let reclaim = move |cx: &mut Context<'_>| {
            let (mut deleted, mut bytes) = (0, 0);
            for (indexed, head) in &entries {
                bytes += cx.cached(head).map_or(0, Value::inline_len);
                deleted += u64::from(cx.reclaim(head, *indexed)?);
            }
            Ok((deleted, bytes))
        };
        let (deleted, bytes) = futures::executor::block_on(shared.executor.call(keys, reclaim))?;
        shared.counters.expired_keys.fetch_add(deleted, Ordering::Relaxed);
        *page_keys = (records.len() * 4).min(PAGE_BYTES / (bytes / records.len()).max(1));
    }
    span.start = next_key(&records, is_complete).unwrap_or_else(|| span.end.clone());
    Ok(!records.is_empty())
}

/// Like [`sweep_expired`] for the elements of dropped collections. Nothing refers to them, so this needs no job.
fn sweep_dropped(shared: &Shared, span: &mut Span) -> Result<bool, Abort> {
    let layout = &shared.layout;
    let mut transaction = shared.storage.begin(&Default::default(), Isolation::Snapshot, &[])?;
    let (collections, is_complete) = transaction.scan(span, Direction::Forward, COLLECTIONS_MAX)?;
    let (mut writes, mut deleted, mut next) = (RecordMap::new(), 0, next_key(&collections, is_complete));
    for (key, from) in &collections {
        let Some(id) = layout.parse_garbage(key) else { continue };
        let rest = Span::new(layout.element(id, from), layout.elements(id).end);
        let (elements, is_done) = transaction.scan_keys(&rest, PAGE_RECORDS - deleted)?;
        let resume = next_key(&elements, is_done).map(|next| layout.parse_element(&next));
        deleted += elements.len();
        writes.extend(elements.into_iter().map(|(key, _)| (key, None)));
        writes.insert(key.clone(), resume);
        if !is_done {
            next = Some(key.clone());
            break;
        }
    }
    transaction.allow_almost_full();
    transaction.commit(RecordMap::new(), writes)?;
    span.start = next.unwrap_or_else(|| span.end.clone());
    shared.counters.reclaimed_records.fetch_add(deleted as u64, Ordering::Relaxed);
    Ok(!collections.is_empty())
}

/// Returns the key at which a forward scan continues after `page`, unless it is complete.
fn next_key(page: &[Pair], is_complete: bool) -> Option<Bytes> {
    page.last().filter(|_| !is_complete).map(|(last, _)| successor(last))
}
