//! Store heartbeats: which other stores are reachable, and which have a full or hung disk.
//!
//! A hibernated region sends no messages, so it cannot detect a failed peer. Stores therefore exchange one heartbeat for all
//! their regions. Each peer is notified when a store becomes unreachable and when it returns (`peer::hibernate`). The module
//! `links` decides that for each direction.
//!
//! The heartbeats maintain the [sessions](crate::session) on which awake regions and leases rely too.
//!
//! They also report a disk that is slow, hung, almost full or full. The module `disks` has the rules for those.
//!
//! A store whose engine is behind adds its write limit ([`engine::limiter`]), and the other stores' leaders slow down to it.

mod disks;
mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, PeerId, RegionId, StoreId};
use engine::limiter::Limit;
use proto::metapb::Peer;

pub use self::disks::admit_snapshot;
use self::links::Link;
use super::catch_up::ReceiverState;
use crate::RaftMessage;
use crate::config::{Config, DOWN_ELECTIONS};
use crate::session::Sessions;
use crate::space::DiskSpace;

/// The ticks between refreshes of the set of stores.
const REFRESH_TICKS: u64 = 10;

/// The work that the shell must do after a tick.
#[derive(Debug, Default)]
pub struct TickOutput {
    pub send: Vec<RaftMessage>,
    /// The stores that are no longer unreachable. Notify the peers of these first.
    pub reachable: Vec<StoreId>,
    /// The stores that became unreachable in this tick. Each is listed once more when its peers count as down, so that hibernated
    /// leaders report them.
    pub unreachable: Vec<StoreId>,
    /// A follower to which its region's leader should [offer a snapshot](crate::peer::Event::OfferSnapshot).
    pub offer: Option<(RegionId, PeerId)>,
}

pub struct StoreLiveness {
    me: StoreId,
    interval_ticks: u64,
    timeout: Duration,
    ticks: u64,
    /// The time of the last tick.
    ticked: MonoTime,
    /// The stores that share a region with this one.
    neighbours: BTreeMap<StoreId, Link>,
    /// The other stores that send heartbeats.
    guests: BTreeMap<StoreId, Link>,
    lacks_pd_since: Option<MonoTime>,
    unreachable: BTreeSet<StoreId>,
    /// The unreachable stores whose peers count as down.
    down: BTreeSet<StoreId>,
    /// The stores that have left `unreachable` since the last tick.
    returned: Vec<StoreId>,
    /// The stores whose disks are almost or completely full, including this one.
    full: BTreeMap<StoreId, DiskSpace>,
    /// The stores whose disks are hung, including this one.
    hung: BTreeSet<StoreId>,
    /// The stores whose disks are slow, including this one.
    slow: BTreeSet<StoreId>,
    /// The quarantined peers of this store's regions, each with the tick at which it is forgotten.
    quarantined: BTreeMap<PeerId, u64>,
    offers: disks::Offers,
    /// The bytes per second that this store's leaders may write to each store that has a limit, including this one.
    write_limits: BTreeMap<StoreId, u64>,
    /// Further limits, with which lagging stores catch up.
    catch_up_limits: BTreeMap<StoreId, u64>,
    /// The limit in this store's heartbeats.
    announced_limit: Option<u64>,
    waits_for_followers: bool,
    sessions: Option<Arc<Sessions>>,
    renews_sessions: bool,
}

impl StoreLiveness {
    pub fn new(me: StoreId, config: &Config) -> StoreLiveness {
        StoreLiveness {
            me,
            interval_ticks: u64::from(config.heartbeat_ticks),
            timeout: config.election_timeout(),
            ticks: 0,
            ticked: MonoTime::default(),
            neighbours: BTreeMap::new(),
            guests: BTreeMap::new(),
            lacks_pd_since: None,
            unreachable: BTreeSet::new(),
            down: BTreeSet::new(),
            returned: Vec::new(),
            full: BTreeMap::new(),
            hung: BTreeSet::new(),
            slow: BTreeSet::new(),
            quarantined: BTreeMap::new(),
            offers: disks::Offers::default(),
            write_limits: BTreeMap::new(),
            catch_up_limits: BTreeMap::new(),
            announced_limit: None,
            waits_for_followers: config.wait_for_slow_followers,
            sessions: None,
            renews_sessions: false,
        }
    }

