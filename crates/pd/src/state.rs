//! The replicated state, which only commands change and which is identical on all members.
//!
//! [`State::apply`] is deterministic: each command carries its time, and the log sets the order. A rejected command changes
//! nothing, and is a normal result. Data that a restart may lose is not here: regions, store statistics, and the position of the
//! TSO below its bound.

mod stores;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::clock_map::Jump;
use base::{ClockMap, ClusterId, ClusterLevel, StoreId, Ts};
use proto::etcdserverpb::PutRequest;
use proto::ferrite_agent::Backups;
use proto::ferrite_pd as record;
use proto::ferrite_pd::change_member::Kind;
use proto::ferrite_pd::command::Kind as Command;
use proto::ferrite_tenant::Policy;
use proto::metapb::{NodeState, Region, Store, StoreState};
use raftstore::log::ledger::is_later;

use proto::ferrite_pd::schedule::Kind as Schedule;

use crate::cluster::keyspaces::Keyspaces;
use crate::cluster::leases;
use crate::cluster::regions::{Directory, RegionInfo};
pub use crate::cluster::stores::check_location_labels;
use crate::etcd::Etcd;
use crate::gc::clock::Gaps;
use crate::gc::{Gc, Scope, Scopes};
use crate::request::Reply;
use crate::schedule::config::Scheduling;
use crate::timeline::History;
use crate::{Error, MemberId, tso, upgrade};

const REPLICAS_MAX: u32 = 7;

/// PD's replicated state.
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    pub cluster: ClusterId,
    pub created_at_seconds: u64,
    pub members: BTreeMap<MemberId, record::Member>,
    pub stores: BTreeMap<StoreId, Store>,
    /// Stores that have not contacted PD since [it moved](crate::raft::recovery::moved). PD withholds their addresses, which may
    /// belong to the cluster that this one was copied from.
    pub unconfirmed_stores: BTreeSet<StoreId>,
    /// The bootstrap regions, from which the directory starts until heartbeats arrive.
    pub first_regions: Vec<Region>,
    /// First id not yet reserved.
    pub id_next: u64,
    /// No timestamp at or above this millisecond was issued.
    pub tso_bound_ms: u64,
    /// The jumps of the TSO. No command depends on them.
    pub clock_map: ClockMap,
    /// The default replica count.
    pub max_peer_count: u32,
    /// The safe points and pins of all scopes.
    pub gc: Scopes,
    pub scheduling: Scheduling,
    /// The store behind the etcd API.
    pub etcd: Etcd,
    pub keyspaces: Keyspaces,
    /// Grants, quotas, and the keyspaces that are not enabled.
    pub tenants: Arc<Policy>,
    /// The latest changes of `keyspaces` and `tenants`.
    pub tenant_history: History,
    /// The backup schedules, their results and their agents.
    pub backups: Arc<Backups>,
    /// The formats and commands that the cluster may use. It is below the floor until a leader of this release has raised it.
    pub level: ClusterLevel,
    /// A timestamp that a replication tool publishes for readers. It only increases.
    pub external_ts: Ts,
}

impl Default for State {
    fn default() -> State {
        State {
            cluster: ClusterId(0),
            created_at_seconds: 0,
            members: BTreeMap::new(),
            stores: BTreeMap::new(),
            unconfirmed_stores: BTreeSet::new(),
            first_regions: Vec::new(),
            id_next: 1,
            tso_bound_ms: 0,
            clock_map: ClockMap::default(),
            max_peer_count: 0,
            gc: Scopes::default(),
            scheduling: Scheduling::default(),
            etcd: Etcd::default(),
            keyspaces: Keyspaces::default(),
            tenants: Arc::default(),
            tenant_history: History::default(),
            backups: Arc::default(),
            level: ClusterLevel::from(0),
            external_ts: Ts::default(),
        }
    }
}

impl State {
    pub fn is_bootstrapped(&self) -> bool {
        !self.first_regions.is_empty()
    }

    /// Returns true if PD gives out no address for `store`. That is so until a store has registered again after PD has moved, or
    /// after the cluster has left the store's release behind.
    pub fn withholds_address(&self, store: &Store) -> bool {
        self.unconfirmed_stores.contains(&StoreId(store.id)) || upgrade::is_older_than(store, ClusterLevel::OLDEST)
    }

