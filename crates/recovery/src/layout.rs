//! Splits and scatters the target of a restore while it is empty, so that all stores ingest in parallel and no data has to move.
//!
//! The ranges become ready in key order, in groups of a few regions, and the ingestion follows right behind them.
//!
//! This only affects speed: a file can be ingested into any regions.

use std::cell::Cell;
use std::time::Duration;

use backup::remote::retry;
use backup::{Error, Result, span};
use base::{MonoTime, RegionId, runtime};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::Span;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetOperatorRequest, OperatorStatus, ScatterRegionRequest};
use tokio::sync::Notify;

use crate::Cluster;

/// The default of `raft.region-split-size`.
const REGION_BYTES: u64 = 96 << 20;
/// Less data is ingested too quickly to be worth regions of its own.
const ISOLATED_BYTES_MIN: u64 = 8 << 20;
/// The regions of a group are split by one store, and scattered together.
const GROUP_REGIONS: usize = 32;
/// One group keeps this many stores busy. More groups at once would only delay the first one, and with it the data.
const STORES_PER_GROUP: usize = 4;
/// With no more stores, each usually has a replica of every region.
const REPLICAS: usize = 3;
const SCATTER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The data of one file.
pub struct Extent {
    pub start: Bytes,
    pub bytes: u64,
    pub starts_region: bool,
}

/// The regions for some consecutive files.
pub struct Layout {
    keys: Vec<Bytes>,
    /// The number of `keys` whose regions are in place.
    ready: Cell<usize>,
    /// A watch channel would wake its waiters in a random order, which a simulation cannot replay.
    advanced: Notify,
}

/// Splits at the bounds of a `span` that will receive `bytes`. A region applies nothing else during an ingestion, so writes to
/// the neighboring keys would otherwise wait for the restore.
pub async fn maybe_isolate(cluster: &Cluster, span: &Span, bytes: u64) -> Result<()> {
    let keys = Vec::from_iter([&span.start, &span.end].into_iter().filter(|key| !key.is_empty()).cloned());
    if bytes >= ISOLATED_BYTES_MIN && !keys.is_empty() {
        split(cluster, &keys).await?;
    }
    Ok(())
}

impl Layout {
    pub fn new(extents: Vec<Extent>) -> Layout {
        Layout {
            keys: split_keys(extents),
            ready: Cell::new(0),
            advanced: Notify::new(),
        }
    }

    /// Creates the regions. A resumed restore leaves the groups alone that exist, because they may have data.
    pub async fn build(&self, cluster: &Cluster, is_resumed: bool) -> Result<()> {
        // All groups are cut from one region, so that step takes turns.
        let groups = stream::iter((0..self.keys.len()).step_by(GROUP_REGIONS)).then(async |first| {
            let end = self.keys.len().min(first + GROUP_REGIONS);
            if is_resumed && is_boundary(cluster, &self.keys[end - 1]).await? {
                return Ok::<_, Error>((first..end, None));
            }
            let bounds = Vec::from_iter([first, end].iter().filter_map(|index| self.keys.get(*index).cloned()));
            let regions = split(cluster, &bounds).await?;
            Ok((first..end, Some(Vec::from_iter(regions.first().copied()))))
        });
        let built = groups.map_ok(async |(group, whole)| {
            if let Some(whole) = whole {
                // Otherwise the stores of the original region would do all splits, and send all Raft snapshots.
                if group.start > 0 && cluster.stores.len() > REPLICAS {
                    scatter(cluster, whole).await?;
                }
                scatter(cluster, split(cluster, &self.keys[group.clone()]).await?).await?;
            }
            Ok(group.end)
        });
        let mut built = Box::pin(built.try_buffered(cluster.stores.len().div_ceil(STORES_PER_GROUP)));
        while let Some(end) = built.try_next().await? {
            cluster.routes.forget();
            self.ready.set(end);
            self.advanced.notify_waiters();
        }
        Ok(())
    }

    /// Returns once [`Layout::build`] has finished the regions of `span`.
    pub async fn wait_for(&self, span: &Span) {
        let needed = self.keys.partition_point(|key| span::is_before(key, &span.end));
        // The first split also changes the region before it.
        let needed = needed.max(self.keys.len().min(1));
        while self.ready.get() < needed {
            self.advanced.notified().await;
        }
    }
}

/// Returns the regions that start at `keys`. It lacks those that PD could not split in time.
async fn split(cluster: &Cluster, keys: &[Bytes]) -> Result<Vec<u64>> {
    let (_, regions) = retry(async || Ok(cluster.pd().split_regions(keys.to_vec()).await?)).await?;
    Ok(regions.iter().map(|region| region.0).collect())
}

async fn is_boundary(cluster: &Cluster, key: &Bytes) -> Result<bool> {
    let found = retry(async || Ok(cluster.pd().region(key.clone()).await?)).await?;
    Ok(found.region.is_some_and(|region| region.start_key == *key))
}

/// Keeps the source's boundaries, and adds more where a region would be too large.
fn split_keys(mut extents: Vec<Extent>) -> Vec<Bytes> {
    extents.sort_by(|a, b| a.start.cmp(&b.start));
    let (mut keys, mut bytes) = (Vec::new(), 0);
    for extent in extents {
        bytes += extent.bytes;
        if (extent.starts_region || bytes > REGION_BYTES) && !extent.start.is_empty() && keys.last() != Some(&extent.start) {
            keys.push(extent.start);
            bytes = extent.bytes;
        }
    }
    keys
}

async fn scatter(cluster: &Cluster, regions_id: Vec<u64>) -> Result<()> {
    let request = ScatterRegionRequest {
        header: cluster.header(),
        regions_id,
        group: "restore".to_owned(),
        ..Default::default()
    };
    cluster
        .call_pd(async |channel| PdClient::new(channel).scatter_region(request.clone()).await)
        .await?;
    let deadline = runtime::now() + SCATTER_TIMEOUT;
    for region_id in request.regions_id {
        wait_until_scattered(cluster, region_id, deadline).await?;
    }
    Ok(())
}

async fn wait_until_scattered(cluster: &Cluster, region_id: u64, deadline: MonoTime) -> Result<()> {
    // With a replica on every store, only the leader moves, which does not disturb an ingestion.
    let region = cluster
        .pd()
        .region_by_id(RegionId(region_id))
        .await
        .ok()
        .and_then(|found| found.region);
    if region.is_none_or(|region| region.peers.len() >= cluster.stores.len()) {
        return Ok(());
    }
    let get = async |channel| {
        PdClient::new(channel)
            .get_operator(GetOperatorRequest {
                header: cluster.header(),
                region_id,
            })
            .await
    };
    while runtime::now() < deadline && cluster.call_pd(&get).await?.status() == OperatorStatus::Running {
        runtime::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_file_waits_only_for_its_own_regions() {
        let extent = |start: &'static str| Extent {
            start: start.into(),
            bytes: 1,
            starts_region: true,
        };
        let layout = Layout::new(["", "b", "c", "d"].map(extent).into());
        let may_start = |end: &'static str| {
            let span = Span {
                end: end.into(),
                ..Span::default()
            };
            layout.wait_for(&span).now_or_never().is_some()
        };
        for (ready, expected) in [
            (0, [false; 3]),
            (1, [true, false, false]),
            (2, [true, true, false]),
            (3, [true; 3]),
        ] {
            layout.ready.set(ready);
            assert_eq!(["b", "d", ""].map(may_start), expected);
        }
    }
}
