//! Deletes expired keys and the elements of dropped collections, so that they leave the disk without being read.
//!
//! Every proxy sweeps. All deletions are ordinary transactions, so two sweepers can waste work but do no harm. The cluster's GC
//! then frees the space.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use base::WallTime;
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use crate::context::{Abort, Context, Failure};
use crate::database::Shared;
use crate::executor::{Access, JobKey};
use crate::layout::{Direction, Span, successor};
use crate::storage::{Pair, RecordMap};
use crate::{Error, Item};

/// The pause after a pass that found nothing more, in milliseconds. It is random, so that proxies take turns.
const PAUSE_MS: std::ops::Range<u64> = 1000..3000;
/// The pause between passes while there is a backlog.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
/// The keys or records that one transaction deletes.
const PAGE_RECORDS: usize = 1024;
/// The dropped collections that one pass works on.
const COLLECTIONS_MAX: usize = 16;
/// A pass continues in the expiry index where the last one ended, so that it does not pass the same tombstones again. An entry can
/// be committed behind that position, so the sweeper starts from the beginning at this interval.
const RESTART_MS: u64 = 60_000;
/// How far the position stays behind the clock, to leave time for commits that are in flight.
const LAG_MS: u64 = 5000;

/// Owns the sweeper's thread.
pub(crate) struct Sweeper(mpsc::SyncSender<()>);

/// Where the sweeper continues.
#[derive(Default)]
pub(crate) struct Position {
    expiry: Bytes,
    garbage: Bytes,
    raw: Bytes,
    restarted_ms: u64,
}

