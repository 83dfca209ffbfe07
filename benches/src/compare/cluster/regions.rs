//! Prepares the regions of a cluster: splits and moves them, and slows down the disk of their leader.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::StoreId;
use bytes::Bytes;
use testkit::Process;

use super::counters::{field, thread_statuses};
use super::{Cluster, POLL, TIMEOUT};
use crate::database::poll;
use crate::process::wait_for;

/// How many more leaders than its share PD may leave on a store, in addition to a tenth of that share.
const LEADERS_TOLERANCE: usize = 2;
/// A snapshot can be slow on a busy volume.
const MOVE_TIMEOUT: Duration = Duration::from_secs(1800);

impl Cluster {
    pub async fn split(&self, boundaries: Vec<Bytes>) -> Result<()> {
        let pd = self.connect_to_pd().await?;
        wait_for("the splits", TIMEOUT, async || {
            let (percent, _) = pd.split_regions(boundaries.clone()).await?;
            ensure!(percent == 100, "{percent}% are done");
            Ok(())
        })
        .await
    }

    /// Moves the only replica of the region with `key` to the server with this index, unless it is there already.
    pub async fn move_region(&self, key: Bytes, node: usize) -> Result<()> {
        let pd = self.connect_to_pd().await?;
        let address = self.nodes().nth(node).context("no such server")?.addr.to_string();
        poll("the move of a region", MOVE_TIMEOUT, async || {
            let stores = pd.stores(true).await?;
            let target = stores
                .iter()
                .find(|store| store.address == address)
                .context("PD lacks the store")?;
            let region = pd.region(key.clone()).await?.region.context("no region")?;
            if let [peer] = &region.peers[..] {
                if peer.store_id == target.id {
                    return Ok(());
                }
                let [region, from, to] = [region.id, peer.store_id, target.id].map(|id| id.to_string());
                self.ctl(&["placement", "operator", "add", "transfer-peer", &region, &from, &to])
                    .await?;
            }
            bail!("its replicas are {:?}", region.peers)
        })
        .await
    }

    /// Splits the regions at `boundaries`, and waits until PD has spread their leaders over the stores.
    pub async fn split_and_balance(&self, boundaries: Vec<Bytes>) -> Result<()> {
        if boundaries.is_empty() {
            return Ok(());
        }
        self.split(boundaries).await?;
        let pd = self.connect_to_pd().await?;
        let stores = pd.stores(true).await?.len();
        wait_for("balanced leaders", TIMEOUT, async || {
            // Listing many regions without a pause would slow PD down.
            tokio::time::sleep(POLL).await;
            let regions = pd.scan_regions(Bytes::new(), Bytes::new(), 0).await?;
            let mut leaders = BTreeMap::<u64, usize>::new();
            for region in &regions {
                *leaders
                    .entry(region.leader.as_ref().context("no leader")?.store_id)
                    .or_default() += 1;
            }
            let share = regions.len() / stores;
            let most = share + share / 10 + LEADERS_TOLERANCE;
            ensure!(leaders.values().all(|count| *count <= most), "leaders by store: {leaders:?}");
            Ok(())
        })
        .await
    }

    /// Delays each sync of the store that leads the first region, until the returned process is dropped.
    pub async fn delay_leader_syncs(&self, delay: Duration) -> Result<Process> {
        let pd = self.connect_to_pd().await?;
        let leader = pd.region(Bytes::new()).await?.leader.context("no leader")?;
        let (store, _) = pd.store(StoreId(leader.store_id)).await?;
        let node = self.nodes().find(|node| node.addr.to_string() == store.address);
        let pid = node.context("the leader is not a local store")?.process()?.id();
        let mut command = Command::new("strace");
        command.args(["-fqq", "--output=/dev/null", "--trace=fsync,fdatasync"]).args([
            format!("--inject=fsync,fdatasync:delay_exit={}", delay.as_micros()),
            format!("--attach={pid}"),
        ]);
        let mut strace = Process::spawn("strace", command.stdin(Stdio::null()))?;
        wait_for("strace to attach", TIMEOUT, async || {
            let alive = strace.check_alive();
            let is_attached = thread_statuses(pid).all(|status| field(&status, "TracerPid") != Some(0));
            ensure!(alive.is_err() || is_attached, "a thread is not traced");
            Ok(alive)
        })
        .await??;
        Ok(strace)
    }
}
