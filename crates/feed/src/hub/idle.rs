//! The idle regions of a store share one resolved timestamp.
//!
//! # Problem
//!
//! A watch delivers a change only when all its regions are resolved up to it. If each round checked each region, one write would
//! cost a store time for thousands of regions that nobody uses.
//!
//! # Rule
//!
//! A region is *idle* while it has no lock, no write in flight and no flashback, and its [witnesses](crate::hibernated) confirm
//! that it hibernates. A *pass* advances all idle regions at once, and only one runs at a time:
//!
//! 1. The shell takes `now` from the TSO, and then notes the writes in flight.
//! 2. It asks each witness, including this store, which replicas have woken. It queues the responses behind every batch that was
//!    applied by then.
//! 3. The regions that have lost their witnesses or have a write in flight stop being idle, and keep the previous timestamp. Rounds
//!    check them one by one, as they do a region that has applied a batch.
//! 4. The shared timestamp becomes `now`.
//!
//! A region whose check finds its leader hibernating is a *candidate*, for which the next pass also collects witnesses.
//!
//! # Why this is safe
//!
//! A replica enters its store's wake log before it appends an entry or votes. So if a region is still idle in step 4, its leader and
//! a majority of its voters hibernated until after `now` was issued. Every entry that the hub has not seen commits later than that.
//!
//! | A later change | Why its timestamp is above `now` |
//! |---|---|
//! | A two-phase commit | The region has no lock, and a transaction takes its commit timestamp after its prewrites |
//! | An async commit, 1PC, raw write or break on this leader | It was not in flight in step 1, so it takes its timestamp later, from the TSO or above `max_ts` |
//! | The same on a new leader, after an election or a transfer | That leader takes a timestamp from the TSO after its first entry has committed |
//! | The same after a split or a merge | The entry that changes the range commits later, and a merged region takes a new timestamp too |
//! | A break that bypasses Raft | The shared timestamp stays below it until it is queued |
//!
//! None of this depends on clocks. A store that does not respond, has restarted, or has overwritten its wake log counts as having
//! woken all its replicas. A membership change wakes the leader, and the new witnesses are counted among the new members.
//!
//! # Example
//!
//! Store 1 leads the regions A and B, which are idle and resolved up to 10. Stores 2 and 3 elect another leader of B, which commits
//! a write at 15. In the pass at 20 they list B as woken, so B stays at 10 and A advances to 20. The check of B then finds that its
//! leader was replaced, and the consumer subscribes on the new one from 10.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{MonoTime, RegionId, StoreId, Ts};
use proto::ferrite_read::ProgressRequest;
use proto::metapb::Region;

use super::stream::Messages;
use super::{Check, Effects, Hub, Leadership, Observed, StreamId, Target};
use crate::InFlight;
use crate::hibernated::{Hibernated, Reports, Responses};

/// A pass that the shell must run, and report with [`Event::Passed`](super::Event::Passed).
#[derive(Debug)]
pub struct Pass {
    /// One for each store. Their cluster ID is not set.
    pub requests: Vec<ProgressRequest>,
    pub candidates: Vec<RegionId>,
}

/// What a [`Pass`] has found. The shell must obtain the fields in this order.
#[derive(Debug)]
pub struct Passed {
    pub in_flight: InFlight,
    /// By store ID. That of a store that has failed is empty.
    pub responses: Responses,
    /// For each candidate, the leadership that this store believes it has.
    pub leaders: Vec<Option<Leadership>>,
}

pub(super) struct Idle {
    pub regions: Hibernated,
    /// The resolved timestamp of all of them, for raw and transactional keys.
    pub resolved: Ts,
    /// The candidates of the next pass. They count as being checked.
    candidates: Vec<Target>,
    /// The candidates of the pass in progress.
    running: Option<Vec<Target>>,
    /// The number of passes that have begun.
    pub passes: u64,
    /// The streams that may get a message from the next pass to end.
    pub streams: BTreeSet<StreamId>,
}

impl Idle {
    pub fn new(store: StoreId) -> Idle {
        Idle {
            regions: Hibernated::new(store.0),
            resolved: Ts(0),
            candidates: Vec::new(),
            running: None,
            passes: 0,
            streams: BTreeSet::new(),
        }
    }

    /// `region` has the current members, which can change while a region is observed.
    pub fn add_candidate(&mut self, mut target: Target, region: Arc<Region>) {
        target.leadership.region = region;
        self.candidates.push(target);
    }

    /// Copies the shared timestamp to a region, if that is idle.
    pub fn refresh(&self, observed: &mut Observed) {
        if self.regions.contains(observed.target.region()) {
            observed.resolved_txn = observed.resolved_txn.max(self.resolved);
            observed.resolved_raw = observed.resolved_raw.max(self.resolved);
        }
    }
}

