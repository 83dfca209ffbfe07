//! What processes of the simulation say to each other.

use std::sync::Arc;

use base::{PeerId, RegionId, Ts};
use bytes::Bytes;
use engine::kv::{Context, Error};
use pd::Operator;
use proto::ferrite_read::{SafeTsRequest, SafeTsResponse};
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

/// A message of any process to any other.
#[derive(Clone, Debug)]
pub enum Message {
    /// Between stores.
    Raft(RaftMessage),
    /// A raft snapshot with its file; the stream ends whole or not at all.
    Snapshot {
        message: RaftMessage,
        file: Bytes,
    },
    /// The receiver has the snapshot, or does not want it.
    SnapshotDone {
        region: RegionId,
        to_peer: PeerId,
        ok: bool,
    },
    /// A client asks a store.
    Request(Request),
    Response(Response),
    /// A client asks a store for a part of a transaction.
    TxnRequest(TxnRequest),
    TxnResponse(TxnResponse),
    /// A request of a table client to a store.
    TableRequest(Box<TableRequest>),
    TableResponse(TableResponse),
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
    /// A store tells the deadlock detector who waits for whom.
    Detect(Detect),
    /// The detector answers the store of the waiter.
    Deadlock(Deadlock),
    /// Between the placement driver's members, and between them and the links of processes. What follows is what processes and their links
    /// say to each other.
    Placement(placement::Message),
    /// A leader tells the placement driver of its region.
    Report(Box<Report>),
    /// A store tells that it lives.
    StoreBeat(Box<StoreStats>),
    /// Every region led here is to be reported.
    WantReports,
    /// What the leader of a region is to do, if its epoch is this one still.
    Order {
        region: RegionId,
        epoch: RegionEpoch,
        operator: Box<Operator>,
    },
    /// A store asks whom to ask whether its peer is a member still.
    AskMembership(Box<RaftMessage>),
    /// The same where no other store holds the region or its keys.
    AskWitnesses(Box<RaftMessage>),
    /// To be sent to other stores.
    Questions(Vec<RaftMessage>),
    /// A store asks for ids of new regions and peers.
    AskIds {
        id: u64,
        count: u64,
    },
    /// This one and those that follow.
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
    Timestamp {
        id: u64,
        ts: Ts,
    },
    /// Versions that nobody sees who reads at or above it may go.
    SafePoint(Ts),
}

impl Message {
    /// Whether the network may deliver it twice. Requests travel over streams that cannot.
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
            Message::AskReadIndex { .. } => "ask-read-index",
            Message::ReadIndex { .. } => "read-index",
            Message::AskSafeTs { .. } => "ask-safe-ts",
            Message::SafeTs { .. } => "safe-ts",
            Message::Stage { .. } => "stage",
            Message::Pin { .. } => "pin",
            Message::FileDone { .. } => "file-done",
            Message::Detect(_) => "detect",
            Message::Deadlock(_) => "deadlock",
            Message::Placement(_) => "placement",
            Message::Report(_) => "report",
            Message::StoreBeat(_) => "store-beat",
            Message::WantReports => "want-reports",
            Message::Order { .. } => "order",
            Message::AskMembership(_) => "ask-membership",
            Message::AskWitnesses(_) => "ask-witnesses",
            Message::Questions(_) => "questions",
            Message::AskIds { .. } => "ask-ids",
            Message::Ids { .. } => "ids",
            Message::Locate { .. } => "locate",
            Message::Located { .. } => "located",
            Message::AskTimestamp { .. } => "ask-timestamp",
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
    pub act: Act,
}

#[derive(Clone, Debug)]
pub enum Act {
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
    /// Adds an element to the list under `key`: the store runs a compare-and-swap loop.
    Append {
        key: Bytes,
        element: Bytes,
    },
}

/// Answers the request of this id.
#[derive(Clone, Debug)]
pub struct Response {
    pub id: u64,
    /// What a read found.
    pub result: Result<Option<Bytes>, Error>,
}

/// One attempt of a part of a transaction.
#[derive(Clone, Debug)]
pub struct TxnRequest {
    /// Unique per client and attempt.
    pub id: u64,
    pub ctx: Context,
    pub act: TxnAct,
    pub way: Way,
}

/// Who may serve a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Leader,
    /// Any copy, after it asked the leader.
    Replica,
    /// Any copy that knows the read's time to be over.
    Stale,
}

#[derive(Clone, Debug)]
pub enum TxnAct {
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
    /// The region's locks whose transactions began at or before this timestamp.
    Locks {
        up_to: Ts,
    },
}

/// Answers the request of this id.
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
