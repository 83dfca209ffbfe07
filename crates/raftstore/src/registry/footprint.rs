//! The boundaries and the stores of all regions in the registry, kept current so that no periodic task derives them again.

use std::collections::{BTreeMap, BTreeSet};

use base::StoreId;
use bytes::Bytes;
use engine::keys;
use proto::metapb::Region;

/// Each value is the number of regions that have the key.
#[derive(Default)]
pub(super) struct Footprint {
    boundaries: BTreeMap<Bytes, u32>,
    stores: BTreeMap<StoreId, u32>,
}

impl Footprint {
    pub fn boundaries(&self) -> Vec<Bytes> {
        self.boundaries.keys().cloned().collect()
    }

    pub fn stores(&self) -> BTreeSet<StoreId> {
        self.stores.keys().copied().collect()
    }

    pub fn add(&mut self, region: Option<&Region>) {
        self.count(region, 1);
    }

    pub fn remove(&mut self, region: Option<&Region>) {
        self.count(region, -1);
    }

    fn count(&mut self, region: Option<&Region>, change: i32) {
        let Some(region) = region else { return };
        for key in [keys::data_key(&region.start_key), keys::data_end_key(&region.end_key)] {
            adjust(&mut self.boundaries, key, change);
        }
        for peer in &region.peers {
            adjust(&mut self.stores, StoreId(peer.store_id), change);
        }
    }
}

fn adjust<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K, change: i32) {
    let count = counts.get(&key).unwrap_or(&0).checked_add_signed(change);
    match count.expect("a region is added before it is removed") {
        0 => counts.remove(&key),
        count => counts.insert(key, count),
    };
}