    /// Returns the etcd write that publishes the txn safe point of `scope`, unless etcd is up to date.
    pub(crate) fn safe_point_to_publish(&self, scope: Scope) -> Option<PutRequest> {
        self.gc.safe_point_to_publish(&self.etcd, scope)
    }

    /// Applies one log command, and returns the reply for its proposer.
    pub fn apply(&mut self, command: &Command) -> Result<Reply, Error> {
        match command {
            Command::Init(c) => self.init(c)?,
            Command::PutMember(c) => self.put_member(c),
            Command::ChangeMember(c) => self.change_member(c),
            Command::Schedule(c) => return self.schedule(c),
            Command::Bootstrap(c) => return self.bootstrap(c),
            Command::PutStore(c) if is_mark_update(command) => self.raise_mark(c.store.as_ref()),
            Command::PutStore(c) => return self.put_store(c.store.as_ref()),
            Command::ReserveIds(c) => return Ok(self.reserve_ids(c.count)),
            Command::ReserveTso(c) => self.reserve_tso(c),
            Command::PutClusterConfig(c) => self.max_peer_count = c.max_peer_count,
            Command::UpdateGcSafePoint(c) => _ = self.gc.shared.update(Ts(c.target), c.now_seconds),
            Command::AdvanceGcSafePoint(c) => return self.gc.advance_gc_safe_point(c).map(Reply::Advanced),
            Command::AdvanceTxnSafePoint(c) => return self.gc.advance_txn_safe_point(c).map(Reply::Advanced),
            Command::PutPin(c) => self.gc.put_pin(c)?,
            Command::DropPin(c) => return Ok(Reply::Pin(self.gc.drop_pin(c))),
            Command::PutServiceSafePoint(c) => return self.gc.put_service_safe_point(c).map(Reply::ServiceSafePoint),
            Command::Etcd(c) => {
                let answer = self.etcd.apply(c).map_err(Error::Etcd);
                return answer.map(|answer| Reply::Etcd(Box::new(answer)));
            }
            Command::RaiseFeatureLevel(level) | Command::RaiseClusterLevel(level) => {
                self.level = self.level.max((*level).into());
            }
            Command::SetExternalTs(ts) => self.set_external_ts(Ts(*ts))?,
            Command::Tenants(c) => return self.change_tenants(c),
            Command::Backups(c) => {
                crate::backups::apply(Arc::make_mut(&mut self.backups), c)?;
                return Ok(Reply::Backups(self.backups.clone()));
            }
            Command::SuspendBackups(_) => self.suspend_backups(),
            Command::CreateKeyspace(c) => return self.create_keyspace(c),
        }
        Ok(Reply::Done)
    }

    /// Pauses the schedules, and suspends the claims on directories, until the operator confirms the move.
    pub(crate) fn suspend_backups(&mut self) {
        let stopped = self.clock_map.time_of_ms(self.tso_bound_ms);
        crate::backups::on_move(Arc::make_mut(&mut self.backups), stopped.0);
        let put = proto::etcdserverpb::PutRequest {
            key: proto::identity::MOVED.into(),
            ..proto::etcdserverpb::PutRequest::default()
        };
        let kind = Some(record::etcd_command::Kind::Put(put));
        // A full store rejects the marks of all claims too.
        let _is_full = self.etcd.apply(&record::EtcdCommand { kind });
    }

    fn init(&mut self, init: &record::Init) -> Result<(), Error> {
        if !self.cluster.is_some() {
            self.cluster = ClusterId(init.cluster_id);
            self.created_at_seconds = init.created_at_seconds;
            self.max_peer_count = init.max_peer_count;
            if let Some(patch) = &init.settings {
                self.patch_settings(patch)?;
            }
            if init.requires_grants {
                self.require_grants_from_the_start();
            }
        }
        Ok(())
    }

    fn patch_settings(&mut self, patch: &record::SettingsPatch) -> Result<Reply, Error> {
        if let Some(count) = patch.max_peer_count.filter(|count| !(1..=REPLICAS_MAX).contains(count)) {
            let reason = format!("max-replicas = {count}: expected 1 to {REPLICAS_MAX}");
            return Err(Error::Invalid { reason });
        }
        self.scheduling.patch(patch)?;
        self.max_peer_count = patch.max_peer_count.unwrap_or(self.max_peer_count);
        Ok(Reply::Done)
    }

    fn put_member(&mut self, command: &record::PutMember) {
        if let Some(member) = &command.member {
            self.members.insert(MemberId(member.id), member.clone());
        }
    }

