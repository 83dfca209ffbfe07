//! The scheduling configuration: the part of the replicated state that administrators change.

use std::collections::{BTreeMap, BTreeSet};

use base::StoreId;
use proto::ferrite_pd as record;
use proto::ferrite_pd::Scheduler;
use proto::ferrite_pd::schedule::Kind;
use proto::metapb::Store;

use crate::cluster::labels::LabelRules;
use crate::cluster::regions::invalid_reason;
use crate::cluster::rules::{RuleSet, StoredRules};
use crate::schedule::fleet::location_unit;
use crate::schedule::settings::Overrides;
use crate::{Error, MemberId};

/// All schedulers.
pub const SCHEDULERS: [Scheduler; 6] = [
    Scheduler::BalanceLeader,
    Scheduler::BalanceRegion,
    Scheduler::HotRegion,
    Scheduler::MergeRegion,
    Scheduler::ShuffleLeader,
    Scheduler::ShuffleRegion,
];

/// The value of a store weight of 1 in [`record::StoreShares`].
pub const SHARE_ONE: u32 = 1000;

/// The scheduling configuration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scheduling {
    evict_leaders: BTreeSet<StoreId>,
    grant_leaders: BTreeSet<StoreId>,
    location_labels: Vec<String>,
    /// The schedulers whose on or off state differs from their default.
    switched: BTreeSet<Scheduler>,
    /// The end of each pause, in Unix seconds.
    pauses: BTreeMap<Scheduler, u64>,
    /// The store limits. Store 0 holds the default.
    arriving_max: BTreeMap<StoreId, u32>,
    rules: StoredRules,
    label_rules: LabelRules,
    settings: Overrides,
    /// Store 0 holds the default rate.
    stores: BTreeMap<StoreId, record::StoreSettings>,
    /// Only priorities other than zero.
    leader_priorities: BTreeMap<MemberId, i32>,
}

/// Returns true if a scheduler is on by default.
pub fn runs_by_default(scheduler: Scheduler) -> bool {
    match scheduler {
        Scheduler::BalanceLeader | Scheduler::BalanceRegion | Scheduler::HotRegion | Scheduler::MergeRegion => true,
        Scheduler::ShuffleLeader | Scheduler::ShuffleRegion | Scheduler::NoScheduler => false,
    }
}

impl Scheduling {
    /// Returns true if `store` must not have leaders.
    pub fn evicts(&self, store: StoreId) -> bool {
        self.evict_leaders.contains(&store)
    }

    /// Returns true if `store` should lead all regions that it can.
    pub fn grants(&self, store: StoreId) -> bool {
        self.grant_leaders.contains(&store)
    }

    /// Returns true if a scheduler is switched on.
    pub fn is_on(&self, scheduler: Scheduler) -> bool {
        runs_by_default(scheduler) != self.switched.contains(&scheduler)
    }

    /// Returns true if a scheduler is on and not paused.
    pub fn runs(&self, scheduler: Scheduler, now_seconds: u64) -> bool {
        self.is_on(scheduler) && self.paused_seconds(scheduler, now_seconds) == 0
    }

    /// Returns the remaining time of a scheduler's pause.
    pub fn paused_seconds(&self, scheduler: Scheduler, now_seconds: u64) -> u64 {
        self.pauses
            .get(&scheduler)
            .map_or(0, |until| until.saturating_sub(now_seconds))
    }

    /// Returns the limit on a store's incoming peers, if it has a store limit.
    pub fn arriving_max(&self, store: StoreId) -> Option<u64> {
        let own = self.arriving_max.get(&store).or_else(|| self.arriving_max.get(&StoreId(0)));
        own.map(|max| u64::from(*max))
    }

    /// How many peers per minute may be added to a store. Zero is unlimited.
    pub fn add_peer_rate(&self, store: StoreId) -> u32 {
        let rate = |store| Some(self.store(store)?.add_peer_rate).filter(|rate| *rate != 0);
        rate(store).or_else(|| rate(StoreId(0))).unwrap_or(0)
    }

