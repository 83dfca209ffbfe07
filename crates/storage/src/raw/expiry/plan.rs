//! Chooses the parts of a region that a sweep reads: the [slices](engine::summary) whose first expiry has passed.
//!
//! A summary stays the same after a sweep has deleted its values. So a sweep remembers its SSTs, and the earliest expiry that it
//! has left in them. For example, a slice has expiries from 10 to 90, and a sweep at 20 leaves none before 70. The sweeps up to
//! 70 skip that slice. A value that arrives in any way is in a memtable or in another SST, to which this does not apply.

use std::collections::BTreeSet;

use base::expiry::Expiry;
use base::{WallTime, runtime};
use engine::Cf;
use engine::kv::{Range, RegionSnapshot, expiries};
use engine::summary::{Slice, Summary};

use crate::ApiVersion;
use crate::raw::forecast::Forecast;
use crate::raw::{Result, api};

/// The chosen slices are read without those beneath them if they have less than one in this many entries.
const SPARSE_RATIO: u64 = 4;

#[derive(Default)]
pub struct Plan {
    pub parts: Vec<Part>,
    /// The size of the region, and the expiries outside of the chosen slices.
    pub skipped: Forecast,
    /// Holds once the parts are swept, and their expiries are added.
    pub swept: Swept,
}

pub struct Part {
    pub cf: Cf,
    pub range: Range,
    /// If set, the sweep needs no value that expires later.
    pub skips_after: Option<Expiry>,
}

/// The result of a sweep.
#[derive(Default)]
pub struct Swept {
    ssts: BTreeSet<u64>,
    /// No value that the sweep has left expires earlier.
    pub next_expiry: Expiry,
}

impl Plan {
    pub fn new(api: ApiVersion, snapshot: &dyn RegionSnapshot, previous: &Swept, now: WallTime) -> Result<Plan> {
        let (mut plan, (start, end)) = (Plan::default(), api::raw_range(api));
        for &cf in families(api) {
            plan.add(api, cf, snapshot.slices(cf, &start, &end)?, previous, now);
        }
        Ok(plan)
    }

    fn add(&mut self, api: ApiVersion, cf: Cf, slices: Vec<Slice>, previous: &Swept, now: WallTime) {
        let expiring_of = |summary: &Summary| {
            if api == ApiVersion::V2 {
                summary.expiring_v2
            } else {
                summary.expiring
            }
        };
        let (total, mut chosen) = (Summary::of(&slices), Vec::new());
        self.skipped.resize(total.bytes as i64);
        for slice in slices {
            let (mut expiring, sst) = (expiring_of(&slice.summary), slice.sst);
            self.swept.ssts.extend(sst);
            if sst.is_some_and(|sst| previous.ssts.contains(&sst)) {
                expiring.first = expiring.first.max(previous.next_expiry);
            }
            if expiring.first > expiring.last {
                self.skipped.resize(-(expiring.bytes as i64));
            } else if expiring.first.has_passed(now) {
                chosen.push(slice);
            } else if expiring.first.is_some() {
                let bytes = if slice.summary.is_unknown() {
                    slice.summary.bytes
                } else {
                    expiring.bytes
                };
                self.skipped.add(expiring.first.seconds(), bytes);
                self.swept.next_expiry = self.swept.next_expiry.min(expiring.first);
            }
        }
        let summary = Summary::of(&chosen);
        let is_sparse = summary.entries * SPARSE_RATIO < total.entries;
        let skips_after = Some(expiring_of(&summary).last).filter(|last| is_sparse && last.is_some());
        if skips_after.is_some() {
            runtime::reach("raw_sweep_skipped_slices");
        }
        let ranges = expiries::ranges_of(&chosen).into_iter();
        self.parts.extend(ranges.map(|range| Part { cf, range, skips_after }));
    }
}

/// Returns the column families whose values can expire.
fn families(api: ApiVersion) -> &'static [Cf] {
    match api {
        ApiVersion::V1 => &[],
        ApiVersion::V1Ttl => &Cf::RAW,
        ApiVersion::V2 => &[Cf::RawDefault],
    }
}
