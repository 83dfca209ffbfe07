//! Decides when regions are checked, and sends the resulting resolved timestamps.
//!
//! A *round* checks some regions, and one pass covers all [idle](super::idle) ones. Three things cause a round:
//!
//! | Cause | When it starts |
//! |---|---|
//! | An eager stream has got a row or asks for a timestamp, or a region that it waits for has changed | At once |
//! | Another stream asks for a timestamp, or a check has fallen short of one | 20 ms after the last such round |
//! | A stream's interval has passed | At each multiple of the interval, so that idle streams share their rounds |
//!
//! A region has one check at a time, and the next one covers all that has happened meanwhile. A round costs nothing for the streams
//! that it does not concern.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{MonoTime, RegionId, Ts};
use proto::cdcpb::ResolvedTs;

use super::stream::{Messages, Stream};
use super::{Check, Effects, Hub, Limits, RESOLVE_INTERVAL_MIN, StreamId, Target};

/// What a round costs for each region that it checks or lists. This limits the rounds' share of CPU time.
const COST_PER_REGION: Duration = Duration::from_micros(10);
/// The same for each store that a pass asks, beyond the replicas of one region.
const COST_PER_STORE: Duration = Duration::from_micros(500);
const FREE_STORES: usize = 3;
/// Rounds start without a pause until their costs exceed the time that has passed by this.
const CREDIT: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct Rounds {
    at_once: Queue,
    paced: Queue,
    /// When the next round may take `paced`.
    paced_at: MonoTime,
    /// An entry is stale unless it matches its stream's `next_resolve`.
    periodic: BTreeSet<(MonoTime, StreamId)>,
    pub is_pass_due: bool,
    checks: Pace,
    passes: Pace,
}

/// What a round must resolve.
#[derive(Default)]
pub(super) struct Queue {
    regions: BTreeSet<RegionId>,
    /// The streams that wait for all their regions.
    pub streams: BTreeSet<StreamId>,
}

/// When the costs so far are paid.
#[derive(Default)]
struct Pace(MonoTime);

impl Pace {
    fn charge(&mut self, now: MonoTime, cost: Duration) {
        self.0 = self.0.max(now) + cost;
    }

    fn allowed_at(&self) -> MonoTime {
        MonoTime(self.0.0.saturating_sub(CREDIT.as_nanos() as u64))
    }
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.regions.is_empty() && self.streams.is_empty()
    }
}

impl Rounds {
    pub fn queue(&mut self, is_urgent: bool) -> &mut Queue {
        if is_urgent { &mut self.at_once } else { &mut self.paced }
    }

    /// Gives a stream its next periodic round, unless it has an earlier one.
    pub fn schedule_periodic(&mut self, now: MonoTime, id: StreamId, stream: &mut Stream) {
        let interval = stream.resolve_interval.as_nanos() as u64;
        let at = MonoTime((now.0 / interval + 1) * interval);
        if stream.next_resolve.is_none_or(|next| at < next) {
            stream.next_resolve = Some(at);
            self.periodic.insert((at, id));
        }
    }

    pub fn next_pass(&self) -> Option<MonoTime> {
        self.is_pass_due.then(|| self.passes.allowed_at())
    }

    pub fn on_pass(&mut self, now: MonoTime, stores: usize) {
        self.is_pass_due = false;
        self.passes
            .charge(now, COST_PER_STORE * stores.saturating_sub(FREE_STORES) as u32);
    }

    pub fn on_listed(&mut self, now: MonoTime, regions: usize) {
        self.passes.charge(now, COST_PER_REGION * regions as u32);
    }

    fn next(&self) -> Option<MonoTime> {
        let at_once = (!self.at_once.is_empty()).then_some(MonoTime(0));
        let paced = (!self.paced.is_empty()).then_some(self.paced_at);
        let periodic = self.periodic.first().map(|(at, _)| *at);
        let needed_at = [at_once, paced, periodic].into_iter().flatten().min();
        needed_at.map(|at| at.max(self.checks.allowed_at()))
    }
}

