//! Chooses the operator for each region heartbeat, and updates the scheduling state on store heartbeats.

use base::codec;
use bytes::Bytes;
use proto::API_LABEL;
use proto::ferrite_pd::Scheduler;
use proto::ferrite_pd::schedule::Kind;
use proto::metapb::StoreLabel;

use super::*;
use crate::cluster::raw_boundary;
use crate::cluster::regions::invalid_reason;
use crate::schedule::balance::{balance_leader, balance_region, reconnect_leader, shuffle_leader, shuffle_region};
use crate::schedule::checker::{Verdict, check_limited};
use crate::schedule::fit::Fit;
use crate::schedule::fleet::Sources;
use crate::schedule::manual::{LastStep, Next};
use crate::schedule::operator::{OperatorKind, Plan, Progress};
use crate::schedule::sizes::maybe_keep_size;

/// The minimum interval between shuffle moves. A higher rate would be a load test.
const SHUFFLE_PAUSE: Duration = Duration::from_millis(200);

/// The limit on the average number of requested heartbeats per second.
const REQUESTS_PER_SECOND: u64 = 1000;
/// The minimum interval between heartbeat requests while regions wait for an operator.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// Above this many regions, PD never requests all heartbeats at once. The regular ones are frequent enough, and such a burst
/// would delay all other requests.
const REQUESTED_MAX: usize = 20_000;

/// Returns true if `command` may change the schedulers' view of stores or rules.
pub(super) fn affects_scheduling(command: &Command) -> bool {
    match command {
        Command::Init(_) | Command::Bootstrap(_) | Command::PutStore(_) | Command::PutClusterConfig(_) | Command::Schedule(_) => {
            true
        }
        Command::PutMember(_)
        | Command::ReserveIds(_)
        | Command::ReserveTso(_)
        | Command::UpdateGcSafePoint(_)
        | Command::PutServiceSafePoint(_)
        | Command::AdvanceGcSafePoint(_)
        | Command::AdvanceTxnSafePoint(_)
        | Command::PutPin(_)
        | Command::DropPin(_)
        | Command::Etcd(_)
        | Command::CreateKeyspace(_)
        | Command::RaiseFeatureLevel(_)
        | Command::RaiseClusterLevel(_)
        | Command::SetExternalTs(_)
        | Command::Tenants(_)
        | Command::Backups(_)
        | Command::SuspendBackups(_)
        | Command::ChangeMember(_) => false,
    }
}

/// Adds the current time to a change, so that applying it needs no clock.
pub(super) fn at(mut change: record::Schedule, now_seconds: u64) -> record::Schedule {
    match &mut change.kind {
        Some(Kind::Pause(pause)) => pause.until_seconds = now_seconds.saturating_add(pause.for_seconds),
        Some(Kind::LabelPatch(patch)) => patch.now_seconds = now_seconds,
        Some(Kind::Settings(patch)) => patch.now_seconds = now_seconds,
        _ => {}
    }
    change
}

/// A region's next step: a plan and its origin, an untracked operator (a split or a merge), or nothing.
enum Due {
    Plan(Plan, OperatorKind),
    Operator(Operator),
    Nothing,
}

/// Plans to move a peer from a store in `from` to one in `to`. It must not reduce isolation, or the checker would move it back.
fn move_towards(fit: &Fit<'_>, from: &[StoreId], to: &[StoreId]) -> Option<Plan> {
    let mut going = fit.assigned().filter(|(_, peer, _)| from.contains(&StoreId(peer.store_id)));
    going.find_map(|(at, peer, rule)| {
        let others = fit.others_of(rule, Some(at));
        let here = fit.store_of(peer).map_or(0, |store| fit.isolation(store, others, rule));
        let mut free = fit.free_stores(rule).filter(|store| to.contains(&store.store));
        let target = free.find(|store| fit.isolation(store, others, rule) >= here)?;
        Some(Plan::AddLearner {
            to: target.store,
            instead_of: Some(StoreId(peer.store_id)),
        })
    })
}

impl<T> Machine<T> {
    /// Invalidates what is derived from the rules and the stores.
    pub(super) fn on_scheduling_changed(&mut self) {
        self.rules = self.state.scheduling.rules(self.state.max_peer_count);
        self.labels = LabelMap::default();
        self.fleet.invalidate();
        self.repairs.request_patrol();
    }

