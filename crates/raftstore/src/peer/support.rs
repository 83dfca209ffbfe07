//! A follower *supports* its leader for as long as the [session](crate::session) between their stores lasts (RFC 32).
//!
//! # Problem
//!
//! A heartbeat tells a follower not to campaign, and its response gives the leader a lease. With thousands of regions, two stores
//! would say the same thing to each other thousands of times.
//!
//! # Rules
//!
//! - The leader names the session in its heartbeats, and the follower repeats that in its responses.
//! - Such a follower neither votes nor campaigns until the session has ended, and its last store heartbeat is an election timeout
//!   old, less one tick. A leader transfer is exempt, and a leader of a later term releases the follower.
//! - The leader's lease counts from the last store heartbeat that the supporters of a quorum have echoed.
//! - A peer that leaves its role in any other way ends the session. So does a follower that waits in vain for its leader. All
//!   awake regions of the two stores then use their own heartbeats, until the next session.
//! - Support and the lease continue during hibernation. A hibernated region asks for new support only when a request wakes it.
//! - A supporter that gets a pre-vote request asks its leader for a heartbeat, and waits half an election timeout for it.
//!
//! # Why this is safe
//!
//! An echoed heartbeat was sent before the last one of its session arrived, and a lease is at least two ticks shorter than an
//! election timeout. So a lease ends before any of its supporters votes, and every electing majority includes one of them or the
//! leader. A restart ends the store's sessions, and its peers withhold their votes for an election timeout.
//!
//! A leader revokes its lease before a transfer. Any other later leader was elected by a majority that can never again support
//! the old term, so the old lease is over for good, whatever the remaining followers do.
//!
//! # Example
//!
//! The leader's store sends a heartbeat at 0 ms, gets the echo, and is cut off. Its leases end at 800 ms. The other stores end the
//! session at 500 ms. Their followers count that silence towards their election timeouts, and vote from 900 ms on.

use std::sync::Arc;

use base::{MonoTime, PeerId, StoreId};
use proto::metapb::{self, PeerRole};
use raft::INVALID_ID;
use raft::eraftpb::MessageType;

use super::lease::Quorum;
use super::{Effects, Peer};
use crate::injected_bugs::{self, Bug};
use crate::session::{Session, Sessions};
use crate::{RaftMessage, message, region, timers};

/// An awake leader sends each supporter a message at least once in this many election timeouts.
pub(super) const CONTACT_ELECTIONS: u32 = 5;
/// The ticks for which the election of a leader transfer may last without ending any session.
const TRANSFER_TICKS: u32 = 3;

#[derive(Default)]
pub(super) struct Support {
    pub sessions: Option<Arc<Sessions>>,
    /// The term and the ID of the leader to which `given` and `asked` refer.
    leadership: (u64, u64),
    pub given: Option<Given>,
    pub asked: Vec<Asked>,
    /// The ticks for which `leadership` has been over.
    vacant_ticks: u32,
    /// A follower's election timer has started again, so the next tick must send heartbeats.
    pub owes_heartbeat: bool,
}

/// A follower's support for its leader.
pub(super) struct Given {
    session: Arc<Session>,
    /// The time of the leader's last own message.
    contact: MonoTime,
    /// Without another such message, an awake follower ends the session at this time.
    pub deadline: MonoTime,
}

/// A follower that this leader has asked for support.
pub(super) struct Asked {
    pub peer: u64,
    pub session: Arc<Session>,
    pub has_agreed: bool,
    /// The time of its last response, or `None` if it needs a heartbeat.
    pub responded: Option<MonoTime>,
}

impl Support {
    pub fn has_ended_session(&self) -> bool {
        self.used_sessions().any(|session| !session.is_open())
    }

    pub fn end_sessions(&self) {
        self.used_sessions().for_each(Session::end);
    }

    pub fn supporter(&self, peer: u64) -> Option<&Asked> {
        self.asked.iter().find(|asked| asked.peer == peer && asked.has_agreed)
    }

