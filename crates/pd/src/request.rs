//! The requests that PD serves, and their replies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{ClockMap, ClusterLevel, RegionId, StoreId, Ts};
use bytes::Bytes;
use proto::ferrite_pd as record;
use proto::ferrite_tenant::{DescribeResponse, SyncRequest, SyncResponse, change};
use proto::keyspacepb::KeyspaceMeta;
use proto::metapb::{Peer, Region, Store};
use proto::pdpb::StoreStats;

use crate::MemberId;
use crate::cluster::links::LinkReport;
use crate::cluster::outbox::Receipt;
use crate::cluster::regions::{KeyRange, Lookup, RegionInfo};
use crate::cluster::rules::Rule;
use crate::cluster::stores::StoreView;
use crate::etcd;
use crate::gc::{Advanced, GcRequest, GcStates, ServiceSafePoint};
use crate::schedule::hot::{Rates, StoreHeat};
use crate::schedule::manual::Scattered;
use crate::schedule::operator::{Dispatch, Operator, OperatorKind, Progress};
use crate::schedule::repair::RepairProgress;

/// A request to PD. Only the leader serves it, unless its variant says otherwise.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Issues `count` timestamps, up to [`BATCH_MAX`](crate::tso::BATCH_MAX).
    Tso {
        count: u32,
    },
    /// Issues one timestamp greater than `above`. All later ones are then greater too.
    RaiseTso {
        above: Ts,
    },
    /// Returns the jumps of the TSO. Followers serve it too, and may lack the latest ones.
    ClockMap,
    /// Issues `count` ids, up to [`ID_COUNT_MAX`](crate::machine::ID_COUNT_MAX), for regions, peers and stores.
    AllocIds {
        count: u64,
    },
    /// Lists the members and the leader. Followers serve it too.
    Members,
    /// Lists the members' leader priorities. Followers serve it too.
    LeaderPriorities,
    /// Adds a member, or updates its name and addresses. The level is the highest that its binary supports.
    RegisterMember(record::Member, ClusterLevel),
    /// Removes a member, if it is one. The reply comes when the other members no longer need it.
    RemoveMember(MemberId),
    /// Starts a leadership transfer. The reply does not wait for it.
    TransferLeader(MemberId),
    ClusterLevel,
    /// Raises the cluster level, unless it is that high already. The caller has verified that `members` support `level`.
    RaiseClusterLevel {
        level: ClusterLevel,
        members: BTreeSet<MemberId>,
    },
    IsBootstrapped,
    /// Pauses the schedules, and suspends the claims on directories, until the operator confirms that this copy is the only cluster.
    SuspendBackups,
    /// Returns the keys at which the store that bootstraps the cluster must split the first regions.
    SplitKeys,
    /// Creates the cluster with its first store and its first regions, which cover all keys in order.
    Bootstrap {
        store: Store,
        regions: Vec<Region>,
    },
    /// Registers a store's address, labels and version.
    PutStore(Store),
    /// A request to the etcd store. Followers serve some of them: see [`etcd::EtcdRequest::any_member_serves`].
    Etcd(etcd::EtcdRequest),
    /// Creates a keyspace. The leader sets the creation time.
    CreateKeyspace(record::CreateKeyspace),
    /// Looks up a keyspace by name.
    Keyspace(String),
    /// Lists the keyspaces with an id of `start` or greater, ascending.
    Keyspaces {
        start: u32,
    },
    Tenants(TenantRequest),
    /// Returns the backup schedules. Followers serve it too, and may lack the latest changes.
    Backups,
    /// Edits a backup schedule, or is the heartbeat of an agent or a run. The reply has the schedules after the change.
    ChangeBackups(proto::ferrite_agent::change::Kind),
    Gc(GcRequest),
    Cluster(ClusterRequest),
}

impl Request {
    /// Returns true if the [`Oracle`](crate::Oracle) serves this request. The [`Machine`](crate::Machine) serves all others.
    pub fn is_for_oracle(&self) -> bool {
        matches!(self, Request::Tso { .. } | Request::RaiseTso { .. } | Request::ClockMap)
    }
}

