//! Connects PD's members and clients to the cluster, and sends random admin requests to PD during the chaos phase.

use base::{MonoTime, RegionId, StoreId};
use bytes::Bytes;
use pd::{ClusterRequest, ManualRequest, Reply, Request, State};
use proto::ferrite_pd::placement_rule::Role;
use proto::ferrite_pd::schedule::Kind as Change;
use proto::ferrite_pd::{PlacementRule, RuleName, Schedule, Scheduler, SchedulerSwitch, StoreLimit};
use proto::metapb::StoreState;

use super::{Event, World};
use crate::message::Message;
use crate::network::{Network, Node};
use crate::placement::{Members, Out, link};

/// Schedulers that move regions at random.
const SHUFFLERS: [Scheduler; 2] = [Scheduler::ShuffleLeader, Scheduler::ShuffleRegion];
/// The group and id of the placement rule that the admin requests set and drop.
const RULE: (&str, &str) = ("sim", "rule");

impl World {
    /// Runs `step` on PD's members, and performs the resulting effects.
    pub(super) fn with_members<R>(&mut self, step: impl FnOnce(&mut Members, MonoTime, &mut Network, &mut Out) -> R) -> R {
        let mut out = Out::default();
        let leaders_lost = self.members.leaders_lost;
        let done = step(&mut self.members, self.queue.now(), &mut self.network, &mut out);
        if self.members.leaders_lost > leaders_lost {
            self.note_lost_leader();
        }
        self.apply_member_effects(out);
        done
    }

    pub(super) fn apply_member_effects(&mut self, out: Out) {
        for (at, timer) in out.wake {
            self.queue.push(at, Event::Member(timer));
        }
        for (from, to, message) in out.send {
            self.send(from, to, Message::Placement(message));
        }
    }

    pub(super) fn apply_link_effects(&mut self, node: Node, out: link::Out) {
        let now = self.queue.now();
        if let Some(error) = out.rejected {
            self.trace.note(now, format_args!("pd rejects {node}: {error}"));
            self.counts.add("pd_request_rejected");
        }
        if out.was_relayed {
            self.counts.add("pd_response_relayed");
        }
        if let Some(at) = out.wake {
            self.queue.push(at, Event::Link { node });
        }
        for (member, message) in out.send {
            self.send(node, member, Message::Placement(message));
        }
        for message in out.deliver {
            let message = Box::new(message);
            self.queue.push(
                now,
                Event::Deliver {
                    from: Node::Pd,
                    to: node,
                    message,
                },
            );
        }
    }

    /// Counts the splits and merges that are in flight when PD loses its leader.
    fn note_lost_leader(&mut self) {
        let stores: Vec<_> = self.stores.keys().filter_map(|&id| self.running(id)).collect();
        let splits = stores.iter().any(|store| store.is_splitting());
        let merges = stores
            .iter()
            .flat_map(|store| store.peers())
            .any(|peer| peer.merging().is_some());
        self.counts.add_many("pd_lost_leader_while_splitting", u64::from(splits));
        self.counts.add_many("pd_lost_leader_while_merging", u64::from(merges));
    }

    /// Allocates `count` ids and returns the first, or `None` if PD cannot allocate them immediately.
    pub(super) fn take_ids(&mut self, count: u64) -> Option<u64> {
        match self.ask_pd(Request::AllocIds { count })?? {
            Reply::Ids { first, .. } => Some(first),
            _ => None,
        }
    }

    /// Sends a request to PD without waiting. Returns `None` if it has no leader, and `Some(None)` if there is no immediate
    /// successful reply.
    pub fn ask_pd(&mut self, request: impl Into<Request>) -> Option<Option<Reply>> {
        self.with_members(|members, now, _, out| members.ask_leader(now, request.into(), out))
    }

    /// Describes a region that violates the placement rules. Returns `None` only if PD confirms that there is none.
    pub fn misplaced(&mut self) -> Option<String> {
        let request = ClusterRequest::CheckRules {
            start: Bytes::new(),
            limit: usize::MAX,
        };
        match self.ask_pd(request).flatten() {
            Some(Reply::RulesChecked(report)) => match report.faults.first() {
                Some((region, fault)) => Some(format!("region {region}: {fault}")),
                None => self.leftover_repairs(),
            },
            _ => Some("PD did not respond".to_owned()),
        }
    }

    /// Describes the repair queue unless it is empty, as it must be once all regions satisfy their rules.
    fn leftover_repairs(&mut self) -> Option<String> {
        match self.ask_pd(ClusterRequest::RepairProgress).flatten() {
            Some(Reply::RepairProgress(left)) if left.regions == 0 && left.bytes == 0 => None,
            other => Some(format!("the repair queue is not empty: {other:?}")),
        }
    }

    /// Sends an admin request to PD, and ignores the result.
    fn send_admin_request(&mut self, name: &'static str, request: ClusterRequest) {
        if self.ask_pd(request).is_some() {
            self.counts.add(name);
        }
    }