    /// Mirrors the change that Raft makes to its membership at the same log index.
    fn change_member(&mut self, change: &record::ChangeMember) {
        let member = change.member.clone().unwrap_or_default();
        let id = MemberId(member.id);
        match change.kind() {
            Kind::AddLearner => {
                let is_learner = true;
                self.members.insert(id, record::Member { is_learner, ..member });
            }
            Kind::Promote => {
                if let Some(known) = self.members.get_mut(&id) {
                    known.is_learner = false;
                }
            }
            Kind::Remove | Kind::RemoveLost => drop(self.members.remove(&id)),
        }
    }

    fn schedule(&mut self, change: &record::Schedule) -> Result<Reply, Error> {
        let Some(kind) = &change.kind else {
            return Err(Error::Invalid {
                reason: "this version does not support that scheduling change".to_owned(),
            });
        };
        let store = match kind {
            Schedule::DrainStore(store) | Schedule::KeepStore(store) | Schedule::RemoveStore(store) => *store,
            Schedule::LoseStore(store) | Schedule::EvictLeaders(store) | Schedule::AdmitLeaders(store) => *store,
            Schedule::GrantLeaders(store) | Schedule::RevokeLeaders(store) => *store,
            Schedule::StoreLimit(limit) if limit.store != 0 => limit.store,
            Schedule::Settings(patch) => return self.patch_settings(patch),
            Schedule::StorePatch(patch) => return self.patch_store(patch),
            Schedule::LoseUnknownStore(store) => return self.lose_unknown_store(StoreId(*store)),
            Schedule::HideTombstones(_) => return Ok(self.hide_tombstones()),
            _ => return self.scheduling.apply(kind).map(|()| Reply::Done),
        };
        let (store, allows_cleanup) = (StoreId(store), self.allows_cleanup_of_tombstones());
        let known = self.stores.get_mut(&store).ok_or(Error::StoreNotFound { store })?;
        // A removed store can be taken off the leader lists.
        let is_cleanup = allows_cleanup && matches!(kind, Schedule::AdmitLeaders(_) | Schedule::RevokeLeaders(_));
        if is_tombstone(known) && !is_cleanup {
            return Err(Error::StoreTombstone { store });
        }
        let (state, node_state) = match kind {
            Schedule::DrainStore(_) => (StoreState::Offline, NodeState::Removing),
            Schedule::KeepStore(_) => (StoreState::Up, NodeState::Serving),
            Schedule::RemoveStore(_) if known.state() != StoreState::Offline => {
                let reason = format!("store {store} must be drained first");
                return Err(Error::Invalid { reason });
            }
            Schedule::RemoveStore(_) => (StoreState::Tombstone, NodeState::Removed),
            Schedule::LoseStore(_) => {
                known.physically_destroyed = true;
                (StoreState::Tombstone, NodeState::Removed)
            }
            _ => return self.scheduling.apply(kind).map(|()| Reply::Done),
        };
        known.set_state(state);
        known.set_node_state(node_state);
        Ok(Reply::Done)
    }

    fn bootstrap(&mut self, command: &record::Bootstrap) -> Result<Reply, Error> {
        if self.is_bootstrapped() {
            return Err(Error::AlreadyBootstrapped);
        }
        check_covers_all_keys(&command.regions)?;
        self.put_store_unchecked(command.store.as_ref())?;
        self.first_regions.clone_from(&command.regions);
        Ok(Reply::Done)
    }

    fn put_store(&mut self, store: Option<&Store>) -> Result<Reply, Error> {
        if !self.is_bootstrapped() {
            return Err(Error::NotBootstrapped);
        }
        self.put_store_unchecked(store)
    }

    /// Registers a store. A store cannot set its own state in the cluster, so the known state is kept.
    fn put_store_unchecked(&mut self, store: Option<&Store>) -> Result<Reply, Error> {
        let mut store = store.cloned().unwrap_or_default();
        check_store(&store)?;
        if self.compares_store_levels() && upgrade::is_older_than(&store, self.level) {
            let reason = upgrade::too_old(&format!("store {}", store.id), self.level);
            return Err(Error::Invalid { reason });
        }
        self.check_enforces_tenants(&store)?;
        let id = StoreId(store.id);
        let known = self.stores.get(&id);
        if known.is_some_and(is_tombstone) {
            return Err(Error::StoreTombstone { store: id });
        }
        check_conflicts(&store, self.stores.values(), |other| {
            !self.unconfirmed_stores.contains(&other)
        })?;
        store.state = known.map_or(StoreState::Up as i32, |known| known.state);
        store.node_state = known.map_or(NodeState::Serving as i32, |known| known.node_state);
        if let Some(record) = known.and_then(|known| known.ferrite_log_mark)
            && is_later(record, store.ferrite_log_mark)
        {
            store.ferrite_log_mark = Some(record);
        }
        self.restore_labels(&mut store);
        self.unconfirmed_stores.remove(&id);
        self.stores.insert(id, store);
        Ok(Reply::Done)
    }