impl Sweeper {
    pub fn start(shared: Arc<Shared>) -> Sweeper {
        let (sender, stop) = mpsc::sync_channel(1);
        base::thread::spawn("redis-sweep", move || {
            let (mut position, mut random) = (Position::default(), SmallRng::from_os_rng());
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
        let now_ms = WallTime::now().0;
        if now_ms.abs_diff(self.restarted_ms) >= RESTART_MS {
            (self.expiry, self.restarted_ms) = (Bytes::new(), now_ms);
        }
        let has_expired = self.sweep_expired(shared, now_ms);
        if has_expired == Err(Error::NoTransactions.into()) {
            return has_expired;
        }
        // A failure of one kind must not stop the others.
        let (has_dropped, has_raw) = (self.sweep_dropped(shared), self.sweep_raw(shared, now_ms));
        Ok(has_expired? | has_dropped? | has_raw?)
    }

    fn sweep_expired(&mut self, shared: &Shared, now_ms: u64) -> Result<bool, Abort> {
        let layout = &shared.layout;
        let mut due = layout.expiries(0, now_ms + 1);
        due.start = due.start.max(self.expiry.clone());
        if due.is_empty() {
            return Ok(false);
        }
        let mut snapshot = shared.storage.begin(&Default::default())?;
        let (records, is_complete) = snapshot.scan(&due, Direction::Forward, PAGE_RECORDS)?;
        let entries: Vec<(u64, Bytes)> = records.iter().filter_map(|(key, _)| layout.parse_expiry(key)).collect();
        if !entries.is_empty() {
            let key = |(_, head): &(u64, Bytes)| JobKey {
                head: head.clone(),
                name: layout.parse_head(head).1,
                access: Access::Write,
            };
            let keys = entries.iter().map(key).collect();
            let reclaim = move |cx: &mut Context<'_>| {
                let deleted = entries
                    .iter()
                    .map(|(indexed, head)| cx.reclaim(head, *indexed).map(u64::from));
                deleted.sum::<Result<u64, Failure>>()
            };
            let deleted = futures::executor::block_on(shared.executor.call(keys, reclaim))?;
            shared.counters.expired_keys.fetch_add(deleted, Ordering::Relaxed);
        }
        self.expiry = match records.last() {
            Some((last, _)) if !is_complete => successor(last),
            _ => layout.expiries(0, now_ms.saturating_sub(LAG_MS)).end,
        };
        Ok(!is_complete)
    }

    /// Deletes elements of the next dropped collections. Nothing refers to them, so this needs no job.
    fn sweep_dropped(&mut self, shared: &Shared) -> Result<bool, Abort> {
        let layout = &shared.layout;
        let mut span = layout.all_garbage();
        span.start = span.start.max(std::mem::take(&mut self.garbage));
        let mut transaction = shared.storage.begin(&Default::default())?;
        let (collections, is_complete) = transaction.scan(&span, Direction::Forward, COLLECTIONS_MAX)?;
        let (mut writes, mut deleted, mut has_more) = (RecordMap::new(), 0, !is_complete);
        let mut next = collections.last().filter(|_| !is_complete).map(|(key, _)| successor(key));
        for (key, from) in collections {
            let Some(id) = layout.parse_garbage(&key) else { continue };
            let rest = Span::new(layout.element(id, &from), layout.elements(id).end);
            let (elements, is_done) = transaction.scan(&rest, Direction::Forward, PAGE_RECORDS - deleted)?;
            let resume = elements
                .last()
                .filter(|_| !is_done)
                .map(|(last, _)| successor(&layout.parse_element(last)));
            deleted += elements.len();
            writes.extend(elements.into_iter().map(|(key, _)| (Bytes::copy_from_slice(&key), None)));
            writes.insert(key.clone(), resume);
            if !is_done {
                (next, has_more) = (Some(key), true);
                break;
            }
        }
        transaction.commit(RecordMap::new(), writes)?;
        self.garbage = next.unwrap_or_default();
        shared.counters.reclaimed_records.fetch_add(deleted as u64, Ordering::Relaxed);
        Ok(has_more)
    }

    /// Deletes the expired raw records of one page. They have no index, so the sweeper walks through all of them slowly.
    fn sweep_raw(&mut self, shared: &Shared, now_ms: u64) -> Result<bool, Abort> {
        // Without a prefix, a record that looks like an expired item can belong to another application.
        if !shared.probe_raw()? || shared.layout.prefix().is_empty() {
            return Ok(false);
        }
        let (expired, next) = raw_page(shared, self.raw.clone(), |item| !item.is_live(now_ms))?;
        if !expired.is_empty() {
            let deleted = shared.adopt(&expired)?;
            shared.counters.expired_keys.fetch_add(deleted as u64, Ordering::Relaxed);
        }
        self.raw = next.unwrap_or_default();
        Ok(expired.len() >= PAGE_RECORDS / 4)
    }
}

/// Adopts every raw record, and returns their number.
pub(crate) fn migrate(shared: &Shared) -> Result<u64, Error> {
    const ATTEMPTS_MAX: usize = 100;
    if shared.layout.prefix().is_empty() {
        let reason = "without ferrite-prefix, the pool's raw records cannot be distinguished from those of other applications";
        return Err(Error::Rejected(reason.into()));
    }
    let (mut moved, mut start) = (0, shared.probe_raw().map_err(Abort::into_error)?.then(Bytes::new));
    while let Some(from) = start {
        let (names, next) = raw_page(shared, from, |_| true).map_err(Abort::into_error)?;
        let mut attempts = (0..ATTEMPTS_MAX).map(|_| shared.adopt(&names));
        let adopted = attempts.find(|outcome| !matches!(outcome, Err(Abort::Conflict(_))));
        moved += adopted.ok_or(Error::Contended)?.map_err(Abort::into_error)? as u64;
        start = next;
    }
    shared.probe_raw().map_err(Abort::into_error)?;
    Ok(moved)
}

/// Reads a page of raw records from the name `start` on. Returns the names of the selected items, and the start of the next page.
fn raw_page(shared: &Shared, start: Bytes, select: impl Fn(&Item) -> bool) -> Result<(Vec<Bytes>, Option<Bytes>), Abort> {
    let prefix = shared.layout.prefix();
    let records = shared.storage.raw_scan(prefix, shared.layout.raw(&start), PAGE_RECORDS)?;
    let name = |(key, _): &Pair| Bytes::copy_from_slice(&key[prefix.len()..]);
    let selected = records
        .iter()
        .filter(|(_, record)| Item::decode(record).is_some_and(|item| select(&item)));
    let next = records.get(PAGE_RECORDS - 1).map(|last| successor(&name(last)));
    Ok((selected.map(name).collect(), next))
}
