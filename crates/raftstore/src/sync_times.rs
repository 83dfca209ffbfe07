//! Lets elections and leader transfers wait for slow syncs. Regions and PD's group share these rules.
//!
//! # Problem
//!
//! An election takes two syncs in a row: the candidate's, and then a voter's. If they last longer than the election timeout,
//! every candidate gives up before its votes arrive. A longer timeout would delay every failover, although noticing a dead leader
//! needs no sync at all.
//!
//! # Rules
//!
//! - A message that acknowledges no entry and no vote [does not wait](needs_only_term) for entries, once the term is durable.
//! - Each peer measures its log writes, and reports their duration in its responses to heartbeats and pre-votes.
//! - The election timer of a peer without a leader stands still while the peer waits for its own disk. After a vote, it stands
//!   still for twice the longest duration that the peer knows, because a sync can wait behind another one.
//! - A leader transfer waits in the same way for its target, unless a majority commits without a slow peer.
//!
//! Durations are whole ticks. They are zero on healthy disks, where nothing is added to a message or a timeout.
//!
//! # Why this is safe
//!
//! A lease needs followers to vote and campaign no *earlier* than an election timeout after a message, and these rules only delay
//! them. A response to a heartbeat promises just that delay. A restarted peer keeps the promise whatever entries it has lost.
//!
//! # Example
//!
//! Syncs take 1.5 s, and the leader dies at 0 s. At 1 s, A wins the pre-vote. It syncs its vote until 2.5 s, and is then willing to
//! wait until about 5.5 s. B's vote is durable at 4 s, and A leads. B answers its heartbeats while both sync the term's first entry.

use std::collections::BTreeMap;

use proto::ferrite_raft::RaftMessage;
use raft::eraftpb::MessageType::{
    self, MsgHeartbeatResponse, MsgReadIndex, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse, MsgTimeoutNow,
};
use raft::{INVALID_ID, Raft, StateRole, Storage};

use crate::injected_bugs::{self, Bug};
use crate::timers;

/// A disk is hung if one operation takes this many election timeouts. It is generous because a slow disk is better than an
/// election, and all nodes may share that disk.
pub const HUNG_ELECTIONS: u32 = 5;
/// A peer whose write has waited this many election timeouts stops responding, because each response costs memory until then.
/// One write can need several syncs, and can wait behind others.
pub const SILENT_ELECTIONS: u32 = 4 * HUNG_ELECTIONS;

/// How long the log writes of a Raft group's peers take, in ticks, as one of them knows it.
#[derive(Default)]
pub struct SyncTimes {
    /// Of the last write, or of the one in flight if that is longer.
    own: u32,
    /// By peer ID, unless it is zero.
    others: BTreeMap<u64, u32>,
    /// The term and the vote as of the last tick.
    ballot: (u64, u64),
    /// How long the peer has waited for the outcome of `ballot`, while it does.
    election_ticks: Option<u32>,
    transfer_ticks: u32,
}

/// Returns true if a follower may send this message as soon as its term is durable.
pub fn needs_only_term(kind: MessageType) -> bool {
    matches!(kind, MsgHeartbeatResponse | MsgReadIndex) && !injected_bugs::on(Bug::HeartbeatWaitsForSync)
}

impl SyncTimes {
    /// Records that a write is durable, and how many ticks occurred while it was in flight.
    pub fn on_synced(&mut self, ticks: u64) {
        self.own = whole(ticks);
    }

    /// Returns the `sync_ticks` of an outgoing message.
    pub fn report(&self, kind: MessageType) -> u32 {
        match kind {
            MsgHeartbeatResponse | MsgRequestPreVoteResponse => self.own,
            // The receiver will wait for the other voters too.
            MsgRequestVote | MsgTimeoutNow => self.slowest(),
            _ => 0,
        }
    }

