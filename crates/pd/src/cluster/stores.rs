//! Store statistics and liveness, which are rebuilt from heartbeats, and the limits on store labels.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, StoreId, Timings, WallTime};
use proto::API_LABEL;
use proto::metapb::Store;
use proto::pdpb::StoreStats;

use crate::cluster::leases;
use crate::cluster::links::LinkStates;
use crate::cluster::regions::{StoreLoad, invalid_reason};
use crate::{Error, upgrade};

/// Long enough for a machine to reboot, but short enough that a second failure in this time is unlikely.
pub const DOWN_AFTER: Duration = Duration::from_secs(30 * 60);

/// Stands for a [withheld](crate::State::withholds_address) address on the wire, where clients would reject an empty one.
/// Nothing can listen on port 0, so they treat the store as down.
pub const UNKNOWN_ADDRESS: &str = "0.0.0.0:0";

/// Returns false if PD withholds the address of `store`, in a [`StoreView`] or on the wire.
pub fn has_address(store: &Store) -> bool {
    !store.address.is_empty() && store.address != UNKNOWN_ADDRESS
}

/// Returns true for the labels through which stores inform PD of their version and settings. They do not describe a location.
pub fn is_internal_label(key: &str) -> bool {
    [API_LABEL, leases::LABEL, upgrade::STORE_LEVEL_LABEL, upgrade::VERSION_LABEL].contains(&key)
}

/// Returns true for the labels that only the store itself may set. Check this before proposing a patch.
pub fn is_reserved_label(key: &str) -> bool {
    is_internal_label(key) || key == "engine"
}

/// A store's total is usable if it lacks at most one region in this many. That is well within the balancer's margin of 5%.
const REGIONS_PER_UNKNOWN_MIN: u64 = 50;
/// Every region with a leader reports to a new PD leader within this time.
const LEARNING_TIME: Duration = Duration::from_secs(120);

const LABELS_MAX: usize = 64;
const LABEL_BYTES_MAX: usize = 256;

/// Whether a store sends heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    Up,
    /// It has missed heartbeats, but may return.
    Disconnected,
    /// It has been unreachable long enough that its peers should be replaced.
    Down,
}

/// The values of `slow_score` in a heartbeat, on TiKV's scale.
pub const SCORE_HEALTHY: u64 = 1;
pub const SCORE_SLOW: u64 = 80;
pub const SCORE_HUNG: u64 = 100;

/// The worst that a store reports about its disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskCondition {
    #[default]
    Healthy,
    Slow,
    /// Less than the store's reserve is free.
    AlmostFull,
    Hung,
}

impl DiskCondition {
    /// A store is busy if it is almost full or stopping.
    pub fn of(stats: &StoreStats) -> DiskCondition {
        match stats.slow_score {
            0 => DiskCondition::Healthy,
            SCORE_HUNG.. => DiskCondition::Hung,
            _ if stats.is_busy && !stats.is_stopping => DiskCondition::AlmostFull,
            SCORE_SLOW.. => DiskCondition::Slow,
            _ => DiskCondition::Healthy,
        }
    }
}

/// All that is known of one store.
#[derive(Clone, Debug, PartialEq)]
pub struct StoreView {
    /// `last_heartbeat` is set, in Unix nanoseconds. Before the first heartbeat, it is the time when this member became the
    /// leader.
    pub store: Store,
    /// None until its first heartbeat reached this member.
    pub stats: Option<StoreStats>,
    pub liveness: Liveness,
    pub load: StoreLoad,
}

/// A store heartbeat, and the store's load in the directory at that time. Both are needed to estimate later changes.
#[derive(Debug)]
pub struct StoreHeartbeat {
    at: MonoTime,
    wall: WallTime,
    pub stats: StoreStats,
    known: StoreLoad,
    /// The bytes of removed regions that are still on the disk. Only compaction frees them, which may never run without writes.
    gone: u64,
    /// This PD leader is new, and has not yet heard from all the store's regions. Once it has, a higher count in `stats` only
    /// means that the store has not deleted a removed peer yet.
    is_learning: bool,
}

impl StoreHeartbeat {
    /// Returns true if `load` includes the sizes of nearly all the store's regions.
    pub fn is_sized(&self, load: StoreLoad) -> bool {
        let reported = if self.is_learning { self.stats.region_count } else { 0 };
        let unknown = load.sizeless + u64::from(reported).saturating_sub(load.regions);
        unknown <= load.regions / REGIONS_PER_UNKNOWN_MIN
    }

    /// Returns true if that was so at the time of the heartbeat.
    pub fn was_sized(&self) -> bool {
        self.is_sized(self.known)
    }

    /// Returns true if the directory knew about as many regions as the store reported. It may know more, because it lists a peer
    /// before the store has created it.
    pub fn is_known(&self) -> bool {
        let known = self.known.regions;
        u64::from(self.stats.region_count) <= known + 2 + known / 10
    }

    /// Returns the bytes of the store's regions, plus the disk space that removed regions still take.
    pub fn held(&self) -> u64 {
        self.known.bytes + (self.gone as f64 * self.compressed()) as u64
    }

    /// Returns the disk space per byte of region data.
    fn compressed(&self) -> f64 {
        (self.stats.used_size as f64 / (self.known.bytes + self.gone) as f64).min(1.0)
    }

    /// Estimates the bytes of removed regions that are still on the disk, given the new disk usage and the newly removed bytes.
    fn removed_bytes_on_disk(&self, used: u64, left: u64) -> u64 {
        let freed = self.stats.used_size.saturating_sub(used) as f64 / self.compressed();
        (self.gone + left).saturating_sub(freed as u64)
    }
}

