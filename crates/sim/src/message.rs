//! The messages between simulated processes.

use std::sync::Arc;

use base::{PeerId, RegionId, Ts};
use bytes::Bytes;
use client::simulator::{StoreRequest, StoreResponse};
use engine::kv::{Context, Error};
use pd::Operator;
use proto::ferrite_read::{ProgressRequest, ProgressResponse, SafeTsRequest, SafeTsResponse};
use proto::kvrpcpb::{ReadIndexRequest, ReadIndexResponse};
use proto::metapb::{Peer, Region, RegionEpoch};
use proto::pdpb::StoreStats;
use raftstore::RaftMessage;
use raftstore::peer::Report;
use txn::lock::Locked;
use txn::mvcc::{Found, ReadOptions};
use txn::scheduler::{Deadlock, Detect};
use txn::{Command, Key, Output};

use crate::placement;
use crate::table_client::message::{TableRequest, TableResponse};

/// A message between any two processes.
#[derive(Clone, Debug)]
pub enum Message {
    /// A Raft message between stores.
    Raft(RaftMessage),
    /// A Raft snapshot with its file. It arrives completely or not at all.
    Snapshot {
        message: RaftMessage,
        file: Bytes,
    },
    /// The receiver accepted or rejected the snapshot.
    SnapshotDone {
        region: RegionId,
        to_peer: PeerId,
        ok: bool,
    },
    /// A client's raw request to a store.
    Request(Request),
    Response(Response),
    /// A client's transactional request to a store.
    TxnRequest(TxnRequest),
    TxnResponse(TxnResponse),
    /// A request of a table client to a store.
    TableRequest(Box<TableRequest>),
    TableResponse(TableResponse),
    /// A request of the real client to a store.
    WireRequest {
        id: u64,
        request: Box<StoreRequest>,
    },
    /// `None` if the store does not know whether the request took effect.
    WireResponse {
        id: u64,
        response: Option<Box<StoreResponse>>,
    },
    /// A follower asks the leader which index a read must wait for.
    AskReadIndex {
        id: u64,
        request: ReadIndexRequest,
    },
    ReadIndex {
        id: u64,
        response: ReadIndexResponse,
    },
    /// A follower asks the leader for the region's resolved timestamp.
    AskSafeTs {
        id: u64,
        request: SafeTsRequest,
    },
    SafeTs {
        id: u64,
        response: SafeTsResponse,
    },
    /// A leader with feeds asks a store which of its replicas hibernate.
    AskProgress {
        id: u64,
        request: ProgressRequest,
    },
    Progress {
        id: u64,
        response: ProgressResponse,
    },
    /// Stages a file for ingestion.
    Stage {
        id: u64,
        file: Box<crate::store::ingest::File>,
    },
    /// A leader pins or unpins a replica's staged files.
    Pin {
        id: u64,
        request: proto::ferrite_raft::PinRequest,
    },
    /// The response to `Stage` and `Pin`.
    FileDone {
        id: u64,
        ok: bool,
    },
    /// A store reports a wait-for edge to the deadlock detector.
    Detect(Detect),
    /// The detector reports a deadlock to the waiter's store.
    Deadlock(Deadlock),
    /// A message between PD members, or between a member and a process's PD link. The variants below pass between a process and
    /// its link.
    Placement(placement::Message),
    /// A region heartbeat.
    RegionHeartbeat(Box<Report>),
    /// A store heartbeat.
    StoreHeartbeat(Box<StoreStats>),
    /// Requests a heartbeat for every region that the store leads.
    RequestHeartbeats,
    /// An operator for a region's leader, valid only at this epoch.
    Operator {
        region: RegionId,
        epoch: RegionEpoch,
        operator: Box<Operator>,
    },
    /// A store asks which peers can confirm that its peer is still a member.
    AskMembership(Box<RaftMessage>),
    /// Like `AskMembership`, for when no other store holds the region or its keys.
    AskAllStores(Box<RaftMessage>),
    /// Membership queries to send to other stores.
    MembershipQueries(Vec<RaftMessage>),
    /// A store requests ids for new regions and peers.
    AskIds {
        id: u64,
        count: u64,
    },
    /// The first of the allocated consecutive ids.
    Ids {
        id: u64,
        first: u64,
    },
    /// A client asks the placement driver which region holds a key.
    Locate {
        key: Bytes,
    },
    Located {
        region: Region,
        leader: Peer,
    },
    /// A client asks the placement driver for a timestamp.
    AskTimestamp {
        id: u64,
    },
    /// A store asks for consecutive timestamps. The response has the last.
    AskTimestamps {
        id: u64,
        count: u32,
    },
    Timestamp {
        id: u64,
        ts: Ts,
    },
    /// The GC safe point. Versions that no read at or above it can see may be removed.
    SafePoint(Ts),
}

impl Message {
    /// Whether the network may duplicate the message. Requests use streams, which never duplicate.
    pub fn is_repeatable(&self) -> bool {
        matches!(self, Message::Raft(_) | Message::Placement(placement::Message::Group(_)))
    }

