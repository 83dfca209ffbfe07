//! Splits and scatters the target of a restore while it is empty, so that all stores ingest in parallel and no data has to move.
//!
//! This only affects speed: a file can be ingested into any regions.

use std::time::Duration;

use backup::remote::retry;
use backup::{Progress, Report, Result};
use base::{MonoTime, RegionId, runtime};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::Span;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetOperatorRequest, OperatorStatus, ScatterRegionRequest};

use crate::Cluster;

/// The default of `raft.region-split-size`.
const REGION_BYTES: u64 = 96 << 20;
/// Less data is ingested too quickly to be worth regions of its own.
const ISOLATED_BYTES_MIN: u64 = 8 << 20;
const SPLITS_AT_ONCE: usize = 256;
const POLLS_AT_ONCE: usize = 32;
const SCATTER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The data of one file.
pub struct Extent {
    pub start: Bytes,
    pub bytes: u64,
    pub starts_region: bool,
}

/// Splits at the bounds of a `span` that will receive `bytes`. A region applies nothing else during an ingestion, so writes to
/// the neighboring keys would otherwise wait for the restore.
pub async fn maybe_isolate(cluster: &Cluster, span: &Span, bytes: u64) -> Result<()> {
    let keys = Vec::from_iter([&span.start, &span.end].into_iter().filter(|key| !key.is_empty()).cloned());
    if bytes >= ISOLATED_BYTES_MIN && !keys.is_empty() {
        retry(async || Ok(cluster.pd().split_regions(keys.clone()).await?)).await?;
    }
    Ok(())
}

pub async fn split_and_scatter(cluster: &Cluster, extents: Vec<Extent>, report: Report<'_>) -> Result<()> {
    let keys = split_keys(extents);
    let mut progress = Progress::start("split", keys.len() as u64, report);
    for keys in keys.chunks(SPLITS_AT_ONCE) {
        let (_, regions) = retry(async || Ok(cluster.pd().split_regions(keys.to_vec()).await?)).await?;
        scatter(cluster, regions.iter().map(|region| region.0).collect()).await?;
        progress.advance(keys.len() as u64, 0, report);
    }
    cluster.routes.forget();
    Ok(())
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
    let waits = stream::iter(request.regions_id).map(|region_id| wait_until_scattered(cluster, region_id, deadline));
    waits.buffer_unordered(POLLS_AT_ONCE).try_collect().await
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
