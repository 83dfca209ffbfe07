//! The inputs and outputs of [`Peer::step`](super::Peer::step).

use std::fmt;
use std::sync::Arc;

use base::{MonoTime, PeerId, RegionId, StoreId};
use engine::kv::{Context, Error, Modify, Reply, SnapshotRef};
use proto::metapb;
use raft::eraftpb::Entry;

use super::{Lag, LogSize, Plan, Report, SplitWanted};
use crate::RaftMessage;
use crate::apply::{Applied, ApplyTask};
use crate::command::ConfOne;
use crate::data::size::Measured;
use crate::log::{LogPosition, RaftWrite};
use crate::peer::delegate::Delegate;
use crate::peer::log_cache::Fetch;
use crate::region::recovery::RecoveryStep;
use crate::region::split::SplitOne;
use crate::region::{AdminError, AdminReply};
use crate::snapshot::Generated;

/// An input of a peer. A request that carries an epoch is rejected if the region's epoch differs.
pub enum Event {
    /// One `raft.tick` has passed. A delayed shell sends only one, and a step handles only one, so that the store's own delays do
    /// not count against the leader.
    Tick,
    /// Replaces `Tick` while the store is busy. See [`crate::store::pacer`].
    BusyTick,
    /// A queued peer may wake.
    Turn,
    /// A client has asked PD for the region, whose leader is on an unreachable store.
    Wanted,
    Raft(Box<RaftMessage>),
    Write {
        ctx: Context,
        changes: Vec<Modify>,
        deadline: MonoTime,
        reply: Reply<()>,
    },
    /// Ingest files that a majority of the replicas has pinned under `ctx.epoch`.
    Ingest {
        ctx: Context,
        ingest: proto::ferrite_raft::Ingest,
        reply: Reply<()>,
    },
    /// Close the region for the flashback `start_ts`, or reopen it if that is zero.
    Flashback {
        ctx: Context,
        start_ts: base::Ts,
        reply: Reply<()>,
    },
    /// Change the region's journaled ranges, breaks or fences.
    FeedState {
        ctx: Context,
        change: Box<engine::kv::feed_state::Change>,
        reply: Reply<()>,
    },
    Read {
        ctx: Context,
        /// The read index, if the caller already has one from the leader.
        at: Option<u64>,
        reply: Reply<SnapshotRef>,
    },
    /// Change the membership.
    ConfChange {
        epoch: metapb::RegionEpoch,
        changes: Vec<ConfOne>,
        reply: AdminReply,
    },
    Split {
        epoch: metapb::RegionEpoch,
        parts: Vec<SplitOne>,
        reply: AdminReply,
    },
    /// Prepare to merge into the adjacent region `target`.
    Merge {
        epoch: metapb::RegionEpoch,
        target: Box<metapb::Region>,
        reply: AdminReply,
    },
    /// The merge target on this store waits for this peer to apply its log up to `at`.
    CatchUp {
        at: LogPosition,
    },
    /// The merge target has changed its epoch, so the merge can no longer commit.
    MergeAborted,
    /// The source of a merge into this region is no longer on this store.
    SourceGone,
    /// Whether the engine reports corruption in the region's range. See [`crate::store::repair`].
    Corrupt(bool),
    /// A split on this store has created the region of this uninitialized peer.
    Begin(Box<metapb::Region>),
    /// The reply confirms only that the transfer has started.
    TransferLeader {
        to: PeerId,
        reply: AdminReply,
    },
    /// A step of unsafe recovery. The reply confirms its start, or its completion for [`RecoveryStep::OnlyVoter`].
    UnsafeRecovery {
        order: RecoveryStep,
        reply: AdminReply,
    },
    /// Make every replica compute a digest of its data at one log entry. The reply is sent when this peer applies the entry.
    Digest {
        wanted: crate::data::digest::Request,
        reply: AdminReply,
    },
    /// Start an election without waiting for the timeout.
    Campaign,
    /// Start an election unless there is a known leader, whose lease depends on this peer.
    Lead,
    /// Send a region heartbeat to PD.
    Report,
    /// Replaces ticks for a hibernated or queued peer, once per `raft.region-heartbeat`.
    HibernatedTick,
    /// The link to or from a store is broken. A peer gets this if its region has a peer there, or when it gains one.
    StoreUnreachable(StoreId),
    /// Both links of an unreachable store work again.
    StoreReachable(StoreId),
    /// The log write with this number and all earlier ones are durable.
    Persisted {
        ready: u64,
    },
    Applied(Applied),
    /// The result of [`Effects::fetch`]. `entries` is empty if they have been compacted.
    Fetched {
        fetch: Fetch,
        entries: Vec<Entry>,
    },
    /// The result of [`ApplyTask::Generate`], or `None` if it failed.
    Generated(Option<Generated>),
    /// The store's answer to the [`Lag`] with this ticket.
    Plan {
        to: PeerId,
        ticket: u64,
        plan: Plan,
    },
    /// Send a snapshot to a follower from which entries are withheld. Its store decides whether that would free space.
    OfferSnapshot {
        to: PeerId,
    },
    /// The transfer of a Raft snapshot has ended.
    SnapshotSent {
        to: PeerId,
        ok: bool,
    },
    /// The result of [`Effects::measure`], or `None` if it failed.
    Measured(Option<Measured>),
    /// The engine has dropped up to this many bytes of the region's pairs.
    Shrunk {
        bytes: u64,
    },
    /// The engine has synced everything up to this applied index.
    Durable {
        applied: u64,
    },
    /// Compact the log as far as possible, whatever its size. It may hold data that must leave the disk.
    TrimLog,
    /// As `TrimLog`, but a log that is still larger than this keeps no entries for absent followers.
    LimitLog(LogSize),
    /// As `LimitLog` with no share. A log that is still larger than this also keeps none for followers that wait for their turn.
    CutLog(LogSize),
    /// As `TrimLog`, but a leader keeps no entries for its followers, because its disk or its budget is full.
    DiscardLog,
}

