//! Starts and ends streams and subscriptions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{MonoTime, RegionId, Ts};
use engine::kv::claims::{self, Closure};
use engine::kv::{self, FeedState, RegionSnapshot, RegionView, region_range};
use engine::{Snapshot, staging};
use proto::cdcpb::Follower;
use proto::cdcpb::event::{Event as Payload, Row};
use proto::ferrite_raft::Cause;
use tracing::{debug, warn};

use super::{
    Effects, Hub, Leadership, Observed, RESOLVE_INTERVAL_MAX, RESOLVE_INTERVAL_MIN, ScanJob, Stream, StreamId, Subscription,
    SubscriptionId, Target,
};
use crate::locks::Locks;
use crate::{Chunk, Dialect, Error, Outbox, Registration, Scan, TEMPORARY_JOURNAL, breaks, metrics, rows};

pub(super) const SUBSCRIPTIONS_MAX: usize = 200_000;

impl Hub {
    pub(super) fn on_opened(&mut self, id: StreamId, client: String, dialect: Dialect, outbox: Arc<Outbox>) {
        self.streams.insert(id, Stream::new(id, client, dialect, outbox));
    }

    pub(super) fn on_closed(&mut self, id: StreamId) {
        let subscriptions = self
            .streams
            .get(&id)
            .into_iter()
            .flat_map(|stream| stream.subscriptions.values());
        for subscription in subscriptions.copied().collect::<Vec<_>>() {
            self.remove(subscription);
        }
        self.eager_streams -= usize::from(self.streams.remove(&id).is_some_and(|stream| stream.is_eager));
    }

    /// A stalled stream would keep its memory, and the snapshots of its scans, for as long as its connection lasts.
    pub(super) fn on_sweep(&mut self) {
        let stalled = self.streams.iter().filter(|(_, stream)| stream.outbox.abort_if_stalled());
        for id in stalled.map(|(id, _)| *id).collect::<Vec<_>>() {
            warn!(
                client = self.streams[&id].client,
                "closed a change feed whose consumer has stopped reading"
            );
            self.on_closed(id);
        }
    }

    pub(super) fn on_register(
        &mut self,
        now: MonoTime,
        id: StreamId,
        registration: Registration,
        leadership: Result<Leadership, Error>,
        fx: &mut Effects,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if let Some(interval) = registration.resolve_interval {
            stream.resolve_interval = interval.clamp(RESOLVE_INTERVAL_MIN, RESOLVE_INTERVAL_MAX);
        }
        self.rounds.schedule_periodic(now, id, stream);
        if stream.dialect.has_extensions && registration.follower == Follower::None {
            self.eager_streams += usize::from(!std::mem::replace(&mut stream.is_eager, true));
        }
        let (region, request_id) = (registration.region, registration.request_id);
        // An error event ends the subscription that it names, so a duplicate also ends the original.
        if let Some(original) = stream.subscriptions.get(&(request_id, region)).copied() {
            return self.fail(original, &Error::Duplicate);
        }
        match leadership.and_then(|leadership| self.subscribe(id, registration, leadership)) {
            Ok(scan) => fx.scans.push(scan),
            Err(error) => {
                self.maybe_stop_observing(region);
                self.streams[&id].send_error(region, request_id, &error);
            }
        }
    }

    pub(super) fn on_deregister(&mut self, id: StreamId, request_id: u64, region: RegionId) {
        let Some(stream) = self.streams.get(&id) else { return };
        let last = if region.is_some() { region } else { RegionId(u64::MAX) };
        let ended = stream.subscriptions.range((request_id, region)..=(request_id, last));
        for subscription in ended.map(|(_, subscription)| *subscription).collect::<Vec<_>>() {
            self.remove(subscription);
        }
    }