    /// No command depends on the marks.
    fn raise_mark(&mut self, update: Option<&Store>) {
        if let Some(update) = update
            && let Some(known) = self.stores.get_mut(&StoreId(update.id))
            && update
                .ferrite_log_mark
                .is_some_and(|mark| is_later(mark, known.ferrite_log_mark))
        {
            known.ferrite_log_mark = update.ferrite_log_mark;
        }
    }

    fn reserve_tso(&mut self, command: &record::ReserveTso) {
        // A leader may propose a bound twice.
        if let Some(gap) = command.gap.filter(|gap| gap.to_ms > self.tso_bound_ms) {
            self.gc.skip_time(gap);
        }
        self.tso_bound_ms = tso::bound_after(self.tso_bound_ms, command);
        if !command.jumps.is_empty() {
            self.record_jumps(tso::decode_jumps(&command.jumps));
        }
    }

    pub(crate) fn record_jumps(&mut self, jumps: impl IntoIterator<Item = Jump>) {
        self.clock_map = self.clock_map.with(jumps, self.gc.lowest_gc_safe_point());
    }

    fn set_external_ts(&mut self, ts: Ts) -> Result<(), Error> {
        if ts <= self.external_ts {
            let reason = format!(
                "external timestamp {ts} must be greater than the current one, {}",
                self.external_ts
            );
            return Err(Error::Invalid { reason });
        }
        self.external_ts = ts;
        Ok(())
    }

    fn reserve_ids(&mut self, count: u64) -> Reply {
        let first = self.id_next;
        self.id_next += count;
        Reply::Ids { first, count }
    }

    /// Converts the state to its snapshot form.
    pub fn to_record(&self) -> record::State {
        let keyspace_gc = |(keyspace, gc): (&u32, &Gc)| record::KeyspaceGc {
            keyspace: *keyspace,
            gc_safe_point: gc.gc_safe_point.0,
            txn_safe_point: gc.txn_safe_point.0,
            pins: gc.pins().cloned().collect(),
            client_until_seconds: gc.client_until_seconds,
        };
        record::State {
            cluster_id: self.cluster.0,
            created_at_seconds: self.created_at_seconds,
            members: self.members.values().cloned().collect(),
            stores: self.stores.values().cloned().collect(),
            unconfirmed_stores: self.unconfirmed_stores.iter().map(|store| store.0).collect(),
            first_regions: self.first_regions.clone(),
            id_next: self.id_next,
            tso_bound_ms: self.tso_bound_ms,
            max_peer_count: self.max_peer_count,
            gc_safe_point: self.gc.shared.gc_safe_point.0,
            txn_safe_point: self.gc.shared.txn_safe_point.0,
            pins: self.gc.shared.pins().cloned().collect(),
            client_collects: self.gc.shared.client_until_seconds.is_some(),
            client_until_seconds: self.gc.shared.client_until_seconds.unwrap_or(0),
            keyspace_gc: self.gc.keyspaces.iter().map(keyspace_gc).collect(),
            tso_gaps: self.gc.gaps.0.clone(),
            tso_jumps: tso::encode_jumps(self.clock_map.jumps()),
            scheduling: Some(self.scheduling.to_record()),
            etcd: Some(self.etcd.to_record()),
            keyspaces: self.keyspaces.to_record(),
            keyspace_id_next: self.keyspaces.id_next(),
            feature_level: self.level.into(),
            external_ts: self.external_ts.0,
            tenants: (self.tenants.version > 0).then(|| Policy::clone(&self.tenants)),
            tenant_history: self.tenant_history.head().is_some().then(|| self.tenant_history.after(Ts(0))),
            backups: (*self.backups != Backups::default()).then(|| Backups::clone(&self.backups)),
        }
    }

