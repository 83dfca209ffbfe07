//! Hibernation: an idle region stops ticking and sending heartbeats.
//!
//! # Problem
//!
//! A store holds thousands of regions, and most are idle. Their ticks and heartbeats would dominate its CPU and network use. That
//! must not change when a store is down, because the others then have the most to do.
//!
//! # Rule
//!
//! A follower is *absent* if its store is unreachable ([`crate::store::liveness`]) and it does not respond. A leader that is
//! idle, whose other followers have its whole log, and that forms a quorum with them, stops ticking and asks them to hibernate. A
//! follower that has applied that log hibernates immediately and agrees. The leader hibernates when all that it asked have
//! agreed. Otherwise it resumes after a third of an election timeout, and waits twice as long before it asks again.
//!
//! The idle time is `raft.hibernate-after`. It is a few ticks if the store is busy, or if the peer has had no request since it
//! woke. Reads do not count while sessions extend the lease.
//!
//! A hibernated leader serves reads under its lease. Any other request or a Raft message wakes a peer. A leader that wakes sends
//! heartbeats, which wake the followers. A follower that wakes and finds no leader campaigns, which wakes the leader. A learner
//! cannot campaign, so it sends a membership query instead.
//!
//! A change of a store concerns many regions at once, so these peers queue for a turn ([`crate::store::pacer`]) before they wake:
//!
//! | Peer | Change | Purpose |
//! |---|---|---|
//! | Follower | The leader's store becomes unreachable | [Elect another leader](super::failover) |
//! | Leader | The reachable stores no longer form a quorum | Step down |
//! | Leader | A follower's store becomes reachable | Send the follower what it has missed |
//!
//! # Why this is safe
//!
//! Only the leader's lease depends on time. Hibernation never lets a follower vote or campaign while that lease is valid:
//!
//! - The lease expires by the clock, whether or not the leader hibernates.
//! - A hibernated follower stops its election timer and still knows its leader, so it grants no vote. After waking, it waits a
//!   full election timeout.
//! - A follower that has reason to think that its leader is gone counts the time since its timer stopped towards that timeout.
//!   Any heartbeat or append would have woken it, so it has acknowledged nothing in that time.
//! - A follower's [support](super::support) continues, and has its own rule for votes. That rule needs no ticks: the
//!   follower checks its session before it handles any event, and each read checks the leader's sessions against the clock.
//! - An absent follower is an ordinary Raft peer that gets no messages.
//!
//! # Why no replica is left behind
//!
//! - Every follower of a hibernated leader has agreed or is absent. The leader wakes when an absent follower's store returns.
//! - A store that does not have the region yet may send no store heartbeats. The leader therefore sends each absent follower a
//!   Raft heartbeat once per `raft.region-heartbeat`, and wakes if it responds.
//! - The leader continues to report absent followers to PD as pending or down. PD's operators wake it like any request.
//! - Hibernation does not compact the log while a follower is absent, so it costs that follower no snapshot.
//! - Merges and membership changes keep a region awake until they are complete.
//!
//! # Example
//!
//! Peer 1 leads, and peers 1, 2 and 3 hibernate. Store 1 crashes. One election timeout later, stores 2 and 3 have received no
//! store heartbeat from it, and their peers queue. Peer 2 gets its turn, counts the timeout as elapsed, and is elected. It
//! hibernates with peer 3. When store 1 returns, peer 2 wakes, sends peer 1 the first entry of its term, and all three hibernate.

use base::{MonoTime, StoreId};
use proto::ferrite_raft::Hibernate;
use proto::metapb::{self, PeerRole};
use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, StateRole};

use super::{Effects, Event, Peer};
use crate::data::size::Limits;
use crate::injected_bugs::{self, Bug};
use crate::peer::Activity;
use crate::{RaftMessage, message, region, timers};

/// The most hibernated ticks between two membership queries of a supporter.
const QUERY_ROUNDS_MAX: u32 = 32;

