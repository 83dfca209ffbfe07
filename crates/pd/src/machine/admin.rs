//! Serves manual scheduling requests, and reports on operators, rules and load.

use bytes::Bytes;
use proto::metapb::{Peer, Region};

use super::*;
use crate::cluster::raw_boundary;
use crate::request::{Fault, HotReport, ManualRequest, RuleReport, RunningOperator};
use crate::schedule::config::SCHEDULERS;
use crate::schedule::fit::Fit;
use crate::schedule::manual::{LastStep, Scattered};
use crate::schedule::operator::{Issued, OperatorKind, Progress};
use crate::schedule::settings::{SETTINGS, Setting};

/// The most regions in one rule check, which blocks all other requests.
const CHECK_MAX: usize = 10_000;

impl<T> Machine<T> {
    pub(super) fn running_operators(&self, now: MonoTime) -> Reply {
        Reply::Operators(
            self.operators
                .all()
                .map(|(region, issued)| describe(now, region, issued))
                .collect(),
        )
    }

    pub(super) fn operator_history(&self, now: MonoTime) -> Reply {
        let ended = |(region, issued, end): &(RegionId, Issued, Progress)| (describe(now, *region, issued), *end);
        Reply::OperatorHistory(self.operators.history().map(ended).collect())
    }

    /// Returns the region's running operator, or the result of its last one.
    pub(super) fn operator_of(&self, region: RegionId) -> Option<(OperatorKind, Progress)> {
        let manual_kind = self.manual.kind(region).map(|kind| (kind, Progress::Running));
        manual_kind.or_else(|| self.operators.progress(region))
    }

    pub(super) fn on_split_at(&mut self, now: MonoTime, keys: Vec<Bytes>, effects: &mut Effects<T>) -> Result<Reply, Error> {
        self.check_boundaries(&keys)?;
        let holding = keys.iter().filter_map(|key| self.regions.get(&Lookup::Key(key.clone())));
        let regions: BTreeSet<RegionId> = holding.map(|info| info.id()).collect();
        effects
            .heartbeat_requests
            .extend(regions.into_iter().map(HeartbeatRequest::Region));
        if self.splits.request(now, keys) {
            Ok(Reply::Done)
        } else {
            Err(Error::Busy)
        }
    }

    pub(super) fn on_cancel_operator(&mut self, region: RegionId) -> Result<Reply, Error> {
        let manual_kind = self.manual.cancel(region);
        if let Some(kind) = manual_kind {
            self.operators.remember(region, kind, Progress::Cancelled);
        }
        let is_running = self.operators.is_running(region);
        self.operators.settle(region, Progress::Cancelled);
        self.operators.end_move(region);
        if manual_kind.is_some() || is_running {
            Ok(Reply::Done)
        } else {
            Err(crate::cluster::regions::invalid_reason(format!(
                "region {region} has no operator"
            )))
        }
    }

