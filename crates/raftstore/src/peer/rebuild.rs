//! Rebuilds a replica whose data is unusable, from a Raft snapshot of a leader whose data is good.
//!
//! A replica needs this if the engine reports corruption in its range, if it cannot load the files of an ingest entry, or if the
//! source of a committed merge is no longer on its store.
//!
//! | Role | Behavior |
//! |---|---|
//! | Follower | Requests a snapshot once per election timeout, rejects reads, and declines the leadership |
//! | Leader | Transfers the leadership to a follower that has not requested one. Without such a follower, it continues to lead |
//!
//! # Why this is safe
//!
//! - The peer keeps its ID, term, vote and log. It continues to vote and to acknowledge entries, so it still counts for a quorum.
//! - It accepts a snapshot in place of a matching log only if the snapshot covers that whole log. No acknowledged entry is lost.
//! - It deletes its data only when a complete snapshot with valid checksums is on its disk. A leader cannot read a snapshot from
//!   corrupt data, so the last copy of a region is never replaced.
//! - The snapshot's file stays until the installation is durable, and [`Store::recover`](crate::store::Store::recover) repeats an
//!   interrupted one.
//!
//! The request is the `raft` crate's own message. The crate's `request_snapshot` is not used: it stops acknowledging entries until
//! a snapshot arrives, and then accepts one that is older than the log.

use std::collections::BTreeMap;

use base::{MonoTime, PeerId};
use proto::metapb::{self, PeerRole, Region};
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, INVALID_INDEX, ProgressState};

use super::{Effects, Peer};
use crate::apply::ApplyTask;
use crate::log::LogPosition;
use crate::region;

/// A leader considers a follower rebuilt when it has sent no request for this many election timeouts.
const REQUEST_LIFETIME_ELECTIONS: u64 = 3;
/// After a failed transfer, the leader ignores the follower's requests for this many election timeouts.
const FAILURE_BACKOFF_ELECTIONS: u64 = 5;
/// The pause between two attempts to load the files of an ingest entry doubles up to this many election timeouts.
const RETRY_ELECTIONS_MAX: u64 = 32;

#[derive(Default)]
pub(super) struct Rebuild {
    is_corrupt: bool,
    /// The source of a committed merge is no longer on this store.
    pub lacks_source: bool,
    /// The applier waits at an ingest entry whose files it could not load.
    ingest_retry: Option<Retry>,
    /// The tick of the next request or leader transfer.
    next_tick: u64,
    /// The leader and the term of the last request or leader transfer. A new leader need not wait for `next_tick`.
    last_leader: (u64, u64),
    /// The peer to which this leader last offered the leadership.
    last_successor: u64,
    /// The followers that this leader knows to need a rebuild, by peer ID.
    requests: BTreeMap<u64, Request>,
}

struct Retry {
    tick: u64,
    elections: u64,
}

#[derive(Default)]
struct Request {
    expiry_tick: u64,
    ignored_until_tick: u64,
}

impl Rebuild {
    pub fn is_requested_by(&self, peer: u64) -> bool {
        self.requests.contains_key(&peer)
    }

    pub fn on_installed(&mut self) {
        *self = Rebuild::default();
    }
}

impl Peer {
    /// Whether this replica's data is incomplete or corrupt.
    pub fn needs_rebuild(&self) -> bool {
        self.rebuild.is_corrupt || self.rebuild.lacks_source || self.rebuild.ingest_retry.is_some()
    }

    pub(super) fn on_corrupt(&mut self, now: MonoTime, is_corrupt: bool, fx: &mut Effects) {
        // During an installation, the report is about the data that is being replaced.
        self.rebuild.is_corrupt = is_corrupt && self.is_initialized() && !self.is_installing();
        self.maybe_seek_rebuild(now, fx);
    }

    /// Records whether the applier has stopped at an ingest entry.
    pub(super) fn set_ingest_paused(&mut self, is_paused: bool) {
        let first = Retry {
            tick: self.ticks + self.election_ticks(),
            elections: 1,
        };
        let retry = self.rebuild.ingest_retry.take();
        self.rebuild.ingest_retry = is_paused.then(|| retry.unwrap_or(first));
    }

    pub(super) fn tick_rebuild(&mut self, now: MonoTime, fx: &mut Effects) {
        let (ticks, election_ticks) = (self.ticks, self.election_ticks());
        // The disk may have space by now, or the files may have been pinned late.
        if let Some(retry) = self.rebuild.ingest_retry.as_mut().filter(|retry| retry.tick <= ticks) {
            retry.elections = (2 * retry.elections).min(RETRY_ELECTIONS_MAX);
            retry.tick = ticks + retry.elections * election_ticks;
            fx.apply.push(ApplyTask::Resume);
        }
        let (can_serve, progresses) = (self.can_serve_rebuild(), self.node.raft.mut_prs());
        self.rebuild.requests.retain(|id, request| {
            let is_current = ticks < request.expiry_tick;
            // The crate sends no entries to a follower while its request is pending.
            if let Some(progress) = progresses.get_mut(*id).filter(|_| !is_current || !can_serve) {
                progress.pending_request_snapshot = INVALID_INDEX;
            }
            is_current
        });
        self.maybe_seek_rebuild(now, fx);
    }