#[derive(Default)]
enum State {
    #[default]
    Awake,
    /// The leader has asked its followers to hibernate. `awaited` holds the IDs of those that have not agreed yet.
    Requested {
        awaited: Vec<u64>,
        ticks: u32,
        is_partial: bool,
    },
    /// If `is_partial`, a follower is absent, and may lack entries.
    Hibernating { is_partial: bool },
    /// The peer gets no ticks, and waits for its turn to wake.
    Queued,
}

/// The requests that a peer has had since it woke.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Requests {
    None,
    OnlyReads,
    #[default]
    Any,
}

#[derive(Default)]
pub(super) struct Hibernation {
    state: State,
    /// When the ticks stopped.
    since: MonoTime,
    /// The number of ticks for which the leader has been idle.
    idle_ticks: u32,
    requests: Requests,
    /// The consecutive requests to hibernate to which a follower did not agree.
    failures: u32,
    /// The hibernated ticks that a follower has had since its ticks stopped.
    rounds: u32,
}

impl Hibernation {
    /// Counts ticks that a quiet leader has skipped.
    pub fn skip(&mut self, ticks: u32) {
        self.idle_ticks = self.idle_ticks.saturating_add(ticks);
    }
}

impl Peer {
    /// Returns true if the peer has applied its whole log and needs no ticks. [`Effects::activity`] reports each change.
    pub fn is_hibernating(&self) -> bool {
        matches!(self.hibernation.state, State::Hibernating { .. })
    }

    /// Returns true if the peer gets ticks, and has not asked its followers to hibernate.
    pub(super) fn is_awake(&self) -> bool {
        matches!(self.hibernation.state, State::Awake)
    }

    /// Returns true if the peer gets ticks.
    pub(super) fn is_ticking(&self) -> bool {
        matches!(self.hibernation.state, State::Awake | State::Requested { .. })
    }

    /// Returns true if the peer hibernates and every replica has its whole log.
    pub(super) fn hibernates_with_all(&self) -> bool {
        matches!(self.hibernation.state, State::Hibernating { is_partial: false })
    }

    /// Wakes the peer and resets its idle count if the event requires that.
    pub(super) fn wake_for(&mut self, now: MonoTime, event: &Event, fx: &mut Effects) {
        if !self.should_wake(now, event) {
            return;
        }
        if let Event::Raft(message) = event
            && message::asks_for_pre_vote(message.kind)
        {
            self.before_pre_vote(now, message, fx);
        }
        self.hibernation.idle_ticks = 0;
        self.wake(now, fx);
        if is_request(event) {
            let request = match event {
                Event::Read { .. } => Requests::OnlyReads,
                _ => Requests::Any,
            };
            (self.hibernation.requests, self.hibernation.failures) = (self.hibernation.requests.max(request), 0);
            self.end_turn(fx);
            self.stay_awake();
        }
    }

    fn should_wake(&self, now: MonoTime, event: &Event) -> bool {
        match event {
            Event::Tick | Event::BusyTick | Event::HibernatedTick | Event::Turn | Event::Report | Event::Durable { .. } => false,
            Event::StoreUnreachable(_) | Event::StoreReachable(_) | Event::Wanted => false,
            Event::TrimLog | Event::LimitLog(_) | Event::CutLog(_) | Event::DiscardLog => false,
            // A write that only orders messages can complete after the peer has settled.
            Event::Persisted { .. } => !self.writes.pending.is_empty(),
            Event::Measured(measured) => measured.as_ref().is_some_and(|measured| !measured.cuts.is_empty()),
            Event::Shrunk { .. } => false,
            Event::Raft(message) if message.hibernate.is_some() => false,
            Event::Raft(message) if message.asks_membership => self.is_leader() || self.is_from_former_leader(message),
            Event::Raft(message) if self.is_leader() && message::is_follower_response(message) => {
                !self.is_ticking() && message.from.is_some_and(|from| self.remotes.is_unreachable(&from))
            }
            Event::Read { at: Some(index), .. } => *index > self.applied.index,
            Event::Read { ctx, .. } if ctx.allows_hibernation && self.is_awake() => false,
            Event::Read { .. } if !self.is_awake() && self.lease.end().holds(now) => false,
            Event::Read { ctx, .. } if ctx.replica_read => true,
            // A hibernated follower only names its leader. A queued one may have none.
            Event::Read { .. }
            | Event::Write { .. }
            | Event::Ingest { .. }
            | Event::Flashback { .. }
            | Event::FeedState { .. }
            | Event::ConfChange { .. }
            | Event::Split { .. }
            | Event::Merge { .. }
            | Event::Digest { .. }
            | Event::TransferLeader { .. } => self.is_leader() || !self.is_hibernating(),
            _ => true,
        }
    }