/// A request about grants, quotas and the states of keyspaces.
#[derive(Clone, Debug, PartialEq)]
pub enum TenantRequest {
    /// The timestamp is a new one. The reply lists the keyspace whose state or configuration has changed, if any.
    Change(change::Kind, Ts),
    Describe,
    /// Like `Describe`, with the events after this timestamp instead of the usage.
    Events {
        after: Ts,
        /// The caller has the state that follows the event at `after`.
        has_state: bool,
    },
    /// Lists the enabled keyspaces that have reached their space quota.
    Full {
        limit: usize,
    },
    /// Lists the keyspaces that are in their grace period, with their usage.
    Removed,
    /// Lists the keyspaces whose grace period has ended.
    Erasable,
    /// Finds the next ID for a keyspace that is at least `from`.
    FreeId {
        from: u32,
    },
    /// A store's periodic report.
    Sync(SyncRequest),
}

/// A request about stores, regions or scheduling. It fails with [`Error::NotBootstrapped`](crate::Error::NotBootstrapped) until
/// the cluster is bootstrapped.
#[derive(Clone, Debug, PartialEq)]
pub enum ClusterRequest {
    Store(StoreId),
    AllStores,
    /// Returns the state of the links between stores.
    Links,
    StoreHeartbeat(StoreStats),
    /// A region as its leader sees it.
    RegionHeartbeat(RegionInfo),
    /// Several heartbeats of one store.
    RegionHeartbeats {
        heartbeats: Vec<RegionInfo>,
        /// If the store waits for a receipt: whether it has more heartbeats to send.
        has_backlog: Option<bool>,
    },
    /// Looks up several regions. The reply has the same order.
    Regions(Vec<Lookup>),
    /// Lists the regions of ascending, disjoint ranges, each once. With `no_gaps`, a gap before the limit is reached is an error.
    Scan {
        ranges: Vec<KeyRange>,
        limit: Option<usize>,
        no_gaps: bool,
    },
    /// Lists the regions of `store` that clients have just looked up, and whose leaders were on one of `leaders`.
    WantedRegions {
        store: StoreId,
        leaders: Vec<StoreId>,
    },
    /// Asks region leaders to split at these region keys. The reply does not wait for the splits.
    SplitAt(Vec<Bytes>),
    /// Moves peers and leaders to the stores that hold the fewest regions of `group`.
    Scatter {
        regions: Vec<RegionId>,
        group: String,
    },
    /// Starts a manual operator.
    ManualRequest(RegionId, ManualRequest),
    /// Cancels a region's operator.
    CancelOperator(RegionId),
    /// Returns what is left to repair.
    RepairProgress,
    /// Lists the running operators.
    Operators,
    /// Lists the latest operators that have ended under this leader.
    OperatorHistory,
    /// Returns a region's running operator, or the result of its last one.
    OperatorOf(RegionId),
    /// Returns the scheduling configuration.
    Scheduling,
    /// Changes the scheduling configuration.
    Schedule(record::Schedule),
    /// Checks up to `limit` regions against the placement rules, starting at a region key.
    CheckRules {
        start: Bytes,
        limit: usize,
    },
    /// Returns the peers of a region, grouped by the rules that they satisfy.
    PeersByRule(RegionId),
    /// Returns the load of all stores and of the `limit` hottest regions.
    Hot {
        limit: usize,
    },
    MaxPeerCount,
    PutMaxPeerCount(u32),
    /// Returns the timestamp that a replication tool has published, or zero.
    ExternalTs,
    /// Publishes a timestamp, which must be greater than the current one.
    SetExternalTs(Ts),
}

impl From<ClusterRequest> for Request {
    fn from(request: ClusterRequest) -> Request {
        Request::Cluster(request)
    }
}

/// A manual operator to start.
#[derive(Clone, Debug, PartialEq)]
pub enum ManualRequest {
    /// Transfers leadership to the peer on this store.
    Leader(StoreId),
    /// Moves the peer on the first store to the second.
    Move(StoreId, StoreId),
    /// Moves the peer on this store to the best other store.
    Evict(StoreId),
    /// Adds a voter or a learner on a store, in place of the worst one unless a rule lacks it.
    Add { to: StoreId, votes: bool },
    /// Moves part of the region to the stores that hold the fewest regions of a group.
    Scatter(String, Scattered),
    /// Moves the peers to exactly these stores.
    Stores(BTreeSet<StoreId>),
    /// Moves the peers to the stores of this adjacent region, and merges into it.
    Merge(RegionId),
    /// Splits the region in half.
    Halve,
}

/// How many replicas may move to a store at once. Zero is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreLimits {
    pub own: u32,
    /// The highest limit of any store, which the sender of Raft snapshots must keep up with.
    pub max: u32,
}

/// A running operator.
#[derive(Clone, Debug, PartialEq)]
pub struct RunningOperator {
    pub region: RegionId,
    pub operator: Operator,
    pub kind: OperatorKind,
    pub age: Duration,
}