    pub fn from_record(record: record::State) -> State {
        let keyspace_gc = |gc: record::KeyspaceGc| {
            let state = Gc::new(Ts(gc.gc_safe_point), Ts(gc.txn_safe_point), gc.client_until_seconds, gc.pins);
            (gc.keyspace, state)
        };
        let gaps = Gaps(record.tso_gaps);
        let jumps = if record.tso_jumps.is_empty() {
            gaps.recoveries()
        } else {
            tso::decode_jumps(&record.tso_jumps)
        };
        State {
            cluster: ClusterId(record.cluster_id),
            created_at_seconds: record.created_at_seconds,
            members: record
                .members
                .into_iter()
                .map(|member| (MemberId(member.id), member))
                .collect(),
            stores: record.stores.into_iter().map(|store| (StoreId(store.id), store)).collect(),
            unconfirmed_stores: record.unconfirmed_stores.into_iter().map(StoreId).collect(),
            first_regions: record.first_regions,
            id_next: record.id_next,
            tso_bound_ms: record.tso_bound_ms,
            clock_map: ClockMap::new(jumps),
            max_peer_count: record.max_peer_count,
            gc: Scopes {
                shared: Gc::new(
                    Ts(record.gc_safe_point),
                    Ts(record.txn_safe_point),
                    record.client_collects.then_some(record.client_until_seconds),
                    record.pins,
                ),
                keyspaces: Arc::new(record.keyspace_gc.into_iter().map(keyspace_gc).collect()),
                gaps,
            },
            scheduling: Scheduling::from_record(record.scheduling.unwrap_or_default()),
            etcd: Etcd::from_record(record.etcd.unwrap_or_default()),
            keyspaces: Keyspaces::from_record(record.keyspaces, record.keyspace_id_next),
            tenants: Arc::new(record.tenants.unwrap_or_default()),
            tenant_history: record.tenant_history.unwrap_or_default().into(),
            backups: Arc::new(record.backups.unwrap_or_default()),
            level: record.feature_level.into(),
            external_ts: Ts(record.external_ts),
        }
    }
}

/// Returns true if the command only records how far a store has synced its Raft log. It has the form of a registration without an
/// address.
pub(crate) fn is_mark_update(command: &Command) -> bool {
    let is_bare = |store: &Store| store.address.is_empty() && store.ferrite_log_mark.is_some();
    matches!(command, Command::PutStore(put) if put.store.as_ref().is_some_and(is_bare))
}

/// Returns true if the store was removed permanently.
pub fn is_tombstone(store: &Store) -> bool {
    store.state == StoreState::Tombstone as i32
}

/// Fails if `store` cannot register beside `known`, because of its address or its Raft timings. Only a store that `is_confirmed`
/// reserves its address.
pub fn check_conflicts<'a>(
    store: &Store,
    known: impl Iterator<Item = &'a Store> + Clone,
    is_confirmed: impl Fn(StoreId) -> bool,
) -> Result<(), Error> {
    let mut others = known.filter(|other| other.id != store.id && !is_tombstone(other));
    let has_address = |other: &&Store| other.address == store.address && is_confirmed(StoreId(other.id));
    if let Some(other) = others.clone().find(has_address) {
        return Err(Error::AddressTaken {
            address: store.address.clone(),
            store: StoreId(other.id),
        });
    }
    others.try_for_each(|other| leases::check(store, other))
}

fn check_store(store: &Store) -> Result<(), Error> {
    let fault = match store {
        _ if store.id == 0 => "the store has no id",
        _ if store.address.is_empty() => "the store has no address",
        _ => return Ok(()),
    };
    Err(Error::Invalid {
        reason: fault.to_owned(),
    })
}

/// Checks that the bootstrap regions are well formed and cover every key exactly once.
fn check_covers_all_keys(regions: &[Region]) -> Result<(), Error> {
    let mut directory = Directory::default();
    for region in regions {
        directory.put(RegionInfo::without_heartbeat(region.clone())?)?;
    }
    let mut next = Some(&regions.first().ok_or_else(no_cover)?.start_key).filter(|start| start.is_empty());
    for region in regions {
        if next != Some(&region.start_key) || directory.len() != regions.len() {
            return Err(no_cover());
        }
        next = Some(&region.end_key).filter(|end| !end.is_empty());
    }
    if next.is_some() { Err(no_cover()) } else { Ok(()) }
}

fn no_cover() -> Error {
    Error::Invalid {
        reason: "the initial regions must be contiguous and cover all keys".to_owned(),
    }
}
