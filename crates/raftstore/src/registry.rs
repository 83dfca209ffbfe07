//! Tracks which regions and key ranges a store holds. Messages, Raft snapshots and splits consult the registry before they create
//! a peer or replace data.
//!
//! Invariant: the ranges of different regions never overlap, including ranges that are reserved for incoming snapshots.
//!
//! A peer learns of a split or a prepared merge later than its applier, and serves reads of its old range until then. That range
//! stays taken meanwhile, even for its new owner. The owner can write to it, but gets no snapshot, and leaves its data to the
//! sweep if it is destroyed.

mod footprint;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::{PeerId, RegionId, StoreId};
use bytes::Bytes;
use engine::keys;
use engine::kv::{Tap, journal, region_range};
use parking_lot::{Mutex, MutexGuard};
use proto::metapb::{Peer, Region, RegionEpoch};

use self::footprint::Footprint;
use crate::RaftMessage;
use crate::log::LogPosition;
use crate::region::map::RegionMap;
use crate::region::merge::{self, Merging};
use crate::region::quarantine::Quarantine;
use crate::region::split::Parts;
use crate::region::{self};

/// The limit on messages buffered for peers that a split will create. The oldest are dropped. Each is a vote request or an empty
/// heartbeat.
const EARLY_MAX: usize = 256;

/// The registry's record of a region on this store.
#[derive(Clone, Debug)]
struct RegionEntry {
    peer: PeerId,
    /// Set once the peer is initialized.
    region: Option<Region>,
    /// The range that an uninitialized peer was created for. Its snapshot may be about to reserve that range.
    expected: Option<Box<Region>>,
    /// The region of an incoming Raft snapshot.
    incoming: Option<Region>,
    /// The log position of that snapshot.
    incoming_at: LogPosition,
    /// The epoch since which this peer has applied every change from the log, without a snapshot.
    since: RegionEpoch,
    /// Set while the region is the source of a prepared merge.
    merging: Option<Merging>,
    /// Other stores have reported that the region was merged into its target.
    is_merged_away: bool,
    /// The target is about to commit the merge, so the region must not be destroyed.
    is_claimed: bool,
    /// The peer is destroyed, but some of its data or log remains.
    is_destroying: bool,
    /// A split has initialized the region, but its peer has not been notified. A snapshot must not be accepted in between.
    is_initializing: bool,
    /// Its applier waits at an ingest entry, or at a merge whose source is gone. It may never continue without a Raft snapshot.
    is_paused: bool,
    /// The merge target that waits for its applier.
    awaited_by: Option<RegionId>,
}

impl RegionEntry {
    fn new(peer: PeerId, region: Option<Region>) -> RegionEntry {
        RegionEntry {
            peer,
            since: region.as_ref().map(region::epoch).unwrap_or_default(),
            region,
            expected: None,
            incoming: None,
            incoming_at: LogPosition::default(),
            merging: None,
            is_merged_away: false,
            is_claimed: false,
            is_destroying: false,
            is_initializing: false,
            is_paused: false,
            awaited_by: None,
        }
    }
}

/// The record of a destroyed peer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tombstone {
    /// The highest ID among the region's destroyed peers.
    pub peer: PeerId,
    /// The region's last epoch. `since` is the epoch since which the peer had applied every change from the log.
    pub epoch: RegionEpoch,
    pub since: RegionEpoch,
    /// The merge target, or zero if the peer was removed by a membership change.
    pub merged_into: RegionId,
    /// The target's version after the merge, or zero if it is unknown.
    pub merged_version: u64,
    /// The peer's applied position at its removal, or the prepare entry of its merge. It is known to be committed.
    pub applied: LogPosition,
}

/// The state of a merge source, as its target sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The source has applied its prepare entry.
    Ready,
    Lags,
    /// The source's data is gone. Other stores finished the merge, and it was destroyed to accept the target's snapshot.
    Gone,
}

/// The peer of a new region that a split creates on this store.
#[derive(Clone, Debug, PartialEq)]
pub struct NewSplitPeer {
    pub region: Region,
    pub me: Peer,
    /// A message from another store has already created the peer, which is uninitialized.
    pub was_waiting: bool,
}