    /// Makes the heartbeats maintain these sessions.
    pub fn with_sessions(self, sessions: Arc<Sessions>) -> StoreLiveness {
        let sessions = Some(sessions);
        StoreLiveness { sessions, ..self }
    }

    /// Sets the consecutive ticks at which some peer could not be stepped. A session speaks for all peers, so it is not renewed once
    /// one has been stuck for a whole tick.
    pub fn set_stuck_ticks(&mut self, stuck_ticks: u32) {
        self.renews_sessions = stuck_ticks <= 1;
        if stuck_ticks > 1 {
            self.neighbours.values_mut().for_each(Link::forget_missed);
        }
    }

    /// Sets the state of this store's disk.
    pub fn set_space(&mut self, space: DiskSpace) {
        self.note_space(self.me, space);
    }

    /// Sets whether this store's disk is hung. Each change can move leaderships, so the caller must apply hysteresis.
    pub fn set_hung(&mut self, is_hung: bool) {
        self.note_hung(self.me, is_hung);
    }

    /// Sets whether this store's disk is slow.
    pub fn set_slow(&mut self, is_slow: bool) {
        self.note_slow(self.me, is_slow);
    }

    /// Sets the write limit of this store's engine.
    pub fn set_write_limit(&mut self, limit: Option<Limit>) {
        self.note_write_limit(self.me, limit.map(|limit| limit.own));
        self.announced_limit = limit.and_then(|limit| limit.remote);
    }

    pub fn set_catch_up_limits(&mut self, limits: BTreeMap<StoreId, u64>) {
        self.catch_up_limits = limits;
    }

    /// Returns the bytes per second that this store's leaders may write to each store that has a limit.
    pub fn write_limits(&self) -> BTreeMap<StoreId, u64> {
        let mut limits = self.write_limits.clone();
        for (store, limit) in &self.catch_up_limits {
            let lowest = limits.entry(*store).or_insert(*limit);
            *lowest = (*lowest).min(*limit);
        }
        limits
    }

    pub fn receiver_state(&self, store: StoreId) -> ReceiverState {
        if self.is_unreachable(store) {
            ReceiverState::Stalled
        } else if self.space(store) != DiskSpace::Enough {
            // A write that waits for space looks like one that hangs.
            ReceiverState::LacksSpace
        } else if self.is_hung(store) {
            ReceiverState::Stalled
        } else if self.slow.contains(&store) {
            ReceiverState::Slow
        } else {
            ReceiverState::Healthy
        }
    }

    /// Returns the number of other stores that share a region with this one.
    pub fn neighbours(&self) -> usize {
        self.neighbours.len()
    }

    /// A store that lacks space limits nothing. Writes to it are withheld or rejected, which a delay would only hide.
    fn note_write_limit(&mut self, store: StoreId, limit: Option<u64>) {
        match limit.filter(|limit| *limit > 0 && self.space(store) == DiskSpace::Enough) {
            Some(limit) => self.write_limits.insert(store, limit),
            None => self.write_limits.remove(&store),
        };
    }

    fn note_space(&mut self, store: StoreId, space: DiskSpace) {
        match space {
            DiskSpace::Enough => self.full.remove(&store),
            _ => self.full.insert(store, space),
        };
    }

    fn note_hung(&mut self, store: StoreId, is_hung: bool) {
        if is_hung {
            self.hung.insert(store);
        } else {
            self.hung.remove(&store);
        }
    }

    fn note_slow(&mut self, store: StoreId, is_slow: bool) {
        if is_slow {
            self.slow.insert(store);
        } else {
            self.slow.remove(&store);
        }
    }