    pub(super) fn on_scanned(&mut self, id: SubscriptionId, chunk: Result<Chunk, Error>) {
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return self.fail(id, &error),
        };
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let stream = self
            .streams
            .get_mut(&subscription.stream)
            .expect("a subscription has its stream");
        let Registration {
            region,
            request_id,
            is_raw,
            ..
        } = *subscription.subscribed;
        for row in chunk.rows.into_iter().chain(chunk.is_last.then(rows::initialized)) {
            stream.outbox.push_row(region, request_id, row);
        }
        if chunk.is_last {
            subscription.scanning = None;
            stream.add_to_group((region, is_raw), request_id);
            if self.idle.regions.contains(region) {
                stream.make_idle((region, is_raw));
            }
            let stream = subscription.stream;
            self.resolve_soon(stream, region);
        }
    }

    /// Ends a subscription with an error, unless it has ended already.
    pub(super) fn fail(&mut self, id: SubscriptionId, error: &Error) {
        if let Some(Subscription { stream, subscribed, .. }) = self.remove(id) {
            self.streams[&stream].send_error(subscribed.region, subscribed.request_id, error);
        }
    }

    pub(super) fn fail_region(&mut self, region: RegionId, error: &Error) {
        let subscriptions = self.regions.get(&region).map(|observed| observed.subscriptions.clone());
        subscriptions.into_iter().flatten().for_each(|id| self.fail(id, error));
    }

    fn subscribe(&mut self, stream: StreamId, mut subscribed: Registration, leadership: Leadership) -> Result<ScanJob, Error> {
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            let reason = "the store has too many subscriptions";
            return Err(kv::Error::Busy { reason }.into());
        }
        let (region, range) = (subscribed.region, region_range(&leadership.region));
        subscribed.range = (subscribed.range.intersection(&range)).ok_or(Error::Invalid("the range has no key of the region"))?;
        let (snapshot, scanned_index) = self.observe(&leadership)?;
        let range_rows = self.read_history(&*snapshot, &subscribed, self.streams[&stream].dialect)?;

        let (id, subscribed, is_alive) = (SubscriptionId(self.next_id()), Arc::new(subscribed), Arc::new(()));
        let observed = self.regions.get_mut(&region).expect("observed above");
        observed.subscriptions.insert(id);
        observed.index = None;
        let owner = self.streams.get_mut(&stream).expect("the caller found the stream");
        owner.subscriptions.insert((subscribed.request_id, region), id);
        for row in range_rows {
            owner.outbox.push_row(region, subscribed.request_id, row);
        }
        let job = ScanJob {
            stream,
            subscription: id,
            scan: Scan::new(subscribed.clone(), snapshot, leadership.region, self.parts.raw_format.clone()),
            outbox: owner.outbox.clone(),
            is_alive: Arc::downgrade(&is_alive),
        };
        let subscription = Subscription {
            stream,
            subscribed,
            scanned_index,
            scanning: Some(is_alive),
        };
        self.subscriptions.insert(id, subscription);
        Ok(job)
    }

    /// Observes a region. Returns a snapshot with its applied index, after which every batch will arrive.
    fn observe(&mut self, leadership: &Leadership) -> Result<(Arc<dyn Snapshot>, u64), Error> {
        let (region, (_, version)) = (RegionId(leadership.region.id), leadership.key());
        match self.regions.get(&region).map(|observed| observed.target.leadership.key()) {
            Some(known) if known > leadership.key() => return Err(Error::region_changed()),
            Some(known) if known < leadership.key() => self.fail_region(region, &Error::region_changed()),
            _ => {}
        }
        self.parts.tap.set_observed(region, true);
        let snapshot = self.parts.engine.snapshot();
        if staging::applied_epoch(&*snapshot, region)?.is_none_or(|epoch| epoch.version != version) {
            return Err(Error::region_changed());
        }
        let view = RegionView::new(snapshot.clone(), leadership.region.clone(), leadership.term);
        let applied = view.applied()?;
        if !self.regions.contains_key(&region) {
            let observed = Observed {
                locks: Locks::load(&view, &self.parts.quota)?,
                target: Target {
                    leadership: leadership.clone(),
                    needs_read: false,
                    awaited: Ts(0),
                    observation: self.next_id(),
                },
                applied,
                subscriptions: BTreeSet::new(),
                index: None,
                resolved_txn: Ts(0),
                resolved_raw: Ts(0),
                due: BTreeSet::new(),
                awaited: BTreeMap::new(),
                has_news: false,
                is_checking: false,
            };
            self.regions.insert(region, observed);
        }
        Ok((snapshot, applied))
    }

    /// Checks that `snapshot` has every change above the checkpoint, and returns the rows of the breaks among them.
    fn read_history(&self, snapshot: &dyn Snapshot, subscribed: &Registration, dialect: Dialect) -> Result<Vec<Row>, Error> {
        let (range, checkpoint) = (&subscribed.range, subscribed.checkpoint);
        let state = FeedState::read_with_store_events(snapshot, subscribed.region, range)?;
        // A follower learns of restores from its rows, and of a standby's recovery points from PD.
        let target = claims::Target {
            raw: subscribed.is_raw,
            range: range.clone(),
        };
        if !subscribed.accepts_breaks
            && let Some(claim) = claims::within(&self.parts.tap.closing_reads(&state), &target).first()
        {
            return Err(Error::Closed(Closure::of(claim)));
        }
        // A store raises its safe point before it removes anything, so this covers what the snapshot lacks.
        let safe_points = self.parts.safe_point.all();
        let oldest = if subscribed.is_raw {
            let enabled = state.journaled_since(range).filter(|ts| ts.0 & TEMPORARY_JOURNAL == 0);
            let enabled = enabled.ok_or(Error::RawFeedDisabled)?;
            safe_points.of_journal_range(&range.start, &range.end).max(enabled)
        } else {
            safe_points.of_range(&range.start, &range.end)
        };
        let mut events = Vec::from_iter(state.breaks());
        // The latest break decides which checkpoints are valid.
        events.sort_by_key(|event| (event.is_open, event.ts));
        let mut endings = events.iter().rev().filter(|event| event.is_open || Ts(event.ts) > oldest);
        if let Some(error) = endings.find_map(|event| breaks::ending(event, subscribed, dialect, true)) {
            return Err(error);
        }
        // GC has removed nothing while its safe point precedes the cluster.
        let is_whole = events
            .iter()
            .any(|event| event.cause() == Cause::Creation && Ts(event.ts) > oldest);
        if checkpoint < oldest && !is_whole {
            return Err(Error::CheckpointTooOld { checkpoint, oldest });
        }
        let (format, mut found) = (&self.parts.raw_format, Vec::new());
        for event in events.iter().filter(|_| dialect.has_extensions) {
            found.extend(rows::of_range_event(format, event, subscribed, false));
            found.extend(breaks::rows_of(format, event, subscribed, false));
        }
        Ok(found)
    }

    fn remove(&mut self, id: SubscriptionId) -> Option<Subscription> {
        let subscription = self.subscriptions.remove(&id)?;
        let Registration {
            region,
            request_id,
            is_raw,
            ..
        } = *subscription.subscribed;
        let stream = self
            .streams
            .get_mut(&subscription.stream)
            .expect("a subscription has its stream");
        stream.subscriptions.remove(&(request_id, region));
        stream.remove_from_group((region, is_raw), request_id);
        let observed = self.regions.get_mut(&region).expect("a subscription's region is observed");
        observed.subscriptions.remove(&id);
        observed.index = None;
        self.maybe_stop_observing(region);
        Some(subscription)
    }

    fn maybe_stop_observing(&mut self, region: RegionId) {
        if self
            .regions
            .get(&region)
            .is_none_or(|observed| observed.subscriptions.is_empty())
        {
            self.regions.remove(&region);
            self.idle.regions.remove(region);
            self.parts.tap.set_observed(region, false);
        }
    }
}

impl Stream {
    fn send_error(&self, region: RegionId, request_id: u64, error: &Error) {
        let (region_id, client) = (region.0, &self.client);
        match error {
            Error::Read { .. } | Error::LateCommit { .. } => warn!(region_id, client, %error, "subscription failed"),
            _ => debug!(region_id, client, %error, "subscription ended"),
        }
        let (wire, reason) = error.to_wire(region, self.dialect);
        metrics::ERRORS.with_label_values(&[reason]).inc();
        self.outbox.push_event(region, request_id, Payload::Error(wire));
        if self.dialect.closes_on_error {
            self.outbox.close(&format!("subscription to region {region} ended: {error}"));
        }
    }
}
