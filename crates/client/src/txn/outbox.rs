//! [`Outbox`]: the second phase of small transactions that are committed already, many of them to a request (RFC 10).
//!
//! A region has one such request under way at most. The first key leaves at once; what comes meanwhile leaves together when that is answered.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use base::Ts;
use bytes::Bytes;
use parking_lot::Mutex;
use proto::kvrpcpb::{ResolveLockRequest, TxnInfo};
use tokio::runtime::Handle;

use super::Core;
use super::background::{CLEAN_UP, Slot};
use super::fault::check;
use super::verdict::Fate;
use crate::call::Call;

/// A transaction with more keys gains little from company, and would hold others up.
const KEYS_MAX: usize = 16;

/// What waits, for each region that has a request under way.
#[derive(Default)]
pub(crate) struct Outbox(Mutex<BTreeMap<u64, Vec<Due>>>);

/// A key that is locked by a transaction that is committed.
struct Due {
    key: Bytes,
    start_ts: Ts,
    commit_ts: Ts,
    _slot: Arc<Slot>,
}

impl Core {
    /// Has the keys committed together with those of others. Returns false, and does nothing, if they are many, if the background is full, or
    /// if a store is not known to be one of Ferrite: others would search their regions for the locks.
    pub(super) fn commit_in_company(self: &Arc<Self>, start_ts: Ts, commit_ts: Ts, keys: &[Bytes]) -> bool {
        if keys.len() > KEYS_MAX {
            return false;
        }
        let regions: Option<Vec<u64>> = keys.iter().map(|key| self.router.region_on_ferrite(key)).collect();
        let (Some(regions), Some(slot), Ok(runtime)) = (regions, self.background.slot(), Handle::try_current()) else {
            return false;
        };
        // Who meets the locks here need not wait for their turn.
        self.fates.put(start_ts.0, Fate::Committed(commit_ts));
        let slot = Arc::new(slot);
        for (key, region) in keys.iter().zip(regions) {
            let due = Due {
                key: key.clone(),
                start_ts,
                commit_ts,
                _slot: slot.clone(),
            };
            match self.outbox.0.lock().entry(region) {
                Entry::Occupied(mut waiting) => {
                    waiting.get_mut().push(due);
                    continue;
                }
                Entry::Vacant(none) => none.insert(vec![due]),
            };
            let (core, region) = (self.clone(), Some(region));
            runtime.spawn(Carrier { core, region }.run());
        }
        true
    }

    async fn commit_all(&self, due: Vec<Due>) {
        let info = |due: &Due| TxnInfo {
            txn: due.start_ts.0,
            status: due.commit_ts.0,
            ferrite_key: Some(due.key.clone()),
            ..Default::default()
        };
        let make = |due: &[Due]| ResolveLockRequest {
            txn_infos: due.iter().map(info).collect(),
            ..Default::default()
        };
        let mut call = Call::begin(CLEAN_UP, &self.router.jitter);
        match self.router.many(&mut call, due, |due| (&due.key, due.key.len()), make).await {
            Ok(answers) => {
                for fault in answers.into_iter().filter_map(|(_, answer)| check(answer.error).err()) {
                    tracing::error!(?fault, "commit keys of committed transactions");
                }
            }
            Err(error) => tracing::debug!(error = %base::log::chain(&error), "commit in the background"),
        }
    }
}

/// Sends what waits for a region until nothing does.
struct Carrier {
    core: Arc<Core>,
    /// `None` once it has seen to all.
    region: Option<u64>,
}

impl Carrier {
    async fn run(mut self) {
        while let Some(due) = self.take() {
            self.core.commit_all(due).await;
        }
    }

    fn take(&mut self) -> Option<Vec<Due>> {
        let mut outbox = self.core.outbox.0.lock();
        let due = std::mem::take(outbox.get_mut(&self.region?)?);
        if due.is_empty() {
            outbox.remove(&self.region.take()?);
            return None;
        }
        Some(due)
    }
}

/// Its runtime may end before the client does. Others commit what is left when they meet the locks.
impl Drop for Carrier {
    fn drop(&mut self) {
        if let Some(region) = self.region {
            self.core.outbox.0.lock().remove(&region);
        }
    }
}