    /// Returns a store's weights for balancing.
    pub fn shares(&self, store: StoreId) -> record::StoreShares {
        let default = record::StoreShares {
            leaders: SHARE_ONE,
            regions: SHARE_ONE,
        };
        self.store(store).and_then(|store| store.shares).unwrap_or(default)
    }

    /// Returns the priority with which a PD member should lead.
    pub fn leader_priority(&self, member: MemberId) -> i32 {
        self.leader_priorities.get(&member).copied().unwrap_or(0)
    }

    pub fn settings(&self) -> &Overrides {
        &self.settings
    }

    pub(crate) fn store(&self, store: StoreId) -> Option<&record::StoreSettings> {
        self.stores.get(&store)
    }

    pub(crate) fn store_mut(&mut self, store: StoreId) -> &mut record::StoreSettings {
        let settings = self.stores.entry(store).or_default();
        settings.store = store.0;
        settings
    }

    /// Applies the whole patch or nothing. The caller applies the replica count.
    pub(crate) fn patch(&mut self, patch: &record::SettingsPatch) -> Result<(), Error> {
        if let Some(labels) = &patch.location_labels {
            crate::cluster::stores::check_location_labels(&labels.keys)?;
        }
        self.settings.apply(patch)?;
        if let Some(labels) = &patch.location_labels {
            self.location_labels.clone_from(&labels.keys);
        }
        if let Some(rate) = patch.add_peer_rate {
            self.stores.values_mut().for_each(|store| store.add_peer_rate = 0);
            self.store_mut(StoreId(0)).add_peer_rate = rate;
        }
        Ok(())
    }

    /// Returns the hashes of a store's location labels, up to the first missing one.
    pub fn location(&self, store: &Store) -> Vec<u64> {
        let unit = |key: &String| location_unit(&store.labels, key);
        self.location_labels.iter().map_while(unit).collect()
    }

    /// Compiles the placement rules. `peers` is the replica count where no rule applies.
    pub fn rules(&self, peers: u32) -> RuleSet {
        self.rules.compile(peers)
    }

    /// Returns the stored rules and the default rule.
    pub fn rule_records(&self, peers: u32) -> Vec<record::PlacementRule> {
        self.rules.with_default(peers)
    }

    pub fn label_rules(&self) -> &LabelRules {
        &self.label_rules
    }

    /// Applies a change. Changes to store records and settings are applied by the caller, and are ignored here.
    pub fn apply(&mut self, change: &Kind) -> Result<(), Error> {
        match change {
            Kind::EvictLeaders(store) => drop(self.evict_leaders.insert(StoreId(*store))),
            Kind::AdmitLeaders(store) => drop(self.evict_leaders.remove(&StoreId(*store))),
            Kind::GrantLeaders(store) => drop(self.grant_leaders.insert(StoreId(*store))),
            Kind::RevokeLeaders(store) => drop(self.grant_leaders.remove(&StoreId(*store))),
            Kind::Balance(on) => {
                for scheduler in [Scheduler::BalanceLeader, Scheduler::BalanceRegion] {
                    self.switch(scheduler, *on)?;
                }
            }
            Kind::LocationLabels(labels) => self.location_labels.clone_from(&labels.keys),
            Kind::Scheduler(change) => self.switch(change.scheduler(), change.on)?,
            Kind::Pause(pause) => self.pause(pause)?,
            Kind::StoreLimit(limit) => self.limit(*limit),
            Kind::PutRule(rule) => self.rules.put(rule)?,
            Kind::DropRule(name) => self.rules.delete(name)?,
            Kind::RuleBatch(batch) => self.rules.apply(batch)?,
            Kind::LabelPatch(patch) => self.label_rules.apply(patch)?,
            Kind::LeaderPriority(change) => match change.priority {
                0 => drop(self.leader_priorities.remove(&MemberId(change.member))),
                priority => drop(self.leader_priorities.insert(MemberId(change.member), priority)),
            },
            Kind::DrainStore(_)
            | Kind::KeepStore(_)
            | Kind::RemoveStore(_)
            | Kind::LoseStore(_)
            | Kind::LoseUnknownStore(_)
            | Kind::Settings(_)
            | Kind::StorePatch(_)
            | Kind::HideTombstones(_) => {}
        }
        Ok(())
    }

