//! [`RegionMap`], a map by region ID for the lookups that every request and message makes.
//!
//! It is split into stripes with their own locks and cache lines, so threads that work on different regions rarely meet.

use std::collections::BTreeMap;

use base::RegionId;
use parking_lot::RwLock;

const STRIPE_BITS: u32 = 6;

pub(crate) struct RegionMap<V>(Box<[Stripe<V>]>);

#[repr(align(128))]
struct Stripe<V>(RwLock<BTreeMap<RegionId, V>>);

impl<V> Default for RegionMap<V> {
    fn default() -> RegionMap<V> {
        RegionMap((0..1 << STRIPE_BITS).map(|_| Stripe(RwLock::default())).collect())
    }
}

impl<V> RegionMap<V> {
    /// Returns the stripe that holds the region. Lock only one stripe at a time.
    pub fn stripe(&self, region: RegionId) -> &RwLock<BTreeMap<RegionId, V>> {
        // Region IDs are not consecutive: the IDs of their peers lie between them.
        let hash = region.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        &self.0[(hash >> (u64::BITS - STRIPE_BITS)) as usize].0
    }

    /// Calls `read` with the region's value, under its stripe's lock.
    pub fn get<T>(&self, region: RegionId, read: impl FnOnce(&V) -> T) -> Option<T> {
        self.stripe(region).read().get(&region).map(read)
    }

    pub fn insert(&self, region: RegionId, value: V) {
        self.stripe(region).write().insert(region, value);
    }

    pub fn remove(&self, region: RegionId) {
        self.stripe(region).write().remove(&region);
    }

    pub fn clear(&self) {
        self.0.iter().for_each(|stripe| stripe.0.write().clear());
    }

    pub fn len(&self) -> usize {
        self.0.iter().map(|stripe| stripe.0.read().len()).sum()
    }

    /// Removes and returns all entries, stripe by stripe.
    pub fn take(&self) -> Vec<(RegionId, V)> {
        self.0
            .iter()
            .flat_map(|stripe| std::mem::take(&mut *stripe.0.write()))
            .collect()
    }

    /// Divides the stripes into `shares` shares, and returns the entries of one of them.
    pub fn share(&self, share: u64, shares: u64) -> Vec<(RegionId, V)>
    where
        V: Clone,
    {
        let [first, end] = [share, share + 1].map(|share| ((share << STRIPE_BITS) / shares) as usize);
        self.0[first..end].iter().flat_map(|stripe| stripe.0.read().clone()).collect()
    }

    /// Collects what `select` returns for each region, stripe by stripe. The result is not a snapshot of one moment.
    pub fn collect<T>(&self, mut select: impl FnMut(RegionId, &V) -> Option<T>) -> Vec<T> {
        let mut selected = Vec::new();
        for stripe in &self.0 {
            selected.extend(stripe.0.read().iter().filter_map(|(region, value)| select(*region, value)));
        }
        selected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_region_is_in_one_small_share() {
        let map = RegionMap::default();
        (0..6400).for_each(|n| map.insert(RegionId(4 * n), ()));
        for shares in [60, 600] {
            let all = Vec::from_iter((0..shares).map(|share| map.share(share, shares)));
            assert!(all.iter().all(|share| share.len() < 240));
            assert_eq!(all.concat(), map.collect(|region, ()| Some((region, ()))));
        }
        assert_eq!((map.take().len(), map.len()), (6400, 0));
    }

    #[test]
    fn regions_with_regular_ids_spread_over_all_stripes() {
        for stride in [1, 2, 4, 6, 64] {
            let map = RegionMap::default();
            (0..6400).for_each(|n| map.insert(RegionId(n * stride), n));
            let largest = map.0.iter().map(|stripe| stripe.0.read().len()).max();
            assert!(largest < Some(120), "{largest:?} regions share a stripe at stride {stride}");
            map.remove(RegionId(0));
            assert_eq!((map.len(), map.get(RegionId(7 * stride), |n| *n)), (6399, Some(7)));
            assert_eq!(map.collect(|_, n| (*n < 3).then_some(*n)).len(), 2);
        }
    }
}