    fn used_sessions(&self) -> impl Iterator<Item = &Session> {
        let given = self.given.iter().map(|given| &*given.session);
        given.chain(self.asked.iter().map(|asked| &*asked.session))
    }
}

impl Peer {
    /// Call it before the first step.
    pub(crate) fn set_sessions(&mut self, sessions: Arc<Sessions>) {
        self.support.sessions = Some(sessions);
    }

    pub(super) fn sessions(&self) -> Option<&Sessions> {
        self.support.sessions.as_deref()
    }

    /// Returns true if this peer supports the leader that it follows.
    pub(super) fn supports_leader(&self) -> bool {
        self.support.given.is_some() && self.support.leadership == self.leadership()
    }

    /// Returns true if this leader forms a majority with the voters that support it.
    pub(super) fn has_supporting_quorum(&self) -> bool {
        let voters = || self.region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
        let supporters = voters().filter_map(|voter| self.support.supporter(voter.id));
        self.sessions().is_some() && supporters.count() >= voters().count() / 2
    }

    /// Lets go of the sessions that have ended, and resumes the timers for which they stood in.
    pub(super) fn release_ended_sessions(&mut self, now: MonoTime) {
        if let Some(given) = self.support.given.take_if(|given| !given.session.is_open()) {
            let (tick, timeout, heard) = (self.config.tick.0, self.config.election_timeout(), given.session.heard());
            let until = heard.max(given.contact) + (timeout - tick);
            self.timers.end_support(Some(until));
            if self.is_ticking() {
                // A longer silence was this store's own pause. The added tick is the one in which a store notices a stuck thread.
                let silence = now.since(heard).min(timeout / 2) + tick;
                self.count_as_silence(silence.min(now.since(given.contact)));
            }
        }
        self.timers.expire_support(now);

        let (raft, count) = (&mut self.node.raft, self.support.asked.len());
        for lost in self.support.asked.extract_if(.., |asked| !asked.session.is_open()) {
            if lost.has_agreed {
                timers::require_response(raft, lost.peer);
            }
        }
        // The lease keeps an ended session until it has a new one. What that session has confirmed stays true.
        self.support.owes_heartbeat |= self.support.asked.len() < count;
    }

    /// Ends the support for a leadership that is over. Call it after each event.
    pub(super) fn observe_leadership(&mut self) {
        let ((term, leader), support) = (self.leadership(), &mut self.support);
        if (term, leader) == support.leadership {
            return;
        }
        let is_later = term > support.leadership.0;
        // While a session is open, this peer votes only in a transfer.
        let is_transfer = is_later && self.node.raft.vote != INVALID_ID && support.vacant_ticks < TRANSFER_TICKS;
        if is_later && leader != INVALID_ID {
            support.given = None;
            self.timers.end_support(None);
            support.asked.clear();
        } else if !is_transfer {
            support.end_sessions();
        }
        if support.used_sessions().next().is_none() {
            (support.leadership, support.vacant_ticks) = ((term, leader), 0);
        }
    }

    /// Holds a follower's election timer back. Call it before that timer's tick.
    pub(super) fn tick_support(&mut self, now: MonoTime) {
        self.support.vacant_ticks += u32::from(self.support.leadership != self.leadership());
        if self.support.given.as_ref().is_some_and(|given| now >= given.deadline) {
            self.support.end_sessions();
        }
        let has_leader = self.supports_leader();
        self.timers.hold_for_support(&mut self.node.raft, self.ticks, has_leader);
    }

    /// Makes a leader send heartbeats, and a follower expect one.
    pub(super) fn require_contact(&mut self, now: MonoTime) {
        self.support.asked.iter_mut().for_each(|asked| asked.responded = None);
        let (soon, was_ticking) = (now + self.config.election_timeout() / 2, self.is_ticking());
        if let Some(given) = &mut self.support.given {
            given.deadline = if was_ticking { given.deadline.min(soon) } else { soon };
        }
    }

