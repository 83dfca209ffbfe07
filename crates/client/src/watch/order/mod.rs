//! Turns the feeds of many regions into one ordered sequence per watch. It performs no I/O, and all keys are wire keys.
//!
//! A watch's range is divided into *spans*, one per region. A span is either being located or registered with a store. Its
//! resolved timestamp says that all its changes up to there have arrived. The lowest one is the watch's *frontier*, up to which
//! the `sorter` releases changes. A span that fails is replaced by a new one that registers from the old one's resolved
//! timestamp, so the store sends the rest again and the sorter discards duplicates.
//!
//! An idle watch costs nothing when its region's resolved timestamp advances. The timestamp is stored once per region, and only
//! *active* watches, which wait for it, look at it. An idle region costs nothing either, because `idle` stores one timestamp for
//! all those of a store.
//!
//! Invariants:
//!
//! - The spans of a watch cover its range exactly, unless it has none because it failed or waits for its consumer.
//! - A span's ID is the request ID of at most one registration, so events of an earlier registration are ignored.

mod breaks;
mod idle;
mod matcher;
mod sorter;
mod spans;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts};
use bytes::Bytes;

use breaks::Breaks;
use idle::IdleSet;
use matcher::Matcher;
pub(super) use matcher::{Outcome, Row};
pub(super) use sorter::{Chunk, ChunkId, SpillJob, Spilled};
use sorter::{Sorter, TooLarge};

use super::{Break, ChangeBatch, WatchError, WatchOptions};
use crate::cache::Region;
use crate::keys::KeyRange;