#[derive(Default)]
struct Inner {
    held: BTreeMap<RegionId, RegionEntry>,
    /// Of the `region` of each entry in `held`.
    footprint: Footprint,
    tombstones: BTreeMap<RegionId, Tombstone>,
    /// The regions in `held` whose peers are forked.
    forked: BTreeSet<RegionId>,
    early: VecDeque<RaftMessage>,
    /// Ranges of engine keys that belong to no region and are being deleted.
    clearing: Vec<(Bytes, Bytes)>,
    /// Regions as they were before a split or a prepared merge. Each stays until its peer has a higher version or is gone.
    still_read: Vec<Region>,
}

/// Shared by a store and its appliers.
#[derive(Default)]
pub struct Registry {
    /// Held while a split or merge is written to the engine, and so by every method that must not act on an unwritten one. A Raft
    /// thread must not call those methods. Lock it before `inner`.
    transfer: Mutex<()>,
    /// Acquired last, and never held during I/O, because the Raft threads need it.
    inner: Mutex<Inner>,
    /// The peers in `inner.held`, so that incoming messages need not take its lock. It changes only under that lock.
    peers: RegionMap<PeerId>,
    version: AtomicU64,
    quarantine: AtomicU64,
    tap: Arc<Tap>,
}

fn reaches(epoch: RegionEpoch, wanted: RegionEpoch) -> bool {
    epoch.version >= wanted.version && epoch.conf_ver >= wanted.conf_ver
}

/// The engine keys of a region's journal and of its data.
pub(crate) fn engine_ranges(region: &Region) -> [(Bytes, Bytes); 2] {
    let data = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
    [journal::engine_range(&region_range(region)), data]
}

fn has_engine_keys(region: &Region, start: &[u8], end: &[u8]) -> bool {
    engine_ranges(region).iter().any(|range| overlaps(range, start, end))
}

fn overlaps(range: &(Bytes, Bytes), start: &[u8], end: &[u8]) -> bool {
    range.0[..] < *end && *start < range.1[..]
}

/// Returns the parts of the engine keys `[start, end)` that are outside all of `regions`.
pub(crate) fn gaps_between(regions: &[Region], start: &Bytes, end: &Bytes) -> Vec<(Bytes, Bytes)> {
    let ranges = regions.iter().flat_map(engine_ranges);
    let mut owned: Vec<_> = ranges.filter(|range| overlaps(range, start, end)).collect();
    owned.sort();
    let (mut gaps, mut next) = (Vec::new(), start.clone());
    for (owned_start, owned_end) in owned.into_iter().chain([(end.clone(), end.clone())]) {
        if next < owned_start {
            gaps.push((next.clone(), owned_start));
        }
        next = next.max(owned_end);
    }
    gaps
}

impl Inner {
    fn insert(&mut self, id: RegionId, held: RegionEntry) {
        self.remove(id);
        self.footprint.add(held.region.as_ref());
        self.held.insert(id, held);
    }

    fn remove(&mut self, id: RegionId) -> Option<RegionEntry> {
        let held = self.held.remove(&id)?;
        self.footprint.remove(held.region.as_ref());
        Some(held)
    }

    /// Sets the range and the members of a region, if it is registered.
    fn set_region(&mut self, region: &Region) {
        if let Some(held) = self.held.get_mut(&RegionId(region.id)) {
            self.footprint.add(Some(region));
            self.footprint.remove(held.region.replace(region.clone()).as_ref());
        }
    }

    /// Returns the ranges that peers hold, expect, have reserved or may still read.
    fn owned(&self) -> Vec<Region> {
        let ranges = self.held.values().flat_map(|held| {
            let own = held.region.as_ref().or(held.expected.as_deref());
            own.into_iter().chain(&held.incoming)
        });
        ranges.chain(&self.still_read).cloned().collect()
    }

    /// Keeps the region's current range taken for its peer's reads. Call it before the region gets its next version.
    fn keep_readable(&mut self, id: RegionId) {
        self.still_read
            .extend(self.held.get(&id).and_then(|held| held.region.clone()));
    }

