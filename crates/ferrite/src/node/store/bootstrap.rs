//! Creates the first regions of a cluster.
//!
//! They are written before PD learns of them. A marker file exists until PD has accepted or rejected them, so that the next
//! start can finish an interrupted bootstrap.

use std::time::Duration;

use anyhow::Context;
use base::durable::sync_dir;
use base::{MonoTime, RegionId, StoreId, codec};
use bytes::Bytes;
use engine::{Batch, Cf, Engine, keys};
use kv_server::pd_client::{self, PdLink, deadline};
use kv_server::tasks::breaks;
use prost::Message;
use proto::ferrite_raft::RegionState;
use proto::metapb::{Peer, Region, RegionEpoch, Store};
use raftstore::log::RaftLog;
use raftstore::store;
use tracing::info;

use super::disk::Disk;
use crate::config::{ApiVersion, Config};
use crate::failure::Failure;
use crate::node::blocking;

/// The marker file, which exists while it is unknown whether PD accepted this store's first regions.
const BOOTSTRAPPING: &str = "bootstrapping";
/// How long a store whose bootstrap was rejected waits for that of another store, and how often it asks.
const RACE_TIMEOUT: Duration = Duration::from_secs(5);
const RACE_PAUSE: Duration = Duration::from_millis(100);

impl Disk {
    /// Creates the first regions of the cluster if it is not bootstrapped yet.
    pub async fn maybe_bootstrap(&self, config: &Config, link: &dyn PdLink, meta: &Store) -> anyhow::Result<()> {
        let bootstrapped = link
            .is_bootstrapped(deadline())
            .await
            .context("check whether the cluster is bootstrapped")?;
        let (id, was_interrupted) = (StoreId(meta.id), self.dir.join(BOOTSTRAPPING).exists());
        if bootstrapped {
            return if was_interrupted {
                self.reconcile_with_pd(link, id).await
            } else {
                Ok(())
            };
        }
        if !was_interrupted && !self.log.regions().is_empty() {
            return Err(Failure::PdNotBootstrapped { dir: self.dir.clone() }.into());
        }
        // The request of an interrupted start may still be in flight and be accepted at any time, so send the same regions again.
        let mut regions = if was_interrupted { self.written().await? } else { Vec::new() };
        if regions.is_empty() {
            regions = first_regions(config, link, id).await?;
            breaks::record_creation(link, self.engine.clone()).await?;
            self.write(id, regions.clone()).await?;
        }
        match link.bootstrap(meta.clone(), regions, deadline()).await {
            Ok(()) => self.finish_bootstrap()?,
            // Another store bootstrapped first, or the response to an earlier attempt was lost.
            Err(pd_client::Error::AlreadyBootstrapped) => self.reconcile_with_pd(link, id).await?,
            // TiKV's PD has no error type for a bootstrap that it has lost to a concurrent one.
            Err(pd_client::Error::Rejected { .. }) if becomes_bootstrapped(link).await => {
                self.reconcile_with_pd(link, id).await?
            }
            Err(error) => {
                if matches!(error, pd_client::Error::Rejected { .. }) {
                    // Erase the regions, because PD would reject them again.
                    self.erase(self.log.regions()).await?;
                }
                return Err(error).context("bootstrap the cluster");
            }
        }
        info!("cluster is bootstrapped");
        Ok(())
    }

    /// Durably creates the marker file, and then writes the first regions.
    async fn write(&self, id: StoreId, regions: Vec<Region>) -> anyhow::Result<()> {
        std::fs::File::create(self.dir.join(BOOTSTRAPPING))
            .and_then(|file| file.sync_all())
            .and_then(|()| sync_dir(&self.dir))
            .context("create the bootstrap marker")?;
        let (engine, log) = (self.engine.clone(), self.log.clone());
        blocking(move || Ok(store::write_regions(&*engine, &*log, id, &regions)?)).await
    }

    /// Returns the regions that an interrupted start wrote. If they are incomplete, erases them and returns none.
    async fn written(&self) -> anyhow::Result<Vec<Region>> {
        let (ids, mut regions) = (self.log.regions(), Vec::new());
        for id in &ids {
            if let Some(state) = self.engine.get(Cf::Local, &keys::region_state(*id))? {
                regions.extend(RegionState::decode(state)?.region);
            }
        }
        if regions.len() < ids.len() {
            self.erase(ids).await?;
            regions.clear();
        }
        Ok(regions)
    }

