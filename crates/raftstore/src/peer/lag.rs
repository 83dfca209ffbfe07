//! A leader's part in [`crate::store::catch_up`]: it reports its lagging followers, and serves each one only in its turn.
//!
//! A follower *lags* if it needs a Raft snapshot, or lacks an entry that was committed before the last but one maintenance tick,
//! which is one to two seconds ago. Until its turn, the leader reads no entries from disk for it, and takes no snapshot.
//!
//! Each wait for a turn has a ticket. The leader ends a turn by reporting a new ticket or no lag, and ignores a turn for an old one.
//!
//! # Example
//!
//! Peer 3 returns, and rejects an append. The leader has compacted the entries that it lacks, so it reports ticket 1, and keeps no
//! log for peer 3. A minute later it gets [`Plan::Snapshot`], takes a snapshot at index 900, and keeps the log from there. After the
//! transfer it reports ticket 2, gets [`Plan::Replay`], and sends the entries from 901 on.

use base::{MonoTime, PeerId, StoreId};
use proto::metapb::{self, PeerRole};
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_INDEX, Progress, ProgressState};

use super::log_cache::Fetch;
use super::{Effects, Peer};
use crate::injected_bugs::{self, Bug};

/// A turn ends if its snapshot has not left this many election timeouts after it was taken.
pub(super) const UNSENT_ELECTIONS: u64 = 3;
/// The longest pause after a failed snapshot, in election timeouts. The region may come to need that follower meanwhile.
const BACKOFF_ELECTIONS_MAX: u64 = 4;
/// A follower keeps the log after its snapshot through a silence of this many election timeouts.
const SILENT_ELECTIONS_MAX: u32 = 5;
/// A follower that acknowledges nothing in turns of this many election timeouts holds the log no more than an absent one. The
/// applier has as long to take a snapshot.
const STUCK_ELECTIONS: u64 = 30;
/// A smaller probe is cheap to repeat.
const LARGE_PROBE_BYTES: usize = 64 << 10;

/// What a leader reports about a lagging follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    pub peer: PeerId,
    pub store: StoreId,
    pub ticket: u64,
    pub role: LagRole,
    /// The estimated size of the entries that it lacks. `None` if the log cannot serve it.
    pub log_bytes: Option<u64>,
    /// The estimated size of a snapshot. `None` if that is unknown, or if the leader can send none.
    pub region_bytes: Option<u64>,
    /// It responds, and no earlier failure pauses it.
    pub is_ready: bool,
    /// It has got a snapshot, and lacks only the entries after that.
    pub is_after_snapshot: bool,
}

/// What a follower is to its region. The most urgent comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LagRole {
    /// The region commits nothing until a lagging voter has caught up.
    Quorum,
    Voter,
    Learner,
}

/// What the store has decided for a lagging follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Send it entries, with at most this many messages in flight.
    Replay { messages: usize },
    /// Interrupt the replay.
    Wait,
    /// Take a snapshot now, and send it.
    Snapshot,
}

#[derive(Default)]
pub(super) struct Lags {
    followers: Vec<Follower>,
    /// The commit indexes at the last but one maintenance tick, and at the last.
    marks: (u64, u64),
    last_ticket: u64,
    /// The store needs a new report.
    is_changed: bool,
}

struct Follower {
    peer: metapb::Peer,
    ticket: u64,
    stage: Stage,
    /// As last reported.
    is_ready: bool,
    needs_snapshot: bool,
    /// The index of the last snapshot that it has got, or zero.
    snapshot_index: u64,
    /// Its position at the last maintenance tick, and the ticks of its turns since that has advanced.
    position: u64,
    stuck_ticks: u64,
    /// The first failure of a snapshot is retried at once. The pause then doubles with each one.
    paused_until_tick: u64,
    next_pause_ticks: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Waiting,
    /// `probe` has the index and the tick of the last large probe.
    Replaying {
        messages: usize,
        probe: Option<(u64, u64)>,
    },
    /// Its snapshot will have at least `index`. If `is_forced`, the log could have served it.
    Preparing {
        index: u64,
        since_tick: u64,
        is_forced: bool,
    },
    Sending {
        index: u64,
    },
}

