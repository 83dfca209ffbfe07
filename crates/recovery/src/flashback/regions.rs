//! [`Regions`]: runs one phase of a flashback on every region of its range.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backup::remote::Route;
use backup::{Error, Progress, Report, Result, checksum, span};
use base::{Ts, runtime};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use proto::errorpb;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Checksum, ChecksumRegionRequest, Span};
use proto::kvrpcpb::{Context, FlashbackToVersionRequest, PrepareFlashbackToVersionRequest};
use proto::metapb::{Store, StoreState};
use proto::tikvpb::tikv_client::TikvClient;
use txn::flashback::Flashback;

use super::stall::Stall;
use crate::Cluster;
use crate::lease::{Describe, Lease};

/// The time that a store gets for one region. A retry skips the keys that are already reverted.
const REGION_TIMEOUT: Duration = Duration::from_secs(100);
/// A store that takes longer to report its free space is not checked.
const SPACE_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Regions<'a> {
    pub cluster: &'a Cluster,
    pub span: &'a Span,
    pub report: Report<'a>,
}

impl Regions<'_> {
    /// Fails if PD knows of a closed region.
    pub async fn check_open(&self) -> Result<()> {
        let check = |found: proto::pdpb::Region| match found.region {
            Some(region) if region.is_in_flashback => Err(closed_by_another(region.id)),
            _ => Ok(()),
        };
        self.cluster.scan_regions(self.span, check).await
    }

    /// Fails unless the caller has the admin role, by sending the first region a read that requires it.
    pub async fn check_role(&self) -> Result<()> {
        let probe_first = async |route: Route| {
            let probe = async |channel| BackupStoreClient::new(channel).probe(self.cluster.region_span(&route)).await;
            self.cluster.call_store(route.leader.store_id, probe).await?;
            Ok(Bytes::new())
        };
        self.cluster.walk(self.span.clone(), probe_first).await
    }

    /// Fails if a store with a replica of the range is full. It would close its regions, and then reject the reverting writes.
    pub async fn check_space(&self, stores: &[Store]) -> Result<()> {
        let mut holders = BTreeSet::new();
        let collect = |found: proto::pdpb::Region| {
            holders.extend(found.region.unwrap_or_default().peers.iter().map(|peer| peer.store_id));
            Ok(())
        };
        self.cluster.scan_regions(self.span, collect).await?;
        let asked = stores
            .iter()
            .filter(|store| store.state() == StoreState::Up && holders.contains(&store.id));
        let calls = asked.map(async |store| (store.id, self.cluster.limits(store.id, SPACE_TIMEOUT).await));
        for (store, limits) in join_all(calls).await {
            if limits.is_ok_and(|limits| limits.usable_bytes == 0) {
                return Err(Error::Flashback(format!(
                    "store {store} has no free disk space beyond server.disk-reserve; free up space or add stores"
                )));
            }
        }
        Ok(())
    }

    pub async fn prepare(&self, lease: &Lease<'_>, to_ts: Ts, start_ts: Ts) -> Result<()> {
        self.for_each("close", async |route| {
            let [start_key, end_key] = span::user_bounds(self.cluster.api, &route.span);
            let request = PrepareFlashbackToVersionRequest {
                context: self.context(route, lease).await?,
                start_key,
                end_key,
                start_ts: start_ts.0,
                version: to_ts.0,
            };
            let call = async |channel| TikvClient::new(channel).kv_prepare_flashback_to_version(request).await;
            let response = self.cluster.call_store(route.leader.store_id, call).await?;
            check_response(route, response.region_error, response.error)
        })
        .await
    }

    /// Reports a lasting error, such as a full disk, to `warn` and in the job's record.
    pub async fn revert(&self, lease: &Lease<'_>, flashback: Flashback, warn: &dyn Fn(&Error)) -> Result<()> {
        let stall = Mutex::new(Stall::default());
        let revert = async |route: &Route| -> Result<()> {
            let outcome = self.finish(route, lease, flashback).await.map(drop);
            let mut stall = stall.lock();
            match &outcome {
                Err(error) if error.is_transient() && stall.fail(&route.span.start, runtime::now()) => {
                    lease.set_retrying(Some(error.describe()));
                    warn(error);
                }
                Ok(()) if stall.succeed(&route.span.start) => lease.set_retrying(None),
                _ => {}
            }
            outcome
        };
        self.for_each("revert", revert).await
    }

    /// Reopens the regions that the flashback `only` has closed, or all. Returns their number by the start timestamp.
    pub async fn reopen(&self, lease: &Lease<'_>, only: Option<Ts>) -> Result<BTreeMap<Ts, u64>> {
        let reopened = Mutex::new(BTreeMap::new());
        let reopen = async |route: &Route| -> Result<()> {
            // The store checks the epoch, so it also confirms the state that PD has reported.
            let start_ts = Ts(route.region.flashback_start_ts);
            if start_ts.is_some() && only.is_some_and(|only| only != start_ts) {
                return Ok(());
            }
            let cancel = Flashback {
                to_ts: Ts(0),
                start_ts,
                commit_ts: Ts(0),
            };
            if self.finish(route, lease, cancel).await? {
                *reopened.lock().entry(start_ts).or_insert(0) += 1;
            }
            Ok(())
        };
        self.for_each("reopen", &reopen).await?;
        // This pass ends only when PD knows the new epochs, so that the next command finds the regions open.
        self.for_each("confirm", &reopen).await?;
        Ok(reopened.into_inner())
    }

    /// Returns the checksums of the range's snapshots at two timestamps.
    pub async fn checksums(&self, phase: &'static str, timestamps: [Ts; 2]) -> Result<[Checksum; 2]> {
        let sums = Mutex::new([Checksum::default(); 2]);
        let add = async |route: &Route| -> Result<()> {
            let parts = [
                self.checksum(route, timestamps[0]).await?,
                self.checksum(route, timestamps[1]).await?,
            ];
            let mut sums = sums.lock();
            sums.iter_mut().zip(parts).for_each(|(sum, part)| checksum::add(sum, part));
            Ok(())
        };
        self.for_each(phase, add).await?;
        Ok(sums.into_inner())
    }

    async fn checksum(&self, route: &Route, ts: Ts) -> Result<Checksum> {
        let request = ChecksumRegionRequest {
            target: Some(self.cluster.region_span(route)),
            expiry_cutoff_seconds: 0,
            ts: ts.0,
        };
        let call = async |channel| BackupStoreClient::new(channel).checksum_region(request).await;
        self.cluster.call_store(route.leader.store_id, call).await
    }

    /// Returns false if the region was already open, which means that an earlier attempt has finished it.
    async fn finish(&self, route: &Route, lease: &Lease<'_>, flashback: Flashback) -> Result<bool> {
        let [start_key, end_key] = span::user_bounds(self.cluster.api, &route.span);
        let request = FlashbackToVersionRequest {
            context: self.context(route, lease).await?,
            version: flashback.to_ts.0,
            start_key,
            end_key,
            start_ts: flashback.start_ts.0,
            commit_ts: flashback.commit_ts.0,
        };
        let call = async |channel| TikvClient::new(channel).kv_flashback_to_version(request).await;
        let response = self.cluster.call_store(route.leader.store_id, call).await?;
        match response.region_error {
            Some(error) if error.flashback_not_prepared.is_some() => Ok(false),
            error => check_response(route, error, response.error).map(|()| true),
        }
    }

    /// The lease is checked after the epoch was read. A successor changes the epoch, so a request that is delayed then fails.
    async fn context(&self, route: &Route, lease: &Lease<'_>) -> Result<Option<Box<Context>>> {
        lease.check().await?;
        Ok(Some(Box::new(Context {
            cluster_id: self.cluster.id(),
            region_id: route.region.id,
            region_epoch: route.region.region_epoch,
            api_version: storage::raw::api::wire_version(self.cluster.api).into(),
            max_execution_duration_ms: REGION_TIMEOUT.as_millis() as u64,
            ..Context::default()
        })))
    }

    /// Runs `visit` for each region that can hold transactional keys of the range, in parallel and with retries.
    async fn for_each(&self, phase: &'static str, visit: impl AsyncFn(&Route) -> Result<()>) -> Result<()> {
        let spans = std::slice::from_ref(self.span);
        let total = self.cluster.partition(spans).await?.len() as u64;
        let progress = Mutex::new(Progress::start(phase, total, self.report));
        let step = async |route: &Route| -> Result<()> {
            // Two boundaries among raw keys may have no transactional key between them.
            let [start, end] = span::user_bounds(self.cluster.api, &route.span);
            if route.span.end.is_empty() || start < end {
                visit(route).await?;
            }
            let mut progress = progress.lock();
            let is_counted = progress.done < total;
            progress.advance(is_counted.into(), 0, self.report);
            Ok(())
        };
        self.cluster.for_each_region(spans, step).await
    }
}

fn check_response(route: &Route, region_error: Option<Box<errorpb::Error>>, error: String) -> Result<()> {
    let region = route.region.id;
    match region_error {
        Some(error) if error.flashback_in_progress.is_some() => Err(closed_by_another(region)),
        Some(error) => Err(Error::Region {
            region,
            reason: error.message,
        }),
        None if error.is_empty() => Ok(()),
        None => Err(Error::Flashback(format!("region {region} reports: {error}"))),
    }
}

fn closed_by_another(region: u64) -> Error {
    Error::Flashback(format!(
        "another flashback has closed region {region}; wait for it, or use --cancel if neither TiDB nor a job will finish it"
    ))
}
