//! [`InFlight`]: the writes that may have a timestamp, but are not applied yet.

use base::{RegionId, Ts};
use engine::kv::region_range;
use proto::metapb::Region;
use txn::Key;

/// A timestamp, and the writes that were in flight after the TSO had issued it.
#[derive(Clone, Debug, Default)]
pub struct InFlight {
    pub now: Ts,
    /// The keys and `min_commit_ts` of async commits and 1PCs, in key order.
    pub commits: Vec<(Key, Ts)>,
    /// For each stamped write, its region and a timestamp below its own. Region zero stands for all.
    pub stamps: Vec<(RegionId, Ts)>,
}

/// A TSO timestamp at which a region had no newer leader, and that timestamp lowered below the writes that were in flight.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub now: Ts,
    pub txn: Ts,
    pub raw: Ts,
}

impl InFlight {
    /// Returns the limits of a region that had no newer leader at `now`.
    pub fn limits_of(&self, region: &Region) -> Limits {
        let stamps = self.stamps.iter().filter(|(of, _)| of.0 == region.id);
        let raw = stamps.map(|(_, below)| *below).fold(self.store_limit(), Ts::min);
        let range = region_range(region);
        let first = self.commits.partition_point(|(key, _)| *key.encoded() < range.start);
        let commits = self.commits[first..]
            .iter()
            .take_while(|(key, _)| range.ends_after(key.encoded()));
        let txn = commits.map(|(_, min_commit_ts)| Ts(min_commit_ts.0 - 1)).fold(raw, Ts::min);
        Limits { now: self.now, txn, raw }
    }

    /// Returns the limit of the regions that have no write of their own in flight.
    pub(crate) fn store_limit(&self) -> Ts {
        let of_all = self.stamps.iter().filter(|(of, _)| !of.is_some());
        of_all.map(|(_, below)| *below).fold(self.now, Ts::min)
    }
}