    fn change_schedule(&mut self, name: &'static str, kind: Change) {
        self.send_admin_request(name, ClusterRequest::Schedule(Schedule { kind: Some(kind) }));
    }

    /// Sends a random request of the kind that `ferrite ctl` or a client would send.
    pub(super) fn send_random_admin_request(&mut self) {
        let region = self.pick_region();
        let stores = self.store_ids();
        let store = *self.rng_faults.pick(&stores);
        let other = *self.rng_faults.pick(&stores);
        let on = self.rng_faults.chance(0.5);
        match self.rng_faults.below(10) {
            0 => {
                let regions = self.region_ids().into_iter().collect();
                let group = "sim".to_owned();
                self.send_admin_request("admin_scatter", ClusterRequest::Scatter { regions, group });
            }
            1 => {
                if let Some((_, split_keys)) = self.split_keys_within(region) {
                    let split_key = self.rng_faults.pick(&split_keys).clone();
                    self.send_admin_request("admin_split", ClusterRequest::SplitAt(vec![split_key]));
                }
            }
            2 => self.send_admin_request(
                "admin_leader",
                ClusterRequest::ManualRequest(region, ManualRequest::Leader(StoreId(store))),
            ),
            3 => {
                let want = ManualRequest::Move(StoreId(store), StoreId(other));
                self.send_admin_request("admin_move", ClusterRequest::ManualRequest(region, want));
            }
            4 => {
                let scheduler = *self.rng_faults.pick(&SHUFFLERS);
                self.change_schedule("admin_shuffle", switch(scheduler, on));
            }
            5 if on => self.change_schedule("admin_evict_leaders", Change::EvictLeaders(store)),
            5 => self.change_schedule("admin_admit_leaders", Change::AdmitLeaders(store)),
            6 if on => {
                let rule = self.draw_rule(region);
                self.change_schedule("admin_rule", Change::PutRule(rule));
            }
            6 => self.change_schedule("admin_no_rule", drop_rule()),
            7 => self.change_schedule("admin_drain", Change::DrainStore(store)),
            8 if on => {
                let limit = StoreLimit {
                    store: 0,
                    arriving_max: self.rng_faults.between(1, 2) as u32,
                };
                self.change_schedule("admin_store_limit", Change::StoreLimit(limit));
            }
            8 => self.change_schedule("admin_keep", Change::KeepStore(store)),
            _ => self.send_admin_request("admin_cancel_operator", ClusterRequest::CancelOperator(region)),
        }
    }

    /// Returns a rule that changes the number of voters of a key range, or adds a learner. The cluster has enough stores to
    /// satisfy it.
    fn draw_rule(&mut self, region: RegionId) -> PlacementRule {
        let (stores, replicas) = (self.options.stores, self.options.replicas);
        // Corruption is repaired from other replicas.
        let needs_all = self.options.bit_flips.is_some() || self.options.rules_keep_voters;
        let voters_min = if needs_all { replicas } else { 1 };
        let (role, count) = if stores > replicas && self.rng_faults.chance(0.5) {
            (Role::Learner, 1)
        } else {
            (Role::Voter, self.rng_faults.between(voters_min, stores))
        };
        let start_key = self
            .split_keys_within(region)
            .map_or_else(Bytes::new, |(_, split_keys)| split_keys[0].clone());
        PlacementRule {
            group: RULE.0.to_owned(),
            id: RULE.1.to_owned(),
            start_key,
            role: role as i32,
            count: count as u32,
            ..PlacementRule::default()
        }
    }

    /// Ends shuffling, drains and leader evictions, and returns whether that is complete. Call it until it returns true,
    /// because a request is lost if PD's leader changes.
    pub fn undo_admin_requests(&mut self) -> bool {
        let stores = self.store_ids();
        let is_calm = |state: &State| {
            let evicts = |&store: &u64| state.scheduling.evicts(StoreId(store));
            let drains = state.stores.values().any(|store| store.state() == StoreState::Offline);
            !drains && !stores.iter().any(evicts) && !SHUFFLERS.iter().any(|&one| state.scheduling.is_on(one))
        };
        if self.members.leader().is_some() && self.members.states().all(is_calm) {
            return true;
        }
        let calm = SHUFFLERS.map(|one| switch(one, false)).into_iter();
        let restore = |store| [Change::AdmitLeaders(store), Change::KeepStore(store)];
        for kind in calm.chain(stores.into_iter().flat_map(restore)) {
            self.ask_pd(ClusterRequest::Schedule(Schedule { kind: Some(kind) }));
        }
        false
    }
}

fn switch(scheduler: Scheduler, on: bool) -> Change {
    let scheduler = scheduler as i32;
    Change::Scheduler(SchedulerSwitch { scheduler, on })
}

fn drop_rule() -> Change {
    Change::DropRule(RuleName {
        group: RULE.0.to_owned(),
        id: RULE.1.to_owned(),
    })
}
