//! Estimates how a region's live data is spread over its keys, from the engine's [summaries](engine::summary).
//!
//! # Problem
//!
//! Summaries count a pair until a compaction drops it. A region of 20 MiB whose keys are overwritten all the time can count for
//! 200, and would split without having grown. Its parts would then merge again.
//!
//! # Rule
//!
//! The counts are used as they are, unless they ask for a split or include many tombstones. The slices of a column family are
//! then put into a few groups of equal size. In each group, a *probe* reads some adjacent pairs, and compares them with the counts
//! for the same keys. If a tenth of those bytes are live, the group counts for a tenth.
//!
//! A part of a split needs several slices to have about the right size. A region that has too few is small, and its keys are read.

use std::collections::BTreeMap;

use bytes::Bytes;
use engine::kv::{journal, region_range};
use engine::summary::{Slice, Summary};
use engine::{Cf, Result, Snapshot, keys};
use proto::metapb::Region;

use super::{Limits, Weight};
use crate::region::split::safe_boundary;

const PROBES: u64 = 16;
const PROBE_PAIRS: u64 = 64;
/// Probes are worthwhile if one in this many of a region's entries is a tombstone.
const TOMBSTONE_RATIO: u64 = 8;
const SLICES_PER_PART_MIN: u64 = 8;
/// Enough for nearly equal parts, and few enough to merge in memory.
const SCANNED_SAMPLES_PER_PART: u64 = 64;

#[derive(Default)]
pub struct Samples {
    /// Possible split keys, each with the data at or near it.
    pub by_key: BTreeMap<Bytes, Weight>,
    pub total: Weight,
}

impl Samples {
    /// Covers all column families and the raw journal.
    pub fn of(snapshot: &dyn Snapshot, region: &Region, limits: &Limits) -> Result<Samples> {
        let data = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
        let journal = (journal::CF, journal::engine_range(&region_range(region)));
        let (mut families, mut counted) = (Vec::new(), Weight::default());
        for (cf, (start, end)) in Cf::DATA.map(|cf| (cf, data.clone())).into_iter().chain([journal]) {
            let slices = snapshot.slices(cf, &start, &end)?;
            counted.add(weigh(cf, &Summary::of(&slices)));
            families.push((cf, start, end, slices));
        }
        let (mut samples, may_split) = (Samples::default(), limits.exceeds(counted.bytes, counted.keys));
        for (cf, start, end, slices) in families {
            let is_coarse =
                |slice: &Slice| slice.summary.pairs() > 1 && weigh(cf, &slice.summary).reaches(limits, SLICES_PER_PART_MIN);
            // Every commit deletes a lock.
            let has_deletes = cf != Cf::Lock && Summary::of(&slices).tombstones * TOMBSTONE_RATIO > counted.keys;
            if may_split && slices.iter().any(is_coarse) {
                samples.add_scanned(snapshot, cf, &start, &end, limits)?;
            } else if (may_split || has_deletes) && slices.iter().any(|slice| slice.source != slices[0].source) {
                samples.add_probed(snapshot, cf, slices)?;
            } else {
                slices
                    .iter()
                    .for_each(|slice| samples.add_slice(slice, weigh(cf, &slice.summary)));
            }
        }
        Ok(samples)
    }

    fn add_probed(&mut self, snapshot: &dyn Snapshot, cf: Cf, mut slices: Vec<Slice>) -> Result<()> {
        slices.retain(|slice| slice.summary.bytes > 0);
        slices.sort_by(|a, b| a.start.cmp(&b.start));
        let (group_bytes, mut rest) = (Summary::of(&slices).bytes.div_ceil(PROBES), &slices[..]);
        while !rest.is_empty() {
            let (group, later) = rest.split_at(index_at(rest, group_bytes) + 1);
            let middle = &group[index_at(group, Summary::of(group).bytes / 2)];
            // Among deleted pairs, a probe passes at most one slice of each source.
            let ends = slices.iter().map(|slice| &slice.end).filter(|end| **end > middle.start);
            let end = ends.min().expect("a slice ends after its start");
            let (live, counted) = probe(snapshot, cf, &middle.start, end)?;
            for slice in group {
                self.add_slice(slice, weigh(cf, &slice.summary).scaled(live, counted));
            }
            rest = later;
        }
        Ok(())
    }

    fn add_scanned(&mut self, snapshot: &dyn Snapshot, cf: Cf, start: &[u8], end: &[u8], limits: &Limits) -> Result<()> {
        let (mut cursor, mut since, mut last) = (snapshot.cursor(cf, start, end)?, Weight::default(), Vec::new());
        cursor.bypass_cache();
        cursor.walk_sizes(&mut |key, value_bytes, _| {
            since.add(Weight::new(cf, (key.len() + value_bytes) as u64, 1));
            if since.reaches(limits, SCANNED_SAMPLES_PER_PART) {
                self.add(key, std::mem::take(&mut since));
            }
            key.clone_into(&mut last);
            true
        })?;
        self.add(&last, since);
        Ok(())
    }

    /// Puts half of `weight` at each end, so that the errors of overlapping slices cancel out.
    fn add_slice(&mut self, slice: &Slice, weight: Weight) {
        let half = Weight {
            bytes: weight.bytes / 2,
            keys: weight.keys / 2,
        };
        self.add(&slice.start, half);
        self.add(slice.end.strip_suffix(&[0]).unwrap_or(&slice.start), weight.without(half));
    }

    fn add(&mut self, engine_key: &[u8], weight: Weight) {
        if weight.bytes == 0 {
            return;
        }
        // The bound of a slice need not be a valid key. The empty key is never chosen for a split.
        let key = if journal::is_entry(engine_key) {
            journal::region_key(engine_key).unwrap_or_default()
        } else {
            keys::region_key(&Bytes::copy_from_slice(engine_key))
        };
        self.by_key.entry(safe_boundary(key)).or_default().add(weight);
        self.total.add(weight);
    }
}

fn weigh(cf: Cf, summary: &Summary) -> Weight {
    Weight::new(cf, summary.bytes, summary.pairs())
}

/// Returns the index of the slice with which `slices` reach `bytes`, or else of the last one.
fn index_at(slices: &[Slice], bytes: u64) -> usize {
    let mut total = 0;
    let reaching = slices.iter().position(|slice| {
        total += slice.summary.bytes;
        total >= bytes
    });
    reaching.unwrap_or(slices.len() - 1)
}

/// Returns the live and the counted weight of the first keys in `[start, end)`.
fn probe(snapshot: &dyn Snapshot, cf: Cf, start: &[u8], end: &[u8]) -> Result<(Weight, Weight)> {
    let (mut bytes, mut pairs, mut probed_end) = (0, 0, end.to_vec());
    let mut cursor = snapshot.cursor(cf, start, end)?;
    cursor.bypass_cache();
    cursor.walk_sizes(&mut |key, value_bytes, _| {
        if pairs == PROBE_PAIRS {
            key.clone_into(&mut probed_end);
            return false;
        }
        bytes += (key.len() + value_bytes) as u64;
        pairs += 1;
        true
    })?;
    let counted = Summary::of(&snapshot.slices(cf, start, &probed_end)?);
    Ok((Weight::new(cf, bytes, pairs), weigh(cf, &counted)))
}
