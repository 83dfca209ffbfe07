//! [`Spaces`]: the space of each keyspace, as the sum over its regions.
//!
//! The leader of a region reports each keyspace's part of it. A report replaces all parts that it overlaps, so each key counts
//! once, whichever stores hold it. A part stays while its region has no leader.

use std::collections::BTreeMap;

use base::StoreId;
use bytes::Bytes;
use proto::ferrite_tenant::RegionSpace;

#[derive(Debug, Default)]
pub struct Spaces {
    /// By start key, with the stores that reported them. They never overlap.
    parts: BTreeMap<Bytes, (StoreId, RegionSpace)>,
    totals: BTreeMap<u32, u64>,
}

impl Spaces {
    /// Returns the parts that `part` replaces. It must not be empty.
    pub fn record(&mut self, store: StoreId, mut part: RegionSpace) -> Vec<(StoreId, RegionSpace)> {
        let replaced = Vec::from_iter(std::iter::from_fn(|| self.remove_overlapping(&part)));
        for (_, old) in &replaced {
            let total = self.totals.entry(old.keyspace).or_default();
            *total = total.saturating_sub(old.space_bytes);
        }
        let total = self.totals.entry(part.keyspace).or_default();
        *total = total.saturating_add(part.space_bytes);
        // A slice would keep the whole message alive.
        (part.start, part.end) = (Bytes::copy_from_slice(&part.start), Bytes::copy_from_slice(&part.end));
        self.parts.insert(part.start.clone(), (store, part));
        replaced
    }

    /// Returns the bytes of one replica of the keyspace.
    pub fn total(&self, keyspace: u32) -> u64 {
        self.totals.get(&keyspace).copied().unwrap_or_default()
    }

    fn remove_overlapping(&mut self, part: &RegionSpace) -> Option<(StoreId, RegionSpace)> {
        let (_, (_, last)) = self.parts.range(..part.end.clone()).next_back()?;
        let start = (last.end > part.start).then(|| last.start.clone())?;
        self.parts.remove(&start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_counts_once_across_splits_and_merges() {
        let mut spaces = Spaces::default();
        for (keyspace, start, end, space_bytes, expected) in [
            (1, "a", "z", 100, 100),
            (2, "z", "zz", 7, 100),
            (1, "a", "z", 110, 110),
            (1, "a", "m", 50, 50),
            (1, "m", "z", 60, 110),
            (1, "a", "m", 40, 100),
            (1, "a", "z", 90, 90),
        ] {
            spaces.record(
                StoreId(1),
                RegionSpace {
                    keyspace,
                    start: start.into(),
                    end: end.into(),
                    space_bytes,
                },
            );
            assert_eq!(spaces.total(1), expected, "{start}..{end}");
        }
        assert_eq!(spaces.total(2), 7);
    }
}