/// The followers for which a leader keeps entries. Each level includes the next.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum Keep {
    All,
    /// Those that respond and advance.
    Present,
    /// Of the lagging ones, only those that have a turn, or have got a snapshot.
    Served,
}

impl Peer {
    /// Returns the index up to which the log can be compacted at no cost to the followers that `keep` selects.
    pub(super) fn unneeded_index(&self, now: MonoTime, keep: Keep) -> u64 {
        let needs = self.node.raft.prs().iter();
        let needs = needs.filter_map(|(id, progress)| self.needed_after(now, keep, *id, progress));
        needs.min().unwrap_or(self.last_index())
    }

    fn needed_after(&self, now: MonoTime, keep: Keep, id: u64, progress: &Progress) -> Option<u64> {
        let timeout = self.config.election_timeout();
        // The crate clears `recent_active` at each quorum check, so use our own contact times.
        let silence = self.remotes.last_contact.get(&id).map(|contact| now.since(*contact));
        let is_heard = |within| id == self.me.id || silence.is_some_and(|silence| silence < within);
        let Some(follower) = self.lagging(id) else {
            return (keep == Keep::All || is_heard(timeout)).then_some(progress.matched);
        };
        let after_snapshot = match follower.stage {
            _ if injected_bugs::on(Bug::LogAfterSnapshotNotKept) && follower.stage != Stage::Waiting => return None,
            Stage::Preparing { index, .. } | Stage::Sending { index } => Some(index),
            _ if follower.needs_snapshot => return None,
            _ => (follower.snapshot_index > 0).then_some(progress.matched.max(follower.snapshot_index)),
        };
        let is_present = !self.is_stuck(follower) && is_heard(timeout * after_snapshot.map_or(1, |_| SILENT_ELECTIONS_MAX));
        let is_kept = match keep {
            // A follower that has never responded to this leader may have any entry of an earlier term, but none of this one.
            Keep::All => is_present || progress.matched > 0 || self.node.store().truncated().term < self.term(),
            Keep::Present => is_present,
            Keep::Served => is_present && (after_snapshot.is_some() || follower.stage != Stage::Waiting),
        };
        is_kept.then_some(after_snapshot.unwrap_or(progress.matched))
    }

    /// Counts the entries up to the commit index as due. A new leader does so, and one that stops its ticks.
    pub(super) fn reset_lag_marks(&mut self) {
        self.lags.marks = (self.committed_index(), self.committed_index());
        self.lags.is_changed = !self.lags.followers.is_empty();
    }

    /// Call it at each maintenance tick.
    pub(super) fn tick_lags(&mut self) {
        self.lags.marks = (self.lags.marks.1, self.committed_index());
        for follower in &mut self.lags.followers {
            let position = self.node.raft.prs().get(follower.peer.id).map_or(0, position_of);
            if position > std::mem::replace(&mut follower.position, position) {
                follower.stuck_ticks = 0;
            } else if matches!(follower.stage, Stage::Replaying { .. }) {
                follower.stuck_ticks += super::tick::MAINTENANCE_TICKS;
            }
            self.lags.is_changed = true;
        }
    }

    /// Finds the followers that lag, ends the turns that are of no use, and reports any change. Call it at the end of a step.
    pub(super) fn report_lags(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.lags.followers.is_empty() && !self.has_lagging_follower() {
            return;
        }
        let new = self
            .other_peers()
            .filter(|peer| self.lags(peer.id) && self.lagging(peer.id).is_none());
        for peer in Vec::from_iter(new.copied()) {
            let ticket = self.lags.next_ticket();
            self.lags.followers.push(Follower::new(peer, ticket));
        }
        for at in (0..self.lags.followers.len()).rev() {
            self.review(now, at);
        }
        if std::mem::take(&mut self.lags.is_changed) {
            let lacks_quorum = self.lacks_quorum(now);
            let lags = self
                .lags
                .followers
                .iter()
                .map(|follower| self.describe(follower, lacks_quorum));
            fx.lags = Some(lags.collect());
        }
    }

