//! The placement driver as a state machine.
//!
//! A request that changes the replicated state becomes a proposal, and its reply waits until the command is committed. Ids
//! come from a range that was reserved in advance, so they rarely wait. A new leader briefly holds the lookups of regions that it
//! has yet to learn. All other requests are served immediately. Timestamps are the job of the [`Oracle`](crate::Oracle).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterId, ClusterLevel, MonoTime, PeerId, RegionId, StoreId, Timings, WallTime};
use proto::ferrite_pd as record;
use proto::ferrite_pd::command::Kind as Command;
use proto::metapb::{Store, StoreState};
use proto::pdpb::StoreStats;

use crate::cluster::labels::LabelMap;
use crate::cluster::regions::{Directory, KeyRange, Lookup, RegionInfo};
use crate::cluster::rules::RuleSet;
use crate::cluster::stores::{Liveness, StoreHeartbeats, StoreView};
use crate::cluster::usage::UsageReports;
use crate::injected_bugs::{self, Bug};
use crate::request::{ClusterRequest, Reply, Request, SplitKeys};
use crate::schedule::fleet::Fleet;
use crate::schedule::hot::Hot;
use crate::schedule::manual::ManualOperators;
use crate::schedule::merges::{self, Merges};
use crate::schedule::operator::{Dispatch, Operator, Operators};
use crate::schedule::pacing::Pacing;
use crate::schedule::repair::RepairQueue;
use crate::schedule::settings::Settings;
use crate::schedule::splits::Splits;
use crate::state::{State, is_tombstone};
use crate::upgrade;
use crate::{Error, MemberId};

mod admin;
mod backups;
mod cluster;
mod etcd;
mod gc;
mod level;
mod log;
mod members;
pub mod memory_log;
mod repair;
mod routes;
mod schedule;
mod tenants;
mod wanted;

pub use self::log::{LogEvent, Proposal, ProposalId};

/// The number of ids per reservation. A restart wastes few, and requests rarely wait for the log.
const ID_RESERVE: u64 = 100;
/// More ids are reserved when fewer than this many are left.
const ID_LEFT_MIN: u64 = 10;
/// Commands between snapshots: the log stays below a few megabytes and is replayed in milliseconds.
pub(crate) const SNAPSHOT_EVERY: u64 = 4096;
/// The most ids in one request.
pub const ID_COUNT_MAX: u64 = 1 << 20;

/// An input of the machine. `T` is the token by which the shell identifies the caller.
#[derive(Debug)]
pub enum Event<T> {
    Request(T, Request),
    Log(LogEvent),
}

/// How a valid request is served.
enum Step {
    /// From the current state.
    Reply(Reply),
    /// With the result of applying the command, once it is committed.
    Propose(Command),
}

/// What the shell must do.
#[derive(Debug)]
#[must_use] // dropping an effect loses a command or a reply
pub struct Effects<T> {
    /// For the log, in this order.
    pub propose: Vec<Proposal>,
    /// May be sent immediately.
    pub reply: Vec<(T, Result<Reply, Error>)>,
    /// Heartbeats to request from region leaders.
    pub heartbeat_requests: Vec<HeartbeatRequest>,
    /// Operators to send to region leaders without waiting for their heartbeats. They may be lost.
    pub push: Vec<Dispatch>,
    /// For the log: the state at this index, which replaces the commands up to it.
    pub snapshot: Option<(u64, Box<record::State>)>,
    /// For the group: transfer leadership to this member.
    pub transfer: Option<MemberId>,
    /// [`Machine::status`] may have changed.
    pub status_changed: bool,
}

/// The regions whose leaders should send a heartbeat immediately, because PD may have an operator for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeartbeatRequest {
    AllRegions,
    Region(RegionId),
}

/// The membership, the leader and the policy for tenants, which any thread may read at any time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Status {
    /// Zero until the first leader has initialized the cluster.
    pub cluster: ClusterId,
    pub me: MemberId,
    /// As far as this member knows.
    pub leader: Option<MemberId>,
    /// In ascending order of their ids.
    pub members: Vec<record::Member>,
    /// This member was removed.
    pub removed: bool,
    /// As of the commands that this member has applied.
    pub tenants: Arc<proto::ferrite_tenant::Policy>,
    /// As of the same commands, which are durable on this member.
    pub cluster_level: ClusterLevel,
}

