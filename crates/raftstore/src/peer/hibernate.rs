//! Hibernation: an idle region stops ticking and sending heartbeats.
//!
//! # Problem
//!
//! A store holds thousands of regions, and most are idle. Their ticks and heartbeats would dominate its CPU and network use.
//!
//! # Rule
//!
//! A leader that has been idle for `raft.hibernate-after`, and whose followers all have its whole log, stops ticking and asks
//! them to hibernate. A follower that has applied that log hibernates immediately and agrees. The leader hibernates when all have
//! agreed. Otherwise it resumes after a third of an election timeout.
//!
//! A peer wakes on a request, on a Raft message, or when a store with a peer of the region becomes unreachable
//! ([`crate::liveness`]). A leader that wakes sends heartbeats, which wake the followers. A follower that wakes and finds no
//! leader campaigns, which wakes the leader. A learner cannot campaign, so it sends a membership query instead.
//!
//! # Why this is safe
//!
//! Only the leader's lease depends on time. Hibernation never lets a follower vote or campaign while that lease is valid:
//!
//! - The lease expires by the clock, whether or not the leader hibernates.
//! - A hibernated follower stops its election timer and still knows its leader, so it grants no vote. After waking, it waits a
//!   full election timeout.
//! - A follower skips that wait only if it has hibernated for an election timeout and the leader's store is unreachable. Any
//!   heartbeat or append would have woken it, so every lease that it supported has expired.
//!
//! # Example
//!
//! Peer 1 leads, and peers 1, 2 and 3 hibernate. Store 1 crashes. One election timeout later, stores 2 and 3 have received no
//! store heartbeat from it and wake their peers. These count the timeout as elapsed, and campaign within another half timeout.

use std::collections::BTreeSet;

use base::{MonoTime, StoreId};
use proto::ferrite_raft::Hibernate;
use proto::metapb::{self, PeerRole};
use raft::StateRole;

use super::{Effects, Event, Peer};
use crate::size::Limits;
use crate::{RaftMessage, message, region};

#[derive(Default)]
enum State {
    #[default]
    Awake,
    /// The leader has asked its followers to hibernate. `agreed` holds the IDs of those that have responded.
    Requested {
        agreed: BTreeSet<u64>,
        ticks: u32,
    },
    Hibernating,
}

#[derive(Default)]
pub(super) struct Hibernation {
    state: State,
    /// The number of ticks for which the leader has been idle.
    idle_ticks: u32,
    /// The time of the last state change.
    since: MonoTime,
}

impl Peer {
    /// Returns true if the peer needs no ticks. [`Effects::hibernates`] reports each change.
    pub fn is_hibernating(&self) -> bool {
        matches!(self.hibernation.state, State::Hibernating)
    }

    fn is_awake(&self) -> bool {
        matches!(self.hibernation.state, State::Awake)
    }

    /// Wakes the peer and resets its idle count if the event requires that.
    pub(super) fn wake_for(&mut self, now: MonoTime, event: &Event, fx: &mut Effects) {
        if self.should_wake(event) {
            self.hibernation.idle_ticks = 0;
            self.wake(now, fx);
        }
    }

    fn should_wake(&self, event: &Event) -> bool {
        match event {
            Event::Tick | Event::HibernatedTick | Event::Report | Event::StoreUnreachable(_) | Event::Durable { .. } => false,
            Event::Raft(message) if message.hibernate.is_some() => false,
            Event::Raft(message) if message.asks_membership => self.is_leader(),
            Event::Raft(message) => !(self.is_leader() && message::is_follower_response(message)),
            Event::Read { at: Some(index), .. } => *index > self.applied.index,
            Event::Read { ctx, .. } => self.is_leader() || ctx.replica_read,
            Event::Write { .. }
            | Event::Ingest { .. }
            | Event::ConfChange { .. }
            | Event::Split { .. }
            | Event::Merge { .. }
            | Event::Digest { .. }
            | Event::TransferLeader { .. } => self.is_leader(),
            _ => true,
        }
    }

    pub(super) fn wake(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.is_awake() {
            return;
        }
        if self.is_hibernating() {
            fx.hibernates = Some(false);
        }
        self.hibernation = Hibernation {
            since: now,
            ..Hibernation::default()
        };
        self.node.raft.election_elapsed = 0;
        if self.is_leader() {
            // Followers sent nothing during hibernation, so treat them as active now.
            self.remotes.last_contact.values_mut().for_each(|contact| *contact = now);
            for (_, progress) in self.node.raft.mut_prs().iter_mut() {
                progress.recent_active = true;
            }
        }
    }

    fn change_state(&mut self, now: MonoTime, state: State) {
        self.hibernation = Hibernation {
            state,
            idle_ticks: 0,
            since: now,
        };
    }

    fn hibernate(&mut self, now: MonoTime, fx: &mut Effects) {
        if !self.is_hibernating() {
            fx.hibernates = Some(true);
            self.change_state(now, State::Hibernating);
        }
        // Every replica has the whole log, so no cached entry is needed.
        self.node.mut_store().evict(self.applied.index, u64::MAX, 0);
        self.compact_hibernated(fx);
    }

    /// Advances the hibernation state by one tick. Returns true if the rest of the peer should process the tick.
    pub(super) fn tick_hibernation(&mut self, now: MonoTime, fx: &mut Effects) -> bool {
        match &mut self.hibernation.state {
            State::Hibernating => return false,
            State::Requested { ticks, .. } => {
                *ticks += 1;
                // Resume well before the election timeout, or the followers that stayed awake would campaign.
                if *ticks <= self.config.election_ticks / 3 {
                    return false;
                }
                self.wake(now, fx);
            }
            State::Awake => {}
        }
        let after = self.hibernates_after();
        if after == 0 || !self.may_hibernate(now) {
            self.hibernation.idle_ticks = 0;
            return true;
        }
        self.hibernation.idle_ticks += 1;
        if self.hibernation.idle_ticks <= after {
            return true;
        }
        self.ask_to_hibernate(now, fx);
        false
    }