    /// A leader sends no membership query. One that has restarted in quarantine sends nothing else.
    fn is_from_former_leader(&self, query: &RaftMessage) -> bool {
        query.from.is_some_and(|from| from.id == self.node.raft.leader_id)
    }

    fn before_pre_vote(&mut self, now: MonoTime, request: &RaftMessage, fx: &mut Effects) {
        self.stay_awake_if_ahead_of(request);
        let Some(leader) = self.leader().filter(|_| self.is_hibernating() && !self.is_leader()) else {
            return;
        };
        if request.from.is_some_and(|from| from.id == leader.id) || self.has_lost_leader(now) {
            // The leader has restarted, stepped down or failed.
            self.hibernation.state = State::Queued;
        } else if !self.supports_leader() || request.term <= self.term() {
            // The candidate may not reach the leader, which must wake to keep this follower. Otherwise `note_support` asks it.
            fx.send.push(self.membership_query_to(leader));
        }
    }

    pub(super) fn wake(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.is_awake() {
            return;
        }
        self.require_contact(now);
        if !self.is_ticking() {
            fx.activity = Some(Activity::Awake);
            self.hibernation.requests = Requests::None;
        }
        let before = std::mem::take(&mut self.hibernation.state);
        (self.hibernation.idle_ticks, self.quiet.ticked) = (0, now);
        if self.is_leader() {
            timers::restart(&mut self.node.raft);
            self.update_lease_quorum();
            // Followers sent nothing during hibernation, so treat those on reachable stores as active now.
            self.remotes.assume_contact(now, &self.region);
            for peer in self.region.peers.iter().filter(|peer| !self.remotes.is_unreachable(peer)) {
                timers::excuse(&mut self.node.raft, peer.id);
            }
        } else if matches!(before, State::Queued) {
            self.count_as_silence(now.since(self.hibernation.since));
        } else {
            timers::restart(&mut self.node.raft);
        }
    }

    fn hibernate(&mut self, now: MonoTime, is_partial: bool, fx: &mut Effects) {
        self.stop_ticks(now, State::Hibernating { is_partial }, fx);
        fx.activity = Some(Activity::Hibernating);
        self.hibernation.failures = 0;
        self.reset_lag_marks();
        // An absent follower's entries are read from the log when it returns.
        self.node.mut_store().evict(self.applied.index, u64::MAX, 0);
        self.drop_generated();
        self.compact_hibernated(fx);
        self.maybe_scan(fx);
    }

    /// Makes the peer wait for a turn.
    pub(super) fn queue(&mut self, now: MonoTime, fx: &mut Effects) {
        self.stop_ticks(now, State::Queued, fx);
        fx.activity = Some(Activity::Queued);
    }

    fn stop_ticks(&mut self, now: MonoTime, state: State, fx: &mut Effects) {
        if self.is_ticking() {
            (self.hibernation.since, self.hibernation.rounds) = (now, 0);
        }
        self.hibernation.state = state;
        self.update_lease_quorum();
        self.end_turn(fx);
    }

