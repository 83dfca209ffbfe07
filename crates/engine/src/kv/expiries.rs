//! [`Expiries`]: when each region of a store next has an expired transactional key. Appliers write it, and the sweep reads it.
//!
//! # Rule
//!
//! A region that applies or ingests a put with an expiry says so in its [`FeedState`](super::FeedState), permanently. Other
//! regions have no entry here, and are never searched. The entry of such a region is a lower bound for the expiries of its keys:
//!
//! - It is [`UNKNOWN`] whenever the replica gets data other than from its log: at a start, a split, a merge or a Raft snapshot.
//! - The applier lowers it *after* it has written a batch.
//! - The sweep takes it *before* its first snapshot, and then adds the earliest expiry that it has seen.
//!
//! So each put is in the sweep's snapshots, or lowers the entry afterwards. Followers keep their entries too, for when they lead.

use std::collections::{BTreeMap, BTreeSet};

use base::expiry::is_expired;
use base::{RegionId, WallTime};
use parking_lot::Mutex;

/// An expiry that has always passed.
pub const UNKNOWN: u64 = 1;

/// One per store. It has at most one entry for each region.
#[derive(Default)]
pub struct Expiries(Mutex<BTreeMap<RegionId, u64>>);

/// Returns the expiry of a commit record, if it is a put that has one. The format is that of `txn::Write`.
#[inline]
pub fn of_record(record: &[u8]) -> Option<u64> {
    match record {
        [b'P', _, _, _, _, _, _, _, _, b'e', rest @ ..] => rest.first_chunk().map(|bytes| u64::from_be_bytes(*bytes)),
        _ => None,
    }
}

/// Returns the earlier of two expiries.
#[inline]
pub fn earliest(left: Option<u64>, right: Option<u64>) -> Option<u64> {
    left.into_iter().chain(right).min()
}

impl Expiries {
    /// Notes that a key of `region` may expire at `expires_at`.
    pub fn note(&self, region: RegionId, expires_at: u64) {
        let mut regions = self.0.lock();
        let earliest = regions.entry(region).or_insert(expires_at);
        *earliest = expires_at.min(*earliest);
    }

    /// Removes the entry of a region that is about to be swept, or whose replica is gone.
    pub fn remove(&self, region: RegionId) {
        self.0.lock().remove(&region);
    }

    /// Returns the regions that may have an expired key at `now`.
    pub fn due(&self, now: WallTime) -> BTreeSet<RegionId> {
        let regions = self.0.lock();
        let due = regions.iter().filter(|(_, earliest)| is_expired(**earliest, now));
        due.map(|(region, _)| *region).collect()
    }
}