    fn switch(&mut self, scheduler: Scheduler, on: bool) -> Result<(), Error> {
        check_known(scheduler)?;
        if on == runs_by_default(scheduler) {
            self.switched.remove(&scheduler)
        } else {
            self.switched.insert(scheduler)
        };
        Ok(())
    }

    fn pause(&mut self, pause: &record::SchedulerPause) -> Result<(), Error> {
        check_known(pause.scheduler())?;
        match pause.for_seconds {
            0 => drop(self.pauses.remove(&pause.scheduler())),
            _ => drop(self.pauses.insert(pause.scheduler(), pause.until_seconds)),
        }
        Ok(())
    }

    fn limit(&mut self, limit: record::StoreLimit) {
        match limit.arriving_max {
            0 => self.arriving_max.remove(&StoreId(limit.store)),
            max => self.arriving_max.insert(StoreId(limit.store), max),
        };
    }

    pub fn to_record(&self) -> record::Scheduling {
        let pause = |(scheduler, until): (&Scheduler, &u64)| record::SchedulerPause {
            scheduler: *scheduler as i32,
            for_seconds: 0,
            until_seconds: *until,
        };
        let limit = |(store, max): (&StoreId, &u32)| record::StoreLimit {
            store: store.0,
            arriving_max: *max,
        };
        let priority = |(member, priority): (&MemberId, &i32)| record::LeaderPriority {
            member: member.0,
            priority: *priority,
        };
        record::Scheduling {
            leader_priorities: self.leader_priorities.iter().map(priority).collect(),
            evict_leaders: self.evict_leaders.iter().map(|store| store.0).collect(),
            is_balance_off: false,
            location_labels: self.location_labels.clone(),
            switched: self.switched.iter().map(|scheduler| *scheduler as i32).collect(),
            pauses: self.pauses.iter().map(pause).collect(),
            grant_leaders: self.grant_leaders.iter().map(|store| store.0).collect(),
            store_limits: self.arriving_max.iter().map(limit).collect(),
            rules: self.rules.rules().cloned().collect(),
            rule_groups: self.rules.groups().cloned().collect(),
            label_rules: self.label_rules.live(0).collect(),
            settings: self.settings.to_record(),
            store_settings: self.stores.values().cloned().collect(),
        }
    }

    pub fn from_record(record: record::Scheduling) -> Scheduling {
        let mut scheduling = Scheduling {
            switched: record.switched().collect(),
            leader_priorities: record
                .leader_priorities
                .iter()
                .map(|entry| (MemberId(entry.member), entry.priority))
                .collect(),
            pauses: record
                .pauses
                .iter()
                .map(|pause| (pause.scheduler(), pause.until_seconds))
                .collect(),
            evict_leaders: record.evict_leaders.into_iter().map(StoreId).collect(),
            grant_leaders: record.grant_leaders.into_iter().map(StoreId).collect(),
            location_labels: record.location_labels,
            arriving_max: record
                .store_limits
                .iter()
                .map(|limit| (StoreId(limit.store), limit.arriving_max))
                .collect(),
            rules: StoredRules::new(record.rules, record.rule_groups),
            label_rules: LabelRules::new(record.label_rules),
            settings: Overrides::new(record.settings),
            stores: record
                .store_settings
                .into_iter()
                .map(|settings| (StoreId(settings.store), settings))
                .collect(),
        };
        if record.is_balance_off {
            scheduling
                .switched
                .extend([Scheduler::BalanceLeader, Scheduler::BalanceRegion]);
        }
        scheduling
    }
}

