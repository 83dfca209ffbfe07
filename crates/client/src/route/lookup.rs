//! Looks up many regions at once.
//!
//! In a large cluster, almost every key of a batch is in another region, and one lookup per region would take longer than the
//! requests. So a call that must ask PD also asks for the other routes that it will need. For example, a new client reads keys in
//! 200 regions. The first key misses the cache, and one `BatchScanRegions` loads all 200. If those regions later move to other
//! stores, the first request that fails reloads the regions of all unfinished ones.
//!
//! These lookups only fill the cache. [`Router::region`] still decides each route, and waits for a region without a leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use proto::pdpb;

use super::{PARTS_AT_ONCE, REGIONS_AT_ONCE, Router};
use crate::cache::Region;
use crate::call::Call;
use crate::keys::KeyRange;
use crate::pd::is_led;
use crate::store::PD_REFRESH_TIMEOUT;
use crate::{Error, simulator};

/// The regions that are loaded before they are known to be needed or stale.
pub(super) const REGIONS_AHEAD: usize = 256;
/// The limit on the keys in one request.
const REQUEST_BYTES_MAX: usize = 512 << 10;

impl Router {
    /// Loads the regions of the wire keys that are not cached.
    pub async fn load_keys(&self, call: &Call, keys: Vec<&Bytes>) -> Result<(), Error> {
        if keys.len() < 2 {
            return Ok(());
        }
        let mut boundaries = Vec::from_iter(keys.into_iter().map(|key| self.form.boundary(key)));
        boundaries.sort();
        self.load(call, boundaries).await
    }

    /// Returns the first region of a range of boundaries. A cache miss also loads the following ones.
    pub async fn first_region(&self, call: &mut Call, range: &KeyRange) -> Result<Arc<Region>, Error> {
        let is_cached = self.cache.lock().find(&range.start).is_some();
        if !is_cached {
            Box::pin(self.load_page(call, &range.start, &range.end)).await?;
        }
        self.region(call, &range.start).await
    }

    /// For a reverse scan of a range of boundaries: loads more of its regions, unless the last one is cached. PD lists regions only
    /// in ascending order, so each call continues above the cached ones, until the pages meet the scan.
    pub async fn load_towards_end(&self, call: &mut Call, range: &KeyRange) -> Result<(), Error> {
        let gap = self.cache.lock().gap_before(&range.end);
        let Some(start) = gap else { return Ok(()) };
        Box::pin(self.load_page(call, &start.max(range.start.clone()), &range.end)).await
    }

    /// Returns the cached region of a boundary, unless using it would require a lookup.
    pub(super) fn usable(&self, boundary: &Bytes) -> Option<Arc<Region>> {
        self.cache.lock().find(boundary).filter(|region| !region.is_in_doubt())
    }

    /// Loads the regions of ascending boundaries that are not cached or are in doubt. It leaves a single one to the caller.
    pub(super) fn load<'a>(&'a self, call: &'a Call, mut missing: Vec<Bytes>) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let mut doubted = Vec::new();
            missing.dedup();
            missing.retain(|boundary| {
                let Some(region) = self.cache.lock().find(boundary) else {
                    return true;
                };
                doubted.extend(region.is_in_doubt().then_some(region));
                false
            });
            doubted.dedup_by_key(|region| region.id());
            for regions in doubted.chunks(REGIONS_AT_ONCE) {
                self.refresh(call, regions.to_vec()).await;
            }
            let mut before = usize::MAX;
            while (2..before).contains(&missing.len()) {
                before = missing.len();
                let ranges = evenly(&missing, REGIONS_AT_ONCE).cloned().map(KeyRange::key).collect();
                self.look_up(call, ranges).await.map_err(|error| call.failed(error))?;
                missing.retain(|boundary| self.cache.lock().find(boundary).is_none());
            }
            Ok(())
        })
    }

    /// Reloads several regions that may be stale. If PD does not respond in time, those in doubt get another round.
    pub(super) async fn refresh(&self, call: &Call, regions: Vec<Arc<Region>>) {
        let has_several = regions.iter().any(|region| region.id() != regions[0].id());
        if has_several && !self.reload(PD_REFRESH_TIMEOUT.min(call.left() / 2), &regions).await {
            let mut cache = self.cache.lock();
            for region in regions {
                if let Some(doubted) = cache.find(region.start()).filter(|known| known.is_in_doubt()) {
                    cache.believe(&doubted);
                }
            }
        }
    }

    /// Loads the regions that now have the keys of `regions`, with one request. Returns false if that has failed.
    pub(super) fn reload(&self, timeout: Duration, regions: &[Arc<Region>]) -> BoxFuture<'_, bool> {
        let mut ranges = Vec::from_iter(regions.iter().map(|region| KeyRange::new(region.start(), region.end())));
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        ranges.dedup_by(|next, before| before.ends_after(&next.start));
        Box::pin(async move { self.look_up(&Call::begin(timeout, &self.jitter), ranges).await.is_ok() })
    }

    /// Caches the regions of as many ascending, disjoint ranges as one request allows.
    async fn look_up(&self, call: &Call, mut ranges: Vec<KeyRange>) -> Result<(), Error> {
        let longest = ranges.iter().map(|range| range.start.len() + range.end.len()).max();
        let count = (REQUEST_BYTES_MAX / longest.unwrap_or(0).max(1)).clamp(1, REGIONS_AT_ONCE);
        ranges = evenly(&ranges, count).cloned().collect();
        let mut found = self
            .pd
            .batch_scan_regions(&mut call.part(&self.jitter), &ranges, REGIONS_AT_ONCE)
            .await?;
        if !found.iter().any(is_led) {
            let starts = Vec::from_iter(evenly(&ranges, PARTS_AT_ONCE).map(|range| range.start.clone()));
            let one = |start| async move { self.pd.region_now(&mut call.part(&self.jitter), &start, false).await };
            found = try_join_all(starts.into_iter().map(one))
                .await?
                .into_iter()
                .flatten()
                .collect();
        }
        self.learn_all(found)
    }

    async fn load_page(&self, call: &mut Call, start: &Bytes, end: &Bytes) -> Result<(), Error> {
        if simulator::current().is_some() {
            return Ok(());
        }
        match self.pd.scan_page(call, start, end, REGIONS_AHEAD).await {
            Ok(page) => self.learn_all(page.regions),
            Err(error) if error.is_rejection() => Ok(()),
            Err(error) => Err(call.failed(error)),
        }
    }

    /// Counts one cache miss.
    fn learn_all(&self, found: Vec<pdpb::Region>) -> Result<(), Error> {
        self.jitter.counters.on_region(false);
        found
            .into_iter()
            .filter(is_led)
            .try_for_each(|region| self.learn(region).map(drop))
    }
}

/// Returns up to `count` items at equal distances. Neighboring keys often share a region, so these find the most regions.
fn evenly<T>(items: &[T], count: usize) -> impl Iterator<Item = &T> {
    items.iter().step_by(items.len().div_ceil(count).max(1))
}