    /// Updates the settings, whose temporary values expire.
    pub(super) fn resolve_settings(&mut self, wall: WallTime) {
        let defaults = Settings::defaults(self.merge_after);
        self.settings = self.state.scheduling.settings().resolve(defaults, wall.seconds());
    }

    /// Rejects invalid rule boundaries, and rejects declaring a connected store lost. Such a store must be drained instead: it
    /// holds data, and would accept writes that could never be read.
    pub(super) fn check_change(&self, now: MonoTime, change: &record::Schedule) -> Result<(), Error> {
        let limit_seconds = |store| self.heartbeats.disconnected_after(StoreId(store)).as_secs();
        match &change.kind {
            Some(Kind::LoseStore(store)) if self.is_up(now, StoreId(*store)) => Err(invalid_reason(format!(
                "store {store} sent a heartbeat in the last {} s, so it cannot be removed as lost; use `ferrite ctl store drain`",
                limit_seconds(*store)
            ))),
            Some(Kind::LoseUnknownStore(store)) if self.is_up(now, StoreId(*store)) => Err(invalid_reason(format!(
                "store {store} may still register, because this PD member has led for less than {} s; retry",
                limit_seconds(*store)
            ))),
            Some(Kind::DrainStore(store)) => self.check_drain(now, StoreId(*store)),
            Some(Kind::PutRule(rule)) => self.check_boundaries([&rule.start_key, &rule.end_key]),
            Some(Kind::RuleBatch(batch)) => batch.changes.iter().try_for_each(|change| match &change.kind {
                Some(record::rule_change::Kind::Put(rule)) => self.check_boundaries([&rule.start_key, &rule.end_key]),
                _ => Ok(()),
            }),
            Some(Kind::LabelPatch(patch)) => {
                self.check_boundaries(patch.sets.iter().flat_map(crate::cluster::labels::boundaries))
            }
            _ => Ok(()),
        }
    }

