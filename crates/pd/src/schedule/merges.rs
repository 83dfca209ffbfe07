//! Chooses small regions to merge into a neighbour.
//!
//! Deletes and load-based splits leave many nearly empty regions, and each costs its stores a peer, ticks and heartbeats.
//!
//! The choice depends only on the directory and on the time of each region's last split or merge: a region that has just changed
//! must wait. These times are not replicated, so the wait restarts after a PD leader change.
//!
//! A source serves nothing from its prepare until the target commits, which takes seconds on slow disks. The prepare raises the
//! source's version. From then on, both regions are left alone: a leader transfer would prolong the pause, and another merge of the
//! target would abort this one.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId};
use proto::metapb::{Peer, Region};

use crate::cluster::regions::{Directory, Lookup, RegionInfo};
use crate::schedule::operator::{MOVE_TIMEOUT, Operator};
use crate::schedule::settings::Settings;

/// The default size limits of a merge source.
pub const BYTES_MAX: u64 = 20 << 20;
pub const KEYS_MAX: u64 = 200_000;
/// The size limits of a merged region, which are well below the split threshold.
pub const WHOLE_BYTES_MAX: u64 = 64 << 20;
pub const WHOLE_KEYS_MAX: u64 = 640_000;
/// A merge that has not been prepared by then is planned again.
const MERGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A prepared merge holds its regions for at most this long. It normally ends with a new version of one of them.
const PREPARED_TIMEOUT: Duration = Duration::from_secs(60);
/// The default limit on concurrent merges. Each pauses the writes of its source for a few milliseconds.
pub const AT_ONCE: u64 = 8;
/// The most sources that are merging or moving to their target's stores.
const PAIRS_MAX: usize = 64;

/// The next step of a merge.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Both regions must be on the same stores, so a peer must first move from a store in `from` to one in `to`. Call
    /// [`Merges::begin_move`] when that move starts.
    Move {
        target: RegionId,
        from: Vec<StoreId>,
        to: Vec<StoreId>,
    },
    Merge(Operator),
}

/// The merges in progress, and the age of each region.
#[derive(Debug, Default)]
pub struct Merges {
    /// The version of each region, and when it was first seen.
    since: BTreeMap<RegionId, (u64, MonoTime)>,
    /// By source.
    pairs: BTreeMap<RegionId, Pair>,
}

/// A merge in progress.
#[derive(Clone, Copy, Debug)]
struct Pair {
    target: RegionId,
    until: MonoTime,
    /// After its operator is issued, the merge counts against the limit until this time.
    running_until: MonoTime,
    is_prepared: bool,
}

impl Pair {
    fn new(target: RegionId, until: MonoTime, running_until: MonoTime) -> Pair {
        Pair {
            target,
            until,
            running_until,
            is_prepared: false,
        }
    }
}

impl Merges {
    /// Records a region's version from its heartbeat.
    pub fn on_heartbeat(&mut self, now: MonoTime, region: &Region, regions: &Directory) {
        let version = region.region_epoch.unwrap_or_default().version;
        let known = self.since.entry(RegionId(region.id)).or_insert((version, now));
        if known.0 != version {
            *known = (version, now);
            let id = RegionId(region.id);
            self.pairs.retain(|_, pair| pair.target != id);
            if let Some(pair) = self
                .pairs
                .remove(&id)
                .filter(|pair| pair.running_until > now && !pair.is_prepared)
            {
                let until = now + PREPARED_TIMEOUT;
                let prepared = Pair {
                    is_prepared: true,
                    ..Pair::new(pair.target, until, until)
                };
                self.pairs.insert(id, prepared);
            }
        }
        if self.since.len() > 2 * regions.len() + 64 {
            self.since.retain(|id, _| regions.get(&Lookup::Id(*id)).is_some());
        }
    }

    /// Returns true if the region is the source or the target of a merge. Balancing must not move it, or the two regions would be
    /// separated again forever.
    pub fn holds(&self, now: MonoTime, id: RegionId) -> bool {
        let affects_scheduling = |(source, pair): (&RegionId, &Pair)| pair.until > now && (*source == id || pair.target == id);
        self.pairs.iter().any(affects_scheduling)
    }

    /// Records that a peer of the source is moving to a store of the target.
    pub fn begin_move(&mut self, now: MonoTime, source: RegionId, target: RegionId) {
        self.pairs
            .insert(source, Pair::new(target, now + MOVE_TIMEOUT, MonoTime::default()));
    }

