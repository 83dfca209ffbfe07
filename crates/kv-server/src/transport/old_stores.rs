//! Cuts off the stores that run a release [below the floor](crate::pd_client::peers).
//!
//! # Rules
//!
//! - The transport looks a store up in PD before each connection, and makes none to an old one.
//! - It drops what an old store sends, so that the store counts as unreachable.
//! - A dropped message makes it ask PD again, because the store may have been upgraded since.
//!
//! # Why this is safe
//!
//! Safety needs only the first rule. An old store gets no vote, acknowledgement or entry from this one, and so cannot count it
//! for an election, a commit or a lease. A store changes its release only in a restart, which ends its connections. What an old
//! store sends is valid in Raft, and this release reads the entries of all earlier ones. Without the second rule, however, its
//! heartbeats would make it seem healthy, and followers would wait for it as their leader.
//!
//! # Example
//!
//! A cluster is stopped and started with a new binary. Store 1 starts first, and finds the old records of stores 2 and 3. Store 2
//! registers and sends a heartbeat. Store 1 drops that, asks PD, and accepts the next one. Store 3 was only paused. When it resumes,
//! it hears from nobody.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::StoreId;
use base::level::TooOld;
use parking_lot::RwLock;
use proto::ferrite_raft::RaftMessage;
use proto::metapb::Store;
use tokio::sync::Notify;
use tracing::{debug, info};

use super::metrics;
use crate::pd_client::{PdLink, deadline, peers};

/// The least time between two requests to PD while an old store keeps sending.
const RECHECK_PAUSE: Duration = Duration::from_millis(500);

/// The stores that were old when PD was last asked. Clones share them.
#[derive(Clone, Default)]
pub struct OldStores(Arc<Shared>);

#[derive(Default)]
struct Shared {
    ids: RwLock<BTreeSet<StoreId>>,
    dropped: Notify,
}

impl OldStores {
    /// Starts with PD's list of `stores`.
    pub fn among(stores: &[Store]) -> OldStores {
        let old = stores.iter().filter(|store| peers::check_floor(store).is_err());
        OldStores(Arc::new(Shared {
            ids: RwLock::new(old.map(|store| StoreId(store.id)).collect()),
            dropped: Notify::new(),
        }))
    }

    /// Asks PD about the stores whose messages are dropped. Runs until aborted.
    pub async fn recheck(self, link: Arc<dyn PdLink>) {
        loop {
            self.0.dropped.notified().await;
            match link.stores(deadline()).await {
                Ok(stores) => {
                    let upgraded = stores.iter().filter(|store| peers::check_floor(store).is_ok());
                    upgraded.for_each(|store| self.admit(StoreId(store.id)));
                }
                // The store's heartbeats already warn about an unreachable PD.
                Err(error) => debug!(error = %base::log::chain(&error), "list the stores"),
            }
            tokio::time::sleep(RECHECK_PAUSE).await;
        }
    }

    /// Notes a current record from PD, and fails if the store is old.
    pub(super) fn check(&self, store: &Store) -> Result<(), TooOld> {
        let (id, checked) = (StoreId(store.id), peers::check_floor(store));
        match checked {
            Ok(()) => self.admit(id),
            Err(_) => _ = self.0.ids.write().insert(id),
        }
        checked
    }

    /// Returns true if the `count` messages that begin with `message` come from an old store, and must be dropped.
    pub(super) fn drops(&self, message: &RaftMessage, count: usize) -> bool {
        let is_old = (message.from).is_some_and(|from| self.0.ids.read().contains(&StoreId(from.store_id)));
        if is_old {
            metrics::DROPPED.with_label_values(&["old_store"]).inc_by(count as u64);
            self.0.dropped.notify_one();
        }
        is_old
    }

    fn admit(&self, store: StoreId) {
        if self.0.ids.write().remove(&store) {
            info!(store_id = store.0, "the store has been upgraded");
        }
    }
}
