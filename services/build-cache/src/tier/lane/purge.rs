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
    pub(in crate::tier) fn is_writable(&self) -> bool {
        self.limits.mode != TierMode::Read
    }

    /// Records a purge in a writable tier, and removes what it covers. Returns true if there was anything. After an error, the
    /// purge must be repeated.
    pub(in crate::tier) async fn purge(&self, what: Purge<'_>) -> Result<bool, Error> {
        let record = || self.with_timeout(1, self.tier.record_purge(what));
        let recorded = record().await;
        // A full tier rejects the record but allows the removal, which frees space for the repetition.
        let outcome = match recorded.and(self.remove(what).await) {
            Ok(found) => record().await.map(|()| found),
            failed => failed,
        };
        outcome.inspect_err(|_| self.meter.failed.inc())
    }

    /// Returns false if the tier is known to return nothing that a purge covers.
    pub(in crate::tier) async fn may_have(&self, what: Purge<'_>) -> Result<bool, Error> {
        match what {
            Purge::Blob(id) => {
                let found = self.with_timeout(0, self.tier.get(id)).await?;
                self.check_present().await.map(|()| found.is_some())
            }
            Purge::Instance(_) => Ok(true),
        }
    }

    pub(in crate::tier) async fn check_present(&self) -> Result<(), Error> {
        self.with_timeout(0, self.tier.check_present()).await
    }

    /// Returns true if [`Lane::cluster`] has recorded a purge of a blob since it was received. It is false during an outage of
    /// the cluster, which must not stop the sends to this tier.
    pub(super) async fn is_purged(&self, id: Id<'_>, terms: Terms) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|cluster| cluster.may_try()) else {
            return false;
        };
        let read = cluster.with_timeout(0, cluster.tier.purged_ms(id)).await;
        terms.is_cancelled_by(cluster.record_outcome(&cluster.breaker, "read purges", read).flatten())
    }

    /// Removes blobs from the queue and the tier. Fails if one of them is still being sent, because it could arrive later.
    pub(super) async fn remove(&self, what: Purge<'_>) -> Result<bool, Error> {
        if !self.is_writable() {
            return Ok(false);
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
        removed.and_then(|found| arrived.map(|()| found))
    }
}
