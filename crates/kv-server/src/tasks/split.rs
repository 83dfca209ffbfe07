//! Splits this store's regions, because of their size or load, or at the request of a client or PD.

use std::sync::Arc;

use base::{MonoTime, RegionId};
use bytes::Bytes;
use engine::kv;
use futures::FutureExt;
use futures::future::BoxFuture;
use proto::metapb::Region;
use raftstore::peer::SplitWanted;
use raftstore::region::{AdminError, split};
use tokio::sync::oneshot;
use tracing::{debug, info, warn};

use crate::pd_client::PdLink;
use crate::pd_client::deadline;
use crate::tasks::operators::RunningStoreCell;
use crate::tasks::region_tasks::RegionTasks;

/// The regions that split at once. Each may create dozens of regions, which all hold an election.
const CONCURRENT_SPLITS_MAX: usize = 16;
/// The regions that are scanned for their middle at once.
const CONCURRENT_SCANS_MAX: usize = 2;

/// Splits this store's regions, for `SplitRegion`.
pub trait Splits: Send + Sync {
    /// Splits the context's region at these region keys. Returns all resulting regions in key order.
    fn split(&self, ctx: kv::Context, keys: Vec<Bytes>, deadline: MonoTime) -> BoxFuture<'_, Result<Vec<Region>, kv::Error>>;
}

/// Splits regions that a store leads. Cheap to clone.
#[derive(Clone)]
pub struct Splitter {
    link: Arc<dyn PdLink>,
    started: RunningStoreCell,
    splits: RegionTasks,
    scans: RegionTasks,
}

/// Why a split failed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Store(#[from] AdminError),
    #[error("allocate ids for new regions")]
    Ids(#[source] crate::pd_client::Error),
}

impl Splitter {
    /// Requires a Tokio runtime.
    pub fn new(link: Arc<dyn PdLink>, started: RunningStoreCell) -> Splitter {
        Splitter {
            link,
            started,
            splits: RegionTasks::new(CONCURRENT_SPLITS_MAX),
            scans: RegionTasks::new(CONCURRENT_SCANS_MAX),
        }
    }

    /// Queues a split. A failure is only logged, because the requester retries.
    pub fn begin(&self, wanted: SplitWanted, why: &'static str) {
        let splitter = self.clone();
        let SplitWanted { region, keys } = wanted;
        let id = region.id;
        self.splits.submit(RegionId(id), async move {
            if !splitter.still_leads(&region) {
                return;
            }
            match splitter.split(region, keys, deadline()).await {
                Ok(regions) => info!(region_id = id, parts = regions.len(), why, "region split"),
                Err(error) => debug!(region_id = id, error = %base::log::chain(&error), why, "failed to split region"),
            }
        });
    }

    /// Finds the middle of a region and splits it there, in the background.
    pub fn begin_halving(&self, engine: Arc<dyn engine::Engine>, region: Region) {
        let splitter = self.clone();
        self.scans.submit(RegionId(region.id), async move {
            if !splitter.still_leads(&region) {
                return;
            }
            let halve = move || match raftstore::data::size::middle(&*engine, &region) {
                Ok(Some(key)) => splitter.begin(SplitWanted { region, keys: vec![key] }, "placement driver"),
                Ok(None) => info!(region_id = region.id, "region has too few keys to be split in half"),
                Err(error) => warn!(region_id = region.id, %error, "failed to find the middle of a region"),
            };
            // This fails only while the runtime shuts down.
            drop(tokio::task::spawn_blocking(halve).await);
        });
    }

    /// Returns false if a split of `region` would be rejected, usually because an earlier request for it has succeeded.
    fn still_leads(&self, region: &Region) -> bool {
        let led = self.started.get().and_then(|running| running.raft.led(RegionId(region.id)));
        led.is_some_and(|led| led.region_epoch == region.region_epoch)
    }

    /// Splits a region and returns all resulting regions in key order. Keys that are already boundaries are ignored.
    async fn split(&self, region: Region, keys: Vec<Bytes>, deadline: MonoTime) -> Result<Vec<Region>, Error> {
        let id = RegionId(region.id);
        let running = self
            .started
            .get()
            .ok_or(AdminError::Region(kv::Error::RegionNotFound { region: id }))?;
        let split_keys = split::split_keys(&region, keys).map_err(AdminError::from)?;
        if split_keys.is_empty() {
            return Ok(vec![region]);
        }
        let count = split::ids_needed(&region, split_keys.len());
        let first = self.link.alloc_ids(count as u32, deadline).await.map_err(Error::Ids)?;
        let new_regions = split::new_regions(&region, split_keys, first);
        let epoch = region.region_epoch.unwrap_or_default();
        let parts = split::split(&region, epoch, &new_regions)?;
        running.persist_locks(id).await;
        let (sender, receiver) = oneshot::channel();
        running
            .raft
            .split(id, epoch, new_regions, Box::new(move |outcome| drop(sender.send(outcome))));
        let outcome = tokio::time::timeout(deadline.since(MonoTime::now()), receiver).await;
        // After a timeout or a shutdown, the split may or may not take effect.
        outcome
            .map_err(|_| kv::Error::Deadline)
            .and_then(|reply| reply.map_err(|_| kv::Error::Shutdown))
            .map_err(AdminError::from)??;
        Ok(parts.children.into_iter().chain([parts.region]).collect())
    }
}

impl Splits for Splitter {
    fn split(&self, ctx: kv::Context, keys: Vec<Bytes>, deadline: MonoTime) -> BoxFuture<'_, Result<Vec<Region>, kv::Error>> {
        async move {
            let not_leader = kv::Error::NotLeader {
                region: ctx.region,
                leader: None,
            };
            let led = self
                .started
                .get()
                .and_then(|running| running.raft.led(ctx.region))
                .ok_or(not_leader)?;
            kv::view::check_epoch(&led, &ctx)?;
            match Splitter::split(self, (*led).clone(), keys, deadline).await {
                Ok(regions) => Ok(regions),
                Err(Error::Store(AdminError::Region(error))) => Err(error),
                Err(error) => {
                    debug!(region_id = ctx.region.0, error = %base::log::chain(&error), "failed to split region");
                    Err(kv::Error::Busy {
                        reason: "the region cannot be split now",
                    })
                }
            }
        }
        .boxed()
    }
}
