//! Drives the [repair queue](crate::schedule::repair): patrols the directory, and pushes an operator for each free slot.

use super::*;
use crate::schedule::checker::{Verdict, check};
use crate::schedule::fit::Fit;
use crate::schedule::operator::{OperatorKind, Plan, Progress};

/// The most regions that one step patrols, and the most that it tries to start. Route lookups wait for both.
pub(super) const PATROL_PAGE: usize = 512;
pub(super) const STARTS_MAX: usize = 64;
/// A learner that was not added within this time is pushed again.
const REPEAT_AFTER: Duration = Duration::from_secs(2);
/// After this time, its slot goes to another region. Adding a learner takes only one Raft entry.
const ADD_TIMEOUT: Duration = Duration::from_secs(30);

impl<T> Machine<T> {
    /// Runs at the end of each step, so a slot is filled in the step that frees it.
    pub(super) fn maybe_repair(&mut self, now: MonoTime, wall: WallTime, effects: &mut Effects<T>) {
        let has_work = self.repairs.has_waiting() || self.repairs.is_patrolling();
        if !has_work || !self.is_ready() || !self.has_lease(now) || !self.state.is_bootstrapped() {
            return;
        }
        self.resolve_settings(wall);
        self.renew_fleet(now);
        self.maybe_patrol(now);
        for _ in 0..STARTS_MAX {
            // The step that reserves more ids continues here.
            if self.ids.is_empty() || !self.has_waiting_repairs() {
                return;
            }
            self.renew_fleet(now);
            let Some(id) = self.repairs.next_to_start(&self.fleet) else {
                return;
            };
            effects.push.extend(self.maybe_start_repair(now, id));
        }
    }

    /// Returns true if regions wait for a slot, and the settings allow them to start.
    pub(super) fn has_waiting_repairs(&self) -> bool {
        self.repairs.has_waiting() && self.operators.admits(OperatorKind::Repair, &self.settings)
    }

    /// Returns true if the plan would take a slot from a more urgent region.
    pub(super) fn yields_to_repair(&self, id: RegionId, plan: &Plan, kind: OperatorKind) -> bool {
        let Plan::AddLearner { to, .. } = plan else { return false };
        kind != OperatorKind::Manual && self.has_waiting_repairs() && self.repairs.is_outranked(id, *to)
    }

    /// Handles the repairs that have not begun: repeats those that `store` leads, and ends those that have timed out. The region
    /// of such a repair returns to its lines with its next heartbeat, which an idle region might otherwise skip.
    pub(super) fn review_repairs(&mut self, now: MonoTime, store: StoreId, effects: &mut Effects<T>) {
        let mut expired = Vec::new();
        for (id, issued) in self.operators.all().filter(|(_, issued)| issued.kind == OperatorKind::Repair) {
            if issued.age(now) >= ADD_TIMEOUT {
                expired.push(id);
            } else if issued.age(now) >= REPEAT_AFTER
                && let Some(info) = self.regions.get(&Lookup::Id(id))
                && info.leader.store_id == store.0
                && let Some(operator) = self.operators.to_repeat(info, &self.fleet)
            {
                effects.push.push(Dispatch::new(info, operator));
            }
        }
        for id in expired {
            self.operators.settle(id, Progress::TimedOut);
            effects.heartbeat_requests.push(HeartbeatRequest::Region(id));
        }
    }

    /// Records a heartbeat in the directory, and removes the regions that it replaces from the queue.
    pub(super) fn put_region(&mut self, info: RegionInfo) -> Result<(), Error> {
        if self.repairs.is_empty() {
            return self.regions.put(info);
        }
        let range = info.range();
        let overlapped = self.regions.scan(&range, usize::MAX).map(|other| other.id());
        let replaced: Vec<RegionId> = overlapped.filter(|other| *other != info.id()).collect();
        self.regions.put(info)?;
        replaced.into_iter().for_each(|id| self.repairs.forget(id));
        Ok(())
    }

    fn maybe_patrol(&mut self, now: MonoTime) {
        let Some(start) = self.repairs.take_patrol_start() else {
            return;
        };
        let rest = KeyRange {
            start,
            ..KeyRange::default()
        };
        let mut regions = self.regions.scan(&rest, PATROL_PAGE + 1);
        // A region with term 0 is known only from the bootstrap.
        for info in regions.by_ref().take(PATROL_PAGE).filter(|info| info.term > 0) {
            let (id, rules) = (info.id(), self.rules.at(&info.region.start_key));
            let fit = Fit::new(info, &self.fleet, rules, self.operators.moves_from(id));
            // No heartbeat of this region would ever free its slot.
            if !fit.has_quorum() {
                self.operators.free_slot(id);
            }
            // An entry from an earlier term of this member may be hours old.
            if self.regions.reported(&Lookup::Id(id)).is_some() {
                self.repairs.update(now, &fit);
            }
            if self.operators.is_running(id) {
                self.repairs.set_running(id);
            }
        }
        if let Some(next) = regions.next() {
            self.repairs.continue_patrol_at(next.region.start_key.clone());
        }
    }

    /// Starts the repair of a waiting region. If that is no longer possible, the region leaves the lines of all free stores.
    fn maybe_start_repair(&mut self, now: MonoTime, id: RegionId) -> Option<Dispatch> {
        let Some(info) = self.regions.get(&Lookup::Id(id)).cloned() else {
            self.repairs.forget(id);
            return None;
        };
        let rules = self.rules.at(&info.region.start_key);
        let fit = Fit::new(&info, &self.fleet, rules, self.operators.moves_from(id));
        self.repairs.update(now, &fit);
        match check(&fit) {
            Verdict::Do(plan, kind @ OperatorKind::Repair) if self.repairs.is_waiting(id) => self
                .issue(now, &info, plan, kind)
                .map(|operator| Dispatch::new(&info, operator)),
            _ => None,
        }
    }
}
