//! What a region's leader is told, and what follows from a store's heartbeat for the spread of regions.

use base::codec;
use bytes::Bytes;
use proto::API_LABEL;
use proto::ferrite_pd::Scheduler;
use proto::ferrite_pd::schedule::Kind;
use proto::metapb::StoreLabel;

use super::*;
use crate::balance::{balance_leader, balance_region, shuffle_leader, shuffle_region};
use crate::checker::{Verdict, check_limited};
use crate::fit::Fit;
use crate::fleet::Sources;
use crate::operator::{Plan, Progress, Why};
use crate::regions::invalid_reason;
use crate::wishes::{LastStep, Next};

/// Between two moves without need: more would be a load rather than a test.
const SHUFFLE_PAUSE: Duration = Duration::from_millis(200);

/// Reports that are asked for in a second, on average and at most.
const ASKED_PER_SECOND: u64 = 1000;
/// From one such question to the next where a region waits for its turn.
const ASKED_AGAIN: Duration = Duration::from_millis(500);
/// Regions that are asked for all at once. Of more than that enough report at any time, and so many together would hold up everybody else.
const ASKED_MAX: usize = 20_000;

/// Whether a command may change what schedulers see of stores and rules.
pub(super) fn concerns(command: &Command) -> bool {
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
        | Command::SetExternalTs(_)
        | Command::ChangeMember(_) => false,
    }
}

/// The change as it is replicated: applying it asks no clock.
pub(super) fn at(mut change: record::Schedule, now_seconds: u64) -> record::Schedule {
    match &mut change.kind {
        Some(Kind::Pause(pause)) => pause.until_seconds = now_seconds.saturating_add(pause.for_seconds),
        Some(Kind::LabelPatch(patch)) => patch.now_seconds = now_seconds,
        Some(Kind::Settings(patch)) => patch.now_seconds = now_seconds,
        _ => {}
    }
    change
}

/// A plan and where it comes from; nothing is to be done; or something is, by other means.
enum Due {
    Plan(Plan, Why),
    Operator(Operator),
    Nothing,
}

/// A peer on one of the stores in `from` for one in `to`, no nearer to the others: rules would move it back.
fn move_towards(fit: &Fit<'_>, from: &[StoreId], to: &[StoreId]) -> Option<Plan> {
    let mut going = fit.served().filter(|(_, peer, _)| from.contains(&StoreId(peer.store_id)));
    going.find_map(|(at, peer, rule)| {
        let others = fit.others_of(rule, Some(at));
        let here = fit.store_of(peer).map_or(0, |store| fit.apart(store, others, rule));
        let mut free = fit.free_stores(rule).filter(|store| to.contains(&store.store));
        let target = free.find(|store| fit.apart(store, others, rule) >= here)?;
        Some(Plan::AddLearner {
            to: target.store,
            instead_of: Some(StoreId(peer.store_id)),
        })
    })
}

impl<T> Machine<T> {
    /// Rules or stores are not what they were.
    pub(super) fn on_scheduling_changed(&mut self) {
        self.rules = self.state.scheduling.rules(self.state.max_peer_count);
        self.labels = LabelMap::default();
        self.fleet.outdate();
    }

    /// Refuses to lose a store that spoke a moment ago: one that holds data must be drained, and one that serves still would take writes that
    /// nobody can read later. And rules whose borders regions must not have.
    pub(super) fn check_change(&self, now: MonoTime, change: &record::Schedule) -> Result<(), Error> {
        match &change.kind {
            Some(Kind::LoseStore(store)) if self.is_up(now, StoreId(*store)) => Err(invalid_reason(format!(
                "store {store} sent a heartbeat in the last 20 s, so it cannot be removed as lost; use `ferrite ctl store drain`"
            ))),
            Some(Kind::PutRule(rule)) => self.check_borders([&rule.start_key, &rule.end_key]),
            Some(Kind::RuleBatch(batch)) => batch.changes.iter().try_for_each(|change| match &change.kind {
                Some(record::rule_change::Kind::Put(rule)) => self.check_borders([&rule.start_key, &rule.end_key]),
                _ => Ok(()),
            }),
            Some(Kind::LabelPatch(patch)) => self.check_borders(patch.sets.iter().flat_map(crate::labels::boundaries)),
            _ => Ok(()),
        }
    }