    /// Name for the trace.
    pub fn name(&self) -> &'static str {
        match self {
            Message::Raft(_) => "raft",
            Message::Snapshot { .. } => "snapshot",
            Message::SnapshotDone { .. } => "snapshot-done",
            Message::Request(_) => "request",
            Message::Response(_) => "response",
            Message::TxnRequest(_) => "txn-request",
            Message::TxnResponse(_) => "txn-response",
            Message::TableRequest(_) => "table-request",
            Message::TableResponse(_) => "table-response",
            Message::WireRequest { .. } => "wire-request",
            Message::WireResponse { .. } => "wire-response",
            Message::AskReadIndex { .. } => "ask-read-index",
            Message::ReadIndex { .. } => "read-index",
            Message::AskSafeTs { .. } => "ask-safe-ts",
            Message::SafeTs { .. } => "safe-ts",
            Message::AskProgress { .. } => "ask-progress",
            Message::Progress { .. } => "progress",
            Message::Stage { .. } => "stage",
            Message::Pin { .. } => "pin",
            Message::FileDone { .. } => "file-done",
            Message::Detect(_) => "detect",
            Message::Deadlock(_) => "deadlock",
            Message::Placement(_) => "placement",
            Message::RegionHeartbeat(_) => "report",
            Message::StoreHeartbeat(_) => "store-heartbeat",
            Message::RequestHeartbeats => "request-heartbeats",
            Message::Operator { .. } => "operator",
            Message::AskMembership(_) => "ask-membership",
            Message::AskAllStores(_) => "ask-all-stores",
            Message::MembershipQueries(_) => "membership-queries",
            Message::AskIds { .. } => "ask-ids",
            Message::Ids { .. } => "ids",
            Message::Locate { .. } => "locate",
            Message::Located { .. } => "located",
            Message::AskTimestamp { .. } => "ask-timestamp",
            Message::AskTimestamps { .. } => "ask-timestamps",
            Message::Timestamp { .. } => "timestamp",
            Message::SafePoint(_) => "safe-point",
        }
    }
}

/// One attempt of a client's operation.
#[derive(Clone, Debug)]
pub struct Request {
    /// Unique per client and attempt.
    pub id: u64,
    pub ctx: Context,
    pub action: RawAction,
}

#[derive(Clone, Debug)]
pub enum RawAction {
    Get {
        key: Bytes,
    },
    Put {
        key: Bytes,
        value: Bytes,
    },
    Delete {
        key: Bytes,
    },
    /// Appends an element to the list at `key`. The store runs a compare-and-swap loop.
    Append {
        key: Bytes,
        element: Bytes,
    },
}

/// The response to the request with this id.
#[derive(Clone, Debug)]
pub struct Response {
    pub id: u64,
    /// The value, for a read.
    pub result: Result<Option<Bytes>, Error>,
}

/// One attempt of a transactional request.
#[derive(Clone, Debug)]
pub struct TxnRequest {
    /// Unique per client and attempt.
    pub id: u64,
    pub ctx: Context,
    pub action: TxnAction,
    pub read_mode: ReadMode,
}

/// Which replicas may serve a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    Leader,
    /// Any replica, after it gets a read index from the leader.
    Replica,
    /// Any replica whose resolved timestamp has reached the read's timestamp.
    Stale,
}

#[derive(Clone, Debug)]
pub enum TxnAction {
    Command(Command),
    Get {
        key: Key,
        options: ReadOptions,
    },
    /// A get that needs the commit timestamp.
    GetVersion {
        key: Key,
        options: ReadOptions,
    },
    /// What a pipelined transaction has flushed to these keys.
    GetFlushed {
        keys: Vec<Key>,
        start_ts: Ts,
    },
    /// `BroadcastTxnStatus`: the transaction can no longer commit below `floor`.
    Broadcast {
        start_ts: Ts,
        floor: Ts,
    },
    BatchGet {
        keys: Vec<Key>,
        options: ReadOptions,
    },
    /// All pairs of `[start, end)` that the region holds.
    Scan {
        start: Key,
        end: Key,
        options: ReadOptions,
    },
    /// Prepares the region while `commit_ts` is zero, and otherwise reverts it.
    Flashback(txn::flashback::Flashback),
    /// Scans the region's locks whose start timestamp is at most `up_to`.
    Locks {
        up_to: Ts,
    },
}

/// The response to the request with this id.
#[derive(Clone, Debug)]
pub struct TxnResponse {
    pub id: u64,
    pub result: TxnResult,
}

pub type TxnResult = Result<TxnReply, Arc<txn::Error>>;

#[derive(Clone, Debug)]
pub enum TxnReply {
    Output(Output),
    Value(Option<Bytes>),
    Version(Option<Found>),
    Flushed(Vec<(Key, Bytes)>),
    Pairs(Vec<(Key, Bytes)>),
    Locks(Vec<Locked>),
}