    /// Notes what a Raft message says about support.
    pub(super) fn note_support(&mut self, now: MonoTime, from: u64, message: &RaftMessage, fx: &mut Effects) {
        if message::is_vote_request(message.kind) && message.term > self.support.leadership.0 {
            self.require_contact(now);
            // The candidate may not reach the leader, which would stay quiet until this peer ends their session.
            let must_ask = message::asks_for_pre_vote(message.kind) && self.supports_leader();
            let leader = self.leader().filter(|leader| must_ask && leader.id != from);
            fx.send.extend(leader.map(|leader| self.membership_query_to(leader)));
        }
        if (message.term, self.me.id) == self.support.leadership
            && message::is_follower_response(message)
            && let Some(asked) = self.support.asked.iter_mut().find(|asked| asked.peer == from)
        {
            asked.responded = Some(now);
            if !asked.has_agreed && message.session_id == asked.session.id() {
                asked.has_agreed = true;
                self.update_lease_quorum();
            }
        }
    }

    /// Handles a message of the current leader and term, which asks for support unless `session_id` is zero.
    pub(super) fn on_leader_message(&mut self, now: MonoTime, store: StoreId, session_id: u64) {
        self.observe_leadership();
        let deadline = now + self.config.election_timeout() * (CONTACT_ELECTIONS + 2);
        if let Some(given) = &mut self.support.given {
            (given.contact, given.deadline) = (now, deadline);
        } else if session_id != 0 && self.is_initialized() && self.support.leadership == self.leadership() {
            let session = self.sessions().and_then(|sessions| sessions.with(store));
            self.support.given = session.filter(|session| session.id() == session_id).map(|session| Given {
                session,
                contact: now,
                deadline,
            });
            if self.support.given.is_some() {
                self.timers.begin_support();
            }
        }
    }

    /// Returns the `session_id` of an outgoing message.
    pub(super) fn session_id_for(&mut self, kind: MessageType, term: u64, to: metapb::Peer) -> Option<u64> {
        match kind {
            MessageType::MsgHeartbeatResponse if (term, to.id) == self.support.leadership => {
                self.support.given.as_ref().map(|given| given.session.id())
            }
            MessageType::MsgHeartbeat if self.is_leader() && (term, self.me.id) == self.support.leadership => {
                if let Some(asked) = self.support.asked.iter().find(|asked| asked.peer == to.id) {
                    return Some(asked.session.id());
                }
                region::peer_of(&self.region, PeerId(to.id))?;
                let session = self.sessions()?.with(StoreId(to.store_id))?;
                let id = session.id();
                self.support.asked.reserve_exact(1);
                self.support.asked.push(Asked {
                    peer: to.id,
                    session,
                    has_agreed: false,
                    responded: None,
                });
                Some(id)
            }
            _ => None,
        }
    }

    /// Ends the sessions of removed followers, which learn of their removal by campaigning.
    pub(super) fn dismiss_removed_supporters(&self) {
        let is_removed = |asked: &&Asked| region::peer_of(&self.region, PeerId(asked.peer)).is_none();
        self.support
            .asked
            .iter()
            .filter(is_removed)
            .for_each(|asked| asked.session.end());
    }

    /// Tells the lease which sessions extend it. None do in a joint configuration, which is brief.
    pub(super) fn update_lease_quorum(&mut self) {
        let voters = || self.region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
        let is_eligible = self.is_leader()
            && self.sessions().is_some()
            && !region::is_joint(&self.region)
            && voters().any(|voter| voter.id == self.me.id);
        let supporters = voters().filter_map(|voter| self.support.supporter(voter.id));
        let is_stretched = self.is_hibernating() && injected_bugs::on(Bug::LeaseUntilWake);
        let quorum = is_eligible.then(|| Quorum {
            sessions: supporters.map(|asked| asked.session.clone()).collect(),
            needed: (voters().count() / 2).saturating_sub(usize::from(injected_bugs::on(Bug::LeaseFromMinority))),
            span: self.config.lease.0 * if is_stretched { 1000 } else { 1 },
        });
        self.lease.set_quorum(quorum);
    }

    fn leadership(&self) -> (u64, u64) {
        (self.term(), self.node.raft.leader_id)
    }
}