    fn has_lagging_follower(&self) -> bool {
        self.is_leader() && self.other_peers().any(|peer| self.lags(peer.id))
    }

    pub(super) fn lags(&self, follower: u64) -> bool {
        let lags = |progress| self.needs_snapshot(progress) || position_of(progress) < self.lags.marks.0;
        self.is_leader() && !self.is_destroyed() && self.node.raft.prs().get(follower).is_some_and(lags)
    }

    fn needs_snapshot(&self, progress: &Progress) -> bool {
        progress.pending_request_snapshot != INVALID_INDEX || position_of(progress) < self.node.store().truncated().index
    }

    fn review(&mut self, now: MonoTime, at: usize) {
        let follower = &self.lags.followers[at];
        let id = follower.peer.id;
        let is_sending = matches!(follower.stage, Stage::Sending { .. });
        if !is_sending && !self.lags(id) {
            self.end_lag_turn(at);
            self.lags.followers.remove(at);
            self.lags.is_changed = true;
            return;
        }
        let needs_snapshot = is_sending || self.node.raft.prs().get(id).is_some_and(|it| self.needs_snapshot(it));
        // A queued leader must not be woken for a turn.
        let responds = self.is_ticking() && self.silence(now, id) < self.config.election_timeout();
        let is_ready = responds && !(needs_snapshot && self.ticks < follower.paused_until_tick);
        let is_useless = match follower.stage {
            Stage::Waiting | Stage::Sending { .. } => false,
            Stage::Replaying { .. } => needs_snapshot || !responds,
            Stage::Preparing { since_tick, .. } => {
                let elections = if self.snapshots.is_generating {
                    STUCK_ELECTIONS
                } else {
                    UNSENT_ELECTIONS
                };
                !needs_snapshot || !responds || self.ticks >= since_tick + elections * self.election_ticks()
            }
        };
        if is_useless {
            self.end_lag_turn(at);
        }
        let follower = &mut self.lags.followers[at];
        self.lags.is_changed |= (follower.is_ready, follower.needs_snapshot) != (is_ready, needs_snapshot);
        (follower.is_ready, follower.needs_snapshot) = (is_ready, needs_snapshot);
    }

    fn describe(&self, follower: &Follower, lacks_quorum: bool) -> Lag {
        let id = follower.peer.id;
        let (truncated, last) = (self.node.store().truncated().index, self.last_index());
        let position = self.node.raft.prs().get(id).map_or(0, position_of);
        let share = last.saturating_sub(position) as f64 / (last - truncated).max(1) as f64;
        let peer = self.remotes.find(&self.region, id).unwrap_or(follower.peer);
        Lag {
            peer: PeerId(id),
            store: StoreId(peer.store_id),
            ticket: follower.ticket,
            role: match peer.role() {
                PeerRole::Learner => LagRole::Learner,
                _ if lacks_quorum => LagRole::Quorum,
                _ => LagRole::Voter,
            },
            log_bytes: (!follower.needs_snapshot).then_some((self.compaction.log_bytes as f64 * share) as u64),
            region_bytes: Some(self.size.estimate().0).filter(|bytes| *bytes > 0 && self.can_serve_rebuild()),
            is_ready: follower.is_ready,
            is_after_snapshot: follower.snapshot_index > 0,
        }
    }

    fn lacks_quorum(&self, now: MonoTime) -> bool {
        let timeout = self.config.election_timeout();
        let is_current = |id: &u64| *id == self.me.id || (self.lagging(*id).is_none() && self.silence(now, *id) < timeout);
        let current = self.region.peers.iter().map(|peer| peer.id).filter(is_current);
        !self.node.raft.prs().has_quorum(&current.collect())
    }

    pub(super) fn on_plan(&mut self, to: PeerId, ticket: u64, plan: Plan) {
        let is_addressed = |follower: &Follower| (follower.peer.id, follower.ticket) == (to.0, ticket);
        let Some(at) = self.lags.followers.iter().position(is_addressed) else {
            return;
        };
        match (self.lags.followers[at].stage, plan) {
            (Stage::Replaying { .. }, Plan::Wait) => self.end_lag_turn(at),
            (Stage::Waiting, Plan::Replay { messages }) if self.is_leader() => self.begin_replay(at, messages),
            (Stage::Waiting, Plan::Snapshot) if self.is_leader() => self.begin_snapshot(at),
            _ => {}
        }
    }