    /// Advances the hibernation state by one tick. Returns true if the rest of the peer should process the tick.
    pub(super) fn tick_hibernation(&mut self, now: MonoTime, is_busy: bool, fx: &mut Effects) -> bool {
        match &mut self.hibernation.state {
            State::Hibernating { .. } | State::Queued => return false,
            State::Requested { ticks, .. } => {
                *ticks += 1;
                // Resume well before the election timeout, or the followers that stayed awake would campaign.
                if *ticks <= self.config.election_ticks / 3 {
                    return false;
                }
                self.hibernation.failures = self.hibernation.failures.saturating_add(1);
                self.wake(now, fx);
            }
            State::Awake => {}
        }
        if self.config.hibernate_after.0.is_zero() {
            return true;
        }
        if self.tick_turn(is_busy, fx) {
            self.queue(now, fx);
            return false;
        }
        if !self.may_hibernate(now) {
            self.hibernation.idle_ticks = 0;
            return true;
        }
        self.hibernation.idle_ticks = self.hibernation.idle_ticks.saturating_add(1);
        if u128::from(self.hibernation.idle_ticks) <= self.idle_ticks_max(is_busy) || self.owes_commit_index() {
            return true;
        }
        self.ask_to_hibernate(now, fx);
        false
    }

    /// Returns the ticks after which an idle leader tries to hibernate, unless hibernation is disabled.
    pub(super) fn ticks_until_hibernation(&self, is_busy: bool) -> Option<u32> {
        let left = (self.idle_ticks_max(is_busy) + 1).saturating_sub(u128::from(self.hibernation.idle_ticks));
        u32::try_from(left).ok().filter(|_| !self.config.hibernate_after.0.is_zero())
    }

    /// Returns the idle time before hibernation, in ticks.
    fn idle_ticks_max(&self, is_busy: bool) -> u128 {
        let config = &self.config;
        // Each time includes a round of heartbeats. Followers learn the commit index from it, and cannot agree without that.
        let configured = config.hibernate_after.0.as_nanos().div_ceil(config.tick.0.as_nanos());
        let configured = configured.max(u128::from(config.heartbeat_ticks));
        let is_unused = match self.hibernation.requests {
            Requests::None => true,
            Requests::OnlyReads => self.has_supporting_quorum(),
            Requests::Any => false,
        };
        let shortened = if is_unused {
            config.heartbeat_ticks
        } else if is_busy {
            config.heartbeat_ticks.max(config.election_ticks / 2)
        } else {
            return configured;
        };
        configured.min(u128::from(shortened) << self.hibernation.failures.min(u32::BITS))
    }

    fn ask_to_hibernate(&mut self, now: MonoTime, fx: &mut Effects) {
        let (absent, present): (Vec<metapb::Peer>, _) = self.other_peers().copied().partition(|peer| self.is_absent(now, peer));
        let is_partial = !absent.is_empty();
        if present.is_empty() {
            return self.hibernate(now, is_partial, fx);
        }
        let request = Hibernate {
            is_partial,
            ..Hibernate::default()
        };
        fx.send.extend(present.iter().map(|to| self.hibernate_message(*to, request)));
        self.hibernation.state = State::Requested {
            awaited: present.iter().map(|peer| peer.id).collect(),
            ticks: 0,
            is_partial,
        };
    }

    pub(super) fn other_peers(&self) -> impl Iterator<Item = &metapb::Peer> {
        self.region.peers.iter().filter(|peer| peer.id != self.me.id)
    }

    pub(super) fn is_absent(&self, now: MonoTime, peer: &metapb::Peer) -> bool {
        self.remotes.is_unreachable(peer)
            && self.silence(now, peer.id) >= self.config.election_timeout()
            && !injected_bugs::on(Bug::HibernationNeedsAll)
    }