    /// Keeps the first regions that this store wrote if PD accepted them, and erases them otherwise.
    async fn reconcile_with_pd(&self, link: &dyn PdLink, id: StoreId) -> anyhow::Result<()> {
        for region in self.log.regions() {
            let known = link.region(region, deadline()).await.context("look up a region")?;
            if !known.is_some_and(|known| known.peers.iter().any(|peer| peer.store_id == id.0)) {
                self.erase(vec![region]).await?;
            }
        }
        self.finish_bootstrap()
    }

    async fn erase(&self, regions: Vec<RegionId>) -> anyhow::Result<()> {
        let (engine, log) = (self.engine.clone(), self.log.clone());
        blocking(move || {
            regions
                .into_iter()
                .try_for_each(|region| erase_region(&*engine, &*log, region))
        })
        .await
    }

    /// Removes the marker durably. If it reappeared after a crash, the next start would check, and might erase, regions in
    /// service.
    fn finish_bootstrap(&self) -> anyhow::Result<()> {
        std::fs::remove_file(self.dir.join(BOOTSTRAPPING))
            .and_then(|()| sync_dir(&self.dir))
            .context("remove the bootstrap marker")
    }
}

/// Returns true if another store's bootstrap completes soon.
async fn becomes_bootstrapped(link: &dyn PdLink) -> bool {
    let until = MonoTime::now() + RACE_TIMEOUT;
    while MonoTime::now() < until {
        if link.is_bootstrapped(until).await.is_ok_and(|is_done| is_done) {
            return true;
        }
        tokio::time::sleep(RACE_PAUSE).await;
    }
    false
}

/// Erases a region that only this store knows. The state is deleted first, so that no state is left without its log.
fn erase_region(engine: &dyn Engine, log: &dyn RaftLog, region: RegionId) -> anyhow::Result<()> {
    let mut batch = Batch::new();
    batch.delete(Cf::Local, keys::region_state(region));
    batch.delete(Cf::Local, keys::apply_state(region));
    engine.write(batch)?;
    engine.sync()?;
    Ok(log.remove(region)?)
}

/// Builds the regions of a new cluster on `store`. They cover all keys, split at `pd.split-keys` and `pd.split-txn-keys` of
/// both this process and PD's leader, and after the raw keys of API V2.
async fn first_regions(config: &Config, link: &dyn PdLink, store: StoreId) -> anyhow::Result<Vec<Region>> {
    let of_pd = link.split_keys(deadline()).await.context("get the split keys")?;
    let raw = config.pd.split_keys.iter().chain(&of_pd.raw);
    let raw = raw.map(|key| raw_boundary(key, config.server.api_version));
    let txn = config.pd.split_txn_keys.iter().chain(&of_pd.txn).map(|key| encoded(key));
    let mut boundaries: Vec<Bytes> = raw.chain(txn).collect();
    let after_raw_keys = pd::cluster::raw_boundary::key();
    // TiKV's PD accepts only one first region, and adds this boundary itself.
    if config.server.api_version == ApiVersion::V2 && !link.is_tikv() && boundaries.iter().all(|key| *key < after_raw_keys) {
        boundaries.push(after_raw_keys);
    }
    boundaries.sort();
    boundaries.dedup();
    let starts: Vec<Bytes> = std::iter::once(Bytes::new()).chain(boundaries.iter().cloned()).collect();
    let ends = boundaries.into_iter().chain([Bytes::new()]);
    let first = link
        .alloc_ids(2 * starts.len() as u32, deadline())
        .await
        .context("allocate region ids")?;
    let region = |(at, (start_key, end_key)): (usize, (Bytes, Bytes))| {
        let id = first + 2 * at as u64;
        Region {
            id,
            start_key,
            end_key,
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![Peer {
                id: id + 1,
                store_id: store.0,
                ..Peer::default()
            }],
            ..Region::default()
        }
    };
    Ok(starts.into_iter().zip(ends).enumerate().map(region).collect())
}

/// Converts a raw key to a region boundary, which is the key itself in API v1 and its encoded form in API v2.
fn raw_boundary(key: &str, api: ApiVersion) -> Bytes {
    match api {
        ApiVersion::V1 | ApiVersion::V1Ttl => Bytes::copy_from_slice(key.as_bytes()),
        ApiVersion::V2 => encoded(key),
    }
}

fn encoded(key: &str) -> Bytes {
    codec::encode_bytes(key.as_bytes()).into()
}

#[cfg(test)]
mod tests;