    fn begin_replay(&mut self, at: usize, messages: usize) {
        let follower = &mut self.lags.followers[at];
        follower.stage = Stage::Replaying { messages, probe: None };
        let (id, raft) = (follower.peer.id, &mut self.node.raft);
        let Some(progress) = raft.mut_prs().get_mut(id) else { return };
        // These messages were probably lost, and the crate would forget only one per heartbeat.
        if progress.state == ProgressState::Replicate && progress.ins.count() > messages {
            progress.become_probe();
        }
        progress.resume();
        raft.adjust_max_inflight_msgs(id, messages);
        raft.send_append(id);
    }

    fn begin_snapshot(&mut self, at: usize) {
        let (id, index) = (self.lags.followers[at].peer.id, self.applied.index);
        let Some(progress) = self.node.raft.prs().get(id) else {
            return;
        };
        let is_forced = !self.needs_snapshot(progress) && self.can_serve_rebuild();
        if self.node.store().receivers.is_empty() {
            self.drop_generated();
        }
        let since_tick = self.ticks;
        self.lags.followers[at].stage = Stage::Preparing {
            index,
            since_tick,
            is_forced,
        };
        self.node.mut_store().receivers.insert(id);
        if let Some(progress) = self.node.raft.mut_prs().get_mut(id).filter(|_| is_forced) {
            progress.pending_request_snapshot = index;
        }
        self.prompt_receiver(id);
    }

    /// Sends the new snapshot to the followers that have a turn.
    pub(super) fn send_generated(&mut self) {
        for at in 0..self.lags.followers.len() {
            if let Stage::Preparing { since_tick, .. } = &mut self.lags.followers[at].stage {
                *since_tick = self.ticks;
                self.prompt_receiver(self.lags.followers[at].peer.id);
            }
        }
    }

    /// Otherwise the crate asks for the snapshot only at the follower's next heartbeat response.
    fn prompt_receiver(&mut self, id: u64) {
        let is_leader = self.is_leader();
        if let Some(progress) = self.node.raft.mut_prs().get_mut(id).filter(|_| is_leader) {
            if progress.state == ProgressState::Replicate && progress.pending_request_snapshot != INVALID_INDEX {
                progress.become_probe();
            }
            progress.resume();
            self.node.raft.send_append(id);
        }
    }

    /// Returns false if the follower has no turn for this snapshot.
    pub(super) fn begin_sending(&mut self, to: u64, index: u64) -> bool {
        let mut followers = self.lags.followers.iter_mut();
        let follower = followers.find(|it| it.peer.id == to && matches!(it.stage, Stage::Preparing { .. }));
        let Some(follower) = follower else { return false };
        follower.stage = Stage::Sending { index };
        self.node.mut_store().receivers.remove(&to);
        true
    }

    /// Ends the turn of a snapshot. After `is_failure`, the next one is delayed.
    pub(super) fn end_sending(&mut self, to: u64, ok: bool, is_failure: bool) {
        let Some(at) = self.lags.followers.iter().position(|follower| follower.peer.id == to) else {
            return;
        };
        let pause_max = BACKOFF_ELECTIONS_MAX * self.election_ticks();
        let follower = &mut self.lags.followers[at];
        let Stage::Sending { index } = follower.stage else { return };
        if ok {
            (follower.snapshot_index, follower.stuck_ticks, follower.next_pause_ticks) = (index, 0, 0);
        } else if is_failure {
            follower.paused_until_tick = self.ticks + follower.next_pause_ticks;
            follower.next_pause_ticks = (2 * follower.next_pause_ticks).clamp(1, pause_max);
        }
        // Later events of this step may compact the log.
        follower.needs_snapshot = !ok;
        self.end_lag_turn(at);
    }

