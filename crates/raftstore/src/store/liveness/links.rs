//! The state of the directed links between this store and the others, and which stores reach PD.
//!
//! # Rules
//!
//! - The *inbound* link from a store is broken if no heartbeat has arrived for an election timeout. Heartbeats to it then say so.
//! - The *outbound* link is broken if the other store's heartbeats have said so for an election timeout.
//! - A store is unreachable if either link is broken, because Raft needs both.
//! - A store that shares no region with this one is a *guest* while it sends heartbeats, and gets replies. It may be sending this
//!   store its first replica, and would otherwise report a broken link until that has arrived. Replies get no replies.
//! - A store that reaches no member of PD gets no timestamps, so it leaves its leaderships to one that does. It first waits for
//!   [`PD_ADVANTAGE`], because all stores notice an outage of PD, and its end, at slightly different times.
//!
//! # Example
//!
//! A firewall closes store 3's port at 0 s. From 1 s on, its heartbeats say that it hears nobody. At 2 s, stores 1 and 2 count it as
//! unreachable, and all three report the links 1 → 3 and 2 → 3 to PD.

use std::time::Duration;

use base::{MonoTime, StoreId};
use proto::pdpb::StoreLink;
use raft::eraftpb::MessageType;

use super::{StoreLiveness, message};
use crate::RaftMessage;

/// How long another store must have reached PD while this one has not.
const PD_ADVANTAGE: Duration = Duration::from_secs(5);
/// Further guests get no replies.
const GUESTS_MAX: usize = 1024;
/// The `kind` of a heartbeat to a guest.
const REPLY: u32 = MessageType::MsgHeartbeatResponse as u32;

/// What another store's heartbeats have shown.
pub(super) struct Link {
    /// When the last one arrived, or when the store was discovered.
    heard: MonoTime,
    /// Since when they say that the store misses ours.
    missed_since: Option<MonoTime>,
    /// Since when they say that the store reaches PD.
    has_pd_since: Option<MonoTime>,
}

impl Link {
    pub fn new(now: MonoTime) -> Link {
        Link {
            heard: now,
            missed_since: None,
            has_pd_since: Some(now),
        }
    }

    pub fn on_beat(&mut self, beat: &RaftMessage, now: MonoTime, timeout: Duration) {
        if self.is_silent(now, timeout) {
            *self = Link::new(now);
        }
        self.heard = now;
        self.missed_since = self.missed_since.or(Some(now)).filter(|_| beat.misses_beats);
        self.has_pd_since = self.has_pd_since.or(Some(now)).filter(|_| !beat.lacks_pd);
    }

    /// This store has sent no heartbeats, so the link is not why they were missed.
    pub fn forget_missed(&mut self) {
        self.missed_since = None;
    }

    pub fn is_silent(&self, now: MonoTime, timeout: Duration) -> bool {
        now.since(self.heard) >= timeout
    }

    /// Returns the time since both directions were last known to work.
    pub fn doubt(&self, now: MonoTime) -> Duration {
        now.since(self.missed_since.unwrap_or(self.heard))
    }
}

impl StoreLiveness {
    /// Returns the links as of the last tick.
    pub fn links(&self) -> Vec<StoreLink> {
        let report = |(store, link): (&StoreId, &Link)| {
            let is_inbound_broken = link.is_silent(self.ticked, self.timeout);
            StoreLink {
                store_id: store.0,
                is_inbound_broken,
                is_outbound_broken: !is_inbound_broken && link.doubt(self.ticked) >= self.timeout,
            }
        };
        self.neighbours.iter().chain(&self.guests).map(report).collect()
    }

    /// Sets whether this store reaches PD through no member.
    pub fn set_lacks_pd(&mut self, lacks_pd: bool) {
        self.lacks_pd_since = self.lacks_pd_since.or(Some(self.ticked)).filter(|_| lacks_pd);
    }

    /// Whether `store` counts as cut off from PD. While this store is, so is every store without a lasting advantage.
    pub(super) fn lacks_pd(&self, store: StoreId) -> bool {
        match (self.lacks_pd_since, self.neighbours.get(&store).map(|link| link.has_pd_since)) {
            (Some(lost), Some(Some(since))) => self.ticked.since(lost.max(since)) < PD_ADVANTAGE,
            (Some(_), _) | (None, Some(None)) => true,
            (None, _) => false,
        }
    }

    pub(super) fn on_guest_beat(&mut self, store: StoreId, beat: &RaftMessage, now: MonoTime) {
        let has_room = self.guests.len() < GUESTS_MAX || self.guests.contains_key(&store);
        if beat.kind != REPLY && has_room {
            self.guests
                .entry(store)
                .or_insert_with(|| Link::new(now))
                .on_beat(beat, now, self.timeout);
        }
    }

    /// Forgets the guests that have left, or that now share a region with this store.
    pub(super) fn expire_guests(&mut self, now: MonoTime) {
        self.guests
            .retain(|store, link| !link.is_silent(now, self.timeout) && !self.neighbours.contains_key(store));
    }

    pub(super) fn replies_to_guests(&self) -> impl Iterator<Item = RaftMessage> {
        self.guests.keys().map(|guest| RaftMessage {
            kind: REPLY,
            ..message(self.me, *guest, self.space(self.me))
        })
    }
}

#[cfg(test)]
mod tests;
