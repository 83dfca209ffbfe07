//! Store heartbeats, which report liveness, disk usage and an imminent shutdown to PD.

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::{ByteSize, MonoTime, WallTime};
use prometheus::IntGauge;
use proto::pdpb::StoreStats;
use raftstore::shell::RaftStore;
use tracing::warn;

use crate::disk::disk_space::usage;
use crate::pd_client::PdLink;
use crate::pd_client::deadline;

/// The heartbeat interval that PD's clients expect.
const INTERVAL: Duration = Duration::from_secs(10);
/// The timeout of the final heartbeat. It is short because it delays the shutdown.
const FINAL_TIMEOUT: Duration = Duration::from_millis(700);

static CAPACITY: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_server_disk_capacity_bytes",
        "Bytes that the store uses plus bytes available to it. A store with less than 10% free receives no new replicas.",
    )
});

/// Sends a store's heartbeats.
#[derive(Clone)]
pub struct StoreHeartbeat {
    pub link: Arc<dyn PdLink>,
    pub raft: RaftStore,
    /// The store's data directory.
    pub dir: PathBuf,
    /// `server.capacity`.
    pub capacity: ByteSize,
    pub started: WallTime,
}

impl StoreHeartbeat {
    /// Sends heartbeats until aborted.
    pub async fn run(self) {
        let mut ticks = tokio::time::interval(INTERVAL);
        loop {
            ticks.tick().await;
            self.send(false, deadline()).await;
        }
    }

    /// Reports that the store is shutting down. PD moves no leaders to it until its next heartbeat.
    pub async fn send_final(&self) {
        self.send(true, MonoTime::now() + FINAL_TIMEOUT).await;
    }

    async fn send(&self, is_busy: bool, deadline: MonoTime) {
        let (regions, _) = self.raft.counts();
        let usage = usage(&self.raft, &self.dir, self.capacity).unwrap_or_default();
        let (used, available) = (usage.used.0, usage.free.0);
        let capacity = used + available;
        CAPACITY.set(i64::try_from(capacity).unwrap_or(i64::MAX));
        let stats = StoreStats {
            store_id: self.raft.store_id().0,
            capacity,
            available,
            used_size: used,
            region_count: regions as u32,
            start_time: self.started.seconds() as u32,
            is_busy,
            ..StoreStats::default()
        };
        if let Err(error) = self.link.store_heartbeat(stats, deadline).await {
            warn!(error = %base::log::chain(&error), "store heartbeat to PD failed");
        }
    }
}
