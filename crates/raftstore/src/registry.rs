//! Which regions a store holds, and which ranges are taken: what messages, raft snapshots and splits must agree on before a peer is
//! made or data replaced.
//!
//! Invariant: no two ranges of different regions overlap, neither held nor on their way in as a raft snapshot.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{PeerId, RegionId, StoreId};
use bytes::Bytes;
use engine::keys;
use parking_lot::Mutex;
use proto::metapb::{Peer, Region, RegionEpoch};

use crate::merge::{self, Merging};
use crate::split::Parts;
use crate::storage::LogPosition;
use crate::{RaftMessage, region};

/// Messages kept for peers that a split will make; the oldest give way. Each is a vote request or an empty heartbeat.
const EARLY_MAX: usize = 256;

/// What is known of a region here without asking its peer.
#[derive(Clone, Debug)]
struct Held {
    peer: PeerId,
    /// Set once the peer has its range.
    region: Option<Region>,
    /// Of a raft snapshot that is on its way in.
    coming: Option<Region>,
    /// The last entry that it holds.
    coming_at: LogPosition,
    /// The epoch from which on this peer applied every change itself.
    since: RegionEpoch,
    /// It stands still, to be merged.
    merging: Option<Merging>,
    /// Other stores say that the region was merged away.
    is_dead: bool,
    /// Its target is about to take it over: it must stay until then.
    is_claimed: bool,
    /// Its peer is gone, but not all of its data and log.
    is_ending: bool,
    /// A split gave its range to a peer that has yet to hear of it: a raft snapshot would come between.
    is_beginning: bool,
    /// Its applier waits at an ingest entry.
    is_paused: bool,
    /// The merge target that waits for its applier.
    awaited_by: Option<RegionId>,
}

impl Held {
    fn new(peer: PeerId, region: Option<Region>) -> Held {
        Held {
            peer,
            since: region.as_ref().map(region::epoch).unwrap_or_default(),
            region,
            coming: None,
            coming_at: LogPosition::default(),
            merging: None,
            is_dead: false,
            is_claimed: false,
            is_ending: false,
            is_beginning: false,
            is_paused: false,
            awaited_by: None,
        }
    }
}

/// A peer that was here.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Grave {
    /// Highest id of such peers.
    pub peer: PeerId,
    /// Of the region at the end, and since when its peer had applied every change.
    pub epoch: RegionEpoch,
    pub since: RegionEpoch,
    /// The region that took the range over; none: the peer was removed.
    pub merged_into: RegionId,
    /// From this version on that region's range holds this one's; zero if unknown.
    pub merged_version: u64,
    /// What the peer had applied when it was removed, and so knew to be committed.
    pub applied: LogPosition,
}

/// How far a source has come that its target wants to take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// It applied all that the target takes over.
    Ready,
    Lags,
    /// Its data is no more: others finished the merge, and it made room for the target's raft snapshot.
    Gone,
}

/// A new region's peer, to be made on this store.
#[derive(Clone, Debug, PartialEq)]
pub struct Born {
    pub region: Region,
    pub me: Peer,
    /// Another store's message made a peer already, which waits for its range.
    pub was_waiting: bool,
}

#[derive(Default)]
struct Inner {
    held: BTreeMap<RegionId, Held>,
    graves: BTreeMap<RegionId, Grave>,
    early: VecDeque<RaftMessage>,
    /// Ranges of engine keys that belong to no region and are being deleted.
    clearing: Vec<(Bytes, Bytes)>,
}

/// Shared by a store and its appliers. Its lock is taken last, and never held for long.
#[derive(Default)]
pub struct Registry(Mutex<Inner>);

fn reaches(epoch: RegionEpoch, wanted: RegionEpoch) -> bool {
    epoch.version >= wanted.version && epoch.conf_ver >= wanted.conf_ver
}

/// A region's range in engine keys.
fn engine_range(region: &Region) -> (Bytes, Bytes) {
    (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key))
}