fn check_known(scheduler: Scheduler) -> Result<(), Error> {
    match scheduler {
        Scheduler::NoScheduler => Err(invalid_reason("this version does not support that scheduler".to_owned())),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::ferrite_pd::placement_rule::Role;

    fn switched(scheduler: Scheduler, on: bool) -> Kind {
        Kind::Scheduler(record::SchedulerSwitch {
            scheduler: scheduler as i32,
            on,
        })
    }

    #[test]
    fn schedulers_are_switched_and_paused() {
        let mut scheduling = Scheduling::default();
        let running = |scheduling: &Scheduling, now| SCHEDULERS.map(|one| scheduling.runs(one, now));
        assert_eq!(running(&scheduling, 0), [true, true, true, true, false, false]);
        for change in [
            Kind::Balance(false),
            switched(Scheduler::BalanceLeader, true),
            switched(Scheduler::ShuffleLeader, true),
            Kind::Pause(record::SchedulerPause {
                scheduler: Scheduler::HotRegion as i32,
                for_seconds: 60,
                until_seconds: 1060,
            }),
        ] {
            scheduling.apply(&change).expect("a good change");
        }
        assert_eq!(running(&scheduling, 1000), [true, false, false, true, true, false]);
        assert_eq!(scheduling.paused_seconds(Scheduler::HotRegion, 1000), 60);
        assert!(scheduling.runs(Scheduler::HotRegion, 1060), "a pause ends");
        assert!(scheduling.apply(&switched(Scheduler::NoScheduler, true)).is_err());
        assert_eq!(Scheduling::from_record(scheduling.to_record()), scheduling);
    }

    #[test]
    fn what_an_earlier_version_switched_off_stays_off() {
        let record = record::Scheduling {
            is_balance_off: true,
            ..record::Scheduling::default()
        };
        let scheduling = Scheduling::from_record(record);
        assert!(!scheduling.is_on(Scheduler::BalanceLeader) && !scheduling.is_on(Scheduler::BalanceRegion));
        assert_eq!(Scheduling::from_record(scheduling.to_record()), scheduling);
    }

    #[test]
    fn rules_are_put_replaced_and_dropped() {
        let mut scheduling = Scheduling::default();
        let rule = |role: Role, count| record::PlacementRule {
            group: "a".to_owned(),
            id: "one".to_owned(),
            role: role as i32,
            count,
            ..record::PlacementRule::default()
        };
        let name = record::RuleName {
            group: "a".to_owned(),
            id: "one".to_owned(),
        };
        for count in [5, 2] {
            scheduling
                .apply(&Kind::PutRule(rule(Role::Voter, count)))
                .expect("a good rule");
            assert_eq!(scheduling.rules(3).at(b"k")[0].count, count as usize);
        }
        assert!(
            scheduling.apply(&Kind::PutRule(rule(Role::Follower, 3))).is_err(),
            "no peer could lead"
        );
        assert_eq!(
            scheduling.rule_records(3).len(),
            2,
            "rejected rules change nothing, and there is a default"
        );
        assert_eq!(Scheduling::from_record(scheduling.to_record()), scheduling);
        scheduling.apply(&Kind::DropRule(name.clone())).expect("it is there");
        assert!(scheduling.apply(&Kind::DropRule(name)).is_err(), "it is not");
        assert_eq!(scheduling, Scheduling::default());
    }

    #[test]
    fn a_store_limit_overrides_the_default() {
        let mut scheduling = Scheduling::default();
        for (store, arriving_max) in [(0, 9), (4, 1), (5, 2), (5, 0)] {
            let limit = record::StoreLimit { store, arriving_max };
            scheduling.apply(&Kind::StoreLimit(limit)).expect("any limit will do");
        }
        assert_eq!(
            [3, 4, 5].map(|store| scheduling.arriving_max(StoreId(store))),
            [9, 1, 9].map(Some)
        );
    }
}
