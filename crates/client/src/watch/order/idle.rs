//! Follows each store's *idle set*: the spans whose regions do not change, and which share one resolved timestamp.
//!
//! A store names a region only when it joins or leaves the set. A watch keeps its idle spans apart from the others, by store, so its
//! frontier passes any number of them in one step:
//!
//! ```text
//! message                  A    B    C
//! 20, A B C have joined    20   20   20
//! 30, B has left           30   20   30
//! 35 for region B          30   35   30
//! 40                       40   35   40
//! ```
//!
//! A span that is initialized later is not in the set until the store names its region again.

use base::{MonoTime, RegionId, StoreId, Ts};
use proto::cdcpb::IdleSetChange;

use super::{FeedId, Machine, STALLED_AFTER, Span, SpanId, WatchState};

/// What the idle spans on one store share.
pub(super) struct IdleSet {
    pub resolved: Ts,
    /// From when their regions are checked, unless `resolved` advances first.
    pub stalled_at: MonoTime,
}

impl Machine {
    /// Changes a store's idle set, and then handles its resolved timestamp.
    pub fn on_idle_set_resolved(&mut self, now: MonoTime, store: StoreId, change: &IdleSetChange, ts: Ts) {
        for region in &change.left {
            self.set_idle(now, (store, RegionId(*region)), false);
        }
        let set = IdleSet {
            resolved: ts,
            stalled_at: now + STALLED_AFTER,
        };
        self.idle_sets.insert(store, set);
        for region in &change.joined {
            self.set_idle(now, (store, RegionId(*region)), true);
        }
        self.update_active();
    }

    /// Moves the initialized spans of a region into its store's idle set, or out of it.
    pub(super) fn set_idle(&mut self, now: MonoTime, id: FeedId, is_idle: bool) {
        let Some(feed) = self.feeds.get_mut(&id).filter(|feed| is_idle || feed.has_joined) else {
            return;
        };
        feed.has_joined = is_idle;
        feed.on_progress(now);
        self.timed_feeds.remove(&id);
        for span_id in &self.feeds[&id].spans {
            let span = self.spans.get_mut(span_id).expect("a feed's spans exist");
            let watch = self.watches.get_mut(&span.watch).expect("a span has a watch");
            watch.unlist(*span_id, span);
            span.resolved = span.latest_resolved(&self.feeds, &self.idle_sets);
            span.idle_on = (is_idle && span.is_initialized()).then_some(id.0);
            watch.list(*span_id, span);
            if span.idle_on.is_none() {
                self.timed_feeds.insert(id);
            }
        }
    }

    /// Returns the lowest resolved timestamp of a watch's idle spans.
    pub(super) fn idle_frontier(&self, watch: &WatchState) -> Option<Ts> {
        let lowest = watch.idle.iter().filter_map(|(store, spans)| Some((store, spans.first()?.0)));
        lowest.map(|(store, own)| own.max(self.idle_sets[store].resolved)).min()
    }

    /// Returns the feeds that may have stalled: those with a timer of their own, and those in an idle set that has stalled.
    pub(super) fn feeds_to_time(&self, now: MonoTime) -> impl Iterator<Item = FeedId> {
        let stalled = self.idle_sets.iter().filter(move |(_, set)| set.stalled_at <= now);
        let idle = stalled.flat_map(|(store, _)| self.feeds_on(*store)).map(|(id, _)| id);
        (idle.filter(|id| !self.timed_feeds.contains(id)))
            .chain(&self.timed_feeds)
            .copied()
    }
}

impl WatchState {
    /// Makes a span count towards the frontier.
    pub(super) fn list(&mut self, id: SpanId, span: &Span) {
        match span.idle_on {
            Some(store) => self.idle.entry(store).or_default().insert((span.resolved, id)),
            None => self.by_resolved.insert((span.resolved, id)),
        };
    }

    /// Undoes [`WatchState::list`]. Call it before a span changes.
    pub(super) fn unlist(&mut self, id: SpanId, span: &Span) {
        let was_listed = match span.idle_on {
            Some(store) => self.idle.entry(store).or_default().remove(&(span.resolved, id)),
            None => self.by_resolved.remove(&(span.resolved, id)),
        };
        assert!(was_listed, "a span did not count towards its watch's frontier");
    }
}