fn overlaps(range: &(Bytes, Bytes), start: &[u8], end: &[u8]) -> bool {
    range.0[..] < *end && *start < range.1[..]
}

impl Inner {
    /// Whether another region holds part of the range, or is about to.
    fn is_taken(&self, range: &Region) -> bool {
        let ranges = |held: &Held| [held.region.clone(), held.coming.clone()];
        let others = self.held.iter().filter(|(id, _)| id.0 != range.id);
        others
            .flat_map(|(_, held)| ranges(held))
            .flatten()
            .any(|other| region::overlap(&other, range))
            || self
                .clearing
                .iter()
                .any(|(start, end)| overlaps(&engine_range(range), start, end))
    }

    /// Whether the target of this merge has changed without the source, by what this store applied of the target's log itself. Had it
    /// taken the source over, then here too, and the source were no more.
    fn went_on(&self, merging: &Merging) -> bool {
        let id = RegionId(merging.target.id);
        let then = region::epoch(&merging.target);
        let (now, since, is_over) = match (self.held.get(&id), self.graves.get(&id)) {
            (Some(held), _) => (held.region.as_ref().map(region::epoch).unwrap_or_default(), held.since, false),
            // It stood still itself when it was taken over, and took nobody over in that epoch, its last.
            (None, Some(grave)) => (grave.epoch, grave.since, grave.merged_into.is_some() && grave.epoch == then),
            (None, None) => return false,
        };
        reaches(then, since) && (is_over || merge::has_moved_on(now, then))
    }
}

impl Registry {
    /// Stores with a peer of a region that has one here, and of these regions this one.
    pub fn stores(&self) -> BTreeSet<StoreId> {
        let inner = self.0.lock();
        let regions = inner.held.values().filter_map(|held| held.region.as_ref());
        regions
            .flat_map(|region| &region.peers)
            .map(|peer| StoreId(peer.store_id))
            .collect()
    }

    pub fn ids(&self) -> Vec<RegionId> {
        self.0.lock().held.keys().copied().collect()
    }

    /// The peer that is held of a region, and its range if it knows it.
    pub fn held(&self, id: RegionId) -> Option<(PeerId, Option<Region>)> {
        let inner = self.0.lock();
        let held = inner.held.get(&id)?;
        Some((held.peer, held.region.clone()))
    }

    /// Whether this peer is held of a region.
    pub fn holds(&self, id: RegionId, peer: PeerId) -> bool {
        self.0.lock().held.get(&id).is_some_and(|held| held.peer == peer)
    }

    pub fn hold(&self, id: RegionId, peer: PeerId, region: Option<Region>) {
        let mut inner = self.0.lock();
        let mut held = Held::new(peer, region);
        if let Some(before) = inner.held.remove(&id) {
            (held.coming, held.coming_at) = (before.coming, before.coming_at);
        }
        inner.held.insert(id, held);
    }

    /// Holds the range's region, without data yet, unless it is held by now or others hold part of the range.
    pub fn let_in(&self, peer: PeerId, range: &Region) -> bool {
        let mut inner = self.0.lock();
        let id = RegionId(range.id);
        let is_free = !inner.held.contains_key(&id) && !inner.is_taken(range);
        if is_free {
            inner.held.insert(id, Held::new(peer, None));
        }
        is_free
    }

    /// What a restart found out about a region that is held.
    pub fn recall(&self, id: RegionId, since: RegionEpoch, merging: Option<Merging>) {
        if let Some(held) = self.0.lock().held.get_mut(&id) {
            (held.since, held.merging) = (since, merging);
        }
    }

    /// The peer that was here and is gone.
    pub fn grave(&self, id: RegionId) -> Option<Grave> {
        self.0.lock().graves.get(&id).cloned()
    }

    /// Notes a peer that was gone before this start.
    pub fn restore_grave(&self, id: RegionId, grave: Grave) {
        self.0.lock().graves.insert(id, grave);
    }