    /// Refuses borders that clients could not read: with API V2 all keys lie encoded, and one border that is not would end every scan.
    pub(super) fn check_borders<'a>(&self, borders: impl IntoIterator<Item = &'a Bytes>) -> Result<(), Error> {
        let is_v2 = |label: &StoreLabel| label.key == API_LABEL && label.value == "v2";
        let is_readable = |border: &Bytes| codec::decode_bytes(border).is_ok_and(|(_, len)| len == border.len());
        let mut stores = self.state.stores.values();
        if stores.any(|store| store.labels.iter().any(is_v2))
            && !borders.into_iter().all(|one| one.is_empty() || is_readable(one))
        {
            let reason =
                "the cluster uses API V2, which encodes region boundaries: specify the key's keyspace (`ferrite ctl --keyspace`)";
            return Err(invalid_reason(reason.to_owned()));
        }
        Ok(())
    }

    /// Brings the table of stores up to date.
    pub(super) fn renew_fleet(&mut self, now: MonoTime) {
        let touched: Vec<StoreId> = self.regions.take_touched().chain(self.operators.take_touched()).collect();
        let sources = Sources {
            scheduling: &self.state.scheduling,
            beats: &self.beats,
            regions: &self.regions,
            operators: &self.operators,
            settings: &self.settings,
            pacing: &self.pacing,
        };
        self.fleet.recount(touched.into_iter(), sources);
        let living = self.state.stores.values().filter(|store| !is_tombstone(store));
        self.fleet.renew(now, living, sources);
        let knew = std::mem::replace(&mut self.knows_regions, self.fleet.knows_regions());
        // Until now nothing was moved, whatever was reported.
        self.reports_due |= self.knows_regions && !knew;
    }

    pub(super) fn on_region_heartbeat(&mut self, now: MonoTime, wall: WallTime, info: RegionInfo) -> Result<Reply, Error> {
        self.living_store(StoreId(info.leader.store_id))?;
        let id = info.id();
        self.merges.on_heartbeat(now, &info.region, &self.regions);
        self.regions.put(info)?;
        Ok(Reply::Operator(self.operator(now, wall, id)))
    }

    /// What the region's leader should do next. Until it is done, it is told the same again.
    fn operator(&mut self, now: MonoTime, wall: WallTime, id: RegionId) -> Option<Operator> {
        let info = self.regions.get(&Lookup::Id(id))?.clone();
        self.hot.on_heartbeat(now, &info);
        // Others may have waited for it.
        self.reports_due |= self.operators.review(now, &info);
        self.renew_fleet(now);
        if let Some(standing) = self.operators.standing(id, &self.fleet) {
            return Some(standing);
        }
        self.labels.refresh(self.state.scheduling.label_rules(), wall.seconds());
        match self.due(now, wall, &info) {
            Due::Plan(plan, why) => {
                if let Plan::AddLearner { to, .. } = plan {
                    self.pace(now, to);
                }
                self.operators.issue(now, &info, (plan, why), || self.ids.next().map(PeerId))
            }
            due => {
                self.operators.settle(id, Progress::GivenUp);
                match due {
                    Due::Operator(operator) => Some(operator),
                    _ => None,
                }
            }
        }
    }

    /// Counts a new peer against the rate limit of its store.
    fn pace(&mut self, now: MonoTime, store: StoreId) {
        self.pacing.charge(now, store, self.state.scheduling.add_peer_rate(store));
        if self.pacing.is_exhausted(now, store) {
            self.fleet.outdate();
        }
    }

    /// The last step of a manual split or merge.
    fn finish_wish(&mut self, id: RegionId, step: LastStep) -> Due {
        let LastStep::MergeInto(target) = step else {
            return Due::Operator(Operator::Split(Vec::new()));
        };
        let Ok(target) = self.merge_target(id, target) else {
            self.wishes.give_up(id);
            self.operators.remember(id, Why::Wish, Progress::GivenUp);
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
        let verdict = check_limited(&fit, |why| self.operators.admits(why, &self.settings));
        if let Verdict::Do(plan, why) = verdict {
            // What was wished for goes against the rules: it would be done and undone by turns.
            if self.wishes.is_undone_by(info, &plan)
                && let Some(wish) = self.wishes.give_up(id)
            {
                self.operators.remember(id, wish, Progress::GivenUp);
            }
            return Due::Plan(plan, why);
        }
        let borders = self.rules.borders(&info.region.start_key, &info.region.end_key);
        let mut cuts: Vec<_> = borders.take(crate::splits::AT_ONCE).cloned().collect();
        if cuts.is_empty() {
            cuts.extend(self.labels.split_keys(&info.region).take(crate::splits::AT_ONCE).cloned());
        }
        if cuts.is_empty() {
            cuts = self.splits.within(now, &info.region);
        }
        if !cuts.is_empty() {
            return Due::Operator(Operator::Split(cuts));
        }
        if verdict == Verdict::Wait && !self.wishes.can_precede_repair(&fit) {
            return Due::Nothing;
        }
        match self.wishes.next(now, &fit) {
            Some(Next::Do(plan, why)) => return Due::Plan(plan, why),
            Some(Next::Finish(step)) => return self.finish_wish(id, step),
            Some(Next::Wait) => return Due::Nothing,
            Some(Next::End(why, end)) => self.operators.remember(id, why, end),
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
        let admits = |why| self.operators.admits(why, &self.settings);
        let is_to_merge = self.merges.holds(now, id);
        if runs(Scheduler::HotRegion)
            && admits(Why::HotPeer)
            && !is_to_merge
            && let Some((plan, why)) = self.hot.plan(now, &fit)
        {
            return Due::Plan(plan, why);
        }
        let rests = is_to_merge || self.hot.rests(now, id);
        if runs(Scheduler::BalanceLeader)
            && admits(Why::BalanceLeader)
            && !rests
            && let Some(plan) = balance_leader(&fit)
        {
            return Due::Plan(plan, Why::BalanceLeader);
        }
        if runs(Scheduler::BalanceRegion)
            && admits(Why::BalanceRegion)
            && !rests
            && let Some(plan) = balance_region(&fit)
        {
            return Due::Plan(plan, Why::BalanceRegion);
        }
        if now.since(self.shuffled) >= SHUFFLE_PAUSE {
            let leader = runs(Scheduler::ShuffleLeader).then(|| shuffle_leader(&fit, now)).flatten();
            let shuffled = leader.or_else(|| runs(Scheduler::ShuffleRegion).then(|| shuffle_region(&fit, now)).flatten());
            if let Some((plan, why)) = shuffled {
                self.shuffled = now;
                return Due::Plan(plan, why);
            }
        }
        match runs(Scheduler::MergeRegion) {
            true => self.merge(now, info, &rules),
            false => Due::Nothing,
        }
    }

    fn merge(&mut self, now: MonoTime, info: &Arc<RegionInfo>, rules: &Arc<[crate::rules::Rule]>) -> Due {
        let (all, fleet, hot) = (&self.rules, &self.fleet, &self.hot);
        let (labels, source) = (&self.labels, &info.region);
        // What was divided for its load, or moved, would be so again.
        let fits = |info: &RegionInfo| {
            let same = Arc::ptr_eq(all.at(&info.region.start_key), rules);
            same && labels.allows_merging(source, &info.region)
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
                Due::Plan(plan, Why::Merge)
            }
            Some(merges::Step::Merge(operator)) => Due::Operator(operator),
            None => Due::Nothing,
        }
    }

    /// Asks leaders to report all regions now, but not so often that this would be most of what they report.
    pub(super) fn ask_for_reports(&mut self, now: MonoTime, effects: &mut Effects<T>) {
        if self.regions.len() > ASKED_MAX {
            return;
        }
        let pause = Duration::from_secs(self.regions.len() as u64 / ASKED_PER_SECOND);
        self.reports_due = now.since(self.reports_asked) < pause;
        if !self.reports_due {
            self.reports_asked = now;
            effects.want_reports.push(Wanted::AllRegions);
        }
    }

    /// Where an order was carried out for which others waited, these are not to wait for their next reports too.
    pub(super) fn maybe_ask_for_reports(&mut self, now: MonoTime, effects: &mut Effects<T>) {
        if self.reports_due && now.since(self.reports_asked) >= ASKED_AGAIN && self.is_ready() {
            self.ask_for_reports(now, effects);
        }
    }

    /// A store that was drained and holds nothing any more is removed. What it told of itself may be what others waited for.
    pub(super) fn after_store_heartbeat(&mut self, now: MonoTime, id: StoreId, effects: &mut Effects<T>) {
        self.renew_fleet(now);
        if self.reports_due {
            self.ask_for_reports(now, effects);
        }
        let regions = &self.regions;
        let is_there = |region| regions.get(&Lookup::Id(region)).is_some();
        self.operators.tidy(is_there);
        self.wishes.tidy(now, is_there);
        self.hot.tidy(now);
        let Some(store) = self.state.stores.get(&id) else { return };
        if self.state.unconfirmed_stores.contains(&id) && !is_tombstone(store) {
            // The store kept running while PD moved, so its address is still valid.
            let store = Some(store.clone());
            return self.propose(Command::PutStore(record::PutStore { store }), None, effects);
        }
        let is_empty = self.regions.load(id).regions == 0 && self.operators.moving(id).arriving == 0;
        // Its own account counts: a member that has come to lead does not know all regions yet.
        let says_so = self.beats.last(id).is_some_and(|beat| beat.stats.region_count == 0);
        if store.state() == StoreState::Offline && is_empty && says_so {
            let kind = Some(Kind::RemoveStore(id.0));
            self.propose(Command::Schedule(record::Schedule { kind }), None, effects);
        }
    }
}