    /// Returns the next step if the region should merge into a neighbour. `fits` must return true only for a region that
    /// satisfies its rules, has the same rules as the source, and is not hot.
    pub fn step(
        &mut self,
        now: MonoTime,
        info: &RegionInfo,
        regions: &Directory,
        fits: impl Fn(&RegionInfo) -> bool,
        settings: &Settings,
    ) -> Option<Step> {
        let after = Duration::from_millis(settings.merge_after_ms);
        self.pairs.retain(|_, pair| pair.until > now);
        let own = self.pairs.get(&info.id()).copied();
        let is_old = |info: &RegionInfo| {
            self.since
                .get(&info.id())
                .is_some_and(|(_, since)| now.since(*since) >= after)
        };
        if settings.merge_limit == 0 || !is_small(info, settings) || !is_steady(info) || !is_old(info) || !fits(info) {
            return None;
        }
        let running = self.pairs.values().filter(|pair| pair.running_until > now).count() as u64;
        let must_wait = match own {
            Some(own) => own.is_prepared || (running >= settings.merge_limit && own.running_until <= now),
            None => running >= settings.merge_limit || self.pairs.len() >= PAIRS_MAX,
        };
        if must_wait {
            return None;
        }
        // The target of a merge cannot also be a source.
        let is_target = |id: RegionId| self.pairs.values().any(|pair| pair.target == id);
        let (before, behind) = (&info.region.start_key, &info.region.end_key);
        let previous = regions.get(&Lookup::Previous(before.clone()));
        let next = (!behind.is_empty())
            .then(|| regions.get(&Lookup::Key(behind.clone())))
            .flatten();
        let may_take = |other: &&std::sync::Arc<RegionInfo>| {
            let whole = (
                info.approximate_bytes + other.approximate_bytes,
                info.approximate_keys + other.approximate_keys,
            );
            let is_own = own.is_some_and(|own| own.target == other.id());
            let is_free = !self.pairs.contains_key(&other.id()) && (is_own || !is_target(other.id()));
            // The prepare for its first target may already be in the source's log.
            let is_promised = !is_own && own.is_some_and(|own| own.running_until > now);
            let is_known = other.approximate_bytes > 0;
            is_known
                && is_free
                && !is_promised
                && is_old(other)
                && is_steady(other)
                && fits(other)
                && whole.0 <= WHOLE_BYTES_MAX
                && whole.1 <= WHOLE_KEYS_MAX
        };
        if is_target(info.id()) {
            return None;
        }
        let target = previous
            .into_iter()
            .chain(next)
            .filter(|other| other.id() != info.id())
            .filter(may_take)
            .min_by_key(|other| (other.approximate_bytes, other.id()))?;
        let (from, to) = (
            stores_only_in(&info.region, &target.region),
            stores_only_in(&target.region, &info.region),
        );
        if !from.is_empty() || !to.is_empty() {
            let target = target.id();
            return Some(Step::Move { target, from, to });
        }
        let running_until = now + MERGE_TIMEOUT;
        let until = own.map_or(running_until, |own| own.until.max(running_until));
        self.pairs.insert(info.id(), Pair::new(target.id(), until, running_until));
        Some(Step::Merge(Operator::Merge(target.region.clone())))
    }
}

/// Returns true if the region's size is known and within the limits.
fn is_small(info: &RegionInfo, settings: &Settings) -> bool {
    info.approximate_bytes > 0
        && info.approximate_bytes <= settings.merge_mib_max << 20
        && info.approximate_keys <= settings.merge_keys_max
}

fn is_steady(info: &RegionInfo) -> bool {
    info.term > 0 && info.down_peers.is_empty() && info.pending_peers.is_empty() && !info.region.is_in_flashback
}

