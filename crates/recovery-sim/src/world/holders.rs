//! The holders of a lock. Once one has released it, its guard must never hold again, in any cluster that gets the data.

use std::time::Duration;

use anyhow::{Result, anyhow};
use client::{Applied, LeaseOptions};
use history::timeline::Kind;

use super::World;
use crate::guarantee::Guarantee;
use crate::step::Step;

/// A transactional key in the first zone.
pub const LOCK: &str = "a-lock";
/// No lease expires during a run.
const TTL: Duration = Duration::from_secs(3600);

impl World {
    pub(super) async fn pass_lock(&mut self, step: Step) -> Result<()> {
        let cluster = &mut self.clusters[step.on];
        if !cluster.is_primary() || cluster.is_changing(LOCK) {
            return Ok(());
        }
        if let Some(lease) = cluster.lease.take() {
            lease.release().await?;
            cluster.past.former_holders.push(lease.guard());
        }
        // A restore or a standby may have brought the lease of another cluster's client.
        cluster.lease = cluster.clients(LOCK).0.try_lock(LOCK, LeaseOptions::new(TTL)).await?;
        let outcome = if cluster.lease.is_some() { "done" } else { "rejected" };
        self.count(outcome);
        Ok(())
    }

    pub(super) async fn check_holders(&self, on: usize) -> Result<()> {
        let cluster = &self.clusters[on];
        if cluster.is_changing(LOCK) || !cluster.kinds().contains(&Kind::Txn) {
            return Ok(());
        }
        for guard in &cluster.past.former_holders {
            let checked = match cluster.clients(LOCK).0.try_apply(vec![guard.clone()], Vec::new()).await? {
                Applied::Committed { .. } => Err(anyhow!("a client has released the lock, but its guard holds again")),
                Applied::CheckFailed { .. } => Ok(()),
            };
            self.require(Guarantee::Leases, checked)?;
        }
        Ok(())
    }

    /// Notes that a cluster has received the data of another, with its lock.
    pub(super) fn inherit_holders(&mut self, on: usize, origin: usize) {
        for guard in self.clusters[origin].past.former_holders.clone() {
            let own = &mut self.clusters[on].past.former_holders;
            if !own.contains(&guard) {
                own.push(guard);
            }
        }
    }
}