    /// Returns true if another region holds, has reserved or may still read part of the range.
    fn is_taken(&self, range: &Region) -> bool {
        let others = self.held.iter().filter(|(id, _)| id.0 != range.id);
        others
            .flat_map(|(_, held)| held.region.iter().chain(&held.incoming))
            .chain(self.still_read.iter().filter(|old| old.id != range.id))
            .any(|other| region::overlap(other, range))
            || self.clearing.iter().any(|(start, end)| has_engine_keys(range, start, end))
    }

    /// Returns true if the target's log, as applied on this store, proves that the merge cannot commit. If the target had
    /// committed it, this store would have applied that entry and would no longer have the source.
    fn is_merge_aborted_by_target(&self, merging: &Merging) -> bool {
        let id = RegionId(merging.target.id);
        let then = region::epoch(&merging.target);
        let (now, since, is_over) = match (self.held.get(&id), self.tombstones.get(&id)) {
            (Some(held), _) => (held.region.as_ref().map(region::epoch).unwrap_or_default(), held.since, false),
            // A target that was itself merged away committed no merge in its last epoch.
            (None, Some(tombstone)) => (
                tombstone.epoch,
                tombstone.since,
                tombstone.merged_into.is_some() && tombstone.epoch == then,
            ),
            (None, None) => return false,
        };
        reaches(then, since) && (is_over || merge::is_later_epoch(now, then))
    }
}

impl Registry {
    /// Returns the tap through which the appliers report their batches.
    pub fn tap(&self) -> &Arc<Tap> {
        &self.tap
    }

