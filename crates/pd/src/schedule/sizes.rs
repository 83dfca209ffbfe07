//! Keeps a region's last known size while its leader does not know it.
//!
//! A leader that has just started or was just elected may report a size of zero, which means unknown. An empty region reports at
//! least one byte. If PD took the zero as a size, the region's stores would look lighter, and balancing would fill them.
//!
//! Such a region gets the total size of the known regions that cover exactly its range. For example, regions of 10 and 5 MiB keep
//! those sizes through an election, and have 15 MiB after a merge. Either part of a split may hold all the data, so its size
//! stays unknown, as it does on a new PD leader. Such a region is repaired like any other, but neither balanced nor merged.

use crate::cluster::regions::{Directory, KeyRange, RegionInfo};

/// Fills in the size of a heartbeat that has none, if the directory knows it.
pub fn maybe_keep_size(info: &mut RegionInfo, regions: &Directory) {
    if !info.has_size()
        && let Some(size) = known_size(&info.range(), regions)
    {
        (info.approximate_bytes, info.approximate_keys) = size;
    }
}

/// Returns the bytes and keys in `range`.
fn known_size(range: &KeyRange, regions: &Directory) -> Option<(u64, u64)> {
    let (mut bytes, mut keys, mut covered_to) = (0, 0_u64, &range.start);
    for part in regions.scan(range, usize::MAX) {
        if part.region.start_key != *covered_to || !part.has_size() {
            return None;
        }
        bytes += part.approximate_bytes;
        keys = keys.saturating_add(part.approximate_keys);
        covered_to = &part.region.end_key;
    }
    (*covered_to == range.end).then_some((bytes, keys))
}