    /// Notes that a peer is gone for good, and what it had applied; gives its grave and its range as last known, which
    /// stays taken until it is [free](Registry::free). `None`: its target takes over what it held.
    pub fn bury(&self, id: RegionId, peer: PeerId, applied: LogPosition) -> Option<(Grave, Option<Region>)> {
        let inner = &mut *self.0.lock();
        let held = inner.held.get_mut(&id);
        if held.as_ref().is_some_and(|held| held.is_claimed) {
            return None;
        }
        let grave = inner.graves.entry(id).or_default();
        if grave.merged_into.is_some() {
            return None;
        }
        grave.peer = grave.peer.max(peer);
        if applied.index > grave.applied.index {
            grave.applied = applied;
        }
        let known = held.and_then(|held| {
            held.is_ending = true;
            (grave.epoch, grave.since) = (held.region.as_ref().map(region::epoch).unwrap_or_default(), held.since);
            held.region.clone()
        });
        Some((grave.clone(), known))
    }

    /// Whether the region's peer is gone, but not all of its data and log: until then there can be no other.
    pub fn is_ending(&self, id: RegionId) -> bool {
        self.0.lock().held.get(&id).is_some_and(|held| held.is_ending)
    }

    /// Nothing is left of a peer that was [buried](Registry::bury).
    pub fn free(&self, id: RegionId) {
        self.0.lock().held.remove(&id);
    }

    /// Others say that the region is no more: its target took it over, which made that the target's `version`. Until that happens here, or the target
    /// needs its room, it stays: the target's log may lead there, and needs its data then. Returns whether it may go now, as it has none, no
    /// peer of that target is here, or a raft snapshot took that one past the merge.
    pub fn on_dead(&self, id: RegionId, merged_into: RegionId, version: u64) -> bool {
        let mut inner = self.0.lock();
        let Some(held) = inner.held.get_mut(&id) else { return false };
        held.is_dead = true;
        let is_empty = held.region.is_none() && held.coming.is_none();
        let is_past = |target: &Held| {
            let reached = target.region.as_ref().map_or(0, |region| region::epoch(region).version);
            version > 0 && reached >= version
        };
        is_empty || inner.held.get(&merged_into).is_none_or(is_past)
    }

    /// The regions that stand in the way of a raft snapshot of this range, if all of them are dead.
    pub fn dead_in(&self, range: &Region) -> Vec<RegionId> {
        let inner = self.0.lock();
        let others = inner.held.iter().filter(|(id, held)| {
            let overlaps = |other: &Region| region::overlap(other, range);
            id.0 != range.id && (held.region.as_ref().is_some_and(overlaps) || held.coming.as_ref().is_some_and(overlaps))
        });
        let others: Vec<_> = others.map(|(id, held)| (*id, held.is_dead)).collect();
        match others.iter().all(|(_, is_dead)| *is_dead) {
            true => others.into_iter().map(|(id, _)| id).collect(),
            false => Vec::new(),
        }
    }

    /// The region stands still from here on, or goes on. Returns whether its target went on without it already.
    pub fn set_merging(&self, id: RegionId, merging: Option<Merging>) -> bool {
        let mut inner = self.0.lock();
        let went_on = merging.as_ref().is_some_and(|merging| inner.went_on(merging));
        if let Some(held) = inner.held.get_mut(&id) {
            held.merging = merging;
        }
        went_on
    }

    /// Regions that stand still for a target that went on without them.
    pub fn left_by(&self, target: RegionId) -> Vec<RegionId> {
        let inner = self.0.lock();
        let waits = |held: &Held| {
            held.merging
                .as_ref()
                .is_some_and(|merging| merging.target.id == target.0 && inner.went_on(merging))
        };
        inner.held.iter().filter(|(_, held)| waits(held)).map(|(id, _)| *id).collect()
    }

    /// Whether the target of a region that stands still went on without it.
    pub fn is_left(&self, id: RegionId) -> bool {
        let inner = self.0.lock();
        let merging = inner.held.get(&id).and_then(|held| held.merging.as_ref());
        merging.is_some_and(|merging| inner.went_on(merging))
    }

