//! Decides when regions are checked, and sends the resulting resolved timestamps.
//!
//! A *round* checks the regions of the streams that are due. A stream is due at each multiple of its interval, so that idle
//! streams share their rounds, and in every round while its consumer waits for a timestamp. A round costs time per stream and
//! region, but none per subscription.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{MonoTime, RegionId, Ts};
use proto::cdcpb::ResolvedTs;
use proto::cdcpb::event::Event as Payload;

use super::{Check, Effects, Hub, Limits, RESOLVE_INTERVAL_MIN, StreamId, Target};

/// The pause after a round grows by this for each region, which limits the rounds' share of CPU time.
const PAUSE_PER_REGION: Duration = Duration::from_micros(10);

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
    fn need(&mut self, at: MonoTime) {
        self.needed_at = Some(self.needed_at.map_or(at, |needed_at| needed_at.min(at)));
    }

    fn next(&self) -> Option<MonoTime> {
        self.needed_at.map(|at| at.max(self.allowed_at))
    }
}

/// The regions of the messages to send, by stream, timestamp, whether they are raw, and request ID.
type Messages = BTreeMap<(StreamId, Ts, bool, u64), Vec<u64>>;

impl Hub {
    pub(super) fn on_awaits(&mut self, now: MonoTime, id: StreamId, ts: Ts) {
        if let Some(stream) = self.streams.get_mut(&id) {
            (stream.awaited, stream.is_waiting) = (stream.awaited.max(ts), true);
            self.rounds.need(now);
        }
    }

    /// Sends a stream the resolved timestamp of one region after the next round.
    pub(super) fn resolve_soon(&mut self, now: MonoTime, stream: StreamId, region: RegionId) {
        let observed = self.regions.get_mut(&region).expect("a subscription's region is observed");
        observed.due.insert(stream);
        self.rounds.regions.insert(region);
        self.rounds.need(now);
    }

    pub(super) fn maybe_start_round(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.rounds.next().is_some_and(|at| at <= now) {
            self.rounds.needed_at = None;
            self.select_regions(now);
            for region in std::mem::take(&mut self.rounds.regions) {
                if let Some(observed) = self.regions.get_mut(&region).filter(|observed| !observed.is_checking) {
                    observed.is_checking = true;
                    fx.checks.push(observed.target.clone());
                }
            }
            if !fx.checks.is_empty() {
                self.rounds.allowed_at = now + RESOLVE_INTERVAL_MIN.max(PAUSE_PER_REGION * fx.checks.len() as u32);
            }
        }
        fx.wake_at = self.rounds.next();
    }

    /// Adds the regions of the streams that are due to this round, and schedules the next one.
    fn select_regions(&mut self, now: MonoTime) {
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
            stream.is_waiting = false;
            for ((region, _), group) in &stream.groups {
                let is_behind = group.sent < stream.awaited;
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
    }

    pub(super) fn on_checked(&mut self, checks: Vec<(Target, Check)>, fx: &mut Effects) {
        let mut messages = Messages::new();
        for (target, check) in checks {
            let region = RegionId(target.leadership.region.id);
            let observed = self.regions.get_mut(&region);
            let Some(observed) = observed.filter(|observed| observed.target.observation == target.observation) else {
                continue;
            };
            observed.is_checking = false;
            match check {
                Check::Confirmed(limits) => self.on_confirmed(region, limits, &mut messages, fx),
                Check::Lost(error) => self.fail_region(region, &error.into()),
                Check::Inconclusive => {}
            }
        }
        for ((stream, ts, raw, request_id), regions) in messages {
            let ts = ts.0;
            self.streams[&stream].outbox.push_resolved(ResolvedTs {
                regions,
                ts,
                request_id,
                raw,
                ..ResolvedTs::default()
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
            for (is_raw, ts) in [(false, observed.resolved_txn), (true, observed.resolved_raw)] {
                let Some(group) = stream.groups.get_mut(&(region, is_raw)).filter(|group| group.sent < ts) else {
                    continue;
                };
                group.sent = ts;
                let mut add = |request_id| messages.entry((id, ts, is_raw, request_id)).or_default().push(region.0);
                let request_ids = group.request_ids.iter().copied();
                if stream.dialect.is_multiplexed {
                    request_ids.for_each(add);
                } else if stream.dialect.resolves_per_subscription {
                    request_ids.for_each(|request_id| stream.outbox.push_event(region, request_id, Payload::ResolvedTs(ts.0)));
                } else {
                    add(0);
                }
            }
        }
    }
}
