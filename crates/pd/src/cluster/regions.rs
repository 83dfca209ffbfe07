//! The region directory, which maps keys to regions, their peers and their leaders. It is rebuilt from heartbeats, not
//! replicated.
//!
//! Invariants:
//!
//! - The regions never overlap.
//! - A region's epoch never decreases.
//! - Every region has a leader, because clients retry forever on a region without one. Before the first heartbeat, it is the
//!   first peer.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

pub use base::KeyRange;
use base::{RegionId, StoreId};
use bytes::Bytes;
use proto::metapb::{Peer, Region, RegionEpoch};

use crate::Error;

/// What is known of one region.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RegionInfo {
    pub region: Region,
    pub leader: Peer,
    /// Raft term of the leader; zero before its first heartbeat.
    pub term: u64,
    /// Peers that do not respond to their leader.
    pub down_peers: Vec<DownPeer>,
    /// Peers that lag too far behind to count.
    pub pending_peers: Vec<Peer>,
    /// Zero if the size is unknown. An empty region has at least one byte.
    pub approximate_bytes: u64,
    pub approximate_keys: u64,
    /// What was read and written since the leader's last report.
    pub flow: Flow,
}

/// What was read and written in a span of time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    pub written_bytes: u64,
    pub written_keys: u64,
    pub read_bytes: u64,
    pub read_keys: u64,
    /// The length of the interval. Zero if it is unknown.
    pub millis: u32,
}

/// An unreachable peer, and how long it has been unreachable.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DownPeer {
    pub peer: Peer,
    pub down_seconds: u64,
}

/// How many regions and bytes a store holds, as the directory sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreLoad {
    pub regions: u64,
    pub leaders: u64,
    pub bytes: u64,
    /// The bytes of the regions that it leads.
    pub leader_bytes: u64,
    /// Its peers that lag behind their leaders.
    pub pending: u64,
    /// Its regions whose sizes are unknown, and therefore missing from `bytes`.
    pub sizeless: u64,
}

/// Selects a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The region that holds the key.
    Key(Bytes),
    /// The region before the one that holds the key, if they are adjacent.
    Previous(Bytes),
    Id(RegionId),
}

impl RegionInfo {
    pub fn id(&self) -> RegionId {
        RegionId(self.region.id)
    }

    pub fn range(&self) -> KeyRange {
        KeyRange {
            start: self.region.start_key.clone(),
            end: self.region.end_key.clone(),
        }
    }

    pub fn has_size(&self) -> bool {
        self.approximate_bytes > 0
    }

    /// Builds the entry of a region that has sent no heartbeat yet. Its first peer is assumed to be the leader.
    pub fn without_heartbeat(region: Region) -> Result<RegionInfo, Error> {
        let leader = region
            .peers
            .first()
            .cloned()
            .ok_or_else(|| invalid(&region, "has no peers"))?;
        let info = RegionInfo {
            region,
            leader,
            ..RegionInfo::default()
        };
        info.check()?;
        Ok(info)
    }

    /// Checks that the entry is well formed.
    pub fn check(&self) -> Result<(), Error> {
        let region = &self.region;
        let fault = if region.id == 0 {
            "has no id"
        } else if region.region_epoch.is_none() {
            "has no epoch"
        } else if !region.end_key.is_empty() && region.start_key >= region.end_key {
            "has an end key that is not greater than its start key"
        } else if region.peers.iter().any(|peer| peer.id == 0 || peer.store_id == 0) {
            "has a peer without id or store"
        } else if !region
            .peers
            .iter()
            .any(|peer| peer.id == self.leader.id && peer.store_id == self.leader.store_id)
        {
            "has a leader that is not one of its peers"
        } else {
            return Ok(());
        };
        Err(invalid(region, fault))
    }

    fn epoch(&self) -> RegionEpoch {
        self.region.region_epoch.unwrap_or_default()
    }
}

fn invalid(region: &Region, fault: &str) -> Error {
    invalid_reason(format!("region {} {fault}", region.id))
}

pub(crate) fn invalid_reason(reason: String) -> Error {
    Error::Invalid { reason }
}

/// Returns true if a range that ends at `end` extends beyond `key`. An empty `end` is unbounded.
pub(crate) fn ends_after(end: &[u8], key: &[u8]) -> bool {
    end.is_empty() || end > key
}

