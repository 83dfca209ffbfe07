//! Connects transactions, load-based splitting and Raft to PD.

use std::sync::Arc;

use ::txn::gc::{LeaderRegion, SafePoint, SafePoints};
use ::txn::scheduler::Deadlock;
use base::RegionId;
use bytes::Bytes;
use client::relay::{Path, probe};
use engine::kv::{self, RegionView, SnapshotRef};
use futures::FutureExt;
use futures::future::BoxFuture;
use kv_server::disk::pd_copy;
use kv_server::pd_client::{PdLink, deadline, peers};
use kv_server::stats::load::{self, LoadStats};
use kv_server::tasks::split::Splitter;
use kv_server::tasks::stale_peers::StalePeers;
use net::tenants::Registry;
use parking_lot::Mutex;
use pd::{Flow, RegionInfo};
use proto::metapb::Region;
use raftstore::RaftMessage;
use raftstore::peer::{Report, SplitWanted};
use raftstore::shell::{RaftStore, Reporter};
use storage::txn::deadlock::DetectorLocator;
use storage::txn::{self};
use tls::Dialer;
use tracing::warn;

use crate::config::Config;
use crate::node::blocking;

/// Gives the transaction layer its view of the cluster: the GC safe point, and the location of the deadlock detector, which runs
/// on the leader of the first region.
pub struct Cluster {
    pub raft: RaftStore,
    pub link: Arc<dyn PdLink>,
    pub dialer: Dialer,
    pub tenants: Registry,
    /// The store's safe points, which the messages of other stores raise too.
    pub safe_point: SafePoint,
    /// What this run has made durable.
    pub saved_safe_points: Mutex<SafePoints>,
}

impl Cluster {
    /// Makes `of_pd` and the store's safe points durable, so that it still rejects older reads if PD loses them.
    async fn save_safe_points(&self, of_pd: &SafePoints) -> anyhow::Result<()> {
        let learned = [of_pd.clone(), self.safe_point.all()];
        let saved = self.saved_safe_points.lock().clone();
        if learned.iter().any(|points| points.exceeds(&saved)) {
            let engine = self.raft.engine().clone();
            let saved = blocking(move || pd_copy::raise_safe_points(&*engine, &learned)).await?;
            *self.saved_safe_points.lock() = saved;
        }
        Ok(())
    }
}

impl DetectorLocator for Cluster {
    fn local_leadership(&self) -> Option<(RegionId, u64)> {
        self.raft.led_first()
    }

    fn is_credible(&self, deadlock: &Deadlock) -> bool {
        let keys = Vec::from_iter(deadlock.chain.iter().map(|wait| &wait.key[..]));
        self.tenants.rules().may_writers_write(&keys, &deadlock.wait.key)
    }

    fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }

    fn relay_to(&self, address: String) -> BoxFuture<'static, Option<String>> {
        let (link, dialer) = (self.link.clone(), self.dialer.clone());
        async move {
            let stores = link.stores(deadline()).await.ok()?;
            probe::check_store(&dialer, &Path::direct(address), stores).await?.relay
        }
        .boxed()
    }

    fn leader_address(&self) -> BoxFuture<'static, Option<String>> {
        let (link, own) = (self.link.clone(), self.raft.store_id());
        async move {
            let leader = link.leader_of(Bytes::new(), deadline()).await.ok()??;
            let address = peers::address(&*link, leader, deadline()).await.ok()?;
            // PD may not know yet that this store has lost the leadership.
            (leader != own).then_some(address)
        }
        .boxed()
    }
}

impl txn::gc::Source for Cluster {
    fn safe_point(&self) -> BoxFuture<'_, SafePoints> {
        // After an error, the caller polls again soon.
        async {
            let of_pd = self.link.gc_safe_point(deadline()).await.unwrap_or_default();
            match self.save_safe_points(&of_pd).await {
                Ok(()) => of_pd,
                Err(error) => {
                    warn!(error = format!("{error:#}"), "GC waits until its safe point is durable");
                    SafePoints::default()
                }
            }
        }
        .boxed()
    }

    fn is_urgent(&self) -> bool {
        self.raft.is_any_disk_full()
    }
}

impl storage::led::LedRegions for Cluster {
    fn regions(&self) -> Vec<LeaderRegion> {
        let led = |region: Arc<Region>| LeaderRegion {
            applied: self.raft.applied(RegionId(region.id)),
            ctx: kv::Context {
                region: RegionId(region.id),
                epoch: region.region_epoch.unwrap_or_default(),
                ..kv::Context::default()
            },
        };
        self.raft.led_regions().into_iter().map(led).collect()
    }

    fn hibernated_view(&self, ctx: &kv::Context) -> Option<SnapshotRef> {
        let region = self
            .raft
            .led(ctx.region)
            .filter(|region| region.region_epoch == Some(ctx.epoch))?;
        let view = || Arc::new(RegionView::new(self.raft.engine().snapshot(), region, 0)) as SnapshotRef;
        self.raft.is_hibernating(ctx.region).then(view)
    }
}

/// Returns the load thresholds above which a region is hot.
pub fn hot_region_limits(config: &Config) -> load::SplitThresholds {
    load::SplitThresholds {
        requests: config.server.split_qps,
        bytes: config.server.split_byte_rate.0,
        cpu: config.server.split_cpu,
    }
}

/// Returns a callback that splits a hot region if this store leads it.
pub fn split_hot_region(raft: RaftStore, splits: Splitter) -> impl Fn(RegionId, Bytes) {
    move |region, key| {
        if let Some(led) = raft.led(region) {
            let (region, keys) = ((*led).clone(), vec![key]);
            splits.begin(SplitWanted { region, keys }, "load");
        }
    }
}

pub struct PdReporter {
    pub link: Arc<dyn PdLink>,
    pub splits: Splitter,
    pub stale: StalePeers,
    pub loads: Arc<LoadStats>,
}

impl Reporter for PdReporter {
    fn report(&self, report: Report) {
        let read = self.loads.take_reads(RegionId(report.region.id));
        let down = |(peer, down_seconds)| pd::DownPeer { peer, down_seconds };
        self.link.region_heartbeat(RegionInfo {
            region: report.region,
            leader: report.leader,
            term: report.term,
            down_peers: report.down.into_iter().map(down).collect(),
            pending_peers: report.pending,
            approximate_bytes: report.bytes,
            approximate_keys: report.keys,
            flow: Flow {
                written_bytes: report.put_bytes,
                written_keys: report.put_keys,
                read_bytes: read.bytes,
                read_keys: read.keys,
                millis: u32::try_from(report.since.as_millis()).unwrap_or(u32::MAX),
            },
        });
    }

    fn split_wanted(&self, wanted: SplitWanted) {
        self.splits.begin(wanted, "size");
    }

    // PD learns the region's state from its next leader.
    fn forget(&self, _region: RegionId) {}

    fn ask_membership(&self, question: RaftMessage) {
        self.stale.ask(question);
    }
}
