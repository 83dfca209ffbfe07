//! Removes blobs from a tier and from its queue.

use std::time::Duration;

use super::Lane;
use crate::config::TierMode;
use crate::tier::{Error, Id, Purge, Terms};

/// The extra timeouts for removing an instance, because the tier may have to list its objects.
const INSTANCE_TIMEOUTS: u64 = 512;
/// How often a removal checks whether the sends in flight have ended.
const POLL_EVERY: Duration = Duration::from_millis(20);

impl Lane {
    /// Records a purge in the tier, and removes what it covers. After an error, the purge must be repeated.
    pub(in crate::tier) async fn purge(&self, what: Purge<'_>) -> Result<(), Error> {
        let recorded = self.record_purge(what).await;
        // A full cluster rejects the record but allows the removal, which frees space for the repetition.
        let removed = self.remove(what).await;
        recorded.and(removed).inspect_err(|_| self.meter.failed.inc())
    }

    /// Records a purge in the tier, if that is writable.
    pub(in crate::tier) async fn record_purge(&self, what: Purge<'_>) -> Result<(), Error> {
        if self.limits.mode == TierMode::Read {
            return Ok(());
        }
        self.with_timeout(0, self.tier.record_purge(what)).await
    }

    /// Returns true if [`Lane::cluster`] has recorded a purge of a blob since it was received. It is false during an outage of
    /// the cluster, which must not stop the sends to this tier.
    pub(super) async fn is_purged(&self, id: Id<'_>, terms: Terms) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|cluster| cluster.may_try()) else {
            return false;
        };
        let read = cluster.with_timeout(0, cluster.tier.purged_ms(id)).await;
        cluster.record_outcome(&cluster.breaker, "read purges", read).flatten() >= Some(terms.received_ms)
    }

    /// Removes blobs from the queue and the tier. Fails if one of them is still being sent, because it could arrive later.
    pub(super) async fn remove(&self, what: Purge<'_>) -> Result<(), Error> {
        if self.limits.mode == TierMode::Read {
            return Ok(());
        }
        let sending = {
            let mut queue = self.queue.lock();
            match what {
                Purge::Blob(id) => queue.cancel(id),
                Purge::Instance(instance) => queue.cancel_instance(instance),
            }
            queue.busy(what)
        };
        let arrived = async {
            while sending.iter().any(|key| self.queue.lock().is_busy(key)) {
                tokio::time::sleep(POLL_EVERY).await;
            }
            Ok(())
        };
        let arrived = self.with_timeout(0, arrived).await;
        let removed = match what {
            Purge::Blob(id) => self.with_timeout(0, self.tier.remove(id)).await,
            Purge::Instance(instance) => {
                self.with_timeout(INSTANCE_TIMEOUTS, self.tier.remove_instance(instance))
                    .await
            }
        };
        removed.and(arrived)
    }
}