    /// Handles a follower's request for a snapshot in the current term.
    pub(super) fn on_rebuild_request(&mut self, message: &Message) {
        if !self.is_leader() {
            return;
        }
        let (last, committed, can_serve) = (self.last_index(), self.committed_index(), self.can_serve_rebuild());
        let expiry_tick = self.ticks + REQUEST_LIFETIME_ELECTIONS * self.election_ticks();
        let Some(progress) = self.node.raft.mut_prs().get_mut(message.from) else {
            return;
        };
        let request = self.rebuild.requests.entry(message.from).or_default();
        request.expiry_tick = expiry_tick;
        if !can_serve || progress.state == ProgressState::Snapshot || self.ticks < request.ignored_until_tick {
            return;
        }
        progress.pending_request_snapshot = match progress.pending_request_snapshot {
            // The snapshot must also cover the entries that are in flight to the follower.
            INVALID_INDEX => last,
            pending if pending <= committed => pending,
            // They have not committed since the last request, and may need this follower's acknowledgement.
            _ if message.request_snapshot <= committed => message.request_snapshot,
            _ => INVALID_INDEX,
        };
        progress.resume();
        self.node.raft.send_append(message.from);
    }

    /// A snapshot has left for `peer`. The crate would otherwise send another one if the acknowledgement overtakes the status.
    pub(super) fn on_rebuild_started(&mut self, peer: u64) {
        if let Some(progress) = self.node.raft.mut_prs().get_mut(peer) {
            progress.pending_request_snapshot = INVALID_INDEX;
        }
    }

    /// The transfer of a snapshot to `peer` has ended. Requests that were sent before its end can still arrive.
    pub(super) fn on_rebuild_sent(&mut self, peer: u64, ok: bool) {
        let pause = if ok { 1 } else { FAILURE_BACKOFF_ELECTIONS } * self.election_ticks();
        let Some(request) = self.rebuild.requests.get_mut(&peer) else {
            return;
        };
        request.ignored_until_tick = self.ticks + pause;
        // In an idle region, no acknowledgement would end the probing.
        let last = self.last_index();
        if let Some(progress) = self
            .node
            .raft
            .mut_prs()
            .get_mut(peer)
            .filter(|progress| progress.matched == last)
        {
            progress.become_replicate();
        }
    }

    /// Whether a snapshot at `position` must be installed even if the log already has that entry.
    pub(super) fn is_rebuilt_by(&self, position: LogPosition) -> bool {
        self.needs_rebuild() && !self.is_installing() && position.index >= self.last_index()
    }

    /// Whether a membership change that results in `after` may remove the only replica with good data.
    pub(super) fn removes_last_good_replica(&self, now: MonoTime, after: &Region) -> bool {
        let is_me = |peer: &metapb::Peer| peer.id == self.me.id;
        let is_bad = |peer: &metapb::Peer| {
            if is_me(peer) {
                self.needs_rebuild()
            } else {
                self.rebuild.is_requested_by(peer.id)
            }
        };
        let is_empty = |peer: &metapb::Peer| peer.role() == PeerRole::Learner && self.matched(peer.id) == 0;
        let is_removed = |peer: &&metapb::Peer| region::peer_of(after, PeerId(peer.id)).is_none();
        let is_good = |peer: &metapb::Peer| !is_bad(peer) && (is_me(peer) || self.is_following(now, peer.id));
        let mut removed = self.region.peers.iter().filter(is_removed);
        self.region.peers.iter().any(is_bad)
            && removed.any(|peer| !is_bad(peer) && !is_empty(peer))
            && !after.peers.iter().any(is_good)
    }

    pub(super) fn can_serve_rebuild(&self) -> bool {
        self.is_leader() && !self.needs_rebuild() && self.merge.prepared.is_none()
    }

    fn maybe_seek_rebuild(&mut self, now: MonoTime, fx: &mut Effects) {
        let leader = (self.node.raft.leader_id, self.term());
        let is_due = self.ticks >= self.rebuild.next_tick || leader != self.rebuild.last_leader;
        let is_receiving = self.is_installing() || self.snapshots.incoming.is_some();
        if !self.needs_rebuild() || !is_due || is_receiving || leader.0 == INVALID_ID {
            return;
        }
        if !self.is_leader() {
            self.request_rebuild();
        } else if !self.yield_leadership(now, fx) {
            return;
        }
        (self.rebuild.last_leader, self.rebuild.next_tick) = (leader, self.ticks + self.election_ticks());
    }

    fn request_rebuild(&mut self) {
        let raft = &mut self.node.raft;
        // Entries of an earlier term may be beyond the leader's log.
        let is_current = raft.raft_log.last_term() == raft.term;
        let index = if is_current {
            raft.raft_log.last_index()
        } else {
            raft.raft_log.committed
        };
        let request = Message {
            msg_type: MessageType::MsgAppendResponse,
            from: raft.id,
            to: raft.leader_id,
            term: raft.term,
            index,
            reject: true,
            reject_hint: index,
            request_snapshot: index,
            ..Message::default()
        };
        raft.msgs.push(request);
    }

    /// Offers the leadership to a follower with good data. Returns false if there is none.
    fn yield_leadership(&mut self, now: MonoTime, fx: &mut Effects) -> bool {
        let voters = self.region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
        let candidates = voters
            .map(|peer| peer.id)
            .filter(|id| *id != self.me.id && !self.rebuild.is_requested_by(*id) && self.is_following(now, *id));
        let Some(successor) = candidates.max_by_key(|id| (*id != self.rebuild.last_successor, self.matched(*id))) else {
            return false;
        };
        self.rebuild.last_successor = successor;
        self.on_transfer_leader(now, PeerId(successor), Box::new(drop), fx);
        true
    }

    /// Whether the follower has acknowledged entries of this leader, and is still responding.
    fn is_following(&self, now: MonoTime, peer: u64) -> bool {
        self.matched(peer) > 0 && self.silence(now, peer) < self.config.election_timeout() / 2
    }

    pub(super) fn matched(&self, peer: u64) -> u64 {
        self.node.raft.prs().get(peer).map_or(0, |progress| progress.matched)
    }

    pub(super) fn election_ticks(&self) -> u64 {
        u64::from(self.config.election_ticks)
    }
}
