//! Remembers the regions that clients have just looked up, so that those elect first after a store has failed.
//!
//! Some clients never try a follower. They ask PD again and again until it names another leader, so only PD sees them wait. The
//! stores notice a failure long before PD does, and then ask for the lookups that named the failed store.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId};

use crate::cluster::regions::RegionInfo;

/// The lookups that are kept for each leader's store. The oldest is dropped, and a client that still waits repeats it.
const LOOKUPS_MAX: usize = 256;
/// A client that still waits has asked again within this time.
const LIFETIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct RecentLookups(BTreeMap<StoreId, VecDeque<(MonoTime, Arc<RegionInfo>)>>);

impl RecentLookups {
    pub fn record(&mut self, now: MonoTime, info: &Arc<RegionInfo>) {
        let lookups = self.0.entry(StoreId(info.leader.store_id)).or_default();
        if lookups.len() == LOOKUPS_MAX {
            lookups.pop_front();
        }
        lookups.push_back((now, info.clone()));
    }

    /// Returns the regions with a replica on `store` whose lookups have named one of `leaders`.
    pub fn wanted(&self, now: MonoTime, store: StoreId, leaders: &[StoreId]) -> Vec<RegionId> {
        let lookups = self.0.iter().filter(|(leader, _)| leaders.contains(leader));
        let regions: BTreeSet<_> = lookups
            .flat_map(|(_, lookups)| lookups)
            .filter(|(at, info)| now.since(*at) < LIFETIME && info.region.peers.iter().any(|peer| peer.store_id == store.0))
            .map(|(_, info)| info.id())
            .collect();
        regions.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_lookups_are_kept_and_only_briefly() {
        let (mut lookups, now, store) = (RecentLookups::default(), MonoTime(1), StoreId(1));
        for id in 0..1000 {
            let mut info = RegionInfo::default();
            info.leader.store_id = store.0;
            (info.region.id, info.region.peers) = (id, vec![info.leader]);
            lookups.record(now, &Arc::new(info));
        }
        assert_eq!(
            lookups.wanted(now, store, &[store]),
            Vec::from_iter((744..1000).map(RegionId))
        );
        assert!(lookups.wanted(now + LIFETIME, store, &[store]).is_empty());
    }
}