/// A region whose resolved timestamp has not advanced for this long is checked for abandoned locks and for a new leader.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// The interval between such checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of concurrent checks.
const CHECKS_MAX: usize = 16;
/// A watch with more spans waits for all regions of its streams, instead of naming its own.
const NAMED_SPANS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WatchId(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SpanId(pub u64);

/// A region on the stream to one store.
type FeedId = (StoreId, RegionId);

/// Work for the shell.
#[derive(Debug)]
pub(super) enum Effect {
    /// Find the region of the range's start after `delay`, and call [`Machine::on_located`].
    Locate {
        span: SpanId,
        range: KeyRange,
        delay: Duration,
    },
    Register(Request),
    Deregister {
        span: SpanId,
        region: Arc<Region>,
    },
    /// Ask the store to reach this resolved timestamp as soon as it can, in these regions or else in all.
    Resolve {
        store: StoreId,
        ts: Ts,
        regions: Vec<u64>,
    },
    /// Resolve the region's locks, look up its leader, and call [`Machine::on_checked`].
    Check(Arc<Region>),
    /// Run the job on the watch's temporary file, and call [`Machine::on_spilled`].
    Spill(WatchId, SpillJob),
    /// The watch is registered, has a batch, or has failed.
    Wake(WatchId),
}

/// A registration to send to the region's leader.
#[derive(Debug)]
pub(super) struct Request {
    pub span: SpanId,
    pub region: Arc<Region>,
    pub range: KeyRange,
    pub checkpoint: Ts,
    /// Changes above this timestamp would be discarded.
    pub end_ts: Option<Ts>,
    pub options: Arc<WatchOptions>,
}

/// The state of all watches of a client.
#[derive(Default)]
pub(super) struct Machine {
    watches: BTreeMap<WatchId, WatchState>,
    spans: BTreeMap<SpanId, Span>,
    feeds: BTreeMap<FeedId, Feed>,
    /// The feeds that may have a span outside the idle set, and so can stall on their own.
    timed_feeds: BTreeSet<FeedId>,
    idle_sets: BTreeMap<StoreId, IdleSet>,
    /// The watches that wait for their frontier to advance.
    active: BTreeSet<WatchId>,
    /// The watches that have changes on the way to their file.
    spilling: BTreeSet<WatchId>,
    /// When each watch next reports progress.
    timers: BTreeSet<(MonoTime, WatchId)>,
    checks_in_flight: usize,
    last_id: u64,
    effects: Vec<Effect>,
}

struct WatchState {
    range: KeyRange,
    options: Arc<WatchOptions>,
    sorter: Sorter,
    breaks: Breaks,
    /// The spans by start key.
    spans: BTreeMap<Bytes, SpanId>,
    /// The spans that are not idle, by [`Span::resolved`].
    by_resolved: BTreeSet<(Ts, SpanId)>,
    /// The same for the idle spans on each store.
    idle: BTreeMap<StoreId, BTreeSet<(Ts, SpanId)>>,
    /// The number of registrations on each store.
    stores: BTreeMap<StoreId, usize>,
    /// The timestamp of the last [`Effect::Resolve`].
    requested: Ts,
    /// The number of spans whose incremental scan has ended.
    initialized: usize,
    /// The memory that the matchers of all spans use.
    pending_bytes: usize,
    /// The checkpoint of the last batch.
    reported: Ts,
    /// The entry in [`Machine::timers`], or `None` if a progress report is due.
    progress_at: Option<MonoTime>,
    failure: Option<WatchError>,
}

struct Span {
    watch: WatchId,
    range: KeyRange,
    /// A lower bound of the resolved timestamp. [`Span::latest_resolved`] includes what the region has reported since.
    resolved: Ts,
    /// The store whose idle set has this span.
    idle_on: Option<StoreId>,
    /// The number of consecutive attempts that made no progress.
    failures: u32,
    registration: Option<Registration>,
}

struct Registration {
    region: Arc<Region>,
    checkpoint: Ts,
    matcher: Matcher,
    /// The value of [`Feed::reports`] when the incremental scan ended. Only later reports apply to this registration.
    initialized_at: Option<u64>,
}

/// What the registrations of one region on one stream share.
struct Feed {
    region: Arc<Region>,
    spans: BTreeSet<SpanId>,
    /// The last resolved timestamp that was reported for all registrations, and the number of such reports.
    resolved: Ts,
    reports: u64,
    /// The highest timestamp of an [`Effect::Resolve`] that has named the region.
    requested: Ts,
    /// The region has joined the idle set, and has not left it.
    has_joined: bool,
    /// When to check the region, unless its resolved timestamp advances first. `None` during a check.
    check_at: Option<MonoTime>,
}

impl Machine {
    /// Returns the effects of the calls since the last time, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Starts a watch of the changes after `checkpoint` in a range that is not empty.
    pub fn open(&mut self, now: MonoTime, range: KeyRange, checkpoint: Ts, options: WatchOptions) -> WatchId {
        let id = WatchId(self.next_id());
        let watch = WatchState {
            range: range.clone(),
            sorter: Sorter::new(checkpoint, &options),
            breaks: Breaks::default(),
            options: Arc::new(options),
            spans: BTreeMap::new(),
            by_resolved: BTreeSet::new(),
            idle: BTreeMap::new(),
            stores: BTreeMap::new(),
            requested: Ts(0),
            initialized: 0,
            pending_bytes: 0,
            reported: checkpoint,
            progress_at: None,
            failure: None,
        };
        self.watches.insert(id, watch);
        self.locate(id, range, checkpoint, 0);
        self.schedule_progress(now, id);
        self.update(id);
        id
    }

    /// Ends a watch.
    pub fn close(&mut self, id: WatchId) {
        self.cancel_spans(id);
        self.active.remove(&id);
        self.spilling.remove(&id);
        if let Some(at) = self.watches.remove(&id).and_then(|watch| watch.progress_at) {
            self.timers.remove(&(at, id));
        }
    }

    /// Returns how many spans of a watch are initialized and how many it has, or the error that ended it.
    pub fn initialized(&mut self, id: WatchId) -> Result<(usize, usize), WatchError> {
        let watch = self.watch(id);
        watch.failure.take().map_or(Ok((watch.initialized, watch.spans.len())), Err)
    }

    /// Returns the next batch, if there is one. An error follows the last batch of a failed watch.
    pub fn take(&mut self, now: MonoTime, id: WatchId) -> Option<Result<ChangeBatch, WatchError>> {
        self.advance_frontier(id);
        let watch = self.watch(id);
        if !watch.has_batch() {
            if watch.sorter.has_resolved_chunk() {
                self.maybe_start_spill_job(id);
                return None;
            }
            return watch.failure.take().map(Err);
        }
        let (changes, checkpoint) = watch.sorter.take(watch.breaks.first_after(watch.reported));
        assert!(checkpoint >= watch.reported, "a checkpoint moved backwards");
        watch.reported = checkpoint;
        self.schedule_progress(now, id);
        self.update(id);
        Some(Ok(ChangeBatch {
            changes,
            checkpoint: checkpoint.into(),
            snapshot: false,
        }))
    }

    /// Returns the breaks up to the checkpoint of the last batch.
    pub fn take_breaks(&mut self, id: WatchId) -> Vec<Break> {
        let watch = self.watch(id);
        watch.breaks.take_up_to(watch.reported)
    }

    /// Handles the rows of a registration. `oldest` is a GC safe point that was read after they arrived, or zero if the store
    /// checks it.
    pub fn on_rows(&mut self, id: SpanId, rows: Vec<Row>, oldest: Ts) {
        let Some(span) = self.spans.get_mut(&id) else { return };
        let Some(registration) = &mut span.registration else {
            return;
        };
        let watch_id = span.watch;
        let watch = self.watches.get_mut(&watch_id).expect("a span has a watch");
        let rows = Vec::from_iter(rows.into_iter().filter_map(|row| spans::clip(row, &span.range)));
        if let Some(commit_ts) = rows.iter().find_map(|row| watch.gap_before(row)) {
            return self.fail(watch_id, WatchError::HistoryErased { commit_ts });
        }
        for row in &rows {
            if let Row::Break(found) = row
                && found.ts > watch.reported
                && watch.breaks.insert(found.clone()) > watch.options.buffer_bytes_max.max(breaks::BYTES_MIN)
            {
                return self.on_too_old(id, found.ts);
            }
        }
        if registration.initialized_at.is_none() && rows.iter().any(|row| matches!(row, Row::Initialized)) {
            if registration.checkpoint < oldest {
                return self.on_too_old(id, oldest);
            }
            registration.initialized_at = Some(self.feeds[&feed_id(&registration.region)].reports);
            watch.initialized += 1;
            // An earlier request may have missed this registration.
            watch.requested = Ts(0);
            let feed = self.feeds.get_mut(&feed_id(&registration.region));
            feed.expect("a registration has a feed").requested = Ts(0);
            if watch.initialized == watch.spans.len() {
                self.effects.push(Effect::Wake(watch_id));
            }
        }
        watch.pending_bytes -= registration.matcher.bytes();
        let result = (rows.into_iter()).try_for_each(|row| registration.matcher.on_row(row, &mut watch.sorter));
        watch.pending_bytes += registration.matcher.bytes();
        let result = result.and_then(|()| self.limit_pending(watch_id));
        self.on_sorted(watch_id, result);
    }

    /// Returns true if the shell must not read more rows yet, because the changes of a watch exceed its memory until a job ends.
    pub fn is_spilling(&self) -> bool {
        !self.spilling.is_empty()
    }

    /// Ends the job of an [`Effect::Spill`].
    pub fn on_spilled(&mut self, id: WatchId, result: Spilled) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        let result = watch.sorter.on_spilled(result);
        // The error may have waited for this job.
        if watch.failure.is_some() {
            self.effects.push(Effect::Wake(id));
        }
        self.on_sorted(id, result);
    }

    /// Handles a resolved timestamp for all initialized registrations of `regions` on a store.
    pub fn on_regions_resolved(&mut self, now: MonoTime, store: StoreId, regions: &[u64], ts: Ts) {
        for region in regions {
            let id = (store, RegionId(*region));
            self.set_idle(now, id, false);
            if let Some(feed) = self.feeds.get_mut(&id) {
                if ts > feed.resolved {
                    feed.on_progress(now);
                }
                feed.resolved = ts;
                feed.reports += 1;
            }
        }
        self.update_active();
    }

    /// Handles a resolved timestamp for one registration.
    pub fn on_span_resolved(&mut self, now: MonoTime, id: SpanId, ts: Ts) {
        let Some(span) = self.spans.get(&id).filter(|span| span.is_initialized() && ts > span.resolved) else {
            return;
        };
        let watch = span.watch;
        if let Some(feed) = span.region().and_then(|region| self.feeds.get_mut(&feed_id(region))) {
            feed.on_progress(now);
        }
        self.raise_resolved(id, ts);
        self.update(watch);
    }

    /// Ends the span's watch, because its changes before `oldest` are no longer kept.
    pub fn on_too_old(&mut self, id: SpanId, oldest: Ts) {
        if let Some(span) = self.spans.get(&id) {
            let checkpoint = span.resolved;
            self.fail(span.watch, WatchError::CheckpointTooOld { checkpoint, oldest });
        }
    }

    /// Ends the span's watch with an error.
    pub fn on_fatal(&mut self, id: SpanId, error: WatchError) {
        if let Some(span) = self.spans.get(&id) {
            self.fail(span.watch, error);
        }
    }

    /// Starts the progress reports and the checks that are due.
    pub fn on_tick(&mut self, now: MonoTime) {
        while let Some(&(_, id)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.timers.pop_first();
            self.watch(id).progress_at = None;
            self.update(id);
        }
        let due = |id| Some((self.feeds[&id].check_at.filter(|at| *at <= now)?, id));
        let mut stalled: Vec<_> = self.feeds_to_time(now).filter_map(due).collect();
        stalled.sort_unstable();
        for (_, id) in stalled.into_iter().take(CHECKS_MAX - self.checks_in_flight) {
            let feed = self.feeds.get_mut(&id).expect("the feed was just found");
            feed.check_at = None;
            self.checks_in_flight += 1;
            self.effects.push(Effect::Check(feed.region.clone()));
        }
    }

    /// Ends a check. If the region has another leader, its spans register again.
    pub fn on_checked(&mut self, now: MonoTime, region: &Region, has_moved: bool) {
        self.checks_in_flight -= 1;
        let Some(feed) = self.feeds.get_mut(&feed_id(region)) else {
            return;
        };
        // The region has made progress in the meantime.
        if feed.check_at.is_some() {
            return;
        }
        feed.check_at = Some(now + CHECK_INTERVAL);
        if has_moved {
            for id in feed.spans.clone() {
                self.deregister(id);
                self.retry(id);
            }
        }
    }

    fn on_sorted(&mut self, id: WatchId, result: Result<(), TooLarge>) {
        match result {
            Ok(()) => self.update(id),
            Err(TooLarge(commit_ts)) => {
                let bytes_max = self.watch(id).options.buffer_bytes_max;
                self.fail(id, WatchError::TransactionTooLarge { commit_ts, bytes_max });
            }
        }
    }

    fn maybe_start_spill_job(&mut self, id: WatchId) {
        let sorter = &mut self.watches.get_mut(&id).expect("the watch is open").sorter;
        self.effects.extend(sorter.next_spill_job().map(|job| Effect::Spill(id, job)));
        if sorter.is_spilling() {
            self.spilling.insert(id);
        } else {
            self.spilling.remove(&id);
        }
    }

    fn update_active(&mut self) {
        for id in Vec::from_iter(self.active.iter().copied()) {
            self.update(id);
        }
    }

    /// Advances a watch after any change of its state.
    fn update(&mut self, id: WatchId) {
        self.advance_frontier(id);
        if self.watch(id).sorter.is_pass_complete() {
            self.cancel_spans(id);
            let watch = self.watch(id);
            if watch.sorter.is_empty() && watch.failure.is_none() {
                let (range, checkpoint) = (watch.range.clone(), watch.sorter.start_next_pass());
                watch.requested = Ts(0);
                self.locate(id, range, checkpoint, 1);
            }
        }
        self.maybe_start_spill_job(id);
        self.maybe_request_resolve(id);
        let watch = self.watches.get_mut(&id).expect("the watch is open");
        let has_batch = watch.has_batch();
        let awaits_batch = !has_batch && (!watch.sorter.is_empty() || !watch.breaks.is_empty() || watch.progress_at.is_none());
        if !watch.spans.is_empty() && (awaits_batch || watch.sorter.pass_end().is_some()) {
            self.active.insert(id);
        } else {
            self.active.remove(&id);
        }
        if has_batch {
            self.effects.push(Effect::Wake(id));
        }
    }

    /// One request is outstanding at a time. The next one covers all changes that arrive meanwhile.
    fn maybe_request_resolve(&mut self, id: WatchId) {
        let watch = self.watches.get_mut(&id).expect("the watch is open");
        let Some(ts) = watch.sorter.awaited().filter(|_| watch.requested <= watch.sorter.resolved()) else {
            return;
        };
        watch.requested = ts;
        let mut named: BTreeMap<StoreId, Vec<u64>> = BTreeMap::new();
        if watch.spans.len() > NAMED_SPANS_MAX {
            named.extend(watch.stores.keys().map(|store| (*store, Vec::new())));
        } else {
            for region in watch.spans.values().filter_map(|span| self.spans[span].region()) {
                let feed = self.feeds.get_mut(&feed_id(region)).expect("a registration has a feed");
                if feed.requested < ts {
                    feed.requested = ts;
                    named.entry(region.store()).or_default().push(region.meta.id);
                }
            }
        }
        let requests = named
            .into_iter()
            .map(|(store, regions)| Effect::Resolve { store, ts, regions });
        self.effects.extend(requests);
    }

    /// Refreshes the span with the lowest known resolved timestamp until that one is current, and passes the frontier to the
    /// sorter.
    fn advance_frontier(&mut self, id: WatchId) {
        while let Some(&(known, span)) = self.watch(id).by_resolved.first() {
            let latest = self.spans[&span].latest_resolved(&self.feeds, &self.idle_sets);
            if latest == known {
                break;
            }
            self.raise_resolved(span, latest);
        }
        let watch = &self.watches[&id];
        let lowest = watch.by_resolved.first().map(|(ts, _)| *ts);
        if let Some(frontier) = lowest.into_iter().chain(self.idle_frontier(watch)).min() {
            self.watch(id).sorter.on_resolved(frontier);
        }
    }

    /// Drops prewrites until those of the watch fit its memory limit.
    fn limit_pending(&mut self, id: WatchId) -> Result<(), TooLarge> {
        let watch = self.watches.get_mut(&id).expect("the watch is open");
        while watch.pending_bytes > watch.options.buffer_bytes_max {
            let bytes = |span: &&SpanId| self.spans[*span].registration.as_ref().map_or(0, |it| it.matcher.bytes());
            let largest = watch.spans.values().max_by_key(bytes);
            let registration = largest.and_then(|span| self.spans.get_mut(span)?.registration.as_mut());
            let matcher = &mut registration.expect("a registration holds the pending bytes").matcher;
            watch.pending_bytes -= matcher.bytes();
            let result = matcher.shrink(&mut watch.sorter);
            watch.pending_bytes += matcher.bytes();
            result?;
        }
        Ok(())
    }

    fn schedule_progress(&mut self, now: MonoTime, id: WatchId) {
        let watch = self.watches.get_mut(&id).expect("the watch is open");
        if let Some(at) = watch.progress_at.take() {
            self.timers.remove(&(at, id));
        }
        let nanos = u64::try_from(watch.options.progress_interval.as_nanos()).unwrap_or(u64::MAX);
        if nanos > 0 {
            let at = MonoTime(now.0.saturating_add(nanos));
            watch.progress_at = Some(at);
            self.timers.insert((at, id));
        }
    }

    fn fail(&mut self, id: WatchId, error: WatchError) {
        self.cancel_spans(id);
        self.active.remove(&id);
        self.watch(id).failure = Some(error);
        self.maybe_start_spill_job(id);
        self.effects.push(Effect::Wake(id));
    }

    fn watch(&mut self, id: WatchId) -> &mut WatchState {
        self.watches.get_mut(&id).expect("the watch is open")
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl WatchState {
    /// Returns the timestamp of a range deletion that must end the watch. One that is buffered came from an earlier registration,
    /// after all changes that it erased.
    fn gap_before(&self, row: &Row) -> Option<Ts> {
        let Row::Erasure(deletion) = row else { return None };
        (!self.options.skip_erased && !self.sorter.covers(deletion)).then_some(deletion.commit_ts)
    }

    fn has_batch(&self) -> bool {
        let has_break = || (self.breaks.first_after(self.reported)).is_some_and(|ts| ts <= self.sorter.ready_checkpoint());
        self.sorter.has_ready() || (self.progress_at.is_none() && self.sorter.ready_checkpoint() > self.reported) || has_break()
    }
}

impl Feed {
    fn on_progress(&mut self, now: MonoTime) {
        self.check_at = Some(now + STALLED_AFTER);
    }
}

fn feed_id(region: &Region) -> FeedId {
    (region.store(), region.id())
}

#[cfg(test)]
mod tests;
