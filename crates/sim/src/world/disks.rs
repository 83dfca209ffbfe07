//! Flipped bits and full disks.

use std::time::Duration;

use raftstore::peer::Peer;

use super::{Fault, State, World};
use crate::store::Data;

/// The space that a disk has left when it fills up. The engine flushes only while more than 4 MiB are free.
const FREE_BYTES: [u64; 5] = [0, 0, 2 << 10, 64 << 10, (4 << 20) + (32 << 10)];

impl World {
    /// Only one store is corrupt at a time, and only if its regions have other replicas from which it can be rebuilt.
    pub(super) fn flip_some_bit(&mut self) {
        let store = self.corrupt_store().unwrap_or_else(|| self.pick_store());
        if !self.data(store).may_be_corrupt && !self.is_redundant(store) {
            return;
        }
        let choice = self.rng_faults.seed();
        if let Some(running) = self.running_mut(store) {
            running.flip_bit(choice);
            self.trace
                .note(self.queue.now(), format_args!("store{store} has a bit flipped"));
        }
    }

    /// Returns true if all other replicas of a store's regions have good data, and can catch up from its log.
    fn is_redundant(&self, store: u64) -> bool {
        let is_redundant = |peer: &Peer| {
            let mut others = peer.region().peers.iter().filter(|other| other.store_id != store);
            others.all(|other| {
                let other = self
                    .running(other.store_id)
                    .and_then(|running| running.peer(peer.region_id()));
                other.is_some_and(|other| !other.needs_rebuild() && other.last_index() + 1 >= peer.first_index())
            })
        };
        self.running(store).is_some_and(|running| running.peers().all(is_redundant))
    }

    /// The store on which a bit was flipped, until it is repaired and has scrubbed all its files.
    pub fn corrupt_store(&self) -> Option<u64> {
        self.stores.keys().copied().find(|&store| self.data(store).may_be_corrupt)
    }

    pub(super) fn fill_some_disk(&mut self, lasts: Duration) {
        let (store, free_bytes) = (self.pick_store(), *self.rng_faults.pick(&FREE_BYTES));
        self.set_free_bytes(store, Some(free_bytes));
        self.counts.add("disk_filled");
        self.trace
            .note(self.queue.now(), format_args!("store{store} has {free_bytes} bytes free"));
        self.after(lasts, Fault::DiskFreed(store));
    }

    pub(super) fn set_free_bytes(&self, store: u64, bytes: Option<u64>) {
        self.data(store).set_free_bytes(bytes);
    }

    fn data(&self, store: u64) -> &Data {
        match &self.stores[&store].state {
            State::Up(running) => running.data(),
            State::Down(data) => data,
        }
    }
}
