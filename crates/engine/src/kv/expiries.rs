//! [`Expiries`]: the transactional keys of a store that expire next. Appliers write it, and the sweep reads it.
//!
//! # Rule
//!
//! Each key with an expiry is either *listed* with a time, or covered by its region's *horizon*. Both are lower bounds for the
//! expiry. The sweep reads a listed key when its time has passed, and searches a region only when the horizon has.
//!
//! - The applier lists a key *after* it has written the put.
//! - The sweep takes what is due *before* its first snapshot, and lists the keys again that still have an expiry.
//! - A search reads the slices whose summaries have the next expiries. The earliest expiry of the others is the new horizon.
//! - A full list drops its latest key, and lowers the horizon to that key's time.
//! - The horizon is [`UNKNOWN`] when a replica gets data other than from its log: at a start, a split, a merge or a Raft snapshot.
//!
//! So each put is in the sweep's snapshots, or is noted afterwards. A region that applies or ingests a put with an expiry says so
//! in its [`FeedState`](super::FeedState), permanently. Other regions have no horizon, and are never searched.

use std::collections::{BTreeMap, BTreeSet};

use base::expiry::Expiry;
use base::{RegionId, WallTime};
use bytes::Bytes;
use parking_lot::Mutex;

use super::Range;
use crate::summary::Slice;
pub use crate::summary::expiry_of_record as of_record;

/// An expiry that has always passed.
pub const UNKNOWN: Expiry = Expiry::from_ms(1);

/// The memory of the list, which is enough for about 150,000 short keys.
const BYTES_MAX: usize = 32 << 20;
/// What a key takes in both trees, besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 176;

/// One per store.
#[derive(Default)]
pub struct Expiries(Mutex<State>);

/// What the sweep must read in a region.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// Encoded keys, in any order. They may have changed, or have left the region.
    pub keys: Vec<Bytes>,
    /// The horizon, if it has passed.
    pub horizon: Option<Expiry>,
}

#[derive(Default)]
struct State {
    regions: BTreeMap<RegionId, Region>,
    /// The listed keys of all regions.
    by_time: BTreeSet<(Expiry, RegionId, Bytes)>,
    bytes: usize,
}

#[derive(Default)]
struct Region {
    horizon: Expiry,
    listed: BTreeMap<Bytes, Expiry>,
}

/// Returns the keys of `slices` as disjoint ranges, in order.
pub fn ranges_of(slices: &[Slice]) -> Vec<Range> {
    let mut ranges = Vec::from_iter(slices.iter().map(|slice| Range::new(&slice.start, &slice.end)));
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    ranges.dedup_by(|next, kept| {
        let continues = kept.end.is_empty() || next.start <= kept.end;
        if continues {
            *kept = kept.hull(next);
        }
        continues
    });
    ranges
}

impl Expiries {
    /// Notes that any key of `region` may expire at `time`.
    pub fn lower_horizon(&self, region: RegionId, time: Expiry) {
        self.0.lock().lower_horizon(region, time);
    }

    /// Notes that an encoded key may expire at `time`. A key keeps its earliest time, so a renewal costs only a lookup.
    pub fn list(&self, region: RegionId, key: &[u8], time: Expiry) {
        let state = &mut *self.0.lock();
        let Region { horizon, listed } = state.regions.entry(region).or_default();
        if *horizon <= time || listed.get(key).is_some_and(|earlier| *earlier <= time) {
            return;
        }
        state.unlist(region, key);
        let key = Bytes::copy_from_slice(key);
        state.bytes += key.len() + KEY_OVERHEAD_BYTES;
        state.by_time.insert((time, region, key.clone()));
        state.regions.entry(region).or_default().listed.insert(key, time);
        while state.bytes > BYTES_MAX
            && let Some((time, region, key)) = state.by_time.last().cloned()
        {
            state.unlist(region, &key);
            state.lower_horizon(region, time);
        }
    }

    /// Forgets a region whose replica is gone.
    pub fn remove(&self, region: RegionId) {
        let mut state = self.0.lock();
        for (key, time) in state.regions.remove(&region).unwrap_or_default().listed {
            state.bytes -= key.len() + KEY_OVERHEAD_BYTES;
            state.by_time.remove(&(time, region, key));
        }
    }

    /// Removes and returns what may have expired at `now`. The caller must note again what it does not delete.
    pub fn take_due(&self, now: WallTime) -> BTreeMap<RegionId, Due> {
        let mut due: BTreeMap<RegionId, Due> = BTreeMap::new();
        while let Some((region, key)) = self.take_key(now) {
            due.entry(region).or_default().keys.push(key);
        }
        for (id, region) in &mut self.0.lock().regions {
            if region.horizon.has_passed(now) {
                due.entry(*id).or_default().horizon = Some(std::mem::replace(&mut region.horizon, Expiry::NEVER));
            }
        }
        due
    }

    /// Takes one key at a time, so that appliers do not wait for the lock.
    fn take_key(&self, now: WallTime) -> Option<(RegionId, Bytes)> {
        let mut state = self.0.lock();
        let (_, region, key) = state.by_time.first().filter(|(time, ..)| time.has_passed(now))?.clone();
        state.unlist(region, &key);
        Some((region, key))
    }
}

impl State {
    fn lower_horizon(&mut self, region: RegionId, time: Expiry) {
        let horizon = &mut self.regions.entry(region).or_default().horizon;
        *horizon = time.min(*horizon);
    }

    fn unlist(&mut self, region: RegionId, key: &[u8]) {
        if let Some((key, time)) = self.regions.get_mut(&region).and_then(|it| it.listed.remove_entry(key)) {
            self.bytes -= key.len() + KEY_OVERHEAD_BYTES;
            self.by_time.remove(&(time, region, key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_keeps_the_earliest_keys_and_leaves_the_others_to_a_search() {
        let (expiries, region) = (Expiries::default(), RegionId(1));
        let key = |byte: u8| Bytes::from(vec![byte; BYTES_MAX / 3]);
        for (byte, ms) in [(3, 30), (1, 50), (1, 10), (1, 60), (2, 20)] {
            expiries.list(region, &key(byte), Expiry::from_ms(ms));
        }
        let due = |ms| {
            expiries
                .take_due(WallTime(ms))
                .remove(&region)
                .map(|due| (due.keys, due.horizon))
        };
        assert!(due(9).is_none());
        assert!(due(29) == Some((vec![key(1), key(2)], None)));
        assert!(due(30) == Some((vec![], Some(Expiry::from_ms(30)))));
        assert!(due(99).is_none());
        assert_eq!(expiries.0.lock().bytes, 0);
    }
}
