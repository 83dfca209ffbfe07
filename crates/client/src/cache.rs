//! The region cache, which maps a key to its region and to the replica to contact. It performs no I/O.
//!
//! Keys are encoded as region boundaries (see `keys`), as in PD responses and region errors.
//!
//! Invariants: cached regions do not overlap, a region is never replaced by one with an older epoch, and each region's target
//! peer is one of its own peers.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{RegionId, StoreId};
use bytes::Bytes;
use proto::{errorpb, metapb};

use crate::retry::Cause;

/// A cached region and the replica that its requests go to.
#[derive(Clone, Debug, PartialEq)]
pub struct Region {
    pub meta: metapb::Region,
    /// The presumed leader.
    pub peer: metapb::Peer,
    /// The number of peers tried since PD or a hint last named the leader.
    turns: usize,
}

impl Region {
    /// Returns `None` if the region has no peers. Uses the first peer if `leader` is not one of them.
    pub fn new(mut meta: metapb::Region, leader: Option<metapb::Peer>) -> Option<Region> {
        // Copy the keys, because a slice would keep the whole message allocated.
        for key in [&mut meta.start_key, &mut meta.end_key] {
            *key = Bytes::copy_from_slice(key);
        }
        let peer = leader.filter(|leader| meta.peers.iter().any(|peer| peer.id == leader.id));
        let peer = peer.or_else(|| meta.peers.first().copied())?;
        Some(Region { meta, peer, turns: 0 })
    }

    pub fn id(&self) -> RegionId {
        RegionId(self.meta.id)
    }

    pub fn store(&self) -> StoreId {
        StoreId(self.peer.store_id)
    }

    pub fn start(&self) -> &Bytes {
        &self.meta.start_key
    }

    /// Returns the exclusive end key, which is empty if unbounded.
    pub fn end(&self) -> &Bytes {
        &self.meta.end_key
    }

    /// Returns true if the region contains `boundary`, a key encoded as a region boundary.
    pub fn contains(&self, boundary: &Bytes) -> bool {
        self.start() <= boundary && (self.end().is_empty() || boundary < self.end())
    }

    /// Returns `(version, conf_ver)`. The version comes first, because it orders regions that overlap.
    fn epoch(&self) -> (u64, u64) {
        self.meta
            .region_epoch
            .as_ref()
            .map_or((0, 0), |epoch| (epoch.version, epoch.conf_ver))
    }

    fn starts_before(&self, end: &Bytes) -> bool {
        end.is_empty() || self.start() < end
    }

    /// Returns true if every replica was tried without success. The caller should then query PD, or try again if PD is down.
    pub fn is_in_doubt(&self) -> bool {
        self.turns >= self.meta.peers.len()
    }

    /// Returns true if the region ends at or after `end`. An empty `end` is unbounded.
    pub fn reaches(&self, end: &Bytes) -> bool {
        self.end().is_empty() || (!end.is_empty() && end <= self.end())
    }
}

/// What to do after a region error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Retry immediately, because the cache was updated.
    Again,
    /// Retry after a backoff of at least `millis_min` milliseconds.
    Pause { cause: Cause, millis_min: u64 },
    /// The outcome of the write is unknown.
    Undetermined,
    /// The error is not retryable.
    Refuse,
}

const fn pause(cause: Cause) -> Step {
    Step::Pause { cause, millis_min: 0 }
}

/// Regions by start key.
#[derive(Default)]
pub struct RegionCache {
    by_start: BTreeMap<Bytes, Arc<Region>>,
    starts: BTreeMap<RegionId, Bytes>,
}

impl RegionCache {
    /// Returns the region that contains `boundary`, a key encoded as a region boundary.
    pub fn find(&self, boundary: &Bytes) -> Option<Arc<Region>> {
        let (_, region) = self.by_start.range::<Bytes, _>(..=boundary).next_back()?;
        region.contains(boundary).then(|| region.clone())
    }

    /// Returns the region that contains the last keys before `end`. An empty `end` is unbounded.
    pub fn find_before(&self, end: &Bytes) -> Option<Arc<Region>> {
        let mut below = if end.is_empty() {
            self.by_start.range::<Bytes, _>(..)
        } else {
            self.by_start.range::<Bytes, _>(..end)
        };
        let (_, region) = below.next_back()?;
        region.reaches(end).then(|| region.clone())
    }

    /// Returns where the uncached keys just before the boundary `end` start, if there are any.
    pub(crate) fn gap_before(&self, end: &Bytes) -> Option<Bytes> {
        match self.by_start.range::<Bytes, _>(..end).next_back() {
            Some((_, below)) => (!below.reaches(end)).then(|| below.end().clone()),
            None => (!end.is_empty()).then(Bytes::new),
        }
    }