    /// Calls `action` with the region's fit to its rules.
    fn with_fit<R>(
        &mut self,
        now: MonoTime,
        id: RegionId,
        action: impl FnOnce(&mut ManualOperators, &Fit<'_>) -> R,
    ) -> Result<R, Error> {
        self.renew_fleet(now);
        let info = self.existing_region(id)?.clone();
        let fit = Fit::new(
            &info,
            &self.fleet,
            self.rules.at(&info.region.start_key),
            self.operators.moves_from(id),
        );
        Ok(action(&mut self.manual, &fit))
    }

    pub(super) fn on_manual_operator(&mut self, now: MonoTime, region: RegionId, want: &ManualRequest) -> Result<Reply, Error> {
        let outcome = match want {
            ManualRequest::Leader(to) => self.with_fit(now, region, |manual, fit| manual.lead(now, fit, *to)),
            ManualRequest::Move(from, to) => self.with_fit(now, region, |manual, fit| manual.transfer(now, fit, *from, *to)),
            ManualRequest::Evict(from) => self.with_fit(now, region, |manual, fit| manual.evict(now, fit, *from)),
            ManualRequest::Add { to, votes } => self.with_fit(now, region, |manual, fit| manual.add(now, fit, *to, *votes)),
            ManualRequest::Scatter(group, what) => {
                self.with_fit(now, region, |manual, fit| manual.scatter(now, fit, group, *what))
            }
            ManualRequest::Stores(stores) => self.with_fit(now, region, |manual, fit| manual.place(now, fit, stores)),
            ManualRequest::Halve => self.with_fit(now, region, |manual, fit| {
                manual.reshape(now, fit, &fit.info.region, LastStep::Halve)
            }),
            ManualRequest::Merge(target) => {
                let (step, target) = (LastStep::MergeInto(*target), self.merge_target(region, *target)?);
                self.with_fit(now, region, |manual, fit| manual.reshape(now, fit, &target, step))
            }
        };
        outcome?.map(|()| Reply::Done)
    }

    fn existing_region(&self, id: RegionId) -> Result<&Arc<RegionInfo>, Error> {
        self.regions
            .get(&Lookup::Id(id))
            .ok_or_else(|| crate::cluster::regions::invalid_reason(format!("region {id} does not exist")))
    }

    /// Returns the target of a manual merge, if the merge is possible.
    pub(super) fn merge_target(&self, source: RegionId, target: RegionId) -> Result<Region, Error> {
        let (from, into) = (&self.existing_region(source)?.region, &self.existing_region(target)?.region);
        let precedes = |left: &Region, right: &Region| !left.end_key.is_empty() && left.end_key == right.start_key;
        let problem = if !precedes(from, into) && !precedes(into, from) {
            "they are not adjacent"
        } else if !Arc::ptr_eq(self.rules.at(&from.start_key), self.rules.at(&into.start_key)) {
            "they have different placement rules"
        } else if raw_boundary::is_between(from, into) && self.state.has_keyspaces() {
            "API V2 needs a boundary after the raw keys"
        } else if self.manual.kind(target).is_some() {
            "the target has an operator"
        } else {
            return Ok(into.clone());
        };
        Err(crate::cluster::regions::invalid_reason(format!(
            "region {source} cannot merge into region {target}: {problem}"
        )))
    }

    pub(super) fn on_scatter(&mut self, now: MonoTime, regions: &[RegionId], group: &str) -> Reply {
        let mut failed = Vec::new();
        for region in regions {
            let scattered = self.with_fit(now, *region, |manual, fit| manual.scatter(now, fit, group, Scattered::All));
            if !matches!(scattered, Ok(Ok(()))) {
                failed.push(*region);
            }
        }
        Reply::Scattered { failed }
    }

    pub(super) fn scheduling(&self, wall: WallTime) -> Reply {
        let scheduling = &self.state.scheduling;
        let state = |scheduler| record::SchedulerState {
            scheduler: scheduler as i32,
            on: scheduling.is_on(scheduler),
            paused_seconds: scheduling.paused_seconds(scheduler, wall.seconds()),
        };
        // Tools save these values and write them back later, so temporary ones are left out.
        let permanent = scheduling.settings().resolve(Settings::defaults(self.merge_after), u64::MAX);
        let value = |setting: &Setting| record::SettingValue {
            name: setting.name.to_owned(),
            value: setting.get(permanent),
            until_seconds: 0,
        };
        Reply::Scheduling(Box::new(record::SchedulingAnswer {
            scheduling: Some(scheduling.to_record()),
            schedulers: SCHEDULERS.map(state).into(),
            rules: scheduling.rule_records(self.state.max_peer_count),
            settings: SETTINGS.iter().map(value).collect(),
        }))
    }

    /// Checks up to `limit` regions from `start` on, and reports those that violate their rules.
    pub(super) fn check_rules(&mut self, now: MonoTime, start: &Bytes, limit: usize) -> Reply {
        self.renew_fleet(now);
        let limit = limit.clamp(1, CHECK_MAX);
        let range = KeyRange {
            start: start.clone(),
            end: Bytes::new(),
        };
        let mut report = RuleReport::default();
        let (mut covered_to, mut key_bytes) = (start, 0);
        for info in self.regions.scan(&range, limit + 1) {
            let region = &info.region;
            if region.start_key > *covered_to {
                report.faults.push((RegionId(0), unreported(covered_to, &region.start_key)));
                key_bytes += covered_to.len() + region.start_key.len();
            }
            if report.regions == limit || key_bytes >= proto::page::BYTES {
                report.next = Some(region.start_key.clone());
                return Reply::RulesChecked(report);
            }
            report.regions += 1;
            if let Some(fault) = fault(info, &self.fleet, &self.rules) {
                report.faults.push((info.id(), fault));
            }
            covered_to = &region.end_key;
        }
        if report.regions == 0 || !covered_to.is_empty() {
            report.faults.push((RegionId(0), unreported(covered_to, &Bytes::new())));
        }
        Reply::RulesChecked(report)
    }

    pub(super) fn peers_by_rule(&mut self, now: MonoTime, region: RegionId) -> Result<Reply, Error> {
        self.with_fit(now, region, |_, fit| {
            let held = |rule| {
                fit.assigned()
                    .filter(move |(.., of)| std::ptr::eq(*of, rule))
                    .map(|(_, peer, _)| *peer)
            };
            Reply::PeersByRule {
                assigned: fit.rules.iter().map(|rule| (rule.clone(), held(rule).collect())).collect(),
                surplus: fit.surplus().map(|(_, peer)| *peer).collect(),
            }
        })
    }

    /// Rejects a drain if the other stores that are up could not take the store's replicas.
    pub(super) fn check_drain(&self, now: MonoTime, id: StoreId) -> Result<(), Error> {
        let store = self.live_store(id)?;
        let is_target =
            |other: &&Store| other.id != id.0 && other.state() == StoreState::Up && self.is_up(now, StoreId(other.id));
        let targets: Vec<_> = self.state.stores.values().filter(is_target).collect();
        match self.rules.shortfall_without(store, &targets) {
            Some(shortfall) if store.state() == StoreState::Up => Err(Error::Invalid {
                reason: format!(
                    "the drain of store {id} could not finish: without it, {shortfall}; \
                     first add a store, start one that is down, or change the rule"
                ),
            }),
            _ => Ok(()),
        }
    }

    pub(super) fn hot_report(&self, limit: usize) -> Reply {
        Reply::Hot(HotReport {
            stores: self.hot.stores().collect(),
            regions: self.hot.hottest(limit),
        })
    }
}

fn describe(now: MonoTime, region: RegionId, issued: &Issued) -> RunningOperator {
    RunningOperator {
        region,
        operator: issued.operator.clone(),
        kind: issued.kind,
        age: issued.age(now),
    }
}

fn unreported(start: &Bytes, end: &Bytes) -> Fault {
    let (start, end) = (start.clone(), end.clone());
    Fault::Unreported { start, end }
}

/// Returns the reason why a region does not satisfy its rules, if there is one.
fn fault(info: &RegionInfo, fleet: &Fleet, rules: &RuleSet) -> Option<Fault> {
    let held = rules.at(&info.region.start_key);
    // The region is known only from the bootstrap.
    if info.term == 0 {
        return Some(unreported(&info.region.start_key, &info.region.end_key));
    }
    if rules
        .boundaries(&info.region.start_key, &info.region.end_key)
        .next()
        .is_some()
    {
        return Some(Fault::SpansRuleBoundary);
    }
    let fit = Fit::new(info, fleet, held, None);
    if !fit.has_majority() {
        return Some(Fault::NoMajority);
    }
    if !fit.has_quorum() {
        return Some(Fault::Partitioned);
    }
    if let Some(rule) = fit.unsatisfied_rule() {
        return Some(Fault::MissingPeer { rule: rule.name() });
    }
    if let Some((_, peer)) = fit.surplus().next() {
        let store = StoreId(peer.store_id);
        return Some(Fault::SurplusPeer { store });
    }
    if !fit.is_exact() {
        return Some(Fault::Learner);
    }
    let leads = fit.peers().iter().position(|peer| fit.is_leader(peer));
    let may_lead = leads.is_some_and(|at| fit.may_lead(at));
    if !may_lead {
        let store = StoreId(info.leader.store_id);
        return Some(Fault::Leader { store });
    }
    // The rules are satisfied, but a lagging peer reduces the region's fault tolerance.
    let is_healthy = |peer: &&Peer| fit.has_caught_up(peer) && fit.is_connected(peer);
    let lags = fit.peers().iter().find(|peer| !is_healthy(peer))?;
    let store = StoreId(lags.store_id);
    Some(Fault::Lags { store })
}
