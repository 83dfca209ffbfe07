//! Decides when regions are checked, and sends the resulting resolved timestamps.
//!
//! A *round* checks the regions of the streams that are due. A stream is due at each multiple of its interval, so that idle
//! streams share their rounds, and in every round while its consumer waits for a timestamp. A round costs time per stream and
//! active region, but none per subscription. One pass covers all [idle](super::idle) regions.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{MonoTime, RegionId, Ts};
use proto::cdcpb::ResolvedTs;

use super::stream::Messages;
use super::{Check, Effects, Hub, Limits, RESOLVE_INTERVAL_MIN, StreamId, Target};

/// The pause after a round grows by this for each region, which limits the rounds' share of CPU time.
const PAUSE_PER_REGION: Duration = Duration::from_micros(10);
/// The same for each store that a pass asks.
const PAUSE_PER_STORE: Duration = Duration::from_micros(500);

#[derive(Default)]
pub(super) struct Rounds {
    /// When a stream or a region needs the next round.
    needed_at: Option<MonoTime>,
    /// The end of the pause after the last round.
    allowed_at: MonoTime,
    /// The regions that the next round must check.
    regions: BTreeSet<RegionId>,
}

impl Rounds {
    pub fn pause_for_stores(&mut self, now: MonoTime, stores: usize) {
        self.pause(now, RESOLVE_INTERVAL_MIN.max(PAUSE_PER_STORE * stores as u32));
    }

    pub fn pause_for_listing(&mut self, now: MonoTime, regions: usize) {
        self.pause(now, PAUSE_PER_REGION * regions as u32);
    }

    fn pause(&mut self, now: MonoTime, pause: Duration) {
        self.allowed_at = self.allowed_at.max(now + pause);
    }

    fn need(&mut self, at: MonoTime) {
        self.needed_at = Some(self.needed_at.map_or(at, |needed_at| needed_at.min(at)));
    }

    fn next(&self) -> Option<MonoTime> {
        self.needed_at.map(|at| at.max(self.allowed_at))
    }
}

impl Hub {
    pub(super) fn on_awaits(&mut self, now: MonoTime, id: StreamId, ts: Ts) {
        if let Some(stream) = self.streams.get_mut(&id) {
            (stream.awaited, stream.is_waiting) = (stream.awaited.max(ts), true);
            self.rounds.need(now);
        }
    }

    pub(super) fn on_accepts_idle_set(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.on_idle_set_accepted();
        }
    }

    /// Sends a stream the resolved timestamp of one region after the next round.
    pub(super) fn resolve_soon(&mut self, now: MonoTime, stream: StreamId, region: RegionId) {
        if !self.idle.regions.contains(region) {
            let observed = self.regions.get_mut(&region).expect("a subscription's region is observed");
            observed.due.insert(stream);
        }
        self.rounds.regions.insert(region);
        self.rounds.need(now);
    }

    pub(super) fn maybe_start_round(&mut self, now: MonoTime, fx: &mut Effects) {
        let mut is_pass_due = false;
        if self.rounds.next().is_some_and(|at| at <= now) {
            self.rounds.needed_at = None;
            is_pass_due = self.select_regions(now);
            for region in std::mem::take(&mut self.rounds.regions) {
                if self.idle.regions.contains(region) {
                    is_pass_due = true;
                } else if let Some(observed) = self.regions.get_mut(&region).filter(|observed| !observed.is_checking) {
                    observed.is_checking = true;
                    fx.checks.push(observed.target.clone());
                }
            }
            if !fx.checks.is_empty() {
                (self.rounds).pause(now, RESOLVE_INTERVAL_MIN.max(PAUSE_PER_REGION * fx.checks.len() as u32));
            }
        }
        self.maybe_start_pass(now, is_pass_due, fx);
        fx.wake_at = self.rounds.next();
    }

    /// Adds the active regions of the streams that are due to this round, and schedules the next one. Returns true if idle regions
    /// are due too.
    fn select_regions(&mut self, now: MonoTime) -> bool {
        let mut is_pass_due = false;
        for (id, stream) in self.streams.iter_mut().filter(|(_, stream)| !stream.subscriptions.is_empty()) {
            let is_periodic = stream.next_resolve <= now;
            if is_periodic {
                let interval = stream.resolve_interval.as_nanos() as u64;
                stream.next_resolve = MonoTime((now.0 / interval + 1) * interval);
            }
            self.rounds.need(stream.next_resolve);
            if !is_periodic && !stream.is_waiting {
                continue;
            }
            let sent_to_idle = stream.sent_to_idle();
            stream.is_waiting = sent_to_idle.is_some_and(|sent| sent < stream.awaited);
            if stream.is_waiting || (is_periodic && sent_to_idle.is_some()) {
                (stream.is_idle_set_due, is_pass_due) = (true, true);
            }
            for group @ (region, _) in &stream.active {
                let is_behind = stream.sent_to(*group) < stream.awaited;
                stream.is_waiting |= is_behind;
                if is_periodic || is_behind {
                    self.regions
                        .get_mut(region)
                        .expect("a group's region is observed")
                        .due
                        .insert(*id);
                    self.rounds.regions.insert(*region);
                }
            }
            if stream.is_waiting {
                self.rounds.need(now + RESOLVE_INTERVAL_MIN);
            }
        }
        is_pass_due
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
                Check::Confirmed(limits) => self.on_confirmed(region, limits, &mut messages, fx),
                Check::Hibernating(current) => self.idle.add_candidate(target, current),
                Check::Lost(error) => self.fail_region(region, &error.into()),
                Check::Inconclusive => {}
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
        for id in std::mem::take(&mut observed.due) {
            let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.outbox.is_congested()) else {
                continue;
            };
            stream.resolve_group((region, false), observed.resolved_txn, messages);
            stream.resolve_group((region, true), observed.resolved_raw, messages);
        }
    }
}