    /// Returns true if this peer and the voters that are not absent form a majority. The configuration must not be joint.
    pub(super) fn has_present_quorum(&self, now: MonoTime) -> bool {
        let voters = || self.region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
        2 * voters().filter(|voter| !self.is_absent(now, voter)).count() > voters().count()
    }

    fn hibernate_message(&self, to: metapb::Peer, hibernate: Hibernate) -> RaftMessage {
        RaftMessage {
            region_id: self.region.id,
            from: Some(self.me),
            to: Some(to),
            epoch: self.region.region_epoch,
            term: self.term(),
            index: self.last_index(),
            hibernate: Some(hibernate),
            ..RaftMessage::default()
        }
    }

    /// Returns true if this leader has no work that needs ticks, and every follower is up to date or absent.
    fn may_hibernate(&self, now: MonoTime) -> bool {
        let last = self.last_index();
        // The crate clears `recent_active` at each quorum check, so use our own contact times.
        let timeout = self.config.election_timeout();
        let needs_nothing = |peer: &metapb::Peer| {
            self.node.raft.prs().get(peer.id).is_some_and(|progress| {
                if self.is_absent(now, peer) {
                    progress.state != ProgressState::Snapshot
                } else {
                    let is_reported = self.reporting.unhealthy.iter().any(|unhealthy| unhealthy.peer == peer.id);
                    progress.matched == last && self.silence(now, peer.id) < timeout && !is_reported
                }
            })
        };
        // A leader that was demoted to learner would not campaign after a restart, so nothing would wake the followers.
        let votes = region::peer_of(&self.region, self.peer_id()).is_some_and(|me| me.role() == PeerRole::Voter);
        self.is_leader()
            && votes
            && self.is_published
            && self.has_settled()
            && !self.is_transferring()
            && !self.snapshots.is_generating
            && self.merge.probe.is_none()
            && self.reporting.retry_after.is_none()
            && self.has_reported_health(now)
            && !self.size.may_need_split(&Limits::of(&self.config))
            && !self.needs_compaction()
            && !region::is_joint(&self.region)
            && self.other_peers().all(needs_nothing)
            && self.has_present_quorum(now)
    }

    /// Returns true if the whole log is durable and applied, and no request is pending.
    pub(super) fn has_settled(&self) -> bool {
        let last = self.last_index();
        self.applied.index == last && self.committed_index() == last && self.has_no_pending_work()
    }

    pub(super) fn has_no_pending_work(&self) -> bool {
        self.writes.pending.is_empty()
            && self.proposals.pending.is_empty()
            && self.reads.is_empty()
            && self.merge.prepared.is_none()
            && self.snapshots.incoming.is_none()
            && !self.needs_rebuild()
    }

    /// Handles a leader's request to hibernate, or a follower's agreement.
    pub(super) fn on_hibernate(&mut self, now: MonoTime, message: &RaftMessage, hibernate: Hibernate, fx: &mut Effects) {
        let Some(from) = message.from else { return };
        if (message.term, message.index) != (self.term(), self.last_index()) {
            return;
        }
        if hibernate.agreed {
            return self.on_agreement(now, from, fx);
        }
        let follows = self.node.raft.state == StateRole::Follower && self.node.raft.leader_id == from.id;
        // Without store heartbeats from the leader's store, this peer would not notice its failure.
        if follows && self.is_initialized() && self.has_settled() && !self.remotes.is_unreachable(&from) {
            self.hibernate(now, hibernate.is_partial, fx);
            fx.send.push(self.hibernate_message(from, AGREEMENT));
        }
    }

    fn on_agreement(&mut self, now: MonoTime, from: metapb::Peer, fx: &mut Effects) {
        let State::Requested { awaited, is_partial, .. } = &mut self.hibernation.state else {
            return;
        };
        awaited.retain(|id| *id != from.id);
        if awaited.is_empty() {
            let is_partial = *is_partial;
            self.hibernate(now, is_partial, fx);
        }
    }