    /// Inserts a region and removes those that it overlaps, unless one of them is newer.
    pub fn insert(&mut self, region: impl Into<Arc<Region>>) {
        let region = region.into();
        let overlapped = self.overlapping(&region);
        if overlapped.iter().any(|old| old.epoch() > region.epoch()) {
            return;
        }
        overlapped.iter().for_each(|old| self.remove(old.id()));
        // The same region may be cached with a different range.
        self.remove(region.id());
        self.starts.insert(region.id(), region.start().clone());
        self.by_start.insert(region.start().clone(), region);
    }

    fn overlapping(&self, region: &Region) -> Vec<Arc<Region>> {
        let before = self.find(region.start());
        let inside = self
            .by_start
            .range::<Bytes, _>(region.start()..)
            .map(|(_, other)| other.clone());
        let inside = inside.take_while(|other| region.end().is_empty() || other.starts_before(region.end()));
        let mut found: Vec<_> = before.into_iter().chain(inside).collect();
        found.dedup_by_key(|region| region.id());
        found
    }

    fn remove(&mut self, id: RegionId) {
        if let Some(start) = self.starts.remove(&id) {
            self.by_start.remove(&start);
        }
    }

    /// Removes `region`, unless its entry has changed since the lookup.
    pub fn forget(&mut self, region: &Region) {
        if self.current(region) {
            self.remove(region.id());
        }
    }

    fn current(&self, region: &Region) -> bool {
        let held = self.starts.get(&region.id()).and_then(|start| self.by_start.get(start));
        held.is_some_and(|held| held.epoch() == region.epoch() && held.peer.id == region.peer.id)
    }

    /// Directs the region's requests to `peer`.
    fn set_peer(&mut self, region: &Region, peer: metapb::Peer, turns: usize) {
        if self.current(region) {
            self.by_start.insert(
                region.start().clone(),
                Arc::new(Region {
                    peer,
                    turns,
                    ..region.clone()
                }),
            );
        }
    }

    /// Switches to the next replica. After all have been tried, the region [is in doubt](Region::is_in_doubt).
    pub fn try_next_peer(&mut self, region: &Region) {
        let peers = &region.meta.peers;
        let at = peers.iter().position(|peer| peer.id == region.peer.id).unwrap_or(0);
        self.set_peer(region, peers[(at + 1) % peers.len()], region.turns + 1);
    }

    /// Allows another round over the replicas, for when PD has no newer information.
    pub fn believe(&mut self, region: &Region) {
        self.set_peer(region, region.peer, 0);
    }

    /// Updates the cache from a region error, and returns what to do next.
    pub fn on_error(&mut self, region: &Region, error: &errorpb::Error) -> Step {
        if let Some(not_leader) = &error.not_leader {
            return self.on_not_leader(region, not_leader.leader.as_ref());
        }
        if let Some(mismatch) = &error.epoch_not_match {
            return self.on_epoch_not_match(region, &mismatch.current_regions);
        }
        if let Some(busy) = &error.server_is_busy {
            let millis_min = busy.backoff_ms.max(busy.estimated_wait_ms.into());
            return Step::Pause {
                cause: Cause::Busy,
                millis_min,
            };
        }
        if error.undetermined_result.is_some() {
            return Step::Undetermined;
        }
        // The replica's resolved timestamp is too low. The retry goes to the leader.
        if error.data_is_not_ready.is_some() {
            return Step::Again;
        }
        if error.raft_entry_too_large.is_some() {
            return Step::Refuse;
        }
        if error.disk_full.is_some() || error.recovery_in_progress.is_some() || error.flashback_in_progress.is_some() {
            return pause(Cause::Busy);
        }
        let stays = error.stale_command.is_some()
            || error.proposal_in_merging_mode.is_some()
            || error.read_index_not_ready.is_some()
            || error.region_not_initialized.is_some()
            || error.max_timestamp_not_synced.is_some();
        if !stays {
            // The region, store or peer does not match, or the error is unknown to this version. Reload from PD.
            self.forget(region);
        }
        pause(Cause::Stale)
    }

    fn on_not_leader(&mut self, region: &Region, hint: Option<&metapb::Peer>) -> Step {
        match hint.filter(|hint| hint.id != 0 && hint.id != region.peer.id) {
            Some(hint) if region.meta.peers.iter().any(|peer| peer.id == hint.id) => {
                self.set_peer(region, *hint, 0);
                Step::Again
            }
            // The leader joined the region after it was cached.
            Some(_) => {
                self.forget(region);
                pause(Cause::Stale)
            }
            None => {
                self.try_next_peer(region);
                pause(Cause::Election)
            }
        }
    }

    fn on_epoch_not_match(&mut self, region: &Region, current: &[metapb::Region]) -> Step {
        self.forget(region);
        let mut learned = false;
        for meta in current {
            // The responding store led the old region, so it probably leads the new ones.
            let leader = meta.peers.iter().find(|peer| peer.store_id == region.peer.store_id).copied();
            // The store may have an older epoch than the client.
            if let Some(new) = Region::new(meta.clone(), leader).filter(|new| new.epoch() > region.epoch()) {
                self.insert(new);
                learned = true;
            }
        }
        if learned { Step::Again } else { pause(Cause::Stale) }
    }
}

#[cfg(test)]
mod tests;