impl Status {
    /// Returns the record of a member.
    pub fn member(&self, id: MemberId) -> Option<&record::Member> {
        self.members.iter().find(|member| member.id == id.0)
    }

    /// Returns true if this member is the leader.
    pub fn leads(&self) -> bool {
        self.leader == Some(self.me)
    }

    /// Returns the reply to [`Request::Members`].
    pub(crate) fn to_reply(&self) -> Reply {
        let (all, leader) = (self.members.clone(), self.leader);
        Reply::Members { all, leader }
    }
}

impl<T> Default for Effects<T> {
    fn default() -> Effects<T> {
        Effects {
            propose: Vec::new(),
            reply: Vec::new(),
            heartbeat_requests: Vec::new(),
            push: Vec::new(),
            snapshot: None,
            transfer: None,
            status_changed: false,
        }
    }
}

/// The configuration of this member.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Options {
    /// Must match the log's [`Identity`](crate::raft::log::Identity).
    pub member: MemberId,
    /// A unique name, for display.
    pub name: String,
    /// The URLs that clients connect to, including the scheme.
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    /// The id of a new cluster. It must be random and not zero.
    pub cluster_id_if_new: u64,
    /// The replica count of a new cluster.
    pub max_peer_count_if_new: u32,
    /// The initial settings of a new cluster.
    pub settings_if_new: Option<record::SettingsPatch>,
    pub split_keys_if_new: SplitKeys,
    /// The level of a new cluster. All initial members must support it.
    pub level_if_new: ClusterLevel,
    /// A new cluster requires grants, if its level can record that.
    pub requires_grants_if_new: bool,
    /// How long a small region must be unchanged before it is merged. Zero disables merging.
    pub merge_after: Duration,
    pub timings: Timings,
}

/// One member's replicated state and the leader's volatile state.
pub struct Machine<T> {
    member: record::Member,
    /// The command that initializes a new cluster.
    init: record::Init,
    split_keys_if_new: SplitKeys,
    level_if_new: ClusterLevel,
    state: State,
    /// Index of the last command in `state`.
    applied: u64,
    /// The index of the last snapshot that was passed to the log.
    snapshot: u64,
    leads: bool,
    /// The leader, if it is another member.
    leader: Option<MemberId>,
    /// If this member leads, no other member leads before this time.
    lease_until: MonoTime,
    /// Requests that arrived while this member led without a valid lease.
    parked: VecDeque<(T, Request)>,
    removed: bool,
    regions: Directory,
    heartbeats: StoreHeartbeats,
    timings: Timings,
    operators: Operators,
    repairs: RepairQueue,
    splits: Splits,
    merges: Merges,
    merge_after: Duration,
    lookups: wanted::RecentLookups,
    /// The values in effect, as of the latest cluster request.
    settings: Settings,
    pacing: Pacing,
    /// The placement rules of the state, compiled.
    rules: RuleSet,
    labels: LabelMap,
    fleet: Fleet,
    hot: Hot,
    usage: UsageReports,
    agents: crate::backups::Liveness,
    manual: ManualOperators,
    /// The volatile state of etcd watches and leases.
    clients: etcd::Clients<T>,
    /// Scopes whose txn safe point in etcd may be out of date.
    unpublished: BTreeSet<crate::gc::Scope>,
    /// When a shuffle scheduler last moved a region.
    shuffled: MonoTime,
    /// The previous value of [`Fleet::knows_regions`].
    knows_regions: bool,
    /// Regions may be waiting for an operator, so another round of heartbeats should be requested.
    reports_due: bool,
    reports_asked: MonoTime,
    routes: routes::Routes<T>,
    ids: Range<u64>,
    ids_waiting: VecDeque<(T, u64)>,
    ids_in_flight: bool,
    /// A proposal without a caller was rejected, so ids may have to be reserved again.
    reserve_rejected: bool,
    proposals: u64,
    /// The caller of each pending proposal.
    waiting: BTreeMap<ProposalId, T>,
    /// Replies to GC requests, by the proposal that publishes their txn safe point.
    held_replies: BTreeMap<ProposalId, Reply>,
    /// The proposals that register a node or raise the cluster level. Those in `waiting` are in flight.
    node_changes: VecDeque<ProposalId>,
}