    pub(super) fn on_store_unreachable(&mut self, now: MonoTime, store: StoreId, fx: &mut Effects) {
        let Some(peer) = region::peer_on(&self.region, store).copied() else {
            return;
        };
        // Only an awake leader knows better when the peer was last alive.
        let is_watching = self.is_leader() && self.is_ticking();
        let last_alive = MonoTime(now.0.saturating_sub(self.config.election_timeout().as_nanos() as u64));
        self.remotes.on_unreachable(&peer, last_alive, is_watching);
        match &self.hibernation.state {
            State::Awake | State::Queued => {}
            State::Requested { .. } => self.wake(now, fx),
            State::Hibernating { .. } if self.is_leader() => {
                if !self.has_present_quorum(now) || injected_bugs::on(Bug::HibernationNeedsAll) {
                    self.queue(now, fx);
                } else if !self.has_reported_health(now) {
                    self.report(now, fx);
                }
            }
            State::Hibernating { .. } if self.node.raft.leader_id == peer.id => self.on_leader_unreachable(now, fx),
            State::Hibernating { .. } => {}
        }
    }

    pub(super) fn on_store_reachable(&mut self, now: MonoTime, store: StoreId, fx: &mut Effects) {
        if !self.remotes.on_reachable(store) || !self.is_leader() || region::peer_on(&self.region, store).is_none() {
            return;
        }
        match self.hibernation.state {
            State::Awake | State::Queued => {}
            State::Requested { .. } => self.wake(now, fx),
            State::Hibernating { .. } => self.queue(now, fx),
        }
    }

    /// Does the periodic work of a peer without ticks. A leader reports to PD and probes its absent followers. A follower checks
    /// that it is still a member.
    pub(super) fn on_hibernated_tick(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.is_ticking() {
            return;
        }
        if self.is_leader() {
            self.report(now, fx);
            self.maybe_scan(fx);
            return self.probe_absent_followers(now);
        }
        // A leader that removes a supporter ends their session. The query is then needed only after a missed leader transfer.
        self.hibernation.rounds = self.hibernation.rounds.wrapping_add(1);
        let rounds = self.hibernation.rounds;
        if self.supports_leader() && !rounds.is_power_of_two() && !rounds.is_multiple_of(QUERY_ROUNDS_MAX) {
            return;
        }
        let question = |leader| RaftMessage {
            asks_membership: true,
            ..self.hibernate_message(leader, AGREEMENT)
        };
        fx.send.extend(self.leader().map(question));
    }

    /// Sends a heartbeat to the absent followers only. The crate can only broadcast one, which would wake the others.
    fn probe_absent_followers(&mut self, now: MonoTime) {
        let heartbeat = |to: &metapb::Peer| Message {
            msg_type: MessageType::MsgHeartbeat,
            from: self.me.id,
            to: to.id,
            term: self.term(),
            commit: self.matched(to.id).min(self.committed_index()),
            ..Message::default()
        };
        let absent = self.other_peers().filter(|peer| self.is_absent(now, peer));
        let heartbeats: Vec<_> = absent.map(heartbeat).collect();
        self.node.raft.msgs.extend(heartbeats);
    }
}

const AGREEMENT: Hibernate = Hibernate {
    agreed: true,
    is_partial: false,
    supports_partial: true,
};

/// Returns true if a client or an administrator waits for the region.
fn is_request(event: &Event) -> bool {
    matches!(
        event,
        Event::Read { .. }
            | Event::Write { .. }
            | Event::Ingest { .. }
            | Event::Flashback { .. }
            | Event::FeedState { .. }
            | Event::ConfChange { .. }
            | Event::Split { .. }
            | Event::Merge { .. }
            | Event::Digest { .. }
            | Event::UnsafeRecovery { .. }
            | Event::Campaign
            | Event::Lead
    )
}