    fn end_lag_turn(&mut self, at: usize) {
        let id = self.lags.followers[at].peer.id;
        match std::mem::replace(&mut self.lags.followers[at].stage, Stage::Waiting) {
            Stage::Waiting => return,
            Stage::Replaying { .. } => self.node.raft.adjust_max_inflight_msgs(id, self.config.inflight_max as usize),
            Stage::Preparing { is_forced, .. } => {
                self.node.mut_store().receivers.remove(&id);
                if let Some(progress) = self.node.raft.mut_prs().get_mut(id).filter(|_| is_forced) {
                    progress.pending_request_snapshot = INVALID_INDEX;
                }
            }
            Stage::Sending { .. } => {}
        }
        self.lags.followers[at].ticket = self.lags.next_ticket();
    }

    /// Pauses a replay for as long as the follower says that its applier is behind. It would soon drop the entries.
    pub(super) fn on_backlog(&mut self, from: u64, is_backlogged: bool) {
        if let Some(Stage::Replaying { messages, .. }) = self.lagging(from).map(|follower| follower.stage) {
            let messages = if is_backlogged { 0 } else { messages };
            self.node.raft.adjust_max_inflight_msgs(from, messages);
        }
    }

    /// Returns false if only followers that wait for their turn need these entries.
    pub(super) fn is_fetch_due(&self, fetch: &Fetch) -> bool {
        let is_served = |id| match self.lagging(id) {
            Some(follower) => follower.stage != Stage::Waiting,
            None => !self.lags(id),
        };
        let mut followers = self.node.raft.prs().iter();
        followers.any(|(id, progress)| progress.next_idx == fetch.low && is_served(*id))
    }

    /// Returns true for a large probe that repeats one of the last election timeout. The crate takes each heartbeat response for
    /// a sign of its loss, but those overtake the acknowledgement of a slow disk.
    pub(super) fn is_repeated_probe(&mut self, message: &Message) -> bool {
        if message.msg_type != MessageType::MsgAppend || self.lags.followers.is_empty() {
            return false;
        }
        let progress = self.node.raft.prs().get(message.to);
        let is_large_probe = progress.is_some_and(|progress| progress.state == ProgressState::Probe)
            && message.entries.iter().map(|entry| entry.data.len()).sum::<usize>() >= LARGE_PROBE_BYTES;
        let (ticks, pause) = (self.ticks, self.election_ticks());
        let follower = self.lags.followers.iter_mut().find(|follower| follower.peer.id == message.to);
        let Some(Stage::Replaying { probe, .. }) = follower.map(|it| &mut it.stage).filter(|_| is_large_probe) else {
            return false;
        };
        let is_repeated = probe.is_some_and(|(index, tick)| index == message.index && ticks < tick + pause);
        if !is_repeated {
            *probe = Some((message.index, ticks));
        }
        is_repeated
    }

    fn lagging(&self, id: u64) -> Option<&Follower> {
        self.lags.followers.iter().find(|follower| follower.peer.id == id)
    }

    fn is_stuck(&self, follower: &Follower) -> bool {
        follower.stuck_ticks >= STUCK_ELECTIONS * self.election_ticks()
    }
}

impl Lags {
    fn next_ticket(&mut self) -> u64 {
        (self.last_ticket, self.is_changed) = (self.last_ticket + 1, true);
        self.last_ticket
    }
}

impl Follower {
    fn new(peer: metapb::Peer, ticket: u64) -> Follower {
        Follower {
            peer,
            ticket,
            stage: Stage::Waiting,
            is_ready: false,
            needs_snapshot: false,
            snapshot_index: 0,
            position: 0,
            stuck_ticks: 0,
            paused_until_tick: 0,
            next_pause_ticks: 0,
        }
    }
}

/// Returns the last entry that a follower has, or that it may have while the leader probes it.
fn position_of(progress: &Progress) -> u64 {
    match progress.state {
        ProgressState::Replicate => progress.matched,
        ProgressState::Probe => progress.next_idx.saturating_sub(1),
        ProgressState::Snapshot => progress.pending_snapshot,
    }
}