impl Hub {
    /// Candidates do not wait for a round, because their own round is waiting for them.
    pub(super) fn maybe_start_pass(&mut self, now: MonoTime, fx: &mut Effects) {
        let idle = &mut self.idle;
        if idle.regions.count() == 0 {
            self.rounds.is_pass_due = false;
        }
        if idle.running.is_some() {
            return;
        }
        if idle.candidates.is_empty() {
            let due = self.rounds.next_pass();
            if due.is_none_or(|at| at > now) {
                fx.wake_at = fx.wake_at.into_iter().chain(due).min();
                return;
            }
        }
        idle.passes += 1;
        let candidates = idle.running.insert(std::mem::take(&mut idle.candidates));
        let pass = Pass {
            requests: (idle.regions).requests(candidates.iter().map(|target| &*target.leadership.region)),
            candidates: candidates.iter().map(Target::region).collect(),
        };
        self.rounds.on_pass(now, pass.requests.len());
        fx.pass = Some(pass);
    }

    pub(super) fn on_passed(&mut self, now: MonoTime, passed: Option<Passed>, fx: &mut Effects) {
        let candidates = self.idle.running.take().expect("the shell reports each pass once");
        let Some(passed) = passed else {
            // A store that cannot reach the TSO loses its leaderships. Without passes, only the regions' own checks notice that.
            for region in Vec::from_iter(self.regions.keys().copied()) {
                self.make_active(region);
            }
            let checks = candidates.into_iter().map(|target| (target, Check::Inconclusive));
            return self.on_checked(checks.collect(), fx);
        };
        for region in self.idle.regions.on_responses(&passed.responses) {
            self.make_active(region);
        }
        // The remaining regions all exist on this store, so they do not overlap.
        let InFlight { commits, stamps, .. } = &passed.in_flight;
        let committing = commits.iter().filter_map(|(key, _)| self.idle.regions.find(key.encoded()));
        for region in Vec::from_iter(committing.chain(stamps.iter().map(|(region, _)| *region))) {
            self.make_active(region);
        }
        self.idle.resolved = self.idle.resolved.max(passed.in_flight.store_limit());
        self.judge_candidates(candidates, &passed, fx);

        let mut messages = Messages::new();
        for id in std::mem::take(&mut self.idle.streams) {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            self.rounds
                .on_listed(now, stream.resolve_idle(self.idle.resolved, &mut messages));
            if stream.sent_to_idle().is_some_and(|sent| sent < stream.awaited) {
                let has_news = stream.is_eager && stream.awaited_after_pass == self.idle.passes;
                self.rounds.queue(has_news).streams.insert(id);
            }
        }
        self.send_resolved(messages);
    }

    /// Gives an idle region a resolved timestamp of its own again.
    pub(super) fn make_active(&mut self, region: RegionId) {
        if !self.idle.regions.contains(region) {
            return;
        }
        (self.idle).refresh(self.regions.get_mut(&region).expect("an idle region is observed"));
        self.idle.regions.remove(region);
        for (id, is_raw) in self.groups_of(region) {
            let stream = self.streams.get_mut(&id).expect("a subscription has its stream");
            let was_due = stream.awaits_pass((region, is_raw));
            stream.make_active((region, is_raw));
            if was_due || stream.is_behind(region, stream.awaited) {
                self.resolve_soon(id, region);
            }
        }
    }

    /// Makes each candidate idle, resolves it alone, or has its leader confirmed by a read.
    fn judge_candidates(&mut self, candidates: Vec<Target>, passed: &Passed, fx: &mut Effects) {
        assert_eq!(candidates.len(), passed.leaders.len(), "the shell reports on each candidate");
        let (reports, mut checks) = (Reports::of(&passed.responses), Vec::new());
        for (target, after) in candidates.into_iter().zip(&passed.leaders) {
            let Some(observed) = self.regions.get_mut(&target.region()).filter(|it| it.is_of(&target)) else {
                continue;
            };
            // A term and an epoch that are the same before and after the reports were also those of the reports.
            let Leadership { region, term } = &target.leadership;
            let is_same = |after: &Leadership| after.term == *term && after.region.region_epoch == region.region_epoch;
            let witnesses = self.idle.regions.witnesses_of(region, &reports);
            let Some(witnesses) = witnesses.filter(|_| after.as_ref().is_some_and(is_same)) else {
                fx.checks.push(Target {
                    needs_read: true,
                    ..target
                });
                continue;
            };
            let limits = passed.in_flight.limits_of(region);
            if limits.txn < self.idle.resolved || observed.is_held_back() {
                checks.push((target, Check::Confirmed(limits)));
                continue;
            }
            observed.is_checking = false;
            observed.due.clear();
            let awaited = std::mem::take(&mut observed.awaited);
            self.idle.regions.insert(region.clone(), witnesses, &passed.responses);
            for (id, is_raw) in self.groups_of(target.region()) {
                let stream = self.streams.get_mut(&id).expect("a subscription has its stream");
                stream.make_idle((target.region(), is_raw));
                if let Some(ts) = awaited.get(&id).filter(|ts| **ts > stream.awaited) {
                    (stream.awaited, stream.awaited_after_pass) = (*ts, self.idle.passes);
                }
                self.idle.streams.insert(id);
            }
        }
        self.on_checked(checks, fx);
    }

    /// Returns the stream of each initialized subscription to a region, and whether it is raw.
    fn groups_of(&self, region: RegionId) -> Vec<(StreamId, bool)> {
        let subscriptions = self.regions[&region].subscriptions.iter().map(|id| &self.subscriptions[id]);
        let initialized = subscriptions.filter(|subscription| subscription.scanning.is_none());
        initialized.map(|each| (each.stream, each.subscribed.is_raw)).collect()
    }
}
