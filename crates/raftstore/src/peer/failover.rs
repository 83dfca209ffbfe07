//! Decides which follower replaces the failed leader of a hibernated region, and when.
//!
//! # Problem
//!
//! A failed store leaves thousands of hibernated regions without a leader, and clients wait for a few of them. With Raft's random
//! timers alone, every follower would spend a [turn](crate::store::pacer) on each region, mostly waiting for its timer.
//!
//! # Rules
//!
//! - A follower has *lost* its leader if no session with the leader's store has been renewed for longer than any lease lasts.
//! - The region's ID picks one of the other voters as the *successor*. A successor that has lost its leader goes first in its
//!   store's queue, and campaigns as soon as it wakes. The other followers keep their random timers, in case it cannot.
//! - A region is *wanted* if a client has sent a request to a follower, or has asked PD for the leader. Its follower then wakes
//!   without a turn, and wakes the successor with a membership query. A request just before the loss counts too.
//!
//! # Why this is safe
//!
//! The successor skips only the random part of its timeout, and [`crate::timers`] still decides whether it may campaign. Followers
//! that disagree about the successor hold an ordinary election.
//!
//! # Example
//!
//! Store 1 crashes at 0 ms. A client tries peer 2 at 300 ms, and is referred back to store 1. At 1,000 ms, stores 2 and 3 queue
//! 10,000 followers each, but peer 2 wakes and sends a query to the successor, peer 3. That peer leads two round trips later.

use base::{MonoTime, StoreId};
use proto::metapb::{self, PeerRole};

use super::{Effects, Event, Peer};

/// A region stays wanted for this many election timeouts. A client that still waits has asked again by then.
const WANTED_ELECTIONS: u32 = 2;

#[derive(Default)]
pub(super) struct Failover {
    wanted_until: MonoTime,
}

impl Peer {
    /// Starts the election of a wanted region. Call it before the event can wake the peer.
    pub(super) fn maybe_fail_over_for(&mut self, now: MonoTime, event: &Event, fx: &mut Effects) {
        if self.is_ticking() || self.is_leader() {
            return;
        }
        let is_wanted = match event {
            Event::Write { .. } | Event::Read { at: None, .. } | Event::Wanted => true,
            Event::Raft(message) => message.asks_membership && message.hibernate.is_none() && self.is_successor(),
            _ => false,
        };
        if !is_wanted {
            return;
        }
        self.failover.wanted_until = now + self.config.election_timeout() * WANTED_ELECTIONS;
        if self.has_lost_leader(now) || !self.is_hibernating() {
            self.fail_over(now, fx);
        }
    }

    /// Queues a hibernated follower whose leader's store has become unreachable, unless the region is wanted.
    pub(super) fn on_leader_unreachable(&mut self, now: MonoTime, fx: &mut Effects) {
        if now < self.failover.wanted_until {
            return self.fail_over(now, fx);
        }
        self.queue(now, fx);
        fx.goes_first = self.is_successor();
    }

    /// Call it when a queued peer has woken.
    pub(super) fn maybe_campaign_as_successor(&mut self, now: MonoTime) {
        if self.is_successor() && self.has_lost_leader(now) && self.timers.has_expired(&self.node.raft, self.ticks) {
            self.on_campaign();
        }
    }

    /// Always false without sessions. The followers then notice a failure at different times, and need their timers.
    pub(super) fn has_lost_leader(&self, now: MonoTime) -> bool {
        let heard = self
            .leader()
            .and_then(|leader| self.sessions()?.heard_from(StoreId(leader.store_id)));
        heard.is_some_and(|heard| now.since(heard) >= self.config.election_timeout() - self.config.tick.0)
    }

    fn fail_over(&mut self, now: MonoTime, fx: &mut Effects) {
        // A peer that wakes from the queue counts the time since its last tick towards its election timeout.
        self.queue(now, fx);
        self.wake(now, fx);
        self.stay_awake();
        match self.successor().filter(|successor| successor.id != self.me.id) {
            Some(successor) => fx.send.push(self.membership_query_to(successor)),
            None => self.maybe_campaign_as_successor(now),
        }
    }

    fn is_successor(&self) -> bool {
        self.successor().is_some_and(|successor| successor.id == self.me.id)
    }

    fn successor(&self) -> Option<metapb::Peer> {
        let leader = self.leader()?;
        let may_lead =
            |peer: &&metapb::Peer| peer.id != leader.id && peer.role() == PeerRole::Voter && !self.remotes.is_unreachable(peer);
        let candidates = || self.region.peers.iter().filter(may_lead);
        // Region IDs often have a constant stride, which only the top bits of this hash spread evenly.
        let fraction = self.region.id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> u32::BITS;
        let position = (fraction * candidates().count() as u64) >> u32::BITS;
        candidates().nth(position as usize).copied()
    }
}