    /// Rejects boundaries that clients cannot decode. Under API V2 all keys are encoded, and one raw boundary would fail every
    /// scan.
    pub(super) fn check_boundaries<'a>(&self, boundaries: impl IntoIterator<Item = &'a Bytes>) -> Result<(), Error> {
        let is_v2 = |label: &StoreLabel| label.key == API_LABEL && label.value == "v2";
        let is_readable = |boundary: &Bytes| codec::decode_bytes(boundary).is_ok_and(|(_, len)| len == boundary.len());
        let mut stores = self.state.stores.values();
        if stores.any(|store| store.labels.iter().any(is_v2))
            && !boundaries.into_iter().all(|one| one.is_empty() || is_readable(one))
        {
            let reason =
                "the cluster uses API V2, which encodes region boundaries: specify the key's keyspace (`ferrite ctl --keyspace`)";
            return Err(invalid_reason(reason.to_owned()));
        }
        Ok(())
    }

    /// Updates the store table.
    pub(super) fn renew_fleet(&mut self, now: MonoTime) {
        let touched: Vec<StoreId> = self.regions.take_touched().chain(self.operators.take_touched()).collect();
        let sources = Sources {
            scheduling: &self.state.scheduling,
            heartbeats: &self.heartbeats,
            regions: &self.regions,
            operators: &self.operators,
            settings: &self.settings,
            pacing: &self.pacing,
        };
        self.fleet.recount(touched.into_iter(), sources);
        let living = self.state.stores.values().filter(|store| !is_tombstone(store));
        self.fleet.renew(now, living, sources);
        let changes = self.fleet.take_changes();
        // Regions may have waited for sizes or for a link, or must react to its failure.
        self.reports_due |= changes.links || changes.sizes;
        if changes.links || changes.stores {
            self.repairs.request_patrol();
        }
        let knew = std::mem::replace(&mut self.knows_regions, self.fleet.knows_regions());
        // No region has moved so far, so all of them must be checked again.
        self.reports_due |= self.knows_regions && !knew;
    }

    pub(super) fn on_region_heartbeat(&mut self, now: MonoTime, wall: WallTime, mut info: RegionInfo) -> Result<Reply, Error> {
        self.live_store(StoreId(info.leader.store_id))?;
        let id = info.id();
        self.merges.on_heartbeat(now, &info.region, &self.regions);
        maybe_keep_size(&mut info, &self.regions);
        self.put_region(info)?;
        let info = self
            .regions
            .get(&Lookup::Id(id))
            .expect("the region was just recorded")
            .clone();
        let operator = self.operator(now, wall, &info);
        Ok(Reply::Operator(
            operator.map(|operator| self.operators.address(&info, operator)),
        ))
    }

    /// Returns the next operator for the region. An operator is repeated until it is done.
    fn operator(&mut self, now: MonoTime, wall: WallTime, info: &Arc<RegionInfo>) -> Option<Operator> {
        let id = info.id();
        self.hot.on_heartbeat(now, info, self.settings.hot_load_min);
        // Other regions may have waited for this operator to finish. Repairs go first, and need no heartbeats to start.
        self.reports_due |= self.operators.review(now, info) && !self.has_waiting_repairs();
        self.renew_fleet(now);
        if let Some(to_repeat) = self.operators.to_repeat(info, &self.fleet) {
            return Some(to_repeat);
        }
        self.labels.refresh(self.state.scheduling.label_rules(), wall.seconds());
        match self.due(now, wall, info) {
            Due::Plan(plan, kind) if !self.yields_to_repair(id, &plan, kind) => self.issue(now, info, plan, kind),
            due => {
                self.operators.settle(id, Progress::Cancelled);
                match due {
                    Due::Operator(operator) => Some(operator),
                    _ => None,
                }
            }
        }
    }

    /// Turns a plan into the region's running operator. Returns `None` if it needs a peer id, and none is left.
    pub(super) fn issue(&mut self, now: MonoTime, info: &RegionInfo, plan: Plan, kind: OperatorKind) -> Option<Operator> {
        let operator = self
            .operators
            .issue(now, info, (plan, kind), || self.ids.next().map(PeerId))?;
        if let Operator::AddLearner(peer) = &operator {
            self.pace(now, StoreId(peer.store_id));
        }
        self.repairs.set_running(info.id());
        Some(operator)
    }

    /// Counts a new peer against the rate limit of its store.
    fn pace(&mut self, now: MonoTime, store: StoreId) {
        self.pacing.charge(now, store, self.state.scheduling.add_peer_rate(store));
        if self.pacing.is_exhausted(now, store) {
            self.fleet.invalidate();
        }
    }

    /// The last step of a manual request.
    fn finish_manual(&mut self, info: &RegionInfo, step: LastStep) -> Due {
        let id = info.id();
        let target = match step {
            LastStep::Halve => return Due::Operator(Operator::Split(Vec::new())),
            // The rule checker may have chosen the same store.
            LastStep::AddPeer(to) if info.region.peers.iter().any(|peer| peer.store_id == to.0) => return Due::Nothing,
            LastStep::AddPeer(to) if !self.fleet.leader_reaches(info, to) => {
                self.operators.remember(id, OperatorKind::Manual, Progress::Cancelled);
                return Due::Nothing;
            }
            LastStep::AddPeer(to) => return Due::Plan(Plan::AddLearner { to, instead_of: None }, OperatorKind::Manual),
            LastStep::MergeInto(target) => target,
        };
        let Ok(target) = self.merge_target(id, target) else {
            self.manual.cancel(id);
            self.operators.remember(id, OperatorKind::Manual, Progress::Cancelled);
            return Due::Nothing;
        };
        Due::Operator(Operator::Merge(target))
    }

    fn due(&mut self, now: MonoTime, wall: WallTime, info: &Arc<RegionInfo>) -> Due {
        let id = info.id();
        let rules = self.rules.at(&info.region.start_key).clone();
        let fit = Fit::new(info, &self.fleet, &rules, self.operators.moves_from(id));
        if fit.is_exact() {
            self.operators.end_move(id);
        }
        self.repairs.update(now, &fit);
        let verdict = check_limited(&fit, |kind| self.operators.admits(kind, &self.settings));
        if let Verdict::Do(plan, kind) = verdict {
            // The manual operator conflicts with the rules, so the two would undo each other forever.
            if self.manual.is_undone_by(info, &plan)
                && let Some(request) = self.manual.cancel(id)
            {
                self.operators.remember(id, request, Progress::Cancelled);
            }
            return Due::Plan(plan, kind);
        }
        let boundaries = self.rules.boundaries(&info.region.start_key, &info.region.end_key);
        let mut cuts: Vec<_> = boundaries.take(crate::schedule::splits::AT_ONCE).cloned().collect();
        if cuts.is_empty() {
            cuts.extend(
                self.labels
                    .split_keys(&info.region)
                    .take(crate::schedule::splits::AT_ONCE)
                    .cloned(),
            );
        }
        if cuts.is_empty() {
            cuts = self.splits.within(now, &info.region);
        }
        if cuts.is_empty() && raw_boundary::is_missing_in(&info.region) && self.state.has_keyspaces() {
            cuts.push(raw_boundary::key());
        }
        if !cuts.is_empty() {
            return Due::Operator(Operator::Split(cuts));
        }
        // Unlike other balancing, this must not wait for lagging peers, because it lets them catch up.
        if let Some(plan) = reconnect_leader(&fit)
            && self.state.scheduling.runs(Scheduler::BalanceLeader, wall.seconds())
            && self.operators.admits(OperatorKind::BalanceLeader, &self.settings)
            && self.labels.allows_scheduling(&info.region)
            && self.manual.kind(id).is_none()
        {
            return Due::Plan(plan, OperatorKind::BalanceLeader);
        }
        if verdict == Verdict::Wait && !self.manual.can_precede_repair(&fit) {
            return Due::Nothing;
        }
        match self.manual.next(now, &fit) {
            Some(Next::Do(plan, kind)) => return Due::Plan(plan, kind),
            Some(Next::Finish(step)) => return self.finish_manual(info, step),
            Some(Next::Wait) => return Due::Nothing,
            Some(Next::End(kind, end)) => self.operators.remember(id, kind, end),
            None => {}
        }
        if verdict == Verdict::Wait
            || !fit.all_caught_up()
            || !self.fleet.knows_regions()
            || !self.labels.allows_scheduling(&info.region)
        {
            return Due::Nothing;
        }
        let (scheduling, now_seconds) = (&self.state.scheduling, wall.seconds());
        let runs = |scheduler| scheduling.runs(scheduler, now_seconds);
        let admits = |kind| self.operators.admits(kind, &self.settings);
        let is_to_merge = self.merges.holds(now, id);
        if runs(Scheduler::HotRegion)
            && admits(OperatorKind::HotPeer)
            && info.has_size()
            && !is_to_merge
            && let Some((plan, kind)) = self.hot.plan(now, &fit)
        {
            return Due::Plan(plan, kind);
        }
        let is_cooling_down = is_to_merge || self.hot.is_cooling_down(now, id);
        if runs(Scheduler::BalanceLeader)
            && admits(OperatorKind::BalanceLeader)
            && !is_cooling_down
            && let Some(plan) = balance_leader(&fit)
        {
            return Due::Plan(plan, OperatorKind::BalanceLeader);
        }
        if runs(Scheduler::BalanceRegion)
            && admits(OperatorKind::BalanceRegion)
            && !is_cooling_down
            && info.has_size()
            && let Some(plan) = balance_region(&fit)
        {
            return Due::Plan(plan, OperatorKind::BalanceRegion);
        }
        if now.since(self.shuffled) >= SHUFFLE_PAUSE {
            let leader = runs(Scheduler::ShuffleLeader).then(|| shuffle_leader(&fit, now)).flatten();
            let shuffled = leader.or_else(|| runs(Scheduler::ShuffleRegion).then(|| shuffle_region(&fit, now)).flatten());
            if let Some((plan, kind)) = shuffled {
                self.shuffled = now;
                return Due::Plan(plan, kind);
            }
        }
        if runs(Scheduler::MergeRegion) {
            self.merge(now, info, &rules)
        } else {
            Due::Nothing
        }
    }

    fn merge(&mut self, now: MonoTime, info: &Arc<RegionInfo>, rules: &Arc<[crate::cluster::rules::Rule]>) -> Due {
        let (all, fleet, hot) = (&self.rules, &self.fleet, &self.hot);
        let (state, labels, source) = (&self.state, &self.labels, &info.region);
        // A hot region that is merged would be split or moved again.
        let fits = |info: &RegionInfo| {
            let same = Arc::ptr_eq(all.at(&info.region.start_key), rules);
            same && labels.allows_merging(source, &info.region)
                && !(raw_boundary::is_between(source, &info.region) && state.has_keyspaces())
                && !hot.is_busy(info.id())
                && Fit::new(info, fleet, rules, None).is_exact()
        };
        match self.merges.step(now, info, &self.regions, fits, &self.settings) {
            Some(merges::Step::Move { target, from, to }) => {
                let fit = Fit::new(info, fleet, rules, None);
                let Some(plan) = move_towards(&fit, &from, &to) else {
                    return Due::Nothing;
                };
                self.merges.begin_move(now, info.id(), target);
                Due::Plan(plan, OperatorKind::Merge)
            }
            Some(merges::Step::Merge(operator)) => Due::Operator(operator),
            None => Due::Nothing,
        }
    }

    /// Requests heartbeats from all regions. This is rate limited, so that requested heartbeats do not dominate the regular ones.
    pub(super) fn request_heartbeats(&mut self, now: MonoTime, effects: &mut Effects<T>) {
        if self.regions.len() > REQUESTED_MAX {
            self.reports_due = false;
            return self.routes.on_activity(now);
        }
        let pause = Duration::from_secs(self.regions.len() as u64 / REQUESTS_PER_SECOND);
        self.reports_due = now.since(self.reports_asked) < pause;
        if !self.reports_due {
            self.reports_asked = now;
            effects.heartbeat_requests.push(HeartbeatRequest::AllRegions);
        }
    }

    /// Requests heartbeats after an operator has finished, so that waiting regions need not wait for their regular ones.
    pub(super) fn maybe_request_heartbeats(&mut self, now: MonoTime, effects: &mut Effects<T>) {
        if self.reports_due && now.since(self.reports_asked) >= REQUEST_INTERVAL && self.is_ready() {
            self.request_heartbeats(now, effects);
        }
    }

    /// Requests heartbeats if regions may have waited for this store, drops obsolete scheduling state, and removes a drained
    /// store once it is empty.
    pub(super) fn after_store_heartbeat(&mut self, now: MonoTime, id: StoreId, effects: &mut Effects<T>) {
        let unhealthy = self.fleet.unhealthy_disks();
        self.renew_fleet(now);
        // Leaders must leave or return now, not at the regular heartbeats of their regions.
        self.reports_due |= self.fleet.unhealthy_disks() != unhealthy;
        if self.reports_due {
            self.request_heartbeats(now, effects);
        }
        let regions = &self.regions;
        let exists = |region| regions.get(&Lookup::Id(region)).is_some();
        self.operators.prune(exists);
        for (region, kind) in self.manual.prune(now, exists) {
            // Otherwise the result of the request's last completed step would stand for the whole.
            self.operators.remember(region, kind, Progress::TimedOut);
        }
        self.hot.prune(now);
        self.review_repairs(now, id, effects);
        let Some(store) = self.state.stores.get(&id) else { return };
        if self.state.unconfirmed_stores.contains(&id) && !is_tombstone(store) {
            // The store kept running while PD moved, so its address is still valid.
            let store = Some(store.clone());
            return self.propose(Command::PutStore(record::PutStore { store }), None, effects);
        }
        self.maybe_remove_drained(now, id, effects);
    }

    /// Removes the draining stores that are empty. A new PD leader does not know all regions yet, so a store must confirm that in
    /// its heartbeat. For one that is down, all regions must have reported instead.
    fn maybe_remove_drained(&mut self, now: MonoTime, sender: StoreId, effects: &mut Effects<T>) {
        let draining = self
            .state
            .stores
            .iter()
            .filter(|(_, store)| store.state() == StoreState::Offline);
        let is_empty = |id: &StoreId| self.regions.load(*id).regions == 0 && self.operators.moving(*id).arriving == 0;
        let empty = Vec::from_iter(draining.map(|(id, _)| *id).filter(is_empty));
        for id in empty {
            let is_confirmed = if id == sender {
                self.heartbeats.last(id).is_some_and(|beat| beat.stats.region_count == 0)
            } else {
                !self.is_up(now, id) && self.regions.is_complete()
            };
            if is_confirmed {
                let kind = Some(Kind::RemoveStore(id.0));
                self.propose(Command::Schedule(record::Schedule { kind }), None, effects);
            }
        }
    }
}