    /// Records the report in a message. A vote or its rejection reports zero, because nothing waits for its sender any longer.
    pub fn on_message(&mut self, from: u64, message: &RaftMessage) {
        let means_zero = |kind: MessageType| message.kind == kind as u32;
        if message.sync_ticks > 0 {
            self.others.insert(from, message.sync_ticks);
        } else if !self.others.is_empty()
            && [MsgHeartbeatResponse, MsgRequestPreVoteResponse, MsgRequestVoteResponse]
                .into_iter()
                .any(means_zero)
        {
            self.others.remove(&from);
        }
    }

    /// Returns the duration that another peer has reported.
    pub fn of(&self, peer: u64) -> u32 {
        self.others.get(&peer).copied().unwrap_or(0)
    }

    /// Counts a tick, and returns true if the election timer must stand still. `unsynced_ticks` is the age of the oldest write
    /// in flight.
    pub fn on_tick(&mut self, raft: &Raft<impl Storage>, unsynced_ticks: Option<u64>) -> bool {
        self.own = self.own.max(unsynced_ticks.map_or(0, whole));
        if std::mem::replace(&mut self.ballot, (raft.term, raft.vote)) != self.ballot {
            self.election_ticks = (raft.vote != INVALID_ID).then_some(0);
        }
        if raft.leader_id != INVALID_ID {
            self.election_ticks = None;
            if raft.state == StateRole::Leader {
                self.others.retain(|peer, _| raft.prs().get(*peer).is_some());
                return false;
            }
            self.others.clear();
            // A sole voter wins at once, and the crate requires a new leader's log to be durable.
            return unsynced_ticks.is_some() && raft.prs().is_singleton();
        }
        if injected_bugs::on(Bug::ElectionIgnoresSyncTime) {
            return false;
        }
        if unsynced_ticks.is_some() {
            return true;
        }
        let limit = allowance(raft, self.slowest());
        self.election_ticks = self.election_ticks.filter(|ticks| *ticks < limit).map(|ticks| ticks + 1);
        self.election_ticks.is_some()
    }

    /// Returns the ticks that a leader transfer allows for one write of its target. The group takes no writes meanwhile, so one
    /// that is fast without the target does not wait.
    pub fn transfer_allowance(&self, raft: &Raft<impl Storage>, target: u64) -> u32 {
        let is_fast = |id: u64, matched: u64| {
            if id == raft.id {
                self.own == 0
            } else {
                self.of(id) == 0 && matched >= raft.raft_log.committed
            }
        };
        let fast = raft
            .prs()
            .iter()
            .filter_map(|(&id, progress)| is_fast(id, progress.matched).then_some(id));
        if raft.prs().has_quorum(&fast.collect()) {
            0
        } else {
            allowance(raft, self.of(target))
        }
    }

    /// Ticks the `raft` crate, but keeps it from aborting a leader transfer before the target could sync its log and its vote.
    pub fn tick_raft(&mut self, raft: &mut Raft<impl Storage>) {
        self.transfer_ticks = raft.lead_transferee.map_or(0, |_| self.transfer_ticks + 1);
        let awaited = raft
            .lead_transferee
            .filter(|id| self.transfer_ticks <= 2 * self.transfer_allowance(raft, *id));
        // The target is silent while it syncs its vote. A leader that stepped down for that would start a competing election.
        if let Some(target) = awaited {
            timers::excuse(raft, target);
        }
        raft.tick();
        if awaited.is_some() && raft.state == StateRole::Leader {
            raft.lead_transferee = awaited;
        }
    }

    fn slowest(&self) -> u32 {
        self.others.values().copied().fold(self.own, u32::max)
    }
}

/// Returns the whole ticks in a time during which `ticks` occurred. Even the shortest time can include one.
fn whole(ticks: u64) -> u32 {
    ticks.saturating_sub(1).try_into().unwrap_or(u32::MAX)
}

/// Returns the ticks to wait for a write, if the last one took `ticks`.
fn allowance(raft: &Raft<impl Storage>, ticks: u32) -> u32 {
    2 * ticks.min(HUNG_ELECTIONS * raft.election_timeout() as u32)
}