    /// How far the source has come that stood still with the entry `at`. One that is ready stays until it is taken over.
    pub fn claim(&self, id: RegionId, at: LogPosition) -> Source {
        let mut inner = self.0.lock();
        match inner.held.get_mut(&id) {
            None => Source::Gone,
            // A source that has been merged elsewhere has no leader that could rebuild it.
            Some(held) if held.is_ending || held.is_paused => Source::Gone,
            Some(held) if held.merging.as_ref().is_some_and(|merging| merging.at == at) => {
                held.is_claimed = true;
                Source::Ready
            }
            Some(_) => Source::Lags,
        }
    }

    /// Records that the merge target `target` is about to wait for `source`.
    pub fn await_source(&self, source: RegionId, target: RegionId) {
        if let Some(held) = self.0.lock().held.get_mut(&source) {
            held.awaited_by = Some(target);
        }
    }

    /// Records whether a region's applier waits at an ingest entry. Returns the merge target that may wait for that applier.
    pub fn set_paused(&self, id: RegionId, is_paused: bool) -> Option<RegionId> {
        let mut inner = self.0.lock();
        let held = inner.held.get_mut(&id)?;
        held.is_paused = is_paused;
        held.awaited_by
    }

    /// The regions that hold any of the engine keys in `[start, end)`.
    pub fn overlapping(&self, start: &[u8], end: &[u8]) -> Vec<RegionId> {
        let inner = self.0.lock();
        let regions = inner.held.values().filter_map(|held| held.region.as_ref());
        let regions = regions.filter(|region| overlaps(&engine_range(region), start, end));
        regions.map(|region| RegionId(region.id)).collect()
    }

    /// Calls `clear` with each part of the engine keys `[start, end)` that no region holds or has reserved. No region can take
    /// these parts meanwhile. Only one thread may call this.
    pub fn with_unowned<E>(
        &self,
        start: &Bytes,
        end: &Bytes,
        mut clear: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut inner = self.0.lock();
        let regions = inner.held.values().flat_map(|held| held.region.iter().chain(&held.coming));
        let mut owned: Vec<_> = regions
            .map(engine_range)
            .filter(|range| overlaps(range, start, end))
            .collect();
        owned.sort();
        let (mut gaps, mut next) = (Vec::new(), start.clone());
        for (owned_start, owned_end) in owned.into_iter().chain([(end.clone(), end.clone())]) {
            if next < owned_start {
                gaps.push((next.clone(), owned_start));
            }
            next = next.max(owned_end);
        }
        inner.clearing.clone_from(&gaps);
        drop(inner);
        let result = gaps.iter().try_for_each(|(start, end)| clear(start, end));
        self.0.lock().clearing.clear();
        result
    }

    /// Gives the range of a source that is [`Ready`](Source::Ready) to its target, which `whole` says. `write` makes that lasting; until
    /// it returns no peer comes or goes. Gives its peer, or none if it is gone meanwhile.
    pub fn merge<T>(&self, source: RegionId, whole: &Region, write: impl FnOnce(PeerId) -> T) -> Option<T> {
        let mut inner = self.0.lock();
        let gone = inner.held.remove(&source)?;
        let grave = Grave {
            peer: gone.peer,
            epoch: gone.region.as_ref().map(region::epoch).unwrap_or_default(),
            since: gone.since,
            merged_into: RegionId(whole.id),
            merged_version: region::epoch(whole).version,
            applied: LogPosition::default(),
        };
        inner.graves.insert(source, grave);
        if let Some(held) = inner.held.get_mut(&RegionId(whole.id)) {
            held.region = Some(whole.clone());
        }
        Some(write(gone.peer))
    }

    /// Whether another region than the range's own holds part of it, or is about to.
    pub fn is_taken(&self, range: &Region) -> bool {
        self.0.lock().is_taken(range)
    }