impl<T> Machine<T> {
    /// Creates a machine whose log continues after `applied`, the index of the last command in `state`.
    pub fn new(options: Options, state: State, applied: u64) -> Machine<T> {
        let (cluster, id) = (options.cluster_id_if_new, options.member);
        assert!(
            cluster != 0 && id.0 != 0,
            "the cluster id ({cluster}) and the member id ({id:?}) must not be zero"
        );
        let member = record::Member {
            id: id.0,
            name: options.name,
            peer_urls: options.peer_urls,
            client_urls: options.client_urls,
            is_learner: false,
        };
        let regions = first_regions(&state);
        let rules = state.scheduling.rules(state.max_peer_count);
        Machine {
            member,
            init: record::Init {
                cluster_id: options.cluster_id_if_new,
                max_peer_count: options.max_peer_count_if_new,
                settings: options.settings_if_new,
                requires_grants: options.requires_grants_if_new && options.level_if_new.has(base::level::gates::SECURITY_RECORD),
                ..record::Init::default()
            },
            split_keys_if_new: options.split_keys_if_new,
            level_if_new: options.level_if_new,
            state,
            applied,
            snapshot: applied,
            leads: false,
            leader: None,
            lease_until: MonoTime::default(),
            parked: VecDeque::new(),
            removed: false,
            regions,
            heartbeats: StoreHeartbeats::default(),
            timings: options.timings,
            operators: Operators::default(),
            repairs: RepairQueue::default(),
            splits: Splits::default(),
            merges: Merges::default(),
            merge_after: options.merge_after,
            lookups: wanted::RecentLookups::default(),
            settings: Settings::defaults(options.merge_after),
            pacing: Pacing::default(),
            rules,
            labels: LabelMap::default(),
            fleet: Fleet::default(),
            hot: Hot::default(),
            usage: UsageReports::default(),
            agents: Default::default(),
            manual: ManualOperators::default(),
            clients: etcd::Clients::default(),
            unpublished: BTreeSet::new(),
            shuffled: MonoTime::default(),
            knows_regions: false,
            reports_due: false,
            reports_asked: MonoTime::default(),
            routes: routes::Routes::new(MonoTime::default()),
            ids: 0..0,
            ids_waiting: VecDeque::new(),
            ids_in_flight: false,
            reserve_rejected: false,
            proposals: 0,
            waiting: BTreeMap::new(),
            held_replies: BTreeMap::new(),
            node_changes: VecDeque::new(),
        }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Index of the last command in [`Machine::state`].
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns true if this member leads an initialized cluster and can serve requests.
    pub fn is_ready(&self) -> bool {
        let is_registered = self.state.members.contains_key(&MemberId(self.member.id));
        self.leads && self.state.cluster.is_some() && self.state.level >= ClusterLevel::OLDEST && is_registered
    }

    /// Returns the membership and the leader.
    pub fn status(&self) -> Status {
        let me = MemberId(self.member.id);
        Status {
            cluster: self.state.cluster,
            me,
            leader: if self.leads { Some(me) } else { self.leader },
            members: self.state.members.values().cloned().collect(),
            removed: self.removed,
            tenants: self.state.tenants.clone(),
            cluster_level: self.state.level,
        }
    }

    /// Handles events in order. The same state, times and events give the same effects. Touches no disk, socket or clock.
    pub fn step(&mut self, now: MonoTime, wall: WallTime, events: impl IntoIterator<Item = Event<T>>) -> Effects<T> {
        let mut effects = Effects::default();
        for event in events {
            match event {
                Event::Request(token, request) => self.on_request(now, wall, token, request, &mut effects),
                Event::Log(event) => self.on_log(now, wall, event, &mut effects),
            }
        }
        self.maybe_repair(now, wall, &mut effects);
        self.maybe_release_lookups(now, wall, &mut effects);
        self.maybe_reserve(&mut effects);
        self.maybe_publish_safe_points(&mut effects);
        self.maybe_expire_leases(now, &mut effects);
        self.maybe_lose_agents(now, wall, &mut effects);
        self.maybe_notify_watchers(&mut effects);
        self.maybe_request_heartbeats(now, &mut effects);
        effects
    }

    fn on_log(&mut self, now: MonoTime, wall: WallTime, event: LogEvent, effects: &mut Effects<T>) {
        match event {
            LogEvent::Committed {
                index,
                proposal,
                command,
            } => self.on_committed(now, index, proposal, command.as_ref(), effects),
            LogEvent::Restored { index, state } => self.on_restored(index, *state, effects),
            LogEvent::HandedOver { .. } => {}
            LogEvent::Leads => self.on_became_leader(now, wall, effects),
            LogEvent::Follows { leader } => self.on_became_follower(leader, effects),
            LogEvent::Lease { until } => self.on_lease(now, wall, until, effects),
            LogEvent::Refused { proposal, error } => match self.waiting.remove(&proposal) {
                Some(token) => {
                    self.reserve_rejected |= self.held_replies.remove(&proposal).is_some();
                    effects.reply.push((token, Err(error)));
                }
                None => self.reserve_rejected = true,
            },
            LogEvent::SnapshotRequested => self.take_snapshot(effects),
            LogEvent::Removed => {
                self.removed = true;
                effects.status_changed = true;
            }
        }
    }

    /// Removes and returns all waiting callers. The machine will not reply to them.
    pub fn take_waiting(&mut self) -> Vec<T> {
        self.held_replies.clear();
        let proposed = std::mem::take(&mut self.waiting).into_values();
        let ids = self.ids_waiting.drain(..).map(|(token, _)| token);
        let parked = self.parked.drain(..).map(|(token, _)| token);
        proposed.chain(self.routes.take_waiting()).chain(ids).chain(parked).collect()
    }

    fn on_request(&mut self, now: MonoTime, wall: WallTime, token: T, request: Request, effects: &mut Effects<T>) {
        if !self.any_member_serves(&request) {
            if !self.is_ready() {
                return effects.reply.push((token, Err(Error::NotLeader)));
            }
            if !self.has_lease(now) {
                return self.parked.push_back((token, request));
            }
        }
        let step = match request {
            Request::Tso { .. } | Request::RaiseTso { .. } | Request::ClockMap => unreachable!("the oracle serves this request"),
            // These keep the token, because they may have to wait for something other than one proposal.
            Request::Cluster(request) => return self.serve_or_hold(now, wall, token, request, effects),
            Request::AllocIds { count } => return self.on_alloc_ids(token, count, effects),
            Request::Etcd(ask) => return self.on_etcd(now, token, ask, effects),
            Request::Members => Ok(Step::Reply(self.status().to_reply())),
            Request::LeaderPriorities => Ok(Step::Reply(self.leader_priorities())),
            Request::RegisterMember(member, supported) => self.plan_registration(member, supported),
            Request::RemoveMember(id) => Ok(members::plan_removal(id)),
            Request::TransferLeader(to) => self.on_transfer_leader(to, effects).map(Step::Reply),
            Request::ClusterLevel => Ok(Step::Reply(Reply::ClusterLevel(self.state.level))),
            Request::RaiseClusterLevel { level, members } => self.plan_raise(level, &members),
            Request::IsBootstrapped => Ok(Step::Reply(Reply::Bootstrapped(self.state.is_bootstrapped()))),
            Request::SplitKeys => Ok(Step::Reply(Reply::SplitKeys(self.split_keys_if_new.clone()))),
            Request::Bootstrap { store, regions } => {
                let store = Some(store);
                Ok(Step::Propose(Command::Bootstrap(record::Bootstrap { store, regions })))
            }
            Request::PutStore(store) => Ok(Step::Propose(Command::PutStore(record::PutStore { store: Some(store) }))),
            Request::CreateKeyspace(keyspace) => Ok(self.plan_keyspace(wall, keyspace)),
            Request::Keyspace(name) => {
                let found = self.state.keyspaces.find(&name).cloned();
                Ok(Step::Reply(Reply::Keyspaces(found.into_iter().collect())))
            }
            Request::Keyspaces { start } => Ok(Step::Reply(Reply::Keyspaces(self.state.keyspaces.tail(start).to_vec()))),
            Request::Tenants(request) => self.on_tenants(now, wall, request, effects),
            Request::Backups => Ok(Step::Reply(Reply::Backups(self.state.backups.clone()))),
            Request::ChangeBackups(change) => self.plan_backups(wall, change),
            Request::SuspendBackups => self.plan_suspension(),
            Request::Gc(request) => self.plan_gc(wall, request),
        };
        self.finish(token, step, effects);
    }

    fn finish(&mut self, token: T, step: Result<Step, Error>, effects: &mut Effects<T>) {
        match step {
            Ok(Step::Propose(command)) => self.propose(command, Some(token), effects),
            Ok(Step::Reply(reply)) => effects.reply.push((token, Ok(reply))),
            Err(error) => effects.reply.push((token, Err(error))),
        }
    }

    /// Returns true if `request` requires neither leadership nor the lease.
    fn any_member_serves(&self, request: &Request) -> bool {
        match request {
            Request::Members | Request::LeaderPriorities => self.state.cluster.is_some(),
            Request::Backups => true,
            Request::Etcd(ask) => ask.any_member_serves(),
            _ => false,
        }
    }

    fn has_lease(&self, now: MonoTime) -> bool {
        now < self.lease_until || injected_bugs::on(Bug::LeaseIgnored)
    }

    /// Updates the lease, and serves the requests that waited for it.
    fn on_lease(&mut self, now: MonoTime, wall: WallTime, until: MonoTime, effects: &mut Effects<T>) {
        let could_answer = self.has_lease(now);
        self.lease_until = until;
        if self.has_lease(now) {
            if !could_answer {
                self.restart_leases(now);
            }
            for (token, request) in std::mem::take(&mut self.parked) {
                self.on_request(now, wall, token, request, effects);
            }
        }
    }

    fn take_snapshot(&mut self, effects: &mut Effects<T>) {
        self.snapshot = self.applied;
        self.clients.log_bytes = 0;
        effects.snapshot = Some((self.applied, Box::new(self.state.to_record())));
    }

    fn on_restored(&mut self, index: u64, state: record::State, effects: &mut Effects<T>) {
        assert!(
            index > self.applied,
            "snapshot index {index} is not above the applied index {}",
            self.applied
        );
        self.state = State::from_record(state);
        (self.applied, self.snapshot) = (index, index);
        self.regions = first_regions(&self.state);
        self.on_scheduling_changed();
        self.clients.log_bytes = 0;
        effects.status_changed = true;
    }

    fn on_alloc_ids(&mut self, token: T, count: u64, effects: &mut Effects<T>) {
        if count == 0 || count > ID_COUNT_MAX {
            let reason = format!("{count} ids were requested: expected 1 to {ID_COUNT_MAX}");
            return effects.reply.push((token, Err(Error::Invalid { reason })));
        }
        self.ids_waiting.push_back((token, count));
        self.serve_ids(effects);
    }

    fn serve_ids(&mut self, effects: &mut Effects<T>) {
        while let Some(&(_, count)) = self.ids_waiting.front() {
            if self.ids.end - self.ids.start < count {
                return;
            }
            let (token, count) = self.ids_waiting.pop_front().expect("the queue is not empty");
            let first = self.ids.start;
            self.ids.start += count;
            effects.reply.push((token, Ok(Reply::Ids { first, count })));
        }
    }

    /// Reserves ids in advance, with at most one reservation in flight.
    fn maybe_reserve(&mut self, effects: &mut Effects<T>) {
        if !self.is_ready() {
            return;
        }
        // Operators cannot wait for ids, so some are always kept in reserve.
        let needed = self.ids_waiting.front().map_or(ID_LEFT_MIN, |&(_, count)| count);
        if self.ids.end - self.ids.start < needed && !self.ids_in_flight {
            self.ids_in_flight = true;
            // One reservation covers all waiting requests, so none waits for more than two, however many have been abandoned.
            let waiting = self.ids_waiting.iter().map(|&(_, count)| count).sum();
            let count = ID_RESERVE.max(if injected_bugs::on(Bug::IdsNotBatched) {
                needed
            } else {
                waiting
            });
            self.propose(Command::ReserveIds(record::ReserveIds { count }), None, effects);
            if injected_bugs::on(Bug::IdsNotReserved) {
                self.on_ids(self.state.id_next, count, effects);
                self.ids_in_flight = true;
            }
        }
    }

    fn propose(&mut self, command: Command, token: Option<T>, effects: &mut Effects<T>) {
        self.proposals += 1;
        let id = ProposalId(self.proposals);
        self.maybe_track_node_change(id, &command);
        if let Some(token) = token {
            self.waiting.insert(id, token);
        }
        effects.propose.push(Proposal { id, command });
    }

    /// Applies a committed entry. `proposal` is set if this machine proposed it.
    fn on_committed(
        &mut self,
        now: MonoTime,
        index: u64,
        proposal: Option<ProposalId>,
        command: Option<&Command>,
        effects: &mut Effects<T>,
    ) {
        assert_eq!(index, self.applied + 1, "committed indexes must be consecutive");
        self.applied = index;
        // The log accepts proposals again.
        if std::mem::take(&mut self.reserve_rejected) {
            self.ids_in_flight = false;
            self.republish_safe_points();
        }
        let Some(command) = command else {
            return self.on_confirmed(proposal, effects);
        };
        let stores = self.state.stores.len();
        let outcome = self.state.apply(command);
        self.after_gc(command);
        if schedule::affects_scheduling(command) && !crate::state::is_mark_update(command) {
            self.on_scheduling_changed();
        }
        // Regions may now use a new store, or have to leave one.
        if self.state.stores.len() > stores || matches!(command, Command::Schedule(_)) {
            self.request_heartbeats(now, effects);
        }
        if outcome.is_ok() && matches!(command, Command::Bootstrap(_)) {
            self.regions = first_regions(&self.state);
        }
        effects.status_changed |= matches!(
            command,
            Command::Init(_)
                | Command::PutMember(_)
                | Command::ChangeMember(_)
                | Command::Tenants(_)
                | Command::RaiseClusterLevel(_)
        );
        if let Command::Backups(change) = command {
            self.clients.log_bytes += prost::Message::encoded_len(change);
        }
        if let Command::Etcd(write) = command {
            self.after_etcd(now, write, &outcome);
        }
        if self.applied >= self.snapshot + SNAPSHOT_EVERY || self.is_log_heavy() {
            self.take_snapshot(effects);
        }
        let Some(id) = proposal else { return };
        match (command, &outcome) {
            (Command::ReserveIds(_), Ok(_)) if injected_bugs::on(Bug::IdsNotReserved) => self.ids_in_flight = false,
            (Command::ReserveIds(_), Ok(Reply::Ids { first, count })) => self.on_ids(*first, *count, effects),
            _ => {}
        }
        let Some(token) = self.waiting.remove(&id) else { return };
        match (self.held_replies.remove(&id), outcome) {
            (Some(held), published) => effects.reply.push((token, published.map(|_| held))),
            (None, Ok(reply)) => self.reply_once_published(command, token, reply, effects),
            (None, Err(error)) => effects.reply.push((token, Err(error))),
        }
    }

    fn on_ids(&mut self, first: u64, count: u64, effects: &mut Effects<T>) {
        self.ids_in_flight = false;
        // The rest of the previous range is kept only if the new range is adjacent to it.
        self.ids = if self.ids.end == first {
            self.ids.start..first + count
        } else {
            first..first + count
        };
        self.serve_ids(effects);
    }

    fn on_became_leader(&mut self, now: MonoTime, wall: WallTime, effects: &mut Effects<T>) {
        self.leads = true;
        self.leader = None;
        self.lease_until = MonoTime::default();
        effects.status_changed = true;
        self.heartbeats = StoreHeartbeats::new(now, wall, self.timings);
        self.usage = UsageReports::default();
        self.repairs = RepairQueue::default();
        self.fleet.invalidate();
        self.forget_leases();
        self.republish_safe_points();
        self.regions.inherit();
        self.routes = routes::Routes::new(now);
        self.ids = 0..0;
        self.ids_in_flight = false;
        self.maybe_propose_first_level(effects);
        if !self.state.cluster.is_some() {
            let init = record::Init {
                created_at_seconds: wall.seconds(),
                ..self.init.clone()
            };
            self.propose(Command::Init(init), None, effects);
        }
        if self.state.members.get(&MemberId(self.member.id)) != Some(&self.member) {
            let member = Some(self.member.clone());
            self.propose(Command::PutMember(record::PutMember { member }), None, effects);
        }
    }

    /// Fails all waiting requests, so that their callers retry at the new leader.
    fn on_became_follower(&mut self, leader: Option<MemberId>, effects: &mut Effects<T>) {
        (self.leads, self.leader) = (false, leader);
        effects.status_changed = true;
        effects
            .reply
            .extend(self.take_waiting().into_iter().map(|token| (token, Err(Error::NotLeader))));
    }
}

/// Returns the directory of the bootstrap regions.
fn first_regions(state: &State) -> Directory {
    let mut regions = Directory::default();
    for region in &state.first_regions {
        let info = RegionInfo::without_heartbeat(region.clone()).expect("bootstrap checked the first regions");
        regions
            .put(info)
            .expect("bootstrap checked that the first regions are disjoint");
    }
    regions
}

#[cfg(test)]
mod tests;