/// Returns the stores that have a peer of `one` but not of `other`.
fn stores_only_in(one: &Region, other: &Region) -> Vec<StoreId> {
    let lacks = |peer: &&Peer| other.peers.iter().all(|held| held.store_id != peer.store_id);
    one.peers.iter().filter(lacks).map(|peer| StoreId(peer.store_id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::metapb::RegionEpoch;

    const HOUR: Duration = Duration::from_secs(3600);

    fn info(id: u64, start: &str, end: &str, mib: u64, stores: [u64; 3]) -> RegionInfo {
        let peers: Vec<Peer> = stores
            .iter()
            .map(|&store_id| Peer {
                id: id * 10 + store_id,
                store_id,
                ..Peer::default()
            })
            .collect();
        RegionInfo {
            leader: peers[0],
            region: Region {
                id,
                start_key: start.to_owned().into(),
                end_key: end.to_owned().into(),
                region_epoch: Some(RegionEpoch { conf_ver: 1, version: 3 }),
                peers,
                ..Region::default()
            },
            term: 6,
            approximate_bytes: (mib << 20).max(1),
            approximate_keys: mib * 1000,
            ..RegionInfo::default()
        }
    }

    struct Cluster(Directory, Merges);

    impl Cluster {
        fn new(infos: &[RegionInfo]) -> Cluster {
            let mut cluster = Cluster(Directory::default(), Merges::default());
            infos.iter().for_each(|info| cluster.put(MonoTime(0), info.clone()));
            cluster
        }

        fn put(&mut self, now: MonoTime, info: RegionInfo) {
            self.1.on_heartbeat(now, &info.region, &self.0);
            self.0.put(info).expect("a good heartbeat");
        }

        /// Returns the next step for region `id` at the time `after`.
        fn step(&mut self, after: Duration, id: u64) -> Option<Step> {
            let info = self.0.get(&Lookup::Id(RegionId(id))).expect("known").clone();
            self.1
                .step(MonoTime(0) + after, &info, &self.0, |_| true, &Settings::defaults(HOUR))
        }

        fn target(&mut self, after: Duration, id: u64) -> Option<u64> {
            match self.step(after, id)? {
                Step::Merge(Operator::Merge(target)) => Some(target.id),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn an_old_small_region_merges_into_its_smaller_neighbour() {
        let all = [1, 2, 3];
        let mut cluster = Cluster::new(&[
            info(1, "", "c", 50, all),
            info(2, "c", "f", 1, all),
            info(3, "f", "", 30, all),
        ]);
        assert_eq!(cluster.target(HOUR / 2, 2), None, "the region is too new");
        assert_eq!(cluster.target(HOUR, 2), Some(3));
        assert_eq!(cluster.target(HOUR, 2), Some(3), "the operator is repeated");
        assert_eq!(cluster.target(HOUR, 3), None, "too large for a source, and already a target");
        let mut split = info(2, "c", "f", 1, all);
        split.region.region_epoch = Some(RegionEpoch { conf_ver: 1, version: 4 });
        cluster.put(MonoTime(0) + HOUR, split);
        assert_eq!(cluster.target(HOUR + MERGE_TIMEOUT, 2), None, "new again");
    }

    #[test]
    fn a_merge_holds_its_regions_from_its_operator_until_its_end() {
        let ranges = [("", "a"), ("a", "b"), ("b", "")];
        let at = |id: u64, mib: u64, version: u64| {
            let (start, end) = ranges[id as usize - 1];
            let mut info = info(id, start, end, mib, [1, 2, 3]);
            info.region.region_epoch = Some(RegionEpoch { conf_ver: 1, version });
            info
        };
        for (ending, version) in [(1, 5), (2, 5)] {
            let (mut cluster, began) = (Cluster::new(&[at(1, 1, 3), at(2, 1, 3), at(3, 9, 3)]), MonoTime(0) + HOUR);
            assert_eq!(cluster.target(HOUR, 2), Some(1));
            cluster.put(began, at(3, 0, 3));
            assert_eq!(cluster.target(HOUR, 2), Some(1), "the other neighbour has become the smaller");
            cluster.put(began, at(2, 1, 4));
            let later = began + 2 * MERGE_TIMEOUT;
            let held = |cluster: &Cluster| [1, 2, 3].map(|id| cluster.1.holds(later, RegionId(id)));
            assert_eq!(held(&cluster), [true, true, false]);
            cluster.put(later, at(ending, 1, version));
            assert_eq!(held(&cluster), [false; 3]);
        }
    }

    #[test]
    fn two_small_regions_do_not_merge_into_each_other() {
        let all = [1, 2, 3];
        let mut cluster = Cluster::new(&[info(1, "", "c", 1, all), info(2, "c", "", 1, all)]);
        assert_eq!(cluster.target(HOUR, 1), Some(2));
        assert_eq!(cluster.target(HOUR, 2), None);
        assert_eq!(
            cluster.target(HOUR + MERGE_TIMEOUT, 2),
            Some(1),
            "a timed-out merge is forgotten"
        );
        assert_eq!(cluster.target(HOUR + MERGE_TIMEOUT, 1), None);
    }

    #[test]
    fn large_unknown_or_unhealthy_regions_do_not_merge() {
        let all = [1, 2, 3];
        let mut unknown = info(2, "c", "f", 0, all);
        unknown.approximate_bytes = 0;
        let mut down = info(3, "f", "", 1, all);
        down.pending_peers = vec![down.region.peers[1]];
        let mut cluster = Cluster::new(&[info(1, "", "c", 1, all), unknown, down]);
        for id in [1, 2, 3] {
            assert_eq!(cluster.step(HOUR, id), None, "region {id}");
        }
        let mut large = Cluster::new(&[info(1, "", "c", 60, all), info(2, "c", "", 10, all)]);
        assert_eq!(large.step(HOUR, 2), None, "the result would soon be split");
    }

    #[test]
    fn a_source_moves_to_the_stores_of_its_target() {
        let mut cluster = Cluster::new(&[info(1, "", "c", 1, [1, 2, 4]), info(2, "c", "", 30, [1, 2, 3])]);
        let (from, to) = (vec![StoreId(4)], vec![StoreId(3)]);
        let target = RegionId(2);
        assert_eq!(cluster.step(HOUR, 1), Some(Step::Move { target, from, to }));
        let now = MonoTime(0) + HOUR;
        let held = |cluster: &Cluster| [1, 2].map(|id| cluster.1.holds(now, RegionId(id)));
        assert_eq!(held(&cluster), [false, false], "no store may take it");
        cluster.1.begin_move(now, RegionId(1), target);
        assert_eq!(held(&cluster), [true, true]);
        assert_eq!(cluster.step(HOUR, 2), None, "it is waited for");
        let mut merged = info(2, "", "", 31, [1, 2, 3]);
        merged.region.region_epoch = Some(RegionEpoch { conf_ver: 1, version: 5 });
        cluster.1.on_heartbeat(now, &merged.region, &cluster.0);
        assert_eq!(held(&cluster), [false, false]);
    }
}