    /// Returns a number that changes whenever [`Registry::boundaries`] may have, or a range may have
    /// become [unowned](Registry::unowned). Read it before them.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Takes the lock in order to change a region's range or members.
    fn change(&self) -> MutexGuard<'_, Inner> {
        let inner = self.inner.lock();
        self.version.fetch_add(1, Ordering::Release);
        inner
    }

    /// Returns the start and end keys of the regions, as engine keys in ascending order.
    pub fn boundaries(&self) -> Vec<Bytes> {
        self.inner.lock().footprint.boundaries()
    }

    /// Returns the stores that share a region with this one, including this one.
    pub fn stores(&self) -> BTreeSet<StoreId> {
        self.inner.lock().footprint.stores()
    }

    /// Returns the number of peers.
    pub fn count(&self) -> usize {
        self.peers.len()
    }

    /// Returns the regions that also have a peer on `store`.
    pub fn shared_with(&self, store: StoreId) -> Vec<RegionId> {
        let inner = self.inner.lock();
        let regions = inner.held.values().filter_map(|held| held.region.as_ref());
        let shared = regions.filter(|region| region::peer_on(region, store).is_some());
        shared.map(|region| RegionId(region.id)).collect()
    }

    pub fn ids(&self) -> Vec<RegionId> {
        self.inner.lock().held.keys().copied().collect()
    }

    pub(crate) fn quarantine(&self) -> Quarantine {
        Quarantine(self.quarantine.load(Ordering::Acquire))
    }

    pub(crate) fn set_quarantine(&self, quarantine: Quarantine) {
        self.quarantine.store(quarantine.0, Ordering::Release);
    }

    /// Counts the initialized peers that the quarantine covers. Takes no lock on a store that was never rolled back.
    pub(crate) fn count_quarantined(&self) -> usize {
        let quarantine = self.quarantine();
        if quarantine == Quarantine::default() {
            return 0;
        }
        let is_covered = |held: &&RegionEntry| {
            let epoch = held.region.as_ref().map(region::epoch);
            epoch.is_some_and(|epoch| quarantine.covers(held.peer, epoch))
        };
        self.inner.lock().held.values().filter(is_covered).count()
    }

    /// Records whether a region's peer is forked.
    pub fn set_forked(&self, id: RegionId, is_forked: bool) {
        let inner = &mut *self.inner.lock();
        if let Some(held) = inner.held.get_mut(&id).filter(|_| is_forked) {
            // Only the other side may have merged the region.
            held.is_merged_away = false;
            inner.forked.insert(id);
        } else {
            inner.forked.remove(&id);
        }
    }

    pub(crate) fn is_forked(&self, id: RegionId) -> bool {
        self.inner.lock().forked.contains(&id)
    }

    pub(crate) fn count_forked(&self) -> usize {
        self.inner.lock().forked.len()
    }

    /// Returns a region's peer ID, and the region if the peer is initialized.
    pub fn held(&self, id: RegionId) -> Option<(PeerId, Option<Region>)> {
        let inner = self.inner.lock();
        let held = inner.held.get(&id)?;
        Some((held.peer, held.region.clone()))
    }

    /// Returns true if this is the store's current peer of the region.
    pub fn holds(&self, id: RegionId, peer: PeerId) -> bool {
        self.peers.get(id, |held| *held) == Some(peer)
    }

    pub fn hold(&self, id: RegionId, peer: PeerId, region: Option<Region>) {
        let mut inner = self.change();
        let mut held = RegionEntry::new(peer, region);
        if let Some(before) = inner.remove(id) {
            (held.incoming, held.incoming_at) = (before.incoming, before.incoming_at);
        }
        inner.insert(id, held);
        self.peers.insert(id, peer);
    }

    /// Registers an uninitialized peer. Returns false if the region is already registered, or if part of the range is taken.
    pub fn try_register(&self, peer: PeerId, range: &Region) -> bool {
        let _transfer = self.transfer.lock();
        let mut inner = self.inner.lock();
        let id = RegionId(range.id);
        let is_free = !inner.held.contains_key(&id) && !inner.is_taken(range);
        if is_free {
            // Copy the keys, because slices would keep the whole message in memory.
            let expected = Some(Box::new(Region {
                start_key: Bytes::copy_from_slice(&range.start_key),
                end_key: Bytes::copy_from_slice(&range.end_key),
                ..Region::default()
            }));
            let held = RegionEntry::new(peer, None);
            inner.insert(id, RegionEntry { expected, ..held });
            self.peers.insert(id, peer);
        }
        is_free
    }

    /// Restores the state of a registered region after a restart.
    pub fn restore(&self, id: RegionId, since: RegionEpoch, merging: Option<Merging>) {
        if let Some(held) = self.inner.lock().held.get_mut(&id) {
            (held.since, held.merging) = (since, merging);
        }
    }

    /// Returns the tombstone of the region's destroyed peer.
    pub fn tombstone(&self, id: RegionId) -> Option<Tombstone> {
        self.inner.lock().tombstones.get(&id).cloned()
    }

    /// Restores a tombstone after a restart.
    pub fn restore_tombstone(&self, id: RegionId, tombstone: Tombstone) {
        self.inner.lock().tombstones.insert(id, tombstone);
    }

    /// Marks a peer as destroyed and records its applied position. Returns its tombstone and its last known region, whose range
    /// stays taken until [`free`](Registry::free). Returns `None` if a merge target takes its data.
    pub fn mark_destroyed(&self, id: RegionId, peer: PeerId, applied: LogPosition) -> Option<(Tombstone, Option<Region>)> {
        let _transfer = self.transfer.lock();
        let inner = &mut *self.inner.lock();
        let held = inner.held.get_mut(&id);
        if held.as_ref().is_some_and(|held| held.is_claimed) {
            return None;
        }
        let tombstone = inner.tombstones.entry(id).or_default();
        if tombstone.merged_into.is_some() {
            return None;
        }
        tombstone.peer = tombstone.peer.max(peer);
        if applied.index > tombstone.applied.index {
            tombstone.applied = applied;
        }
        let known = held.and_then(|held| {
            held.is_destroying = true;
            (tombstone.epoch, tombstone.since) = (held.region.as_ref().map(region::epoch).unwrap_or_default(), held.since);
            held.region.clone()
        });
        Some((tombstone.clone(), known))
    }

    /// Returns true while a destroyed peer's data or log is being deleted. No new peer of the region can be created until then.
    pub fn is_destroying(&self, id: RegionId) -> bool {
        self.inner.lock().held.get(&id).is_some_and(|held| held.is_destroying)
    }

    /// Releases the range of a [destroyed](Registry::mark_destroyed) peer whose data has been deleted.
    pub fn free(&self, id: RegionId) {
        let mut inner = self.change();
        inner.remove(id);
        inner.forked.remove(&id);
        inner.still_read.retain(|old| old.id != id.0);
        self.peers.remove(id);
    }

    /// Records that the peer of a [merged](Registry::merge) source is gone, and so serves no reads.
    pub fn on_source_removed(&self, id: RegionId) {
        let is_read = self.inner.lock().still_read.iter().any(|old| old.id == id.0);
        if is_read {
            self.change().still_read.retain(|old| old.id != id.0);
        }
    }

    /// Records another store's report that the region was merged into `merged_into`, which then had `version`.
    ///
    /// The replica normally stays until this store applies the merge, which needs its data, or until the target's snapshot needs
    /// its range. Returns true if it can be destroyed now: it has no data, the target has no peer here, or a snapshot has moved
    /// the target past the merge.
    pub fn on_merged_away(&self, id: RegionId, merged_into: RegionId, version: u64) -> bool {
        let mut inner = self.inner.lock();
        let Some(held) = inner.held.get_mut(&id) else { return false };
        held.is_merged_away = true;
        let is_empty = held.region.is_none() && held.incoming.is_none();
        let is_past = |target: &RegionEntry| {
            let reached = target.region.as_ref().map_or(0, |region| region::epoch(region).version);
            version > 0 && reached >= version
        };
        is_empty || inner.held.get(&merged_into).is_none_or(is_past)
    }

    /// Returns the regions that block a snapshot of this range, provided that all of them have been merged away.
    pub fn merged_away_in(&self, range: &Region) -> Vec<RegionId> {
        let inner = self.inner.lock();
        let others = inner.held.iter().filter(|(id, held)| {
            let overlaps = |other: &Region| region::overlap(other, range);
            id.0 != range.id && (held.region.as_ref().is_some_and(overlaps) || held.incoming.as_ref().is_some_and(overlaps))
        });
        let others: Vec<_> = others.map(|(id, held)| (*id, held.is_merged_away)).collect();
        if others.iter().all(|(_, is_merged_away)| *is_merged_away) {
            others.into_iter().map(|(id, _)| id).collect()
        } else {
            Vec::new()
        }
    }

    /// Sets or clears a region's prepared merge. Returns true if the target has already aborted it.
    pub fn set_merging(&self, id: RegionId, merging: Option<Merging>) -> bool {
        let _transfer = self.transfer.lock();
        let mut inner = self.inner.lock();
        let is_merge_aborted_by_target = merging
            .as_ref()
            .is_some_and(|merging| inner.is_merge_aborted_by_target(merging));
        if merging.is_some() {
            inner.keep_readable(id);
        }
        if let Some(held) = inner.held.get_mut(&id) {
            held.merging = merging;
        }
        is_merge_aborted_by_target
    }

    /// Returns the sources whose prepared merge into `target` can no longer commit.
    pub fn aborted_sources_of(&self, target: RegionId) -> Vec<RegionId> {
        let inner = self.inner.lock();
        let waits = |held: &RegionEntry| {
            held.merging
                .as_ref()
                .is_some_and(|merging| merging.target.id == target.0 && inner.is_merge_aborted_by_target(merging))
        };
        inner.held.iter().filter(|(_, held)| waits(held)).map(|(id, _)| *id).collect()
    }

    /// Returns true if the region's prepared merge can no longer commit.
    pub fn is_merge_aborted(&self, id: RegionId) -> bool {
        let inner = self.inner.lock();
        let merging = inner.held.get(&id).and_then(|held| held.merging.as_ref());
        merging.is_some_and(|merging| inner.is_merge_aborted_by_target(merging))
    }

    /// Returns the state of the source whose prepare entry is at `at`. A ready source stays registered until the merge commits.
    pub fn claim(&self, id: RegionId, at: LogPosition) -> Source {
        let _transfer = self.transfer.lock();
        let mut inner = self.inner.lock();
        match inner.held.get_mut(&id) {
            None => Source::Gone,
            // A source that has been merged elsewhere has no leader that could rebuild it.
            Some(held) if held.is_destroying || held.is_paused => Source::Gone,
            Some(held) if held.merging.as_ref().is_some_and(|merging| merging.at == at) => {
                held.is_claimed = true;
                Source::Ready
            }
            Some(_) => Source::Lags,
        }
    }

    /// Returns true if the region is registered, and no merge target has claimed it.
    pub fn is_unclaimed(&self, id: RegionId) -> bool {
        self.inner.lock().held.get(&id).is_some_and(|held| !held.is_claimed)
    }

    /// Records that the merge target `target` is about to wait for `source`.
    pub fn await_source(&self, source: RegionId, target: RegionId) {
        if let Some(held) = self.inner.lock().held.get_mut(&source) {
            held.awaited_by = Some(target);
        }
    }

    /// Records whether a region's applier is paused. Returns the merge target that may wait for that applier.
    pub fn set_paused(&self, id: RegionId, is_paused: bool) -> Option<RegionId> {
        let mut inner = self.inner.lock();
        let held = inner.held.get_mut(&id)?;
        held.is_paused = is_paused;
        held.awaited_by
    }

    /// The regions that hold any of the engine keys in `[start, end)`.
    pub fn overlapping(&self, start: &[u8], end: &[u8]) -> Vec<RegionId> {
        let inner = self.inner.lock();
        let regions = inner.held.values().filter_map(|held| held.region.as_ref());
        let regions = regions.filter(|region| has_engine_keys(region, start, end));
        regions.map(|region| RegionId(region.id)).collect()
    }

    /// Returns the parts of the engine keys `[start, end)` that no peer holds, expects, has reserved or may still read.
    pub fn unowned(&self, start: &Bytes, end: &Bytes) -> Vec<(Bytes, Bytes)> {
        let owned = self.inner.lock().owned();
        gaps_between(&owned, start, end)
    }

    /// Calls `clear` with each [unowned](Registry::unowned) part of the engine keys `[start, end)`. No region can take these
    /// parts during the call. Only one thread may call this.
    pub fn with_unowned<E>(
        &self,
        start: &Bytes,
        end: &Bytes,
        mut clear: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let transfer = self.transfer.lock();
        let mut inner = self.inner.lock();
        let gaps = gaps_between(&inner.owned(), start, end);
        inner.clearing.clone_from(&gaps);
        drop((inner, transfer));
        let result = gaps.iter().try_for_each(|(start, end)| clear(start, end));
        self.inner.lock().clearing.clear();
        result
    }

    /// Moves the range of a [`Ready`](Source::Ready) source to its target, which becomes `whole`. `write` gets the source's peer
    /// ID and persists the change. No peer is created or destroyed until it returns. Returns `None` if the source is gone.
    pub fn merge<T>(&self, source: RegionId, whole: &Region, write: impl FnOnce(PeerId) -> T) -> Option<T> {
        let _transfer = self.transfer.lock();
        let mut inner = self.change();
        let gone = inner.remove(source)?;
        inner.forked.remove(&source);
        self.peers.remove(source);
        let tombstone = Tombstone {
            peer: gone.peer,
            epoch: gone.region.as_ref().map(region::epoch).unwrap_or_default(),
            since: gone.since,
            merged_into: RegionId(whole.id),
            merged_version: region::epoch(whole).version,
            applied: gone.merging.map(|merging| merging.at).unwrap_or_default(),
        };
        inner.tombstones.insert(source, tombstone);
        inner.set_region(whole);
        drop(inner);
        Some(write(gone.peer))
    }

    /// Returns true if another region holds, has reserved or may still read part of the range.
    pub fn is_taken(&self, range: &Region) -> bool {
        self.inner.lock().is_taken(range)
    }

    /// Reserves the range for the snapshot at `at`, until it is installed or [released](Registry::release). Returns false if part
    /// of the range is taken.
    pub fn reserve(&self, range: &Region, at: LogPosition) -> bool {
        let _transfer = self.transfer.lock();
        let mut inner = self.inner.lock();
        if inner.is_taken(range) {
            return false;
        }
        if let Some(held) = inner.held.get_mut(&RegionId(range.id)) {
            if held.is_initializing {
                return false;
            }
            let boundaries = |region: &Region| (region.start_key.clone(), region.end_key.clone());
            // A snapshot with different boundaries is being installed, and its range must stay reserved.
            if held
                .incoming
                .as_ref()
                .is_some_and(|incoming| boundaries(incoming) != boundaries(range))
            {
                return false;
            }
            (held.incoming, held.incoming_at) = (Some(range.clone()), at);
        }
        true
    }

    /// Releases the reservation of the rejected snapshot at `at`, unless a later snapshot has replaced it.
    pub fn release(&self, id: RegionId, at: LogPosition) {
        if let Some(held) = self.change().held.get_mut(&id) {
            held.incoming.take_if(|_| held.incoming_at == at);
        }
    }

    /// Records an installed snapshot. This store has not seen the changes that led to it.
    pub fn on_installed(&self, region: &Region) {
        let mut inner = self.change();
        if let Some(held) = inner.held.get_mut(&RegionId(region.id)) {
            (held.since, held.merging) = (region::epoch(region), None);
            (held.expected, held.incoming, held.is_paused) = (None, None, false);
        }
        inner.set_region(region);
    }

    /// Records a region's new range and membership. A late update with an older epoch is ignored.
    pub fn on_region_changed(&self, region: &Region) {
        let mut inner = self.change();
        let Some(held) = inner.held.get_mut(&RegionId(region.id)) else {
            return;
        };
        held.is_initializing = false;
        let epoch = region::epoch(region);
        held.incoming.take_if(|incoming| reaches(epoch, region::epoch(incoming)));
        if held.region.as_ref().is_none_or(|known| reaches(epoch, region::epoch(known))) {
            inner.set_region(region);
        }
    }

    /// As [`Registry::on_region_changed`], once the peer itself has `region` and so serves no reads of an older range.
    pub fn on_peer_updated(&self, region: &Region) {
        self.on_region_changed(region);
        let version = region::epoch(region).version;
        self.tap().on_version_known(RegionId(region.id), version);
        let is_still_read = |old: &Region| old.id != region.id || region::epoch(old).version >= version;
        self.change().still_read.retain(is_still_read);
    }

    /// Registers a split, and returns the peers to create. It omits those that have already been destroyed or replaced. `write`
    /// persists the change. No peer is created or destroyed until it returns.
    pub fn split<T>(&self, parts: &Parts, me: &Peer, write: impl FnOnce(&[NewSplitPeer]) -> T) -> (Vec<NewSplitPeer>, T) {
        let _transfer = self.transfer.lock();
        let mut inner = self.change();
        inner.keep_readable(RegionId(parts.region.id));
        inner.set_region(&parts.region);
        let mut created = Vec::with_capacity(parts.children.len());
        for child in &parts.children {
            let id = RegionId(child.id);
            let Some(peer) = child.peers.iter().find(|peer| peer.store_id == me.store_id) else {
                continue;
            };
            let is_gone = inner.tombstones.get(&id).is_some_and(|gone| peer.id <= gone.peer.0);
            let other = inner.held.get(&id);
            if is_gone || other.is_some_and(|held| held.peer.0 != peer.id) {
                continue;
            }
            if let Some(range) = other.and_then(|held| held.region.as_ref()) {
                panic!("a split creates region {id}, but its peer already holds {range:?}");
            }
            let was_waiting = other.is_some();
            let held = RegionEntry {
                is_initializing: was_waiting,
                ..RegionEntry::new(PeerId(peer.id), Some(child.clone()))
            };
            inner.insert(id, held);
            self.peers.insert(id, PeerId(peer.id));
            created.push(NewSplitPeer {
                region: child.clone(),
                me: *peer,
                was_waiting,
            });
        }
        drop(inner);
        let written = write(&created);
        (created, written)
    }

    /// Buffers a message for a peer that a split has not created yet. Only the newest message per sender is kept.
    pub fn buffer_early_message(&self, message: RaftMessage) {
        let mut inner = self.inner.lock();
        let key = |message: &RaftMessage| (message.region_id, message.from.map(|from| from.id));
        inner.early.retain(|kept| key(kept) != key(&message));
        inner.early.push_back(message);
        if inner.early.len() > EARLY_MAX {
            inner.early.pop_front();
        }
    }

    /// Takes the buffered messages of a region.
    pub fn take_early(&self, id: RegionId) -> Vec<RaftMessage> {
        let mut inner = self.inner.lock();
        let (taken, left) = std::mem::take(&mut inner.early)
            .into_iter()
            .partition(|message| message.region_id == id.0);
        inner.early = left;
        Vec::from(taken)
    }
}

#[cfg(test)]
mod tests;