/// Whether a peer needs ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    Awake,
    /// It needs no ticks until it gets [`Event::Turn`] or something else wakes it.
    Queued,
    /// It needs no ticks, and has applied its whole log.
    Hibernating,
}

/// A read that the engine's current state can serve.
pub struct ServeRead {
    pub region: Arc<metapb::Region>,
    pub term: u64,
    pub reply: Reply<SnapshotRef>,
}

/// A change that the shell logs and counts. Stores are named by their IDs, which are `None` if the peer does not know them.
#[derive(Clone, Debug, PartialEq)]
pub enum Transition {
    /// The election timeout has passed, and the peer asks whether it could win an election.
    PreVote {
        term: u64,
        last_leader_store: Option<u64>,
    },
    Election {
        term: u64,
    },
    Elected {
        term: u64,
    },
    SteppedDown {
        term: u64,
        new_term: u64,
    },
    NewLeader {
        term: u64,
        store: Option<u64>,
    },
    LeaderTransfer {
        to_store: Option<u64>,
    },
    Membership(Arc<metapb::Region>),
    Split {
        new_regions: Vec<u64>,
    },
    MergePrepared {
        target: u64,
    },
    MergeCommitted,
    MergeRolledBack,
    FlashbackStarted {
        start_ts: u64,
    },
    FlashbackEnded,
    /// The peer has become forked, or is no longer.
    Forked(bool),
    SnapshotSent {
        to_store: Option<u64>,
        ok: bool,
    },
    SnapshotInstalled {
        index: u64,
    },
}

/// The work that a step returns. The shell can do it in any order, except where a field says otherwise.
#[must_use] // dropping an effect loses a write or a reply
#[derive(Default)]
pub struct Effects {
    pub writes: Vec<RaftWrite>,
    /// Messages that can be sent immediately.
    pub send: Vec<RaftMessage>,
    /// Messages that are sent together with a Raft snapshot's file.
    pub send_snapshot: Vec<RaftMessage>,
    /// Messages whose receiver can be on this store.
    pub send_merge: Vec<RaftMessage>,
    pub apply: Vec<ApplyTask>,
    pub write_results: Vec<(Reply<()>, Result<(), Error>)>,
    pub read_errors: Vec<(Reply<SnapshotRef>, Error)>,
    pub admin_results: Vec<(AdminReply, Result<(), AdminError>)>,
    pub serve: Vec<ServeRead>,
    pub fetch: Vec<Fetch>,
    /// All lagging followers, if they have changed.
    pub lags: Option<Vec<Lag>>,
    /// The size of the entries that this peer has appended as the leader.
    pub appended_bytes: u64,
    /// A new delegate for readers on other threads. `Some(None)` withdraws the current one.
    pub publish: Option<Option<Delegate>>,
    pub report: Option<Report>,
    /// Heartbeats for the regions that a split created. They are sent before `report`.
    pub report_parts: Vec<Report>,
    /// The region, if its range or membership has changed.
    pub region_changed: Option<Arc<metapb::Region>>,
    /// Regions whose peers on this store should start an election, because this leader's split created them.
    pub campaign: Vec<RegionId>,
    /// Scan the region for its size and split keys.
    pub measure: Option<Arc<metapb::Region>>,
    /// The region is too large.
    pub split_wanted: Option<SplitWanted>,
    /// A received Raft snapshot will not be installed, so its range can be released.
    pub snapshot_rejected: bool,
    /// Received Raft snapshots whose files can be deleted.
    pub snapshots_unwanted: Vec<LogPosition>,
    /// The peer has stopped or resumed its ticks.
    pub activity: Option<Activity>,
    /// If the peer is queued, it gets its turn before the ordinary ones.
    pub goes_first: bool,
    /// The peer has begun to serve as the leader, or has had a tick, since it got its turn.
    pub ends_campaign: bool,
    /// The peer's turn is over.
    pub ends_turn: bool,
    /// No known peer has answered whether this one is still a member; they may all have moved. The shell asks PD for the
    /// region's current stores, and sends them [`crate::store::membership_queries`].
    pub membership_query: Option<Box<RaftMessage>>,
    pub transitions: Vec<Transition>,
    /// This peer is no longer a member. Destroy it and its data.
    pub destroy: bool,
    /// The peer has become forked, or is no longer. The shell tells the registry.
    pub is_forked: Option<bool>,
    /// This peer once acknowledged this index, which its log no longer has. The store must stop.
    pub lost_index: Option<u64>,
}

impl fmt::Debug for Effects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Effects")
            .field("writes", &self.writes)
            .field("send", &self.send)
            .field("apply", &self.apply.len())
            .field("serve", &self.serve.len())
            .finish_non_exhaustive()
    }
}
