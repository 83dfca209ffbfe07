//! Keeps the range of each watch covered with registrations while regions split, merge and move.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts};
use bytes::Bytes;

use super::{
    Effect, Feed, FeedId, IdleSet, Machine, Matcher, Registration, Request, Row, STALLED_AFTER, Span, SpanId, WatchId, feed_id,
};
use crate::cache::Region;
use crate::keys::{KeyRange, min_end};
use crate::scan::is_empty;

/// The backoff before a span registers again starts at this value and doubles.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

impl Machine {
    /// Returns true if the span still belongs to a watch.
    pub fn has_span(&self, id: SpanId) -> bool {
        self.spans.contains_key(&id)
    }

    /// Returns true if the span's watch accepts what TiKV omits, or has ended.
    pub fn accepts_omissions(&self, id: SpanId) -> bool {
        self.spans
            .get(&id)
            .is_none_or(|span| self.watches[&span.watch].options.accept_omissions)
    }

    /// Returns the region with which a span is registered.
    pub fn region_of(&self, id: SpanId) -> Option<Arc<Region>> {
        self.spans.get(&id)?.region().cloned()
    }

    /// Returns the spans that are registered with a store.
    pub fn spans_on(&self, store: StoreId) -> Vec<SpanId> {
        self.feeds_on(store).flat_map(|(_, feed)| &feed.spans).copied().collect()
    }

    /// Registers the part of a span that is in `region`, which contains its start and ends at `region_end`. The rest is located
    /// next.
    pub fn on_located(&mut self, now: MonoTime, id: SpanId, region: Arc<Region>, region_end: &Bytes) {
        let Some(mut span) = self.remove_span(id) else { return };
        let end = min_end(&span.range.end, region_end);
        if end != span.range.end {
            let rest = KeyRange {
                start: end.clone(),
                end: std::mem::replace(&mut span.range.end, end),
            };
            self.locate(span.watch, rest, span.resolved, 0);
        }
        // After a merge, the spans of both regions become one.
        for neighbor in self.neighbors_in(&region, &span) {
            self.deregister(neighbor);
            let neighbor = self.remove_span(neighbor).expect("the neighbor was just found");
            span.resolved = span.resolved.min(neighbor.resolved);
            if neighbor.range.start < span.range.start {
                span.range.start = neighbor.range.start;
            } else {
                span.range.end = neighbor.range.end;
            }
        }
        let feed = self.feeds.entry(feed_id(&region)).or_insert_with(|| Feed {
            region: region.clone(),
            spans: BTreeSet::new(),
            resolved: Ts(0),
            reports: 0,
            requested: Ts(0),
            has_joined: false,
            check_at: Some(now + STALLED_AFTER),
        });
        feed.region = region.clone();
        feed.spans.insert(id);
        if self.timed_feeds.insert(feed_id(&region)) {
            feed.on_progress(now);
        }
        let watch = &self.watches[&span.watch];
        self.effects.push(Effect::Register(Request {
            span: id,
            region: region.clone(),
            range: span.range.clone(),
            checkpoint: span.resolved,
            end_ts: watch.sorter.pass_end(),
            options: watch.options.clone(),
        }));
        span.registration = Some(Registration {
            region,
            checkpoint: span.resolved,
            matcher: Matcher::default(),
            initialized_at: None,
        });
        self.insert_span(id, span);
    }

    /// Replaces a span whose registration has ended, or whose region could not be found.
    pub fn retry(&mut self, id: SpanId) {
        let Some(span) = self.remove_span(id) else { return };
        let has_advanced = span.registration.is_some_and(|it| span.resolved > it.checkpoint);
        let failures = if has_advanced { 0 } else { span.failures.saturating_add(1) };
        self.locate(span.watch, span.range, span.resolved, failures);
    }

    pub(super) fn feeds_on(&self, store: StoreId) -> impl Iterator<Item = (&FeedId, &Feed)> {
        self.feeds.range((store, RegionId(0))..=(store, RegionId(u64::MAX)))
    }

    /// Adds a span that is not registered yet.
    pub(super) fn locate(&mut self, watch: WatchId, range: KeyRange, resolved: Ts, failures: u32) {
        let id = SpanId(self.next_id());
        let delay = match failures {
            0 => Duration::ZERO,
            _ => (BACKOFF_MIN * (1 << (failures - 1).min(16))).min(BACKOFF_MAX),
        };
        self.effects.push(Effect::Locate {
            span: id,
            range: range.clone(),
            delay,
        });
        let span = Span {
            watch,
            range,
            resolved,
            idle_on: None,
            failures,
            registration: None,
        };
        self.insert_span(id, span);
    }

    /// Removes all spans of a watch.
    pub(super) fn cancel_spans(&mut self, watch: WatchId) {
        while let Some((_, &id)) = self.watch(watch).spans.first_key_value() {
            self.deregister(id);
            self.remove_span(id);
        }
    }