/// All regions, by id and by start key.
#[derive(Debug, Default)]
pub struct Directory {
    by_id: BTreeMap<RegionId, Arc<RegionInfo>>,
    by_start: BTreeMap<Bytes, RegionId>,
    /// The regions that have not reported since this member became the leader. Their entries may be very old.
    inherited: BTreeSet<RegionId>,
    loads: BTreeMap<StoreId, StoreLoad>,
    /// Bytes of regions that left a store.
    left: BTreeMap<StoreId, u64>,
    /// Stores whose load has changed.
    touched: Vec<StoreId>,
    /// The key at which [`Directory::is_complete`] has last failed.
    last_gap: Bytes,
}

/// The limit on the list of changed stores. The scheduler drains the list after each change.
const TOUCHED_MAX: usize = 1024;

impl Directory {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the load of `store`.
    pub fn load(&self, store: StoreId) -> StoreLoad {
        self.loads.get(&store).copied().unwrap_or_default()
    }

    /// Returns the bytes of the regions that have left `store` since the last call.
    pub fn take_left(&mut self, store: StoreId) -> u64 {
        self.left.remove(&store).unwrap_or_default()
    }

    /// Returns the stores whose load has changed since the last call.
    pub fn take_touched(&mut self) -> std::vec::Drain<'_, StoreId> {
        self.touched.drain(..)
    }

    pub fn get(&self, lookup: &Lookup) -> Option<&Arc<RegionInfo>> {
        match lookup {
            Lookup::Key(key) => self.holding(key),
            Lookup::Previous(key) => self.before(self.holding(key)?),
            Lookup::Id(id) => self.by_id.get(id),
        }
    }

    /// Like [`Directory::get`], but only for a region that has reported since [`Directory::inherit`].
    pub fn reported(&self, lookup: &Lookup) -> Option<&Arc<RegionInfo>> {
        self.get(lookup).filter(|info| !self.inherited.contains(&info.id()))
    }

    /// Returns the number of regions that have reported since [`Directory::inherit`].
    pub fn reported_len(&self) -> usize {
        self.by_id.len() - self.inherited.len()
    }

    /// Returns true if every key is in a region that has reported. This visits all regions, but not while its last gap remains.
    pub fn is_complete(&mut self) -> bool {
        // A region with term 0 is known only from the bootstrap.
        if !self.inherited.is_empty() || self.holding(&self.last_gap).is_none_or(|info| info.term == 0) {
            return false;
        }
        let mut next = &Bytes::new();
        for (start, id) in &self.by_start {
            let info = &self.by_id[id];
            if start != next || info.term == 0 {
                break;
            }
            next = &info.region.end_key;
            if next.is_empty() {
                return true;
            }
        }
        self.last_gap = next.clone();
        false
    }

    /// Notes that all entries are from before this member's election.
    pub fn inherit(&mut self) {
        self.inherited = self.by_id.keys().copied().collect();
    }

    /// Regions that overlap `range`, in order, at most `limit`. Gaps are left out.
    pub fn scan<'a>(&'a self, range: &'a KeyRange, limit: usize) -> impl Iterator<Item = &'a Arc<RegionInfo>> {
        let first = self.holding(&range.start).map_or(&range.start, |info| &info.region.start_key);
        self.by_start
            .range::<Bytes, _>((Bound::Included(first), Bound::Unbounded))
            .take_while(|(start, _)| ends_after(&range.end, start))
            .map(|(_, id)| &self.by_id[id])
            .take(limit)
    }

    /// Records a heartbeat. A newer epoch replaces every older region that it overlaps.
    ///
    /// Fails with `StaleRegion` if the directory has a newer state of this region or of an overlapping one.
    pub fn put(&mut self, mut info: RegionInfo) -> Result<(), Error> {
        info.check()?;
        if let Some(known) = self.by_id.get(&info.id()) {
            check_not_stale(&info, known)?;
            if known.epoch().version == info.epoch().version && has_same_range(&info.region, &known.region) {
                self.inherited.remove(&info.id());
                self.renew(info);
                return Ok(());
            }
        }
        let displaced = self.others_in_range(&info);
        if let Some(newer) = displaced.iter().rfind(|other| info.epoch().version < other.epoch().version) {
            return Err(stale(&info, newer));
        }
        for id in displaced.iter().map(|other| other.id()).chain([info.id()]) {
            self.remove(id);
        }
        // Copy the keys, because a slice would keep the whole message buffer alive.
        for key in [&mut info.region.start_key, &mut info.region.end_key] {
            *key = Bytes::copy_from_slice(key);
        }
        self.insert(Arc::new(info));
        Ok(())
    }

    /// Updates a region whose range is unchanged, as in nearly every heartbeat.
    fn renew(&mut self, mut info: RegionInfo) {
        let known = self.by_id.get_mut(&info.id()).expect("the entry was just found");
        let is_same = known.leader.id == info.leader.id
            && known.approximate_bytes == info.approximate_bytes
            && known.pending_peers == info.pending_peers
            && known.region.peers == info.region.peers;
        // Reuse the stored keys, so that the heartbeat's message buffer can be freed.
        info.region.start_key = known.region.start_key.clone();
        info.region.end_key = known.region.end_key.clone();
        let old = std::mem::replace(known, Arc::new(info));
        if !is_same {
            let new = known.clone();
            for peer in &old.region.peers {
                if new.region.peers.iter().all(|stays| stays.store_id != peer.store_id) {
                    *self.left.entry(StoreId(peer.store_id)).or_default() += old.approximate_bytes;
                }
            }
            self.count(&old, false);
            self.count(&new, true);
        }
    }

    fn holding(&self, key: &[u8]) -> Option<&Arc<RegionInfo>> {
        let (_, id) = self
            .by_start
            .range::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
            .next_back()?;
        Some(&self.by_id[id]).filter(|info| ends_after(&info.region.end_key, key))
    }

    fn before(&self, info: &RegionInfo) -> Option<&Arc<RegionInfo>> {
        let start = &info.region.start_key;
        let (_, id) = self
            .by_start
            .range::<Bytes, _>((Bound::Unbounded, Bound::Excluded(start)))
            .next_back()?;
        Some(&self.by_id[id]).filter(|previous| previous.region.end_key == start)
    }

    fn others_in_range(&self, info: &RegionInfo) -> Vec<Arc<RegionInfo>> {
        let Region { start_key, end_key, .. } = &info.region;
        let end = if end_key.is_empty() {
            Bound::Unbounded
        } else {
            Bound::Excluded(end_key)
        };
        // Backwards from the end, this takes one search of the tree.
        let before_end = self.by_start.range::<Bytes, _>((Bound::Unbounded, end)).rev();
        before_end
            .map(|(_, id)| &self.by_id[id])
            .take_while(|other| ends_after(&other.region.end_key, start_key))
            .filter(|other| other.id() != info.id())
            .cloned()
            .collect()
    }

    fn insert(&mut self, info: Arc<RegionInfo>) {
        self.count(&info, true);
        self.by_start.insert(info.region.start_key.clone(), info.id());
        self.by_id.insert(info.id(), info);
    }

    fn remove(&mut self, id: RegionId) {
        let Some(info) = self.by_id.remove(&id) else { return };
        self.inherited.remove(&id);
        self.by_start.remove(&info.region.start_key);
        self.count(&info, false);
    }

    /// Adds a region to the loads of its stores, or subtracts it.
    fn count(&mut self, info: &RegionInfo, add: bool) {
        let change = |sum: &mut u64, by: u64| *sum = if add { *sum + by } else { *sum - by };
        for peer in &info.region.peers {
            let store = StoreId(peer.store_id);
            let load = self.loads.entry(store).or_default();
            change(&mut load.regions, 1);
            if peer.id == info.leader.id {
                change(&mut load.leaders, 1);
                change(&mut load.leader_bytes, info.approximate_bytes);
            }
            let is_pending = info.pending_peers.iter().any(|pending| pending.id == peer.id);
            change(&mut load.pending, u64::from(is_pending));
            change(&mut load.sizeless, u64::from(!info.has_size()));
            change(&mut load.bytes, info.approximate_bytes);
            if load.regions == 0 {
                self.loads.remove(&store);
            }
            if self.touched.len() < TOUCHED_MAX {
                self.touched.push(store);
            }
        }
    }
}

