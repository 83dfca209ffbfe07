//! Sessions between stores, which let one store heartbeat stand in for the heartbeats of many regions (RFC 32).
//!
//! # Rules
//!
//! Each store draws a random *nonce* for each neighbour. Its heartbeats carry that nonce and the time, and echo the last nonce and
//! time that it has received. A store opens a `Session` when its nonce comes back. The two nonces identify the session.
//!
//! Either store, and any of its peers, may end a session at any time and without a message. The store then draws another nonce,
//! from which its neighbour learns of the end. Half an election timeout without a heartbeat ends a session too.
//!
//! # Guarantee
//!
//! One store's `Session::confirmed` is never later, in real time, than the other's `Session::heard` of the same session, and
//! `heard` never changes after the end. A time is echoed under a session's nonce only if its heartbeat arrived before `heard` was
//! last raised, and no nonce is used for two sessions. `peer::support` builds leases on this.
//!
//! # Example
//!
//! A sends (nonce 7, time 100). B sends (nonce 4, echo 7 and 100), so A opens the session, confirmed up to 100. A's next heartbeat
//! echoes 4, so B opens it too. B restarts and sends nonce 9. A ends the session, draws 5, and both open a new one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use parking_lot::Mutex;
use proto::ferrite_raft::SessionBeat;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sync::atomic::{AtomicU64, Ordering};

use crate::config::Config;
use crate::injected_bugs::{self, Bug};

/// Set in `Session::heard` at the end. It is above every time, so no heartbeat can raise that time afterwards.
const ENDED: u64 = 1 << 63;

/// One store's side of a session. All times are on this store's clock.
#[derive(Debug)]
pub(crate) struct Session {
    id: u64,
    heard: AtomicU64,
    confirmed: AtomicU64,
}

/// A store's sessions with its neighbours. Its peers share it.
pub struct Sessions {
    timeout: Duration,
    /// Heartbeats are frequent enough to keep a session open.
    is_enabled: bool,
    links: Mutex<Links>,
}

struct Links {
    rng: SmallRng,
    by_store: BTreeMap<StoreId, Link>,
}

#[derive(Default)]
struct Link {
    /// The next heartbeat, with the time of the last one.
    beat: SessionBeat,
    session: Option<Arc<Session>>,
    /// When the last heartbeat of any session arrived.
    heard: Option<MonoTime>,
}

impl Session {
    /// Returns a number that is the same on both stores, and is not zero.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn is_open(&self) -> bool {
        self.heard.load(Ordering::Acquire) & ENDED == 0
    }

    /// Returns when the last heartbeat of the session arrived.
    pub fn heard(&self) -> MonoTime {
        MonoTime(self.heard.load(Ordering::Acquire) & !ENDED)
    }

    /// Returns when this store sent the last heartbeat that was echoed.
    pub fn confirmed(&self) -> MonoTime {
        MonoTime(self.confirmed.load(Ordering::Acquire))
    }

    pub fn end(&self) {
        self.heard.fetch_or(ENDED, Ordering::AcqRel);
    }

    /// Records a heartbeat. Returns false if the session has ended.
    fn hear(&self, now: MonoTime) -> bool {
        self.heard.fetch_max(now.0, Ordering::AcqRel) & ENDED == 0
    }
}

impl Sessions {
    /// `seed` must differ at each start.
    pub(crate) fn new(me: StoreId, config: &Config, seed: u64) -> Sessions {
        Sessions {
            timeout: config.election_timeout() / 2,
            is_enabled: config.heartbeat_ticks < config.election_ticks / 2,
            links: Mutex::new(Links {
                rng: SmallRng::seed_from_u64(seed ^ me.0.rotate_left(32)),
                by_store: BTreeMap::new(),
            }),
        }
    }

    /// Returns the open session with a store.
    pub(crate) fn with(&self, store: StoreId) -> Option<Arc<Session>> {
        let session = self.links.lock().by_store.get(&store)?.session.clone();
        session.filter(|session| session.is_open())
    }

    /// Returns when a store last opened or renewed a session, if it ever has.
    pub(crate) fn heard_from(&self, store: StoreId) -> Option<MonoTime> {
        self.links.lock().by_store.get(&store)?.heard
    }

    /// Returns the ID of the open session with a store.
    pub fn id_with(&self, store: StoreId) -> Option<u64> {
        self.with(store).map(|session| session.id())
    }

    /// Returns the part of a heartbeat that is sent to a store at or after `now`.
    pub(crate) fn beat(&self, to: StoreId, now: MonoTime) -> Option<SessionBeat> {
        if !self.is_enabled {
            return None;
        }
        let Links { rng, by_store } = &mut *self.links.lock();
        let link = by_store.entry(to).or_default();
        if link.beat.nonce == 0 {
            link.restart(rng);
        }
        link.beat.sent_nanos = now.0;
        Some(link.beat)
    }

    /// Handles a heartbeat that arrived at or before `now`.
    pub(crate) fn on_beat(&self, from: StoreId, beat: &SessionBeat, now: MonoTime) {
        let Links { rng, by_store } = &mut *self.links.lock();
        let Some(link) = by_store.get_mut(&from) else { return };
        if let Some(session) = &link.session {
            let (is_same, is_echo) = (beat.nonce == link.beat.echoed_nonce, beat.echoed_nonce == link.beat.nonce);
            let has_restarted = !is_same && beat.echoed_nonce == 0;
            if !is_echo && !has_restarted {
                return; // It was sent before this session.
            }
            if !is_same || !session.hear(now) {
                link.restart(rng);
            }
        }
        (link.beat.echoed_nonce, link.beat.echoed_nanos) = (beat.nonce, beat.sent_nanos);
        if beat.echoed_nonce != link.beat.nonce {
            return;
        }
        link.heard = Some(now);
        let session = link.session.get_or_insert_with(|| {
            Arc::new(Session {
                id: (beat.nonce ^ beat.echoed_nonce).max(1),
                heard: AtomicU64::new(now.0),
                confirmed: AtomicU64::new(0),
            })
        });
        let sent = if injected_bugs::on(Bug::LeaseFromEchoArrival) {
            now.0
        } else {
            beat.echoed_nanos.min(link.beat.sent_nanos)
        };
        session.confirmed.fetch_max(sent, Ordering::AcqRel);
    }

    /// Ends the sessions in which either store is silent, and forgets the stores that are no longer neighbours.
    pub(crate) fn on_tick(&self, now: MonoTime, is_neighbour: impl Fn(StoreId) -> bool) {
        let Links { rng, by_store } = &mut *self.links.lock();
        by_store.retain(|store, link| {
            let (is_kept, sent) = (is_neighbour(*store), MonoTime(link.beat.sent_nanos));
            let is_over = |session: &Session| !session.is_open() || now.since(session.heard().min(sent)) >= self.timeout;
            if !is_kept || link.session.as_deref().is_some_and(is_over) {
                link.restart(rng);
            }
            is_kept
        });
    }
}

impl Link {
    fn restart(&mut self, rng: &mut SmallRng) {
        if let Some(session) = self.session.take() {
            session.end();
            crate::metrics::SESSIONS_ENDED.inc();
        }
        self.beat.nonce = rng.random_range(1..=u64::MAX);
    }
}

#[cfg(test)]
mod interleavings;
#[cfg(test)]
pub(crate) mod tests;