    /// Asks the store to end the span's registration, if it has one.
    pub(super) fn deregister(&mut self, span: SpanId) {
        if let Some(region) = self.region_of(span) {
            self.effects.push(Effect::Deregister { span, region });
        }
    }

    pub(super) fn raise_resolved(&mut self, id: SpanId, ts: Ts) {
        let span = self.spans.get_mut(&id).expect("the span exists");
        let watch = self.watches.get_mut(&span.watch).expect("a span has a watch");
        watch.unlist(id, span);
        span.resolved = ts;
        watch.list(id, span);
    }

    /// Returns the spans on either side of `span`, which was removed, that are registered with the same region.
    fn neighbors_in(&self, region: &Region, span: &Span) -> Vec<SpanId> {
        let spans = &self.watches[&span.watch].spans;
        let before = spans.range::<Bytes, _>(..&span.range.start).next_back();
        let after = spans.range::<Bytes, _>(&span.range.start..).next();
        let is_same = |other: &Arc<Region>| other.id() == region.id() && other.meta.region_epoch == region.meta.region_epoch;
        let neighbors = before.into_iter().chain(after).map(|(_, id)| *id);
        neighbors.filter(|id| self.spans[id].region().is_some_and(is_same)).collect()
    }

    fn insert_span(&mut self, id: SpanId, span: Span) {
        let watch = self.watch(span.watch);
        watch.spans.insert(span.range.start.clone(), id);
        watch.list(id, &span);
        if let Some(region) = span.region() {
            *watch.stores.entry(region.store()).or_default() += 1;
        }
        self.spans.insert(id, span);
    }

    /// Removes a span, and returns it with its latest resolved timestamp.
    fn remove_span(&mut self, id: SpanId) -> Option<Span> {
        let mut span = self.spans.remove(&id)?;
        let watch = self.watches.get_mut(&span.watch).expect("a span has a watch");
        watch.spans.remove(&span.range.start);
        watch.unlist(id, &span);
        watch.initialized -= usize::from(span.is_initialized());
        span.resolved = span.latest_resolved(&self.feeds, &self.idle_sets);
        span.idle_on = None;
        if let Some(registration) = &span.registration {
            watch.pending_bytes -= registration.matcher.bytes();
            let feed_id = feed_id(&registration.region);
            let on_store = watch.stores.get_mut(&feed_id.0).expect("the registration was counted");
            *on_store -= 1;
            if *on_store == 0 {
                watch.stores.remove(&feed_id.0);
                watch.idle.remove(&feed_id.0);
            }
            let feed = self.feeds.get_mut(&feed_id).expect("a registration has a feed");
            feed.spans.remove(&id);
            if feed.spans.is_empty() {
                self.feeds.remove(&feed_id);
                self.timed_feeds.remove(&feed_id);
            }
        }
        Some(span)
    }
}

impl Span {
    pub(super) fn region(&self) -> Option<&Arc<Region>> {
        self.registration.as_ref().map(|registration| &registration.region)
    }

    pub(super) fn is_initialized(&self) -> bool {
        self.registration.as_ref().is_some_and(|it| it.initialized_at.is_some())
    }

    pub(super) fn latest_resolved(&self, feeds: &BTreeMap<FeedId, Feed>, idle_sets: &BTreeMap<StoreId, IdleSet>) -> Ts {
        if let Some(store) = self.idle_on {
            return self.resolved.max(idle_sets[&store].resolved);
        }
        let Some(registration) = &self.registration else {
            return self.resolved;
        };
        let feed = &feeds[&feed_id(&registration.region)];
        match registration.initialized_at {
            Some(reports) if feed.reports > reports => self.resolved.max(feed.resolved),
            _ => self.resolved,
        }
    }
}

/// Limits a row to `range`. A store may send rows of the whole region.
pub(super) fn clip(mut row: Row, range: &KeyRange) -> Option<Row> {
    let contains = |key: &Bytes| range.start <= key && (range.end.is_empty() || *key < range.end);
    let is_inside = match &mut row {
        Row::Committed(change) | Row::Erasure(change) if change.kind.is_range() => {
            clip_range(&mut change.key, &mut change.end_key, range)
        }
        Row::Break(found) => clip_range(&mut found.key, &mut found.end_key, range),
        Row::Prewrite { change, .. } | Row::Committed(change) | Row::Erasure(change) => contains(&change.key),
        Row::Outcome(outcome) => contains(&outcome.key),
        Row::Initialized => true,
    };
    is_inside.then_some(row)
}

/// Limits the bounds to `range`, and returns false if no key is left.
fn clip_range(start: &mut Bytes, end: &mut Bytes, range: &KeyRange) -> bool {
    let part = KeyRange {
        start: start.clone().max(range.start.clone()),
        end: min_end(end, &range.end),
    };
    let is_inside = !is_empty(&part);
    (*start, *end) = (part.start, part.end);
    is_inside
}