    /// The state of a store's disk, as it last reported it.
    pub fn space(&self, store: StoreId) -> DiskSpace {
        self.full.get(&store).copied().unwrap_or_default()
    }

    /// Whether a store's disk is hung, as it last reported it.
    pub fn is_hung(&self, store: StoreId) -> bool {
        self.hung.contains(&store)
    }

    /// Whether any store lacks space, including this one.
    pub fn is_any_full(&self) -> bool {
        !self.full.is_empty()
    }

    /// Handles another store's heartbeat, as [`StoreLiveness::on_tick`] produces it.
    pub fn on_message(&mut self, message: &RaftMessage, now: MonoTime) {
        let (Some(from), Some(to)) = (&message.from, &message.to) else {
            return;
        };
        let store = StoreId(from.store_id);
        if to.store_id != self.me.0 {
            return;
        }
        let Some(link) = self.neighbours.get_mut(&store) else {
            return self.on_guest_beat(store, message, now);
        };
        link.on_beat(message, now, self.timeout);
        if let (Some(sessions), Some(beat)) = (&self.sessions, &message.session_beat) {
            sessions.on_beat(store, beat, now);
        }
        if link.doubt(now) < self.timeout {
            self.returned.extend(self.unreachable.take(&store));
            let space = match (message.disk_exhausted, message.disk_full) {
                (true, _) => DiskSpace::Full,
                (false, true) => DiskSpace::AlmostFull,
                (false, false) => DiskSpace::Enough,
            };
            self.note_space(store, space);
            self.note_hung(store, message.disk_hung);
            self.note_slow(store, message.disk_slow);
            self.note_write_limit(store, self.waits_for_followers.then_some(message.write_rate_max));
        }
    }

    /// Advances by one tick. `neighbours` returns the stores that share a region with this one.
    pub fn on_tick(&mut self, now: MonoTime, neighbours: impl FnOnce() -> BTreeSet<StoreId>) -> TickOutput {
        if self.ticks.is_multiple_of(REFRESH_TICKS) {
            let neighbours = neighbours();
            self.neighbours.retain(|store, _| neighbours.contains(store));
            self.returned
                .extend(self.unreachable.extract_if(.., |store| !neighbours.contains(store)));
            self.full.retain(|store, _| *store == self.me || neighbours.contains(store));
            self.hung.retain(|store| *store == self.me || neighbours.contains(store));
            self.slow.retain(|store| *store == self.me || neighbours.contains(store));
            self.quarantined.retain(|_, expiry_tick| *expiry_tick > self.ticks);
            self.write_limits
                .retain(|store, _| *store == self.me || neighbours.contains(store));
            for store in neighbours.into_iter().filter(|store| *store != self.me) {
                self.neighbours.entry(store).or_insert_with(|| Link::new(now));
            }
        }
        self.ticked = now;
        self.expire_guests(now);
        if let Some(sessions) = &self.sessions {
            sessions.on_tick(now, |store| self.neighbours.contains_key(&store));
        }
        self.down.retain(|store| self.unreachable.contains(store));
        let mut beat = TickOutput {
            reachable: std::mem::take(&mut self.returned),
            offer: self.next_offer(),
            ..TickOutput::default()
        };
        if self.ticks.is_multiple_of(self.interval_ticks) {
            let space = self.space(self.me);
            let sessions = self.sessions.as_ref().filter(|_| self.renews_sessions);
            let heartbeat = |(&to, link): (&StoreId, &Link)| RaftMessage {
                misses_beats: link.is_silent(now, self.timeout),
                lacks_pd: self.lacks_pd_since.is_some(),
                session_beat: sessions.and_then(|sessions| sessions.beat(to, now)).map(Box::new),
                write_rate_max: self.announced_limit.unwrap_or(0),
                disk_hung: self.is_hung(self.me),
                disk_slow: self.slow.contains(&self.me),
                ..message(self.me, to, space)
            };
            beat.send = self
                .neighbours
                .iter()
                .map(heartbeat)
                .chain(self.replies_to_guests())
                .collect();
        }
        self.ticks += 1;
        for (&store, link) in &self.neighbours {
            if link.doubt(now) >= self.timeout && self.unreachable.insert(store) {
                beat.unreachable.push(store);
                // An unreachable store accepts no writes, so its disk and its engine do not matter.
                self.full.remove(&store);
                self.hung.remove(&store);
                self.slow.remove(&store);
                self.write_limits.remove(&store);
            } else if link.doubt(now) >= self.timeout * (DOWN_ELECTIONS + 2) && self.down.insert(store) {
                // The margin covers the delay with which the peers were notified the first time.
                beat.unreachable.push(store);
            }
        }
        beat
    }