    /// Returns the idle time before hibernation in ticks. Zero disables hibernation.
    fn hibernates_after(&self) -> u32 {
        let ticks = self
            .config
            .hibernate_after
            .0
            .as_nanos()
            .div_ceil(self.config.tick.0.as_nanos());
        ticks.try_into().unwrap_or(u32::MAX)
    }

    fn ask_to_hibernate(&mut self, now: MonoTime, fx: &mut Effects) {
        let followers: Vec<_> = self.followers().copied().collect();
        if followers.is_empty() {
            return self.hibernate(now, fx);
        }
        let state = State::Requested {
            agreed: BTreeSet::new(),
            ticks: 0,
        };
        self.change_state(now, state);
        fx.send
            .extend(followers.into_iter().map(|to| self.hibernate_message(to, false)));
    }

    fn followers(&self) -> impl Iterator<Item = &metapb::Peer> {
        self.region.peers.iter().filter(|peer| peer.id != self.me.id)
    }

    fn hibernate_message(&self, to: metapb::Peer, agreed: bool) -> RaftMessage {
        RaftMessage {
            region_id: self.region.id,
            from: Some(self.me),
            to: Some(to),
            epoch: self.region.region_epoch,
            term: self.term(),
            index: self.last_index(),
            hibernate: Some(Hibernate { agreed }),
            ..RaftMessage::default()
        }
    }

    /// Returns true if this leader has no work that needs ticks and every follower is up to date.
    fn may_hibernate(&self, now: MonoTime) -> bool {
        let last = self.last_index();
        // The crate clears `recent_active` at each quorum check, so use our own contact times.
        let timeout = self.config.election_timeout();
        let is_caught_up = |peer: &metapb::Peer| {
            let progress = self.node.raft.prs().get(peer.id);
            progress.is_some_and(|progress| progress.matched == last) && self.silence(now, peer.id) < timeout
        };
        // A leader that was demoted to learner would not campaign after a restart, so nothing would wake the followers.
        let votes = region::peer_of(&self.region, self.peer_id()).is_some_and(|me| me.role() == PeerRole::Voter);
        self.is_leader()
            && votes
            && self.is_published
            && self.has_settled()
            && self.node.raft.lead_transferee.is_none()
            && !self.snapshots.is_generating
            && self.merge.probe.is_none()
            && self.reporting.retry_after.is_none()
            && self.reporting.unhealthy.is_empty()
            && self.unhealthy(now).next().is_none()
            && self.size.is_settled(&Limits::of(&self.config))
            && !self.needs_compaction()
            && self
                .region
                .peers
                .iter()
                .all(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::Learner))
            && self.followers().all(is_caught_up)
    }

    /// Returns true if the whole log is durable and applied, and no request is pending.
    pub(super) fn has_settled(&self) -> bool {
        let last = self.last_index();
        self.applied.index == last
            && self.committed_index() == last
            && self.writes.pending.is_empty()
            && self.proposals.pending.is_empty()
            && self.reads.is_empty()
            && self.merge.prepared.is_none()
            && self.snapshots.incoming.is_none()
            && !self.needs_rebuild()
    }

    /// Handles a leader's request to hibernate, or a follower's agreement.
    pub(super) fn on_hibernate(&mut self, now: MonoTime, message: &RaftMessage, agreed: bool, fx: &mut Effects) {
        let Some(from) = message.from else { return };
        if (message.term, message.index) != (self.term(), self.last_index()) {
            return;
        }
        if !agreed {
            let follows = self.node.raft.state == StateRole::Follower && self.node.raft.leader_id == from.id;
            if follows && self.is_initialized() && self.has_settled() {
                self.hibernate(now, fx);
                fx.send.push(self.hibernate_message(from, true));
            }
            return;
        }
        let State::Requested { agreed, .. } = &mut self.hibernation.state else {
            return;
        };
        agreed.insert(from.id);
        let agreed = agreed.clone();
        if self.followers().all(|peer| agreed.contains(&peer.id)) {
            self.hibernate(now, fx);
        }
    }

    /// Wakes the peer if `store`, which has been unreachable for an election timeout, holds a replica of the region.
    pub(super) fn on_store_unreachable(&mut self, now: MonoTime, store: StoreId, fx: &mut Effects) {
        if self.is_awake() || region::peer_on(&self.region, store).is_none() {
            return;
        }
        let timeout = self.config.election_ticks;
        let has_waited = self.is_hibernating() && now.since(self.hibernation.since) >= self.config.election_timeout();
        let is_leader_store = self.leader().is_some_and(|leader| leader.store_id == store.0);
        self.wake(now, fx);
        if has_waited && is_leader_store && !self.is_leader() {
            // The leader has sent nothing for a whole election timeout, so count that timeout as elapsed.
            self.node.raft.election_elapsed = timeout as usize;
            self.election.backdate_leader_contact(self.ticks, u64::from(timeout));
        }
    }

    /// Does the periodic work of a hibernated peer. A leader reports to PD, and a follower checks that it is still a member.
    pub(super) fn on_hibernated_tick(&mut self, now: MonoTime, fx: &mut Effects) {
        if !self.is_hibernating() {
            return;
        }
        if self.is_leader() {
            return self.report(now, fx);
        }
        let question = |leader| RaftMessage {
            asks_membership: true,
            ..self.hibernate_message(leader, true)
        };
        fx.send.extend(self.leader().map(question));
    }
}
