//! Ticks a store's peers, and tracks which of them are hibernated.

use base::{MonoTime, RegionId, StoreId};
use raftstore::peer::Event;

use super::{Out, Store};

impl Store {
    pub(super) fn tick(&mut self, now: MonoTime, out: &mut Out) {
        self.ticks += 1;
        self.maybe_send_store_heartbeat(out);
        self.tick_engine(now, out);
        let registry = self.control.registry().clone();
        let liveness_tick = self.liveness.on_tick(now, || registry.stores());
        liveness_tick
            .send
            .into_iter()
            .for_each(|message| self.send_raft(message, out));
        let interval = self.config.hibernated_tick_interval();
        let regions: Vec<_> = self.cells.iter().map(|(&id, cell)| (id, cell.hibernates)).collect();
        for (region, hibernates) in regions {
            if !hibernates {
                self.post(now, region, Event::Tick, out);
                continue;
            }
            for &store in &liveness_tick.unreachable {
                self.counts.add("store_unreachable_while_hibernating");
                self.post(now, region, Event::StoreUnreachable(store), out);
            }
            if region.0 % interval == self.ticks % interval {
                self.post(now, region, Event::HibernatedTick, out);
            }
        }
    }

    /// Records that a peer hibernated or woke up.
    pub(super) fn on_hibernates(&mut self, now: MonoTime, region: RegionId, hibernates: bool, out: &mut Out) {
        let Some(cell) = self.cells.get_mut(&region) else { return };
        cell.hibernates = hibernates;
        let of_leader = cell.peer.is_leader();
        let name = match (hibernates, of_leader) {
            (true, true) => "hibernates",
            (true, false) => "follower_hibernates",
            (false, true) => "hibernation_ended",
            (false, false) => "follower_woke",
        };
        self.counts.add(name);
        let stores: Vec<_> = cell.peer.region().peers.iter().map(|peer| StoreId(peer.store_id)).collect();
        let unreachable = |store: &StoreId| self.liveness.is_unreachable(*store);
        for store in stores
            .into_iter()
            .filter(unreachable)
            .filter(|_| hibernates)
            .collect::<Vec<_>>()
        {
            self.post(now, region, Event::StoreUnreachable(store), out);
        }
    }
}
