//! Notifies peers that the engine has dropped pairs of their regions.
//!
//! Compactions, their filters and destroyed ranges make a region smaller without a log entry. The engine reports where that has
//! happened, so a region whose data has not changed is never measured again.

use std::collections::BTreeMap;

use base::RegionId;
use bytes::Bytes;
use engine::Engine;

use crate::peer::Event;
use crate::registry::{Registry, engine_ranges};

#[derive(Default)]
pub struct Shrinkage {
    /// The regions' ranges of engine keys, sorted, at this version of the registry.
    ranges: Vec<(Bytes, Bytes, RegionId)>,
    version: Option<u64>,
}

impl Shrinkage {
    /// Returns an event for each region that has lost pairs since the last call.
    pub fn check(&mut self, engine: &dyn Engine, registry: &Registry) -> Vec<(RegionId, Event)> {
        let (shrunk, version) = (engine.take_shrunk(), registry.version());
        if !shrunk.is_empty() && self.version.replace(version) != Some(version) {
            let regions = registry.ids().into_iter().filter_map(|id| registry.held(id)?.1);
            let ranges = regions.flat_map(|region| engine_ranges(&region).map(|(start, end)| (start, end, RegionId(region.id))));
            self.ranges = ranges.collect();
            self.ranges.sort_unstable();
        }
        let mut lost = BTreeMap::<RegionId, u64>::new();
        for range in shrunk {
            let first = self.ranges.partition_point(|(_, end, _)| *end <= range.start);
            for (.., region) in self.ranges[first..].iter().take_while(|(start, ..)| *start < range.end) {
                let bytes = lost.entry(*region).or_default();
                *bytes = bytes.saturating_add(range.bytes);
            }
        }
        lost.into_iter()
            .map(|(region, bytes)| (region, Event::Shrunk { bytes }))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use base::PeerId;
    use engine::{Cf, EngineConfig, LsmEngine};
    use proto::metapb::Region;

    use super::*;

    #[test]
    fn only_the_regions_of_a_deleted_range_are_told() {
        let (dir, registry) = (tempfile::tempdir().unwrap(), Registry::default());
        let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).unwrap();
        for (id, start, end) in [(4, "", "b"), (3, "b", "c"), (2, "c", "d"), (1, "d", "")] {
            let region = Region {
                id,
                start_key: start.into(),
                end_key: end.into(),
                ..Region::default()
            };
            registry.hold(RegionId(id), PeerId(id), Some(region));
        }
        engine.delete_range(Cf::Write, b"zb", b"zd").unwrap();
        let mut shrinkage = Shrinkage::default();
        let mut notified = || Vec::from_iter(shrinkage.check(&engine, &registry).into_iter().map(|(region, _)| region.0));
        assert_eq!((notified(), notified()), (vec![2, 3], vec![]));
    }
}