fn has_same_range(a: &Region, b: &Region) -> bool {
    a.start_key == b.start_key && a.end_key == b.end_key
}

fn check_not_stale(info: &RegionInfo, known: &RegionInfo) -> Result<(), Error> {
    let (new, old) = (info.epoch(), known.epoch());
    let stale_term = info.term != 0 && info.term < known.term;
    if stale_term || new.version < old.version || new.conf_ver < old.conf_ver {
        return Err(stale(info, known));
    }
    Ok(())
}

fn stale(info: &RegionInfo, known: &RegionInfo) -> Error {
    Error::StaleRegion {
        region: info.id(),
        newer: known.id(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn info(id: u64, start: u8, end: u8, version: u64, conf_ver: u64, stores: &[u64], bytes: u64) -> RegionInfo {
        let key = |at: u8| {
            if at == 0 {
                Bytes::new()
            } else {
                Bytes::copy_from_slice(&[at])
            }
        };
        let peers: Vec<Peer> = stores
            .iter()
            .map(|&store_id| Peer {
                id: id * 100 + store_id,
                store_id,
                ..Peer::default()
            })
            .collect();
        let leader = peers[0];
        let region_epoch = Some(RegionEpoch { conf_ver, version });
        let region = Region {
            id,
            start_key: key(start),
            end_key: key(end),
            region_epoch,
            peers,
            ..Region::default()
        };
        RegionInfo {
            pending_peers: region.peers.iter().skip(1 + bytes as usize % 3).copied().collect(),
            region,
            leader,
            approximate_bytes: bytes,
            ..RegionInfo::default()
        }
    }

    fn any_info() -> impl Strategy<Value = RegionInfo> {
        let stores = prop_oneof![Just(vec![1, 2, 3]), Just(vec![2]), Just(vec![3, 4]), Just(vec![4, 1])];
        (1..8_u64, 0..12_u8, 0..12_u8, 1..6_u64, 1..4_u64, stores, 0..100_u64)
            .prop_filter("boundaries in order", |(_, start, end, ..)| *end == 0 || start < end)
            .prop_map(|(id, start, end, version, conf_ver, stores, bytes)| {
                info(id, start, end, version, conf_ver, &stores, bytes)
            })
    }

    proptest! {
        #[test]
        fn ranges_never_overlap_and_counts_agree(heartbeats in prop::collection::vec(any_info(), 1..60)) {
            let mut directory = Directory::default();
            for heartbeat in heartbeats {
                let before: Vec<_> = directory.by_id.values().cloned().collect();
                let id = heartbeat.id();
                let taken = directory.put(heartbeat.clone()).is_ok();
                let after: Vec<_> = directory.by_id.values().cloned().collect();
                prop_assert_eq!(taken, after.iter().any(|info| **info == heartbeat), "accepted or rejected, region {}", id);
                if !taken {
                    prop_assert_eq!(before, after.clone());
                }
                for (info, next) in directory.scan(&KeyRange::default(), 99).zip(directory.scan(&KeyRange::default(), 99).skip(1)) {
                    prop_assert!(!info.region.end_key.is_empty() && info.region.end_key <= next.region.start_key);
                }
                prop_assert_eq!(directory.by_start.len(), after.len());
                for store in 1..5 {
                    let held: Vec<_> = after.iter().filter(|info| info.region.peers.iter().any(|peer| peer.store_id == store)).collect();
                    let load = StoreLoad {
                        regions: held.len() as u64,
                        sizeless: held.iter().filter(|info| !info.has_size()).count() as u64,
                        leaders: held.iter().filter(|info| info.leader.store_id == store).count() as u64,
                        bytes: held.iter().map(|info| info.approximate_bytes).sum(),
                        leader_bytes: held.iter().filter(|info| info.leader.store_id == store).map(|info| info.approximate_bytes).sum(),
                        pending: held.iter().flat_map(|info| &info.pending_peers).filter(|peer| peer.store_id == store).count() as u64,
                    };
                    prop_assert_eq!(directory.load(StoreId(store)), load);
                }
                for key in 0..13_u8 {
                    let found = directory.get(&Lookup::Key(Bytes::copy_from_slice(&[key])));
                    let expected = after.iter().find(|info| info.region.start_key[..] <= [key][..] && ends_after(&info.region.end_key, &[key]));
                    prop_assert_eq!(found.map(|info| info.id()), expected.map(|info| info.id()));
                }
            }
        }
    }
}
