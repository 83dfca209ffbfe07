//! Batches the secondary commits of small, already committed transactions (RFC 10).
//!
//! Each region has at most one such request in flight. The first key is sent immediately. Keys that arrive before its response
//! form the next batch.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use base::Ts;
use base::runtime::Spawner;
use bytes::Bytes;
use parking_lot::Mutex;
use proto::kvrpcpb::{ResolveLockRequest, TxnInfo};

use super::Core;
use super::background::{CLEAN_UP, Slot};
use super::key_error::check;
use crate::call::Call;

/// A transaction with more keys gains little from batching, and would delay the others.
const KEYS_MAX: usize = 16;

/// The queued keys of each region that has a request in flight.
#[derive(Default)]
pub(crate) struct Outbox(Mutex<BTreeMap<u64, Vec<PendingCommit>>>);

/// A key that is still locked by a committed transaction.
struct PendingCommit {
    key: Bytes,
    start_ts: Ts,
    commit_ts: Ts,
    _slot: Arc<Slot>,
}

impl Core {
    /// Queues the keys for a batched commit. Returns false without queueing if there are too many keys, no background slot is
    /// free, or a store is not known to run Ferrite. TiKV would scan the whole region for the locks.
    pub(super) fn enqueue_secondary_commit(self: &Arc<Self>, start_ts: Ts, commit_ts: Ts, keys: &[Bytes]) -> bool {
        if keys.len() > KEYS_MAX {
            return false;
        }
        let regions: Option<Vec<u64>> = keys.iter().map(|key| self.router.region_on_ferrite(key)).collect();
        let (Some(regions), Some(slot), Some(spawner)) = (regions, self.background.slot(), Spawner::try_current()) else {
            return false;
        };
        let slot = Arc::new(slot);
        for (key, region) in keys.iter().zip(regions) {
            let pending = PendingCommit {
                key: key.clone(),
                start_ts,
                commit_ts,
                _slot: slot.clone(),
            };
            match self.outbox.0.lock().entry(region) {
                Entry::Occupied(mut waiting) => {
                    waiting.get_mut().push(pending);
                    continue;
                }
                Entry::Vacant(none) => none.insert(vec![pending]),
            };
            let (core, region) = (self.clone(), Some(region));
            spawner.spawn(RegionSender { core, region }.run());
        }
        true
    }

    async fn commit_all(&self, pending: Vec<PendingCommit>) {
        let info = |pending: &PendingCommit| TxnInfo {
            txn: pending.start_ts.0,
            status: pending.commit_ts.0,
            ferrite_key: Some(pending.key.clone()),
            ..Default::default()
        };
        let make = |pending: &[PendingCommit]| ResolveLockRequest {
            txn_infos: pending.iter().map(info).collect(),
            ..Default::default()
        };
        let mut call = Call::begin(CLEAN_UP, &self.router.jitter);
        match self
            .router
            .many(&mut call, pending, |pending| (&pending.key, pending.key.len()), make)
            .await
        {
            Ok(responses) => {
                for failure in responses.into_iter().filter_map(|(_, response)| check(response.error).err()) {
                    tracing::error!(?failure, "commit keys of committed transactions");
                }
            }
            Err(error) => tracing::debug!(error = %base::log::chain(&error), "commit in the background"),
        }
    }
}

/// Sends a region's queued keys until the queue is empty.
struct RegionSender {
    core: Arc<Core>,
    /// `None` after the queue has been drained.
    region: Option<u64>,
}

impl RegionSender {
    async fn run(mut self) {
        while let Some(pending) = self.take() {
            self.core.commit_all(pending).await;
        }
    }

    fn take(&mut self) -> Option<Vec<PendingCommit>> {
        let mut outbox = self.core.outbox.0.lock();
        let pending = std::mem::take(outbox.get_mut(&self.region?)?);
        if pending.is_empty() {
            outbox.remove(&self.region.take()?);
            return None;
        }
        Some(pending)
    }
}

/// The runtime may shut down before the client. Other transactions then resolve the remaining locks.
impl Drop for RegionSender {
    fn drop(&mut self) {
        if let Some(region) = self.region {
            self.core.outbox.0.lock().remove(&region);
        }
    }
}