    /// Reserves the range of the raft snapshot of the log up to `at` for its region until it is in place, or [`release`](Registry::release)d; `false`
    /// if others hold part of it.
    pub fn reserve(&self, range: &Region, at: LogPosition) -> bool {
        let mut inner = self.0.lock();
        if inner.is_taken(range) {
            return false;
        }
        if let Some(held) = inner.held.get_mut(&RegionId(range.id)) {
            if held.is_beginning {
                return false;
            }
            let borders = |region: &Region| (region.start_key.clone(), region.end_key.clone());
            // One with other borders is on its way into place: what it covers must stay taken.
            if held.coming.as_ref().is_some_and(|coming| borders(coming) != borders(range)) {
                return false;
            }
            (held.coming, held.coming_at) = (Some(range.clone()), at);
        }
        true
    }

    /// The raft snapshot up to `at` that was let in will not be put in place. Another may have come since.
    pub fn release(&self, id: RegionId, at: LogPosition) {
        if let Some(held) = self.0.lock().held.get_mut(&id) {
            held.coming.take_if(|_| held.coming_at == at);
        }
    }

    /// A raft snapshot was put in place: what led to it is not known here.
    pub fn on_installed(&self, region: &Region) {
        let mut inner = self.0.lock();
        if let Some(held) = inner.held.get_mut(&RegionId(region.id)) {
            (held.since, held.merging) = (region::epoch(region), None);
            held.region = Some(region.clone());
            (held.coming, held.is_paused) = (None, false);
        }
    }

    /// Notes a region's range and membership after they changed. News may come late: an older one changes nothing.
    pub fn on_region_changed(&self, region: &Region) {
        let mut inner = self.0.lock();
        let Some(held) = inner.held.get_mut(&RegionId(region.id)) else {
            return;
        };
        held.is_beginning = false;
        let epoch = region::epoch(region);
        if held.region.as_ref().is_none_or(|known| reaches(epoch, region::epoch(known))) {
            held.region = Some(region.clone());
        }
        held.coming.take_if(|coming| reaches(epoch, region::epoch(coming)));
    }

    /// Divides a held range as a split says, and tells which of the new regions get a peer here: those whose peer is not gone again
    /// or replaced by another already. `write` makes that lasting; until it returns no peer comes or goes.
    pub fn split<T>(&self, parts: &Parts, me: &Peer, write: impl FnOnce(&[Born]) -> T) -> (Vec<Born>, T) {
        let mut inner = self.0.lock();
        if let Some(held) = inner.held.get_mut(&RegionId(parts.region.id)) {
            held.region = Some(parts.region.clone());
        }
        let mut born = Vec::with_capacity(parts.children.len());
        for child in &parts.children {
            let id = RegionId(child.id);
            let Some(peer) = child.peers.iter().find(|peer| peer.store_id == me.store_id) else {
                continue;
            };
            let is_gone = inner.graves.get(&id).is_some_and(|gone| peer.id <= gone.peer.0);
            let other = inner.held.get(&id);
            if is_gone || other.is_some_and(|held| held.peer.0 != peer.id) {
                continue;
            }
            if let Some(range) = other.and_then(|held| held.region.as_ref()) {
                panic!("a split creates region {id}, but its peer already holds {range:?}");
            }
            let was_waiting = other.is_some();
            let held = Held {
                is_beginning: was_waiting,
                ..Held::new(PeerId(peer.id), Some(child.clone()))
            };
            inner.held.insert(id, held);
            born.push(Born {
                region: child.clone(),
                me: *peer,
                was_waiting,
            });
        }
        let written = write(&born);
        (born, written)
    }

    /// Keeps a message that came before the split that makes its receiver; of one sender the newest.
    pub fn keep_early(&self, message: RaftMessage) {
        let mut inner = self.0.lock();
        let key = |message: &RaftMessage| (message.region_id, message.from.map(|from| from.id));
        inner.early.retain(|kept| key(kept) != key(&message));
        inner.early.push_back(message);
        if inner.early.len() > EARLY_MAX {
            inner.early.pop_front();
        }
    }