impl Hub {
    pub(super) fn on_awaits(&mut self, id: StreamId, ts: Ts, regions: &[RegionId]) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if !regions.is_empty() && !regions.iter().any(|region| self.idle.regions.contains(*region)) {
            return regions.iter().for_each(|region| self.await_region(id, *region, ts));
        }
        if ts > stream.awaited {
            (stream.awaited, stream.awaited_after_pass) = (ts, self.idle.passes);
            self.rounds.queue(stream.is_eager).streams.insert(id);
        }
    }

    pub(super) fn on_accepts_idle_set(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.on_idle_set_accepted();
            self.idle.streams.insert(id);
        }
    }

    /// Follows a batch or a break of a region. `sent` has the highest timestamp of the rows that each eager stream has got.
    pub(super) fn on_changed(&mut self, region: RegionId, sent: BTreeMap<StreamId, Ts>) {
        sent.into_iter().for_each(|(id, ts)| self.on_awaits(id, ts, &[region]));
        // The batch may have removed the lock that held the last check back.
        let observed = self.regions.get_mut(&region).expect("the caller found the region");
        if (observed.awaited.keys()).any(|id| self.streams.get(id).is_some_and(|stream| stream.is_eager)) {
            observed.has_news = true;
            self.rounds.at_once.regions.insert(region);
        }
    }

    /// Sends a stream the resolved timestamp of one region after the next round, and then until it has what it waits for.
    pub(super) fn resolve_soon(&mut self, id: StreamId, region: RegionId) {
        let stream = &self.streams[&id];
        self.rounds.queue(stream.is_eager).regions.insert(region);
        if self.idle.regions.contains(region) {
            self.idle.streams.insert(id);
        } else {
            let observed = self.regions.get_mut(&region).expect("a subscription's region is observed");
            observed.due.insert(id);
            self.await_region(id, region, stream.awaited);
        }
    }

    /// Checks a region that is not idle until the stream was sent `ts` for it.
    fn await_region(&mut self, id: StreamId, region: RegionId, ts: Ts) {
        let stream = &self.streams[&id];
        let Some(observed) = self.regions.get_mut(&region).filter(|_| stream.is_behind(region, ts)) else {
            return;
        };
        let awaited = observed.awaited.entry(id).or_default();
        if *awaited < ts {
            *awaited = ts;
            observed.has_news |= stream.is_eager;
            self.rounds.queue(stream.is_eager).regions.insert(region);
        }
    }

    pub(super) fn maybe_start_round(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.rounds.next().is_some_and(|at| at <= now) {
            for region in self.select_regions(now) {
                if self.idle.regions.contains(region) {
                    self.rounds.is_pass_due = true;
                } else if let Some(observed) = self.regions.get_mut(&region).filter(|observed| !observed.is_checking) {
                    (observed.is_checking, observed.has_news) = (true, false);
                    fx.checks.push(Target {
                        awaited: observed.awaited.values().copied().max().unwrap_or_default(),
                        ..observed.target.clone()
                    });
                }
            }
            self.rounds.checks.charge(now, COST_PER_REGION * fx.checks.len() as u32);
        }
        fx.wake_at = self.rounds.next();
        self.maybe_start_pass(now, fx);
    }

    /// Returns the regions of a round, and notes whether it needs a pass.
    fn select_regions(&mut self, now: MonoTime) -> BTreeSet<RegionId> {
        let is_paced = !self.rounds.paced.is_empty() && self.rounds.paced_at <= now;
        let mut waiting = std::mem::take(&mut self.rounds.at_once.streams);
        if is_paced {
            waiting.append(&mut self.rounds.paced.streams);
        }
        for id in waiting {
            let Some(stream) = self.streams.get(&id) else { continue };
            let (ts, active) = (
                stream.awaited,
                Vec::from_iter(stream.active.iter().map(|(region, _)| *region)),
            );
            if stream.sent_to_idle().is_some_and(|sent| sent < ts) {
                self.request_pass(id);
            }
            active.into_iter().for_each(|region| self.await_region(id, region, ts));
        }
        let mut regions = std::mem::take(&mut self.rounds.at_once.regions);
        if is_paced {
            regions.append(&mut self.rounds.paced.regions);
            self.rounds.paced_at = now + RESOLVE_INTERVAL_MIN;
        }
        while let Some(&(at, id)) = self.rounds.periodic.first().filter(|(at, _)| *at <= now) {
            self.rounds.periodic.pop_first();
            let Some(stream) = self.streams.get_mut(&id).filter(|stream| stream.next_resolve == Some(at)) else {
                continue;
            };
            stream.next_resolve = None;
            if !stream.subscriptions.is_empty() {
                self.rounds.schedule_periodic(now, id, stream);
            }
            for (region, _) in &stream.active {
                let observed = self.regions.get_mut(region).expect("a group's region is observed");
                observed.due.insert(id);
                regions.insert(*region);
            }
            if stream.count_idle() > 0 {
                self.request_pass(id);
            }
        }
        regions
    }

    fn request_pass(&mut self, id: StreamId) {
        self.streams
            .get_mut(&id)
            .expect("the caller found the stream")
            .is_idle_set_due = true;
        self.idle.streams.insert(id);
        self.rounds.is_pass_due = true;
    }

    /// Forgets the streams that have what they waited for, and checks the region again for the others.
    fn follow_check(&mut self, region: RegionId) {
        let observed = self.regions.get_mut(&region).expect("the caller found the region");
        let is_behind = |id: &StreamId, ts: &mut Ts| self.streams.get(id).is_some_and(|stream| stream.is_behind(region, *ts));
        observed.awaited.retain(is_behind);
        if !observed.awaited.is_empty() {
            self.rounds.queue(observed.has_news).regions.insert(region);
        }
    }

    pub(super) fn on_checked(&mut self, checks: Vec<(Target, Check)>, fx: &mut Effects) {
        let mut messages = Messages::new();
        for (target, check) in checks {
            let region = target.region();
            let Some(observed) = self.regions.get_mut(&region).filter(|observed| observed.is_of(&target)) else {
                continue;
            };
            observed.is_checking = matches!(check, Check::Hibernating(_));
            match check {
                Check::Confirmed(limits) => {
                    self.on_confirmed(region, limits, &mut messages, fx);
                    self.follow_check(region);
                }
                Check::Hibernating(current) => self.idle.add_candidate(target, current),
                Check::Lost(error) => self.fail_region(region, &error.into()),
                Check::Inconclusive => self.follow_check(region),
            }
        }
        self.send_resolved(messages);
    }

    pub(super) fn send_resolved(&self, messages: Messages) {
        for ((stream, ts, raw, request_id), regions) in messages {
            let stream = &self.streams[&stream];
            stream.outbox.push_resolved(ResolvedTs {
                regions,
                ts: ts.0,
                request_id,
                raw,
                offers_idle_set: stream.is_offered_idle_set(),
                idle_set: None,
            });
        }
    }

    fn on_confirmed(&mut self, region: RegionId, limits: Limits, messages: &mut Messages, fx: &mut Effects) {
        let observed = self.regions.get_mut(&region).expect("the caller found the region");
        let mut txn = (observed.locks.resolve(limits.now, &self.parts.min_commit_ts, &mut fx.stalled)).min(limits.txn);
        // A flashback writes above its start without locks. It changes the region's version when it starts and ends.
        let meta = &observed.target.leadership.region;
        if meta.is_in_flashback {
            txn = txn.min(Ts(meta.flashback_start_ts));
        }
        // A late prewrite of an old transaction lowers the result, but cannot commit below an earlier one.
        observed.resolved_txn = observed.resolved_txn.max(txn);
        observed.resolved_raw = observed.resolved_raw.max(limits.raw);
        let mut due = std::mem::take(&mut observed.due);
        due.extend(observed.awaited.keys());
        for id in due {
            let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.outbox.is_congested()) else {
                continue;
            };
            stream.resolve_group((region, false), observed.resolved_txn, messages);
            stream.resolve_group((region, true), observed.resolved_raw, messages);
        }
    }
}
