//! What the placement driver is asked, and what it answers.

use std::sync::Arc;
use std::time::Duration;

use base::{RegionId, StoreId, Ts};
use bytes::Bytes;
use proto::ferrite_pd as record;
use proto::keyspacepb::KeyspaceMeta;
use proto::metapb::{Region, Store};
use proto::pdpb::StoreStats;

use crate::MemberId;
use crate::etcd;
use crate::gc::{Advanced, GcRequest, GcStates, ServiceSafePoint};
use crate::hot::{Rates, StoreHeat};
use crate::operator::{Operator, Progress, Why};
use crate::regions::{KeyRange, Lookup, RegionInfo};
use crate::stores::StoreView;

/// What a request asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// `count` timestamps, up to [`BATCH_MAX`](crate::tso::BATCH_MAX).
    Tso {
        count: u32,
    },
    /// Makes this a member of the placement driver, or corrects what is known of it.
    Enlist(record::Member),
    /// Takes a member out, if it is one. Answered once none of the others will ever need it again.
    RemoveMember(MemberId),
    /// Has another member lead. Answered before it does.
    TransferLeader(MemberId),
    /// Changes how regions are spread over stores.
    Schedule(record::Schedule),
    /// Orders to regions that stand.
    Operators,
    /// The order of a region, or how its last one ended.
    OperatorOf(RegionId),
    /// Has a region be elsewhere.
    Want(RegionId, Want),
    /// Gives up what a region was to do.
    GiveUp(RegionId),
    /// Peers and leaders of regions go to stores that hold few of the same group.
    Scatter {
        regions: Vec<RegionId>,
        group: String,
    },
    /// How regions are to be spread.
    Scheduling,
    /// Looks whether so many regions from a region key on are as rules want them.
    CheckRules {
        start: Bytes,
        limit: usize,
    },
    /// Stores with much to do, and so many regions.
    Hot {
        limit: usize,
    },
    /// `count` ids, up to [`ID_COUNT_MAX`](crate::machine::ID_COUNT_MAX), for regions, peers and stores.
    AllocIds {
        count: u64,
    },
    /// All members and which of them leads. The one request that members answer which do not lead.
    Members,
    IsBootstrapped,
    /// Makes the cluster: its first store, and its first regions, which cover all keys in order.
    Bootstrap {
        store: Store,
        regions: Vec<Region>,
    },
    /// A store tells its address, labels and version.
    PutStore(Store),
    Store(StoreId),
    AllStores,
    StoreHeartbeat(StoreStats),
    /// A region as its leader sees it.
    RegionHeartbeat(RegionInfo),
    /// Looks up several regions, answered in the same order.
    Regions(Vec<Lookup>),
    /// Regions of ascending disjoint ranges, in order, each once. With `no_gaps`, a gap before the limit is reached is an error.
    Scan {
        ranges: Vec<KeyRange>,
        limit: Option<usize>,
        no_gaps: bool,
    },
    /// Regions should end at these region keys: their leaders are told. Whether they do is to be looked up.
    SplitAt(Vec<Bytes>),
    /// Of the store for etcd's clients.
    Etcd(etcd::Ask),
    /// Makes a keyspace; the time is of no account.
    CreateKeyspace(record::CreateKeyspace),
    /// The keyspace of this name, if there is one.
    Keyspace(String),
    /// Those with `start` and greater ids, in their order.
    Keyspaces {
        start: u32,
    },
    MaxPeerCount,
    PutMaxPeerCount(u32),
    Gc(GcRequest),
}

/// Where a region is to be.
#[derive(Clone, Debug, PartialEq)]
pub enum Want {
    /// The peer on this store is to lead.
    Leader(StoreId),
    /// The peer of the first store is to go to the second.
    Move(StoreId, StoreId),
}

/// An order that stands.
#[derive(Clone, Debug, PartialEq)]
pub struct Standing {
    pub region: RegionId,
    pub operator: Operator,
    pub why: Why,
    pub age: Duration,
}

/// Why a region is not as its rules want it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("it spans a rule boundary and must be split")]
    Borders,
    #[error("{rule} is missing a peer")]
    LacksPeer { rule: String },
    #[error("the peer on store {store} matches no rule")]
    SparePeer { store: StoreId },
    #[error("a learner must be promoted to voter")]
    Learner,
    #[error("the peer on store {store} must not be the leader")]
    Leader { store: StoreId },
    #[error("the peer on store {store} is unreachable or lagging")]
    Lags { store: StoreId },
    /// It has no leader, or is about to have none.
    #[error("most of its voters are on unreachable stores: it cannot serve reads or writes")]
    NoMajority,
    /// Most of their stores may be away, or this member has come to lead a moment ago.
    #[error("no region leader reports the keys from \"{}\" to \"{}\"", .start.escape_ascii(), .end.escape_ascii())]
    Untold { start: Bytes, end: Bytes },
}

/// How far the regions of a range are from what rules want.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuleReport {
    /// Regions looked at.
    pub regions: usize,
    /// Regions that are not as they should be, and why; region 0 where none is known.
    pub faults: Vec<(RegionId, Fault)>,
    /// Where to go on, unless all were looked at.
    pub next: Option<Bytes>,
}

/// What there is to do, in a second.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HotReport {
    pub stores: Vec<(StoreId, StoreHeat)>,
    /// With the stores of their leaders.
    pub regions: Vec<(RegionId, StoreId, Rates)>,
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Done,
    /// The last of `count` timestamps, all of one millisecond.
    Timestamps {
        last: Ts,
        count: u32,
    },
    /// `first..first + count`.
    Ids {
        first: u64,
        count: u64,
    },
    Members {
        all: Vec<record::Member>,
        /// As far as the member knows that was asked.
        leader: Option<MemberId>,
    },
    Bootstrapped(bool),
    Store(Box<StoreView>),
    Stores(Vec<StoreView>),
    Operators(Vec<Standing>),
    OperatorOf(Option<(Why, Progress)>),
    /// Regions that could not be.
    Scattered {
        failed: Vec<RegionId>,
    },
    Scheduling(Box<record::SchedulingAnswer>),
    RulesChecked(RuleReport),
    Hot(HotReport),
    /// What the leader should do with its region next.
    Operator(Option<Operator>),
    Regions(Vec<Option<Arc<RegionInfo>>>),
    Scanned(Vec<Arc<RegionInfo>>),
    Etcd(Box<etcd::Answer>),
    /// Also the one that was made.
    Keyspaces(Vec<KeyspaceMeta>),
    MaxPeerCount(u32),
    SafePoints(proto::ferrite_raft::SafePoints),
    ServiceSafePoint(ServiceSafePoint),
    Advanced(Advanced),
    /// The pin that was dropped.
    Pin(Option<record::Pin>),
    GcStates(Box<GcStates>),
}