/// Why a region does not satisfy its placement rules.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("it spans a rule boundary and must be split")]
    SpansRuleBoundary,
    #[error("{rule} is missing a peer")]
    MissingPeer { rule: String },
    #[error("the peer on store {store} matches no rule")]
    SurplusPeer { store: StoreId },
    #[error("a learner must be promoted to voter")]
    Learner,
    #[error("the peer on store {store} must not be the leader")]
    Leader { store: StoreId },
    #[error("the peer on store {store} is down or lagging")]
    Lags { store: StoreId },
    /// The region has no leader, or will soon lose it.
    #[error("most of its voters are on stores that are down: it cannot serve reads or writes")]
    NoMajority,
    #[error("broken links leave none of its voters connected to a majority: it cannot serve reads or writes")]
    Partitioned,
    /// Most of the range's stores may be down, or this PD leader may be new.
    #[error("no region leader reports the keys from \"{}\" to \"{}\"", .start.escape_ascii(), .end.escape_ascii())]
    Unreported { start: Bytes, end: Bytes },
}

/// The result of checking a range of regions against the placement rules.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuleReport {
    /// The number of regions checked.
    pub regions: usize,
    /// The violations. Region 0 marks a key range without a known region.
    pub faults: Vec<(RegionId, Fault)>,
    /// The key at which to continue, unless all regions were checked.
    pub next: Option<Bytes>,
}

/// The load per second of the stores and the hottest regions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HotReport {
    pub stores: Vec<(StoreId, StoreHeat)>,
    /// Each region with the store of its leader.
    pub regions: Vec<(RegionId, StoreId, Rates)>,
}

/// The boundaries of a new cluster's regions, as user keys. Only a store can encode them, because that depends on its API version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SplitKeys {
    pub raw: Vec<String>,
    pub txn: Vec<String>,
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Done,
    /// The last of `count` timestamps, which all have the same physical time.
    Timestamps {
        last: Ts,
        count: u32,
    },
    ClockMap(ClockMap),
    /// `None` unless the stores have keyspaces.
    FreeKeyspaceId(Option<u32>),
    /// `first..first + count`.
    Ids {
        first: u64,
        count: u64,
    },
    Members {
        all: Vec<record::Member>,
        /// The leader as the responding member knows it.
        leader: Option<MemberId>,
    },
    LeaderPriorities(BTreeMap<MemberId, i32>),
    ClusterLevel(ClusterLevel),
    Bootstrapped(bool),
    SplitKeys(SplitKeys),
    Store(Box<StoreView>),
    Stores(Vec<StoreView>),
    Links(LinkReport),
    RepairProgress(RepairProgress),
    Operators(Vec<RunningOperator>),
    OperatorHistory(Vec<(RunningOperator, Progress)>),
    OperatorOf(Option<(OperatorKind, Progress)>),
    /// `failed` lists the regions that cannot be scattered.
    Scattered {
        failed: Vec<RegionId>,
    },
    Scheduling(Box<record::SchedulingAnswer>),
    RulesChecked(RuleReport),
    PeersByRule {
        assigned: Vec<(Rule, Vec<Peer>)>,
        surplus: Vec<Peer>,
    },
    Hot(HotReport),
    /// The next operator for the region's leader.
    Operator(Option<Dispatch>),
    RegionHeartbeats {
        /// The operators and errors, each with the index of its heartbeat.
        responses: Vec<(usize, Result<Dispatch, crate::Error>)>,
        receipt: Receipt,
    },
    /// The reply to a store heartbeat.
    StoreLimits(StoreLimits),
    Regions(Vec<Option<Arc<RegionInfo>>>),
    Scanned(Vec<Arc<RegionInfo>>),
    WantedRegions(Vec<RegionId>),
    Etcd(Box<etcd::EtcdResponse>),
    /// The keyspaces that were found, or the one that was created.
    Keyspaces(Vec<KeyspaceMeta>),
    Tenants(Box<DescribeResponse>),
    TenantSync(Box<SyncResponse>),
    Backups(Arc<proto::ferrite_agent::Backups>),
    MaxPeerCount(u32),
    ExternalTs(Ts),
    SafePoints(proto::ferrite_raft::SafePoints),
    ServiceSafePoint(ServiceSafePoint),
    Advanced(Advanced),
    /// The pin that was dropped.
    Pin(Option<record::Pin>),
    GcStates(Box<GcStates>),
}