    /// What came early for a peer that is there now.
    pub fn take_early(&self, id: RegionId) -> Vec<RaftMessage> {
        let mut inner = self.0.lock();
        let (taken, left) = std::mem::take(&mut inner.early)
            .into_iter()
            .partition(|message| message.region_id == id.0);
        inner.early = left;
        Vec::from(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: LogPosition = LogPosition { index: 7, term: 5 };

    fn range(id: u64, start: &str, end: &str, version: u64) -> Region {
        Region {
            id,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
            peers: vec![peer(10 * id)],
            ..Region::default()
        }
    }

    fn peer(id: u64) -> Peer {
        Peer {
            id,
            store_id: 1,
            ..Peer::default()
        }
    }

    fn parts() -> Parts {
        Parts {
            region: range(1, "m", "", 2),
            children: vec![range(2, "", "f", 2), range(3, "f", "m", 2)],
        }
    }

    fn whole() -> Registry {
        let registry = Registry::default();
        registry.hold(RegionId(1), PeerId(10), Some(range(1, "", "", 1)));
        registry
    }

    #[test]
    fn a_range_is_held_once() {
        let registry = whole();
        registry.hold(RegionId(2), PeerId(20), None);
        assert!(
            !registry.reserve(&range(2, "", "f", 2), AT),
            "the old region is still whole here"
        );
        let (born, ()) = registry.split(&parts(), &peer(10), |_| ());
        let made: Vec<_> = born.iter().map(|b| (b.region.id, b.me.id, b.was_waiting)).collect();
        assert_eq!(made, [(2, 20, true), (3, 30, false)]);
        registry.on_region_changed(&range(1, "", "", 1));
        assert!(
            !registry.reserve(&range(2, "", "f", 2), AT),
            "its peer has yet to hear of the split"
        );
        registry.on_region_changed(&range(2, "", "f", 2));
        assert!(
            registry.reserve(&range(2, "", "f", 2), AT),
            "late news of the old range change nothing"
        );
        assert!(!registry.is_taken(&range(1, "m", "", 2)));
        assert!(registry.is_taken(&range(9, "e", "g", 1)));
    }

    /// Found by the simulator, seed 1077e of regions that move: a raft snapshot had taken the target past the merge, and past a split that parted it from
    /// the source's range.
    #[test]
    fn a_dead_region_stays_until_its_target_needs_nothing_of_it() {
        let (source, target) = (RegionId(2), RegionId(1));
        let registry = Registry::default();
        registry.hold(source, PeerId(20), Some(range(2, "m", "", 4)));
        assert!(registry.on_dead(source, target, 6), "no peer of the target is here");
        registry.hold(target, PeerId(10), Some(range(1, "", "m", 5)));
        assert!(!registry.on_dead(source, target, 6), "it has yet to take the source over");
        registry.hold(target, PeerId(10), Some(range(1, "", "f", 7)));
        assert!(
            !registry.on_dead(source, target, 0),
            "a release that does not tell when that was"
        );
        assert!(registry.on_dead(source, target, 6), "it is past that");
    }

    #[test]
    fn a_region_that_a_split_made_is_not_let_in_again() {
        let registry = whole();
        let asked = range(2, "", "f", 2);
        assert!(!registry.let_in(PeerId(20), &asked), "it is part of another yet");
        let (born, ()) = registry.split(&parts(), &peer(10), |_| ());
        assert!(born.iter().all(|born| !born.was_waiting));
        assert!(!registry.is_taken(&asked), "its range is its own");
        assert!(!registry.let_in(PeerId(20), &asked));
        assert_eq!(registry.held(RegionId(2)), Some((PeerId(20), Some(asked))));
        let registry = Registry::default();
        assert!(registry.let_in(PeerId(20), &range(2, "", "f", 2)));
        assert_eq!(registry.held(RegionId(2)), Some((PeerId(20), None)));
    }

    #[test]
    fn a_snapshot_on_its_way_holds_its_range() {
        let registry = Registry::default();
        registry.hold(RegionId(1), PeerId(10), None);
        registry.hold(RegionId(2), PeerId(20), None);
        assert!(registry.reserve(&range(1, "", "", 1), AT));
        assert!(!registry.reserve(&range(2, "", "f", 2), AT));
        // The next one came while the first was being refused.
        let next = LogPosition { index: 9, term: 5 };
        assert!(registry.reserve(&range(1, "", "", 1), next));
        registry.release(RegionId(1), AT);
        assert!(!registry.reserve(&range(2, "", "f", 2), AT));
        registry.release(RegionId(1), next);
        assert!(registry.reserve(&range(2, "", "f", 2), AT));
        registry.on_region_changed(&range(2, "", "f", 2));
        assert!(!registry.reserve(&range(1, "", "", 1), AT));
    }

    #[test]
    fn peers_that_are_gone_or_replaced_are_not_born() {
        let registry = whole();
        registry.bury(RegionId(2), PeerId(20), LogPosition::default());
        registry.hold(RegionId(3), PeerId(35), None);
        let (born, ()) = registry.split(&parts(), &peer(10), |_| ());
        assert_eq!(born, []);
        assert_eq!(registry.held(RegionId(3)), Some((PeerId(35), None)));
    }

    /// Its data is deleted key by key, while messages come and other regions change.
    #[test]
    fn what_a_destroyed_peer_held_stays_taken_until_nothing_is_left() {
        let registry = whole();
        registry.bury(RegionId(1), PeerId(10), LogPosition::default());
        let other = range(2, "", "f", 1);
        assert!(registry.is_ending(RegionId(1)) && !registry.let_in(PeerId(20), &other));
        assert!(
            !registry.let_in(PeerId(11), &range(1, "", "", 1)),
            "nor is there a new peer of its region"
        );
        assert_eq!(registry.claim(RegionId(1), LogPosition::default()), Source::Gone);
        registry.free(RegionId(1));
        assert!(registry.let_in(PeerId(20), &other));
    }

    #[test]
    fn only_unowned_parts_are_cleared_and_they_stay_taken_meanwhile() {
        let registry = Registry::default();
        registry.hold(RegionId(1), PeerId(10), Some(range(1, "c", "e", 1)));
        registry.hold(RegionId(2), PeerId(20), None);
        assert!(registry.reserve(&range(2, "g", "", 1), AT));
        let (start, end, mut cleared) = (keys::data_key(b"a"), keys::data_key(b"k"), Vec::new());
        assert_eq!(registry.overlapping(&start, &end), [RegionId(1)]);
        let clear = |start: &[u8], end: &[u8]| {
            assert!(registry.is_taken(&range(3, "e", "f", 1)));
            cleared.push([start, end].concat());
            Ok::<(), ()>(())
        };
        assert_eq!(registry.with_unowned(&start, &end, clear), Ok(()));
        assert_eq!(cleared, [b"zazc", b"zezg"]);
        assert!(!registry.is_taken(&range(3, "e", "f", 1)));
    }

    #[test]
    fn a_merge_target_does_not_wait_for_a_paused_source() {
        let registry = whole();
        registry.await_source(RegionId(1), RegionId(2));
        assert_eq!(registry.claim(RegionId(1), AT), Source::Lags);
        assert_eq!(registry.set_paused(RegionId(1), true), Some(RegionId(2)));
        assert_eq!(registry.claim(RegionId(1), AT), Source::Gone);
    }

    #[test]
    fn early_messages_wait_for_their_peer() {
        let registry = whole();
        let message = |region_id, from: u64, term| RaftMessage {
            region_id,
            from: Some(peer(from)),
            term,
            ..RaftMessage::default()
        };
        registry.keep_early(message(2, 21, 6));
        registry.keep_early(message(2, 21, 7));
        registry.keep_early(message(3, 31, 6));
        assert_eq!(registry.take_early(RegionId(2)), [message(2, 21, 7)]);
        assert_eq!(registry.take_early(RegionId(2)), []);
    }
}