/// The last heartbeat of each store.
#[derive(Debug, Default)]
pub struct StoreHeartbeats {
    last: BTreeMap<StoreId, StoreHeartbeat>,
    /// A store without a heartbeat is treated as if it had sent one at this time.
    since: (MonoTime, WallTime),
    timings: Timings,
    links: LinkStates,
}

impl StoreHeartbeats {
    pub fn new(now: MonoTime, wall: WallTime, timings: Timings) -> StoreHeartbeats {
        StoreHeartbeats {
            last: BTreeMap::new(),
            since: (now, wall),
            timings,
            links: LinkStates::default(),
        }
    }

    /// Records a heartbeat. `left` is the size of the regions that have left the store since its previous one.
    pub fn put(&mut self, now: MonoTime, wall: WallTime, stats: StoreStats, known: StoreLoad, left: u64) {
        let store = StoreId(stats.store_id);
        let has_restarted = self.last(store).is_some_and(|last| last.stats.start_time != stats.start_time);
        if has_restarted || !self.is_running(now, store) {
            self.links.forget(store.0);
        }
        self.links.on_report(now, store.0, &stats.ferrite_links);
        let is_new = now.since(self.since.0) < LEARNING_TIME && self.last(store).is_none_or(|last| last.is_learning);
        let beat = StoreHeartbeat {
            is_learning: is_new && u64::from(stats.region_count) > known.regions,
            at: now,
            wall,
            gone: self
                .last(store)
                .map_or(0, |last| last.removed_bytes_on_disk(stats.used_size, left)),
            stats,
            known,
        };
        self.last.insert(store, beat);
    }

    /// Returns the store's last heartbeat to this leader.
    pub fn last(&self, store: StoreId) -> Option<&StoreHeartbeat> {
        self.last.get(&store)
    }

    pub fn links(&self) -> &LinkStates {
        &self.links
    }

    /// Returns true if other stores should hear from the store: it sends heartbeats, and neither stops nor hangs.
    pub fn is_running(&self, now: MonoTime, store: StoreId) -> bool {
        self.last(store).is_some_and(|beat| {
            let is_recent = now.since(beat.at) < self.disconnected_after(store);
            is_recent && !beat.stats.is_stopping && DiskCondition::of(&beat.stats) != DiskCondition::Hung
        })
    }

    /// Returns the time without a heartbeat after which the store is [`Liveness::Disconnected`].
    pub fn disconnected_after(&self, store: StoreId) -> Duration {
        let interval = self.last(store).and_then(|beat| beat.stats.interval.as_ref());
        let seconds = interval.and_then(|interval| interval.end_timestamp.checked_sub(interval.start_timestamp));
        self.timings.store_down_for(seconds.map(Duration::from_secs))
    }

    pub fn liveness(&self, now: MonoTime, store: StoreId, down_after: Duration) -> Liveness {
        match now.since(self.last.get(&store).map_or(self.since.0, |beat| beat.at)) {
            elapsed if elapsed >= down_after => Liveness::Down,
            elapsed if elapsed >= self.disconnected_after(store) => Liveness::Disconnected,
            _ => Liveness::Up,
        }
    }

    pub fn view(&self, now: MonoTime, store: &Store, load: StoreLoad, down_after: Duration) -> StoreView {
        let id = StoreId(store.id);
        let beat = self.last.get(&id);
        let mut store = store.clone();
        let last_seen = beat.map_or(self.since.1, |beat| beat.wall);
        store.last_heartbeat = (last_seen.0 as i64).saturating_mul(1_000_000);
        StoreView {
            store,
            stats: beat.map(|beat| beat.stats.clone()),
            liveness: self.liveness(now, id, down_after),
            load,
        }
    }
}

/// Validates the keys of the labels across which replicas are spread.
pub fn check_location_labels(keys: &[String]) -> Result<(), Error> {
    check_label_count(keys.len()).and_then(|()| check_label_texts(keys.iter()))
}

pub(crate) fn check_label_count(count: usize) -> Result<(), Error> {
    if count > LABELS_MAX {
        return Err(invalid_reason(format!("{count} labels exceed the limit of {LABELS_MAX}")));
    }
    Ok(())
}

pub(crate) fn check_label_texts<'a>(mut texts: impl Iterator<Item = &'a String>) -> Result<(), Error> {
    if texts.any(|text| text.is_empty() || text.len() > LABEL_BYTES_MAX) {
        return Err(invalid_reason(format!(
            "label keys and values must have 1 to {LABEL_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_timings_allow_each_store_its_own_heartbeat_interval() {
        let (start, wall) = (MonoTime::default(), WallTime::default());
        let mut heartbeats = StoreHeartbeats::new(start, wall, Timings::SHORT);
        let one_second = proto::pdpb::TimeInterval {
            start_timestamp: 7,
            end_timestamp: 8,
        };
        for (store_id, interval) in [(1, Some(one_second)), (2, None)] {
            let stats = StoreStats {
                store_id,
                interval,
                ..StoreStats::default()
            };
            heartbeats.put(start, wall, stats, StoreLoad::default(), 0);
        }
        // Store 3 has sent no heartbeat.
        let up_after = |seconds| {
            let now = start + Duration::from_secs(seconds);
            [1, 2, 3].map(|store| heartbeats.liveness(now, StoreId(store), DOWN_AFTER) == Liveness::Up)
        };
        assert_eq!(up_after(5), [true; 3]);
        assert_eq!([up_after(6), up_after(14)], [[false, true, true]; 2]);
        assert_eq!(up_after(15), [false; 3]);
    }
}