    /// Returns the number of unreachable stores.
    pub fn unreachable(&self) -> usize {
        self.unreachable.len()
    }

    pub fn unreachable_stores(&self) -> Vec<StoreId> {
        self.unreachable.iter().copied().collect()
    }

    /// Returns true if the link to or from the store is broken.
    pub fn is_unreachable(&self, store: StoreId) -> bool {
        self.unreachable.contains(&store)
    }
}

fn message(from: StoreId, to: StoreId, space: DiskSpace) -> RaftMessage {
    let on = |store: StoreId| {
        Some(Peer {
            store_id: store.0,
            ..Peer::default()
        })
    };
    RaftMessage {
        from: on(from),
        to: on(to),
        is_beat: true,
        disk_full: space >= DiskSpace::AlmostFull,
        disk_exhausted: space == DiskSpace::Full,
        ..RaftMessage::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: MonoTime = MonoTime(1_000_000_000);

    fn two() -> BTreeSet<StoreId> {
        [StoreId(1), StoreId(2)].into()
    }

    /// Ticks `of` and delivers its heartbeats to `to`.
    fn tick(of: &mut StoreLiveness, to: &mut StoreLiveness, now: MonoTime) -> Vec<StoreId> {
        let beat = of.on_tick(now, two);
        beat.send.iter().for_each(|message| to.on_message(message, now));
        beat.unreachable
    }

    #[test]
    fn unreachable_store_is_reported_once_per_outage() {
        let config = Config::default();
        let (mut one, mut two) = (
            StoreLiveness::new(StoreId(1), &config),
            StoreLiveness::new(StoreId(2), &config),
        );
        let mut now = START;
        let mut step = |one: &mut StoreLiveness, two: Option<&mut StoreLiveness>| {
            now = now + config.tick.0;
            let Some(two) = two else {
                return one.on_tick(now, self::two).unreachable;
            };
            tick(two, one, now);
            tick(one, two, now)
        };
        for _ in 0..50 {
            assert_eq!(step(&mut one, Some(&mut two)), []);
        }
        let unreachable: Vec<_> = (0..30).map(|_| step(&mut one, None)).collect();
        let reported: Vec<_> = unreachable
            .iter()
            .enumerate()
            .filter(|(_, stores)| !stores.is_empty())
            .collect();
        assert!(
            matches!(reported[..], [(8..=10, stores)] if *stores == [StoreId(2)]),
            "{reported:?}"
        );
        assert!(one.is_unreachable(StoreId(2)) && one.unreachable() == 1);
        for _ in 0..5 {
            assert_eq!(step(&mut one, Some(&mut two)), []);
        }
        assert!(!one.is_unreachable(StoreId(2)) && one.unreachable() == 0);
        let reported: usize = (0..30).map(|_| step(&mut one, None).len()).sum();
        assert_eq!(reported, 1);
    }

    #[test]
    fn long_outage_is_reported_again_and_its_end_once() {
        let config = Config::default();
        let mut one = StoreLiveness::new(StoreId(1), &config);
        let at = |tick| START + config.tick.0 * tick;
        let reported: Vec<_> = (0..500)
            .filter(|tick| !one.on_tick(at(*tick), two).unreachable.is_empty())
            .collect();
        assert_eq!(reported, [10, 220]);
        for _ in 0..2 {
            one.on_message(&message(StoreId(2), StoreId(1), DiskSpace::Enough), at(500));
        }
        assert_eq!(one.on_tick(at(500), two).reachable, [StoreId(2)]);
        assert_eq!(one.on_tick(at(501), two).reachable, []);
    }

    #[test]
    fn heartbeats_are_exchanged_only_with_neighbours() {
        let config = Config::default();
        let mut one = StoreLiveness::new(StoreId(1), &config);
        let sent = one.on_tick(START, two).send;
        let to: Vec<_> = sent.iter().filter_map(|message| message.to).map(|to| to.store_id).collect();
        assert_eq!(to, [2]);
        one.on_message(&message(StoreId(3), StoreId(1), DiskSpace::Full), START);
        one.on_message(&message(StoreId(2), StoreId(9), DiskSpace::Full), START + config.tick.0 * 100);
        assert_eq!(one.on_tick(START + config.tick.0 * 100, two).unreachable, [StoreId(2)]);
        assert!(!one.is_any_full());
    }

    #[test]
    fn store_is_full_until_it_reports_space_or_is_unreachable() {
        let config = Config::default();
        let (mut one, mut other) = (
            StoreLiveness::new(StoreId(1), &config),
            StoreLiveness::new(StoreId(2), &config),
        );
        let mut now = START;
        let mut step = |one: &mut StoreLiveness, other: Option<&mut StoreLiveness>| {
            now = now + config.tick.0;
            if let Some(other) = other {
                tick(other, one, now);
            }
            let _beat = one.on_tick(now, two);
            one.space(StoreId(2))
        };
        assert_eq!(step(&mut one, Some(&mut other)), DiskSpace::Enough);
        for space in [DiskSpace::AlmostFull, DiskSpace::Enough, DiskSpace::Full] {
            other.set_space(space);
            step(&mut one, Some(&mut other));
            step(&mut one, Some(&mut other));
            assert_eq!(step(&mut one, Some(&mut other)), space);
        }
        assert!(
            (0..20).map(|_| step(&mut one, None)).any(|space| space == DiskSpace::Enough),
            "an unreachable store does not count as full"
        );
    }

    #[test]
    fn write_limit_applies_until_it_is_lifted_or_its_store_is_full_or_unreachable() {
        let config = Config {
            heartbeat_ticks: 1,
            ..Config::default()
        };
        let impatient = Config {
            wait_for_slow_followers: false,
            ..config.clone()
        };
        let mut slow = StoreLiveness::new(StoreId(2), &config);
        let mut leaders = [&config, &impatient].map(|config| StoreLiveness::new(StoreId(1), config));
        let mut limit_after = |limit, space| {
            slow.set_space(space);
            slow.set_write_limit(limit);
            for leader in &mut leaders {
                leader.on_tick(START, two);
                tick(&mut slow, leader, START);
            }
            assert!(leaders[1].write_limits().is_empty());
            [&slow, &leaders[0]].map(|store| store.write_limits().get(&StoreId(2)).copied())
        };
        let limit = |remote| Some(Limit { own: 5, remote });
        assert_eq!(limit_after(limit(Some(7)), DiskSpace::Enough), [Some(5), Some(7)]);
        assert_eq!(limit_after(limit(None), DiskSpace::Enough), [Some(5), None]);
        assert_eq!(limit_after(limit(Some(7)), DiskSpace::AlmostFull), [None, None]);
        assert_eq!(limit_after(None, DiskSpace::Enough), [None, None]);
        limit_after(limit(Some(7)), DiskSpace::Enough);
        leaders[0].on_tick(START + config.election_timeout(), two);
        assert!(leaders[0].write_limits().is_empty());
    }
}
