//! Ticks a store's peers, and tracks which of them are hibernated or queued.

use base::{MonoTime, RegionId, StoreId};
use proto::metapb::Region;
use raftstore::peer::{Activity, Effects, Event};
use raftstore::store::pacer;

use super::{Cell, Out, Store};

/// The ticks between two wanted regions.
const WANTED_TICKS: u64 = 13;

impl Store {
    pub(super) fn tick(&mut self, now: MonoTime, out: &mut Out) {
        self.ticks += 1;
        self.maybe_send_store_heartbeat(out);
        self.tick_engine(now, out);
        let registry = self.control.registry().clone();
        let stuck_ticks = self.count_stuck_ticks(now, out);
        self.liveness.set_stuck_ticks(stuck_ticks);
        let liveness_tick = self.liveness.on_tick(now, || registry.stores());
        if stuck_ticks <= self.config.election_ticks {
            liveness_tick
                .send
                .into_iter()
                .for_each(|message| self.send_raft(message, out));
        }
        if let Some((region, to)) = liveness_tick.offer {
            self.counts.add("snapshot_offered_to_full_store");
            self.post(now, region, Event::OfferSnapshot { to }, out);
        }
        self.maybe_yield_leaderships(now, out);
        self.tick_catch_up(now, out);
        let interval = self.config.hibernated_tick_interval();
        let needs_tick = |cell: &Cell| cell.is_awake && cell.peer.needs_tick(now);
        let regions: Vec<_> = self
            .cells
            .iter()
            .map(|(&id, cell)| (id, cell.is_awake, needs_tick(cell)))
            .collect();
        let awake = regions.iter().filter(|(_, is_awake, _)| *is_awake).count();
        let ticking = regions.iter().filter(|(_, _, needs_tick)| *needs_tick).count();
        let is_busy = self.pacer.is_busy(awake, ticking);
        self.counts.add_many("tick_skipped", (awake - ticking) as u64);
        for (region, is_awake, needs_tick) in regions {
            if needs_tick {
                self.post(now, region, pacer::tick(is_busy), out);
            }
            for &store in &liveness_tick.reachable {
                self.post(now, region, Event::StoreReachable(store), out);
            }
            for &store in &liveness_tick.unreachable {
                self.counts
                    .add_many("store_unreachable_while_hibernating", u64::from(!is_awake));
                self.post(now, region, Event::StoreUnreachable(store), out);
            }
            if !is_awake && region.0 % interval == self.ticks % interval {
                self.post(now, region, Event::HibernatedTick, out);
            }
        }
        self.maybe_want_region(now, out);
        // A destroyed peer may have had a turn.
        self.give_turns(now, out);
    }

    /// Stands in for PD's list of wanted regions, which may name any region while a store is unreachable.
    fn maybe_want_region(&mut self, now: MonoTime, out: &mut Out) {
        if self.liveness.unreachable() > 0
            && self.ticks.is_multiple_of(WANTED_TICKS)
            && let Some(at) = ((self.ticks / WANTED_TICKS) as usize).checked_rem(self.cells.len())
            && let Some(&region) = self.cells.keys().nth(at)
        {
            self.post(now, region, Event::Wanted, out);
        }
    }

    /// Starts or stops a peer's ticks, and passes on its turn, as the effects of its step require.
    pub(super) fn record_activity(&mut self, now: MonoTime, region: RegionId, fx: &Effects, out: &mut Out) {
        if let Some((activity, cell)) = fx.activity.zip(self.cells.get_mut(&region)) {
            cell.is_awake = activity == Activity::Awake;
            if let Some(feeds) = &mut self.service.feeds {
                feeds.on_activity(region, activity);
            }
            let mut stores = cell.peer.region().peers.iter().map(|peer| StoreId(peer.store_id));
            let is_partial = stores.any(|store| self.liveness.is_unreachable(store));
            self.counts.add(match (activity, cell.peer.is_leader()) {
                (Activity::Hibernating, true) if is_partial => "hibernates_on_quorum",
                (Activity::Hibernating, true) => "hibernates",
                (Activity::Hibernating, false) => "follower_hibernates",
                (Activity::Queued, true) => "leader_queued",
                (Activity::Queued, false) => "follower_queued",
                (Activity::Awake, true) => "hibernation_ended",
                (Activity::Awake, false) => "follower_woke",
            });
        }
        self.pacer.on_step(region, fx);
        self.give_turns(now, out);
    }

    /// Returns the ID of the open session with another store.
    pub fn session_id(&self, other: StoreId) -> Option<u64> {
        self.control.sessions().id_with(other)
    }

    fn give_turns(&mut self, now: MonoTime, out: &mut Out) {
        while let Some(region) = self.pacer.next_turn() {
            self.post(now, region, Event::Turn, out);
        }
    }

    /// Notifies a new or changed region of the stores that are already unreachable.
    pub(super) fn notify_of_unreachable_stores(&mut self, now: MonoTime, region: &Region, out: &mut Out) {
        for store in region.peers.iter().map(|peer| StoreId(peer.store_id)) {
            if self.liveness.is_unreachable(store) {
                self.post(now, RegionId(region.id), Event::StoreUnreachable(store), out);
            }
        }
    }
}
