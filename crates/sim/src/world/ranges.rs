//! Random splits and merges.

use std::time::Duration;

use base::RegionId;
use bytes::Bytes;
use engine::{Cf, keys};
use proto::metapb::{Region, RegionEpoch};
use raftstore::region::{AdminError, split};
use raftstore::{RaftMessage, peer};

use super::{Fault, World};
use crate::workload::LETTERS;

/// The maximum number of regions, because each one slows down the simulation.
const REGIONS_MAX: usize = 12;
/// Long enough for a split, and shorter than an election timeout.
const SNAPSHOT_PAUSE: Duration = Duration::from_millis(300);

impl World {
    pub(super) fn split_some(&mut self) {
        let region = self.pick_region();
        if self.rng_faults.chance(0.4) {
            // Split while a new peer waits for its snapshot.
            self.change_membership_somehow(region);
            let after = Duration::from_millis(self.rng_faults.between(1, 150));
            return self.after(after, Fault::Split(region));
        }
        self.split_region(region);
    }

    /// May split the region of a Raft snapshot that has just been sent. Its receiver pauses, so that the split is applied first.
    pub(super) fn maybe_split_during_snapshot(&mut self, snapshot: &RaftMessage) {
        let Some(to) = snapshot.to.filter(|_| self.chaos && self.options.splits_at_snapshots) else {
            return;
        };
        self.pause(to.store_id);
        self.after(SNAPSHOT_PAUSE, Fault::Resume(to.store_id));
        self.after(Duration::ZERO, Fault::Split(RegionId(snapshot.region_id)));
    }

    /// Returns the leader's view of a region and its possible split keys, or `None` if the region limit is reached.
    pub(super) fn split_keys_within(&self, region: RegionId) -> Option<(Region, Vec<Bytes>)> {
        if self.region_ids().len() >= REGIONS_MAX {
            return None;
        }
        let (store, leader) = self.leader(region)?;
        let current = (**leader.region()).clone();
        let mut split_keys: Vec<Bytes> = LETTERS.iter().map(|&letter| self.options.boundary(letter)).collect();
        let held = self.replica(store, region).map_or(Vec::new(), |replica| replica.pairs);
        let split_key_of = |(cf, key, _): &(Cf, Bytes, Bytes)| split_key(*cf, keys::region_key(key), self.is_transactional());
        split_keys.extend(held.iter().filter_map(split_key_of));
        split_keys.retain(|key| *key > current.start_key && (current.end_key.is_empty() || *key < current.end_key));
        (!split_keys.is_empty()).then_some((current, split_keys))
    }

    pub(super) fn split_region(&mut self, region: RegionId) {
        let Some((current, split_keys)) = self.split_keys_within(region) else {
            return;
        };
        let count = self.rng_faults.between(1, 2);
        let mut cuts: Vec<Bytes> = (0..count).map(|_| self.rng_faults.pick(&split_keys).clone()).collect();
        cuts.sort();
        cuts.dedup();
        // Sometimes use a stale epoch, which must be rejected.
        let mut epoch = raftstore::region::epoch(&current);
        if self.rng_faults.chance(0.1) {
            epoch.version -= 1;
        }
        self.split(&current, epoch, cuts);
        // Sometimes request two splits at once. The second then applies to a range that has changed.
        if self.rng_faults.chance(0.1) {
            let again = self.rng_faults.pick(&split_keys).clone();
            self.split(&current, epoch, vec![again]);
        }
    }

    /// Asks the region's leader to split it at these keys.
    fn split(&mut self, region: &Region, epoch: RegionEpoch, cuts: Vec<Bytes>) {
        let Some(first) = self.take_ids(split::ids_needed(region, cuts.len())) else {
            return;
        };
        let parts = split::new_regions(region, cuts, first);
        let Some((store, _)) = self.leader(RegionId(region.id)) else {
            return;
        };
        self.counts.add("split_requested");
        let outcomes = self.admin_outcomes.clone();
        let reply = Box::new(move |outcome: Result<(), AdminError>| {
            outcomes
                .lock()
                .add(if outcome.is_ok() { "split_ok" } else { "split_rejected" });
        });
        self.post(store, RegionId(region.id), peer::Event::Split { epoch, parts, reply });
    }
}

impl World {
    /// Asks a region's leader to merge it into a neighbour. Sometimes changes that neighbour concurrently.
    pub(super) fn merge_some(&mut self) {
        let led: Vec<(u64, Region)> = self
            .region_ids()
            .into_iter()
            .filter_map(|id| self.leader(id).map(|(store, peer)| (store, (**peer.region()).clone())))
            .collect();
        let fits = |source: &Region, target: &Region| {
            raftstore::region::merge::prepare(source, raftstore::region::epoch(source), target).is_ok()
        };
        let pairs = led
            .iter()
            .flat_map(|source| led.iter().map(move |(_, target)| (source, target)));
        let pairs: Vec<_> = pairs.filter(|((_, source), target)| fits(source, target)).collect();
        if pairs.is_empty() {
            return self.counts.add("merge_without_neighbour");
        }
        let ((store, source), target) = *self.rng_faults.pick(&pairs);
        let (store, source, target) = (*store, source.clone(), target.clone());
        let region = RegionId(source.id);
        let mut epoch = raftstore::region::epoch(&source);
        if self.rng_faults.chance(0.05) {
            epoch.version -= 1;
        }
        self.merge(store, region, epoch, target.clone());
        match self.rng_faults.between(0, 9) {
            0 => self.change_membership_somehow(RegionId(target.id)),
            1 => self.split_region(RegionId(target.id)),
            // Merge in both directions at once. At most one may succeed.
            2 => {
                if let Some((store, _)) = self.leader(RegionId(target.id)) {
                    self.merge(store, RegionId(target.id), raftstore::region::epoch(&target), source);
                }
            }
            3 => self.crash(store),
            _ => {}
        }
        if self.running(store).is_none() {
            let down = Duration::from_millis(self.rng_faults.between(5, 2_000));
            self.after(down, Fault::Restart(store));
        }
    }

    /// Asks a store that leads the region to merge it into `target`.
    pub fn merge(&mut self, store: u64, region: RegionId, epoch: RegionEpoch, target: Region) {
        self.counts.add("merge_requested");
        let outcomes = self.admin_outcomes.clone();
        let reply = Box::new(move |outcome: Result<(), AdminError>| {
            outcomes
                .lock()
                .add(if outcome.is_ok() { "merge_ok" } else { "merge_rejected" });
        });
        let target = Box::new(target);
        self.post(store, region, peer::Event::Merge { epoch, target, reply });
    }
}

/// Returns a valid split key for a stored key. A boundary must never separate the versions of one user key.
fn split_key(cf: Cf, key: Bytes, transactional: bool) -> Option<Bytes> {
    match (transactional, cf) {
        (true, Cf::Write) => Some(txn::Key::split(&key).ok()?.0.encoded().clone()),
        (true, Cf::RawDefault) | (false, _) => Some(key),
        (true, _) => None,
    }
}
